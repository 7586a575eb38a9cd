//! A double-ended iterator over the records of several maps in key order: a k-way merge.

use std::{cmp::Reverse, collections::BinaryHeap, ops::Bound};

use crate::map::{Record, RecordMap, Records};

/// A range of keys, from either end.
pub(super) enum Merged<'a> {
    One(Records<'a>),
    Many(Box<Many<'a>>),
}

/// A merge of maps that have no key in common.
pub(super) struct Many<'a> {
    maps: Vec<&'a RecordMap>,
    bounds: [Bound<Vec<u8>>; 2],
    /// Each end is built on its first use.
    front: Option<End<'a, Reverse<&'a [u8]>>>,
    back: Option<End<'a, &'a [u8]>>,
    /// The last key returned from the front, and from the back. The ends stop where they meet.
    taken: [Option<&'a [u8]>; 2],
}

/// One end of all ranges. `K` puts the next key at the top of the heap.
struct End<'a, K> {
    /// For each map: its iterator, and its next record, whose key is in the heap.
    ranges: Vec<(Records<'a>, Option<&'a Record>)>,
    /// The next key of each range, with the range's index.
    heap: BinaryHeap<(K, usize)>,
    step: fn(&mut Records<'a>) -> Option<&'a Record>,
    key: fn(&'a [u8]) -> K,
}

impl<'a, K: Ord> End<'a, K> {
    fn new(
        maps: &[&'a RecordMap],
        [start, end]: &[Bound<Vec<u8>>; 2],
        step: fn(&mut Records<'a>) -> Option<&'a Record>,
        key: fn(&'a [u8]) -> K,
    ) -> Self {
        let [start, end] = [start, end].map(|bound| bound.as_ref().map(Vec::as_slice));
        let ranges = maps.iter().map(|map| (map.range(start, end), None)).collect();
        let mut new = Self { ranges, heap: BinaryHeap::new(), step, key };
        (0..maps.len()).for_each(|at| _ = new.advance(at));
        new
    }

    /// Returns the next record of the range `at`, and puts its successor into the heap.
    fn advance(&mut self, at: usize) -> Option<&'a Record> {
        let (range, waiting) = &mut self.ranges[at];
        let next = (self.step)(range);
        self.heap.extend(next.map(|next| ((self.key)(next.key()), at)));
        std::mem::replace(waiting, next)
    }

    fn next(&mut self) -> Option<&'a Record> {
        let (_, at) = self.heap.pop()?;
        self.advance(at)
    }
}

impl<'a> Merged<'a> {
    pub(super) fn of(
        maps: impl Iterator<Item = &'a RecordMap>,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Self {
        let maps = maps.filter(|map| map.len() > 0).collect();
        let bounds = [start, end].map(|bound| bound.map(<[u8]>::to_vec));
        Self::Many(Box::new(Many { maps, bounds, front: None, back: None, taken: [None; 2] }))
    }
}

impl<'a> Iterator for Merged<'a> {
    type Item = &'a Record;

    fn next(&mut self) -> Option<&'a Record> {
        let Many { maps, bounds, front, taken, .. } = match self {
            Self::One(records) => return records.next(),
            Self::Many(many) => &mut **many,
        };
        let front = front.get_or_insert_with(|| End::new(maps, bounds, Records::next, Reverse));
        let next = front.next().filter(|next| taken[1].is_none_or(|back| next.key() < back))?;
        taken[0] = Some(next.key());
        Some(next)
    }
}

impl DoubleEndedIterator for Merged<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let Many { maps, bounds, back, taken, .. } = match self {
            Self::One(records) => return records.next_back(),
            Self::Many(many) => &mut **many,
        };
        let back =
            back.get_or_insert_with(|| End::new(maps, bounds, Records::next_back, |key| key));
        let next = back.next().filter(|next| taken[0].is_none_or(|front| next.key() > front))?;
        taken[1] = Some(next.key());
        Some(next)
    }
}
