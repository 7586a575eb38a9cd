//! The judge of progress during faults. While a majority of a shard's voters reach each other, all
//! nodes that no fault has struck must write and read.

use std::time::Duration;

use futures::future::join_all;
use rand::{
    random_range, random_ratio,
    seq::{IteratorRandom, SliceRandom},
};

use super::{faults::Fault, pick, report, rig::Rig, workers::TAG};
use crate::{
    harness::{Installation, Node, converges, network::Way, only, within},
    shards::support::*,
};

/// Several elections, and the keepalives by which other shards leave a silent node.
pub const LIMIT: Duration = Duration::from_secs(20);
/// The faults that harm only their own node.
const OF_ONE_NODE: [Fault; 6] =
    [Fault::Isolate, Fault::Deafen, Fault::Mute, Fault::Pause, Fault::Kill, Fault::HangSyncs];

/// A shard that survives the loss of a voter, and a keyspace there.
pub struct Target {
    pub shard: usize,
    pub leader: usize,
    pub keyspace: &'static str,
}

impl Target {
    /// The installation must have no fault.
    pub async fn find(rig: &Rig) -> Option<Self> {
        let listed = rig.all.list(0).await.ok()?;
        let owners = |name| {
            let places = Installation::places(&listed, name).into_iter();
            places.map(move |(shard, _)| (name, shard as usize))
        };
        let all = ["1", "2"].into_iter().flat_map(owners);
        let (keyspace, shard) =
            all.filter(|(_, shard)| rig.voters[*shard].len() >= 3).choose(&mut rand::rng())?;
        Some(Self { shard, leader: rig.leader(shard).await?, keyspace })
    }

    /// The other voters of the shard, in a random order.
    pub fn followers(&self, rig: &Rig) -> Vec<usize> {
        let mut followers = rig.voters[self.shard].clone();
        followers.retain(|voter| *voter != self.leader);
        followers.shuffle(&mut rand::rng());
        followers
    }

    /// The nodes of all shards, but for these of the target.
    pub fn nodes_without<'a>(&self, rig: &'a Rig, victims: &[usize]) -> Vec<&'a Node> {
        let shards = rig.all.shards.iter().enumerate();
        let all = shards.flat_map(|(shard, one)| one.nodes.iter().map(move |node| (shard, node)));
        all.filter(|(shard, node)| *shard != self.shard || !victims.contains(&node.ordinal))
            .map(|(_, node)| node)
            .collect()
    }

    /// Each node but the victims must write and read. The key has the owner of the workers' queues.
    pub async fn assert_progress(&self, rig: &Rig, victims: &[usize]) {
        let key = format!("{TAG}progress");
        let serves = async |node: &Node| {
            let client = only(node);
            let what = format!("progress beside a connected majority: {}", node.log.display());
            converges(&what, LIMIT, async || {
                client.send(within(A_WHILE, increment(self.keyspace, &key, None))).await?;
                Ok(client.send(within(A_WHILE, get(self.keyspace, &key))).await?)
            })
            .await
        };
        join_all(self.nodes_without(rig, victims).into_iter().map(serves)).await;
    }
}

/// Strikes, and requires progress. The caller ends the faults.
pub async fn judge(rig: &mut Rig, target: &Target) {
    let followers = target.followers(rig);
    let (victims, isolated) = match followers[..] {
        [_, first, second, dead] if random_ratio(1, 2) => {
            report(format!("LostQuorum of node {} of shard {}", target.leader, target.shard));
            rig.kill(target.shard, dead);
            cut(rig, target.shard, target.leader, first);
            cut(rig, target.shard, target.leader, second);
            (vec![target.leader, dead], Vec::new())
        }
        [follower, ..] if random_ratio(1, 6) => {
            report(format!("SplitPair {} and {follower} of shard {}", target.leader, target.shard));
            cut(rig, target.shard, target.leader, follower);
            (vec![target.leader, follower], Vec::new())
        }
        _ => strike_minority(rig, target, followers).await,
    };
    target.assert_progress(rig, &victims).await;
    for node in isolated {
        converges("an isolated node that is not ready", LIMIT, async || {
            endure(Duration::from_millis(200)).await;
            let status = rig.all.shards[target.shard].status(node).await?;
            ensure(!status.ready, format!("node {node} is ready"))
        })
        .await;
    }
}

/// Returns the victims, and those of them that are isolated.
async fn strike_minority(
    rig: &mut Rig,
    target: &Target,
    mut victims: Vec<usize>,
) -> (Vec<usize>, Vec<usize>) {
    report(format!("MinorityFaults of shard {}", target.shard));
    victims.truncate(random_range(1..=victims.len() / 2));
    if random_ratio(2, 3) {
        victims[0] = target.leader;
    }
    let mut isolated = Vec::new();
    for &node in &victims {
        let fault = pick(&OF_ONE_NODE);
        fault.strike(rig, target.shard, node).await;
        isolated.extend((fault == Fault::Isolate).then_some(node));
    }
    (victims, isolated)
}

fn cut(rig: &Rig, shard: usize, one: usize, other: usize) {
    rig.networks[shard].wire(one, other).set(Way::Cut);
    rig.networks[shard].wire(other, one).set(Way::Cut);
}
