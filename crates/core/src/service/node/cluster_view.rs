//! [`ClusterView`]: a node's view of its cluster.

use std::sync::Arc;

use async_trait::async_trait;

use super::{
    administration::Administration,
    messaging::Messaging,
    status::{ReadinessCheck, Status},
};
use crate::{
    error::{NodeRef, Result},
    history::{Kind, Page, Position},
    observe::Figures,
    raft::Member,
    service::{Ctx, PlacementDriver, ReadCounts, Router, RunRedis, Scratch, ShardStatus},
    state::KeyspaceInfo,
};

/// A node's view of its cluster.
///
/// The synchronous methods answer at once, from what the node knows.
#[async_trait]
pub trait ClusterView: Administration + Messaging {
    /// This node's id and name.
    fn node(&self) -> NodeRef;

    /// The cluster's id: 32 hexadecimal digits; empty before bootstrap. All shards have that of the
    /// first cluster of shard 0.
    fn cluster_id(&self) -> String;

    /// This node's status. Asks for the size of each file of the log, so errors and probes use
    /// [`Self::leader`] and [`Self::checks`].
    fn status(&self) -> Status;

    /// The last leader that this node knows.
    fn leader(&self) -> Option<NodeRef>;

    /// The leader, if it is another member that has just given a sign of life.
    fn leader_elsewhere(&self) -> Option<NodeRef> {
        self.leader().filter(|leader| leader.id != self.node().id)
    }

    /// Whether this node has had no live leader for longer than elections take.
    fn is_cut_off(&self) -> bool {
        false
    }

    /// Whether this node lacks keys: it has never caught up with a leader, or installs a snapshot.
    fn is_loading(&self) -> bool {
        false
    }

    /// Checks that the feature level lets this node serve applications.
    ///
    /// # Errors
    /// `Unavailable`, with what the level waits for.
    fn check_level(&self) -> Result<()> {
        Ok(())
    }

    /// Whether this node lags by seconds while a quorum is caught up.
    fn is_lagging(&self) -> bool {
        false
    }

    /// The leader, or why there is none. A node still names the last one while it looks for a new
    /// one.
    fn present_leader(&self) -> std::result::Result<Option<NodeRef>, String> {
        let missing = self.checks().into_iter().find(|check| check.name == "leader");
        missing.and_then(|check| check.failing).map_or_else(|| Ok(self.leader()), Err)
    }

    /// All readiness checks. The node is ready if none fails.
    fn checks(&self) -> Vec<ReadinessCheck>;

    /// The members, sorted by name; empty before bootstrap.
    fn members(&self) -> Vec<Member>;

    /// The keyspaces of its shard that this node has applied, sorted by name; empty before
    /// bootstrap.
    fn keyspaces(&self) -> Vec<KeyspaceInfo>;

    /// How many queues this node has evicted from a keyspace since it has loaded its state.
    fn queue_evictions(&self, _keyspace: u32) -> u64 {
        0
    }

    /// The share of a keyspace's max memory on this shard that its policy cannot evict. That of
    /// "default" includes the numbered databases.
    fn unevictable_ratio(&self, _keyspace: u32) -> f64 {
        0.0
    }

    /// [`Self::keyspaces`] with those of other shards, whose counts are a moment old.
    fn all_keyspaces(&self) -> Vec<KeyspaceInfo> {
        let mut all = self.keyspaces();
        self.router().inspect(|router| router.add_other_keyspaces(&mut all));
        all
    }

    /// The other nodes of all shards.
    fn other_nodes(&self) -> Vec<NodeRef> {
        let (me, members) = (self.node().id, self.members().into_iter());
        let elsewhere = self.router().into_iter().flat_map(|router| router.other_nodes());
        members.map(|member| member.node).filter(|node| node.id != me).chain(elsewhere).collect()
    }

    /// What moves keyspaces, even if there is only one shard; `None` if this view knows no shards.
    fn placement(&self) -> Option<&Arc<PlacementDriver>> {
        None
    }

    /// What knows where the keyspaces are; `None` if this view knows no shards.
    fn router(&self) -> Option<&Arc<Router>> {
        self.placement().map(|placement| placement.router())
    }

    /// The numbers of the databases that a write would create or use.
    fn implicit_databases(&self) -> Vec<u32> {
        self.router().map(|router| router.implicit_databases()).unwrap_or_default()
    }

    /// Sets how this node runs Redis commands for the clients of other shards.
    fn on_proxy_session(&self, run: RunRedis) {
        if let Some(router) = self.router() {
            router.on_redis(run);
        }
    }

    /// The number of this node's shard.
    fn shard(&self) -> u32 {
        self.router().map_or(0, |router| router.number())
    }

    /// All shards by their numbers, as this node knows them: what it says of others is a moment
    /// old. Empty if the installation has only one.
    fn shards(&self) -> Vec<ShardStatus> {
        let several = self.placement().filter(|placement| placement.router().are_several());
        several.map(|placement| placement.statuses()).unwrap_or_default()
    }

    /// The hits and misses of all members. Waits only briefly for a member that does not answer.
    async fn reads(&self, ctx: Ctx) -> ReadCounts;

    /// Records an event in this node's history. Never blocks.
    fn record(&self, kind: Kind);

    /// An empty file on the disk of this node's data, for about this many bytes. `None` if the disk
    /// has no space for them, fails or hangs.
    fn scratch(&self, bytes: u64) -> Option<Scratch>;

    /// The next events in the history of a member, which may be this node.
    ///
    /// # Errors
    /// `Unavailable` if the member does not exist, does not answer soon, or cannot read its
    /// history.
    async fn events_of(&self, name: &str, from: Position) -> Result<Page>;

    /// The figures of a member's last hour, with the samples that ended after a time. The member
    /// may be this node. Waits only briefly.
    ///
    /// # Errors
    /// `Unavailable` if the member does not answer soon.
    async fn figures_of(&self, member: &NodeRef, after_ms: u64) -> Result<Figures>;
}
