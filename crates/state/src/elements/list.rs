//! The elements of a list or a stream.
//!
//! Most elements are small, and an allocation for each would take several times their bytes. So
//! neighbours share a [`Run`]. Runs are immutable: a change copies one, which takes less time than
//! a search of the sequence.

use std::{borrow::Cow, ops::Range};

use bytes::Bytes;
use triomphe::ThinArc;
use xxhash_rust::xxh3::xxh3_64;

use super::{digest_of, packed::MAX_BYTES};
use crate::map::{Item, Sequence, Stretch, Sum};

/// A run accepts no further element beyond this size. Only a single large element, or the one run
/// of a small list, exceeds it. The meter counts this size, so a change needs a new feature level.
pub(crate) const MAX_RUN_BYTES: usize = 1000;
/// After a removal, two adjacent runs merge if together they have fewer bytes than this.
const MERGE_BELOW_BYTES: usize = MAX_RUN_BYTES / 2;
/// A removal of more elements leaves the freeing to the caller: see `List::remove_range`.
const MANY_ELEMENTS: usize = 1000;
/// A larger element is copied into its run byte by byte. That is slower, but needs no temporary
/// buffer of the same size.
const BUFFERED_BYTES: usize = 16 * 1024 * 1024;

/// Adjacent elements in one allocation, each after its length. In the header, `count` is 1 (one
/// run), and `items` is the number of elements.
#[derive(Clone)]
pub(super) struct Run(ThinArc<Sum, u8>);

/// An element with a run of its own. Replies and other lists share its allocation.
#[derive(Clone)]
pub(crate) struct LargeElement(Run);

impl AsRef<[u8]> for LargeElement {
    fn as_ref(&self) -> &[u8] {
        self.0.first()
    }
}

/// Elements by position. A clone is a cheap, frozen copy.
#[derive(Clone, Default)]
pub(super) struct List(Sequence<Run>);

/// Appends an element: its length as a varint, then its bytes.
pub(super) fn put(packed: &mut Vec<u8>, element: &[u8]) {
    put_length(packed, element.len());
    packed.extend_from_slice(element);
}

fn put_length(packed: &mut Vec<u8>, mut length: usize) {
    while length >= 0x80 {
        packed.push(length as u8 | 0x80);
        length >>= 7;
    }
    packed.push(length as u8);
}

/// Takes an element from the front.
pub(super) fn take<'a>(packed: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (mut length, mut shift) = (0, 0);
    loop {
        let (byte, rest) = packed.split_first()?;
        *packed = rest;
        length |= usize::from(byte & 0x7f) << shift;
        shift = (shift + 7).min(usize::BITS - 1);
        if byte & 0x80 == 0 {
            let (element, rest) = packed.split_at_checked(length)?;
            *packed = rest;
            return Some(element);
        }
    }
}

fn sum_of(element: &[u8]) -> Sum {
    let digest = digest_of(xxh3_64(element), 0);
    Sum { count: 1, items: 1, bytes: element.len() as u64, digest }
}

impl Run {
    fn new(sum: Sum, packed: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice(Sum { count: 1, ..sum }, packed))
    }

    fn of<'a>(elements: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let (mut sum, mut packed) = (Sum::default(), Vec::new());
        for element in elements {
            sum.add(sum_of(element));
            put(&mut packed, element);
        }
        (sum.items > 0).then(|| Self::new(sum, &packed))
    }

    fn packed(&self) -> &[u8] {
        &self.0.slice
    }

    fn len(&self) -> usize {
        self.sum().items
    }

    fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.packed();
        std::iter::from_fn(move || take(&mut rest))
    }

    fn first(&self) -> &[u8] {
        take(&mut self.packed()).unwrap_or_default()
    }

    /// A copy of the run with `elements` in place of those at some offsets; `None` if it would be
    /// empty.
    fn spliced(&self, offsets: Range<usize>, elements: &[impl AsRef<[u8]>]) -> Option<Self> {
        let (mut rest, mut sum) = (self.packed(), Sum { count: self.len(), ..self.sum() });
        (0..offsets.start).for_each(|_| _ = take(&mut rest));
        let before = &self.packed()[..self.packed().len() - rest.len()];
        offsets.map_while(|_| take(&mut rest)).for_each(|removed| sum.subtract(sum_of(removed)));
        let added: usize = elements.iter().map(|element| element.as_ref().len() + 5).sum();
        let mut packed = Vec::with_capacity(before.len() + added + rest.len());
        packed.extend_from_slice(before);
        for element in elements {
            put(&mut packed, element.as_ref());
            sum.add(sum_of(element.as_ref()));
        }
        packed.extend_from_slice(rest);
        (sum.items > 0).then(|| Self::new(sum, &packed))
    }

    /// The elements before a place, and the others.
    fn split(&self, at: usize) -> [Option<Self>; 2] {
        [Self::of(self.iter().take(at)), Self::of(self.iter().skip(at))]
    }

    fn has_room_for(&self, element: &[u8]) -> bool {
        self.packed().len() + element.len() < MAX_RUN_BYTES
    }
}

impl Item for Run {
    fn sum(&self) -> Sum {
        self.0.header.header
    }

    fn landmark(&self) -> Self {
        if self.len() == 1 {
            return self.clone();
        }
        Self::of([self.first()].into_iter()).unwrap_or_else(|| self.clone())
    }
}

impl List {
    /// The list of the packed elements of a record.
    pub(super) fn of_packed(packed: &[u8], sum: Sum) -> Self {
        let mut list = Self::default();
        list.0.insert(0, Run::new(sum, packed));
        list
    }

    /// All elements, packed.
    pub(super) fn packed(&self) -> Cow<'_, [u8]> {
        match self.0.get(0) {
            Some(only) if self.0.len() == 1 => only.packed().into(),
            _ => self.0.iter().map(Run::packed).collect::<Vec<_>>().concat().into(),
        }
    }

    /// Moves the run with this index to a new allocation. Returns the old run and its bytes.
    pub(super) fn reallocate(&mut self, at: usize) -> Option<(Run, usize)> {
        let old = self.0.get(at)?.clone();
        self.0.replace(at, Run::new(old.sum(), old.packed()));
        let bytes = old.packed().len();
        Some((old, bytes))
    }

    pub(super) fn len(&self) -> usize {
        self.0.sum().items
    }

    /// The totals of the list, in which `count` is the number of elements and not of runs.
    pub(super) fn sum(&self) -> Sum {
        Sum { count: self.len(), ..self.0.sum() }
    }

    pub(super) fn take_copied(&mut self) -> usize {
        self.0.take_copied()
    }

    pub(super) fn get(&self, at: usize) -> Option<&[u8]> {
        let (run, offset) = self.0.locate_element(at)?;
        self.0.get(run)?.iter().nth(offset)
    }

    /// The element at a position, if no other one can share its run.
    pub(super) fn large(&self, at: usize) -> Option<LargeElement> {
        let run = self.0.get(self.0.locate_element(at)?.0)?;
        (run.len() == 1 && run.first().len() >= MAX_RUN_BYTES).then(|| LargeElement(run.clone()))
    }

    /// Adds an element at the beginning or at the end.
    pub(super) fn push_large(&mut self, element: LargeElement, is_first: bool) {
        self.0.insert(if is_first { 0 } else { self.0.len() }, element.0);
    }

    pub(super) fn range(&self, places: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let (run, offset) = self.0.locate_element(places.start).unwrap_or((self.0.len(), 0));
        let runs = self.0.range(run..self.0.len());
        runs.flat_map(Run::iter).skip(offset).take(places.len())
    }

    /// The elements at these positions, from the last one on.
    pub(super) fn backwards(&self, places: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let end = places.end.min(self.len());
        let last = end.checked_sub(1).and_then(|last| self.0.locate_element(last));
        let (runs, after) = last.map_or((0, 0), |(run, offset)| {
            (run + 1, self.0.get(run).map_or(0, Run::len) - offset - 1)
        });
        let elements = self.0.backwards(0..runs).flat_map(|run| {
            let all: Vec<&[u8]> = run.iter().collect();
            all.into_iter().rev()
        });
        elements.skip(after).take(end.saturating_sub(places.start))
    }

    /// Inserts an element before the one at a position, or at the end.
    pub(super) fn insert(&mut self, at: usize, element: &[u8]) {
        // An element at the end of a run may join the run, also if it comes before the next one.
        let before = at.checked_sub(1).and_then(|before| self.0.locate_element(before));
        let (run, offset) = match before {
            Some((run, offset)) => (run, offset + 1),
            None => (0, 0),
        };
        let Some(present) = self.0.get(run) else {
            return self.0.insert(0, Self::run_of(element));
        };
        if present.has_room_for(element)
            && let Some(joined) = present.spliced(offset..offset, &[element])
        {
            return self.0.replace(run, joined);
        }
        // The element gets a new run. In the middle of a full run, split that run first.
        if (1..present.len()).contains(&offset)
            && let [Some(left), Some(right)] = present.split(offset)
        {
            self.0.replace(run, left);
            self.0.insert(run + 1, right);
        }
        self.0.insert(run + usize::from(offset > 0), Self::run_of(element));
    }

    fn run_of(element: &[u8]) -> Run {
        if element.len() > BUFFERED_BYTES {
            let mut head = Vec::new();
            put_length(&mut head, element.len());
            let byte = |at| if at < head.len() { head[at] } else { element[at - head.len()] };
            let bytes = (0..head.len() + element.len()).map(byte);
            return Run(ThinArc::from_header_and_iter(sum_of(element), bytes));
        }
        let mut packed = Vec::with_capacity(element.len() + 5);
        put(&mut packed, element);
        Run::new(sum_of(element), &packed)
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.splice_run(at..at + 1, &[]);
    }

    /// Replaces the elements at these positions with one copy of their run. Returns false, and does
    /// nothing, unless one run has them all and has room for the new ones.
    pub(super) fn splice_run(&mut self, places: Range<usize>, elements: &[Bytes]) -> bool {
        let Some((run, start)) = self.0.locate_element(places.start) else { return false };
        let offsets = start..start + places.len();
        let Some(present) = self.0.get(run).filter(|run| offsets.end <= run.len()) else {
            return false;
        };
        let added: usize = elements.iter().map(|element| element.len() + 2).sum();
        let removed =
            || present.iter().take(offsets.end).skip(start).map(<[u8]>::len).sum::<usize>();
        if added > 0 && present.packed().len() - removed() + added > MAX_RUN_BYTES {
            return false;
        }
        match present.spliced(offsets, elements) {
            Some(rest) => self.0.replace(run, rest),
            None => drop(self.0.remove(run)),
        }
        self.join(run);
        true
    }

    /// Joins a small run with the next one.
    fn join(&mut self, run: usize) {
        let Some((one, next)) = self.0.get(run).zip(self.0.get(run + 1)) else { return };
        if one.packed().len() + next.packed().len() < MERGE_BELOW_BYTES
            && let Some(both) = Run::of(one.iter().chain(next.iter()))
        {
            self.0.remove(run + 1);
            self.0.replace(run, both);
        }
    }

    /// Removes the elements at these positions. After a large removal, returns a copy of the old
    /// list: it keeps the elements alive, so that the caller can free them outside the state's
    /// lock.
    pub(super) fn remove_range(&mut self, places: Range<usize>) -> Option<Self> {
        if places.is_empty() || self.splice_run(places.clone(), &[]) {
            return None;
        }
        let before = (places.len() > MANY_ELEMENTS).then(|| self.clone());
        // Split at the end first, so that the two indexes below stay valid.
        self.cut(places.end);
        let (start, end) = (self.cut(places.start), self.cut(places.end));
        self.0.remove_range(start..end);
        if start > 0 {
            self.join(start - 1);
        }
        before
    }

    /// Splits a run so that one begins at the position `at`, and returns the index of that run.
    fn cut(&mut self, at: usize) -> usize {
        let Some((run, offset)) = self.0.locate_element(at) else { return self.0.len() };
        if offset == 0 {
            return run;
        }
        if let Some([Some(left), Some(right)]) = self.0.get(run).map(|run| run.split(offset)) {
            self.0.replace(run, left);
            self.0.insert(run + 1, right);
        }
        run + 1
    }

    /// The position of the first element for which `is_beginning` is false, as for a slice.
    pub(super) fn partition_point(&self, is_beginning: impl Fn(&[u8]) -> bool) -> usize {
        let runs = self.0.partition_point(|run| is_beginning(run.first()));
        let Some(last) = runs.checked_sub(1).and_then(|last| Some((last, self.0.get(last)?)))
        else {
            return 0;
        };
        self.0.elements_before(last.0) + last.1.iter().take_while(|one| is_beginning(one)).count()
    }

    /// The length of a prefix of `places` that follows the structure of the tree. If the prefix is
    /// a whole subtree, also returns its sum, which needs no visit to the elements.
    pub(super) fn part(&self, places: Range<usize>) -> (usize, Option<Sum>) {
        let Some((run, offset)) = self.0.locate_element(places.start) else { return (0, None) };
        let present = self.0.get(run).map_or(0, Run::len);
        if offset > 0 || present > places.len() {
            return ((present - offset).min(places.len()), None);
        }
        let end = self.0.locate_element(places.end).map_or(self.0.len(), |(end, _)| end);
        match self.0.part(run..end) {
            (_, Some(sum)) => (sum.items, Some(Sum { count: sum.items, ..sum })),
            (runs, None) => (self.0.range(run..run + runs).map(Run::len).sum(), None),
        }
    }

    /// This list and a later copy of it in parts, each with its address and its length. Parts with
    /// the same address have the same elements.
    pub(super) fn parts<'a>(
        &'a self,
        later: &'a Self,
    ) -> [impl Iterator<Item = (usize, usize)>; 2] {
        self.0.stretches(&later.0).map(|all| {
            all.map(|stretch| match stretch {
                Stretch::Shared(address, count) => (address, count),
                Stretch::Own(run) => (run.0.heap_ptr().addr(), run.len()),
            })
        })
    }

    /// Frees the list leaf by leaf, and calls `rest` after each leaf.
    pub(super) fn dismantle(self, rest: &mut dyn FnMut()) {
        self.0.dismantle(&mut |runs| {
            drop(runs);
            rest();
        });
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self) {
        self.0.check_invariants();
        for run in self.0.iter() {
            let mut sum = Sum::default();
            run.iter().for_each(|element| sum.add(sum_of(element)));
            assert_eq!(Sum { count: 1, ..sum }, run.sum(), "a run has a wrong sum");
            assert!(run.len() == 1 || sum.bytes <= MAX_BYTES, "a run is too long");
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Insert(usize, usize),
        Push(usize),
        Remove(usize),
        RemoveRange(usize, usize),
        Splice(usize, usize, usize),
        Freeze,
    }

    fn step() -> impl Strategy<Value = Step> {
        let length = || prop_oneof![9 => 0_usize..40, 1 => 0_usize..3000];
        prop_oneof![
            6 => (any::<usize>(), length()).prop_map(|(at, length)| Step::Insert(at, length)),
            8 => length().prop_map(Step::Push),
            5 => any::<usize>().prop_map(Step::Remove),
            1 => (any::<usize>(), any::<usize>()).prop_map(|(from, to)| Step::RemoveRange(from, to)),
            3 => (any::<usize>(), 0_usize..4, length())
                .prop_map(|(at, count, length)| Step::Splice(at, count, length)),
            1 => Just(Step::Freeze),
        ]
    }

    proptest! {
        #[test]
        fn a_list_has_its_elements_in_order(steps in prop::collection::vec(step(), 0..800)) {
            let (mut expected, mut list) = (Vec::<Vec<u8>>::new(), List::default());
            let mut frozen = Vec::new();
            for (number, step) in steps.into_iter().enumerate() {
                let element = |length: usize| {
                    let mut element = vec![b'x'; length];
                    element.extend(number.to_be_bytes());
                    element
                };
                match step {
                    Step::Insert(at, length) => {
                        let at = at % (expected.len() + 1);
                        expected.insert(at, element(length));
                        list.insert(at, &expected[at]);
                    }
                    Step::Push(length) => {
                        expected.push(element(length));
                        list.insert(list.len(), &element(length));
                    }
                    Step::Remove(at) if !expected.is_empty() => {
                        let at = at % expected.len();
                        expected.remove(at);
                        list.remove(at);
                    }
                    Step::Remove(at) => list.remove(at),
                    Step::RemoveRange(from, to) => {
                        let (from, to) = (from % (expected.len() + 1), to % (expected.len() + 1));
                        let places = from.min(to)..from.max(to);
                        expected.drain(places.clone());
                        list.remove_range(places);
                    }
                    Step::Splice(at, count, length) => {
                        let at = at % (expected.len() + 1);
                        if list.splice_run(at..at + count, &[element(length).into()]) {
                            expected.splice(at..at + count, [element(length)]);
                        }
                    }
                    Step::Freeze => frozen.push((expected.clone(), list.clone())),
                }
                prop_assert_eq!(list.len(), expected.len());
            }
            frozen.push((expected, list));
            for (expected, list) in &frozen {
                list.check_invariants();
                prop_assert!(list.range(0..list.len()).eq(expected.iter().map(|one| &one[..])));
                let (from, to) = (expected.len() / 3, expected.len() - expected.len() / 4);
                let part = || expected[from..to].iter().map(|one| &one[..]);
                prop_assert!(list.range(from..to).eq(part()));
                prop_assert!(list.backwards(from..to).eq(part().rev()));
                prop_assert_eq!(list.get(from), expected.get(from).map(|one| &one[..]));
                prop_assert_eq!(list.get(expected.len()), None);
                let mut at = from;
                while at < to {
                    let (count, sum) = list.part(at..to);
                    prop_assert!(count > 0 && at + count <= to);
                    if let Some(sum) = sum {
                        let mut all = Sum::default();
                        list.range(at..at + count).for_each(|one| all.add(sum_of(one)));
                        prop_assert_eq!(sum, all);
                    }
                    at += count;
                }
            }
        }

        #[test]
        fn a_sorted_list_finds_a_place(count in 0_u32..3000, wanted in 0_u32..3000) {
            let mut list = List::default();
            for number in 0..count {
                list.insert(list.len(), &number.to_be_bytes());
            }
            let place = list.partition_point(|one| *one < wanted.to_be_bytes()[..]);
            prop_assert_eq!(place, wanted.min(count) as usize);
        }
    }

    #[test]
    fn a_run_is_the_same_without_a_buffer() {
        let element = b"abcd".repeat(BUFFERED_BYTES / 4 + 1);
        let (run, buffered) =
            (List::run_of(&element), Run::of([&element[..]].into_iter()).unwrap());
        assert!(run.packed() == buffered.packed() && run.sum() == buffered.sum());
    }
}
