//! Operations on strings, and on whole keys: Set, Delete, Increment and Touch.

use bytes::Bytes;

use super::{KeyFacts, OnKeys, Returned};
use crate::{
    Condition, Elements, Field, Fields, Longest, MAX_HASH_FIELDS, MAX_VALUE_BYTES, Operation,
    Outcome, Right, Score, Summary, ValueType, Versioned, WATCH_LEVEL,
    apply::{
        Change, Forecast, KeyForecast, METERED_LEVEL, check_type, is_small, is_small_delta,
        is_small_number,
    },
    codec::{
        DecodeError, collection_type, flag, get_optional, put_optional,
        wire::{Reader, Writer},
    },
    command::{
        limits::{validate_elements, validate_field_ttl, validate_ttl, validate_value},
        operation::row,
    },
    error::{Error, Rejection, Result},
    keyspace::versioned,
    map::Record,
    time::UnixMillis,
};

/// Flags of a time to live.
const HAS_TTL: u8 = 1;
const KEEP_TTL: u8 = 4;
const TTL_AT: u8 = 8;
/// All of them. At most one is set.
pub(super) const TTL_FLAGS: u8 = HAS_TTL | KEEP_TTL | TTL_AT;

/// Flag of Delete.
const HAS_VERSION: u8 = 1;
/// Flag of Set and Delete.
const RETURN_PREVIOUS: u8 = 2;
/// Flags of Set. The value of a collection begins with its type.
const IS_HASH: u8 = 16;
const IS_COLLECTION: u8 = 32;

/// Tags of a Set's condition; 0 is none.
const IF_ABSENT: u8 = 1;
const IF_PRESENT: u8 = 2;
const IF_VERSION: u8 = 3;
const IF_FILLING: u8 = 4;

/// Tags of a Touch's change.
const TOUCH_SET: u8 = 1;
const TOUCH_EXTEND: u8 = 2;
const TOUCH_REMOVE: u8 = 3;
const TOUCH_AT: u8 = 4;
/// Flag of Touch. The bits above it are the condition.
const RETURN_VALUE: u8 = 1;
/// The index of a condition is its number in the log.
const TOUCH_CONDITIONS: [TouchCondition; 6] = [
    TouchCondition::None,
    TouchCondition::IfLasting,
    TouchCondition::IfExpiring,
    TouchCondition::IfLater,
    TouchCondition::IfEarlier,
    TouchCondition::IfExpiringAndEarlier,
];

/// The effect of a Set on the key's time to live.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not expire.
    #[default]
    Never,
    /// The key expires this many milliseconds after the write, from 1 to
    /// [`MAX_TTL_MS`](crate::MAX_TTL_MS).
    After(u64),
    /// The key expires at this time of the replicated clock. If that has passed, the write removes
    /// the key.
    At(UnixMillis),
    /// The key keeps its deadline. A new key does not expire.
    Keep,
}

/// The effect of a Touch on the key's time to live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TtlChange {
    /// The key expires this many milliseconds from now.
    Set(u64),
    /// Postpones the deadline by this many milliseconds. A key without a deadline stays without
    /// one.
    Extend(u64),
    /// The key expires at this time of the replicated clock. If that has passed, the key is
    /// removed.
    At(UnixMillis),
    /// The key no longer expires.
    Remove,
}

/// The condition for a Touch. For comparisons, a key without a deadline expires later than any
/// other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TouchCondition {
    /// Always.
    #[default]
    None,
    /// Only if the key has no deadline.
    IfLasting,
    /// Only if it has one.
    IfExpiring,
    /// Only if the new deadline is later.
    IfLater,
    /// Only if the new deadline is earlier.
    IfEarlier,
    /// Only if the key has a deadline and the new one is earlier.
    IfExpiringAndEarlier,
}

impl TouchCondition {
    /// Whether the deadline may change from `before` to `after`.
    pub fn allows(self, before: Option<UnixMillis>, after: Option<UnixMillis>) -> bool {
        // A key without a deadline expires later than any other.
        let late =
            |deadline: Option<UnixMillis>| deadline.map_or((true, UnixMillis(0)), |at| (false, at));
        match self {
            Self::None => true,
            Self::IfLasting => before.is_none(),
            Self::IfExpiring => before.is_some(),
            Self::IfLater => late(after) > late(before),
            Self::IfEarlier => late(after) < late(before),
            Self::IfExpiringAndEarlier => before.is_some() && late(after) < late(before),
        }
    }
}

impl row::Set<'_> {
    /// The elements that the value of a collection encodes; none if they are damaged, or of another
    /// type.
    fn elements(&self) -> impl Iterator<Item = (Bytes, Score)> {
        let listed = Elements::list(self.value.clone()).ok();
        let listed = listed.filter(|(packed_type, _)| packed_type == self.value_type);
        listed.into_iter().flat_map(|(_, elements)| elements)
    }
}

/// The number of elements, and the bytes of the longest. As in an edit, only the name and the value
/// of a field count.
fn count_and_longest(
    value_type: ValueType,
    elements: impl Iterator<Item = (Bytes, Score)>,
) -> (usize, usize) {
    let bytes = |one: &[u8]| match (value_type, Field::of_element(one)) {
        (ValueType::LargeHash, Some((field, _))) => field.name.len() + field.value.len(),
        _ => one.len(),
    };
    elements.fold((0, 0), |(count, longest), (one, _)| (count + 1, bytes(&one).max(longest)))
}

impl<'a> OnKeys<'a> for row::Set<'a> {
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts {
            key: Some((self.key, Right::Write)),
            other: None,
            returned: if *self.return_previous { Returned::Value } else { Returned::Nothing },
            fills: match self.condition {
                Condition::IfFilling(token) => Some(*token),
                _ => None,
            },
        }
    }

    fn value_bytes(&self) -> usize {
        self.value.len()
    }

    /// Collections need level 2, and fields that expire level 3.
    fn level_of_parts(&self) -> u32 {
        match self.value_type {
            ValueType::LargeHash => {
                let fields = Elements::list(self.value.clone()).map(|(_, fields)| fields);
                let mut fields = fields.into_iter().flat_map(deadlines);
                2 + u32::from(fields.next().is_some())
            }
            value_type => 1 + u32::from(value_type.has_elements()),
        }
    }

    fn longest(&self) -> Longest {
        match self.value_type.has_elements() {
            // The value's length is an upper bound, which saves decoding the elements.
            true if self.value.len() <= MAX_VALUE_BYTES => Longest::element(self.value.len()),
            true => Longest::element(count_and_longest(*self.value_type, self.elements()).1),
            false => Longest::value(self.value.len()),
        }
    }

    fn check(&self) -> Result<()> {
        let Self { value, value_type, condition, ttl, .. } = *self;
        if value_type.has_elements() {
            let (count, longest) = count_and_longest(*value_type, self.elements());
            validate_elements(count, longest)?;
            if *value_type == ValueType::LargeHash {
                deadlines(self.elements())
                    .try_for_each(|ttl| validate_field_ttl(u64::try_from(ttl.0).unwrap_or(0)))?;
            }
        } else {
            validate_value(value)?;
        }
        if *value_type == ValueType::Hash && !(Fields::are_valid(value) && Fields::are_few(value)) {
            return Err(Error::Invalid(format!(
                "a hash has 1 to {MAX_HASH_FIELDS} fields, each with a name and a value, and at \
                 most {MAX_VALUE_BYTES} bytes; write a larger one as elements"
            )));
        }
        ttl.check()?;
        match condition {
            Condition::IfVersion(version) => check_version(*version),
            Condition::None
            | Condition::IfAbsent
            | Condition::IfPresent
            | Condition::IfFilling(_) => Ok(()),
        }
    }

    /// Condition (0-4) \[version or token\], flags (1: ttl, 2: return previous, 4: keep ttl, 8: ttl
    /// is a time, 16: hash, 32: collection), \[ttl ms\], key, value.
    fn put(&self, out: &mut Writer) {
        put_condition(out, self.condition);
        let is_hash = flag(*self.value_type == ValueType::Hash, IS_HASH)
            | flag(self.value_type.has_elements(), IS_COLLECTION);
        out.u8(self.ttl.flag() | flag(*self.return_previous, RETURN_PREVIOUS) | is_hash);
        self.ttl.put(out);
        out.bytes(self.key);
        out.bytes(self.value);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let condition = get_condition(reader)?;
        let flags = reader.flags(TTL_FLAGS | RETURN_PREVIOUS | IS_HASH | IS_COLLECTION)?;
        let ttl = Ttl::get(reader, flags)?;
        let (key, value) = (reader.bytes()?, reader.bytes()?);
        let value_type = match flags & (IS_HASH | IS_COLLECTION) {
            0 => ValueType::String,
            IS_HASH => ValueType::Hash,
            IS_COLLECTION => collection_type(reader, value.first().copied().unwrap_or(0))?,
            both => return Err(reader.unknown("flags", both.into())),
        };
        let return_previous = flags & RETURN_PREVIOUS != 0;
        Ok(Operation::Set { key, value, value_type, condition, ttl, return_previous })
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Set { .. })
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, _: Option<&Record>, size: u64) {
        let Self { key, value, value_type, condition, return_previous, .. } = *self;
        forecast.grow(key.len() + value.len());
        match value_type {
            ValueType::Hash => forecast.create_hash(value.len()),
            _ => forecast.create(value.len()),
        }
        forecast.is_unbounded |= value_type.has_elements();
        forecast.may_refuse |= *condition != Condition::None || *return_previous;
        forecast.answer(key, if *return_previous { size } else { 0 });
        // Rate limiters set a counter, and then increment it.
        let is_number = *value_type == ValueType::String
            && *condition == Condition::None
            && !*return_previous
            && is_small_number(value);
        forecast.keep(
            key,
            if is_number { KeyForecast::Numbers } else { KeyForecast::New }(*value_type),
        );
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        let Self { key, value, value_type, condition, ttl, return_previous, .. } = *self;
        let current = change.current(key);
        change.check_returned(current.as_ref().filter(|_| *return_previous))?;
        if let Condition::IfFilling(token) = condition
            && !change.may_fill(key, *token)
        {
            return Err(Rejection::NotHeld);
        }
        check_condition(*condition, current.as_ref())?;
        let deadline = match ttl {
            Ttl::Never => None,
            Ttl::After(ms) => Some(change.after(*ms)),
            Ttl::At(at) => Some(*at),
            Ttl::Keep => current.as_ref().and_then(Record::deadline).map(UnixMillis),
        };
        let version = if change.has_passed(deadline) {
            change.delete(key, current.is_some())
        } else if value_type.has_elements() {
            change.put_packed(key, value, deadline, current.as_ref())?
        } else {
            change.put(key, value, *value_type, deadline, current.as_ref())?
        };
        Ok(Outcome::Set { version, previous: previous(current, *return_previous) })
    }
}

impl<'a> OnKeys<'a> for row::Delete<'a> {
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts {
            key: Some((self.key, Right::Write)),
            other: None,
            returned: if *self.return_previous { Returned::Value } else { Returned::Nothing },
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
        self.if_version.map_or(Ok(()), check_version)
    }

    /// Flags (1: if version, 2: return previous), \[version\], key.
    fn put(&self, out: &mut Writer) {
        out.u8(flag(self.if_version.is_some(), HAS_VERSION)
            | flag(*self.return_previous, RETURN_PREVIOUS));
        put_optional(out, *self.if_version);
        out.bytes(self.key);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let flags = reader.flags(HAS_VERSION | RETURN_PREVIOUS)?;
        Ok(Operation::Delete {
            return_previous: flags & RETURN_PREVIOUS != 0,
            if_version: get_optional(reader, flags & HAS_VERSION != 0)?,
            key: reader.bytes()?,
        })
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Deleted { .. })
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, _: Option<&Record>, size: u64) {
        let Self { key, if_version, return_previous, .. } = *self;
        forecast.may_refuse |= if_version.is_some() || *return_previous;
        forecast.answer(key, if *return_previous { size } else { 0 });
        forecast.keep(key, KeyForecast::Nothing);
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        let Self { key, if_version, return_previous, .. } = *self;
        let current = change.current(key);
        change.check_returned(current.as_ref().filter(|_| *return_previous))?;
        if let Some(version) = if_version {
            check_condition(Condition::IfVersion(*version), current.as_ref())?;
        }
        let existed = current.is_some();
        change.delete(key, existed);
        Ok(Outcome::Deleted { existed, previous: previous(current, *return_previous) })
    }
}

impl<'a> OnKeys<'a> for row::Increment<'a> {
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts {
            key: Some((self.key, Right::Write)),
            other: None,
            returned: Returned::Nothing,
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
        self.ttl_ms.map_or(Ok(()), validate_ttl)
    }

    /// Flags (1: ttl), delta, initial, \[ttl ms\], key.
    fn put(&self, out: &mut Writer) {
        out.u8(flag(self.ttl_ms.is_some(), HAS_TTL));
        out.signed(*self.delta);
        out.signed(*self.initial);
        put_optional(out, *self.ttl_ms);
        out.bytes(self.key);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let flags = reader.flags(HAS_TTL)?;
        Ok(Operation::Increment {
            delta: reader.signed()?,
            initial: reader.signed()?,
            ttl_ms: get_optional(reader, flags & HAS_TTL != 0)?,
            key: reader.bytes()?,
        })
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Incremented { .. })
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, _: u64) {
        forecast.grow(self.key.len() + Summary::BYTES);
        forecast.create(Summary::BYTES);
        let are_small = is_small(*self.initial) && is_small_delta(*self.delta);
        forecast.may_refuse |= !forecast.can_increment(self.key, found, ValueType::String)
            || !are_small
            || !found.is_none_or(|found| found.number().is_some_and(is_small));
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        let current = change.current(self.key);
        check_type(ValueType::String, current.as_ref())?;
        let (before, deadline) = match &current {
            Some(entry) => {
                let number = entry.number().ok_or(Rejection::NotANumber)?;
                (number, entry.deadline().map(UnixMillis))
            }
            None => (*self.initial, self.ttl_ms.map(|ms| change.after(ms))),
        };
        let value = before.checked_add(*self.delta).ok_or(Rejection::OutOfRange)?;
        let (text, current) = (value.to_string(), current.as_ref());
        let version =
            change.put(self.key, text.as_bytes(), ValueType::String, deadline, current)?;
        Ok(Outcome::Incremented { value, version })
    }
}

impl<'a> OnKeys<'a> for row::Touch<'a> {
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts {
            key: Some((self.key, Right::Write)),
            other: None,
            returned: if *self.return_value { Returned::Value } else { Returned::Nothing },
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
        match self.change {
            TtlChange::Set(ms) | TtlChange::Extend(ms) => validate_ttl(*ms),
            TtlChange::At(_) | TtlChange::Remove => Ok(()),
        }
    }

    /// 1 set: ms; 2 extend: ms; 3 remove; 4 at: time (signed); then flags (1: return value, and the
    /// bits above are the condition), key.
    fn put(&self, out: &mut Writer) {
        match self.change {
            TtlChange::Set(ms) => {
                out.u8(TOUCH_SET);
                out.varint(*ms);
            }
            TtlChange::Extend(ms) => {
                out.u8(TOUCH_EXTEND);
                out.varint(*ms);
            }
            TtlChange::At(at) => {
                out.u8(TOUCH_AT);
                out.signed(at.0);
            }
            TtlChange::Remove => out.u8(TOUCH_REMOVE),
        }
        let condition = TOUCH_CONDITIONS.iter().position(|known| known == self.condition);
        out.u8(flag(*self.return_value, RETURN_VALUE) | (condition.unwrap_or(0) as u8) << 1);
        out.bytes(self.key);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let tag = reader.u8()?;
        let change = match tag {
            TOUCH_SET => TtlChange::Set(reader.varint()?),
            TOUCH_EXTEND => TtlChange::Extend(reader.varint()?),
            TOUCH_AT => TtlChange::At(UnixMillis(reader.signed()?)),
            TOUCH_REMOVE => TtlChange::Remove,
            tag => return Err(reader.unknown("change of a time to live", tag.into())),
        };
        let flags = reader.u8()?;
        let Some(condition) = TOUCH_CONDITIONS.get(usize::from(flags >> 1)).copied() else {
            return Err(reader.unknown("flags", flags.into()));
        };
        let return_value = flags & RETURN_VALUE != 0;
        Ok(Operation::Touch { change, condition, return_value, key: reader.bytes()? })
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Touched { .. })
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, size: u64) {
        forecast.create(found.map_or(0, Record::inline_bytes));
        forecast.may_refuse |= *self.condition != TouchCondition::None || *self.return_value;
        forecast.answer(self.key, if *self.return_value { size } else { 0 });
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        let return_value = *self.return_value;
        let Some(current) = change.current(self.key) else {
            // A deadline in the past is a deletion, which ends even a missing key's fill lease.
            if matches!(self.change, TtlChange::At(at) if change.has_passed(Some(*at)))
                && change.feature_level >= METERED_LEVEL
            {
                change.delete(self.key, false);
            }
            return Ok(Outcome::Touched { existed: false, deadline: None, value: None });
        };
        change.check_returned(return_value.then_some(&current))?;
        let before = current.deadline().map(UnixMillis);
        let deadline = match self.change {
            TtlChange::Set(ms) => Some(change.after(*ms)),
            TtlChange::Extend(ms) => before.map(|at| UnixMillis(at.0.saturating_add_unsigned(*ms))),
            TtlChange::At(at) => Some(*at),
            TtlChange::Remove => None,
        };
        if !self.condition.allows(before, deadline) {
            return Err(Rejection::ConditionFailed { current: Some(current.version()) });
        }
        if change.has_passed(deadline) {
            change.delete(self.key, true);
        } else if deadline != before || deadline.is_some() && change.feature_level >= WATCH_LEVEL {
            change.retime(&current, deadline);
        }
        let value = return_value.then(|| Versioned { deadline, ..versioned(&current) });
        Ok(Outcome::Touched { existed: true, deadline, value })
    }
}

/// The times to live of the fields in a hash that is written as elements.
fn deadlines(fields: impl Iterator<Item = (Bytes, Score)>) -> impl Iterator<Item = UnixMillis> {
    fields.filter_map(|(field, _)| Field::of_element(&field)?.1)
}

impl Ttl {
    /// Checks it against the limits.
    pub(super) fn check(self) -> Result<()> {
        match self {
            Self::After(ms) => validate_ttl(ms),
            Self::Never | Self::At(_) | Self::Keep => Ok(()),
        }
    }

    /// Its flag in the log. [`Self::put`] writes the time that goes with the flag.
    pub(super) fn flag(self) -> u8 {
        match self {
            Self::Never => 0,
            Self::After(_) => HAS_TTL,
            Self::At(_) => TTL_AT,
            Self::Keep => KEEP_TTL,
        }
    }

    pub(super) fn put(self, out: &mut Writer) {
        match self {
            Self::After(ms) => out.varint(ms),
            Self::At(at) => out.signed(at.0),
            Self::Never | Self::Keep => {}
        }
    }

    pub(super) fn get(reader: &mut Reader, flags: u8) -> Result<Self, DecodeError> {
        Ok(match flags & TTL_FLAGS {
            0 => Self::Never,
            HAS_TTL => Self::After(reader.varint()?),
            KEEP_TTL => Self::Keep,
            TTL_AT => Self::At(UnixMillis(reader.signed()?)),
            both => return Err(reader.unknown("flags", both.into())),
        })
    }
}

fn put_condition(out: &mut Writer, condition: &Condition) {
    match condition {
        Condition::None => out.u8(0),
        Condition::IfAbsent => out.u8(IF_ABSENT),
        Condition::IfPresent => out.u8(IF_PRESENT),
        Condition::IfVersion(version) => {
            out.u8(IF_VERSION);
            out.varint(*version);
        }
        Condition::IfFilling(token) => {
            out.u8(IF_FILLING);
            out.varint(*token);
        }
    }
}

fn get_condition(reader: &mut Reader) -> Result<Condition, DecodeError> {
    match reader.u8()? {
        0 => Ok(Condition::None),
        IF_ABSENT => Ok(Condition::IfAbsent),
        IF_PRESENT => Ok(Condition::IfPresent),
        IF_VERSION => Ok(Condition::IfVersion(reader.varint()?)),
        IF_FILLING => Ok(Condition::IfFilling(reader.varint()?)),
        tag => Err(reader.unknown("condition", tag.into())),
    }
}

fn check_version(version: u64) -> Result<()> {
    if version > 0 {
        return Ok(());
    }
    Err(Error::Invalid(
        "the version is 0 and versions start at 1; use if_absent for a key that must not exist"
            .into(),
    ))
}

fn check_condition(condition: Condition, current: Option<&Record>) -> Result<(), Rejection> {
    let current = current.map(Record::version);
    let holds = match condition {
        Condition::None | Condition::IfFilling(_) => true,
        Condition::IfAbsent => current.is_none(),
        Condition::IfPresent => current.is_some(),
        Condition::IfVersion(version) => current == Some(version),
    };
    if holds { Ok(()) } else { Err(Rejection::ConditionFailed { current }) }
}

fn previous(current: Option<Record>, wanted: bool) -> Option<Versioned> {
    current.filter(|_| wanted).as_ref().map(versioned)
}
