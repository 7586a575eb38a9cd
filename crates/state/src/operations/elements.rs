//! Operations on the elements of sets, sorted sets, lists and streams: Edit and Take.
//!
//! [`Edit`] and [`Take`] change the elements themselves. This file adds the work around that: it
//! checks the type, frees memory for the growth, and charges the write's meter. Each `forecast`
//! states the worst case of its `apply`, so that a transaction knows whether it may have to roll
//! back.
//!
//! A small collection is *packed* into its record, and a larger one is a tree. A list stores
//! neighbouring elements in immutable *runs*, so an edit copies the runs that it changes.

use super::{KeyFacts, OnKeys, Returned};
use crate::{
    CollectionResult, Edit, Elements, End, Longest, Operation, Outcome, Right, Summary, Take,
    ValueType, WATCH_LEVEL,
    apply::{Change, Forecast, KeyForecast, MeterKey, Pass, Visit, check_type},
    codec::{
        DecodeError, collection_type, get_elements_edit, get_take, put_elements_edit, put_take,
        wire::{Reader, Writer},
    },
    command::{limits::validate_elements, operation::row},
    elements::MAX_RUN_BYTES,
    error::{Error, Rejection, Result},
    keyspace::Keyspace,
    map::Record,
};

impl Operation {
    /// A copy of a Take that may return `bytes` of elements; `None` if its limit is that high
    /// already, or for another operation.
    pub fn with_room(&self, bytes: usize) -> Option<Self> {
        let Self::Take { key, value_type, take } = self else { return None };
        let most_bytes = bytes as u64;
        (take.most_bytes < most_bytes).then(|| {
            let (key, take) = (key.clone(), Take { most_bytes, ..take.clone() });
            Self::Take { key, value_type: *value_type, take }
        })
    }
}

impl<'a> OnKeys<'a> for row::Edit<'a> {
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts {
            key: Some((self.key, Right::Write)),
            other: None,
            returned: Returned::Nothing,
            fills: None,
        }
    }

    fn value_bytes(&self) -> usize {
        self.edit.payload_bytes()
    }

    fn longest(&self) -> Longest {
        Longest::element(self.edit.longest())
    }

    fn check(&self) -> Result<()> {
        let Self { value_type, edit, .. } = *self;
        if !edit.suits(*value_type) {
            return Err(Error::Invalid(
                "the command edits another type of value than it names; name the right one".into(),
            ));
        }
        validate_elements(edit.count(), edit.longest())
    }

    /// Type (1 hash, 2 set, 3 sorted set, 4 list, 5 large hash), edit, key.
    fn put(&self, out: &mut Writer) {
        out.u8(*self.value_type as u8);
        put_elements_edit(out, self.edit);
        out.bytes(self.key);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let number = reader.u8()?;
        let value_type = collection_type(reader, number)?;
        let edit = get_elements_edit(reader)?;
        Ok(Operation::Edit { value_type, edit, key: reader.bytes()? })
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Collection(_))
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, size: u64) {
        let Self { key, value_type, edit, .. } = *self;
        forecast.grow_elements(key, edit.payload_bytes(), edit.count());
        forecast.create_elements(found, edit.payload_bytes(), edit.count());
        forecast.create(if value_type.is_list() { MAX_RUN_BYTES } else { 0 });
        forecast.copy(usize::from(matches!(edit, Edit::RemoveEqual { .. })), size);
        // Packed elements may become a tree.
        forecast.growth += found.and_then(Record::summary).map_or(0, |summary| summary.saved());
        forecast.largest = forecast.largest.max(size);
        forecast.answer_numbers(if let Edit::Increment { member, .. } = edit {
            member.len()
        } else {
            0
        });
        // A sum of scores may be NaN, which is rejected.
        forecast.may_refuse |=
            matches!(edit, Edit::Increment { .. }) || !forecast.suits(key, found, *value_type);
        forecast.keep(key, KeyForecast::New(*value_type));
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        let Self { key, edit, .. } = *self;
        let value_type = *self.value_type;
        let current = change.current(key);
        check_type(value_type, current.as_ref())?;
        let before = current.as_ref().and_then(|record| change.keyspace.elements(record));
        let summary = before.as_ref().map_or(Summary::empty(value_type), |all| all.summary());
        // The runs that the edit rewrites count as a copy only in a transaction, which keeps the
        // old runs for a rollback.
        let kept = before.as_deref().filter(|_| change.meter.is_in_txn());
        if let Some(bytes) = kept.and_then(|list| edit.scattered_bytes(list)) {
            let whole = summary.bytes().unwrap_or(0);
            change.meter.count_copy(MeterKey::value(key), bytes.min(whole), whole)?;
        }
        let counted_before = change.bytes_of(current.as_ref());
        let growth = |search| {
            let (count, bytes) = edit.growth(before.as_deref(), search);
            change.keyspace.bytes_with(key, &summary.plus(count, bytes)) - counted_before
        };
        // First try an upper bound of the growth. Only if that does not fit, search for the members
        // that exist already.
        if !change.has_room_to_grow(growth(false), counted_before) {
            let growth = growth(true);
            change.make_room_to_grow(growth, counted_before, current.as_ref())?;
        }
        change.count_elements(current.as_ref(), edit.payload_bytes());
        let index = match edit {
            Edit::Replace { at, .. } => Some(*at),
            Edit::Splice { at, .. } => Some(*at as i64),
            _ => None,
        };
        change.meter.count_run(current.as_ref(), index);
        // A splice may only reorder elements, which the summary would not show as a change.
        // And for Redis, `LTRIM` and `LSET` are writes even if the list stays the same.
        let as_redis = change.feature_level >= WATCH_LEVEL;
        let length = summary.count as i64;
        let reorders = match edit {
            Edit::Splice { .. } => current.is_some(),
            Edit::Trim(..) => as_redis && current.is_some(),
            Edit::Replace { at, .. } => as_redis && (-length..length).contains(at),
            _ => false,
        };
        let done =
            change.change_elements(key, value_type, current, reorders, |all| edit.apply(all))?;
        match (edit, &done) {
            (Edit::RemoveSpan(_), Outcome::Collection(removed)) => {
                change.meter.visit(Visit::Seek, removed.first().unwrap_or(0) as usize);
            }
            _ if edit.is_search() => change.meter.visit(Visit::Compare, summary.count as usize),
            _ => {}
        }
        Ok(done)
    }
}

impl<'a> OnKeys<'a> for row::Take<'a> {
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts {
            key: Some((self.key, Right::Write)),
            other: self.take.to.as_ref().map(|(to, _)| (to, Right::Write)),
            returned: Returned::Elements(self.take.most_bytes),
            fills: None,
        }
    }

    fn value_bytes(&self) -> usize {
        0
    }

    fn longest(&self) -> Longest {
        Longest::default()
    }

    fn check(&self) -> Result<()> {
        let take = self.take;
        let moves = take.to.is_some();
        let suits = match self.value_type {
            ValueType::List => take.from.is_some() && (!moves || take.count == 1),
            ValueType::SortedSet => take.from.is_some() && !moves,
            ValueType::Set => take.from.is_none() && !moves,
            ValueType::String | ValueType::Hash | ValueType::LargeHash | ValueType::Stream => false,
        };
        if suits {
            return Ok(());
        }
        Err(Error::Invalid(
            "the command takes elements in a way that this type does not have; lists and sorted \
             sets have two ends, and only a single element of a list can move"
                .into(),
        ))
    }

    /// Type, end (0 any member), count, seed, most bytes, end of the other list (0 none), \[other
    /// list\], key.
    fn put(&self, out: &mut Writer) {
        out.u8(*self.value_type as u8);
        put_take(out, self.take);
        out.bytes(self.key);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let number = reader.u8()?;
        let value_type = collection_type(reader, number)?;
        let take = get_take(reader)?;
        Ok(Operation::Take { value_type, take, key: reader.bytes()? })
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Collection(_))
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, size: u64) {
        // The effect of a move to another list is not predicted.
        let Take { most_bytes, to: None, .. } = self.take else {
            forecast.is_unbounded = true;
            return;
        };
        forecast.may_refuse |= !forecast.suits(self.key, found, *self.value_type);
        forecast.create_elements(found, 0, 0);
        forecast.create(MAX_RUN_BYTES);
        forecast.answer_numbers(0);
        let all = (size + forecast.growth).max(forecast.all_elements(self.key, found, size));
        forecast.is_unbounded |= all > *most_bytes;
        forecast.answered = forecast.answered.saturating_add(all);
        forecast.keep(self.key, KeyForecast::New(*self.value_type));
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        let Self { key, take, .. } = *self;
        let value_type = *self.value_type;
        let source = change.current(key);
        check_type(value_type, source.as_ref())?;
        change.meter.count_run(source.as_ref(), None);
        let Some((to, end)) = &take.to else {
            let stored = source.as_ref().and_then(Record::summary).map_or(0, |all| all.count);
            change.meter.visit(Visit::Seek, stored.min(take.count) as usize);
            // When apply repeats an optimistic transaction, nobody needs the taken elements.
            let pass = change.pass;
            let taken = |elements: &mut Elements| match pass {
                Pass::Only | Pass::First => take.apply(elements),
                Pass::Second => Ok(take.discard(elements)),
            };
            return change.change_elements(key, value_type, source, false, taken);
        };
        let Some(source) = source else {
            return Ok(Outcome::Collection(CollectionResult::default()));
        };
        let target = change.current(to);
        check_type(ValueType::List, target.as_ref())?;
        change.meter.count_run(target.as_ref(), None);
        // A move within one list rotates it, and needs no memory.
        if key == to {
            return change.change_elements(key, value_type, Some(source), true, |elements| {
                let large = take.large_element(elements);
                let result = take.apply(elements)?;
                elements.push_moved(&result, large, *end);
                Ok(result)
            });
        }
        change.keyspace.reserve_order(to);
        if change.keyspace.counts_packed() {
            // The first round may evict the target. The second one then frees memory for a new
            // list.
            for _ in 0..1 + usize::from(target.is_some()) {
                let growth = growth_of_move(change.keyspace, &source, take, to);
                change.make_room_to_grow(growth, 0, Some(&source))?;
            }
        } else if target.is_none() {
            // The element only changes lists, so just the new key needs memory.
            let growth = Keyspace::counted(to.len() + Summary::BYTES) + Elements::LEAST_BYTES;
            change.make_room_to_grow(growth, 0, Some(&source))?;
        }
        let target = change.current(to);
        change.at_one_revision(|change| {
            let mut large = None;
            let taken = |from: &mut Elements| {
                large = take.large_element(from);
                take.apply(from)
            };
            let taken = change.change_elements(key, value_type, Some(source), false, taken)?;
            if let Outcome::Collection(result) = &taken {
                change.change_elements(to, ValueType::List, target, false, |list| {
                    list.push_moved(result, large, *end);
                    Ok(CollectionResult::default())
                })?;
            }
            Ok(taken)
        })
    }
}

/// By how many counted bytes two lists grow if an element moves from one to the other. Elements
/// count less in a packed list, and the move may turn the target into a tree.
fn growth_of_move(keyspace: &Keyspace, source: &Record, take: &Take, to: &[u8]) -> u64 {
    let Some(list) = keyspace.elements(source) else { return 0 };
    let place = if take.from == Some(End::Last) { list.len() - 1 } else { 0 };
    let (bytes, from) = (list.at(place).map_or(0, <[u8]>::len) as u64, list.summary());
    let target = keyspace.get(to).and_then(Record::summary);
    let target = target.unwrap_or(Summary::empty(ValueType::List));
    let both = |from: Summary, target: Summary| {
        keyspace.bytes_with(source.key(), &from) + keyspace.bytes_with(to, &target)
    };
    both(from.minus_one(bytes), target.plus(1, bytes)).saturating_sub(both(from, target))
}
