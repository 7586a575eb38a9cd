//! The replicated state: what each command means. This crate is pure.
//!
//! Every node applies the same log to a [`Machine`] and must reach the same state, byte for byte.
//! So nothing here uses a clock, a file, a socket, a thread or a random number, and only scores are
//! floats. The time comes with the entry, as a [`Stamp`], and every decision follows an ordered
//! structure. Apply has no `async` and returns no `Result`: an invalid command gets a rejected
//! outcome, and a broken invariant panics.
//!
//! # Flow
//! 1. The node that receives a [`Command`] checks it ([`Command::validate`]) and encodes it once
//!    ([`codec::encode_command`]).
//! 2. The leader puts many encoded commands behind one stamp ([`codec::encode_entry`]) and proposes
//!    them as one log entry.
//! 3. Each node decodes the committed entry and applies it ([`Machine::apply`]).
//!
//! Reads call [`Machine::read`]. Snapshots start with [`Machine::freeze`], which takes microseconds
//! at any size; the [`Frozen`] state is then encoded on another thread, section by section.
//!
//! # Reading order
//! | folder | what it has |
//! |---|---|
//! | `command` | the vocabulary, the table of operations, and what is known of a command before apply: its limits, cost and keys |
//! | `operations` | all about each operation |
//! | `machine` | the state and its invariants: feature level, members, sessions, leases and the rolling hash |
//! | `apply` | the steps that all operations share, and writes that span several entries |
//! | `keyspace`, `map` | keys, their order, and frozen views of them |
//! | `elements` | hashes, sets, sorted sets, lists and streams |
//! | `eviction` | expiry, eviction, and the division of max memory |
//! | `history` | the latest changes, for watches and notifications |
//! | `optimistic_txn` | transactions that run on a snapshot first |
//! | `shards` | partitions, their placement, and moves |
//! | [`codec`], `snapshot`, [`backup`] | the formats |
//!
//! # Not here
//! The log (`raft`), the choice of a stamp's time (`raft::clock`), disks (`store`) and protobuf
//! (`api`).

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod apply;
pub mod backup;
pub mod codec;
mod command;
mod elements;
mod eviction;
mod history;
mod keyspace;
mod machine;
mod map;
mod operations;
mod optimistic_txn;
mod shards;
mod snapshot;

use larder_base::{error, planted, threshold, time};

pub use apply::assembly::in_pieces;
pub use apply::{LONG_STEPS, METERED_LEVEL};
pub use codec::DecodeError;
#[cfg(feature = "fuzz")]
pub use codec::fuzz;
pub use command::cost::Cost;
pub use command::disk_use::DiskUse;
pub use command::footprint::Footprint;
pub use command::limits::{
    ANY_ELEMENT_ROOM, MAX_BATCH_PREVIOUS, MAX_QUERY_KEYS, MAX_TXN_ANSWER_BYTES, validate_key,
    validate_keyspace_name, validate_ttl, validate_value,
};
pub use command::messages::{MESSAGES_LEVEL, Messages, Published};
pub use command::operation::Operation;
pub use command::touches::{Extent, Right, Touched};
pub use command::value_limit::{
    ANSWERED_ELEMENT_BYTES, LARGE_VALUES_LEVEL, LARGEST_ELEMENT_BYTES, LARGEST_VALUE_BYTES,
    Longest, ValueLimit,
};
pub use command::*;
pub use elements::fields::{Field, Fields};
pub use elements::stream::{
    EntryId, Pending, Removed, StreamMetadata, compare_marks, fields_of_entry,
};
pub use elements::{
    CollectionQuery, CollectionResult, Edit, Elements, End, Fingerprint, Member, MemberCursor,
    QueryCost, Score, ScoreRule, Span, Summary, Take, Wanted,
};
pub use eviction::early_eviction::EvictionPlan;
pub use eviction::surcharge::KeyspaceRounding;
pub use eviction::{RESTORED_METADATA_LEVEL, most_given};
pub use history::{Cause, KeyChange, WatchedRange, event::Event};
pub use keyspace::databases::{
    DATABASES, DATABASES_LEVEL, database_id, database_number, is_database,
};
pub use keyspace::view::{OwnedEntry, Range, ScanCursor, View, ViewEntry};
pub use keyspace::{Defragmentation, ENTRY_OVERHEAD_BYTES, PACKED_LEVEL, ValueSize};
pub use machine::Machine;
pub use machine::garbage::Garbage;
pub use machine::leases::{AllLeases, Lease, LeaseKind};
pub use machine::level::{
    FEATURE_LEVEL, first_release, highest_level, min_serving_level, way_back,
};
pub use machine::membership::{BootRecord, MemberNode, Membership, has_quorum, is_majority};
pub use map::{PAGE_BYTES, PagedBytes};
pub use operations::{
    Compare, DROP_REVISION_LEVEL, HashEdit, HashedReadSet, PLACEHOLDER_CAP, PUBLISH_LEVEL,
    Relocated, Relocation, STOPPING_LEVEL, StringPart, TableChange, Test, TouchCondition, Ttl,
    TtlChange, Txn, TxnOperation, WATCH_LEVEL, hash_of_key,
};
pub use optimistic_txn::{OptimisticTxn, repeatable::ResultDigest};
pub use shards::LOST_SHARD_REVISIONS;
pub use shards::partitions::*;
pub use shards::{
    CopyChunk, CopyRun, Departing, PartitionMap, Placement, RecoveryPreview, ShardStep, ShardTable,
    TOMBSTONE_LEVEL, layout,
};
pub use snapshot::{Frozen, MAX_SECTION_BYTES, Sections, SnapshotDecoder, SnapshotError};

/// As in the binary. Tests compare the counted size of a key with jemalloc's counters.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
