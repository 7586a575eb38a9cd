//! The topology that clients of Redis Cluster see. The node learns it by polling the other members
//! for the addresses of their Redis Cluster ports.
//!
//! # Purpose
//! Such a client sends each command to the primary of the key's slot. The leader of a shard is its
//! primary, and the other members are its replicas. In an ordinary keyspace, the node's own shard
//! has all slots. A spread keyspace shows the slots of each shard, with the nodes that
//! `other_shards` knows. `redirect` names the primary to clients that go elsewhere.
//!
//! # Invariants
//! - Only members that replied to the last poll with an address are shown, because some clients
//!   remember a dead node for long. Members without this port, or of an earlier release, send no
//!   address.
//! - A new member sends no address until it has caught up, so that clients send it no reads.
//! - A node that is *cut off* from the leader also shows the members that no longer reply. It shows
//!   itself as a replica, and replies `CLUSTERDOWN`. Otherwise its clients would never ask another
//!   node.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::{join, join_all};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Mutex as AsyncMutex,
    time::{Instant, sleep},
};

use super::other_shards::{Announcement, OtherShards};
use crate::{
    error::NodeRef,
    net::HostPort,
    service::ClusterView,
    state::{PartitionMap, PartitionSet},
};

/// The word with which a member asks another one for its address.
pub(crate) const ADDRESS: &[u8] = b"cluster-address";
/// The pause between two polls of the members.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);
/// How long a member may take to reply. A client may have to wait for the running poll and the next
/// one, and some clients wait only a second for the list of nodes.
const TIMEOUT: Duration = Duration::from_millis(400);

/// The port to which a client has connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    /// Every node runs every command.
    Usual,
    /// For clients of Redis Cluster. After READONLY, the node runs commands that only read.
    Cluster { reads_here: bool },
}

impl Port {
    /// For clients of Redis Cluster.
    pub(crate) const CLUSTER: Self = Self::Cluster { reads_here: false };

    /// The same port for a new connection.
    pub(crate) fn as_new(self) -> Self {
        if self == Self::Usual { self } else { Self::CLUSTER }
    }
}

/// Where clients of Redis Cluster reach the members.
pub(crate) struct Topology {
    own: HostPort,
    others: Mutex<BTreeMap<u64, MemberAddress>>,
    asked: SharedPoll,
    pub(crate) other_shards: OtherShards,
}

/// Another member that has sent its address at least once.
#[derive(Clone)]
struct MemberAddress {
    address: HostPort,
    /// Whether the member replied to the last poll with an address.
    answers: bool,
}

/// Lets concurrent callers share one poll. Each caller returns after a poll that began after its
/// call. Holds the start time of the last completed poll.
#[derive(Default)]
pub(crate) struct SharedPoll(AsyncMutex<Option<Instant>>);

impl SharedPoll {
    pub(crate) async fn ask(&self, question: impl Future<Output = ()>) {
        let called = Instant::now();
        let mut last_began = self.0.lock().await;
        if last_began.is_none_or(|began| began <= called) {
            let began = Instant::now();
            question.await;
            *last_began = Some(began);
        }
    }
}

/// A member that these clients can reach.
pub(crate) struct ClusterNode {
    pub(crate) id: u64,
    pub(crate) address: HostPort,
}

/// A shard as these clients see it.
pub(crate) struct ClusterShard {
    pub(crate) partitions: PartitionSet,
    /// Never empty. The first one is the primary.
    pub(crate) nodes: Vec<ClusterNode>,
}

/// Returns the announcement of `node`, whose first word is its address. Empty if the node is
/// unreachable, or has no Redis Cluster port.
pub(crate) async fn ask_for_address(cluster: &dyn ClusterView, node: &NodeRef) -> Vec<Bytes> {
    cluster.ask_redis(node, vec![Bytes::from_static(ADDRESS)], TIMEOUT).await.unwrap_or_default()
}

impl Topology {
    pub(crate) fn new(own: HostPort) -> Self {
        Self {
            own,
            others: Mutex::default(),
            asked: SharedPoll::default(),
            other_shards: OtherShards::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, MemberAddress>> {
        self.others.lock()
    }

    /// Tells another member where clients of Redis Cluster reach this node.
    pub(crate) fn announcement(&self, cluster: &dyn ClusterView) -> Vec<Bytes> {
        Announcement::words(&self.own, cluster)
    }

    /// The leader, if it is another member that clients can reach.
    pub(crate) fn leader_elsewhere(&self, cluster: &dyn ClusterView) -> Option<ClusterNode> {
        let leader = cluster.leader_elsewhere()?;
        let address = self.lock().get(&leader.id).filter(|other| other.answers)?.address.clone();
        Some(ClusterNode { id: leader.id, address })
    }

    /// The members that clients can reach. The first one is the primary.
    pub(crate) fn cluster_nodes(&self, cluster: &dyn ClusterView) -> Vec<ClusterNode> {
        let me = cluster.node().id;
        let own = ClusterNode { id: me, address: self.own.clone() };
        let (others, leader) = (self.lock().clone(), cluster.leader().map(|leader| leader.id));
        let live = self.leader_elsewhere(cluster).map(|cluster_node| cluster_node.id);
        // If no member replies, a follower counts as cut off even before `cluster` says so.
        let is_alone = leader != Some(me) && others.values().all(|other| !other.answers);
        let is_cut_off = live.is_none() && (is_alone || cluster.is_cut_off());
        let shown = others.into_iter().filter(|(_, other)| other.answers || is_cut_off);
        let mut cluster_nodes: Vec<_> =
            shown.map(|(id, it)| ClusterNode { id, address: it.address }).collect();
        // A node that is cut off shows the last known leader as primary, or else any other member,
        // which can redirect to the leader. Without a `primary`, this node comes first.
        let primary = match is_cut_off {
            true => cluster_nodes
                .iter()
                .position(|cluster_node| Some(cluster_node.id) == leader)
                .or(Some(0)),
            false => cluster_nodes.iter().position(|cluster_node| Some(cluster_node.id) == live),
        };
        let primary =
            primary.filter(|_| !cluster_nodes.is_empty()).map(|at| cluster_nodes.remove(at));
        primary.into_iter().chain([own]).chain(cluster_nodes).collect()
    }

    /// The shards with their slots, this node's shard first. Only a spread keyspace has a `map`.
    pub(crate) fn cluster_shards(
        &self,
        cluster: &dyn ClusterView,
        map: Option<&PartitionMap>,
    ) -> Vec<ClusterShard> {
        let mut own =
            ClusterShard { partitions: PartitionSet::ALL, nodes: self.cluster_nodes(cluster) };
        let mut others = Vec::new();
        for (shard, partitions) in map.iter().flat_map(|map| map.pieces(PartitionSet::ALL)) {
            let nodes = self.other_shards.cluster_nodes(shard);
            // This shard is the proxy for one that has no port for these clients.
            if !nodes.is_empty() {
                own.partitions -= partitions;
                others.push(ClusterShard { partitions, nodes });
            }
        }
        [own].into_iter().chain(others).collect()
    }

    /// Asks the other nodes for their addresses, for ever.
    pub(crate) async fn follow(&self, cluster: &dyn ClusterView) {
        let members = async {
            loop {
                self.ask(cluster).await;
                sleep(INTERVAL).await;
            }
        };
        join(members, self.other_shards.follow(cluster)).await;
    }

    /// Polls the other members now. Concurrent callers share a poll, because many clients ask at
    /// once after a failover.
    pub(crate) async fn ask(&self, cluster: &dyn ClusterView) {
        self.asked.ask(self.ask_members(cluster)).await;
    }

    async fn ask_members(&self, cluster: &dyn ClusterView) {
        let me = cluster.node().id;
        let members = cluster.members().into_iter().map(|member| member.node);
        let members: Vec<_> = members.filter(|member| member.id != me).collect();
        self.lock().retain(|id, _| members.iter().any(|member| member.id == *id));
        let ask = async |member: &NodeRef| {
            let answer = ask_for_address(cluster, member).await;
            let address = answer.first().and_then(|word| std::str::from_utf8(word).ok());
            let mut others = self.lock();
            if let Some(address) = address.and_then(|address| address.parse().ok()) {
                others.insert(member.id, MemberAddress { address, answers: true });
            } else if let Some(other) = others.get_mut(&member.id) {
                other.answers = false;
            }
        };
        join_all(members.iter().map(ask)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::pending};

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ten_thousand_clients_share_two_questions() {
        let (question, asked) = (SharedPoll::default(), Cell::new(0));
        let ask = async || {
            asked.set(asked.get() + 1);
            // No member answers.
            assert!(timeout(TIMEOUT, pending::<()>()).await.is_err());
        };
        join_all((0..10_000).map(|_| question.ask(ask()))).await;
        assert_eq!(asked.get(), 2);
        question.ask(ask()).await;
        assert_eq!(asked.get(), 3, "an older answer is not enough");
    }
}
