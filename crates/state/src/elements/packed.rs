//! The members of a small set or sorted set, in one buffer.
//!
//! A sorted set is ordered by score, and a set by the hash of each name. The members have the
//! encoding of [`pack`](super::pack), like the packed elements in a record and the run of a list.
//! Each search reads the buffer from its beginning, which at this size is as fast as a tree.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use super::{Score, digest_of, list};
use crate::{ValueType, map::Sum};

/// The most elements of a small collection. Both limits decide its counted bytes, so they are
/// replicated state: a change needs a new feature level.
pub(super) const MAX_COUNT: u64 = 128;
/// The most bytes of all elements of a small collection.
pub(super) const MAX_BYTES: u64 = 2048;

/// The members.
#[derive(Clone)]
pub(super) struct Packed {
    bytes: Vec<u8>,
    sum: Sum,
    has_scores: bool,
}

/// Takes an element from the front.
pub(super) fn take<'a>(packed: &mut &'a [u8], has_scores: bool) -> Option<(&'a [u8], Score)> {
    let mut score = Score::default();
    if has_scores {
        let (sortable, rest) = packed.split_first_chunk()?;
        (score, *packed) = (Score::from_sortable(i64::from_le_bytes(*sortable))?, rest);
    }
    Some((list::take(packed)?, score))
}

pub(super) fn sum_of(name: &[u8], score: Score) -> Sum {
    let digest = digest_of(xxh3_64(name), score.sortable());
    Sum { count: 1, items: 1, bytes: name.len() as u64, digest }
}

/// The sort key of a member. Names break ties.
pub(super) fn order(name: &[u8], score: Score, has_scores: bool) -> u64 {
    if has_scores { score.order() } else { xxh3_64(name) }
}

impl Packed {
    /// `None` for a type without members.
    pub(super) fn new(value_type: ValueType, bytes: &[u8], sum: Sum) -> Option<Self> {
        let has_scores = value_type == ValueType::SortedSet;
        (has_scores || value_type == ValueType::Set).then(|| Self {
            bytes: bytes.to_vec(),
            sum,
            has_scores,
        })
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn sum(&self) -> Sum {
        self.sum
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Score)> {
        let mut rest = self.bytes();
        std::iter::from_fn(move || take(&mut rest, self.has_scores))
    }

    pub(super) fn range(&self, places: Range<usize>) -> impl Iterator<Item = (&[u8], Score)> {
        self.iter().take(places.end).skip(places.start)
    }

    /// The place and the score of a member.
    pub(super) fn find(&self, name: &[u8]) -> Option<(usize, Score)> {
        self.iter().enumerate().find_map(|(at, (one, score))| (one == name).then_some((at, score)))
    }

    /// Whether the collection is still small with this new member.
    pub(super) fn has_room_for(&self, name: &[u8]) -> bool {
        (self.sum.count as u64) < MAX_COUNT && self.sum.bytes + name.len() as u64 <= MAX_BYTES
    }

    /// Adds a new member.
    pub(super) fn insert(&mut self, name: &[u8], score: Score) {
        let place = |name, score| (order(name, score, self.has_scores), name);
        let (new, mut rest) = (place(name, score), self.bytes());
        let mut after = rest.len();
        while take(&mut rest, self.has_scores).is_some_and(|(one, score)| place(one, score) < new) {
            after = rest.len();
        }
        // Append the member, and rotate it in front of the `after` bytes that must follow it.
        let end = self.bytes.len();
        if self.has_scores {
            self.bytes.extend_from_slice(&score.sortable().to_le_bytes());
        }
        list::put(&mut self.bytes, name);
        self.bytes[end - after..].rotate_left(after);
        self.sum.add(sum_of(name, score));
    }

    /// Removes the members at these places.
    pub(super) fn remove(&mut self, places: Range<usize>) {
        let mut rest = &self.bytes[..];
        (0..places.start).for_each(|_| _ = take(&mut rest, self.has_scores));
        let start = self.bytes.len() - rest.len();
        for (name, score) in places.map_while(|_| take(&mut rest, self.has_scores)) {
            self.sum.subtract(sum_of(name, score));
        }
        self.bytes.drain(start..self.bytes.len() - rest.len());
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::{CollectionQuery, Elements, Span, Summary, Take, Wanted};

    fn members() -> impl Strategy<Value = Vec<(Bytes, Score)>> {
        let name = prop::collection::vec(b'a'..b'd', 0..4).prop_map(Bytes::from);
        let score = (-2..3_i32).prop_map(|score| Score::new(score.into()).unwrap());
        prop::collection::vec((name, score), 1..40)
    }

    proptest! {
        #[test]
        fn both_forms_give_the_same_answers(
            value_type in prop::sample::select(vec![ValueType::Set, ValueType::SortedSet]),
            members in members(), others in members(),
            seed in any::<u64>(), count in 0..9_u64, backwards in any::<bool>(),
        ) {
            let mut packed = Elements::new(value_type);
            members.iter().for_each(|(name, score)| packed.insert(name, *score));
            let mut tree = packed.as_tree().into_owned();
            prop_assert!(packed.packed.is_some() && tree.packed.is_none());
            prop_assert_eq!(Summary::of_packed(value_type, &tree.to_packed()), Some(tree.summary()));
            let (name, score) = others[0].clone();
            let spans = [
                Span::Places(count as i64 - 4, -2),
                Span::Scores(Bound::Excluded(score), Bound::Unbounded),
                Span::Names(Bound::Unbounded, Bound::Included(name.clone())),
            ];
            let parts = spans.map(|span| Wanted::Elements { span, backwards, skip: 1, most: count });
            for wanted in parts.into_iter().chain([
                Wanted::Scores(others.into_iter().map(|(name, _)| name).collect()),
                Wanted::Rank { member: name, backwards },
                Wanted::Random { seed, count, repeats: backwards },
                Wanted::Scan { from: seed, count },
            ]) {
                let query = CollectionQuery { value_type, wanted };
                let answer = |elements| query.answer(Some(elements), usize::MAX);
                prop_assert_eq!(answer(&packed), answer(&tree), "{:?}", query);
            }
            let take = Take { from: None, count, seed, most_bytes: u64::MAX, to: None };
            prop_assert_eq!(take.apply(&mut packed), take.apply(&mut tree));
            prop_assert_eq!(packed.summary(), tree.summary());
            prop_assert_eq!(packed.to_packed(), tree.to_packed());
        }
    }

    #[test]
    fn members_out_of_order_or_repeated_are_no_packed_collection() {
        let is_valid = |members: &[(&str, i32)]| {
            let all = members
                .iter()
                .map(|(name, at)| (name.as_bytes(), Score::new((*at).into()).unwrap()));
            let packed = Elements::pack_all(ValueType::SortedSet, all);
            Summary::of_packed(ValueType::SortedSet, &packed[1..]).is_some()
        };
        assert!(is_valid(&[("b", 1), ("a", 2)]));
        assert!(!is_valid(&[("a", 2), ("b", 1)]) && !is_valid(&[("a", 1), ("a", 2)]));
        assert!(!is_valid(&[]) && Summary::of_packed(ValueType::List, &[0xff; 20]).is_none());
    }
}
