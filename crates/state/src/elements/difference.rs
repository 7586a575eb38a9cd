//! The edits that turn an earlier copy of a collection into a later one. While a keyspace moves,
//! the source shard sends these edits instead of the whole collection.
//!
//! Both copies are copy-on-write trees, so the comparison skips the nodes that they share.

use std::{cmp::Ordering::Equal, collections::BTreeMap, iter::successors, ops::Range};

use bytes::Bytes;

use super::{Element, Elements, Score, hash};
use crate::{
    ValueType,
    map::{Stretch, pairs},
};

/// One edit of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ElementEdit {
    /// Adds a member or a field, or replaces it.
    Put(Bytes, Score),
    /// Removes the member or the field with this name.
    Remove(Bytes),
    /// Inserts an element into a list at this index.
    Insert(u64, Bytes),
    /// Removes elements from a list: the index of the first one, and their number.
    Cut(u64, u64),
}

impl ElementEdit {
    /// The element or the name in it.
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Put(bytes, _) | Self::Remove(bytes) | Self::Insert(_, bytes) => bytes,
            Self::Cut(..) => b"",
        }
    }
}

/// Elements that two copies of a list share, with the index of the first one in each.
#[derive(Clone, Copy)]
struct CommonPart {
    old: usize,
    new: usize,
    count: usize,
}

/// Chooses the common parts that can stay: the subsequence with the most elements whose order is
/// the same in both copies (the heaviest increasing subsequence). Parts can change their order,
/// because `LMOVE` takes a large element to the other end without a copy.
fn in_order(parts: &[CommonPart]) -> Vec<CommonPart> {
    // The end of a subsequence in the old list -> (its number of elements, the index of its last
    // part). The numbers rise with the keys.
    let mut best = BTreeMap::<usize, (usize, usize)>::new();
    let mut previous = Vec::with_capacity(parts.len());
    for (index, part) in parts.iter().enumerate() {
        let until = |end| best.range(..=end).next_back().map(|(_, found)| *found);
        let (before, end) = (until(part.old), part.old + part.count);
        previous.push(before.map(|(_, last)| last));
        let elements = before.map_or(0, |(elements, _)| elements) + part.count;
        if until(end).is_some_and(|(others, _)| others >= elements) {
            continue;
        }
        while let Some((&later, _)) = best.range(end..).next().filter(|(_, one)| one.0 <= elements)
        {
            best.remove(&later);
        }
        best.insert(end, (elements, index));
    }
    let last = best.values().next_back().map(|(_, last)| *last);
    let mut chosen: Vec<_> = successors(last, |at| previous[*at]).map(|at| parts[at]).collect();
    chosen.reverse();
    chosen
}

impl Elements {
    /// Calls `take` with each edit that turns `old` into `self`. Both have the same type. The edits
    /// shift the deadlines of fields by `later_ms`.
    pub(crate) fn edits_since<E>(
        &self,
        old: &Self,
        later_ms: i64,
        take: &mut impl FnMut(ElementEdit) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.value_type.is_list() {
            return self.edits_of_list(old, take);
        }
        let is_hash = self.value_type == ValueType::LargeHash;
        let order = if is_hash { hash::by_name } else { Element::compare };
        let (old, new) = (old.as_tree(), self.as_tree());
        let [old, new] = old.items.stretches(&new.items).map(|all| all.filter_map(Stretch::own));
        // Most elements of a changed leaf are the same. Comparing pointers avoids cache misses.
        let is = |old: &Element, new: &Element| old.shared.heap_ptr() == new.shared.heap_ptr();
        let order = |old: &&_, new: &&_| if is(old, new) { Equal } else { order(old, new) };
        for pair in pairs(old, new, order) {
            match pair {
                (Some(old), Some(new)) if is(old, new) => {}
                (Some(old), Some(new))
                    if (old.score(), old.deadline_apart(), old.bytes())
                        == (new.score(), new.deadline_apart(), new.bytes()) => {}
                (_, Some(new)) => {
                    let bytes = self.whole(new.bytes(), later_ms);
                    take(ElementEdit::Put(bytes.into_owned().into(), new.score()))?;
                }
                (Some(old), None) => {
                    let name = if is_hash { hash::name(old.bytes()) } else { old.bytes() };
                    take(ElementEdit::Remove(Bytes::copy_from_slice(name)))?;
                }
                (None, None) => {}
            }
        }
        Ok(())
    }

    /// Finds the parts that both lists share by their addresses, and replaces the ranges between
    /// them.
    fn edits_of_list<E>(
        &self,
        old: &Self,
        take: &mut impl FnMut(ElementEdit) -> Result<(), E>,
    ) -> Result<(), E> {
        let [old_parts, new_parts] = old.list.parts(&self.list);
        let (mut places, mut end) = (BTreeMap::new(), 0);
        for (address, count) in old_parts {
            places.insert(address, end);
            end += count;
        }
        let (mut common, mut at) = (Vec::new(), 0);
        for (address, count) in new_parts {
            common.extend(places.get(&address).map(|&old| CommonPart { old, new: at, count }));
            at += count;
        }
        // The copy has the new elements before `done`, and then the old ones from `kept` on.
        let (mut done, mut kept) = (0, 0);
        let mut replace = |old: Range<usize>, new: Range<usize>| {
            if !old.is_empty() {
                take(ElementEdit::Cut(new.start as u64, old.len() as u64))?;
            }
            let mut elements = new.clone().zip(self.range(new));
            elements.try_for_each(|(at, element)| {
                take(ElementEdit::Insert(at as u64, Bytes::copy_from_slice(element)))
            })
        };
        for CommonPart { old, new, count } in in_order(&common) {
            replace(kept..old, done..new)?;
            (kept, done) = (old + count, new + count);
        }
        replace(kept..end, done..at)
    }

    /// Applies an edit. An edit for another type of collection has no effect.
    pub(crate) fn apply_edit(&mut self, edit: &ElementEdit) {
        let len = self.len();
        let place = |at: u64| usize::try_from(at).map_or(len, |at| at.min(len));
        match (edit, self.value_type.is_list()) {
            (ElementEdit::Put(element, score), false) => self.insert(element, *score),
            (ElementEdit::Remove(name), false) => self.remove_member(name),
            (ElementEdit::Insert(at, element), true) => self.list.insert(place(*at), element),
            (ElementEdit::Cut(at, count), true) => {
                let places = place(*at)..place(at.saturating_add(*count));
                drop(self.list.remove_range(places));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{End, Take};

    proptest! {
        #[test]
        fn a_rotation_of_large_elements_sends_only_those_that_moved(
            len in 1_usize..200,
            moves in prop::collection::vec(any::<[bool; 2]>(), 0..12),
        ) {
            let mut old = Elements::new(ValueType::List);
            (0..len).for_each(|number| old.push(format!("{number:2000}").as_bytes(), End::Last));
            let mut new = old.clone();
            for ends in &moves {
                let [from, to] = ends.map(|is_first| if is_first { End::First } else { End::Last });
                let take =
                    Take { from: Some(from), count: 1, seed: 0, most_bytes: u64::MAX, to: None };
                let large = take.large_element(&new);
                prop_assert!(large.is_some());
                let taken = take.apply(&mut new).unwrap();
                new.push_moved(&taken, large, to);
            }
            new.list.check_invariants();
            let (mut copy, mut sent) = (old.clone(), 0);
            let mut apply = |edit| {
                sent += usize::from(matches!(edit, ElementEdit::Insert(..)));
                copy.apply_edit(&edit);
                Ok::<_, ()>(())
            };
            new.edits_since(&old, 0, &mut apply).unwrap();
            prop_assert!(copy.range(0..copy.len()).eq(new.range(0..len)));
            prop_assert!(sent <= moves.len(), "{sent} elements are sent");
        }
    }
}
