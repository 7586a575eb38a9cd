//! [`Cache`]: the calls that each layer of the service handles in its own way.
//!
//! The layers are `Guard` (permissions), `Routed` (shards) and `ReplicatedCache` (Raft). A question
//! that only one layer can answer is not a method of the trait. Each layer instead hands out the
//! [`ReplicaInfo`], [`Permissions`] or [`Router`] of the layer that knows.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch::Receiver;

use super::{Consistency, Ctx, Deletions, RoleId, Router, Tail, TxnResult};
use crate::{
    error::{Error, Result},
    state::{
        Answer, Applied, Command, Compare, Extent, FEATURE_LEVEL, Query, Right, ValueLimit,
        WriteNumber,
    },
    time::UnixMillis,
};

/// A replicated cache.
#[async_trait]
pub trait Cache: Send + Sync + 'static {
    /// Applies a command, and returns its result once a majority has it on disk.
    ///
    /// A command that the state rejects is not an error here, but
    /// [`Outcome::Rejected`](crate::state::Outcome::Rejected).
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if the command may have been
    /// applied. After any other error it was not applied, except after a storage error, which stops
    /// this node.
    async fn write(&self, command: Command, ctx: Ctx) -> Result<Applied>;

    /// Has the leader run a client's transaction, which must read before it writes. The client's
    /// protocol has encoded `commands`, and has [registered](super::Messaging::on_run) the function
    /// that runs them. `caller` is the write's exactly-once number, if a node of another shard has
    /// sent it.
    ///
    /// # Errors
    /// As [`Self::write`]. `Unimplemented` if this node must run the transaction itself.
    async fn run_on_leader(
        &self,
        _commands: Bytes,
        _caller: Option<WriteNumber>,
        _: Ctx,
    ) -> Result<TxnResult> {
        Err(Error::Unimplemented("this cache has no leader".into()))
    }

    /// Proposes the writes of transactions that this node has run as the leader of a term.
    ///
    /// # Errors
    /// As [`Self::write`]. `NotLeader` if this node does not lead in this term.
    async fn commit_batch(&self, round: Command, _term: u64, ctx: Ctx) -> Result<Applied> {
        self.write(round, ctx).await
    }

    /// Answers a query.
    ///
    /// # Errors
    /// If no leader confirms the read in time, or this node does not catch up in time.
    async fn read(&self, query: Query, consistency: Consistency, ctx: Ctx) -> Result<Answer>;

    /// Answers a linearizable query, if possible from the state at the time of the call. The answer
    /// then lacks all later writes.
    ///
    /// # Errors
    /// As [`Self::read`].
    async fn read_at_call(&self, query: Query, ctx: Ctx) -> Result<Answer> {
        self.read(query, Consistency::Linearizable, ctx).await
    }

    /// The number of a keyspace.
    ///
    /// If this node does not know the name, it first catches up with the leader. So every node
    /// finds a keyspace once its creation was acknowledged.
    ///
    /// # Errors
    /// [`Rejection::NoKeyspace`](crate::error::Rejection::NoKeyspace) if the name does not exist,
    /// and as [`Cache::read`].
    async fn keyspace(&self, name: &str, ctx: Ctx) -> Result<u32>;

    /// What this node's replica says about itself.
    fn replica(&self) -> &dyn ReplicaInfo {
        &NoReplica
    }

    /// What callers may do.
    fn permissions(&self) -> &dyn Permissions {
        &OnlyNode
    }

    /// The router, if this cache forwards requests. One shard alone may have spread keyspaces too.
    fn router(&self) -> Option<&Arc<Router>> {
        None
    }
}

impl dyn Cache {
    /// The router, if there are several shards. Then a read of values, of a view or of changes
    /// fails with [`Rejection::Elsewhere`](crate::error::Rejection::Elsewhere) if another shard has
    /// the keyspace.
    pub(super) fn sharded(&self) -> Option<&Arc<Router>> {
        self.router().filter(|router| router.are_several())
    }
}

/// What a replica knows without asking another node.
pub trait ReplicaInfo: Send + Sync {
    /// An estimate of the replicated clock, never below the clock of an earlier answer. `None` if
    /// this replica cannot tell.
    ///
    /// Answers carry the clock of the last write, which is too old for remaining TTLs.
    fn now(&self) -> Option<UnixMillis> {
        None
    }

    /// How far the date is ahead of the replicated clock, in milliseconds. Not 0 if the date of the
    /// machines was corrected. Absolute times of clients count by the date.
    fn date_ahead_ms(&self) -> i64 {
        0
    }

    /// The feature level of the cluster, or a lower one if it has just risen.
    fn feature_level(&self) -> u32 {
        FEATURE_LEVEL
    }

    /// The limit for new values on this shard. It needs a lock, so only large requests ask.
    fn value_limit(&self) -> ValueLimit {
        ValueLimit::LEAST
    }

    /// As [`Machine::are_untouched`](crate::state::Machine::are_untouched), on the applied state.
    /// `false` if this replica cannot tell.
    fn are_untouched(&self, _keyspace: u32, _compares: &[Compare]) -> bool {
        false
    }

    /// The state after the whole log of this node. `None` if this replica has no log.
    fn tail(&self) -> Option<&Arc<Tail>> {
        None
    }

    /// The deletions that this replica sees. `None` if it applies no commands.
    fn deletions(&self) -> Option<&Arc<Deletions>> {
        None
    }

    /// Whether a round trip to the other members costs more than the CPU time that avoids it.
    fn has_slow_network(&self) -> bool {
        false
    }

    /// Changes whenever the state may have changed. `None` if this replica cannot tell.
    fn changes(&self) -> Option<Receiver<u64>> {
        None
    }

    /// How many bytes the state has [released](crate::state::Machine::take_released) so far. `None`
    /// if this replica does not count them.
    ///
    /// Views of the state keep at most the bytes that were released since the oldest was taken.
    fn released(&self) -> Option<Receiver<u64>> {
        None
    }
}

/// The answers of a cache that has no replica of its own.
struct NoReplica;

impl ReplicaInfo for NoReplica {}

/// The permissions of callers.
pub trait Permissions: Send + Sync {
    /// Checks that the caller has a right to a part of a keyspace. Transactions call it, because
    /// they work on a view that was taken before. Scans call it for each part of their answer,
    /// because the caller may have lost its rights since.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`].
    fn check_right(&self, _: u32, _: &Extent<'_>, _: Right, ctx: Ctx) -> Result<()> {
        let denied = || Error::PermissionDenied("this cache cannot check permissions".into());
        self.allows_all(ctx).then_some(()).ok_or_else(denied)
    }

    /// Whether the caller may read and write all keys, so that nothing need be checked. Only
    /// [`Guard`](super::Guard) knows roles, so other caches trust only the node itself.
    fn allows_all(&self, ctx: Ctx) -> bool {
        ctx.role == RoleId::NODE
    }

    /// Whether the caller has any right in a keyspace.
    fn sees(&self, _keyspace: &str, ctx: Ctx) -> bool {
        self.allows_all(ctx)
    }
}

/// The permissions of a cache that knows no roles.
struct OnlyNode;

impl Permissions for OnlyNode {}
