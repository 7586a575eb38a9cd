//! The cache as a service, between the protocols (`api`) and the replicated state (`raft`,
//! `state`).
//!
//! # Layers
//! A module imports only from its own row and from those below. `tests/layers.rs` checks the order.
//!
//! | module | its job |
//! |---|---|
//! | `answering`, `streams` | answers the calls of other shards; opens scans and backups there |
//! | `auth`, `monitoring` | roles, permissions and the audit log; events and figures of all members |
//! | `node` | status, administration and background tasks |
//! | `frontend`, `operations`, `txn`, `cross_shard` | [`Frontend`], which protocols call: single requests; batches, scans, watches and leases; optimistic transactions; requests for other shards |
//! | `placement` | [`PlacementDriver`]: moves keyspaces between shards |
//! | `routing` | [`Router`]: takes a request to the shard that has its keyspace |
//! | `replica` | local reads, and writes through the leader of this shard |
//! | `request`, `atomic_read`, `response` | checked requests, and their results |
//!
//! # Flow
//! A request passes three implementations of [`Cache`]: [`Guard`] checks its permissions,
//! [`Routed`] finds its shard, and [`ReplicatedCache`] runs it.

mod answering;
mod atomic_read;
mod auth;
mod cross_shard;
mod frontend;
mod monitoring;
mod node;
mod operations;
mod placement;
mod replica;
mod request;
mod response;
mod routing;
pub(crate) mod streams;
mod txn;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch::Receiver;

pub use larder_client::terms::Consistency;
pub use monitoring::event_recorder;
pub use monitoring::events;
pub use node::maintenance;

use crate::{
    error::{Error, Result},
    state::{
        Answer, Applied, Command, Extent, FEATURE_LEVEL, Query, Right, ValueLimit, WriteNumber,
    },
    time::UnixMillis,
};

pub use crate::context::{Ctx, RoleId};
pub use crate::raft::is_disk_full;
pub use crate::raft::{
    AnswerRedis, Deliver, Member, NumberedTxn, Published, RaftStatus, Recovered, Role, RunTxns,
    Tail, TxnResult,
};
pub use answering::Answering;
pub use atomic_read::AtomicRead;
pub use auth::access::{Access, AccountCheck, CredentialLifetime, Login};
pub use auth::audit::{Refusal, record_command};
pub use auth::guard::Guard;
pub use auth::tenants::warn_of_shared_databases;
#[cfg(any(test, fuzzing))]
pub(crate) use cross_shard::fuzz;
pub(crate) use cross_shard::{split::Pieces, watch_starts::WatchStarts};
pub use frontend::{Frontend, Got};
pub use monitoring::overview::{MemberFigures, Overview, RecentEvents};
pub use monitoring::sampler::Sampler;
pub use node::administration::Administration;
pub use node::cluster_view::ClusterView;
pub use node::declared::{DeclaredKeyspace, keep_declared};
pub use node::defragmentation::defragment;
pub use node::keyspace_list::{KeyspaceList, KeyspaceUsage};
pub use node::messaging::Messaging;
pub use node::node_view::{NodeView, RecoveryRequest};
pub use node::reclaim::trim_history;
pub use node::status::{ReadinessCheck, Status};
pub use operations::backup::{FrozenState, Scratch, spread_over};
pub use operations::backup_stream::RunningBackup;
pub use operations::batch::RequestBatch;
pub use operations::bulk_delete::BulkDeleted;
pub use operations::executor::{BatchDone, BatchResult, Overflow, too_many_values};
pub use operations::follower::{Followed, PartitionFollower};
pub use operations::leases::{Fill, LockWait, Locked};
pub(crate) use operations::reading::{MAX_ATOMIC_READ_BYTES, read_too_large};
pub use operations::scan::{
    Chunk, ChunkEnd, MAX_CHUNK_BYTES, MAX_CHUNK_ENTRIES, RunningScan, Scan, ScanEntry,
};
pub use operations::scan_views::{MAX_VIEWS, ReadPoint};
pub use operations::watch::{RunningWatch, Watch, WatchRange};
pub use placement::{
    ActiveSetting, DeclaredSpread, KeyspaceMove, PlacedKeyspace, PlacementDriver, RecoveryPlan,
    ShardStatus, SpreadOptions, SpreadProgress,
};
pub use replica::deferred::DeferredCache;
pub use replica::replicated::{MAX_RUN_ANSWER_BYTES, ReplicatedCache};
pub use replica::staging::stage;
pub use request::{
    CHECKED_LEVEL, EXPENSIVE, FUNCTIONS_KEYSPACE, KeyspaceName, Read, ReadKeys, Request,
    SCRIPTS_KEYSPACE, ValuePart, Write, is_expensive,
};
pub use response::{Changes, Completed, ReadCounts, wrong_answer, wrong_outcome};
pub(crate) use routing::forward::route;
pub use routing::{
    Router, ShardOptions,
    link::{LINK_PATH, Repeat},
    messages::RunRedis,
    owners::KeyOwner,
    routed::Routed,
    wire::{consistency_of, freshness},
};
pub use txn::batch::{QueuedTxn, RunTxn, Share, Step};
pub use txn::checked::CheckedTxn;
pub use txn::reach::Reach;
pub use txn::solo::ForwardedTxn;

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

    /// Has the leader run a change of a client, because it must read before it writes. The protocol
    /// of the client has encoded it, and [sets](Messaging::on_run) how it runs. `caller` is the
    /// number that a node of another shard has given to it.
    ///
    /// # Errors
    /// As [`Self::write`]. `Unimplemented` if this node must run the change itself.
    async fn run_on_leader(
        &self,
        _commands: Bytes,
        _caller: Option<WriteNumber>,
        _: Ctx,
    ) -> Result<TxnResult> {
        Err(Error::Unimplemented("this cache has no leader".into()))
    }

    /// Proposes the writes of changes that this node has run as the leader of a term.
    ///
    /// # Errors
    /// As [`Self::write`]. `NotLeader` if this node does not lead in this term.
    async fn commit_batch(&self, round: Command, _term: u64, ctx: Ctx) -> Result<Applied> {
        self.write(round, ctx).await
    }

    /// The state after the whole log of this node. `None` if this cache has no log.
    fn tail(&self) -> Option<&Arc<Tail>> {
        None
    }

    /// Answers a query.
    ///
    /// # Errors
    /// If no leader confirms the read in time, or this node does not catch up in time.
    async fn read(&self, query: Query, consistency: Consistency, ctx: Ctx) -> Result<Answer>;

    /// Answers a linearizable query, if possible from the state at the time of the call. Then
    /// whatever is written after the call is missing.
    ///
    /// # Errors
    /// As [`Self::read`].
    async fn read_at_call(&self, query: Query, ctx: Ctx) -> Result<Answer> {
        self.read(query, Consistency::Linearizable, ctx).await
    }

    /// Checks that the caller has a right to a part of a keyspace. Drafts call it, because they
    /// work on a view that was taken before. Scans call it for each part of their answer, because
    /// the caller may have lost its rights since.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`].
    fn check_right(&self, _: u32, _: &Extent<'_>, _: Right, ctx: Ctx) -> Result<()> {
        let denied = || Error::PermissionDenied("this cache cannot check permissions".into());
        self.allows_all(ctx).then_some(()).ok_or_else(denied)
    }

    /// Whether the caller may read and write all keys, so that nothing need be checked. Only
    /// [`Guard`] knows roles, so other caches trust only the node itself.
    fn allows_all(&self, ctx: Ctx) -> bool {
        ctx.role == RoleId::NODE
    }

    /// Whether the caller has any right in a keyspace.
    fn sees(&self, _keyspace: &str, ctx: Ctx) -> bool {
        self.allows_all(ctx)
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

    /// All shards, if there are several. Then a read of values, of a view or of changes fails with
    /// [`Rejection::Elsewhere`](crate::error::Rejection::Elsewhere) if another shard has the
    /// keyspace.
    fn sharded(&self) -> Option<&Arc<Router>> {
        None
    }

    /// The same even if there is only one shard, which may have spread keyspaces too.
    fn router(&self) -> Option<&Arc<Router>> {
        None
    }

    /// An estimate of the replicated clock, never below the clock of an earlier answer. `None` if
    /// this cache cannot tell.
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

    /// Whether a round trip to the other members costs more than the CPU time that avoids it.
    fn has_slow_network(&self) -> bool {
        false
    }

    /// Changes whenever the state may have changed. `None` if this cache cannot tell.
    fn changes(&self) -> Option<Receiver<u64>> {
        None
    }

    /// How many bytes the state has [released](crate::state::Machine::take_released) so far. `None`
    /// if this cache does not count them.
    ///
    /// Views of the state keep at most the bytes that were released since the oldest was taken.
    fn released(&self) -> Option<Receiver<u64>> {
        None
    }
}
