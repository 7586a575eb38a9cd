//! A keyspace: its keys, their deadlines, their eviction order and their counted bytes.
//!
//! Bytes are computed from keys and values, never read from the allocator, so every node counts the
//! same. A *record* holds one key with its value and metadata. A small collection is packed into
//! its record, and a large one has a separate *tree* of elements. *Released* bytes were replaced or
//! removed, but frozen copies may still keep them alive.
//!
//! # Eviction order
//! The order is SIEVE (Zhang et al., NSDI 2024) over a replicated queue. Each new key gets the next
//! number, its order, and each use raises the key's mark, up to [`MARK_MAX`]. A hand moves through
//! the queue in ascending order and wraps around. It lowers the mark of each key that it passes and
//! evicts the first key without one. A key that returns soon after its eviction starts with a mark
//! ([`Ghost`]). The hand turns back before the [young keys](youth).
//!
//! Keys with a deadline have their own queue, so the volatile policies need not search for them.
//! [`Policy::AllKeys`] moves the hands of both queues in proportion to their lengths. A victim of
//! the shorter queue gives way to an [older key](older_victim) of the longer one.
//!
//! # Partitions
//! A keyspace that is spread is first divided: its keys go from one set of [`Trees`] to one for
//! each partition (`divided`). Methods that take a key find it in any of them. Those that search,
//! expire or evict see only the partitions of the [scope](Keyspace::scope): those that this shard
//! serves. A *place* names one set of trees: a partition, or `None` for the undivided keys.
//!
//! Not here: expiry and making room (`eviction`), and the commands (`apply`).

pub(crate) mod databases;
mod defragment;
mod divided;
mod drain;
mod merged;
mod older;
pub(crate) mod overdue;
mod trees;
mod usage;
mod value_size;
mod victims;
pub(crate) mod view;
pub(crate) mod youth;

use std::{borrow::Cow, ops::Bound, sync::Arc};

use self::{
    divided::{Divided, Sums},
    merged::Merged,
    usage::Usage,
};
use super::{
    AccessHint, Elements, Garbage, PartitionSet, Policy, Summary, ValueType, Versioned,
    map::{Pages, Record, RecordMap},
    partition,
};
use crate::{
    eviction::{ghost::Ghost, group::SharedCap},
    keyspace::databases::to_hint_id,
    machine::garbage::Dismantle,
    planted::{self, Bug},
    time::UnixMillis,
};

pub use {defragment::Defragmentation, value_size::ValueSize};
pub(super) use {
    defragment::Moved, divided::TreeGroup, drain::Parts, older::older_victim, trees::Trees,
};

/// From this feature level on, small collections count as packed, and snapshots and the history
/// have them in that form. In memory they are packed at every level.
pub const PACKED_LEVEL: u32 = 4;

/// From this feature level on, a key that one command removes and writes again keeps its order.
const KEPT_ORDER_LEVEL: u32 = 8;

/// Counted bytes of a key besides its name and value. They cover the record's header, its slots in
/// the map, the eviction queue and the deadline index, and the allocator's rounding. This is
/// replicated state: a change needs a new feature level.
pub const ENTRY_OVERHEAD_BYTES: u64 = 96;

/// The highest mark of a key.
pub(super) const MARK_MAX: u8 = 3;
/// The first mark of a key that was evicted recently.
const GHOST_MARK: u8 = 1;
/// The hand surely finds a victim if it spares at most this many keys. A transaction spares the
/// keys that it wrote. From feature level 6, a larger one tries several times.
pub(super) const SURELY_SPARED: usize = 1024;
/// Bits of an order in a hint and in a record: enough for a million new keys per second for nine
/// years.
const ORDER_BITS: u32 = 48;
/// In the hint of a divided keyspace, the partition replaces the upper 8 bits of the order.
const PARTITION_SHIFT: u32 = ORDER_BITS - 8;
/// Orders stay below this limit. The margin to [`ORDER_BITS`] leaves time to notice a state that
/// runs out of orders.
pub(super) const MAX_ORDER: u64 = 1 << (ORDER_BITS - 1);

/// A removed collection with at least this many elements is freed outside the state's lock.
const MANY_ELEMENTS: usize = 1000;

/// Keys with their values. A clone is a cheap, frozen copy.
#[derive(Debug, Clone)]
pub(super) struct Keyspace {
    pub(super) name: Arc<str>,
    /// The configured cap in bytes; 0 for none.
    pub(super) cap: u64,
    /// The bytes of its cap that pay for the allocator's rounding: see `surcharge`.
    pub(super) surcharge: u64,
    pub(super) policy: Policy,
    /// Dropped keyspaces are invisible and are emptied in slices.
    pub(super) dropped: bool,
    /// Derived from the table of shards.
    pub(super) standing: Standing,
    /// How the keyspace came to this shard. In a spread keyspace: the last time that a partition
    /// came or was frozen.
    pub(super) arrival: Arrival,
    pub(super) evictions: u64,
    pub(super) expirations: u64,
    /// Not replicated: see [`Machine::queue_evictions`](super::Machine::queue_evictions).
    pub(super) queue_evictions: u64,
    /// Derived: the cap in force; `None` for no cap.
    pub(super) effective_cap: Option<u64>,
    /// Derived: set only while `effective_cap` is lowered for a write to a member of the group.
    pub(super) shared_cap: Option<SharedCap>,
    /// All keys, or those that have not gone to their partitions yet.
    pub(super) whole: Trees,
    divided: Option<Divided>,
    pub(super) ghost: Ghost,
    /// Derived: the state's feature level.
    pub(super) feature_level: u32,
    /// The keys that the running command has removed, without their values: see
    /// [`Self::reserve_order`]. Empty between commands.
    reserved: RecordMap,
    /// Derived: removed data that is not freed yet.
    garbage: Garbage,
}

/// Whether this shard serves a keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The shard serves it.
    Served,
    /// The shard owns the keyspace, but it is frozen for a move, or the shard waits for the other
    /// shards. Nothing in it changes, not even by expiry.
    Held,
    /// It is a copy of another shard's keyspace. Nobody sees it, and only that shard changes it.
    Hidden,
}

/// How a keyspace came from another shard, whose history of its changes is not here.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Arrival {
    /// The revision of its last change on the source shard.
    pub(super) since: u64,
    /// The revision at which it arrived; 0 if it has always been here.
    pub(super) at: u64,
}

impl Keyspace {
    pub(super) fn new(name: &str, cap: u64, policy: Policy, feature_level: u32) -> Self {
        Self {
            name: name.into(),
            cap,
            policy,
            surcharge: 0,
            dropped: false,
            standing: Standing::Served,
            arrival: Arrival::default(),
            evictions: 0,
            expirations: 0,
            queue_evictions: 0,
            effective_cap: None,
            shared_cap: None,
            whole: Trees::default(),
            divided: None,
            ghost: Ghost::default(),
            feature_level,
            reserved: RecordMap::default(),
            garbage: Garbage::default(),
        }
    }

    /// An empty keyspace with the same settings, which can `take_over` keys of this one.
    pub(super) fn empty_like(&self) -> Self {
        let Self { name, cap, policy, effective_cap, .. } = self;
        let next = if self.is_divided() { MAX_ORDER } else { self.whole.next };
        Self {
            name: Arc::clone(name),
            effective_cap: *effective_cap,
            shared_cap: self.shared_cap,
            whole: Trees { next, ..Trees::default() },
            divided: self.divided.as_ref().map(|_| Divided::default()),
            ..Self::new("", *cap, *policy, self.feature_level)
        }
    }

    /// Adds a record of `from`, with its elements. No key here may have the same order.
    pub(super) fn take_over(&mut self, record: &Record, from: &Self) {
        let tree = from.tree(record).cloned();
        self.edit(from.place_of(record.key()), |trees| {
            if let Some(tree) = tree {
                trees.collections.put(record.order(), tree);
            }
            trees.insert_new(record.clone(), 0);
        });
    }

    /// The number of keys, also outside of the scope.
    pub(super) fn keys(&self) -> u64 {
        self.sums().keys
    }

    /// The number of keys in the scope.
    pub(super) fn keys_in_scope(&self) -> u64 {
        self.sums_in_scope().keys
    }

    /// The totals of what this shard owns: (keys, keys with a deadline, counted bytes).
    pub(super) fn owned(&self) -> (u64, u64, u64) {
        let Sums { keys, expiring, usage, .. } = self.owned_sums();
        (keys, expiring, self.count(usage))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.count(self.sums().usage)
    }

    /// Counted bytes by the rules up to feature level 3, which every shard knows.
    pub(super) fn bytes_as_trees(&self) -> u64 {
        self.sums().usage.as_trees
    }

    /// About the memory that the keys really take.
    pub(super) fn allocated_bytes(&self) -> u64 {
        self.sums().usage.allocated
    }

    pub(super) fn counts_packed(&self) -> bool {
        self.feature_level >= PACKED_LEVEL
    }

    /// The counted bytes of `usage` at this feature level.
    fn count(&self, usage: Usage) -> u64 {
        usage.as_trees - if self.counts_packed() { usage.saved } else { 0 }
    }

    /// Counted bytes of a key, with its elements.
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

    /// Counted bytes of a key whose name and value have `payload` bytes.
    pub(super) fn counted(payload: usize) -> u64 {
        payload as u64 + ENTRY_OVERHEAD_BYTES
    }

    /// Bytes that frozen copies may keep alive because of changes since the last call.
    pub(super) fn take_released(&mut self) -> u64 {
        self.whole.take_released()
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
        self.trees_of(key)?.map.get(key)
    }

    /// Probably the key's record, found without a look at any record. Only for `prefetch`.
    pub(super) fn guess(&self, key: &[u8]) -> Option<&Record> {
        self.trees(self.is_divided().then(|| partition(key)))?.map.guess(key)
    }

    /// A key's record, unless the key has expired at this time.
    pub(super) fn live(&self, key: &[u8], clock: UnixMillis) -> Option<&Record> {
        self.get(key).filter(|record| is_live(record, clock))
    }

    /// How many keys of the scope have expired, and are still here.
    pub(super) fn count_expired(&self, clock: UnixMillis) -> u64 {
        self.expired(clock).count() as u64
    }

    /// The records of the scope that have expired, and are not removed yet.
    pub(super) fn expired(&self, clock: UnixMillis) -> impl Iterator<Item = &Record> {
        self.trees_in(self.scope()).flat_map(move |trees| {
            trees.deadlines.iter().take_while(move |record| !is_live(record, clock))
        })
    }

    /// The hashes of the scope that still have an expired field.
    pub(super) fn with_expired_fields(&self, clock: UnixMillis) -> impl Iterator<Item = &Record> {
        self.trees_in(self.scope()).flat_map(move |trees| {
            let due = trees.field_deadlines.iter().take_while(move |due| !is_live(due, clock));
            due.filter_map(|due| trees.map.get(due.key()))
        })
    }

    /// All records, including expired ones and those outside of the scope. They are in key order
    /// unless the keyspace is divided.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.trees_in(PartitionSet::ALL).flat_map(|trees| trees.map.iter())
    }

    /// See [`RecordMap::changes_since`](super::map::RecordMap::changes_since). Neither keyspace may
    /// be divided.
    pub(super) fn changes_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (Option<&'a Record>, Option<&'a Record>)> {
        debug_assert!(!self.is_divided() && !earlier.is_divided());
        self.whole.map.changes_since(&earlier.whole.map)
    }

    /// The records of the scope between two keys, in key order, including expired ones.
    pub(super) fn range<'a>(
        &'a self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = &'a Record> + use<'a> {
        match &self.divided {
            None => Merged::One(self.whole.map.range(start, end)),
            Some(_) => Merged::of(self.trees_in(self.scope()).map(|trees| &trees.map), start, end),
        }
    }

    /// The records at a place with an order below `order`, from the highest order down, including
    /// expired ones.
    pub(super) fn before(&self, place: TreeGroup, order: u64) -> impl Iterator<Item = &Record> {
        self.trees(place).into_iter().flat_map(move |trees| trees.before(order))
    }

    /// Any record of the scope, each with the same probability, including expired ones.
    pub(super) fn any(&self, mut random: impl FnMut(usize) -> usize) -> Option<&Record> {
        let place = match self.keys_in_scope() {
            keys @ 1.. if self.is_divided() => {
                self.place_of_nth(random(keys as usize) as u64, false)
            }
            _ => None,
        };
        self.trees(place)?.map.any(random)
    }

    /// Whether reads should produce access hints. Hints are replicated and logged, so reads produce
    /// none before the keyspace is half full.
    pub(super) fn wants_hints(&self) -> bool {
        self.effective_cap.is_some_and(|cap| self.bytes() >= cap / 2)
    }

    /// The hint that a record was read; `None` if the keyspace's id needs more than 16 bits.
    pub(super) fn hint(&self, id: u32, record: &Record) -> Option<AccessHint> {
        let (id, mut order) = (u64::from(to_hint_id(id, self.feature_level)?), record.order());
        if self.is_divided() {
            order &= (1 << PARTITION_SHIFT) - 1;
            order |= u64::from(partition(record.key())) << PARTITION_SHIFT;
        }
        Some(id << ORDER_BITS | order)
    }

    /// Splits a hint into the keyspace's id and the argument for `touched`.
    pub(super) fn of_hint(hint: AccessHint) -> (u32, u64) {
        ((hint >> ORDER_BITS) as u32, hint & ((1 << ORDER_BITS) - 1))
    }

    /// Raises the mark of a key that was read.
    pub(super) fn touched(&mut self, hint: u64) {
        let (in_partition, order) = self.orders_of(hint);
        if !in_partition.is_some_and(|(place, at)| self.edit(place, |trees| trees.touched(at))) {
            self.whole.touched(order);
        }
    }

    /// Whether [`Self::touched`] would raise a mark.
    pub(super) fn would_raise(&self, hint: u64) -> bool {
        let (in_partition, order) = self.orders_of(hint);
        let in_partition = in_partition.and_then(|(place, at)| self.trees(place)?.is_raisable(at));
        in_partition.or_else(|| self.whole.is_raisable(order)).unwrap_or(false)
    }

    /// Where the key of a hint may be: its order in a partition, and among the undivided keys.
    fn orders_of(&self, hint: u64) -> (Option<(Option<u8>, u64)>, u64) {
        const MASK: u64 = (1 << PARTITION_SHIFT) - 1;
        if !self.is_divided() {
            return (None, hint);
        }
        let (place, hint) = (Some((hint >> PARTITION_SHIFT) as u8), hint & MASK);
        let last = self.trees(place).map(|trees| trees.next.saturating_sub(1));
        // The hint has only the lower bits of the order. Take the newest order with these bits.
        let order = |last: u64| (place, last.saturating_sub(last.wrapping_sub(hint) & MASK));
        (last.filter(|last| hint <= *last).map(order), hint)
    }

    /// The elements of a record; `None` for a string or a packed hash.
    pub(super) fn elements(&self, record: &Record) -> Option<Cow<'_, Elements>> {
        unpack(record).map(Cow::Owned).or_else(|| self.tree(record).map(Cow::Borrowed))
    }

    /// The elements of a large collection; `None` if the record has no separate tree.
    pub(super) fn tree(&self, record: &Record) -> Option<&Elements> {
        let trees = record.has_tree().then(|| self.trees_of(record.key()))??;
        trees.collections.get(record.order())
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
        let empty = Elements::new(record.value_type());
        self.edit(self.place_of(record.key()), |trees| {
            Some(std::mem::replace(trees.collections.get_mut(record.order())?, empty))
        })
    }

    /// Returns elements that were taken and have not changed.
    pub(super) fn return_elements(&mut self, record: &Record, elements: Elements) {
        if record.has_tree() {
            self.put_tree(record, elements);
        }
    }

    /// Gives a record its tree, and returns the one that it had.
    fn put_tree(&mut self, record: &Record, elements: Elements) -> Option<Elements> {
        let place = self.place_of(record.key());
        self.edit(place, |trees| trees.collections.put(record.order(), elements))
    }

    /// Stores a collection under a key. Returns the previous record and the new one.
    pub(super) fn put_elements(
        &mut self,
        key: &[u8],
        mut elements: Elements,
        version: u64,
        deadline: Option<UnixMillis>,
    ) -> (Option<Record>, Record) {
        self.whole.released += elements.take_copied();
        let summary = elements.summary();
        let deadline = deadline.map(|at| at.0);
        let (before, after) =
            self.put_record(key, |order| record_of(key, &elements, version, deadline, order));
        let before_edit = before.as_ref().filter(|one| one.has_tree()).and_then(Record::summary);
        self.whole.released +=
            before_edit.map_or(0, |one| one.counted.saturating_sub(summary.counted));
        if after.has_tree()
            && let Some(replaced) = self.put_tree(&after, elements)
        {
            self.discard(replaced);
        }
        (before, after)
    }

    /// Lets go of elements that the caller has taken, or that belong to no key any more.
    pub(super) fn discard(&mut self, elements: Elements) {
        let counted = elements.summary().counted;
        if !elements.is_empty() {
            self.whole.released += counted;
        }
        if elements.len() >= MANY_ELEMENTS {
            self.garbage.add(counted, elements);
        }
    }

    /// Moves the large ranges that an edit has removed to the garbage.
    pub(super) fn free_cut(&mut self, elements: &mut Elements) {
        elements.take_cut().for_each(|cut| self.garbage.add(cut.summary().counted, cut));
    }

    /// Moves unused data to the garbage.
    pub(super) fn free(&mut self, data: impl Dismantle + 'static) {
        self.garbage.add(0, data);
    }

    /// Notes counted bytes of elements that an edit has removed with their key.
    pub(super) fn note_released(&mut self, bytes: u64) {
        self.whole.released += bytes;
    }

    /// Takes the removed data that is slow to free. The caller frees it outside the state's lock.
    pub(super) fn take_garbage(&mut self) -> Garbage {
        std::mem::take(&mut self.garbage)
    }

    /// Whether the summary of each record is that of its elements.
    pub(super) fn has_true_summaries(&self) -> bool {
        self.trees_in(PartitionSet::ALL).all(Trees::has_true_summaries)
    }

    /// Whether a next order is above its limit.
    pub(super) fn has_used_up_orders(&self) -> bool {
        self.trees_in(PartitionSet::ALL).any(|trees| trees.next > MAX_ORDER)
    }

    /// Puts a key and its value into the keyspace. Returns the previous record and the new one.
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

    /// Like `put`, with the pages of a string.
    pub(super) fn put_pages(
        &mut self,
        key: &[u8],
        value: Pages,
        version: u64,
        deadline: Option<i64>,
    ) -> (Option<Record>, Record) {
        self.put_record(key, |order| Record::of_pages(key, value, version, deadline, order))
    }

    /// Like `put`, with the value, the deadline and the [tree](Self::tree) of another key.
    pub(super) fn put_shared(
        &mut self,
        key: &[u8],
        source: &Record,
        tree: Option<Elements>,
        version: u64,
    ) -> (Option<Record>, Record) {
        match tree {
            Some(tree) => self.put_elements(key, tree, version, source.deadline().map(UnixMillis)),
            None => self.put_record(key, |order| source.with_key(key, version, order)),
        }
    }

    /// Keeps the order of a key that is about to be removed, in case the same command writes the
    /// key again. No reader can find such a key missing, so a scan, which goes by the orders, must
    /// not miss it.
    pub(super) fn reserve_order(&mut self, key: &[u8]) {
        // An undivided key would return to its partition, which a scan visits later.
        let keeps_place = !self.is_divided() || self.place_of(key).is_some();
        if self.feature_level >= KEPT_ORDER_LEVEL
            && keeps_place
            && !planted::has(Bug::RenumberedKey)
            && let Some(order) = self.get(key).map(Record::order)
        {
            self.reserved.insert(Record::new(key, b"", ValueType::String, 0, None, order));
        }
    }

    /// Ends the reservations of orders, at the end of a command. Returns their keys, if any.
    pub(crate) fn release_orders(&mut self) -> Option<RecordMap> {
        (self.reserved.len() > 0).then(|| std::mem::take(&mut self.reserved))
    }

    /// Ends the reservation of one key.
    pub(crate) fn release_order(&mut self, key: &[u8]) {
        self.reserved.remove(key);
    }

    /// Like `put`, with the record that `make` returns for the key's order. An existing key keeps
    /// its order, and so does one whose order is reserved.
    fn put_record(
        &mut self,
        key: &[u8],
        make: impl FnOnce(u64) -> Record,
    ) -> (Option<Record>, Record) {
        // `edit` borrows the whole keyspace, so the ghost table moves out meanwhile.
        let mut ghost = std::mem::take(&mut self.ghost);
        let reserved = self.reserved.get(key).map(Record::order);
        let (old, new, tree) = self.edit(self.place_of(key), |trees| {
            if let Some(slot) = trees.map.get_mut(key) {
                let new = make(slot.order());
                let old = std::mem::replace(slot, new.clone());
                let loses_tree = old.has_tree() && !new.has_tree();
                let tree = loses_tree.then(|| trees.collections.remove(old.order()));
                trees.follow_map(&old, new.clone(), 1);
                return (Some(old), new, tree.flatten());
            }
            let record = make(reserved.unwrap_or(trees.next));
            let new = record.clone();
            trees.next += u64::from(reserved.is_none());
            // Rewriting counts as a use.
            let is_known = ghost.take(hash(key)) || reserved.is_some();
            trees.insert_new(record, if is_known { GHOST_MARK } else { 0 });
            (None, new, None)
        });
        self.ghost = ghost;
        tree.into_iter().for_each(|tree| self.discard(tree));
        (old, new)
    }

    /// Inserts a record of another shard, with its elements. Returns `false` if its key or its
    /// order is taken.
    pub(super) fn restore(&mut self, record: Record, mark: u8, elements: Option<Elements>) -> bool {
        let (order, tree) = (record.order(), elements.filter(|_| record.has_tree()));
        self.edit(self.place_of(record.key()), |trees| {
            let is_stored = trees.restore(record, mark);
            if let Some(tree) = tree.filter(|_| is_stored) {
                trees.collections.put(order, tree);
            }
            is_stored
        })
    }

    /// Changes a record's deadline. Returns the new record.
    pub(super) fn retime(&mut self, record: &Record, deadline: Option<UnixMillis>) -> Record {
        let new = record.with_deadline(record.version(), deadline.map(|at| at.0));
        self.edit(self.place_of(record.key()), |trees| trees.replace(new.clone(), 1));
        new
    }

    /// Edits a string, in place where nothing else has its pages. Only for the copy of an
    /// optimistic transaction, which needs no history.
    pub(super) fn edit_string(&mut self, key: &[u8], version: u64, edit: impl FnOnce(&mut Pages)) {
        self.edit(self.place_of(key), |trees| {
            let Some((old, mark, _)) = trees.remove(key) else { return };
            let (deadline, order, mut value) = (old.deadline(), old.order(), old.to_pages());
            drop(old);
            edit(&mut value);
            trees.insert_new(Record::of_pages(key, value, version, deadline, order), mark);
        });
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Record> {
        let (removed, _, tree) = self.edit(self.place_of(key), |trees| trees.remove(key))?;
        tree.into_iter().for_each(|tree| self.discard(tree));
        self.whole.released += Self::counted(removed.own_bytes());
        Some(removed)
    }

    /// Removes all keys at once. Freeing them takes a while.
    pub(super) fn clear(&mut self) {
        self.clear_partitions(PartitionSet::ALL);
    }

    /// Removes the keys of some partitions, and all undivided keys.
    pub(super) fn clear_partitions(&mut self, partitions: PartitionSet) {
        for place in self.places(partitions) {
            let Some(trees) = self.trees(place) else { continue };
            let bytes = self.count(trees.usage);
            let garbage = self.edit(place, |trees| trees.clear(bytes));
            self.garbage.append(garbage);
        }
    }

    /// A record's mark.
    pub(super) fn mark(&self, record: &Record) -> u8 {
        let found = self.trees_of(record.key()).and_then(|trees| trees.by_order(record.order()));
        found.map_or(0, |(_, mark)| mark)
    }

    /// Panics if an invariant of the keyspace or of its parts is broken.
    pub(super) fn check_invariants(&self) {
        self.trees_in(PartitionSet::ALL).for_each(Trees::check_invariants);
        self.check_partitions();
    }
}

/// Whether a record has not expired: the definition of "the key exists".
pub(super) fn is_live(record: &Record, clock: UnixMillis) -> bool {
    record.deadline().is_none_or(|deadline| deadline > clock.0)
}

/// A record in the form of outcomes and answers.
pub(super) fn versioned(record: &Record) -> Versioned {
    Versioned {
        value: record.to_paged(),
        value_type: record.value_type(),
        version: record.version(),
        deadline: record.deadline().map(UnixMillis),
    }
}

/// Builds the record of a collection: its summary, and its packed elements if they are small.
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
        return Record::with_elements(key, &summary, &packed, version, deadline, order);
    }
    let buffer = &mut Summary::buffer();
    Record::new(key, summary.encode(buffer), summary.value_type, version, deadline, order)
}

/// The elements that are packed into a record, if any.
pub(super) fn unpack(record: &Record) -> Option<Elements> {
    let packed = record.packed()?;
    Some(Elements::of_packed(&record.summary()?, packed))
}

/// The same on every node and in every release.
fn hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}
