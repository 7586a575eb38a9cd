//! Unions, intersections and differences of sets and sorted sets.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use crate::{
    admission::{Collection, quota},
    protocol::{errors::WRONG_TYPE, reply::Reply},
    service::CheckedTxn,
    state::{Score, ValueType, validate_key},
};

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

/// Combines sets; `None` is an empty set. `merge` computes a member's score. For each set that
/// contributes, it gets the score so far, and the set's index with the member's score there.
pub(crate) fn combined<'a>(
    how: Combination,
    sets: &'a [Option<Collection>],
    merge: impl Fn(Option<Score>, (usize, Score)) -> Score,
) -> Result<Vec<(&'a [u8], Score)>, Reply> {
    let elements = |set: &'a Option<Collection>| set.iter().flat_map(Collection::iter);
    let mut found = Vec::new();
    match how {
        Combination::Union => {
            let mut all: BTreeMap<&[u8], Score> = BTreeMap::new();
            for (place, set) in sets.iter().enumerate() {
                for (member, score) in elements(set) {
                    let before = all.get(member).copied();
                    all.insert(member, merge(before, (place, score)));
                }
            }
            quota::reserve(all.len() * size_of::<(&[u8], Score)>())?;
            found.extend(all);
        }
        Combination::Intersection => {
            let len = |set: &&Option<Collection>| set.as_ref().map_or(0, |set| set.len());
            let Some(smallest) = sets.iter().min_by_key(len) else { return Ok(found) };
            for (member, _) in elements(smallest) {
                let mut merged = None;
                for (place, set) in sets.iter().enumerate() {
                    quota::step(1)?;
                    let score = set.as_ref().and_then(|set| set.score(member));
                    merged = score.map(|score| merge(merged, (place, score)));
                    if merged.is_none() {
                        break;
                    }
                }
                if let Some(merged) = merged {
                    quota::push(&mut found, (member, merged))?;
                }
            }
        }
        Combination::Difference => {
            let [first, others @ ..] = sets else { return Ok(found) };
            for (member, score) in elements(first) {
                let mut is_alone = true;
                for other in others.iter().flatten() {
                    quota::step(1)?;
                    is_alone &= other.score(member).is_none();
                    if !is_alone {
                        break;
                    }
                }
                if is_alone {
                    quota::push(&mut found, (member, merge(None, (0, score))))?;
                }
            }
        }
    }
    Ok(found)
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
