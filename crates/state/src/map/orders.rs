//! The eviction queue of SIEVE: records by their *order*, each with a mark. The order is a number
//! that a key gets when it is created and then keeps, so lower orders are older.
//!
//! A mark is a counter from 0 to 3. A leaf stores the marks in two words, one with the low bits and
//! one with the high bits. So a sweep can check and lower the marks of a whole leaf at once.

use std::ops::Range as Span;

use super::{
    GROWTH, LEAF_MAX, Record, append, reserve_one,
    tree::{Leaf, Node, Range, Tree},
    trim,
};
use crate::machine::garbage::Dismantle;

/// Records per chunk of a sweep's limit. The limit counts records and not leaves, because leaf
/// boundaries differ between nodes but victims must not.
pub(super) const CHUNK: usize = 64;

/// Records by order, each with a mark from 0 to 3. A clone is a cheap, frozen copy.
#[derive(Clone, Default, Debug)]
pub(crate) struct OrderQueue(Tree<OrderLeaf>);

#[derive(Clone, Default)]
struct OrderLeaf {
    /// The marks: bit `i` of each word belongs to record `i`. Unused bits are 0.
    low: u64,
    high: u64,
    /// The order of the first record.
    first: u64,
    /// Distance of each order from `first`; empty if the orders have no gaps, as in a new leaf.
    offsets: Vec<u32>,
    records: Vec<Record>,
}

/// The marks of a queue, without its records: each leaf that has a mark, and its former length.
pub(crate) struct Marks(Vec<(OrderLeaf, usize)>);

impl Marks {
    /// The mark of the record with this order, which the queue had.
    pub(crate) fn get(&self, order: u64) -> u8 {
        let after = self.0.partition_point(|(leaf, _)| leaf.first <= order);
        let Some((leaf, len)) = self.0[..after].last() else { return 0 };
        leaf.find_among(*len, order).map_or(0, |at| leaf.mark(at))
    }
}

impl Dismantle for OrderQueue {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        self.0.dismantle(rest);
    }
}

impl OrderQueue {
    pub(crate) fn len(&self) -> usize {
        self.0.len
    }

    /// Inserts a record and returns the previous one with the same order.
    ///
    /// # Panics
    /// If the mark is above 3.
    pub(crate) fn insert(&mut self, record: Record, mark: u8) -> Option<Record> {
        assert!(mark <= 3, "the mark {mark} is above 3");
        let order = record.order();
        self.0.insert(order, |leaf| match leaf.find(order) {
            Ok(at) => {
                leaf.set_mark(at, mark);
                (Some(std::mem::replace(&mut leaf.records[at], record)), None)
            }
            Err(at) => (None, leaf.add(at, record, mark)),
        })
    }

    /// Replaces the record with the same order, raises its mark by `marks` up to 3, and returns the
    /// old record. Does nothing and returns `None` if the order is missing.
    pub(crate) fn replace(&mut self, record: Record, marks: u8) -> Option<Record> {
        let leaf = self.0.leaf_mut(record.order());
        let at = leaf.find(record.order()).ok()?;
        leaf.set_mark(at, (leaf.mark(at) + marks).min(3));
        Some(std::mem::replace(&mut leaf.records[at], record))
    }

    /// Removes the record with this order and returns it with its mark.
    pub(crate) fn remove(&mut self, order: u64) -> Option<(Record, u8)> {
        // Look first: a miss must not copy shared nodes.
        let at = self.0.leaf(order).find(order).ok()?;
        Some(self.0.remove(order, |leaf| leaf.take(at)))
    }

    /// The record with this order and its mark.
    pub(crate) fn get(&self, order: u64) -> Option<(&Record, u8)> {
        let leaf = self.0.leaf(order);
        leaf.find(order).ok().map(|at| (&leaf.records[at], leaf.mark(at)))
    }

    /// Sets the mark of the record with this order. Returns `false` if the order is missing.
    ///
    /// # Panics
    /// If the mark is above 3.
    pub(crate) fn set_mark(&mut self, order: u64, mark: u8) -> bool {
        assert!(mark <= 3, "the mark {mark} is above 3");
        // Neither a miss nor an unchanged mark may copy shared nodes.
        let leaf = self.0.leaf(order);
        let Ok(at) = leaf.find(order) else {
            return false;
        };
        if leaf.mark(at) != mark {
            self.0.leaf_mut(order).set_mark(at, mark);
        }
        true
    }

    /// The records with an order below `order`, from the highest order down.
    pub(crate) fn before(&self, order: u64) -> impl Iterator<Item = &Record> {
        let end = self.0.seek(order, |leaf| leaf.find(order).unwrap_or_else(|at| at));
        Range::new(self.0.end(false), end).rev().map(|(leaf, at)| &leaf.records[at])
    }

    /// The records from an order on, in ascending order.
    pub(crate) fn onwards(&self, order: u64) -> impl Iterator<Item = &Record> {
        let start = self.0.seek(order, |leaf| leaf.find(order).unwrap_or_else(|at| at));
        Range::new(start, self.0.end(true)).map(|(leaf, at)| &leaf.records[at])
    }

    pub(crate) fn into_marks(self) -> Marks {
        let marked = self.0.into_leaves().filter_map(|node| {
            let leaf = node.as_leaf().filter(|leaf| leaf.low | leaf.high != 0)?;
            let offsets = leaf.offsets.clone();
            Some((OrderLeaf { offsets, records: Vec::new(), ..*leaf }, leaf.records.len()))
        });
        Marks(marked.collect())
    }

    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&Record, u8)> {
        self.0.iter().map(|(leaf, at)| (&leaf.records[at], leaf.mark(at)))
    }

    /// Whether a record has an order below `end`.
    pub(crate) fn has_any_before(&self, end: u64) -> bool {
        self.onwards(0).next().is_some_and(|first| first.order() < end)
    }

    /// The first record from order `from` on. Wraps around before the order `end`.
    pub(crate) fn next_in_ring(&self, from: u64, end: u64) -> Option<&Record> {
        let first = |from| self.onwards(from).next().filter(|record| record.order() < end);
        first(from).or_else(|| first(0))
    }

    /// The first record without a mark among the `most` records from order `from` on. Wraps around
    /// before the order `end`, and changes nothing.
    pub(crate) fn next_unmarked(
        &self,
        mut from: u64,
        end: u64,
        mut most: usize,
    ) -> Option<&Record> {
        most = if self.has_any_before(end) { most.min(self.len()) } else { 0 };
        while most > 0 {
            let (leaf, Span { start, end }, next) = self.0.stretch(from, end, most);
            let unmarked = below(end) & !below(start) & !(leaf.low | leaf.high);
            if unmarked != 0 {
                return leaf.records.get(unmarked.trailing_zeros() as usize);
            }
            (from, most) = (next, most - (end - start));
        }
        None
    }

    /// Moves SIEVE's hand and returns the next victim, which stays in the queue.
    ///
    /// The hand starts at order `from` and wraps around before the order `end`. It lowers the mark
    /// of each record that it passes by one and stops at the first record with mark 0. After 64
    /// times `max_chunks` records, it returns the next record whatever its mark. Returns `None` if
    /// no record is before `end`.
    pub(crate) fn sweep(
        &mut self,
        from: u64,
        end: u64,
        max_chunks: usize,
    ) -> Option<(u64, Record)> {
        let hand = match self.sweep_within(from, end, max_chunks.saturating_mul(CHUNK)) {
            Ok(victim) => return Some((victim.order(), victim)),
            Err(hand) => hand,
        };
        let next = self.next_in_ring(hand, end)?;
        Some((next.order(), next.clone()))
    }

    /// Like [`Self::sweep`] for `limit` records.
    ///
    /// # Errors
    /// The place of the hand, if all of them had a mark.
    pub(crate) fn sweep_within(
        &mut self,
        mut hand: u64,
        end: u64,
        mut limit: usize,
    ) -> Result<Record, u64> {
        if !self.has_any_before(end) {
            return Err(hand);
        }
        while limit > 0 {
            let (leaf, Span { start, end }, next) = self.0.stretch(hand, end, limit);
            // Bit masks over the leaf: `window` has the records from the hand on that the limit
            // covers, `candidates` those without a mark, and `passed` those before the first
            // candidate.
            let window = below(end) & !below(start);
            let marked = leaf.low | leaf.high;
            let candidates = window & !marked;
            let passed = window & below(candidates.trailing_zeros() as usize);
            let victim = leaf
                .records
                .get(candidates.trailing_zeros() as usize)
                .filter(|_| candidates != 0)
                .cloned();
            if marked & passed != 0 {
                self.0.leaf_mut(hand).count_down(passed);
            }
            if let Some(record) = victim {
                return Ok(record);
            }
            let passed = passed.count_ones() as usize;
            limit -= passed;
            // The last place is replicated state, so it must not depend on the bounds of leaves.
            hand = match limit {
                0 => self.0.leaf(hand).order(start + passed - 1) + 1,
                _ => next,
            };
        }
        Err(hand)
    }

    #[cfg(test)]
    pub(super) fn is(&self, other: &Self) -> bool {
        triomphe::Arc::ptr_eq(&self.0.root, &other.0.root)
    }

    pub(crate) fn take_copied(&mut self) -> usize {
        self.0.take_copied()
    }

    pub(crate) fn check_invariants(&self) {
        self.0.check_invariants();
    }
}

impl Tree<OrderLeaf> {
    /// The leaf of the order `from`, the indexes of up to `most` of its records from there and
    /// before the order `end`, and the order at which a hand continues after this leaf.
    fn stretch(&self, from: u64, end: u64, most: usize) -> (&OrderLeaf, Span<usize>, u64) {
        let (leaf, next) = self.leaf_and_next(from);
        let [start, stop] = [from, end].map(|order| leaf.find(order).unwrap_or_else(|at| at));
        let stop = stop.clamp(start, start.saturating_add(most));
        (leaf, start..stop, next.filter(|next| *next < end).unwrap_or(0))
    }

    /// The leaf for an order, and the lowest order of the next leaf.
    fn leaf_and_next(&self, order: u64) -> (&OrderLeaf, Option<u64>) {
        let mut next = None;
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return (leaf, next),
                Node::Inner(inner) => {
                    let at = inner.separators.partition_point(|here| *here <= order);
                    next = inner.separators.get(at).copied().or(next);
                    node = &inner.children[at];
                }
            }
        }
    }
}

/// A word with the lowest `bits` bits set.
fn below(bits: usize) -> u64 {
    if bits < 64 { (1 << bits) - 1 } else { u64::MAX }
}

/// Inserts a zero bit.
fn insert_bit(word: u64, at: usize) -> u64 {
    word & below(at) | (word & !below(at)) << 1
}

/// Removes a bit.
fn remove_bit(word: u64, at: usize) -> u64 {
    word & below(at) | (word >> 1) & !below(at)
}

impl OrderLeaf {
    fn order(&self, at: usize) -> u64 {
        self.first + self.offsets.get(at).map_or(at as u64, |offset| u64::from(*offset))
    }

    fn find(&self, order: u64) -> Result<usize, usize> {
        self.find_among(self.records.len(), order)
    }

    /// `find` for a leaf of `len` records. The leaves of `Marks` have no records to count.
    fn find_among(&self, len: usize, order: u64) -> Result<usize, usize> {
        let Some(offset) = order.checked_sub(self.first) else {
            return Err(0);
        };
        if self.offsets.is_empty() {
            return if offset < len as u64 { Ok(offset as usize) } else { Err(len) };
        }
        u32::try_from(offset).map_or(Err(len), |offset| self.offsets.binary_search(&offset))
    }

    fn mark(&self, at: usize) -> u8 {
        ((self.high >> at & 1) << 1 | self.low >> at & 1) as u8
    }

    fn set_mark(&mut self, at: usize, mark: u8) {
        self.low = self.low & !(1 << at) | u64::from(mark & 1) << at;
        self.high = self.high & !(1 << at) | u64::from(mark >> 1) << at;
    }

    /// Lowers the selected marks by one: 3 to 2, 2 to 1, 1 to 0. Marks of 0 stay.
    fn count_down(&mut self, which: u64) {
        let (low, high) = (self.low, self.high);
        self.low = low & !which | high & !low & which;
        self.high = high & !which | high & low & which;
    }

    /// Adds a record with a new order. If the leaf was full, returns its new right neighbour: half
    /// of the records, or only the new record if it comes last.
    fn add(&mut self, at: usize, record: Record, mark: u8) -> Option<Self> {
        let len = self.records.len();
        let order = record.order();
        // Offsets have 32 bits, so a more distant order needs another leaf.
        let far =
            len > 0 && order.max(self.order(len - 1)) - order.min(self.first) > u64::from(u32::MAX);
        if len < LEAF_MAX && !far {
            self.put(at, record, mark);
            return None;
        }
        let mut right = Self::default();
        if at == len {
            right.put(0, record, mark);
        } else if far {
            // An order can be too far away only at either end of the leaf.
            right = std::mem::take(self);
            self.put(0, record, mark);
        } else {
            right = self.split_off(LEAF_MAX / 2);
            match at.checked_sub(self.records.len()) {
                Some(at) if at > 0 => right.put(at, record, mark),
                _ => self.put(at, record, mark),
            }
        }
        Some(right)
    }

    fn put(&mut self, at: usize, record: Record, mark: u8) {
        let len = self.records.len();
        let order = record.order();
        if len == 0 {
            self.first = order;
        } else if self.offsets.is_empty() && at == len && order == self.first + len as u64 {
            // The orders stay without a gap.
        } else if self.offsets.is_empty() && order + 1 == self.first {
            self.first = order;
        } else {
            self.fill_offsets();
            if at == 0 {
                let more = (self.first - order) as u32;
                self.first = order;
                self.offsets.iter_mut().for_each(|offset| *offset += more);
            }
            if self.offsets.len() == self.offsets.capacity() {
                self.offsets.reserve_exact(GROWTH);
            }
            self.offsets.insert(at, (order - self.first) as u32);
        }
        (self.low, self.high) = (insert_bit(self.low, at), insert_bit(self.high, at));
        reserve_one(&mut self.records);
        self.records.insert(at, record);
        self.set_mark(at, mark);
        self.drop_gapless_offsets();
    }

    fn take(&mut self, at: usize) -> (Record, u8) {
        let len = self.records.len();
        let mark = self.mark(at);
        if at == 0 && len > 1 {
            let more = self.order(1) - self.first;
            self.first += more;
            self.offsets.iter_mut().skip(1).for_each(|offset| *offset -= more as u32);
        } else if at + 1 < len {
            self.fill_offsets();
        }
        if !self.offsets.is_empty() {
            self.offsets.remove(at);
            if self.offsets.capacity() > len + 2 * GROWTH {
                self.offsets.shrink_to(len + GROWTH);
            }
        }
        (self.low, self.high) = (remove_bit(self.low, at), remove_bit(self.high, at));
        let record = self.records.remove(at);
        trim(&mut self.records);
        self.drop_gapless_offsets();
        (record, mark)
    }

    /// Fills in the offsets before a change that leaves a gap.
    fn fill_offsets(&mut self) {
        if self.offsets.is_empty() {
            self.offsets = (0..self.records.len() as u32).collect();
        }
    }

    /// Drops the offsets if the orders have no gap.
    fn drop_gapless_offsets(&mut self) {
        if self.offsets.last().is_some_and(|last| *last as usize + 1 == self.offsets.len()) {
            self.offsets = Vec::new();
        }
    }
}

impl Leaf for OrderLeaf {
    type Separators = Vec<u64>;

    fn len(&self) -> usize {
        self.records.len()
    }

    /// `at` must be less than the number of records.
    fn split_off(&mut self, at: usize) -> Self {
        let first = self.order(at);
        let before = (first - self.first) as u32;
        let offsets = self
            .offsets
            .get(at..)
            .unwrap_or_default()
            .iter()
            .map(|offset| offset - before)
            .collect();
        let mut right = Self {
            low: self.low >> at,
            high: self.high >> at,
            first,
            offsets,
            records: self.records.split_off(at),
        };
        self.low &= below(at);
        self.high &= below(at);
        self.offsets.truncate(at);
        self.offsets.shrink_to_fit();
        trim(&mut self.records);
        self.drop_gapless_offsets();
        right.drop_gapless_offsets();
        right
    }

    fn append(&mut self, mut right: Self) {
        let len = self.records.len();
        if len == 0 {
            *self = right;
            return;
        }
        if right.records.is_empty() {
            return;
        }
        self.fill_offsets();
        let first = self.first;
        self.offsets.extend((0..right.records.len()).map(|at| (right.order(at) - first) as u32));
        self.low |= right.low << len;
        self.high |= right.high << len;
        append(&mut self.records, &mut right.records);
        self.drop_gapless_offsets();
    }

    fn may_merge(&self, right: &Self) -> bool {
        self.records.is_empty()
            || right.records.is_empty()
            || right.order(right.records.len() - 1) - self.first <= u64::from(u32::MAX)
    }

    fn between(&self, right: &Self) -> u64 {
        right.first
    }

    fn check(&self, low: Option<u64>, high: Option<u64>) {
        let len = self.records.len();
        let orders = (0..len).map(|at| self.order(at));
        assert!(
            orders.eq(self.records.iter().map(Record::order)),
            "a leaf's orders differ from those of its records"
        );
        assert!(
            self.records.is_sorted_by(|a, b| a.order() < b.order()),
            "a leaf's orders are not in order"
        );
        let within =
            |order: u64| low.is_none_or(|low| low <= order) && high.is_none_or(|high| order < high);
        assert!(
            self.records.iter().all(|record| within(record.order())),
            "an order is outside its leaf's bounds"
        );
        assert_eq!((self.low | self.high) & !below(len), 0, "a leaf has a mark without a record");
        let gapless = len == 0 || self.order(len - 1) - self.first + 1 == len as u64;
        assert_eq!(
            self.offsets.is_empty(),
            gapless,
            "a leaf must have offsets if and only if its orders have a gap"
        );
    }
}
