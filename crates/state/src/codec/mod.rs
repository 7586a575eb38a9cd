//! Encodings of commands, log entries, outcomes and memberships, for the log and for messages
//! between nodes.
//!
//! Each record starts with its version, one byte, which is 1. Numbers are LEB128 varints in their
//! shortest form; signed numbers use zigzag. `bytes` stands for a length and that many bytes. Each
//! value has exactly one encoding, so decoding and encoding again gives the same bytes.
//!
//! | record | after the version |
//! |---|---|
//! | command | flags (1: session, 2: edits hashes, 4: elements, 8: number, 32: restores), keyspace, \[weight\], \[session, sequence, first unacknowledged\], \[start of the node (8 bytes little-endian), number, term\], \[bytes of restored stream metadata\], operation |
//! | answers | with command flag 16, after the operation: count, each start, number and `bytes` |
//! | operation | its number in the table (`crates/state/src/command/operation.rs`), and its fields as its `put` in `crates/state/src/operations` writes them |
//! | edit | 1 add: names; 2 remove: names; 3 score: rule, count, each score and name; 4 increment: rule, score, name; 5 remove: span; 6 trim: first, last (signed); 7 push: end, flags (1: creates), elements; 8 replace: place (signed), element; 9 insert: flags (1: after), the other element, element; 10 remove equal ones: count (signed), element |
//! | edit 11 | splice: place, count of removed elements, elements |
//! | rule | flags (1: if absent, 2: if present, 4: if higher, 8: if lower) |
//! | in a transaction 255 Query | key, type, 1 count: span; 2 elements: span, flags (1: backwards), skip, most; 3 scores: names; 4 rank: flags (1: backwards), name; 5 find: from (signed), most, compared, element; 6 random: flags (1: repeats), seed, count; 7 scan: from, count; 8 members: names; 9 fields: names; 10 deadlines: names |
//! | span | 1 places: first, last (signed); 2 scores, 3 names: two bounds (0 none, 1 included, 2 excluded) |
//! | score | the sortable integer, 8 bytes little-endian |
//! | end | 1 first, 2 last |
//! | relation | 1 equal, 2 not equal, 3 less, 4 greater |
//! | policy | 0 no eviction, 1 all keys, 2 volatile, 3 volatile by deadline |
//! | entry | stamp: now (signed), count of access hints, each 8 bytes little-endian; count of commands, each `bytes` of a command |
//! | applied | revision, clock (signed), outcome |
//! | outcome 1 Set | flags (1: previous), version, \[versioned\] |
//! | outcome 2 Deleted | flags (1: previous, 2: existed), \[versioned\] |
//! | outcome 3 Incremented | value (signed), version |
//! | outcome 4 Batch | count, outcomes |
//! | outcome 5 Opened | |
//! | outcome 6 Rejected | 1 ConditionFailed: flags (1: exists), \[version\]; 2 NotANumber; 3 OutOfRange; 4 NotOpen; 5 NoRoom: needed, cap; 6 NoKeyspace; 7 KeyspaceExists; 8 CapsTooLarge: available; 9 CapBelowUsage: stored, cap, excess; 10 SessionExpired; 11 SequenceExpired; 12 TooMany: what (1 sessions, 2 outcomes, 3 bytes, 4 keyspaces), limit; 13 in a transaction: index, rejection; 14 AnswerTooLarge: limit; 15 SessionExists; 16 WrongType; 17 HashTooLarge; 18 Held; 19 NotHeld; 20 TooLate; 21 Elsewhere: shard; 22 Frozen; 23 Unheard; 24 OutOfStep; 25 Apart: partition; 26 CrossSlot: text; 27 TooCostly: limit; 28 EntryFull; 29 WriteTooLarge: count, bytes |
//! | outcome 7 BootRecorded | flags (1: accepted) |
//! | outcome 8 Touched | flags (1: value, 2: existed, 4: deadline), \[deadline (signed)\], \[versioned\] |
//! | outcome 9 Txn | flags (1: succeeded), count, outcomes |
//! | outcome 10 Got | flags (1: found), \[versioned\] |
//! | outcome 11 SliceDeleted | flags (1: next), deleted, up to, \[next\] |
//! | outcome 12 SessionOpened | session |
//! | outcome 13 KeyspaceCreated | id |
//! | outcome 14 Done | |
//! | outcome 15 HashEdited | result (signed) |
//! | outcome 16 Claimed | flags (1: held), token |
//! | outcome 17 Collection | count of numbers, each a flag (1: present) and \[number (signed)\]; count of elements, each its score and bytes |
//! | versioned | flags (1: deadline, 2: hash, 4: collection), version, \[deadline (signed)\], value |
//! | membership | count of configs, each a count of ids, ascending; count of nodes, ascending by id: id, name, incarnation (16 bytes) |
//!
//! Decoding copies nothing and never panics. It allocates memory only for lengths that the buffer
//! can hold, and it refuses unknown tags and flags. A later feature level adds its own tags and
//! flags, which enter the log only after every member knows them, so the version stays 1. The files
//! in `crates/state/tests/golden` make sure that every release can read version 1.
//!
//! Not here: checksums, which the log and the peer protocol add, and the snapshot
//! ([`super::Frozen`]).

mod applied;
mod changes;
mod command;
mod elements;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod membership;
pub(super) mod wire;

pub use applied::{decode_applied, encode_applied};
pub use changes::{decode_changes, encode_changes};
pub use command::{
    count_commands, decode_command, decode_entry, encode_command, encode_entry, rest_of_entry,
};
pub(super) use command::{flag, get_optional, get_policy, put_optional, put_policy};
pub(super) use elements::{
    collection_type, get_elements_edit, get_query, get_take, put_elements_edit, put_query, put_take,
};
pub use membership::{decode_membership, encode_membership};
pub(super) use membership::{get_boot, put_boot};
pub use wire::DecodeError;

pub use super::{
    operations::{decode_txn_operation, encode_txn_operation},
    shards::codec::{decode_table, encode_table},
};

/// The only version of every record.
const VERSION: u8 = 1;
