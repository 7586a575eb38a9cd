//! Reads of collections: a [`CollectionQuery`], its cost and its answer.
//!
//! A node answers most reads from a frozen copy, outside the state's lock. In a transaction, apply
//! answers them. A *place* is an index from 0: a list index, or a rank in a sorted set.

use std::{
    cmp::Ordering,
    collections::BTreeMap,
    ops::{Bound, Range},
};

use bytes::Bytes;

use super::{Element, Elements, SHARED_BYTES, Score, for_reply, random::Random};
use crate::{
    Fields, MAX_TXN_ANSWER_BYTES, METERED_LEVEL, ValueType, command::value_limit,
    elements::fields::find, error::Rejection, time::UnixMillis,
};

/// What an element of an answer costs besides its bytes.
const ANSWERED_BYTES: usize = 64;
/// The most bytes of a number in an encoded answer: a flag and a varint.
const NUMBER_BYTES: usize = 11;

/// A part of a list or of a sorted set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Span {
    /// From one place to another, both inclusive. Negative places count from the end: the last one
    /// is -1.
    Places(i64, i64),
    /// The members of a sorted set between two scores.
    Scores(Bound<Score>, Bound<Score>),
    /// The members of a sorted set between two names (`BYLEX`). All must have the same score.
    Names(Bound<Bytes>, Bound<Bytes>),
}

impl Span {
    /// All elements.
    pub const ALL: Self = Self::Places(0, -1);

    /// The places of the span, from 0. If it is read backwards, places count from the end.
    pub(super) fn of(&self, elements: &Elements, backwards: bool) -> Range<usize> {
        let len = elements.len();
        let places = match self {
            Self::Places(first, last) => {
                let place = |at: i64| if at < 0 { at.saturating_add(len as i64) } else { at };
                let (first, last) =
                    (place(*first).max(0) as usize, place(*last).max(-1).saturating_add(1));
                let (first, end) = (first.min(len), (last as usize).min(len));
                if backwards { len - end..len - first } else { first..end }
            }
            Self::Scores(low, high) => {
                between(elements, low, high, |_, score, bound| score.cmp(bound))
            }
            Self::Names(low, high) => {
                // With other scores, the members are not in the order of their names. The result
                // must not depend on the shape of the tree, so only the lowest score counts.
                let lowest = elements.iter().next().map_or(Score::default(), |(_, score)| score);
                between(elements, low, high, |name, score, bound| {
                    (score, name).cmp(&(lowest, bound))
                })
            }
        };
        places.start.min(places.end)..places.end
    }
}

/// The places of the members between two bounds. `order` compares a member with a bound.
fn between<T>(
    elements: &Elements,
    low: &Bound<T>,
    high: &Bound<T>,
    order: impl Fn(&[u8], Score, &T) -> Ordering,
) -> Range<usize> {
    let below = |bound| elements.count_members(|name, score| order(name, score, bound).is_lt());
    let up_to = |bound| elements.count_members(|name, score| order(name, score, bound).is_le());
    let start = match low {
        Bound::Unbounded => 0,
        Bound::Included(low) => below(low),
        Bound::Excluded(low) => up_to(low),
    };
    let end = match high {
        Bound::Unbounded => elements.len(),
        Bound::Included(high) => up_to(high),
        Bound::Excluded(high) => below(high),
    };
    start..end
}

/// A read of a collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CollectionQuery {
    /// The type that the key must have, unless it is missing.
    pub value_type: ValueType,
    /// What to return.
    pub wanted: Wanted,
}

/// What a read returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    /// How many elements a part has.
    Count(Span),
    /// The elements of a part.
    Elements {
        /// The part.
        span: Span,
        /// Whether the last element comes first.
        backwards: bool,
        /// How many elements to leave out.
        skip: u64,
        /// The most elements to return.
        most: u64,
    },
    /// For each member, its score in sortable form, or `None` if it is missing. In a set, all
    /// scores are 0.
    Scores(Vec<Bytes>),
    /// The given members that the set contains.
    Members(Vec<Bytes>),
    /// The values of these fields. `numbers` has 1 or `None` for each field, and `elements` has the
    /// values of the existing fields. All other reads of a hash return whole fields, packed.
    Fields(Vec<Bytes>),
    /// When each of these fields expires: `None` for a missing field, and -1 for one without a TTL.
    Deadlines(Vec<Bytes>),
    /// The place of a member in the order of the scores, and its score.
    Rank {
        /// The member.
        member: Bytes,
        /// Whether to count from the highest score.
        backwards: bool,
    },
    /// The places at which a list has an element (`LPOS`).
    Find {
        /// The element.
        element: Bytes,
        /// Begin with this match. -1 is the last one, and the search then goes backwards.
        from: i64,
        /// The most places to return.
        most: u64,
        /// The most elements to compare.
        compared: u64,
    },
    /// Random elements.
    Random {
        /// Decides which ones.
        seed: u64,
        /// How many.
        count: u64,
        /// Whether an element may be chosen several times.
        repeats: bool,
    },
    /// One page of a scan, in the order of the members' hashes. The first number of the result is
    /// the next cursor, or 0 at the end.
    Scan {
        /// The cursor from the previous page; 0 to begin.
        from: u64,
        /// About how many.
        count: u64,
    },
}

/// The result of a read or a write of a collection. Each operation defines what its numbers mean.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CollectionResult {
    /// Counts, places, or the sortable form of scores.
    pub numbers: Vec<Option<i64>>,
    /// Elements with their scores.
    pub elements: Vec<(Bytes, Score)>,
}

impl CollectionResult {
    pub(crate) fn number(number: usize) -> Self {
        Self { numbers: vec![Some(number as i64)], ..Self::default() }
    }

    /// The first number.
    pub fn first(&self) -> Option<i64> {
        self.numbers.first().copied().flatten()
    }

    /// The bytes of the elements and numbers.
    pub fn value_bytes(&self) -> usize {
        let elements = self.elements.iter().map(|(element, _)| element.len());
        elements.sum::<usize>() + self.numbers.len() * size_of::<i64>()
    }

    /// Returns the result, or `AnswerTooLarge` if it takes more than `most_bytes` of memory.
    fn check_size(self, most_bytes: usize) -> Result<Self, Rejection> {
        let lengths = self.elements.iter().map(|(element, _)| element.len());
        check_elements(lengths, self.numbers.len() * size_of::<i64>(), most_bytes)?;
        Ok(self)
    }

    /// What the elements and numbers take in memory.
    pub fn memory_bytes(&self) -> usize {
        self.value_bytes() + size_of_val(&self.elements[..])
    }
}

/// The estimate of [`CollectionQuery::cost`].
#[derive(Debug, Clone, Copy, Default)]
pub struct QueryCost {
    /// How many elements the answer visits.
    pub steps: usize,
    /// About how many bytes the answer takes until it is sent.
    pub bytes: usize,
}

impl QueryCost {
    /// Whether an answer within `most_bytes` is possible. Only the number of elements can rule that
    /// out, because `bytes` assumes that they have the average size.
    pub fn may_fit(self, most_bytes: usize) -> bool {
        self.steps.saturating_mul(ANSWERED_BYTES) <= most_bytes
    }
}

impl CollectionQuery {
    /// Whether the type supports this read.
    pub fn is_valid(&self) -> bool {
        let (is_list, is_sorted) =
            (self.value_type.is_list(), self.value_type == ValueType::SortedSet);
        if self.value_type == ValueType::Hash {
            return match &self.wanted {
                Wanted::Count(span) => *span == Span::ALL,
                Wanted::Elements { span, backwards, skip, most } => {
                    *span == Span::ALL && !backwards && *skip == 0 && *most == u64::MAX
                }
                wanted => matches!(
                    wanted,
                    Wanted::Fields(_)
                        | Wanted::Deadlines(_)
                        | Wanted::Random { .. }
                        | Wanted::Scan { .. }
                ),
            };
        }
        match &self.wanted {
            Wanted::Count(span) | Wanted::Elements { span, .. } => {
                is_sorted || matches!(span, Span::Places(..))
            }
            Wanted::Rank { .. } => is_sorted,
            Wanted::Find { .. } => is_list,
            Wanted::Fields(_) | Wanted::Deadlines(_) => false,
            Wanted::Scores(_)
            | Wanted::Members(_)
            | Wanted::Random { .. }
            | Wanted::Scan { .. } => !is_list,
        }
    }

    /// Estimates the work and the memory of the answer.
    pub fn cost(&self, elements: &Elements) -> QueryCost {
        let len = elements.len();
        let most = |count: &u64| usize::try_from(*count).unwrap_or(usize::MAX);
        let (steps, answered) = match &self.wanted {
            Wanted::Elements { span, backwards, skip, most: count } => {
                let left = span.of(elements, *backwards).len().saturating_sub(most(skip));
                (left.min(most(count)), left.min(most(count)))
            }
            Wanted::Random { count, repeats: true, .. } if len > 0 => (most(count), most(count)),
            Wanted::Scan { from: 0, .. } if is_scanned_whole(elements) => (len, len),
            Wanted::Random { count, .. } | Wanted::Scan { count, .. } => {
                (len.min(most(count)), len.min(most(count)))
            }
            // Comparing is much faster than answering.
            Wanted::Find { compared, most: count, .. } => {
                (len.min(most(compared)) / 8, len.min(most(count)))
            }
            Wanted::Scores(names)
            | Wanted::Members(names)
            | Wanted::Fields(names)
            | Wanted::Deadlines(names) => (names.len(), names.len()),
            Wanted::Count(_) | Wanted::Rank { .. } => (1, 1),
        };
        QueryCost { steps, bytes: elements.answer_bytes(answered) }
    }

    /// The answer. A missing key has no elements.
    ///
    /// # Errors
    /// `WrongType`, or `AnswerTooLarge` if the answer would take more than `most_bytes` of memory.
    pub fn answer(
        &self,
        elements: Option<&Elements>,
        most_bytes: usize,
    ) -> Result<CollectionResult, Rejection> {
        self.answer_at(METERED_LEVEL, elements, most_bytes)
    }

    /// Like `answer`, within a log entry, whose result depends on the feature level.
    pub(crate) fn answer_at(
        &self,
        feature_level: u32,
        elements: Option<&Elements>,
        most_bytes: usize,
    ) -> Result<CollectionResult, Rejection> {
        let none = Elements::new(self.value_type);
        let elements = elements.unwrap_or(&none);
        if elements.value_type.seen() != self.value_type || !self.is_valid() {
            return Err(Rejection::WrongType);
        }
        let len = elements.len();
        let fits = |count: usize| check(count.saturating_mul(ANSWERED_BYTES), most_bytes);
        // A large field stores its deadline apart from its bytes. No reply needs that deadline, but
        // below `METERED_LEVEL` it is appended, because the outcomes of release 0.5 have it.
        let whole_of = (feature_level < METERED_LEVEL).then_some(elements);
        let result = match &self.wanted {
            Wanted::Count(span) => CollectionResult::number(span.of(elements, false).len()),
            Wanted::Elements { span, backwards, skip, most } => {
                let Range { start, end } = span.of(elements, *backwards);
                let skipped = usize::try_from(*skip).unwrap_or(usize::MAX).min(end - start);
                let count = usize::try_from(*most).unwrap_or(usize::MAX).min(end - start - skipped);
                fits(count)?;
                let found: Vec<_> = if *backwards {
                    elements.backwards(end - skipped - count..end - skipped).collect()
                } else {
                    elements.scored(start + skipped..start + skipped + count).collect()
                };
                let place = |nth| if *backwards { end - 1 - nth } else { start + nth };
                elements_of(&found, whole_of, most_bytes, |nth| {
                    elements.shared(place(skipped + nth))
                })?
            }
            Wanted::Scores(members) => {
                let score = |member: &Bytes| elements.score(member).map(Score::sortable);
                CollectionResult {
                    numbers: members.iter().map(score).collect(),
                    ..CollectionResult::default()
                }
            }
            Wanted::Members(members) => {
                let found = |member: &Bytes| Some((member.clone(), elements.score(member)?));
                CollectionResult {
                    elements: members.iter().filter_map(found).collect(),
                    ..CollectionResult::default()
                }
            }
            Wanted::Rank { member, backwards } => {
                let score = elements.score(member);
                let rank = score.and_then(|score| elements.place_of(member, score));
                let rank = rank.map(|rank| if *backwards { len - 1 - rank } else { rank } as i64);
                let elements = score.map(|score| (member.clone(), score)).into_iter().collect();
                CollectionResult { numbers: vec![rank], elements }
            }
            Wanted::Find { element, from, most, compared } => {
                let compared = usize::try_from(*compared).unwrap_or(usize::MAX);
                let most = usize::try_from(*most).unwrap_or(usize::MAX);
                let skip = from.unsigned_abs().saturating_sub(1) as usize;
                let places = elements.places_of(element, *from < 0, compared);
                let found: Vec<usize> = places.skip(skip).take(most).collect();
                fits(found.len())?;
                let numbers = found.into_iter().map(|at| Some(at as i64)).collect();
                CollectionResult { numbers, ..CollectionResult::default() }
            }
            Wanted::Fields(names) => {
                let stored = |name: &Bytes| elements.shared_member(elements.member(name).ok()?);
                let own = |name: &Bytes, value: &[u8]| {
                    let field = (value.len() >= SHARED_BYTES).then(|| stored(name)).flatten();
                    field.map_or_else(|| Bytes::copy_from_slice(value), |all| all.slice_ref(value))
                };
                fields(names, most_bytes, |name| elements.field(name), own)?
            }
            Wanted::Deadlines(names) => deadlines(names, |name| elements.field_deadline(name)),
            Wanted::Random { seed, count, repeats } => {
                let count = usize::try_from(*count).unwrap_or(usize::MAX);
                let count = if *repeats && len > 0 { count } else { count.min(len) };
                fits(count)?;
                let places = Random(*seed).places(count, *repeats, len);
                let mut found = Vec::with_capacity(places.len());
                found.extend(places.iter().filter_map(|&at| elements.scored(at..at + 1).next()));
                elements_of(&found, whole_of, most_bytes, |nth| elements.shared(places[nth]))?
            }
            Wanted::Scan { from, count } => {
                let is_whole =
                    *from == 0 && feature_level >= WHOLE_SCAN_LEVEL && is_scanned_whole(elements);
                let count = if is_whole { len as u64 } else { *count };
                let elements = elements.as_tree();
                let members = &elements.items;
                let hash_of = |one: &Element| one.scanned_hash(elements.value_type);
                let hash = |at: usize| members.get(at).map(hash_of);
                let start = members.partition_point(|one| hash_of(one) < *from);
                let count = usize::try_from(count).unwrap_or(usize::MAX).max(1);
                let mut end = start.saturating_add(count).min(len);
                // Members with the same hash belong to the same answer.
                while end > start && end < len && hash(end) == hash(end - 1) {
                    end += 1;
                }
                fits(end - start)?;
                let found: Vec<_> = elements.scanned(start..end).collect();
                let found = elements_of(&found, whole_of, most_bytes, |nth| {
                    elements.shared_member(start + nth)
                })?;
                CollectionResult { numbers: vec![Some(hash(end).unwrap_or(0) as i64)], ..found }
            }
        };
        result.check_size(most_bytes)
    }

    /// Answers the query for a hash that is packed into one value, whose memory the answer shares.
    /// A scan returns the whole hash.
    ///
    /// # Errors
    /// As [`Self::answer`].
    pub fn answer_packed(
        &self,
        hash: &Bytes,
        most_bytes: usize,
    ) -> Result<CollectionResult, Rejection> {
        if self.value_type != ValueType::Hash || !self.is_valid() {
            return Err(Rejection::WrongType);
        }
        let whole =
            || Fields::new(hash).map(|field| (hash.slice_ref(field.packed()), Score::default()));
        let result = match &self.wanted {
            Wanted::Fields(names) => {
                // A few fields are found faster without an index.
                let all = Fields::new(hash).take(if names.len() > 8 { usize::MAX } else { 0 });
                let index: BTreeMap<_, _> = all.map(|field| (field.name, field.value)).collect();
                let value = |name: &Bytes| match names.len() {
                    0..=8 => find(hash, name),
                    _ => index.get(&name[..]).copied(),
                };
                fields(names, most_bytes, value, |_, value| hash.slice_ref(value))?
            }
            Wanted::Deadlines(names) => deadlines(names, |name| find(hash, name).map(|_| None)),
            Wanted::Count(_) => CollectionResult::number(Fields::new(hash).count()),
            Wanted::Random { seed, count, repeats } => {
                let all: Vec<_> = whole().collect();
                let count = usize::try_from(*count).unwrap_or(usize::MAX);
                // They share the memory of the hash, so only their number counts.
                if *repeats {
                    let most_bytes = most_bytes.min(MAX_TXN_ANSWER_BYTES);
                    check(count.saturating_mul(ANSWERED_BYTES), most_bytes)?;
                }
                let places = Random(*seed).places(count, *repeats, all.len());
                let elements = places.into_iter().filter_map(|at| all.get(at).cloned()).collect();
                CollectionResult { elements, ..CollectionResult::default() }
            }
            Wanted::Scan { .. } => {
                CollectionResult { elements: whole().collect(), ..CollectionResult::number(0) }
            }
            _ => CollectionResult { elements: whole().collect(), ..CollectionResult::default() },
        };
        result.check_size(most_bytes)
    }

    /// Bytes of the names in the read.
    pub(crate) fn payload_bytes(&self) -> usize {
        match &self.wanted {
            Wanted::Scores(members)
            | Wanted::Members(members)
            | Wanted::Fields(members)
            | Wanted::Deadlines(members) => members.iter().map(Bytes::len).sum(),
            Wanted::Rank { member, .. } | Wanted::Find { element: member, .. } => member.len(),
            Wanted::Count(span) | Wanted::Elements { span, .. } => span.payload_bytes(),
            Wanted::Random { .. } | Wanted::Scan { .. } => 0,
        }
    }

    /// The most bytes of elements that the answer has, if the caller sets no lower limit.
    pub fn answer_limit(&self) -> usize {
        match &self.wanted {
            Wanted::Elements { .. }
            | Wanted::Random { .. }
            | Wanted::Scan { .. }
            | Wanted::Fields(_) => MAX_TXN_ANSWER_BYTES,
            Wanted::Count(_) => 0,
            Wanted::Rank { member, .. } => member.len() + NUMBER_BYTES,
            Wanted::Members(_) => self.payload_bytes().min(MAX_TXN_ANSWER_BYTES),
            Wanted::Scores(members) | Wanted::Deadlines(members) => members.len() * NUMBER_BYTES,
            Wanted::Find { most, .. } => {
                let most = usize::try_from(*most).unwrap_or(usize::MAX);
                most.saturating_mul(NUMBER_BYTES).min(MAX_TXN_ANSWER_BYTES)
            }
        }
    }
}

/// From this feature level on, the first step of a scan returns a small collection whole.
const WHOLE_SCAN_LEVEL: u32 = 5;

/// Whether Redis might pack these elements, and would then ignore the count of a scan. This is
/// replicated state: a change needs a new feature level.
fn is_scanned_whole(elements: &Elements) -> bool {
    let summary = elements.summary();
    summary.count <= 512 && summary.counted <= 96 * 1024
}

impl Span {
    /// How many of these elements it has.
    pub(crate) fn len_in(&self, elements: &Elements) -> usize {
        self.of(elements, false).len()
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        let bytes = |bound: &Bound<Bytes>| match bound {
            Bound::Included(name) | Bound::Excluded(name) => name.len(),
            Bound::Unbounded => 0,
        };
        match self {
            Self::Names(low, high) => bytes(low) + bytes(high),
            Self::Places(..) | Self::Scores(..) => 0,
        }
    }
}

/// Refuses an answer of more than `most_bytes`.
fn check(bytes: usize, most_bytes: usize) -> Result<(), Rejection> {
    if bytes > most_bytes {
        return Err(Rejection::AnswerTooLarge { limit: most_bytes as u64 });
    }
    Ok(())
}

/// Like `check`, for elements of these lengths and `besides` more bytes. If `most_bytes` is at
/// least the limit of a transaction, one large element does not count.
fn check_elements(
    lengths: impl Iterator<Item = usize> + Clone,
    besides: usize,
    most_bytes: usize,
) -> Result<(), Rejection> {
    let bytes = besides + lengths.clone().map(|one| one + ANSWERED_BYTES).sum::<usize>();
    let has_room = bytes > most_bytes && most_bytes >= MAX_TXN_ANSWER_BYTES;
    check(bytes - if has_room { value_limit::one_large(lengths) } else { 0 }, most_bytes)
}

/// The values of some fields, and which of them exist. Checks the size before it copies anything: a
/// read may name the same field many times.
fn fields<'a>(
    names: &[Bytes],
    most_bytes: usize,
    find: impl Fn(&Bytes) -> Option<&'a [u8]>,
    own: impl Fn(&Bytes, &'a [u8]) -> Bytes,
) -> Result<CollectionResult, Rejection> {
    let found: Vec<_> = names.iter().map(find).collect();
    check_elements(found.iter().flatten().map(|value| value.len()), 0, most_bytes)?;
    let numbers = found.iter().map(|value| value.map(|_| 1)).collect();
    let elements = names
        .iter()
        .zip(found)
        .filter_map(|(name, value)| Some((own(name, value?), Score::default())));
    Ok(CollectionResult { elements: elements.collect(), numbers })
}

/// When some fields expire, as [`Wanted::Deadlines`] returns it.
fn deadlines(
    names: &[Bytes],
    find: impl Fn(&[u8]) -> Option<Option<UnixMillis>>,
) -> CollectionResult {
    let number = |name: &Bytes| find(name).map(|deadline| deadline.map_or(-1, |at| at.0));
    CollectionResult { numbers: names.iter().map(number).collect(), ..CollectionResult::default() }
}

/// Builds a result from the found elements. Checks the size before it copies anything, because an
/// element may repeat. `stored` returns the allocation of the nth element, for sharing. With
/// `whole_of`, large fields get their deadlines from that collection.
fn elements_of(
    found: &[(&[u8], Score)],
    whole_of: Option<&Elements>,
    most_bytes: usize,
    stored: impl Fn(usize) -> Option<Bytes>,
) -> Result<CollectionResult, Rejection> {
    let length = |one: &[u8]| whole_of.map_or(one.len(), |all| all.whole_len(one));
    check_elements(found.iter().map(|(one, _)| length(one)), 0, most_bytes)?;
    let mut elements = for_reply(found, stored);
    whole_of.iter().for_each(|all| all.make_whole(&mut elements));
    Ok(CollectionResult { elements, ..CollectionResult::default() })
}
