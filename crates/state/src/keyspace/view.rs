//! A frozen view of a keyspace, for reads that take longer than a lock may be held.
//!
//! A view lists its keys in key order ([`View::range`]), or by cursor as `SCAN` does
//! ([`View::after`]). Cursors follow each key's *order*: a number that rises as keys are added to a
//! partition. A spread keyspace is *divided* into one set of trees for each partition; keys that
//! this has not reached yet are *undivided*, like all keys of other keyspaces.

use std::{borrow::Cow, ops::Bound};

use crate::{
    Elements, PartitionSet, ValueType, Versioned,
    keyspace::{Keyspace, is_live, versioned},
    machine::leases::Leases,
    time::UnixMillis,
};

/// All keys of a keyspace as of one revision and one clock. The clock matters because keys also
/// expire between revisions. Views are cheap to make and to clone, but they keep old values in
/// memory: drop them early.
#[derive(Debug, Clone)]
pub struct View {
    /// The keyspace's id.
    pub(crate) id: u32,
    pub(crate) keyspace: Keyspace,
    /// `None` unless the keyspace is spread. Otherwise the value of `has_slot_rule`.
    pub(crate) slot_rule: Option<bool>,
    /// The lock leases and the fill leases.
    pub(crate) claims: Leases,
    pub(crate) feature_level: u32,
    pub(crate) value_limit: crate::ValueLimit,
    pub(crate) revision: u64,
    /// Decides which keys exist.
    pub(crate) clock: UnixMillis,
    /// The time from which a transaction counts TTLs.
    pub(crate) ttl_clock: UnixMillis,
    /// Whether `clock` is ahead of the state's clock, so that the view itself must hide the hash
    /// fields that have expired in between.
    pub(crate) hides_fields: bool,
}

/// A range of keys: all that begin with `prefix` and lie between the bounds.
#[derive(Debug, Clone, Copy)]
pub struct Range<'a> {
    /// Empty for all keys.
    pub prefix: &'a [u8],
    /// The lower bound.
    pub start: Bound<&'a [u8]>,
    /// The upper bound.
    pub end: Bound<&'a [u8]>,
}

impl Default for Range<'_> {
    fn default() -> Self {
        Self { prefix: b"", start: Bound::Unbounded, end: Bound::Unbounded }
    }
}

impl View {
    /// The same view without its keys.
    pub(crate) fn without_keys(&self) -> Self {
        let claims = self.claims.clone();
        Self { keyspace: self.keyspace.empty_like(), claims, ..*self }
    }

    /// The partitions in the view; `None` unless the keyspace is spread.
    pub fn partitions(&self) -> Option<PartitionSet> {
        self.slot_rule.map(|_| self.keyspace.scope())
    }

    /// Whether an atomic request needs all its keys in one hash slot, as in Redis Cluster.
    pub fn has_slot_rule(&self) -> bool {
        self.slot_rule == Some(true)
    }

    /// The same view without the keys of other partitions, if the keyspace is spread.
    #[must_use]
    pub fn within(mut self, partitions: PartitionSet) -> Self {
        if let Some(scope) = self.partitions() {
            self.keyspace.set_scope(scope & partitions);
        }
        self
    }

    /// The revision at which the view was taken.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The replicated clock of the view.
    pub fn clock(&self) -> UnixMillis {
        self.clock
    }

    /// The same keys at another time. All pages of a scan use the time of its first page.
    pub fn at(self, clock: UnixMillis) -> Self {
        Self { clock, ttl_clock: clock, ..self }
    }

    /// The same keys, for a transaction that counts TTLs from `now`. The view does not hide keys
    /// that expire by then, because other reads would still find them.
    #[must_use]
    pub fn counting_ttls_from(self, now: UnixMillis) -> Self {
        Self { ttl_clock: now.max(self.clock), ..self }
    }

    /// The keys that have expired, and that the state has not removed yet.
    pub fn expired(&self) -> impl Iterator<Item = ViewEntry<'_>> {
        self.keyspace.expired(self.clock).chain(self.emptied_hashes()).map(ViewEntry)
    }

    /// The number of keys. Expired ones count until the state removes them.
    pub fn keys(&self) -> u64 {
        self.keyspace.keys_in_scope()
    }

    /// Any key, each with the same probability. `random` returns a number below its argument.
    pub fn any(&self, mut random: impl FnMut(usize) -> usize) -> Option<ViewEntry<'_>> {
        /// How often to draw a key before taking the first one. Few draws find an expired key.
        const TRIES: usize = 1000;
        let any = (0..TRIES)
            .find_map(|_| self.keyspace.any(&mut random).filter(|record| self.shows(record)));
        any.map(ViewEntry).or_else(|| self.range(Range::default()).next())
    }

    /// The bytes that a key counts towards the max memory.
    pub fn bytes_of(&self, entry: &ViewEntry<'_>) -> u64 {
        self.keyspace.bytes_of(entry.0)
    }

    /// The elements of a key; `None` for a string or a packed hash.
    pub fn elements(&self, entry: &ViewEntry<'_>) -> Option<Cow<'_, Elements>> {
        self.remaining_fields(entry.0).map(Cow::Owned).or_else(|| self.keyspace.elements(entry.0))
    }

    /// All keys, in key order within each partition. The iterator retains only those that are
    /// still to come.
    pub fn into_entries(self) -> impl Iterator<Item = OwnedEntry> {
        let clock = self.clock;
        let live = self.keyspace.into_keys().filter(move |(record, _)| is_live(record, clock));
        live.map(|(record, elements)| OwnedEntry { record, elements })
    }

    /// One key.
    pub fn get(&self, key: &[u8]) -> Option<Versioned> {
        self.keyspace.get(key).filter(|record| self.shows(record)).map(versioned)
    }

    /// One key, and its elements unless it is a string or a packed hash.
    pub fn get_with_elements(&self, key: &[u8]) -> (Option<Versioned>, Option<Elements>) {
        let record = self.keyspace.get(key).filter(|record| self.shows(record));
        let elements = record.and_then(|record| self.elements(&ViewEntry(record)));
        (record.map(versioned), elements.map(Cow::into_owned))
    }

    /// The keys of a range in key order, from either end. Values are not copied until an entry is
    /// asked for them.
    pub fn range<'a>(
        &'a self,
        range: Range<'_>,
    ) -> impl DoubleEndedIterator<Item = ViewEntry<'a>> + use<'a> {
        // Narrow both bounds to the keys with the prefix.
        let Range { prefix, mut start, mut end } = range;
        if matches!(start, Bound::Unbounded)
            || matches!(start, Bound::Included(key) | Bound::Excluded(key) if key < prefix)
        {
            start = Bound::Included(prefix);
        }
        let after = after_prefix(prefix);
        if let Some(after) = &after
            && match end {
                Bound::Unbounded => true,
                Bound::Included(key) => key >= &after[..],
                Bound::Excluded(key) => key > &after[..],
            }
        {
            end = Bound::Excluded(after);
        }
        let found = (!is_empty(start, end)).then(|| self.keyspace.range(start, end));
        found.into_iter().flatten().filter(|record| self.shows(record)).map(ViewEntry)
    }

    /// The keys after `cursor`, each with the cursor that continues after it: the undivided keys,
    /// then each partition, from the newest key to the oldest. That sequence is the same on every
    /// node and shard. So a scan finds each key that exists throughout it: exactly once, unless the
    /// keyspace was being divided.
    pub fn after(&self, cursor: ScanCursor) -> impl Iterator<Item = (ViewEntry<'_>, ScanCursor)> {
        let (from, order) = cursor.position();
        // A place is a partition, or `None` for the undivided keys.
        let places = self.keyspace.places(self.keyspace.scope()).filter(move |one| *one >= from);
        places.flat_map(move |place| {
            let before = if place == from && order > 0 { order } else { u64::MAX };
            let live = self.keyspace.before(place, before).filter(|one| self.shows(one));
            live.map(move |record| (ViewEntry(record), ScanCursor::after(place, record.order())))
        })
    }
}

/// The position of a scan that goes by the age of keys. 0 is its beginning.
///
/// Among undivided keys it is the order of the last key returned. In a partition it is 2^52 + 256 ×
/// order + partition, which a JavaScript number can hold. Order 0 is the partition's beginning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScanCursor(pub u64);

impl ScanCursor {
    /// The bit that marks a cursor within a partition.
    const IN_PARTITION: u64 = 1 << 52;

    /// The beginning of a partition.
    pub fn at(partition: u8) -> Self {
        Self(Self::IN_PARTITION + u64::from(partition))
    }

    /// The partition in which the scan goes on.
    pub fn partition(self) -> u8 {
        self.position().0.unwrap_or(0)
    }

    /// Whether the scan has seen no key of that partition.
    pub fn is_at_beginning(self) -> bool {
        self.position().1 == 0
    }

    /// The cursor after the key with this order, in a partition or (`None`) among the undivided
    /// keys. Order 0 is the oldest possible key, so the next partition follows; after the last
    /// partition, cursor 0 ends the scan.
    fn after(place: Option<u8>, order: u64) -> Self {
        match (place, order) {
            (None, 0) => Self::at(0),
            (None, _) => Self(order),
            (Some(u8::MAX), 0) => Self(0),
            (Some(partition), 0) => Self::at(partition + 1),
            (Some(partition), _) => Self(Self::at(partition).0 + (order << 8)),
        }
    }

    /// The partition (`None` for the undivided keys), and the order.
    fn position(self) -> (Option<u8>, u64) {
        match self.0 >> 52 {
            1 => (Some(self.0 as u8), (self.0 - Self::IN_PARTITION) >> 8),
            _ => (None, self.0),
        }
    }
}

/// Whether no key can lie between two bounds.
fn is_empty(start: Bound<&[u8]>, end: Bound<&[u8]>) -> bool {
    match (start, end) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(start), Bound::Included(end)) => start > end,
        (
            Bound::Included(start) | Bound::Excluded(start),
            Bound::Included(end) | Bound::Excluded(end),
        ) => start >= end,
    }
}

/// The first key after all keys with this prefix; `None` if there is none.
pub(crate) fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut after = prefix[..=last].to_vec();
    after[last] += 1;
    Some(after)
}

/// One key of [`View::into_entries`].
#[derive(Debug)]
pub struct OwnedEntry {
    record: crate::map::Record,
    /// Its elements; `None` for a string or a packed hash.
    pub elements: Option<Elements>,
}

impl OwnedEntry {
    /// The key without its elements.
    pub fn entry(&self) -> ViewEntry<'_> {
        ViewEntry(&self.record)
    }
}

/// One key of a view.
#[derive(Debug, Clone, Copy)]
pub struct ViewEntry<'a>(&'a crate::map::Record);

impl<'a> ViewEntry<'a> {
    /// The key.
    pub fn key(&self) -> &'a [u8] {
        self.0.key()
    }

    /// The key's order: keys that were added to its partition later have a higher one.
    pub fn order(&self) -> u64 {
        self.0.order()
    }

    /// Length of the value in bytes.
    pub fn value_len(&self) -> usize {
        self.0.value_len()
    }

    /// The value. A string of several pages is copied.
    pub fn value(&self) -> Cow<'a, [u8]> {
        self.0.value()
    }

    /// The value, its version and its deadline.
    pub fn versioned(&self) -> Versioned {
        versioned(self.0)
    }

    /// The value's type.
    pub fn value_type(&self) -> ValueType {
        self.0.value_type()
    }

    /// The revision of the value's last change.
    pub fn version(&self) -> u64 {
        self.0.version()
    }

    /// When the key expires; `None` if never.
    pub fn deadline(&self) -> Option<UnixMillis> {
        self.0.deadline().map(UnixMillis)
    }
}
