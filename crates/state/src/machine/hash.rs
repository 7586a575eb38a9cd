//! The rolling hash of the state: a single number that reveals when two nodes differ.
//!
//! Each entry updates it with XXH3-64 over the previous hash, the entry's position and kind, its
//! stamp, and every change that it made. Nodes with the same hash at an index agree on everything
//! up to that index. The hash is part of the state, so snapshots contain it. Numbers are hashed in
//! little-endian and byte strings with their length, so different entries have different input.

use xxhash_rust::xxh3::Xxh3;

use crate::{
    BootRecord, Lease, LeaseKind, LogPosition, Stamp, ValueType, map::Record, time::UnixMillis,
};

#[derive(Debug, Clone, Copy)]
pub(crate) enum EntryKind {
    Blank = 0,
    Commands = 1,
    Membership = 2,
    /// Not a log entry, but a recovery that takes the position of one.
    Recovered = 3,
}

// Tags that tell the kinds of changes apart in the hash's input.
const SET: u8 = 1;
const REMOVED: u8 = 2;
const OPENED: u8 = 3;
const BOOTED: u8 = 4;
const SET_EXPIRING: u8 = 5;
const RETIMED: u8 = 6;
const EXPIRED: u8 = 7;
const EVICTED: u8 = 8;
const KEYSPACE: u8 = 9;
const SESSION: u8 = 10;
const LIMITS: u8 = 11;
const LEVEL: u8 = 12;
/// Precedes the tag of a change whose value has the type hash.
const OF_HASH: u8 = 13;
const CLAIMED: u8 = 14;
const RAISED: u8 = 15;
const CLEARED: u8 = 16;
const OVERWRITTEN: u8 = 17;
const SHARDS: u8 = 18;
const SHARED: u8 = 19;

/// The reason why a key was removed without a command to delete it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gone {
    Expired,
    Evicted,
}

/// Computes the state hash after one entry. Apply calls a method for each change that it makes.
#[derive(Clone)]
pub(crate) struct EntryHash(Xxh3);

impl EntryHash {
    pub(crate) fn new(before: u64, at: LogPosition, kind: EntryKind) -> Self {
        let mut hash = Self(Xxh3::new());
        hash.number(before);
        hash.number(at.term);
        hash.number(at.index);
        hash.0.update(&[kind as u8]);
        hash
    }

    pub(crate) fn stamp(&mut self, stamp: &Stamp) {
        self.0.update(&stamp.now.0.to_le_bytes());
        self.number(stamp.access_hints.len() as u64);
        for hint in &stamp.access_hints {
            self.number(*hint);
        }
    }

    pub(crate) fn set(
        &mut self,
        key: &[u8],
        value: &[u8],
        value_type: ValueType,
        deadline: Option<UnixMillis>,
        revision: u64,
    ) {
        if value_type == ValueType::Hash {
            self.0.update(&[OF_HASH]);
        }
        self.0.update(&[if deadline.is_some() { SET_EXPIRING } else { SET }]);
        self.number(revision);
        self.bytes(key);
        self.bytes(value);
        if let Some(deadline) = deadline {
            self.0.update(&deadline.0.to_le_bytes());
        }
    }

    /// A part of a string was overwritten. What it had before follows from earlier changes.
    pub(crate) fn overwritten(&mut self, key: &[u8], at: usize, part: &[u8], revision: u64) {
        self.0.update(&[OVERWRITTEN]);
        self.number(revision);
        self.bytes(key);
        self.number(at as u64);
        self.bytes(part);
    }

    /// A key got the value and the deadline of another one. Both follow from earlier changes.
    pub(crate) fn shared(&mut self, key: &[u8], source: &Record, revision: u64) {
        self.0.update(&[SHARED]);
        self.number(revision);
        self.bytes(key);
        self.bytes(source.key());
        self.number(source.version());
        self.number(source.value_len() as u64);
    }

    pub(crate) fn retimed(&mut self, key: &[u8], deadline: Option<UnixMillis>, revision: u64) {
        self.0.update(&[RETIMED, u8::from(deadline.is_some())]);
        self.number(revision);
        self.bytes(key);
        self.0.update(&deadline.unwrap_or_default().0.to_le_bytes());
    }

    pub(crate) fn gone(&mut self, why: Gone, keyspace: u32, key: &[u8], revision: u64) {
        self.0.update(&[match why {
            Gone::Expired => EXPIRED,
            Gone::Evicted => EVICTED,
        }]);
        self.number(keyspace.into());
        self.number(revision);
        self.bytes(key);
    }

    /// A change of the keyspace, described by `what`. An empty `what` says that the following
    /// changes are in this keyspace and not in "default".
    pub(crate) fn keyspace(&mut self, id: u32, what: &[u8]) {
        self.0.update(&[KEYSPACE]);
        self.number(id.into());
        self.bytes(what);
    }

    /// A session was opened, closed or used, as `what` describes.
    pub(crate) fn session(&mut self, session: u64, what: &[u8]) {
        self.0.update(&[SESSION]);
        self.number(session);
        self.bytes(what);
    }

    /// A lease was granted, renewed or released. A write that ends a fill lease implies that end.
    pub(crate) fn claimed(&mut self, kind: LeaseKind, name: &[u8], claim: Lease) {
        self.0.update(&[CLAIMED, kind as u8]);
        self.bytes(name);
        self.number(claim.token);
        self.0.update(&claim.deadline.0.to_le_bytes());
    }

    pub(crate) fn limits(&mut self, cap: u64, budget: u64) {
        self.0.update(&[LIMITS]);
        self.number(cap);
        self.number(budget);
    }

    pub(crate) fn level(&mut self, level: u32) {
        self.0.update(&[LEVEL]);
        self.number(level.into());
    }

    /// The revision was raised without a change.
    pub(crate) fn raised(&mut self, revision: u64) {
        self.0.update(&[RAISED]);
        self.number(revision);
    }

    pub(crate) fn removed(&mut self, key: &[u8], revision: u64) {
        self.0.update(&[REMOVED]);
        self.number(revision);
        self.bytes(key);
    }

    /// All keys of a keyspace were deleted at once.
    pub(crate) fn cleared(&mut self, keyspace: u32, revision: u64) {
        self.0.update(&[CLEARED]);
        self.number(keyspace.into());
        self.number(revision);
    }

    /// The table of shards has changed.
    pub(crate) fn shards(&mut self, table: &[u8], revision: u64) {
        self.0.update(&[SHARDS]);
        self.number(revision);
        self.bytes(table);
    }

    pub(crate) fn opened(&mut self) {
        self.0.update(&[OPENED]);
    }

    pub(crate) fn booted(&mut self, name: &str, boot: &BootRecord) {
        self.0.update(&[BOOTED]);
        self.bytes(name.as_bytes());
        self.number(boot.raft_id);
        self.0.update(&boot.incarnation);
        self.number(boot.boot_counter);
        self.number(boot.nonce);
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.update(bytes);
    }

    pub(crate) fn finish(self) -> u64 {
        self.0.digest()
    }

    fn number(&mut self, number: u64) {
        self.0.update(&number.to_le_bytes());
    }
}
