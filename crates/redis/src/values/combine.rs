//! Unions, intersections and differences of sets and sorted sets.
//!
//! All sets have their members in one order, so they are merged, and the result has that order too.
//! An intersection or a difference skips the members that cannot matter. So a small set is cheap to
//! combine with a huge one.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, binary_heap::PeekMut},
};

use bytes::{Bytes, BytesMut};

use crate::{
    admission::{Collection, quota},
    error::Error,
    protocol::{errors::WRONG_TYPE, reply::Reply},
    service::CheckedTxn,
    state::{Member, MemberCursor, Score, ValueType, validate_key},
};

/// A move of a cursor takes as long as reading this many bytes.
const MOVE_BYTES: usize = quota::STEP_BYTES / 8;

/// How sets are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Combination {
    Union,
    Intersection,
    Difference,
}

/// The elements of a key, which must have this type unless it is missing.
pub(crate) fn elements_of(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    value_type: ValueType,
) -> Result<Option<Collection>, Reply> {
    all_elements(txn, std::slice::from_ref(key), &[value_type]).map(|mut all| all.remove(0))
}

/// The elements of several keys. A wrong type is an error even if another key is missing.
pub(crate) fn all_elements(
    txn: &mut CheckedTxn<'_>,
    keys: &[Bytes],
    types: &[ValueType],
) -> Result<Vec<Option<Collection>>, Reply> {
    let all = keys.iter().map(|key| {
        validate_key(key)?;
        match txn.elements(key)? {
            Some(elements) if !types.contains(&elements.value_type()) => {
                Err(Reply::error(WRONG_TYPE))
            }
            found => Ok(found),
        }
    });
    all.collect()
}

/// Combines sets into at most `most` members; `None` is an empty set. `merge` computes a member's
/// score. For each set that contributes, in their order, it gets the score so far, and the set's
/// index with the member's score there.
pub(crate) fn combined(
    how: Combination,
    sets: &[Option<Collection>],
    most: usize,
    merge: impl Fn(Option<Score>, (usize, Score)) -> Score,
) -> Result<Vec<(&[u8], Score)>, Reply> {
    let len = |index: &usize| sets[*index].as_ref().map_or(0, |set| set.len());
    // The set whose members are looked up in the others.
    let leading = match how {
        Combination::Union => None,
        Combination::Intersection => (0..sets.len()).min_by_key(len),
        Combination::Difference => Some(0),
    };
    let mut found = Vec::new();
    if leading.is_some_and(|leading| len(&leading) == 0) {
        return Ok(found);
    }
    let mut cursors = Cursors::of(sets)?;
    let mut heads = BinaryHeap::new();
    if how != Combination::Intersection {
        let merged = (0..sets.len()).filter(|index| Some(*index) != leading);
        heads.extend(merged.filter_map(|index| Some(Reverse((cursors.member(index)?, index)))));
    }
    while found.len() < most {
        let first = || heads.peek().map(|Reverse((member, _))| *member);
        let Some(member) = leading.map_or_else(first, |index| cursors.member(index)) else { break };
        let mut score = None;
        match how {
            Combination::Union => {
                while let Some(head) = heads.peek_mut().filter(|head| head.0.0 == member) {
                    let Reverse((same, index)) = *head;
                    score = Some(merge(score, (index, same.score())));
                    replace(head, cursors.advance(index)?);
                }
            }
            Combination::Intersection => {
                let mut has_all = true;
                for index in (0..sets.len()).filter(|index| Some(*index) != leading) {
                    has_all = cursors.seek(index, &member)? == Some(member);
                    if !has_all {
                        break;
                    }
                }
                for index in 0..if has_all { sets.len() } else { 0 } {
                    score = cursors.member(index).map(|same| merge(score, (index, same.score())));
                }
            }
            Combination::Difference => {
                while let Some(head) = heads.peek_mut().filter(|head| head.0.0 < member) {
                    let next = cursors.seek(head.0.1, &member)?;
                    replace(head, next);
                }
                let is_alone = heads.peek().is_none_or(|head| head.0.0 != member);
                score = is_alone.then(|| merge(None, (0, member.score())));
            }
        }
        if let Some(score) = score {
            cursors.count(quota::STEP_BYTES / 2 + member.name().len())?;
            quota::push(&mut found, (member.name(), score))?;
        }
        if let Some(index) = leading {
            cursors.advance(index)?;
        }
    }
    Ok(found)
}

/// Gives the lowest of the merged sets its next member, or removes it at its end.
fn replace<'a>(mut head: PeekMut<'_, Reverse<(Member<'a>, usize)>>, next: Option<Member<'a>>) {
    match next {
        Some(next) => head.0.0 = next,
        None => _ = PeekMut::pop(head),
    }
}

/// A cursor in each set. Their moves count against the request's quota.
struct Cursors<'a> {
    all: Vec<Option<MemberCursor<'a>>>,
    /// The work since the last checkpoint, which takes longer than a move.
    uncounted_bytes: usize,
}

impl<'a> Cursors<'a> {
    fn of(sets: &'a [Option<Collection>]) -> Result<Self, Reply> {
        let cursor = |set: &'a Option<Collection>| set.as_ref().map(|set| set.members());
        let all = quota::collect(sets.iter().map(cursor).map(Ok::<_, Reply>))?;
        Ok(Self { all, uncounted_bytes: 0 })
    }

    fn member(&self, index: usize) -> Option<Member<'a>> {
        self.all[index].as_ref()?.member()
    }

    fn advance(&mut self, index: usize) -> Result<Option<Member<'a>>, Error> {
        self.all[index].iter_mut().for_each(MemberCursor::advance);
        self.count(MOVE_BYTES).map(|()| self.member(index))
    }

    fn seek(&mut self, index: usize, wanted: &Member<'a>) -> Result<Option<Member<'a>>, Error> {
        self.all[index].iter_mut().for_each(|cursor| cursor.seek(wanted));
        let found = self.member(index);
        let compared = found.map_or(0, |found| found.compared_bytes(wanted));
        self.count(MOVE_BYTES + compared).map(|()| found)
    }

    fn count(&mut self, bytes: usize) -> Result<(), Error> {
        self.uncounted_bytes += bytes;
        match self.uncounted_bytes / quota::STEP_BYTES {
            ..8 => Ok(()),
            steps => quota::step(steps).map(|()| self.uncounted_bytes = 0),
        }
    }
}

/// Copies members into one buffer, which they share, for a reply with or without their scores.
pub(crate) fn share(
    members: &[(&[u8], Score)],
    has_scores: bool,
) -> Result<Vec<(Bytes, Score)>, Reply> {
    let bytes = members.iter().map(|(member, _)| member.len()).sum();
    quota::reserve(bytes + members.len() * size_of::<(Bytes, Score)>())?;
    // Without scores, the objects of the reply take the place of the copies.
    if has_scores {
        quota::expect_reply_of(ValueType::SortedSet, members.len(), bytes)?;
    }
    let mut buffer = BytesMut::with_capacity(bytes);
    members.iter().for_each(|(member, _)| buffer.extend_from_slice(member));
    let mut rest = buffer.freeze();
    Ok(members.iter().map(|(member, score)| (rest.split_to(member.len()), *score)).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::{Combination::*, *};
    use crate::{admission::WorkQuota, state::Elements, time::UnixMillis};

    /// A sorted set in which each number has itself as its score.
    fn set_of(numbers: impl IntoIterator<Item = u32>) -> Option<Collection> {
        let member = |n: u32| (n.to_be_bytes(), Score::new(n.into()).unwrap());
        let members: Vec<_> = numbers.into_iter().map(member).collect();
        let members = members.iter().map(|(name, score)| (&name[..], *score));
        let packed = Elements::pack_all(ValueType::SortedSet, members);
        Elements::unpack(&packed, UnixMillis(0)).ok().map(Collection::from)
    }

    /// Depends on the order of the sets.
    fn merge(before: Option<Score>, (index, score): (usize, Score)) -> Score {
        Score::new(7.0 * before.map_or(0.0, Score::value) + index as f64 + score.value()).unwrap()
    }

    proptest! {
        #[test]
        fn a_merge_finds_what_searches_find(
            sets in prop::collection::vec(prop::collection::vec(0..300_u32, 0..400), 1..5),
            how in prop::sample::select(vec![Union, Intersection, Difference]),
        ) {
            let sets: Vec<_> = sets.into_iter().map(set_of).collect();
            let mut expected = BTreeMap::new();
            for (name, _) in sets.iter().flatten().flat_map(Collection::iter) {
                let score = |index: usize| Some((index, sets[index].as_ref()?.score(name)?));
                let found: Vec<_> = (0..sets.len()).filter_map(score).collect();
                let belongs = match how {
                    Union => true,
                    Intersection => found.len() == sets.len(),
                    Difference => matches!(found[..], [(0, _)]),
                };
                let score = found.into_iter().fold(None, |before, one| Some(merge(before, one)));
                expected.extend(score.filter(|_| belongs).map(|score| (name, score)));
            }
            let mut found = combined(how, &sets, usize::MAX, merge).unwrap();
            prop_assert_eq!(&combined(how, &sets, 3, merge).unwrap(), &found[..found.len().min(3)]);
            found.sort_unstable();
            prop_assert_eq!(found, Vec::from_iter(expected));
        }
    }

    #[test]
    fn a_small_set_is_short_work_beside_a_large_one() {
        let (small, large) = (set_of((0..10).map(|n| n * 20_000)), set_of(0..100_000));
        for (how, sets, most, count) in [
            (Intersection, [&small, &large], usize::MAX, 5),
            (Intersection, [&large, &small], usize::MAX, 5),
            (Difference, [&small, &large], usize::MAX, 5),
            (Intersection, [&large, &large], 7, 7),
        ] {
            let sets = sets.map(Clone::clone);
            let found = WorkQuota::default().run(|| combined(how, &sets, most, merge));
            assert_eq!(found.unwrap().unwrap().len(), count, "{how:?}");
        }
        let sets = [large.clone(), large];
        assert!(WorkQuota::default().run(|| combined(Difference, &sets, 7, merge)).is_err());
    }
}
