//! The snapshot: the whole state as a sequence of sections. Each section has a checksum, and the
//! end marker has one over all of them.
//!
//! A section has a header, all in little-endian: `kind` (u16), `version` (u16), `flags` (u8; 1:
//! required), `length` (u32) and `crc` (u32, the CRC32C of these nine bytes and the payload).
//! `length` bytes of payload follow. Sections come in this order:
//!
//! | kind | payload (numbers as in [`super::codec`]) |
//! |---|---|
//! | 1 header | magic `LARDERSN`, group (0), feature level |
//! | 2 position | flags (1: last applied, 2: membership entry), \[term, index\], \[term, index\], `bytes` of a membership |
//! | 3 state | clock (signed), revision, flags (1: open, 2: shrinking), state hash (8 bytes) |
//! | 4 limits | memory cap, members' budget (each 0: none), \[value limit, if above 1 MiB\] |
//! | 5 keyspaces | next id, count; by ascending id: id, name, flags (1: dropped, 2: divided, 4: surcharge), cap, \[surcharge\], policy (one byte), keys, bytes, evictions, expirations, next order, hand of the lasting queue, hand of the expiring one, credit, ghost's buckets, \[for each of 256 partitions: next order, both hands, credit, the two revisions of its arrival\] |
//! | 6 retired ids | count, ids ascending |
//! | 7 boot records | count; name (ascending), Raft id, incarnation (16 bytes), boot counter, nonce (8 bytes) |
//! | 8 sessions, one or many | to the end: 1, id, idle ms, deadline (signed), floor; or 2, id, sequence, `bytes` of an outcome; a session before its outcomes, ids and sequences ascending |
//! | 9 changes, one or many | floor (revision, changes), then to the end: revision, changes, keyspace, cause and flags (8: deadline, 16: had a value, 32: event, 64: hash, 128: collection, both: packed), \[event\], key, \[version, \[deadline (signed)\], value\]; positions ascending |
//! | 10 entries, none or many | keyspace, then to the end: key, version, flags (1: deadline, 2 and 4: marks, 8: hash, 16: collection, both: packed, 32: in its partition), \[deadline (signed)\], order, value; ascending by keyspace, partition and key |
//! | 11 ghost, none or many | keyspace, chunk, then to the end fingerprints of 2 bytes; chunks ascending |
//! | 12 claims, none or many | to the end: place, token, deadline (signed); places ascending |
//! | 13 elements, none or many | keyspace, \[if it is divided: 0, or 1 + partition\], then to the end: order of the key, count, as many elements: \[score (8 bytes)\], `bytes`; orders ascending, and again if a collection goes on |
//! | 14 staged operations, none or many | to the end: id of the transaction, deadline (signed), `bytes` of an operation; ids ascending |
//! | 15 shards, only with a table | `bytes` of the table; count of closed sessions, their ids; for each keyspace of section 5: the revisions of its last change elsewhere, and of its arrival |
//! | 16 floors, from feature level 5, unless all equal that of section 9 | floor of other keyspaces (revision, changes), count; by ascending keyspace: keyspace, its last dropped change (revision, changes) |
//! | 17 assembly, while a command arrives in pieces | its id, deadline (signed), `bytes` so far |
//! | 65535 end | count of sections before it, keys, bytes, CRC32C over the sections' `crc` in order (4 bytes) |
//!
//! The table uses these terms:
//! - An *entry* is a key with its value. *Order*, *marks*, *hand* and *credit* are the state of
//!   SIEVE eviction, and the *ghost* table has fingerprints of recently evicted keys.
//! - A *claim* is a lock lease or a fill lease, and its *place* is its key.
//! - The *changes* are the watch history, and their *floor* is the last change that it has dropped.
//!   The floor of a session is its first unacknowledged sequence.
//!
//! The value of a collection is its summary, and section 13 has its elements. From feature level 4
//! on, a small collection is *packed* instead: its value is its type (one byte) and its elements,
//! in the form of section 13.
//!
//! From feature level 5 on, a section may have a large value. Such a section comes in *fragments*,
//! which are sections of kind 18: flags (1: the last one), then to the end its next bytes. Only the
//! whole section counts in the end marker.
//!
//! Nodes that applied the same entries write the same bytes, and a restored node writes the same
//! snapshot again. Snapshots are written and read one section at a time, about 248 KiB each and at
//! most [`MAX_SECTION_BYTES`]. A reader skips optional sections of an unknown kind or version and
//! refuses the snapshot if such a section is required. Damage is always an error; the reader never
//! returns a part of the state.
//!
//! Not here: files, blocks and compression (`store`), and when to take a snapshot (`raft`).

mod decode;
mod encode;
#[cfg(feature = "fuzz")]
pub(super) mod fuzz;
mod section;

pub use decode::SnapshotDecoder;
pub use encode::Sections;
use xxhash_rust::xxh3::Xxh3;

use super::{DecodeError, LogPosition, MAX_KEY_BYTES, MAX_VALUE_BYTES, Machine, Membership};
use crate::threshold;

/// The target size of a section, and the size of a fragment.
const USUAL_SECTION_BYTES: usize = 248 * 1024;
threshold! {
    /// A section of entries or sessions ends with the item that crosses this size.
    const SECTION_BYTES = USUAL_SECTION_BYTES, at least 256;
}

/// The largest section that is not cut into fragments: up to 248 KiB, then one entry that is not
/// large. Outcomes are never larger than such entries. Files hold sections of up to 1.25 MiB.
pub const MAX_SECTION_BYTES: usize = USUAL_SECTION_BYTES + MAX_KEY_BYTES + MAX_VALUE_BYTES + 64;

const MAGIC: [u8; 8] = *b"LARDERSN";
/// The Raft group in the header. It is always 0, on every shard.
const GROUP: u64 = 0;
/// The version of all sections.
const VERSION: u16 = 1;

// The kinds of sections.
const HEADER: u16 = 1;
const POSITION: u16 = 2;
const STATE: u16 = 3;
const LIMITS: u16 = 4;
const KEYSPACES: u16 = 5;
const RETIRED: u16 = 6;
const BOOTS: u16 = 7;
const SESSIONS: u16 = 8;
const CHANGES: u16 = 9;
const ENTRIES: u16 = 10;
const GHOST: u16 = 11;
const CLAIMS: u16 = 12;
const ELEMENTS: u16 = 13;
const STAGED: u16 = 14;
const SHARDS: u16 = 15;
const FLOORS: u16 = 16;
const ASSEMBLY: u16 = 17;
const FRAGMENT: u16 = 18;
const END: u16 = u16::MAX;

// Flags of the position section.
const HAS_LAST_APPLIED: u8 = 1;
const HAS_MEMBERSHIP_ENTRY: u8 = 2;
/// Flag of the state section: the cluster accepts client writes.
const IS_OPEN: u8 = 1;
/// Flag of the state section: the data shrink to a lowered limit.
const IS_SHRINKING: u8 = 2;
/// Flag of a section's last fragment.
const IS_LAST: u8 = 1;
/// The flags of an entry begin here, and end with `IN_PARTITION`.
const HAS_DEADLINE: u8 = 1;
/// An entry's mark is in the two bits above [`HAS_DEADLINE`].
const MARK_SHIFT: u8 = 1;
const IS_HASH: u8 = 8;
/// The value is a summary, which begins with its type.
const IS_COLLECTION: u8 = 16;
/// The value is the type of a small collection, and its elements.
const IS_PACKED: u8 = IS_HASH | IS_COLLECTION;
/// The key is in the trees of its partition, not among the undivided keys.
const IN_PARTITION: u8 = 32;
/// The low bits of a change's byte hold its cause. Above them are the flags of an entry.
const CAUSE_BITS: u8 = 3;
/// Flag of a change: the key had a value before.
const HAD_VALUE: u8 = 2;
/// Flag of a change: its event follows.
const HAS_EVENT: u8 = 4;
// Flags of a keyspace.
const DROPPED: u8 = 1;
const DIVIDED: u8 = 2;
const HAS_SURCHARGE: u8 = 4;
// Tags of the items in a sessions section.
const SESSION: u8 = 1;
const OUTCOME: u8 = 2;

/// Why a snapshot was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// A section is truncated, too long, or has a wrong checksum.
    #[error(
        "section {section} of the snapshot is damaged ({why}); take the snapshot from another node"
    )]
    Damaged {
        /// Its place in the snapshot, from 0.
        section: u64,
        /// The kind of damage.
        why: &'static str,
    },
    /// This release does not know a required section.
    #[error(
        "this release does not know section {section} of the snapshot (kind {kind}, version \
         {version}), which is required; use the release that wrote it or a newer one"
    )]
    Unknown {
        /// Its place in the snapshot, from 0.
        section: u64,
        /// Its kind.
        kind: u16,
        /// Its version.
        version: u16,
    },
    /// A section is missing, repeated or out of order.
    #[error(
        "a section of the snapshot is missing, repeated or out of order: kind {kind} follows kind \
         {after}; take the snapshot from another node"
    )]
    Order {
        /// The kind of the section.
        kind: u16,
        /// The kind of the section before it; 0 for none.
        after: u16,
    },
    /// The end marker is missing.
    #[error(
        "the snapshot is truncated: it ends after {sections} sections without an end marker; \
         take it from another node"
    )]
    Unfinished {
        /// Number of sections received.
        sections: u64,
    },
    /// The payload of a section cannot be decoded.
    #[error("section {section} of the snapshot cannot be read: {error}")]
    Payload {
        /// Its place in the snapshot, from 0.
        section: u64,
        /// The cause.
        error: DecodeError,
    },
    /// The snapshot needs features that this release does not have.
    #[error(
        "the snapshot has feature level {found} and this release supports up to {known}; \
         use a newer release"
    )]
    FeatureLevel {
        /// The snapshot's feature level.
        found: u64,
        /// The highest feature level of this release.
        known: u32,
    },
    /// The snapshot belongs to another Raft group.
    #[error(
        "the snapshot belongs to Raft group {found} and this node to group 0; \
         take one from the same group"
    )]
    Group {
        /// The snapshot's group.
        found: u64,
    },
    /// Parts of the snapshot contradict each other.
    #[error("the snapshot contradicts itself: {0}; take it from another node")]
    Inconsistent(&'static str),
}

/// The state as of one entry, which can be encoded while the machine applies more.
#[derive(Debug, Clone)]
pub struct Frozen {
    machine: Machine,
}

impl Frozen {
    pub(super) fn new(machine: Machine) -> Self {
        Self { machine }
    }

    /// The position of its last entry; `None` before the first.
    pub fn last_applied(&self) -> Option<LogPosition> {
        self.machine.last_applied()
    }

    /// The membership and the position of its entry.
    pub fn membership(&self) -> (Option<LogPosition>, &Membership) {
        self.machine.membership()
    }

    /// The number of keys.
    pub fn keys(&self) -> u64 {
        self.machine.keys()
    }

    /// Counted bytes of all entries.
    pub fn bytes(&self) -> u64 {
        self.machine.bytes()
    }

    /// Encodes the snapshot, one section per item, from the header to the end marker.
    pub fn sections(&self) -> Sections {
        self.clone().into_sections()
    }

    /// As [`Self::sections`], but releases the data of each section once it is encoded.
    pub fn into_sections(self) -> Sections {
        Sections::new(self.machine)
    }

    /// A hash of the snapshot's bytes, and so of all replicated state. Nodes of different releases
    /// compare it. `proceed` is asked before each section; `None` if it says no.
    pub fn digest(self, proceed: &mut dyn FnMut() -> bool) -> Option<u64> {
        let (mut hash, mut sections) = (Xxh3::new(), self.into_sections());
        while proceed() {
            let Some(section) = sections.next() else { return Some(hash.digest()) };
            hash.update(&section);
        }
        None
    }
}
