//! The milestones that nodes report (`crates/core/src/raft/milestones.rs`), and the judge of their
//! votes.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use rand::seq::IteratorRandom;
use tokio::time::Instant;

use crate::{
    harness::{Installation, Node},
    shards::support::endure,
};

/// The shortest timer, and less than most syncs.
const POLL: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Milestone {
    /// A node has granted its vote.
    Vote,
    /// A node has won an election, or has learned who has.
    Leader,
    /// A leader proposes the last step of a write in pieces.
    LastPiece,
    /// A node installs a snapshot.
    Install,
}

impl Milestone {
    pub const ALL: [Self; 4] = [Self::Vote, Self::Leader, Self::LastPiece, Self::Install];

    fn count_at(self, node: &Node) -> usize {
        read(node).matches(&format!("{self:?}")).count()
    }
}

/// The file with the reports of all processes of a node.
pub fn file(node: &Node) -> PathBuf {
    node.log.with_extension("milestones")
}

/// How often the node with this file has started, or installed a snapshot.
pub fn losses_of_memory(file: &Path) -> usize {
    let reports = fs::read_to_string(file).unwrap_or_default();
    reports.matches("Start").count() + reports.matches("Install").count()
}

fn read(node: &Node) -> String {
    fs::read_to_string(file(node)).unwrap_or_default()
}

/// How often all nodes have reached the milestone.
pub fn count(all: &Installation, milestone: Milestone) -> usize {
    all.nodes().map(|node| milestone.count_at(node)).sum()
}

/// Notices which node reaches a milestone next.
pub struct Lookout {
    milestone: Milestone,
    counts: Vec<usize>,
}

impl Lookout {
    pub fn new(all: &Installation, milestone: Milestone) -> Self {
        Self { milestone, counts: all.nodes().map(|node| milestone.count_at(node)).collect() }
    }

    /// The shard and the ordinal of that node, if one gets there in time.
    pub async fn wait(&self, all: &Installation, limit: Duration) -> Option<(usize, usize)> {
        let end = Instant::now() + limit;
        while Instant::now() < end {
            let shards = all.shards.iter().enumerate();
            let nodes = shards.flat_map(|(shard, one)| one.nodes.iter().map(move |n| (shard, n)));
            let reached = nodes
                .zip(&self.counts)
                .filter(|((_, node), count)| self.milestone.count_at(node) > **count)
                .choose(&mut rand::rng());
            if let Some(((shard, node), _)) = reached {
                return Some((shard, node.ordinal));
            }
            endure(POLL).await;
        }
        None
    }
}

/// A member that forgets a vote could grant another one in that term, and so elect two leaders.
pub fn assert_durable_votes(all: &Installation) {
    for node in all.nodes() {
        let (reports, mut voted) = (read(node), BTreeMap::new());
        for line in reports.lines() {
            let [what, member, term] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
            let (term, last): (u64, _) = (term.parse().unwrap(), voted.entry(member).or_insert(0));
            match what {
                "Vote" => *last = term,
                _ => assert!(
                    term >= *last,
                    "a node has voted in term {last}, and restarts in term {term}: see {}",
                    node.log.display()
                ),
            }
        }
    }
}
