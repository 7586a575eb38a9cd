//! A keyspace: its keys, their deadlines, their eviction order and their counted bytes.
//!
//! Bytes are computed from keys and values, never read from the allocator, so every node counts the
//! same.
//!
//! # Eviction order
//! The order is SIEVE (Zhang et al., NSDI 2024) over a replicated queue. Each new key gets the next
//! number, its order, and each use raises the key's mark, up to [`MARK_MAX`]. A hand moves through
//! the queue in ascending order and wraps around. It lowers the mark of each key that it passes and
//! evicts the first key without one. A key that returns soon after its eviction starts with a mark
//! ([`Ghost`]).
//!
//! Keys with a deadline have their own queue, so the volatile policies need not search for them.
//! [`Policy::AllKeys`] takes victims from both queues in proportion to their lengths.
//!
//! Not here: expiry and making room (`eviction`), and the commands (`apply`).

mod defragment;
mod drain;
mod usage;

use std::{borrow::Cow, ops::Bound, sync::Arc};

use self::usage::Usage;
use super::{
    AccessHint, Elements, Garbage, Policy, Summary, ValueType, Versioned,
    collections::Collections,
    garbage::Dismantle,
    ghost::Ghost,
    map::{DeadlineIndex, OrderQueue, Record, RecordMap},
};
use crate::time::UnixMillis;

pub use defragment::Defragmentation;
pub(super) use {defragment::Moved, drain::Parts};

/// From this feature level on, small collections count as packed, and snapshots and the history
/// have them in that form. In memory they are packed at every level.
pub const PACKED_LEVEL: u32 = 4;

/// Counted bytes of an entry besides its key and value. They cover the record's header, its places
/// in the map, the eviction queue and the deadline index, and the allocator's rounding. This is
/// replicated state: a change needs a new feature level.
pub const ENTRY_OVERHEAD_BYTES: u64 = 96;

/// The highest mark of a key.
pub(super) const MARK_MAX: u8 = 3;
/// The first mark of a key that was evicted recently.
const GHOST_MARK: u8 = 1;
/// The hand passes at most this many times 64 keys for one victim. Then it evicts the next key,
/// whatever its mark.
const SWEEP_CHUNKS: usize = 256;
/// The hand surely finds a victim if it spares at most this many keys. A transaction spares the
/// keys that it wrote. For a larger one, [`View::victims_of`](super::View::victims_of) helps.
pub(super) const SURELY_SPARED: usize = 1024;
/// How many spared keys the hand may meet before it gives up: it needs one round per mark until all
/// other keys have none. This is replicated state: a change needs a new feature level.
const MAX_SPARED: usize = SURELY_SPARED * (MARK_MAX as usize + 1);
/// Bits of an order in a hint and in a record: enough for a million new keys per second for nine
/// years.
const ORDER_BITS: u32 = 48;
/// Orders stay below this limit. The margin to [`ORDER_BITS`] leaves time to notice a state that
/// runs out of orders.
pub(super) const MAX_ORDER: u64 = 1 << (ORDER_BITS - 1);

/// So many elements are freed outside of the state's lock.
const MANY_ELEMENTS: usize = 1000;

/// Keys with their values. A clone is a cheap, frozen copy.
///
/// # Invariants
/// 1. `usage` is the sum over all keys, and `expiring_usage` over those with a deadline.
/// 2. Each record of the map is in exactly one queue: `expiring` if it has a deadline, else
///    `lasting`. Records with a deadline are also in `deadlines`. The queues and the index hold no
///    other records.
/// 3. Orders are unique and below `order.next`.
/// 4. Each summary is true. The elements are in the record if they are small, else in
///    `collections`, which has no others.
#[derive(Debug, Clone)]
pub(super) struct Keyspace {
    pub(super) name: Arc<str>,
    /// The configured cap in bytes; 0 for none.
    pub(super) cap: u64,
    pub(super) policy: Policy,
    /// Dropped keyspaces are invisible and are emptied in slices.
    pub(super) dropped: bool,
    /// Derived from the table of shards.
    pub(super) standing: Standing,
    pub(super) arrival: Arrival,
    pub(super) evictions: u64,
    pub(super) expirations: u64,
    /// Derived: the cap in force; `None` for no cap.
    pub(super) effective_cap: Option<u64>,
    map: RecordMap,
    deadlines: DeadlineIndex,
    /// The hashes whose fields expire, by the first field to do so.
    field_deadlines: DeadlineIndex,
    collections: Collections,
    pub(super) order: Order,
    /// Derived: the state's feature level.
    pub(super) feature_level: u32,
    usage: Usage,
    expiring_usage: Usage,
    /// Derived: counted bytes of the entries replaced or removed since [`Self::take_released`].
    released: u64,
    /// Derived: what is gone but not freed.
    garbage: Garbage,
}

/// What a keyspace is to its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The shard serves it.
    Served,
    /// It is frozen, or the shard waits for the others. Nothing in it changes, not even by expiry.
    Held,
    /// It is a copy of another shard's keyspace. Nobody sees it, and only that shard changes it.
    Hidden,
}

/// How a keyspace came from another shard, whose history of its changes is not here.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Arrival {
    /// The revision of its last change there.
    pub(super) since: u64,
    /// The revision at which it came.
    pub(super) at: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Order {
    pub(super) lasting: Queue,
    pub(super) expiring: Queue,
    pub(super) next: u64,
    /// Chooses the queue if both may give a victim. Each eviction adds the length of the expiring
    /// queue; when the sum reaches the length of both, the expiring queue gives the victim.
    pub(super) turn: u64,
    pub(super) ghost: Ghost,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Queue {
    records: OrderQueue,
    pub(super) hand: u64,
}

impl Queue {
    fn victim(&mut self, spared: impl Fn(&Record) -> bool) -> Option<Record> {
        for _ in 0..=MAX_SPARED {
            let (order, victim) = self.records.sweep(self.hand, SWEEP_CHUNKS)?;
            self.hand = order + 1;
            if !spared(&victim) {
                return Some(victim);
            }
        }
        None
    }

    pub(super) fn mark(&self, order: u64) -> u8 {
        self.records.get(order).map_or(0, |(_, mark)| mark)
    }
}

impl Keyspace {
    pub(super) fn new(name: &str, cap: u64, policy: Policy, feature_level: u32) -> Self {
        Self {
            name: name.into(),
            cap,
            policy,
            dropped: false,
            standing: Standing::Served,
            arrival: Arrival::default(),
            evictions: 0,
            expirations: 0,
            effective_cap: None,
            map: RecordMap::default(),
            deadlines: DeadlineIndex::default(),
            field_deadlines: DeadlineIndex::default(),
            collections: Collections::default(),
            order: Order::default(),
            feature_level,
            usage: Usage::default(),
            expiring_usage: Usage::default(),
            released: 0,
            garbage: Garbage::default(),
        }
    }

    /// An empty keyspace with the same rules. It can take over keys of this one.
    pub(super) fn beside(&self) -> Self {
        let Self { name, cap, policy, effective_cap, .. } = self;
        Self {
            name: Arc::clone(name),
            effective_cap: *effective_cap,
            order: Order { next: self.order.next, ..Order::default() },
            ..Self::new("", *cap, *policy, self.feature_level)
        }
    }

    /// Takes over a key of another keyspace, which has no key with the same order.
    pub(super) fn take_over(&mut self, record: &Record, from: &Self) {
        if let Some(elements) = from.tree(record) {
            self.collections.put(record.order(), elements.clone());
        }
        self.insert_new(record.clone(), 0);
    }

    pub(super) fn keys(&self) -> u64 {
        self.map.len() as u64
    }

    /// The number of keys with a deadline.
    pub(super) fn expiring(&self) -> u64 {
        self.deadlines.len() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.count(self.usage)
    }

    /// Counted bytes by the rules up to feature level 3, which every shard knows.
    pub(super) fn bytes_as_trees(&self) -> u64 {
        self.usage.as_trees
    }

    /// About the memory that the keys really take.
    pub(super) fn allocated_bytes(&self) -> u64 {
        self.usage.allocated
    }

    pub(super) fn counts_packed(&self) -> bool {
        self.feature_level >= PACKED_LEVEL
    }

    fn count(&self, usage: Usage) -> u64 {
        usage.as_trees - if self.counts_packed() { usage.saved } else { 0 }
    }

    /// Counted bytes of an entry, with its elements.
    pub(super) fn bytes_of(&self, record: &Record) -> u64 {
        self.count(Usage::of(record))
    }

    /// Counted bytes of a key with such elements. Without any, it does not exist.
    pub(super) fn bytes_with(&self, key: &[u8], elements: &Summary) -> u64 {
        if elements.count == 0 {
            return 0;
        }
        let as_trees = Self::counted(key.len() + Summary::BYTES) + elements.counted;
        self.count(Usage { as_trees, saved: elements.saved(), allocated: 0 })
    }

    /// Counted bytes of an entry with this many bytes of key and value.
    pub(super) fn counted(payload: usize) -> u64 {
        payload as u64 + ENTRY_OVERHEAD_BYTES
    }

    /// Bytes that frozen copies may keep alive because of changes since the last call.
    pub(super) fn take_released(&mut self) -> u64 {
        let Order { lasting, expiring, .. } = &mut self.order;
        let copied = self.map.take_copied()
            + self.collections.take_copied()
            + self.deadlines.take_copied()
            + self.field_deadlines.take_copied()
            + lasting.records.take_copied()
            + expiring.records.take_copied();
        std::mem::take(&mut self.released) + copied as u64
    }

    /// Whether clients and operators know of it.
    pub(super) fn is_visible(&self) -> bool {
        !self.dropped && self.standing != Standing::Hidden
    }

    pub(super) fn is_over(&self) -> bool {
        self.effective_cap.is_some_and(|cap| self.bytes() > cap)
    }

    /// A key's record, even if the key has expired.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Record> {
        self.map.get(key)
    }

    /// A key's record, unless the key has expired at this time.
    pub(super) fn live(&self, key: &[u8], clock: UnixMillis) -> Option<&Record> {
        self.map.get(key).filter(|record| is_live(record, clock))
    }

    /// How many keys have expired, and are still here.
    pub(super) fn count_expired(&self, clock: UnixMillis) -> u64 {
        self.deadlines.iter().take_while(|record| !is_live(record, clock)).count() as u64
    }

    /// All records in key order, including expired ones.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.range(Bound::Unbounded, Bound::Unbounded)
    }

    /// See [`RecordMap::changes_since`].
    pub(super) fn changes_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (Option<&'a Record>, Option<&'a Record>)> {
        self.map.changes_since(&earlier.map)
    }

    /// Like [`Self::iter`], between two keys.
    pub(super) fn range<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = &'a Record> + use<'a> {
        self.map.range(start, end)
    }

    /// The records with an order below `order`, from the highest order down, including expired
    /// ones.
    pub(super) fn before(&self, order: u64) -> impl Iterator<Item = &Record> {
        let queues = [&self.order.lasting, &self.order.expiring];
        let [mut lasting, mut expiring] =
            queues.map(|queue| queue.records.before(order).peekable());
        std::iter::from_fn(move || match (lasting.peek(), expiring.peek()) {
            (Some(one), Some(other)) if one.order() < other.order() => expiring.next(),
            (None, _) => expiring.next(),
            (Some(_), _) => lasting.next(),
        })
    }

    /// Any record, each with the same probability, including expired ones.
    pub(super) fn any(&self, random: impl FnMut(usize) -> usize) -> Option<&Record> {
        self.map.any(random)
    }

    pub(super) fn first_deadline(&self) -> Option<&Record> {
        self.deadlines.first()
    }

    /// The hash with the first field to expire, in a record with the deadline of this field.
    pub(super) fn first_field_deadline(&self) -> Option<&Record> {
        self.field_deadlines.first()
    }

    /// Whether reads should produce access hints. Hints are replicated and logged, so reads produce
    /// none before the keyspace is half full.
    pub(super) fn wants_hints(&self) -> bool {
        self.effective_cap.is_some_and(|cap| self.bytes() >= cap / 2)
    }

    /// The hint that a record was read; `None` if the keyspace's id needs more than 16 bits.
    pub(super) fn hint(id: u32, record: &Record) -> Option<AccessHint> {
        let id = u64::from(u16::try_from(id).ok()?);
        Some(id << ORDER_BITS | record.order())
    }

    /// The keyspace and the order in a hint.
    pub(super) fn of_hint(hint: AccessHint) -> (u32, u64) {
        ((hint >> ORDER_BITS) as u32, hint & ((1 << ORDER_BITS) - 1))
    }

    /// Raises the mark of a key that was read.
    pub(super) fn touched(&mut self, order: u64) {
        for queue in [&mut self.order.lasting, &mut self.order.expiring] {
            if let Some((_, mark)) = queue.records.get(order) {
                if mark < MARK_MAX {
                    queue.records.set_mark(order, mark + 1);
                }
                return;
            }
        }
    }

    /// The elements of a record; `None` for a string or a hash.
    pub(super) fn elements(&self, record: &Record) -> Option<Cow<'_, Elements>> {
        unpack(record).map(Cow::Owned).or_else(|| self.tree(record).map(Cow::Borrowed))
    }

    /// The same, unless they are in the record.
    pub(super) fn tree(&self, record: &Record) -> Option<&Elements> {
        record.has_tree().then(|| self.collections.get(record.order())).flatten()
    }

    /// A record in the form of outcomes and answers, [whole](Versioned::whole).
    pub(super) fn whole(&self, record: &Record) -> Versioned {
        versioned(record).whole(self.tree(record))
    }

    /// Takes the elements of a record to change them. [`Self::put_elements`] or
    /// [`Self::return_elements`] must follow.
    pub(super) fn take_elements(&mut self, record: &Record) -> Option<Elements> {
        if !record.has_tree() {
            return unpack(record);
        }
        let value_type = record.value_type();
        let elements = self.collections.get_mut(record.order())?;
        Some(std::mem::replace(elements, Elements::new(value_type)))
    }

    /// Returns elements that were taken and have not changed.
    pub(super) fn return_elements(&mut self, record: &Record, elements: Elements) {
        if record.has_tree() {
            self.collections.put(record.order(), elements);
        }
    }

    /// Gives a key elements, and a record with their summary.
    pub(super) fn put_elements(
        &mut self,
        key: &[u8],
        mut elements: Elements,
        version: u64,
        deadline: Option<UnixMillis>,
    ) -> (Option<Record>, Record) {
        self.released += elements.take_copied();
        let summary = elements.summary();
        let deadline = deadline.map(|at| at.0);
        let (before, after) =
            self.put_record(key, |order| record_of(key, &elements, version, deadline, order));
        let before_edit = before.as_ref().filter(|one| one.has_tree()).and_then(Record::summary);
        self.released += before_edit.map_or(0, |one| one.counted.saturating_sub(summary.counted));
        if after.has_tree()
            && let Some(replaced) = self.collections.put(after.order(), elements)
        {
            self.discard(replaced);
        }
        (before, after)
    }

    /// Lets go of elements that the caller has taken, or that belong to no key any more.
    pub(super) fn discard(&mut self, elements: Elements) {
        let counted = elements.summary().counted;
        if !elements.is_empty() {
            self.released += counted;
        }
        if elements.len() >= MANY_ELEMENTS {
            self.garbage.add(counted, elements);
        }
    }

    /// Keeps what an edit has cut off for [`Self::take_garbage`].
    pub(super) fn free_cut(&mut self, elements: &mut Elements) {
        elements.take_cut().for_each(|cut| self.garbage.add(cut.summary().counted, cut));
    }

    /// Keeps data that nobody needs for [`Self::take_garbage`].
    pub(super) fn free(&mut self, data: impl Dismantle + 'static) {
        self.garbage.add(0, data);
    }

    /// Notes counted bytes of elements that an edit has removed with their key.
    pub(super) fn note_released(&mut self, bytes: u64) {
        self.released += bytes;
    }

    /// What nobody needs. Freeing it takes a while.
    pub(super) fn take_garbage(&mut self) -> Garbage {
        std::mem::take(&mut self.garbage)
    }

    /// The elements of the key with this order, to add those from a snapshot.
    pub(super) fn elements_mut(&mut self, order: u64) -> Option<&mut Elements> {
        if self.collections.get(order).is_none() {
            let value_type = self.by_order(order).filter(|one| one.has_tree())?.value_type();
            self.collections.put(order, Elements::new(value_type));
        }
        self.collections.get_mut(order)
    }

    /// Moves these elements into their record if they are small, and all have come.
    pub(super) fn pack_if_complete(&mut self, order: u64) {
        let Some((record, elements)) = self.by_order(order).zip(self.collections.get(order)) else {
            return;
        };
        if record.summary().is_some_and(|all| all.is_small() && all == elements.summary()) {
            let (version, deadline) = (record.version(), record.deadline());
            self.replace(record_of(record.key(), elements, version, deadline, order), 0);
            self.collections.remove(order);
        }
    }

    fn by_order(&self, order: u64) -> Option<&Record> {
        let Order { lasting, expiring, .. } = &self.order;
        lasting.records.get(order).or_else(|| expiring.records.get(order)).map(|(one, _)| one)
    }

    /// Whether the summary of each record is that of its elements.
    pub(super) fn has_true_summaries(&self) -> bool {
        let mut trees = 0;
        let is_true = |record: &Record| {
            let summary = self.tree(record).filter(|one| !one.is_empty()).map(Elements::summary);
            summary.is_some_and(|summary| !summary.is_small() && record.summary() == Some(summary))
        };
        self.iter().filter(|record| record.has_tree()).inspect(|_| trees += 1).all(is_true)
            && trees == self.collections.len()
    }

    /// Copies a key and its value into the keyspace. Returns the previous record and the new one.
    /// Overwriting counts as a use.
    pub(super) fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        value_type: ValueType,
        version: u64,
        deadline: Option<UnixMillis>,
    ) -> (Option<Record>, Record) {
        let deadline = deadline.map(|at| at.0);
        self.put_record(key, |order| Record::new(key, value, value_type, version, deadline, order))
    }

    /// The same with the record that `make` returns for the key's order.
    fn put_record(
        &mut self,
        key: &[u8],
        make: impl FnOnce(u64) -> Record,
    ) -> (Option<Record>, Record) {
        let present = self.map.get(key).map(|present| (present.order(), present.has_tree()));
        let order = present.map_or(self.order.next, |(order, _)| order);
        let record = make(order);
        let new = record.clone();
        if let Some((_, had_tree)) = present {
            if had_tree && !record.has_tree() {
                self.remove_elements(order);
            }
            return (Some(self.replace(record, 1)), new);
        }
        self.order.next += 1;
        let mark = if self.order.ghost.take(hash(key)) { GHOST_MARK } else { 0 };
        self.insert_new(record, mark);
        (None, new)
    }

    /// Inserts a record from a snapshot. Returns `false` if its key or its order is taken.
    pub(super) fn restore(&mut self, record: Record, mark: u8) -> bool {
        let taken = self.map.get(record.key()).is_some() || self.by_order(record.order()).is_some();
        if !taken {
            self.insert_new(record, mark);
        }
        !taken
    }

    fn insert_new(&mut self, record: Record, mark: u8) {
        self.count_usage(&record, Usage::add);
        if record.deadline().is_some() {
            self.deadlines.insert(record.clone());
            self.order.expiring.records.insert(record.clone(), mark);
        } else {
            self.order.lasting.records.insert(record.clone(), mark);
        }
        if let Some(first) = first_field(&record) {
            self.field_deadlines.insert(first);
        }
        self.map.insert(record);
    }

    fn count_usage(&mut self, record: &Record, change: impl Fn(&mut Usage, Usage)) {
        let usage = Usage::of(record);
        change(&mut self.usage, usage);
        if record.deadline().is_some() {
            change(&mut self.expiring_usage, usage);
        }
    }

    /// Changes a record's deadline. Returns the new record.
    pub(super) fn retime(&mut self, record: &Record, deadline: Option<UnixMillis>) -> Record {
        let new = record.with_deadline(record.version(), deadline.map(|at| at.0));
        self.replace(new.clone(), 1);
        new
    }

    /// Replaces the record with the same key and order, and raises its mark by `marks`.
    fn replace(&mut self, record: Record, marks: u8) -> Record {
        let order = record.order();
        let expires = record.deadline().is_some();
        let old = self.map.insert(record.clone()).expect("the replaced record exists");
        self.count_usage(&record, Usage::add);
        self.count_usage(&old, Usage::subtract);
        self.released += Self::counted(old.own_bytes());
        if old.deadline().is_some() {
            self.deadlines.remove(&old);
        }
        if expires {
            self.deadlines.insert(record.clone());
        }
        let (old_first, first) = (first_field(&old), first_field(&record));
        if old_first.as_ref().and_then(Record::deadline)
            != first.as_ref().and_then(Record::deadline)
        {
            if let Some(old) = &old_first {
                self.field_deadlines.remove(old);
            }
            if let Some(first) = first {
                self.field_deadlines.insert(first);
            }
        }
        let Order { lasting, expiring, .. } = &mut self.order;
        let (old_queue, other) =
            if old.deadline().is_some() { (expiring, lasting) } else { (lasting, expiring) };
        if old.deadline().is_some() == expires {
            old_queue.records.replace(record, marks);
        } else {
            let mark = old_queue.records.remove(order).map_or(0, |(_, mark)| mark);
            other.records.insert(record, (mark + marks).min(MARK_MAX));
        }
        old
    }

    fn remove_elements(&mut self, order: u64) {
        if let Some(elements) = self.collections.remove(order) {
            self.discard(elements);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Record> {
        let removed = self.map.remove(key)?;
        if removed.has_tree() {
            self.remove_elements(removed.order());
        }
        if let Some(first) = first_field(&removed) {
            self.field_deadlines.remove(&first);
        }
        self.count_usage(&removed, Usage::subtract);
        self.released += Self::counted(removed.own_bytes());
        if removed.deadline().is_some() {
            self.deadlines.remove(&removed);
            self.order.expiring.records.remove(removed.order());
        } else {
            self.order.lasting.records.remove(removed.order());
        }
        Some(removed)
    }

    /// Removes all keys at once. Freeing them takes a while.
    pub(super) fn clear(&mut self) {
        let bytes = self.bytes();
        self.released = self.take_released() + bytes;
        let Order { lasting, expiring, .. } = &mut self.order;
        self.garbage.add(bytes, std::mem::take(&mut self.map));
        self.garbage.add(0, std::mem::take(&mut self.deadlines));
        self.garbage.add(0, std::mem::take(&mut self.field_deadlines));
        self.garbage.add(0, std::mem::take(&mut self.collections));
        self.garbage.add(0, std::mem::take(&mut lasting.records));
        self.garbage.add(0, std::mem::take(&mut expiring.records));
        (self.usage, self.expiring_usage) = Default::default();
    }

    pub(super) fn has_victims(&self) -> bool {
        match self.policy {
            Policy::NoEviction => false,
            Policy::AllKeys => self.keys() > 0,
            Policy::Volatile | Policy::VolatileTtl => self.order.expiring.records.len() > 0,
        }
    }

    /// Whether evictions can shrink the keyspace to `to` bytes while `spared` stays. Without
    /// eviction only expired keys can go, which this does not count: it returns `true`.
    pub(super) fn can_shrink(&self, to: u64, spared: Option<&Record>) -> bool {
        let counted = |record: &Record| self.bytes_of(record);
        let least = match self.policy {
            Policy::NoEviction => return true,
            Policy::AllKeys => spared.map_or(0, counted),
            Policy::Volatile | Policy::VolatileTtl => {
                let expiring = self.count(self.expiring_usage);
                let spared = spared.filter(|record| record.deadline().is_some());
                self.bytes() - expiring + spared.map_or(0, counted)
            }
        };
        least <= to
    }

    /// The next key to evict, skipping spared ones. If more than [`SURELY_SPARED`] keys are spared,
    /// it may miss a key that could go. The key stays until [`Self::evict`] removes it.
    pub(super) fn victim(&mut self, spared: impl Fn(&Record) -> bool + Copy) -> Option<Record> {
        let Order { lasting, expiring, turn, .. } = &mut self.order;
        match self.policy {
            Policy::NoEviction => None,
            Policy::Volatile => expiring.victim(spared),
            Policy::VolatileTtl => self.deadlines.iter().find(|record| !spared(record)).cloned(),
            Policy::AllKeys => {
                let (few, all) = (expiring.records.len() as u64, self.map.len() as u64);
                *turn = turn.saturating_add(few);
                if *turn >= all {
                    *turn = turn.saturating_sub(all);
                    expiring.victim(spared).or_else(|| lasting.victim(spared))
                } else {
                    lasting.victim(spared).or_else(|| expiring.victim(spared))
                }
            }
        }
    }

    /// The keys with the nearest deadlines that have this many bytes together, without spared ones.
    /// All of them if that is not enough.
    pub(super) fn next_to_expire(
        &self,
        bytes: u64,
        spared: impl Fn(&Record) -> bool,
    ) -> Vec<Record> {
        let (mut found, mut records) = (0, self.deadlines.iter().filter(|record| !spared(record)));
        let next = || {
            let next = records.next().filter(|_| found < bytes)?;
            found += self.bytes_of(next);
            Some(next.clone())
        };
        std::iter::from_fn(next).collect()
    }

    /// Removes a victim and remembers its fingerprint.
    pub(super) fn evict(&mut self, victim: &Record) {
        self.order.ghost.put(hash(victim.key()), self.keys());
        self.remove(victim.key());
        self.evictions += 1;
    }

    /// A record's mark.
    pub(super) fn mark(&self, record: &Record) -> u8 {
        let queue =
            if record.deadline().is_some() { &self.order.expiring } else { &self.order.lasting };
        queue.mark(record.order())
    }

    /// Panics if an invariant of the keyspace or of its parts is broken.
    pub(super) fn check_invariants(&self) {
        self.map.check_invariants();
        assert!(self.has_true_summaries(), "a key's record and its elements do not match");
        self.collections.iter().for_each(|(_, elements)| elements.check_invariants());
        for (record, packed) in self.iter().filter_map(|one| Some((one, one.packed()?))) {
            let summary = Summary::of_packed(record.value_type(), packed);
            assert_eq!(summary, record.summary(), "packed elements do not match their summary");
        }
        self.deadlines.check_invariants();
        self.field_deadlines.check_invariants();
        let mut first_fields: Vec<_> = self.iter().filter_map(first_field).collect();
        first_fields.sort_by_key(Record::deadline);
        let place = |record: &Record| (record.deadline(), record.key().to_vec());
        assert!(
            self.field_deadlines.iter().map(place).eq(first_fields.iter().map(place)),
            "the index of the fields that expire does not match the hashes"
        );
        self.order.lasting.records.check_invariants();
        self.order.expiring.records.check_invariants();
        let expiring = || self.iter().filter(|record| record.deadline().is_some());
        let mut sums = [Usage::default(); 2];
        self.iter().for_each(|record| sums[0].add(Usage::of(record)));
        expiring().for_each(|record| sums[1].add(Usage::of(record)));
        assert_eq!(sums, [self.usage, self.expiring_usage], "the keyspace counts the wrong bytes");
        let expiring = expiring().count();
        assert_eq!(
            expiring,
            self.deadlines.len(),
            "the deadline index does not match the keys with a deadline"
        );
        assert_eq!(
            expiring,
            self.order.expiring.records.len(),
            "the expiring queue does not match the keys with a deadline"
        );
        assert_eq!(
            self.map.len() - expiring,
            self.order.lasting.records.len(),
            "the lasting queue does not match the keys without a deadline"
        );
        for record in self.iter() {
            let queue = if record.deadline().is_some() {
                &self.order.expiring
            } else {
                &self.order.lasting
            };
            let queued = queue.records.get(record.order()).map(|(record, _)| record);
            assert!(
                queued.is_some_and(|queued| queued.key() == record.key()
                    && queued.version() == record.version()
                    && queued.deadline() == record.deadline()),
                "a key's entry in the eviction queue is outdated or belongs to another key"
            );
            assert!(
                record.order() < self.order.next,
                "a key has an order that was not assigned yet"
            );
        }
    }
}

/// The place of a hash in the index of the fields that expire.
fn first_field(record: &Record) -> Option<Record> {
    let first = record.summary()?.soonest?.0;
    Some(Record::new(record.key(), b"", ValueType::String, 0, Some(first), record.order()))
}

/// Whether a record has not expired: the definition of "the key exists".
pub(super) fn is_live(record: &Record, clock: UnixMillis) -> bool {
    record.deadline().is_none_or(|deadline| deadline > clock.0)
}

/// A record in the form of outcomes and answers.
pub(super) fn versioned(record: &Record) -> Versioned {
    Versioned {
        value: record.to_bytes(),
        value_type: record.value_type(),
        version: record.version(),
        deadline: record.deadline().map(UnixMillis),
    }
}

/// The record of a key with these elements. It has them if they are small.
pub(super) fn record_of(
    key: &[u8],
    elements: &Elements,
    version: u64,
    deadline: Option<i64>,
    order: u64,
) -> Record {
    let summary = elements.summary();
    if summary.is_small() {
        let packed = elements.to_packed();
        return Record::with_elements(key, (&summary, &packed), version, deadline, order);
    }
    let buffer = &mut Summary::buffer();
    Record::new(key, summary.encode(buffer), summary.value_type, version, deadline, order)
}

/// The elements in a record.
pub(super) fn unpack(record: &Record) -> Option<Elements> {
    let packed = record.packed()?;
    Some(Elements::of_packed(&record.summary()?, packed))
}

/// The same on every node and in every release.
fn hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}
