//! The nodes of the other shards, as clients of Redis Cluster see them in a spread keyspace.
//!
//! While any keyspace is spread, a node asks all nodes of the other shards for their addresses and
//! their leaders.
//!
//! # Invariants
//! - A node counts as a live leader only if it has just said so itself.
//! - A shard without a live leader shows another node as its primary, which acts as a proxy.
//! - A shard of which no node answers shows the nodes that it had. So its slots stay covered, and a
//!   client that scans all primaries gets an error, and not a part of the keys.

use std::{collections::BTreeMap, str::FromStr};

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::topology::{ClusterNode, INTERVAL, SharedPoll, ask_for_address};
use crate::{error::NodeRef, net::HostPort, service::ClusterView};

/// What the nodes of the other shards have said last, by their ids.
#[derive(Default)]
pub(crate) struct OtherShards {
    nodes: Mutex<BTreeMap<u64, Announcement>>,
    asked: SharedPoll,
}

/// What a node says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Announcement {
    address: HostPort,
    shard: u32,
    /// The id of its live leader.
    leader: Option<u64>,
    /// Whether it has answered the last question.
    is_recent: bool,
}

impl Announcement {
    /// The words of this node.
    pub(super) fn words(address: &HostPort, cluster: &dyn ClusterView) -> Vec<Bytes> {
        let own = || cluster.leader().filter(|leader| leader.id == cluster.node().id);
        let leader = cluster.leader_elsewhere().or_else(own).filter(|_| !cluster.is_cut_off());
        let leader = leader.map(|leader| leader.id.to_string());
        let words = [address.to_string(), cluster.shard().to_string(), leader.unwrap_or_default()];
        words.map(Bytes::from).into()
    }

    fn parse(words: &[Bytes]) -> Option<Self> {
        fn word<T: FromStr>(words: &[Bytes], at: usize) -> Option<T> {
            str::from_utf8(words.get(at)?).ok()?.parse().ok()
        }
        let (address, shard, leader) = (word(words, 0)?, word(words, 1)?, word(words, 2));
        Some(Self { address, shard, leader, is_recent: true })
    }
}

impl OtherShards {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Announcement>> {
        self.nodes.lock()
    }

    /// The live leader of a shard. Of two that say so, it is the one with more followers.
    pub(crate) fn leader(&self, shard: u32) -> Option<ClusterNode> {
        let nodes = self.lock();
        let live = || nodes.iter().filter(|(_, one)| one.shard == shard && one.is_recent);
        let followers = |id: u64| live().filter(|(_, one)| one.leader == Some(id)).count();
        let leaders = live().filter(|(id, one)| one.leader == Some(**id));
        let (id, leader) = leaders.max_by_key(|(id, _)| followers(**id))?;
        Some(ClusterNode { id: *id, address: leader.address.clone() })
    }

    /// The nodes of a shard, its primary first. Empty if none has ever named an address.
    pub(super) fn cluster_nodes(&self, shard: u32) -> Vec<ClusterNode> {
        let leader = self.leader(shard).map(|leader| leader.id);
        let nodes = self.lock();
        let all = || nodes.iter().filter(|(_, one)| one.shard == shard);
        let is_silent = all().all(|(_, one)| !one.is_recent);
        let shown = all().filter(|(_, one)| one.is_recent || is_silent);
        let mut shown: Vec<_> =
            shown.map(|(id, one)| ClusterNode { id: *id, address: one.address.clone() }).collect();
        shown.sort_by_key(|one| Some(one.id) != leader);
        shown
    }

    /// Asks the nodes, for ever.
    pub(super) async fn follow(&self, cluster: &dyn ClusterView) {
        loop {
            self.ask(cluster).await;
            sleep(INTERVAL).await;
        }
    }

    /// Asks the nodes, if any keyspace is spread.
    pub(crate) async fn ask(&self, cluster: &dyn ClusterView) {
        if let Some(router) = cluster.router().filter(|one| one.has_spread_keyspaces()) {
            self.asked.ask(self.ask_nodes(cluster, router.other_nodes())).await;
        }
    }

    async fn ask_nodes(&self, cluster: &dyn ClusterView, nodes: Vec<NodeRef>) {
        self.lock().retain(|id, _| nodes.iter().any(|node| node.id == *id));
        let ask = async |node: &NodeRef| {
            let announcement = Announcement::parse(&ask_for_address(cluster, node).await);
            let mut nodes = self.lock();
            if let Some(announcement) = announcement {
                nodes.insert(node.id, announcement);
            } else if let Some(earlier) = nodes.get_mut(&node.id) {
                earlier.is_recent = false;
            }
        };
        join_all(nodes.iter().map(ask)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes 1 to 3 of shard 1, each with the leader that it names, and whether it answers.
    fn shard(nodes: [(Option<u64>, bool); 3]) -> OtherShards {
        let others = OtherShards::default();
        for (id, (leader, is_recent)) in (1..).zip(nodes) {
            let address = format!("node-{id}:6380").parse().unwrap();
            others.lock().insert(id, Announcement { address, shard: 1, leader, is_recent });
        }
        others
    }

    #[test]
    fn only_a_node_that_answers_and_leads_is_a_live_leader() {
        for (nodes, leader, shown) in [
            ([(Some(2), true); 3], Some(2), vec![2, 1, 3]),
            ([(Some(2), true), (Some(2), true), (Some(3), true)], Some(2), vec![2, 1, 3]),
            ([(Some(2), true), (Some(2), false), (None, true)], None, vec![1, 3]),
            ([(Some(2), false); 3], None, vec![1, 2, 3]),
        ] {
            let others = shard(nodes);
            assert_eq!(others.leader(1).map(|leader| leader.id), leader);
            assert_eq!(others.cluster_nodes(1).iter().map(|one| one.id).collect::<Vec<_>>(), shown);
            assert!(others.leader(2).is_none() && others.cluster_nodes(2).is_empty());
        }
    }
}
