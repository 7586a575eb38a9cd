//! The partitions of a keyspace, and how its keys get there.
//!
//! A *divided* keyspace has one set of [`Trees`] for each of its 256 partitions, so that each can
//! move to another shard. New keys go to their partitions. Each log entry transfers some older keys
//! from the undivided trees (`whole`), as pointers with their eviction orders and marks. Until then
//! a lookup tries the undivided trees first. Orders are unique only within a partition.
//!
//! The keyspace caches totals and earliest deadlines, so that a command does not visit 256 trees.
//! Each pair of deadlines, and each `index` into one, is: 0 for keys, 1 for fields of hashes.

use std::{cmp::Reverse, collections::BinaryHeap, sync::Arc};

use super::{Arrival, Keyspace, Trees, usage::Usage};
use crate::{
    PARTITIONS, PartitionSet,
    map::{DeadlineIndex, Record},
    partition,
    time::UnixMillis,
};

/// A *place*: the trees of a partition, or `None` for the undivided trees.
pub(crate) type TreeGroup = Option<u8>;

/// The earliest deadline of trees that have no deadline.
const NEVER: i64 = i64::MAX;

/// The partitions of a divided keyspace, with cached totals.
#[derive(Debug, Clone)]
pub(super) struct Divided {
    /// A frozen copy shares all behind one pointer.
    partitions: Arc<[Partition]>,
    /// The totals of all partitions, without the undivided keys.
    all: Sums,
    /// The partitions that this shard serves, or fewer in a view: see [`Keyspace::scope`].
    scope: PartitionSet,
    /// The totals of the partitions in `scope`.
    in_scope: Sums,
    /// The least [`Partition::first`] of the scope.
    first: [i64; 2],
    /// The partitions that this shard owns, also frozen ones. It excludes copies that still arrive.
    owned: PartitionSet,
}

#[derive(Debug, Clone)]
struct Partition {
    /// `None` stands for [`Keyspace::new_trees`].
    trees: Option<Arc<Trees>>,
    /// The number of keys, and of those with a deadline.
    keys: [u64; 2],
    /// The first deadline of a key, and of a field.
    first: [i64; 2],
}

/// The totals of a set of keys. The `expiring` fields count only keys with a deadline.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sums {
    pub(super) keys: u64,
    pub(super) expiring: u64,
    pub(super) usage: Usage,
    pub(super) expiring_usage: Usage,
}

impl Sums {
    fn of(trees: &Trees) -> Self {
        let (keys, expiring) = (trees.map.len() as u64, trees.deadlines.len() as u64);
        Self { keys, expiring, usage: trees.usage, expiring_usage: trees.expiring_usage }
    }

    fn plus(mut self, other: Self) -> Self {
        (self.keys, self.expiring) = (self.keys + other.keys, self.expiring + other.expiring);
        self.usage.add(other.usage);
        self.expiring_usage.add(other.expiring_usage);
        self
    }

    fn minus(mut self, other: Self) -> Self {
        (self.keys, self.expiring) = (self.keys - other.keys, self.expiring - other.expiring);
        self.usage.subtract(other.usage);
        self.expiring_usage.subtract(other.expiring_usage);
        self
    }
}

impl Default for Divided {
    fn default() -> Self {
        let empty = Partition { trees: None, keys: [0; 2], first: [NEVER; 2] };
        Self {
            partitions: std::iter::repeat_n(empty, PARTITIONS).collect(),
            all: Sums::default(),
            scope: PartitionSet::ALL,
            in_scope: Sums::default(),
            first: [NEVER; 2],
            owned: PartitionSet::ALL,
        }
    }
}

/// The index of the deadlines of keys, and that of fields.
fn indexes(trees: &Trees) -> [&DeadlineIndex; 2] {
    [&trees.deadlines, &trees.field_deadlines]
}

fn first_deadlines(trees: &Trees) -> [i64; 2] {
    indexes(trees).map(|index| index.first().and_then(Record::deadline).unwrap_or(NEVER))
}

impl Divided {
    fn in_set(&self, set: PartitionSet) -> impl Iterator<Item = (u8, &Partition)> {
        (0..=u8::MAX).zip(&*self.partitions).filter(move |(number, _)| set.has(*number))
    }

    fn sums_of(&self, set: PartitionSet) -> Sums {
        let trees = self.in_set(set).filter_map(|(_, one)| one.trees.as_deref());
        trees.map(Sums::of).fold(Sums::default(), Sums::plus)
    }

    fn first_in_scope(&self, index: usize) -> i64 {
        self.in_set(self.scope).map(|(_, one)| one.first[index]).min().unwrap_or(NEVER)
    }
}

impl Keyspace {
    pub(crate) fn is_divided(&self) -> bool {
        self.divided.is_some()
    }

    /// Whether it is divided, but some keys have not gone to their partitions yet.
    pub(crate) fn is_dividing(&self) -> bool {
        self.is_divided() && self.whole.map.len() > 0
    }

    /// Whether all its keys are in their partitions, or it has none.
    pub(crate) fn has_no_undivided_keys(&self) -> bool {
        self.whole.map.len() == 0
    }

    /// Lets new keys go to their partitions.
    pub(crate) fn divide(&mut self) {
        self.divided.get_or_insert_default();
    }

    /// Transfers some undivided keys to their partitions.
    pub(crate) fn divide_some(&mut self, count: usize) {
        let records: Vec<Record> = self.whole.map.iter().take(count).cloned().collect();
        for record in records {
            let Some((record, mark, tree)) = self.whole.remove(record.key()) else { continue };
            self.edit(Some(partition(record.key())), |trees| {
                if let Some(tree) = tree {
                    trees.collections.put(record.order(), tree);
                }
                trees.insert_new(record, mark);
            });
        }
    }

    /// The partitions that commands and scans see, and whose keys expire and are evicted. In the
    /// state, these are the ones that the shard serves.
    pub(crate) fn scope(&self) -> PartitionSet {
        self.divided.as_ref().map_or(PartitionSet::ALL, |divided| divided.scope)
    }

    /// Sets the scope of a divided keyspace.
    pub(crate) fn set_scope(&mut self, scope: PartitionSet) {
        if let Some(divided) = self.divided.as_mut().filter(|divided| divided.scope != scope) {
            divided.scope = scope;
            divided.in_scope = divided.sums_of(scope);
            divided.first = [0, 1].map(|index| divided.first_in_scope(index));
        }
    }

    /// Sets the partitions of a divided keyspace that this shard owns.
    pub(crate) fn set_owned(&mut self, owned: PartitionSet) {
        self.divided.iter_mut().for_each(|divided| divided.owned = owned);
    }

    pub(super) fn sums(&self) -> Sums {
        let whole = Sums::of(&self.whole);
        self.divided.as_ref().map_or(whole, |divided| whole.plus(divided.all))
    }

    pub(super) fn sums_in_scope(&self) -> Sums {
        let whole = Sums::of(&self.whole);
        self.divided.as_ref().map_or(whole, |divided| whole.plus(divided.in_scope))
    }

    pub(super) fn owned_sums(&self) -> Sums {
        match &self.divided {
            Some(divided) if divided.owned != divided.scope => divided.sums_of(divided.owned),
            _ => self.sums_in_scope(),
        }
    }

    /// The number of keys of a partition, and their [counted bytes](Self::bytes_as_trees).
    pub(crate) fn counts_at(&self, place: TreeGroup) -> (u64, u64) {
        let Sums { keys, usage, .. } = self.trees(place).map(Sums::of).unwrap_or_default();
        (keys, usage.as_trees)
    }

    /// The counted bytes of a partition.
    pub(crate) fn bytes_at(&self, place: TreeGroup) -> u64 {
        self.trees(place).map_or(0, |trees| self.count(trees.usage))
    }

    /// How a partition or the whole keyspace came to this shard.
    pub(crate) fn arrival_at(&self, place: TreeGroup) -> Arrival {
        match place {
            None => self.arrival,
            _ => self.trees(place).map(|trees| trees.arrival).unwrap_or_default(),
        }
    }

    /// Changes the arrival of a partition or of the whole keyspace.
    pub(crate) fn change_arrival(&mut self, place: TreeGroup, change: impl FnOnce(&mut Arrival)) {
        match place {
            None => change(&mut self.arrival),
            _ => self.edit(place, |trees| change(&mut trees.arrival)),
        }
    }

    /// Where a key is, or would be.
    pub(super) fn place_of(&self, key: &[u8]) -> TreeGroup {
        (self.is_divided() && self.whole.map.get(key).is_none()).then(|| partition(key))
    }

    /// The undivided trees, and those of these partitions if there are any.
    pub(crate) fn places(
        &self,
        partitions: PartitionSet,
    ) -> impl Iterator<Item = TreeGroup> + Clone + use<> {
        let partitions = if self.is_divided() { partitions } else { PartitionSet::EMPTY };
        [None].into_iter().chain(partitions.iter().map(Some))
    }

    /// `None` for a partition that has never had a key.
    pub(crate) fn trees(&self, place: TreeGroup) -> Option<&Trees> {
        let Some(number) = place else { return Some(&self.whole) };
        self.divided.as_ref()?.partitions[usize::from(number)].trees.as_deref()
    }

    pub(super) fn trees_of(&self, key: &[u8]) -> Option<&Trees> {
        self.trees(self.place_of(key))
    }

    pub(super) fn trees_in(&self, partitions: PartitionSet) -> impl Iterator<Item = &Trees> {
        self.places(partitions).filter_map(|place| self.trees(place))
    }

    /// The trees of a partition before its first key. Its orders follow those of undivided keys.
    pub(crate) fn new_trees(&self) -> Trees {
        Trees { next: self.whole.next, ..Trees::default() }
    }

    /// Changes the trees at a place, and updates the cached totals and deadlines. So every change
    /// of a partition's trees must go through here.
    #[inline]
    pub(crate) fn edit<T>(&mut self, place: TreeGroup, change: impl FnOnce(&mut Trees) -> T) -> T {
        let (Some(number), Some(divided)) = (place, &mut self.divided) else {
            return change(&mut self.whole);
        };
        let partition = &mut Arc::make_mut(&mut divided.partitions)[usize::from(number)];
        let new = || Arc::new(Trees { next: self.whole.next, ..Trees::default() });
        let trees = Arc::make_mut(partition.trees.get_or_insert_with(new));
        let before = Sums::of(trees);
        let done = change(trees);
        self.whole.released += trees.take_released();
        let (after, first) = (Sums::of(trees), first_deadlines(trees));
        partition.keys = [after.keys, after.expiring];
        let was_first = std::mem::replace(&mut partition.first, first);
        divided.all = divided.all.plus(after).minus(before);
        if divided.scope.has(number) {
            divided.in_scope = divided.in_scope.plus(after).minus(before);
            for index in 0..2 {
                if first[index] <= divided.first[index] {
                    divided.first[index] = first[index];
                } else if was_first[index] == divided.first[index] {
                    divided.first[index] = divided.first_in_scope(index);
                }
            }
        }
        done
    }

    /// Removes a partition's keys, and resets its eviction state and its arrival.
    pub(crate) fn discard_partition(&mut self, number: u8) {
        self.clear_partitions(PartitionSet::of(number));
        let new = self.new_trees();
        self.edit(Some(number), |trees| *trees = new);
    }

    /// A frozen copy of one partition, as a keyspace that is not divided.
    pub(crate) fn partition_alone(&self, number: u8) -> Self {
        let whole = self.trees(Some(number)).cloned().unwrap_or_else(|| self.new_trees());
        Self {
            arrival: whole.arrival,
            whole,
            // A move sends marks only if `wants_hints` is true. A cap of 0 keeps it true here.
            effective_cap: self.wants_hints().then_some(0),
            ..Self::new(&self.name, self.cap, self.policy, self.feature_level)
        }
    }

    /// The trees of all partitions that have any, which the keyspace gives up.
    pub(super) fn take_partitions(&mut self) -> Vec<(TreeGroup, Trees)> {
        let all = self.divided.take().map(|divided| divided.partitions);
        let all = (0..=u8::MAX).zip(all.as_deref().unwrap_or_default());
        all.filter_map(|(number, one)| Some((Some(number), Trees::clone(one.trees.as_ref()?))))
            .collect()
    }

    /// The place of the `nth` key of the scope, counting the undivided keys first. With
    /// `has_deadline`, only keys with a deadline count.
    pub(super) fn place_of_nth(&self, nth: u64, has_deadline: bool) -> TreeGroup {
        let whole = if has_deadline { self.whole.deadlines.len() } else { self.whole.map.len() };
        let (divided, mut left) = (self.divided.as_ref()?, nth.checked_sub(whole as u64)?);
        let found = divided.in_set(divided.scope).find(|(_, one)| {
            let rest = left.checked_sub(one.keys[usize::from(has_deadline)]);
            rest.map(|rest| left = rest).is_none()
        });
        found.map(|(number, _)| number)
    }

    /// A key of the scope with the earliest deadline, if that has come.
    pub(crate) fn first_due(&self, clock: UnixMillis) -> Option<&Record> {
        self.first_due_in(0, clock)
    }

    /// Like `first_due`, for fields. The record has the hash's key and the field's deadline.
    pub(crate) fn first_due_field(&self, clock: UnixMillis) -> Option<&Record> {
        self.first_due_in(1, clock)
    }

    fn first_due_in(&self, index: usize, clock: UnixMillis) -> Option<&Record> {
        let mut first = indexes(&self.whole)[index].first();
        if let Some(divided) = &self.divided
            && divided.first[index]
                <= clock.0.min(first.and_then(Record::deadline).unwrap_or(NEVER))
        {
            let mut all = divided.in_set(divided.scope);
            let (_, found) = all.find(|(_, one)| one.first[index] == divided.first[index])?;
            first = indexes(found.trees.as_ref()?)[index].first();
        }
        first.filter(|first| first.deadline().is_some_and(|deadline| deadline <= clock.0))
    }

    /// The keys of the scope that have a deadline, the earliest first.
    pub(super) fn by_deadline(&self) -> impl Iterator<Item = &Record> {
        let partitions = self.divided.iter().flat_map(|divided| divided.in_set(divided.scope));
        // A deadline may equal `NEVER`.
        let partitions = partitions.filter(|(_, one)| one.keys[1] > 0);
        let firsts = partitions.map(|(number, one)| (one.first[0], Some(number)));
        let whole = self.whole.deadlines.first().and_then(Record::deadline).map(|at| (at, None));
        let mut heap: BinaryHeap<_> = firsts.chain(whole).map(Reverse).collect();
        // Few partitions have one of the next keys, so each is opened when its turn comes.
        let mut opened = std::collections::BTreeMap::new();
        std::iter::from_fn(move || {
            let Reverse((_, place)) = heap.pop()?;
            let trees = self.trees(place)?;
            let records = opened.entry(place).or_insert_with(|| trees.deadlines.iter().peekable());
            let next = records.next();
            heap.extend(records.peek().and_then(|one| Some(Reverse((one.deadline()?, place)))));
            next
        })
    }

    /// Panics if a key is in the wrong trees, or a sum is wrong.
    pub(super) fn check_partitions(&self) {
        let Some(divided) = &self.divided else { return };
        assert_eq!(divided.all, divided.sums_of(PartitionSet::ALL));
        assert_eq!(divided.in_scope, divided.sums_of(divided.scope));
        assert_eq!(divided.first, [0, 1].map(|index| divided.first_in_scope(index)));
        for (number, one) in divided.in_set(PartitionSet::ALL) {
            let Some(trees) = &one.trees else { continue };
            let Sums { keys, expiring, .. } = Sums::of(trees);
            assert_eq!((one.keys, one.first), ([keys, expiring], first_deadlines(trees)));
            let is_home = |record: &Record| self.place_of(record.key()) == Some(number);
            assert!(trees.map.iter().all(is_home), "a key is in the wrong partition, or twice");
        }
    }
}
