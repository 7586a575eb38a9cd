//! The keys of a whole keyspace, or of one of its partitions: indexed by name, by deadline and by
//! eviction order. This file keeps these indexes consistent, and moves the hands of SIEVE.
//!
//! Each new key gets the next *order*, its number in an eviction queue. Each use raises the key's
//! *mark*. A *hand* moves through the queue, lowers the marks, and stops at a key without one. The
//! caller can *spare* keys, such as those of the current write, and the hand then skips them. A
//! hand wraps around before the order `young`, at which the [young keys](super::youth) begin.

use super::{Arrival, Keyspace, MARK_MAX, SURELY_SPARED, usage::Usage, youth::Youth};
use crate::{
    Elements, Garbage, Summary, ValueType,
    elements::collections::Collections,
    map::{DeadlineIndex, OrderQueue, Record, RecordMap},
};

/// The hand passes at most this many times 64 keys for one victim. Then it evicts the next key,
/// whatever its mark.
const SWEEP_CHUNKS: usize = 256;
pub(super) const MOST_SWEPT: usize = SWEEP_CHUNKS * 64;
/// The hand needs one round per mark until all keys that are not spared have none.
const ROUNDS: usize = MARK_MAX as usize + 1;
/// How many spared keys the hand may meet before it gives up. This is replicated state: a change
/// needs a new feature level.
pub(super) const MAX_SPARED: usize = SURELY_SPARED * ROUNDS;

/// Keys with their values. A clone is a cheap, frozen copy.
///
/// # Invariants
/// 1. `usage` is the sum over all keys, and `expiring_usage` over those with a deadline.
/// 2. Each record of the map is in exactly one queue: `expiring` if it has a deadline, else
///    `lasting`. Records with a deadline are also in `deadlines`. The queues and the index hold no
///    other records.
/// 3. Orders are unique and below `next`.
/// 4. Each summary is true. The elements are in the record if they are small, else in
///    `collections`, which has no others.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trees {
    pub(super) map: RecordMap,
    pub(super) deadlines: DeadlineIndex,
    /// The hashes whose fields expire, by the first field to do so.
    pub(super) field_deadlines: DeadlineIndex,
    /// The elements of the collections that are too large for their records.
    pub(super) collections: Collections,
    /// The eviction queue of the keys without a deadline.
    pub(crate) lasting: Queue,
    /// The eviction queue of the keys with a deadline.
    pub(crate) expiring: Queue,
    /// The order of the next new key.
    pub(crate) next: u64,
    /// Chooses the queue if both may give a victim. Each choice adds the length of the expiring
    /// queue; when the sum reaches the length of both, that queue is chosen.
    pub(crate) credit: u64,
    /// How a partition came to this shard. Unused in undivided trees.
    pub(crate) arrival: Arrival,
    pub(super) usage: Usage,
    pub(super) expiring_usage: Usage,
    /// Derived: the young keys at the last eviction, and all that came since.
    pub(super) youth: Youth,
    /// Derived: counted bytes of the entries replaced or removed since [`Self::take_released`].
    pub(super) released: u64,
}

/// An eviction queue.
#[derive(Debug, Clone, Default)]
pub(crate) struct Queue {
    pub(super) records: OrderQueue,
    /// The order at which the next search for a victim starts.
    pub(crate) hand: u64,
}

impl Queue {
    fn victim(
        &mut self,
        young: u64,
        spared: impl Fn(&Record) -> bool,
        most_spared: usize,
    ) -> Option<Record> {
        for _ in 0..=most_spared {
            let (order, victim) = self.records.sweep(self.hand, young, SWEEP_CHUNKS)?;
            self.hand = order + 1;
            if !spared(&victim) {
                return Some(victim);
            }
        }
        None
    }
}

impl Trees {
    /// Bytes that frozen copies may keep alive because of changes since the last call.
    pub(super) fn take_released(&mut self) -> u64 {
        let copied = self.map.take_copied()
            + self.collections.take_copied()
            + self.deadlines.take_copied()
            + self.field_deadlines.take_copied()
            + self.lasting.records.take_copied()
            + self.expiring.records.take_copied();
        std::mem::take(&mut self.released) + copied as u64
    }

    /// The records with an order below `order`, from the highest order down.
    pub(super) fn before(&self, order: u64) -> impl Iterator<Item = &Record> {
        let [mut lasting, mut expiring] =
            [&self.lasting, &self.expiring].map(|queue| queue.records.before(order).peekable());
        std::iter::from_fn(move || match (lasting.peek(), expiring.peek()) {
            (Some(one), Some(other)) if one.order() < other.order() => expiring.next(),
            (None, _) => expiring.next(),
            (Some(_), _) => lasting.next(),
        })
    }

    /// The record with this order, and its mark.
    pub(super) fn by_order(&self, order: u64) -> Option<(&Record, u8)> {
        self.lasting.records.get(order).or_else(|| self.expiring.records.get(order))
    }

    /// Raises the mark of a key that was read. Returns whether it is here.
    pub(super) fn touched(&mut self, order: u64) -> bool {
        for queue in [&mut self.lasting, &mut self.expiring] {
            if let Some((_, mark)) = queue.records.get(order) {
                if mark < MARK_MAX {
                    queue.records.set_mark(order, mark + 1);
                }
                return true;
            }
        }
        false
    }

    /// Whether the mark of a key is below its highest value. `None` if the key is not here.
    pub(super) fn is_raisable(&self, order: u64) -> Option<bool> {
        let found = self.lasting.records.get(order).or_else(|| self.expiring.records.get(order));
        found.map(|(_, mark)| mark < MARK_MAX)
    }

    /// The elements of the key with this order, to add those from a snapshot.
    pub(crate) fn elements_mut(&mut self, order: u64) -> Option<&mut Elements> {
        if self.collections.get(order).is_none() {
            let (record, _) = self.by_order(order).filter(|(one, _)| one.has_tree())?;
            self.collections.put(order, Elements::new(record.value_type()));
        }
        self.collections.get_mut(order)
    }

    /// Packs a small collection into its record, once a snapshot has delivered all its elements.
    pub(crate) fn pack_if_complete(&mut self, order: u64) {
        let Some(((record, _), elements)) = self.by_order(order).zip(self.collections.get(order))
        else {
            return;
        };
        if record.summary().is_some_and(|all| all.is_small() && all == elements.summary()) {
            let (version, deadline) = (record.version(), record.deadline());
            self.replace(super::record_of(record.key(), elements, version, deadline, order), 0);
            self.collections.remove(order);
        }
    }

    /// Whether the summary of each record is that of its elements.
    pub(super) fn has_true_summaries(&self) -> bool {
        let mut trees = 0;
        let is_true = |record: &Record| {
            let elements = self.collections.get(record.order()).filter(|one| !one.is_empty());
            let summary = elements.map(Elements::summary);
            summary.is_some_and(|summary| !summary.is_small() && record.summary() == Some(summary))
        };
        self.map.iter().filter(|record| record.has_tree()).inspect(|_| trees += 1).all(is_true)
            && trees == self.collections.len()
    }

    /// Inserts a record from a snapshot or another shard. Returns `false` if its key or its order
    /// is taken.
    pub(crate) fn restore(&mut self, record: Record, mark: u8) -> bool {
        let taken = self.map.get(record.key()).is_some() || self.by_order(record.order()).is_some();
        if !taken {
            self.insert_new(record, mark);
        }
        !taken
    }

    pub(super) fn insert_new(&mut self, record: Record, mark: u8) {
        self.count_usage(&record, Usage::add);
        if record.deadline().is_some() {
            self.deadlines.insert(record.clone());
            self.expiring.records.insert(record.clone(), mark);
        } else {
            self.lasting.records.insert(record.clone(), mark);
        }
        if let Some(first) = field_deadline_entry(&record) {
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
        if let Some(young) = self.youth.usage_with(record) {
            change(young, usage);
        }
    }

    /// Replaces the record with the same key and order, and raises its mark by `marks`. Returns the
    /// old record.
    pub(super) fn replace(&mut self, record: Record, marks: u8) -> Record {
        let slot = self.map.get_mut(record.key()).expect("the replaced record exists");
        let old = std::mem::replace(slot, record.clone());
        self.follow_map(&old, record, marks);
        old
    }

    /// The rest of [`Self::replace`], once the map has the new record. A key that gains or loses
    /// its deadline changes its queue.
    pub(super) fn follow_map(&mut self, old: &Record, record: Record, marks: u8) {
        let order = record.order();
        let expires = record.deadline().is_some();
        self.count_usage(&record, Usage::add);
        self.count_usage(old, Usage::subtract);
        self.released += Keyspace::counted(old.own_bytes() - old.shared_bytes(&record));
        if expires && old.deadline() == record.deadline() {
            self.deadlines.replace(old, record.clone());
        } else {
            self.deadlines.remove(old);
            if expires {
                self.deadlines.insert(record.clone());
            }
        }
        let (old_first, first) = (field_deadline_entry(old), field_deadline_entry(&record));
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
        let Self { lasting, expiring, .. } = self;
        let (old_queue, other) =
            if old.deadline().is_some() { (expiring, lasting) } else { (lasting, expiring) };
        if old.deadline().is_some() == expires {
            old_queue.records.replace(record, marks);
        } else {
            let mark = old_queue.records.remove(order).map_or(0, |(_, mark)| mark);
            other.records.insert(record, (mark + marks).min(MARK_MAX));
        }
    }

    /// Removes a key. Returns its record, its mark, and its elements if they are a tree.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<(Record, u8, Option<Elements>)> {
        let removed = self.map.remove(key)?;
        let tree = removed.has_tree().then(|| self.collections.remove(removed.order())).flatten();
        if let Some(first) = field_deadline_entry(&removed) {
            self.field_deadlines.remove(&first);
        }
        self.count_usage(&removed, Usage::subtract);
        let queue = if removed.deadline().is_some() {
            self.deadlines.remove(&removed);
            &mut self.expiring
        } else {
            &mut self.lasting
        };
        let mark = queue.records.remove(removed.order()).map_or(0, |(_, mark)| mark);
        Some((removed, mark, tree))
    }

    /// Removes all keys at once, and returns them to be freed later. `bytes` is their counted size.
    pub(super) fn clear(&mut self, bytes: u64) -> Garbage {
        self.released = self.take_released() + bytes;
        let mut garbage = Garbage::default();
        garbage.add(bytes, std::mem::take(&mut self.map));
        garbage.add(0, std::mem::take(&mut self.deadlines));
        garbage.add(0, std::mem::take(&mut self.field_deadlines));
        garbage.add(0, std::mem::take(&mut self.collections));
        garbage.add(0, std::mem::take(&mut self.lasting.records));
        garbage.add(0, std::mem::take(&mut self.expiring.records));
        (self.usage, self.expiring_usage, self.youth) = Default::default();
        garbage
    }

    /// The most spared keys that the hand can meet before it finds any other key.
    pub(super) fn most_spared(&self) -> usize {
        MAX_SPARED.min(self.map.len() * ROUNDS)
    }

    /// The next key to evict by SIEVE, skipping up to `most` spared ones. Only one hand moves.
    pub(super) fn victim(
        &mut self,
        needs_deadline: bool,
        young: u64,
        spared: impl Fn(&Record) -> bool + Copy,
        most: usize,
    ) -> Option<Record> {
        let Self { lasting, expiring, credit, .. } = self;
        if needs_deadline {
            return expiring.victim(young, spared, most);
        }
        let (few, all) = (expiring.records.len() as u64, self.map.len() as u64);
        *credit = credit.saturating_add(few);
        if *credit >= all {
            *credit = credit.saturating_sub(all);
            expiring.victim(young, spared, most).or_else(|| lasting.victim(young, spared, most))
        } else {
            lasting.victim(young, spared, most).or_else(|| expiring.victim(young, spared, most))
        }
    }

    /// Moves both hands in proportion to the lengths of their queues, until one has passed a key
    /// without a mark. So every key is visited equally often, as in one queue. Returns `None` if a
    /// queue is empty, or after as many keys as one sweep may pass.
    pub(super) fn victim_of_both(
        &mut self,
        young: u64,
        spared: impl Fn(&Record) -> bool,
    ) -> Option<Record> {
        let Self { lasting, expiring, credit, .. } = self;
        let (few, all) = (expiring.records.len() as u64, self.map.len() as u64);
        let mut passed = 0;
        while 0 < few && few < all && passed < MOST_SWEPT.min(self.map.len() * ROUNDS) {
            // Growing strides keep the proportion, and pass many marked keys quickly.
            let stride = 1 + passed / 8;
            *credit = credit.saturating_add(few * stride as u64);
            let share = stride.min((*credit / all) as usize);
            *credit %= all;
            for (queue, keys) in [(&mut *expiring, share), (&mut *lasting, stride - share)] {
                match queue.records.sweep_within(queue.hand, young, keys) {
                    Ok(victim) => {
                        queue.hand = victim.order() + 1;
                        if !spared(&victim) {
                            return Some(victim);
                        }
                    }
                    Err(hand) => queue.hand = hand,
                }
            }
            passed += stride;
        }
        None
    }

    /// Moves the hand of one queue past one key, and lowers its mark. Returns the key if it had
    /// none, or `is_forced` is set. The queue is chosen in proportion to its length.
    pub(super) fn step_hand(
        &mut self,
        needs_deadline: bool,
        young: u64,
        random: u64,
        is_forced: bool,
    ) -> Option<Record> {
        let expires = random.checked_rem(self.map.len() as u64)? < self.deadlines.len() as u64;
        let has_old = |queue: &Queue| queue.records.has_any_before(young);
        let expires = needs_deadline
            || if expires { has_old(&self.expiring) } else { !has_old(&self.lasting) };
        let Queue { records, hand } = if expires { &mut self.expiring } else { &mut self.lasting };
        let order = records.next_in_ring(*hand, young)?.order();
        *hand = order + 1;
        let (record, mark) = records.get(order)?;
        if mark == 0 || is_forced {
            return Some(record.clone());
        }
        records.set_mark(order, mark - 1);
        None
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self) {
        self.map.check_invariants();
        assert!(self.has_true_summaries(), "a key's record and its elements do not match");
        self.collections.iter().for_each(|(_, elements)| elements.check_invariants());
        for (record, packed) in self.map.iter().filter_map(|one| Some((one, one.packed()?))) {
            let summary = Summary::of_packed(record.value_type(), packed);
            assert_eq!(summary, record.summary(), "packed elements do not match their summary");
        }
        self.check_youth();
        self.deadlines.check_invariants();
        self.field_deadlines.check_invariants();
        let mut first_fields: Vec<_> = self.map.iter().filter_map(field_deadline_entry).collect();
        first_fields.sort_by_key(Record::deadline);
        let place = |record: &Record| (record.deadline(), record.key().to_vec());
        assert!(
            self.field_deadlines.iter().map(place).eq(first_fields.iter().map(place)),
            "the index of the fields that expire does not match the hashes"
        );
        self.lasting.records.check_invariants();
        self.expiring.records.check_invariants();
        let expiring = || self.map.iter().filter(|record| record.deadline().is_some());
        let mut sums = [Usage::default(); 2];
        self.map.iter().for_each(|record| sums[0].add(Usage::of(record)));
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
            self.expiring.records.len(),
            "the expiring queue does not match the keys with a deadline"
        );
        assert_eq!(
            self.map.len() - expiring,
            self.lasting.records.len(),
            "the lasting queue does not match the keys without a deadline"
        );
        for record in self.map.iter() {
            let queue = if record.deadline().is_some() { &self.expiring } else { &self.lasting };
            let queued = queue.records.get(record.order()).map(|(record, _)| record);
            assert!(
                queued.is_some_and(|queued| queued.key() == record.key()
                    && queued.version() == record.version()
                    && queued.deadline() == record.deadline()),
                "a key's entry in the eviction queue is outdated or belongs to another key"
            );
            assert!(record.order() < self.next, "a key has an order that was not assigned yet");
        }
    }
}

/// The entry of a hash in `field_deadlines`: a record with the key and the earliest deadline of a
/// field. `None` if no field expires.
fn field_deadline_entry(record: &Record) -> Option<Record> {
    let first = record.summary()?.soonest?.0;
    Some(Record::new(record.key(), b"", ValueType::String, 0, Some(first), record.order()))
}
