//! The members of a set or a sorted set in the order of their hashes.
//!
//! All sets share that order. So they can be merged, and a set can be built from the result in one
//! pass.

use std::cmp::Ordering;

use xxhash_rust::xxh3::xxh3_64;

use super::{Element, Elements, Score};
use crate::{ValueType, map::Sequence};

/// A member of a set. Members are ordered by their hashes, and then by their names. Their scores do
/// not count.
#[derive(Clone, Copy)]
pub struct Member<'a> {
    hash: u64,
    stored: Stored<'a>,
}

#[derive(Clone, Copy)]
enum Stored<'a> {
    /// Reading it is a cache miss, which most comparisons do without.
    Tree(&'a Element),
    Packed(&'a [u8], Score),
}

impl<'a> Member<'a> {
    fn of(element: &'a Element) -> Self {
        Self { hash: element.order, stored: Stored::Tree(element) }
    }

    /// The member itself.
    #[inline]
    pub fn name(&self) -> &'a [u8] {
        match self.stored {
            Stored::Tree(element) => element.bytes(),
            Stored::Packed(name, _) => name,
        }
    }

    /// Its score, which is 0 in a set.
    #[inline]
    pub fn score(&self) -> Score {
        match self.stored {
            Stored::Tree(element) => element.score(),
            Stored::Packed(_, score) => score,
        }
    }

    /// How many bytes a comparison with another member reads at most.
    #[inline]
    pub fn compared_bytes(&self, other: &Self) -> usize {
        if self.hash == other.hash { self.name().len() } else { 0 }
    }
}

impl Ord for Member<'_> {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.hash.cmp(&other.hash).then_with(|| self.name().cmp(other.name()))
    }
}

impl PartialOrd for Member<'_> {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Member<'_> {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Member<'_> {}

/// A position among the members of a set, which only moves forward.
pub struct MemberCursor<'a> {
    tree: &'a Sequence<Element>,
    /// The rest of the present leaf. Empty only at the end of the tree.
    leaf: &'a [Element],
    /// The place in `tree` after that leaf.
    after: usize,
    /// The remaining members of a packed set, the next one last.
    packed: Vec<Member<'a>>,
}

impl<'a> MemberCursor<'a> {
    /// The member at this position; `None` at the end.
    #[inline]
    pub fn member(&self) -> Option<Member<'a>> {
        self.leaf.first().map(Member::of).or_else(|| self.packed.last().copied())
    }

    /// Moves to the next member.
    #[inline]
    pub fn advance(&mut self) {
        match self.leaf {
            [] => _ = self.packed.pop(),
            [_] => self.move_to(self.after),
            [_, rest @ ..] => self.leaf = rest,
        }
    }

    /// Moves to the first member that is not below `wanted`. That takes logarithmic time, however
    /// many members it skips.
    pub fn seek(&mut self, wanted: &Member<'a>) {
        let is_below = |element: &'a Element| Member::of(element) < *wanted;
        match self.leaf.last() {
            None => while self.packed.pop_if(|one| *one < *wanted).is_some() {},
            Some(last) if is_below(last) => {
                let (hash, name) = (wanted.hash, || wanted.name());
                let order =
                    |one: &Element| one.order.cmp(&hash).then_with(|| one.bytes().cmp(name()));
                let (Ok(place) | Err(place)) = self.tree.search(order);
                self.move_to(place);
            }
            Some(_) => {
                let skipped = self.leaf.iter().take_while(|one| is_below(one)).count();
                self.leaf = &self.leaf[skipped..];
            }
        }
    }

    fn move_to(&mut self, place: usize) {
        self.leaf = self.tree.leaf_from(place);
        self.after = place + self.leaf.len();
    }
}

impl Elements {
    /// A cursor at the first member of a set or a sorted set.
    pub fn members(&self) -> MemberCursor<'_> {
        let mut packed = Vec::new();
        if let Some(all) = &self.packed {
            let member =
                |(name, score)| Member { hash: xxh3_64(name), stored: Stored::Packed(name, score) };
            packed.reserve_exact(self.len());
            packed.extend(all.iter().map(member));
            packed.sort_unstable_by(|one, other| other.cmp(one));
        }
        let mut cursor = MemberCursor { tree: &self.items, leaf: &[], after: 0, packed };
        cursor.move_to(0);
        cursor
    }

    /// Builds the trees of a set or a sorted set. Of equal members, the last one counts. Members
    /// that come in order take linear time.
    pub(super) fn of_members<'a>(
        value_type: ValueType,
        count: usize,
        members: impl Iterator<Item = (&'a [u8], Score)>,
    ) -> Self {
        let mut all = Vec::with_capacity(count);
        all.extend(members.map(|(name, score)| Element::new(name, score)));
        let mut by_score = Vec::new();
        if value_type.has_scores() {
            by_score = all.iter().map(Element::by_score).collect();
        }
        all.sort_by(Element::compare);
        all.dedup_by(|later, kept| {
            let is_same = later.compare(kept).is_eq();
            if is_same {
                std::mem::swap(later, kept);
            }
            is_same
        });
        if all.len() < by_score.len() {
            by_score = all.iter().map(Element::by_score).collect();
        }
        by_score.sort_unstable_by(Element::compare);
        let (items, by_score) = (Sequence::of(all), Sequence::of(by_score));
        Self { items, by_score, ..Self::tree(value_type) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn members() -> impl Strategy<Value = Vec<(String, i32)>> {
        prop::collection::vec(((0..400).prop_map(|n: i32| n.to_string()), -3..3), 0..300)
    }

    /// The collection that inserts build, and the one that is built at once.
    fn both(value_type: ValueType, members: &[(String, i32)]) -> [Elements; 2] {
        let score = |at: i32| Score::new((at * i32::from(value_type.has_scores())).into()).unwrap();
        let all = || members.iter().map(|(name, at)| (name.as_bytes(), score(*at)));
        let mut inserted = Elements::new(value_type);
        all().for_each(|(name, score)| inserted.insert(name, score));
        [inserted, Elements::of_members(value_type, members.len(), all())]
    }

    fn value_type() -> impl Strategy<Value = ValueType> {
        prop::sample::select(vec![ValueType::Set, ValueType::SortedSet])
    }

    proptest! {
        #[test]
        fn building_at_once_equals_inserting(value_type in value_type(), members in members()) {
            let [inserted, built] = both(value_type, &members);
            built.check_invariants();
            prop_assert_eq!(built.summary(), inserted.summary());
            prop_assert!(built.iter().eq(inserted.iter()));
        }

        #[test]
        fn a_cursor_finds_what_a_search_finds(
            value_type in value_type(), members in members(), others in members(),
        ) {
            for (set, other) in both(value_type, &members).iter().zip(&both(value_type, &others)) {
                let (mut cursor, mut wanted, mut count) = (set.members(), other.members(), 0);
                while let Some(member) = wanted.member() {
                    cursor.seek(&member);
                    let found = cursor.member().filter(|found| *found == member);
                    prop_assert_eq!(found.map(|found| found.score()), set.score(member.name()));
                    wanted.advance();
                    count += 1;
                }
                prop_assert_eq!(count, other.len());
            }
        }
    }
}
