//! Leases for locks and for stampede protection. The code also calls a lease a *claim*.
//!
//! A claim belongs to the client that knows its token, and ends at its deadline unless it is
//! renewed. The token is the revision at which the claim was made. So later claims have higher
//! tokens, also after a failover.
//!
//! - **A fill** is the right to give a key a value that was loaded elsewhere. A key has at most
//!   one. Every write and deletion of the key ends it: the value might have been loaded before.
//! - **A lock** has a queue of claims. The oldest holds it, and the others wait.
//!
//! Claims are not keys of the cache: they are never evicted, and scans do not find them.
//!
//! # Invariants
//! 1. `map` and `deadlines` hold the same records. `bytes` is their counted size.
//! 2. A record's key, the claim's *place*, is its [`LeaseKey`], and for a lock also the token. The
//!    record's version is the token.

use std::ops::Bound;

use crate::{
    MAX_KEY_BYTES, PartitionSet, ValueType,
    keyspace::{Keyspace, is_live, view::after_prefix},
    map::{DeadlineIndex, Record, RecordMap},
    partition,
    time::UnixMillis,
};

/// The longest place of a claim: keyspace, kind, length, name and token.
pub(crate) const MAX_PLACE_BYTES: usize = 4 + 1 + 2 + MAX_KEY_BYTES + 8;

/// What a client claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseKind {
    /// The right to fill the key with this name.
    Fill = 0,
    /// The lock with this name.
    Lock = 1,
}

/// A claim that has not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// Its token.
    pub token: u64,
    /// When it ends, on the replicated clock.
    pub deadline: UnixMillis,
}

/// All claims. A clone is a cheap, frozen copy.
#[derive(Debug, Clone, Default)]
pub(crate) struct Leases {
    map: RecordMap,
    deadlines: DeadlineIndex,
    bytes: u64,
}

/// A frozen copy of all claims.
#[derive(Debug, Clone)]
pub struct AllLeases(pub(crate) Leases);

impl AllLeases {
    /// The tokens of all claims, also of those that have just ended.
    pub fn tokens(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(Record::version)
    }
}

/// The start of a claim's place: the keyspace, the kind, and the name. A lock's claims append their
/// tokens, which sorts its queue. So the name of a lock needs its length before it.
#[derive(Debug, Clone)]
pub(crate) struct LeaseKey(Vec<u8>);

impl LeaseKey {
    pub(crate) fn new(keyspace: u32, kind: LeaseKind, name: &[u8]) -> Self {
        let mut place = Vec::with_capacity(16 + name.len());
        place.extend(keyspace.to_be_bytes());
        place.push(kind as u8);
        if kind == LeaseKind::Lock {
            place.extend((name.len() as u16).to_be_bytes());
        }
        place.extend(name);
        Self(place)
    }

    fn of_lock(&self, token: u64) -> Vec<u8> {
        [&self.0[..], &token.to_be_bytes()].concat()
    }
}

/// Whether the claim at a place belongs to one of these partitions of a keyspace.
pub(crate) fn is_claim_of(place: &[u8], keyspace: u32, partitions: PartitionSet) -> bool {
    let Some(rest) = place.strip_prefix(&keyspace.to_be_bytes()) else { return false };
    let name = match rest {
        [kind, name @ ..] if *kind == LeaseKind::Fill as u8 => name,
        // A lock: the kind, 2 bytes of length, the name, and 8 bytes of token.
        [_, _, _, name @ .., _, _, _, _, _, _, _, _] => name,
        _ => rest,
    };
    partitions.has(partition(name))
}

impl Leases {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.map.len() == 0
    }

    /// The same as [`Self::iter`], for a frozen copy.
    pub(crate) fn into_records(self) -> impl Iterator<Item = Record> {
        self.map.into_records()
    }

    /// All claims, in the order of their places.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.map.iter()
    }

    /// The right to fill a key, if a client has it.
    pub(crate) fn fill(&self, keyspace: u32, key: &[u8], clock: UnixMillis) -> Option<Lease> {
        let found = self.map.get(&LeaseKey::new(keyspace, LeaseKind::Fill, key).0)?;
        claim(found, clock)
    }

    /// The claim that holds a lock.
    pub(crate) fn holder(&self, keyspace: u32, name: &[u8], clock: UnixMillis) -> Option<Lease> {
        let place = LeaseKey::new(keyspace, LeaseKind::Lock, name);
        let end = place.of_lock(u64::MAX);
        let queue = self.map.range(Bound::Included(&place.0), Bound::Included(&end));
        queue.filter_map(|record| claim(record, clock)).next()
    }

    /// Removes the ended claims at the front of a lock's queue. Each change of a lock does so
    /// first, so that it never passes over many.
    pub(crate) fn settle(&mut self, keyspace: u32, name: &[u8], clock: UnixMillis) {
        let place = LeaseKey::new(keyspace, LeaseKind::Lock, name);
        let end = place.of_lock(u64::MAX);
        loop {
            let mut queue = self.map.range(Bound::Included(&place.0), Bound::Included(&end));
            let Some(ended) = queue.next().filter(|first| !is_live(first, clock)).cloned() else {
                return;
            };
            self.take(ended.key());
        }
    }

    /// A claim to a lock, whether it holds the lock or waits.
    pub(crate) fn of_lock(
        &self,
        keyspace: u32,
        name: &[u8],
        token: u64,
        clock: UnixMillis,
    ) -> Option<Lease> {
        let place = LeaseKey::new(keyspace, LeaseKind::Lock, name).of_lock(token);
        self.map.get(&place).and_then(|record| claim(record, clock))
    }

    /// Adds a claim, or changes its deadline.
    pub(crate) fn put(&mut self, keyspace: u32, kind: LeaseKind, name: &[u8], new: Lease) {
        let place = LeaseKey::new(keyspace, kind, name);
        let place = if kind == LeaseKind::Lock { place.of_lock(new.token) } else { place.0 };
        self.insert(&place, new);
    }

    /// Adds a claim at its place, as a snapshot has it.
    pub(crate) fn insert(&mut self, place: &[u8], Lease { token, deadline }: Lease) {
        self.take(place);
        let record = Record::new(place, b"", ValueType::String, token, Some(deadline.0), 0);
        self.bytes += Keyspace::counted(place.len());
        self.deadlines.insert(record.clone());
        self.map.insert(record);
    }

    /// Ends the right to fill a key. Returns whether a client had it.
    pub(crate) fn end_fill(&mut self, keyspace: u32, key: &[u8]) -> bool {
        !self.is_empty() && self.take(&LeaseKey::new(keyspace, LeaseKind::Fill, key).0)
    }

    /// Ends a claim to a lock.
    pub(crate) fn end_lock(&mut self, keyspace: u32, name: &[u8], token: u64) {
        self.take(&LeaseKey::new(keyspace, LeaseKind::Lock, name).of_lock(token));
    }

    /// The keys with a prefix that a client may fill, from a bound on.
    pub(crate) fn fills(
        &self,
        keyspace: u32,
        prefix: &[u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = &[u8]> {
        let all = LeaseKey::new(keyspace, LeaseKind::Fill, b"").0;
        let skipped = all.len();
        let place = |key: &[u8]| [&all[..], key].concat();
        let start = from.map(place);
        let end = after_prefix(&place(prefix));
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let range = self.map.range(start.as_ref().map(|place| &place[..]), end);
        range.map(move |record| &record.key()[skipped..])
    }

    pub(crate) fn is_due(&self, now: UnixMillis) -> bool {
        self.deadlines.first().is_some_and(|first| !is_live(first, now))
    }

    /// Removes the claim with the earliest deadline if it has ended.
    pub(crate) fn expire_first(&mut self, clock: UnixMillis) -> bool {
        let first = self.deadlines.first().filter(|first| !is_live(first, clock)).cloned();
        first.is_some_and(|first| self.take(first.key()))
    }

    /// The claims in some partitions of a keyspace that differ from an earlier copy, as (old, new).
    pub(crate) fn changes_since<'a>(
        &'a self,
        earlier: &'a Self,
        keyspace: u32,
        partitions: PartitionSet,
    ) -> impl Iterator<Item = (Option<&'a Record>, Option<&'a Record>)> {
        self.map.changes_since(&earlier.map).filter(move |(old, new)| {
            old.or(*new).is_some_and(|claim| is_claim_of(claim.key(), keyspace, partitions))
        })
    }

    fn of_keyspace(&self, keyspace: u32) -> impl Iterator<Item = &Record> {
        let start = keyspace.to_be_bytes();
        let all = self.map.range(Bound::Included(&start), Bound::Unbounded);
        all.take_while(move |one| one.key().starts_with(&start))
    }

    /// Whether a keyspace has a claim.
    pub(crate) fn has_any(&self, keyspace: u32) -> bool {
        self.of_keyspace(keyspace).next().is_some()
    }

    /// Gives all claims of a keyspace to another one.
    pub(crate) fn rename_keyspace(&mut self, from: u32, to: u32) {
        for record in self.of_keyspace(from).cloned().collect::<Vec<_>>() {
            self.take(record.key());
            let place = [&to.to_be_bytes(), &record.key()[size_of::<u32>()..]].concat();
            let deadline = UnixMillis(record.deadline().unwrap_or_default());
            self.insert(&place, Lease { token: record.version(), deadline });
        }
    }

    /// Removes all claims in some partitions of a keyspace.
    pub(crate) fn forget(&mut self, keyspace: u32, partitions: PartitionSet) {
        let own = self.of_keyspace(keyspace);
        let own: Vec<Record> =
            own.filter(|one| is_claim_of(one.key(), keyspace, partitions)).cloned().collect();
        for claim in own {
            self.take(claim.key());
        }
    }

    /// Removes the claim at a place. Returns whether it existed.
    pub(crate) fn take(&mut self, place: &[u8]) -> bool {
        let Some(record) = self.map.remove(place) else { return false };
        self.deadlines.remove(&record);
        self.bytes -= Keyspace::counted(place.len());
        true
    }

    /// The first broken invariant.
    pub(crate) fn violation(&self, revision: u64) -> Option<&'static str> {
        if self.iter().any(|record| record.version() == 0 || record.version() > revision) {
            return Some("a claim has a token above the revision");
        }
        if self.iter().map(|record| Keyspace::counted(record.key().len())).sum::<u64>()
            != self.bytes
        {
            return Some("the bytes of the claims do not match their count");
        }
        (self.map.len() != self.deadlines.len()).then_some("a claim has no place among deadlines")
    }
}

/// The lease in a record, unless it has expired.
fn claim(record: &Record, clock: UnixMillis) -> Option<Lease> {
    let deadline = UnixMillis(record.deadline().filter(|_| is_live(record, clock))?);
    Some(Lease { token: record.version(), deadline })
}
