//! The cache as a service, between the protocols (`api`) and the replicated state (`raft`,
//! `state`).
//!
//! # Layers
//! A module imports only from its own row and from those below. `tests/quick/layers.rs` checks the
//! order.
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
//! | `cache`, `request`, `atomic_read`, [`queries`], [`outcomes`], `response` | [`Cache`], which names the router above it; checked requests, and their results |
//!
//! # Flow
//! A request passes three implementations of [`Cache`]: [`Guard`] checks its permissions,
//! [`Routed`] finds its shard, and [`ReplicatedCache`] runs it.
//!
//! Some requests need their protocol on the shard that has the keyspace, such as a script or a
//! scan. The protocol implements `Routable` for them, and calls `run_anywhere`.

mod answering;
mod atomic_read;
mod auth;
mod cache;
mod cross_shard;
mod frontend;
mod monitoring;
mod node;
mod operations;
pub mod outcomes;
mod placement;
mod pubsub;
pub mod queries;
mod replica;
mod request;
mod response;
mod routing;
pub mod streams;
mod txn;

pub use larder_client::terms::Consistency;
pub use monitoring::event_recorder;
pub use monitoring::events;
pub use node::maintenance;

pub use crate::context::{Ctx, RoleId};
pub use crate::raft::{
    AnswerRedis, DeletionWatch, Deletions, Member, NumberedTxn, RaftStatus, Recovered, Role,
    RunTxns, Tail, TxnResult,
};
pub use crate::{
    raft::Delivered,
    state::{FUNCTIONS_KEYSPACE, Published, SCRIPTS_KEYSPACE},
};
pub use answering::Answering;
pub use atomic_read::AtomicRead;
pub use auth::access::{Access, AccountCheck, CredentialLifetime, Login};
pub use auth::audit::{Refusal, record_command};
pub use auth::guard::Guard;
pub use auth::tenants::warn_of_shared_databases;
pub use cache::{Cache, Permissions, ReplicaInfo};
#[cfg(feature = "fuzz")]
pub use cross_shard::fuzz;
pub use cross_shard::{
    anywhere::{Owner, Routable, run_anywhere},
    split::PartitionVisitor,
    watch_starts::WatchStarts,
};
pub use frontend::{Frontend, GetResult};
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
pub use operations::follower::{PartitionUpdate, PartitionWatcher};
pub use operations::leases::{Fill, LockWait, Locked};
pub use operations::reading::{MAX_ATOMIC_READ_BYTES, read_too_large};
pub use operations::scan::{
    Chunk, ChunkEnd, MAX_CHUNK_BYTES, MAX_CHUNK_ENTRIES, RunningScan, Scan, ScanEntry,
};
pub use operations::scan_views::{MAX_VIEWS, ReadPoint};
pub use operations::watch::{RunningWatch, Watch, WatchRange};
pub use placement::{
    ActiveSetting, DeclaredSpread, KeyspaceMove, PlacedKeyspace, PlacementDriver, RecoveryPlan,
    ShardStatus, SpreadOptions, SpreadProgress,
};
pub use pubsub::{Deliver, PubSub};
pub use replica::replicated::{MAX_RUN_ANSWER_BYTES, ReplicatedCache};
pub use replica::staging::stage;
pub use request::{
    EXPENSIVE, KeyspaceName, Read, ReadKeys, Request, ValuePart, Write, is_expensive,
};
pub use response::{Changes, Completed, ReadCounts, only, wrong_answer, wrong_outcome};
pub use routing::{
    Router, ShardOptions,
    link::LINK_PATH,
    messages::RunRedis,
    owners::KeyOwner,
    routed::Routed,
    wire::{consistency_of, freshness},
};
pub use txn::batch::{QueuedTxn, RunTxn, Share, TxnOutcome};
pub use txn::checked::CheckedTxn;
pub use txn::reach::Reach;
pub use txn::shared_copy::SharedCopy;
pub use txn::solo::ForwardedTxn;

// Only the service routes.
use cross_shard::split::PendingPartitions;
use routing::{forward::route, link::Repeat};
