//! The writes to collections: [`Edit`] adds, changes or removes elements, and [`Take`] pops them.
//!
//! The primitives on [`Elements`] at the end of the file hide whether a collection is packed or a
//! tree. A *place* is an index from 0.

use std::{
    cmp::{Ordering, Reverse},
    ops::Range,
};

use bytes::Bytes;

use super::{
    CollectionResult, Element, Elements, Score, Span, for_reply,
    list::{LargeElement, MAX_RUN_BYTES},
    random::Random,
};
use crate::{ANY_ELEMENT_ROOM, ValueType, command::value_limit::one_large, error::Rejection};

/// What an element takes in an answer besides its bytes.
const TAKEN_BYTES: usize = 16;

/// A change of some elements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Adds members to a set (`SADD`). Returns how many are new.
    Add(Vec<Bytes>),
    /// Removes members of a set or of a sorted set. Returns how many there were.
    Remove(Vec<Bytes>),
    /// Gives members of a sorted set a score, and adds new ones. Returns how many are new, and how
    /// many have changed or are new.
    Score {
        /// The members.
        members: Vec<(Bytes, Score)>,
        /// Which of them change.
        rule: ScoreRule,
    },
    /// Adds to the score of a member, which is 0 for a new one. Returns the member with the sum, or
    /// nothing if the rule forbids the change.
    Increment {
        /// The member.
        member: Bytes,
        /// What to add.
        by: Score,
        /// Whether it changes.
        rule: ScoreRule,
    },
    /// Removes a part of a sorted set. Returns how many members there were.
    RemoveSpan(Span),
    /// Keeps only the elements of a list from one place to another, both inclusive (`LTRIM`).
    Trim(i64, i64),
    /// Adds elements to a list, one after another. Returns its length.
    Push {
        /// Where they go.
        end: End,
        /// The elements.
        elements: Vec<Bytes>,
        /// Whether to create a missing list.
        creates: bool,
    },
    /// Replaces the element at a place. Returns 1, 0 if there is no such place, and nothing if the
    /// key is missing.
    Replace {
        /// The place. Negative ones count from the end.
        at: i64,
        /// The new element.
        element: Bytes,
    },
    /// Inserts an element next to a pivot (`LINSERT`). Returns the length, -1 if the pivot is
    /// missing, and 0 if the key is missing.
    Insert {
        /// The pivot. Its first occurrence counts.
        beside: Bytes,
        /// Whether the new element comes after the pivot.
        after: bool,
        /// The new element.
        element: Bytes,
    },
    /// Removes equal elements of a list. Returns how many.
    RemoveEqual {
        /// The element.
        element: Bytes,
        /// How many to remove: the first ones, or the last ones if it is negative; 0 for all.
        count: i64,
    },
    /// Replaces a range of elements of a stream. Returns how many were removed.
    Splice {
        /// The place of the first element to replace.
        at: u64,
        /// How many elements to remove.
        removed: u64,
        /// The elements to insert instead.
        elements: Vec<Bytes>,
    },
}

/// An end of a list or of a sorted set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The first element, or the lowest score.
    First,
    /// The last element, or the highest score.
    Last,
}

/// Which members get a new score.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScoreRule {
    /// Only new ones.
    pub if_absent: bool,
    /// Only present ones.
    pub if_present: bool,
    /// Present ones only if the score rises.
    pub if_higher: bool,
    /// Present ones only if the score falls.
    pub if_lower: bool,
}

/// A pop, as in `LPOP`, `ZPOPMIN`, `SPOP` or `LMOVE`. Returns the removed elements, and the number
/// of elements before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Take {
    /// From which end. `None` for any members of a set.
    pub from: Option<End>,
    /// The most elements.
    pub count: u64,
    /// Decides which members of a set.
    pub seed: u64,
    /// The most bytes of elements. If there are more, nothing is taken.
    pub most_bytes: u64,
    /// Another list, and its end, to which the element moves.
    pub to: Option<(Bytes, End)>,
}

impl ScoreRule {
    fn allows(self, before: Option<Score>, after: Score) -> bool {
        match before {
            None => !self.if_present,
            Some(before) => {
                let is_forbidden =
                    self.if_higher && after <= before || self.if_lower && after >= before;
                !self.if_absent && !is_forbidden
            }
        }
    }
}

impl Edit {
    /// The most that the edit adds, as (elements, bytes). `before` is `None` for a missing key.
    /// With `search`, looks up which members are new; otherwise all count as new.
    pub(crate) fn growth(&self, before: Option<&Elements>, search: bool) -> (u64, u64) {
        fn total<'a>(all: impl Iterator<Item = &'a Bytes>) -> (u64, u64) {
            all.fold((0, 0), |(count, bytes), one| (count + 1, bytes + one.len() as u64))
        }
        let searched = before.filter(|_| search);
        let is_new = |name: &&Bytes| searched.is_none_or(|before| before.score(name).is_none());
        match self {
            Self::Add(members) => total(members.iter().filter(is_new)),
            Self::Score { members, rule } if !rule.if_present => {
                total(members.iter().map(|(member, _)| member).filter(is_new))
            }
            Self::Increment { member, rule, .. } if !rule.if_present => {
                total([member].into_iter().filter(is_new))
            }
            Self::Push { elements, creates, .. } if *creates || before.is_some() => {
                total(elements.iter())
            }
            Self::Replace { at, element } => {
                let replaced = before.and_then(|before| before.at(before.place(*at)?));
                let room = replaced.map_or(element.len(), <[u8]>::len);
                (0, element.len().saturating_sub(room) as u64)
            }
            Self::Insert { element, .. } if before.is_some() => (1, element.len() as u64),
            _ => (0, 0),
        }
    }

    /// Changes the elements. If it fails, they are as before.
    ///
    /// # Errors
    /// `OutOfRange` if a sum is no number.
    pub(crate) fn apply(&self, to: &mut Elements) -> Result<CollectionResult, Rejection> {
        let count = to.len();
        Ok(match self {
            Self::Add(members) => {
                members.iter().for_each(|member| to.add(member));
                CollectionResult::number(to.len() - count)
            }
            Self::Remove(members) => {
                members.iter().for_each(|member| to.remove_member(member));
                CollectionResult::number(count - to.len())
            }
            Self::Score { members, rule } => {
                let mut changed = 0;
                for (member, score) in members {
                    let changes = |before| before != Some(*score) && rule.allows(before, *score);
                    let new = |before| changes(before).then_some(*score);
                    changed += i64::from(to.change_score(member, new).is_some());
                }
                let numbers = vec![Some((to.len() - count) as i64), Some(changed)];
                CollectionResult { numbers, ..CollectionResult::default() }
            }
            Self::Increment { member, by, rule } => {
                let before = to.score(member);
                let sum = before.unwrap_or_default().plus(*by).ok_or(Rejection::OutOfRange)?;
                let is_allowed = rule.allows(before, sum);
                if is_allowed {
                    to.set_score(member, sum);
                }
                let elements = is_allowed.then(|| (member.clone(), sum)).into_iter().collect();
                CollectionResult { elements, ..CollectionResult::default() }
            }
            Self::RemoveSpan(span) => {
                let places = span.of(to, false);
                to.remove_places(places);
                CollectionResult::number(count - to.len())
            }
            Self::Trim(first, last) => {
                let places = Span::Places(*first, *last).of(to, false);
                to.remove_places(places.end..count);
                to.remove_places(0..places.start);
                CollectionResult::number(count - to.len())
            }
            Self::Push { end, elements, creates } => {
                if *creates || count > 0 {
                    elements.iter().for_each(|element| to.push(element, *end));
                }
                CollectionResult::number(to.len())
            }
            Self::Replace { at, element } => {
                let place = to.place(*at);
                if let Some(at) = place {
                    to.list.remove(at);
                    to.list.insert(at, element);
                }
                let numbers = vec![(count > 0).then_some(place.is_some().into())];
                CollectionResult { numbers, ..CollectionResult::default() }
            }
            Self::Insert { beside, after, element } => {
                let place = to.range(0..count).position(|one| one == beside);
                if let Some(at) = place {
                    to.list.insert(at + usize::from(*after), element);
                }
                let length = if place.is_none() && count > 0 { -1 } else { to.len() as i64 };
                CollectionResult { numbers: vec![Some(length)], ..CollectionResult::default() }
            }
            Self::RemoveEqual { element, count: most } => {
                to.remove_equal(element, *most);
                CollectionResult::number(count - to.len())
            }
            Self::Splice { at, removed, elements } => {
                let places = to.places_from(*at, *removed);
                let gone = places.len();
                if count > 0 {
                    to.splice(places, elements);
                }
                CollectionResult::number(gone)
            }
        })
    }

    /// The most bytes of runs that the edit copies, if it may remove elements all over the list:
    /// one run for each match. `None` for other edits.
    pub(crate) fn scattered_bytes(&self, list: &Elements) -> Option<u64> {
        let Self::RemoveEqual { element, count: count @ (..=-2 | 0 | 2..) } = self else {
            return None;
        };
        Some((list.equal_places(element, *count).count() * MAX_RUN_BYTES) as u64)
    }

    /// Whether the edit applies to values of this type.
    pub(crate) fn suits(&self, value_type: ValueType) -> bool {
        match self {
            Self::Add(_) => value_type == ValueType::Set,
            Self::Remove(_) => matches!(value_type, ValueType::Set | ValueType::SortedSet),
            Self::Score { .. } | Self::Increment { .. } | Self::RemoveSpan(_) => {
                value_type == ValueType::SortedSet
            }
            Self::Push { .. } => value_type.is_list(),
            Self::Trim(..)
            | Self::Replace { .. }
            | Self::Insert { .. }
            | Self::RemoveEqual { .. } => value_type == ValueType::List,
            Self::Splice { .. } => value_type == ValueType::Stream,
        }
    }

    /// How many elements it names.
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Add(members) | Self::Remove(members) => members.len(),
            Self::Score { members, .. } => members.len(),
            Self::Push { elements, .. } => elements.len(),
            Self::Splice { elements, .. } => elements.len().max(1),
            _ => 1,
        }
    }

    /// Whether the edit may compare every element of the list.
    pub(crate) fn is_search(&self) -> bool {
        matches!(self, Self::Insert { .. } | Self::RemoveEqual { .. })
    }

    /// The bytes of its longest element.
    pub(crate) fn longest(&self) -> usize {
        match self {
            Self::Add(elements) | Self::Push { elements, .. } | Self::Splice { elements, .. } => {
                elements.iter().map(Bytes::len).max().unwrap_or(0)
            }
            Self::Score { members, .. } => {
                members.iter().map(|(member, _)| member.len()).max().unwrap_or(0)
            }
            Self::Increment { member: one, .. }
            | Self::Replace { element: one, .. }
            | Self::Insert { element: one, .. } => one.len(),
            Self::Remove(_) | Self::RemoveSpan(_) | Self::Trim(..) | Self::RemoveEqual { .. } => 0,
        }
    }

    /// Bytes of the elements.
    pub(crate) fn payload_bytes(&self) -> usize {
        match self {
            Self::Add(elements)
            | Self::Remove(elements)
            | Self::Push { elements, .. }
            | Self::Splice { elements, .. } => elements.iter().map(Bytes::len).sum(),
            Self::Score { members, .. } => members.iter().map(|(member, _)| member.len()).sum(),
            Self::Increment { member: one, .. }
            | Self::Replace { element: one, .. }
            | Self::RemoveEqual { element: one, .. } => one.len(),
            Self::Insert { beside, element, .. } => beside.len() + element.len(),
            Self::RemoveSpan(span) => span.payload_bytes(),
            Self::Trim(..) => 0,
        }
    }
}

impl Take {
    /// Whether the caller accepts one large element on top of `most_bytes`.
    pub(crate) fn takes_any(&self) -> bool {
        self.most_bytes >= ANY_ELEMENT_ROOM as u64
    }

    /// The element to pop, if this pops a single large element of a list. `LMOVE` must share it and
    /// not copy it: each unsent reply would keep a copy that no memory limit counts.
    pub(crate) fn large_element(&self, from: &Elements) -> Option<LargeElement> {
        let at = if self.from == Some(End::Last) { from.len().checked_sub(1)? } else { 0 };
        from.list.large(at).filter(|_| self.count == 1)
    }

    /// Removes the elements, and returns them.
    ///
    /// # Errors
    /// `AnswerTooLarge` if they have too many bytes. Then nothing is removed.
    pub(crate) fn apply(&self, from: &mut Elements) -> Result<CollectionResult, Rejection> {
        let len = from.len();
        let count = usize::try_from(self.count).unwrap_or(usize::MAX).min(len);
        let too_large = Err(Rejection::AnswerTooLarge { limit: self.most_bytes });
        if count.saturating_mul(TAKEN_BYTES) as u64 > self.most_bytes {
            return too_large;
        }
        let (end, places) = self.choose(from, count);
        let taken: Vec<(&[u8], Score)> = match end {
            Some(End::First) => from.scored(0..count).collect(),
            Some(End::Last) => from.backwards(len - count..len).collect(),
            None => {
                places.iter().filter_map(|at| Some((from.at(*at)?, Score::default()))).collect()
            }
        };
        let bytes: usize = taken.iter().map(|(one, _)| one.len() + TAKEN_BYTES).sum();
        let lengths = taken.iter().map(|(one, _)| one.len());
        let large = if self.takes_any() { one_large(lengths) } else { 0 };
        if (bytes - large) as u64 > self.most_bytes {
            return too_large;
        }
        let elements = for_reply(&taken, |nth| match end {
            Some(End::First) => from.shared(nth),
            Some(End::Last) => from.shared(len - 1 - nth),
            None => from.shared(places[nth]),
        });
        from.remove_taken(count, end, &places);
        Ok(CollectionResult { elements, ..CollectionResult::number(len) })
    }

    /// Like `apply`, but does not return the elements, so they may have any size.
    pub(crate) fn discard(&self, from: &mut Elements) -> CollectionResult {
        let len = from.len();
        let count = usize::try_from(self.count).unwrap_or(usize::MAX).min(len);
        let (end, places) = self.choose(from, count);
        from.remove_taken(count, end, &places);
        CollectionResult::number(len)
    }

    /// Chooses `count` elements: the end to pop from, or for a set `None` and random places.
    fn choose(&self, from: &Elements, count: usize) -> (Option<End>, Vec<usize>) {
        match self.from.or((from.value_type != ValueType::Set).then_some(End::First)) {
            None => (None, Vec::from_iter(Random(self.seed).distinct(count, from.len()))),
            end => (end, Vec::new()),
        }
    }
}

impl Elements {
    /// Removes the elements that `Take::choose` chose.
    fn remove_taken(&mut self, count: usize, end: Option<End>, places: &[usize]) {
        match end {
            Some(End::First) => self.remove_places(0..count),
            Some(End::Last) => self.remove_places(self.len() - count..self.len()),
            None => places.iter().rev().for_each(|at| self.remove_from_set(*at)),
        }
    }

    /// A place from 0. Negative ones count from the end.
    fn place(&self, at: i64) -> Option<usize> {
        let at = if at < 0 { at.saturating_add(self.len() as i64) } else { at };
        usize::try_from(at).ok().filter(|at| *at < self.len())
    }

    /// The range of `count` places from `at` on, clamped to the length.
    fn places_from(&self, at: u64, count: u64) -> Range<usize> {
        let within =
            |place: u64| usize::try_from(place).map_or(self.len(), |at| at.min(self.len()));
        within(at)..within(at.saturating_add(count))
    }

    /// Replaces the elements of a list at neighbouring places.
    fn splice(&mut self, places: Range<usize>, elements: &[Bytes]) {
        if self.list.splice_run(places.clone(), elements) {
            return;
        }
        let start = places.start;
        self.remove_places(places);
        for (at, element) in elements.iter().enumerate() {
            self.list.insert(start + at, element);
        }
    }

    /// Adds a member to a set, unless it is there.
    pub(crate) fn add(&mut self, name: &[u8]) {
        if let Some(packed) = &mut self.packed {
            if packed.find(name).is_some() {
                return;
            }
            if packed.has_room_for(name) {
                return packed.insert(name, Score::default());
            }
            *self = self.as_tree().into_owned();
        }
        if let Err(at) = self.member(name) {
            self.items.insert(at, Element::new(name, Score::default()));
        }
    }

    /// Adds an element to a list.
    pub(crate) fn push(&mut self, element: &[u8], end: End) {
        let at = if end == End::First { 0 } else { self.len() };
        self.list.insert(at, element);
    }

    /// Pushes the element that `LMOVE` has popped. `large` is the result of
    /// [`Take::large_element`].
    pub(crate) fn push_moved(
        &mut self,
        taken: &CollectionResult,
        large: Option<LargeElement>,
        end: End,
    ) {
        match large {
            Some(large) => self.list.push_large(large, end == End::First),
            None => taken.elements.iter().for_each(|(element, _)| self.push(element, end)),
        }
    }

    /// Gives a member of a sorted set a score, and adds it if it is new.
    pub(crate) fn set_score(&mut self, name: &[u8], score: Score) {
        self.change_score(name, |_| Some(score));
    }

    /// Passes the member's current score to `choose`. If that returns a score, sets and returns it.
    fn change_score(
        &mut self,
        name: &[u8],
        choose: impl FnOnce(Option<Score>) -> Option<Score>,
    ) -> Option<Score> {
        if let Some(packed) = &mut self.packed {
            let before = packed.find(name);
            let score = choose(before.map(|(_, score)| score))?;
            before.into_iter().for_each(|(at, _)| packed.remove(at..at + 1));
            if packed.has_room_for(name) {
                packed.insert(name, score);
            } else {
                *self = self.as_tree().into_owned();
                self.put_scored(self.member(name), Element::new(name, score));
            }
            return Some(score);
        }
        let place = self.member(name);
        let before = place.ok().and_then(|at| self.items.get(at)).map(Element::score);
        let score = choose(before)?;
        self.put_scored(place, Element::new(name, score));
        Some(score)
    }

    /// Stores a member in both sequences. `place` is the result of its search in `items`: `Ok`
    /// replaces the member there, and `Err` inserts.
    pub(super) fn put_scored(&mut self, place: Result<usize, usize>, element: Element) {
        let before = place.ok().and_then(|at| self.items.get(at));
        if let Some(before) = before
            && let Ok(at) = self.rank(before.score(), before.bytes())
        {
            self.by_score.remove(at);
        }
        let (Err(at) | Ok(at)) = self.rank(element.score(), element.bytes());
        self.by_score.insert(at, element.by_score());
        match place {
            Ok(at) => self.items.replace(at, element),
            Err(at) => self.items.insert(at, element),
        }
    }

    /// Removes the member of a set at a place.
    fn remove_from_set(&mut self, at: usize) {
        match &mut self.packed {
            Some(packed) => packed.remove(at..at + 1),
            None => drop(self.items.remove(at)),
        }
    }

    /// Removes a member if it is there.
    pub(super) fn remove_member(&mut self, name: &[u8]) {
        if let Some(packed) = &mut self.packed {
            return packed.find(name).into_iter().for_each(|(at, _)| packed.remove(at..at + 1));
        }
        let Some(removed) = self.member(name).ok().and_then(|at| self.items.remove(at)) else {
            return;
        };
        self.expiring.remove(&removed);
        if self.value_type.has_scores()
            && let Ok(at) = self.rank(removed.score(), removed.bytes())
        {
            self.by_score.remove(at);
        }
    }

    /// Removes a range of places, in the order that users see. A large range goes to `cut`, to be
    /// freed later.
    fn remove_places(&mut self, places: Range<usize>) {
        if let Some(packed) = &mut self.packed {
            return packed.remove(places);
        }
        let rest = Self::tree(self.value_type);
        if self.value_type.is_list() {
            let cut = self.list.remove_range(places);
            return self.cut.extend(cut.map(|list| Self { list, ..rest }));
        }
        if self.value_type != ValueType::SortedSet {
            let cut = self.items.remove_range(places);
            return self.cut.extend(cut.map(|items| Self { items, ..rest }));
        }
        if places == (0..self.len()) {
            let cut = self.items.remove_range(places.clone());
            self.cut.extend(cut.map(|items| Self { items, ..rest.clone() }));
        } else {
            // Remove the same members from `items`, which is sorted by hash. Each access to a
            // member is a cache miss. So members are not cloned, and pointers are compared first.
            let hashed = self.by_score.range(places.clone()).map(|one| (one.hash(), one));
            let mut gone: Vec<_> = hashed.collect();
            let order = |(hash, one): &(u64, &Element), other_hash: u64, other: &Element| {
                hash.cmp(&other_hash).then_with(|| {
                    match one.shared.heap_ptr() == other.shared.heap_ptr() {
                        true => Ordering::Equal,
                        false => one.bytes().cmp(other.bytes()),
                    }
                })
            };
            gone.sort_unstable_by(|one, (hash, other)| order(one, *hash, other));
            self.items.remove_all(&gone, |one, member| order(one, member.order, member));
        }
        let cut = self.by_score.remove_range(places);
        self.cut.extend(cut.map(|items| Self { items, ..rest }));
    }

    /// The places at which a list has `element`. Examines at most `compared` elements, from the
    /// front or, if `backwards`, from the back.
    pub(super) fn places_of<'a>(
        &'a self,
        element: &'a [u8],
        backwards: bool,
        compared: usize,
    ) -> impl Iterator<Item = usize> + 'a {
        let len = self.len();
        let compared = compared.min(len);
        let places: Box<dyn Iterator<Item = (usize, &[u8])>> = if backwards {
            Box::new((0..len).rev().zip(self.list.backwards(len - compared..len)))
        } else {
            Box::new(self.list.range(0..compared).enumerate())
        };
        places.filter(move |(_, one)| *one == element).map(|(at, _)| at)
    }

    /// The places that `LREM` removes: the first `count` matches, the last ones if `count` is
    /// negative, or all if it is 0.
    fn equal_places<'a>(
        &'a self,
        element: &'a [u8],
        count: i64,
    ) -> impl Iterator<Item = usize> + 'a {
        let most = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
        self.places_of(element, count < 0, usize::MAX).take(most)
    }

    fn remove_equal(&mut self, element: &[u8], count: i64) {
        let mut places: Vec<usize> = self.equal_places(element, count).collect();
        places.sort_unstable_by_key(|at| Reverse(*at));
        places.into_iter().for_each(|at| self.list.remove(at));
    }
}
