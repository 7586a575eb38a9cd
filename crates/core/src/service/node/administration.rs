//! [`Administration`]: changes of leadership, membership and feature level.

use async_trait::async_trait;

use crate::{
    error::{Error, NodeRef, Result},
    raft::{Recovered, StateDigest},
    service::{Ctx, FrozenState},
    time::UnixMillis,
};

/// The administration of a cluster. Each method works on any node, and returns when the change is
/// done.
#[async_trait]
pub trait Administration: Send + Sync + 'static {
    /// Transfers leadership to a member, or to the most caught-up voter if `name` is empty. Returns
    /// the new leader once it leads.
    ///
    /// # Errors
    /// `Invalid` if the member is no voter. `Unavailable` if the member does not answer, is too far
    /// behind, or does not lead in time.
    async fn transfer_leader(&self, name: &str) -> Result<NodeRef>;

    /// Raises the feature level to that of the members' release, which ends the way back to an
    /// earlier one. Has no effect if it is there.
    ///
    /// # Errors
    /// `Invalid` if a member runs an earlier release or does not answer.
    async fn finish_upgrade(&self, ctx: Ctx) -> Result<()>;

    /// Removes a dead member from the cluster. A repeated call continues where the last one
    /// stopped.
    ///
    /// # Errors
    /// `Invalid` if the member does not exist or still answers. `Unavailable` if no leader is
    /// known, the remaining members would have no quorum, or the time runs out.
    async fn retire(&self, name: &str, ctx: Ctx) -> Result<()>;

    /// Gives a learner the vote of a voter that does not answer.
    ///
    /// # Errors
    /// `Invalid` if the member does not exist. `Unavailable` if no leader is known, no voter can be
    /// replaced, or the time runs out.
    async fn promote(&self, name: &str, ctx: Ctx) -> Result<()>;

    /// Removes this node from its cluster, and marks its data directory.
    ///
    /// Another member must confirm the removal before the directory is marked. If none does within
    /// 5 s, the node finds out at its next start.
    ///
    /// # Errors
    /// `Unavailable` if the time runs out, with the last obstacle.
    async fn leave(&self, ctx: Ctx) -> Result<()>;

    /// Turns this node into a new cluster of one with all its data, after the majority of the old
    /// cluster was lost for good.
    ///
    /// `cluster_id` must be the current cluster's id, as a confirmation. The node restarts right
    /// after this returns.
    ///
    /// # Errors
    /// `Invalid` if the id is wrong, a leader exists, a majority still answers, or this node is a
    /// learner but no read replica. `Unavailable` before bootstrap. `Storage` if the disk fails;
    /// the node then restarts with its old data.
    async fn recover(&self, cluster_id: &str) -> Result<Recovered>;

    /// Freezes this node's own data, without a quorum. With a revision, it reads them from its disk
    /// and stops before that one.
    ///
    /// # Errors
    /// `Invalid` if it does not have that revision, and `ResourceExhausted` if it has no memory for
    /// it. `Unavailable` before bootstrap.
    async fn freeze_own(&self, _before_revision: Option<u64>) -> Result<FrozenState> {
        Err(Error::Unimplemented("this node has no data directory".into()))
    }

    /// Computes a digest of this node's state. See [`Node::digest`](crate::raft::Node::digest).
    ///
    /// # Errors
    /// As there, and `Unavailable` before bootstrap.
    async fn digest(&self, _time: UnixMillis) -> Result<StateDigest> {
        Err(Error::Unimplemented("this node has no replicated state".into()))
    }
}
