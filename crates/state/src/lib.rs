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
//! `command` (the vocabulary), `operation` (the table of operations), `operations` (all about each
//! of them), `machine` (the state and its invariants), `apply` (what operations have in common),
//! `cost`, `limits`, `write_size`, `sizes`,
//! `fields` (hashes), `elements` (sets, sorted sets and lists), `stream`,
//! `value_limit` and `assembly` (large writes), `staged` (the same below feature level 5),
//! `eviction` (expiry and eviction), `keyspace`, `ghost` and `map` (keys and their eviction order),
//! `sessions` (exactly-once writes), `leases` (locks), `history` and `changes` (for watches),
//! `view`, `optimistic_txn`, `victims`, `partitions`, `shards`, `databases` and `group` (numbered
//! databases and their shared cap), `codec`, `snapshot`, and [`backup`] (the file of a backup).
//!
//! # Not here
//! The log (`raft`), the choice of a stamp's time (`raft::clock`), disks (`store`) and protobuf
//! (`api`).

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod apply;
mod assembly;
pub mod backup;
mod changes;
pub mod codec;
mod collections;
mod command;
mod cost;
mod databases;
mod disk_use;
mod early_eviction;
mod elements;
mod eviction;
mod fields;
mod footprint;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod garbage;
mod ghost;
mod group;
mod hash;
mod history;
mod key_event;
mod keyspace;
mod leases;
mod level;
mod limits;
mod machine;
mod map;
mod membership;
mod messages;
mod operation;
mod operations;
mod optimistic_txn;
mod overdue;
mod partitions;
mod prefetch;
mod sessions;
mod shards;
mod sizes;
mod snapshot;
mod staged;
mod stream;
mod surcharge;
mod touches;
mod trimmed;
mod value_limit;
mod victims;
mod view;
mod write_size;

use larder_base::{error, planted, threshold, time};

pub use apply::METERED_LEVEL;
pub use assembly::in_pieces;
pub use codec::DecodeError;
pub use command::*;
pub use cost::Cost;
pub use databases::{DATABASES, DATABASES_LEVEL, database_id, database_number, is_database};
pub use disk_use::DiskUse;
pub use early_eviction::EvictionPlan;
pub use elements::{
    CollectionQuery, CollectionResult, Edit, Elements, End, Fingerprint, QueryCost, Score,
    ScoreRule, Span, Summary, Take, Wanted,
};
pub use eviction::{RESTORED_METADATA_LEVEL, most_given};
pub use fields::{Field, Fields};
pub use footprint::Footprint;
pub use garbage::Garbage;
pub use history::{Cause, KeyChange, WatchedRange};
pub use keyspace::{Defragmentation, ENTRY_OVERHEAD_BYTES, PACKED_LEVEL, ValueSize};
pub use leases::{AllLeases, Lease, LeaseKind};
pub use level::{FEATURE_LEVEL, first_release, highest_level};
pub use limits::{
    ANY_ELEMENT_ROOM, MAX_BATCH_PREVIOUS, MAX_QUERY_KEYS, MAX_TXN_ANSWER_BYTES, validate_key,
    validate_keyspace_name, validate_ttl, validate_value,
};
pub use machine::Machine;
pub use membership::{BootRecord, MemberNode, Membership, has_quorum, is_majority};
pub use messages::{MESSAGES_LEVEL, Messages, Published};
pub use operation::Operation;
pub use operations::{
    Compare, DROP_REVISION_LEVEL, HashEdit, HashedReadSet, PLACEHOLDER_CAP, Relocated, Relocation,
    StringPart, TableChange, Test, TouchCondition, Ttl, TtlChange, Txn, TxnOperation,
    bytes_of_fields, hash_of_key,
};
pub use optimistic_txn::{OptimisticTxn, repeatable::ResultDigest};
pub use partitions::*;
pub use shards::LOST_SHARD_REVISIONS;
pub use shards::{
    CopyChunk, CopyRun, Departing, PartitionMap, Placement, RecoveryPreview, ShardStep, ShardTable,
    TOMBSTONE_LEVEL, layout,
};
pub use snapshot::{Frozen, MAX_SECTION_BYTES, Sections, SnapshotDecoder, SnapshotError};
pub use stream::{EntryId, Pending, Removed, StreamMetadata, compare_marks, fields_of_entry};
pub use surcharge::KeyspaceRounding;
pub use touches::{Extent, Right, Touched};
pub use value_limit::{
    LARGE_VALUES_LEVEL, LARGEST_ELEMENT_BYTES, LARGEST_VALUE_BYTES, Longest, ValueLimit,
};
pub use view::{OwnedEntry, Range, ScanCursor, View, ViewEntry};

/// As in the binary. Tests compare the counted size of a key with jemalloc's counters.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
