//! EditHash: sets, deletes or increments fields of a hash, or changes their TTLs.
//!
//! A small hash is *packed* into one value, which each edit copies. A hash that outgrows that
//! value, or gets a field with a TTL, becomes a *large* hash: a tree of [`Elements`], one for each
//! field. Only the record of a large hash has a summary.

use bytes::Bytes;

use super::{KeyFacts, OnKeys, Returned, Ttl, value::TTL_FLAGS};
use crate::{
    CollectionResult, Elements, LARGE_VALUES_LEVEL, Longest, MAX_HASH_FIELDS,
    MAX_PACKED_HASH_BYTES, MAX_VALUE_BYTES, Operation, Outcome, Right, ValueType, WATCH_LEVEL,
    apply::{
        Change, ELEMENT_BYTES, Forecast, KeyForecast, LEAST_FIELD_BYTES, Meter, MeterKey,
        check_type, is_small_delta, is_small_number,
    },
    codec::{
        DecodeError, flag,
        wire::{Reader, Writer},
    },
    command::{
        limits::{validate_elements, validate_field_ttl},
        operation::row,
    },
    elements::fields::{Edited, find},
    error::{Rejection, Result},
    map::Record,
    optimistic_txn::repeatable::TtlClocks,
    time::UnixMillis,
};

/// Tags of an edit.
const SET: u8 = 1;
const SET_IF_ABSENT: u8 = 2;
const DELETE: u8 = 3;
const INCREMENT: u8 = 4;
const PUT: u8 = 5;

/// Flag of a field that an edit puts into a hash.
const HAS_VALUE: u8 = 16;
/// Smallest encoded field: an empty name and an empty value.
const LEAST_ENCODED_BYTES: u64 = 2;

/// A change of some fields of a hash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HashEdit {
    /// Sets fields.
    Set {
        /// Names and values.
        fields: Vec<(Bytes, Bytes)>,
        /// Changes nothing if one of them exists.
        if_absent: bool,
    },
    /// Deletes the fields with these names.
    Delete(Vec<Bytes>),
    /// Adds to a number stored as decimal text. A missing field counts as 0.
    Increment {
        /// The field's name.
        field: Bytes,
        /// The number to add.
        delta: i64,
    },
    /// Sets fields with their time to live: name, value, TTL. Without a value, only the TTL of an
    /// existing field changes. From feature level 3 on.
    Put(Vec<(Bytes, Option<Bytes>, Ttl)>),
}

impl<'a> OnKeys<'a> for row::EditHash<'a> {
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

    fn level_of_parts(&self) -> u32 {
        match self.edit {
            HashEdit::Set { .. } | HashEdit::Delete(_) | HashEdit::Increment { .. } => 1,
            HashEdit::Put(_) => 3,
        }
    }

    fn longest(&self) -> Longest {
        Longest::element(self.edit.longest())
    }

    fn check(&self) -> Result<()> {
        if let HashEdit::Put(fields) = self.edit {
            fields.iter().try_for_each(|(.., ttl)| match ttl {
                Ttl::After(ms) => validate_field_ttl(*ms),
                Ttl::Never | Ttl::At(_) | Ttl::Keep => Ok(()),
            })?;
        }
        validate_elements(self.edit.fields(), self.edit.longest())
    }

    /// 1 set, 2 set if absent: count, each name and value; 3 delete: count, names; 4 increment:
    /// delta (signed), name; 5 put: count, each flags (as in Set; 16: value), \[ttl ms\], name,
    /// \[value\]; then key.
    fn put(&self, out: &mut Writer) {
        match self.edit {
            HashEdit::Set { fields, if_absent } => {
                out.u8(if *if_absent { SET_IF_ABSENT } else { SET });
                out.varint(fields.len() as u64);
                for (name, value) in fields {
                    out.bytes(name);
                    out.bytes(value);
                }
            }
            HashEdit::Delete(names) => {
                out.u8(DELETE);
                out.varint(names.len() as u64);
                names.iter().for_each(|name| out.bytes(name));
            }
            HashEdit::Increment { field, delta } => {
                out.u8(INCREMENT);
                out.signed(*delta);
                out.bytes(field);
            }
            HashEdit::Put(fields) => {
                out.u8(PUT);
                out.varint(fields.len() as u64);
                for (name, value, ttl) in fields {
                    out.u8(ttl.flag() | flag(value.is_some(), HAS_VALUE));
                    ttl.put(out);
                    out.bytes(name);
                    value.iter().for_each(|value| out.bytes(value));
                }
            }
        }
        out.bytes(self.key);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let edit = match reader.u8()? {
            tag @ (SET | SET_IF_ABSENT) => {
                let fields = (0..reader.count(LEAST_ENCODED_BYTES)?)
                    .map(|_| Ok((reader.bytes()?, reader.bytes()?)))
                    .collect::<Result<_, _>>()?;
                HashEdit::Set { fields, if_absent: tag == SET_IF_ABSENT }
            }
            DELETE => {
                let names = (0..reader.count(1)?).map(|_| reader.bytes());
                HashEdit::Delete(names.collect::<Result<_, _>>()?)
            }
            INCREMENT => HashEdit::Increment { delta: reader.signed()?, field: reader.bytes()? },
            PUT => {
                let field = |reader: &mut Reader| {
                    let flags = reader.flags(TTL_FLAGS | HAS_VALUE)?;
                    let ttl = Ttl::get(reader, flags)?;
                    let name = reader.bytes()?;
                    let value = (flags & HAS_VALUE != 0).then(|| reader.bytes()).transpose()?;
                    Ok((name, value, ttl))
                };
                let count = reader.count(LEAST_ENCODED_BYTES)?;
                HashEdit::Put((0..count).map(|_| field(reader)).collect::<Result<_, _>>()?)
            }
            tag => return Err(reader.unknown("edit of a hash", tag.into())),
        };
        Ok(Operation::EditHash { edit, key: reader.bytes()? })
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::HashEdited { .. })
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, size: u64) {
        let Self { key, edit, .. } = *self;
        forecast.grow_elements(key, edit.payload_bytes(), edit.fields());
        forecast.create_elements(found, edit.payload_bytes(), edit.fields());
        forecast.copy(edit.retimed().count(), size);
        let packed = found.filter(|found| found.value_type() == ValueType::Hash);
        let packed = packed.map(Record::value).unwrap_or_default();
        // A packed hash may become a tree, where each field counts more bytes.
        let most = packed.len().min(MAX_PACKED_HASH_BYTES) as u64;
        forecast.growth += most * (1 + ELEMENT_BYTES as u64 / LEAST_FIELD_BYTES);
        forecast.largest = forecast.largest.max(size);
        let is_allowed = match edit {
            HashEdit::Set { .. } | HashEdit::Delete(_) | HashEdit::Put(_) => {
                if let HashEdit::Put(_) = edit {
                    // The first field with a TTL adds indexes, which take about as much as a
                    // collection.
                    forecast.growth += 2 * Elements::LEAST_BYTES;
                    forecast.create(2 * Elements::LEAST_BYTES as usize);
                }
                let suits = forecast.suits(key, found, ValueType::Hash);
                forecast.keep(key, KeyForecast::New(ValueType::Hash));
                suits && edit.longest() <= MAX_VALUE_BYTES
            }
            HashEdit::Increment { field, delta } => {
                let is_packed = found.is_none_or(|found| found.summary().is_none());
                forecast.can_increment(key, found, ValueType::Hash)
                    && is_packed
                    && is_small_delta(*delta)
                    && find(&packed, field).is_none_or(is_small_number)
            }
        };
        forecast.may_refuse |= !is_allowed;
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        change.edit_hash(self.key, self.edit)
    }
}

impl Change<'_> {
    fn ttl_clocks(&self) -> TtlClocks {
        TtlClocks { now: self.ttl_clock, passed_until: self.passed_until() }
    }

    /// Whether a [`HashEdit::Put`] is a write for Redis even if the hash stays the same: it sets a
    /// value or a deadline.
    fn always_writes(&self, edit: &HashEdit) -> bool {
        let sets = |(_, value, ttl): &(_, Option<_>, _)| value.is_some() || *ttl != Ttl::Never;
        self.feature_level >= WATCH_LEVEL
            && matches!(edit, HashEdit::Put(fields) if fields.iter().any(sets))
    }

    /// Applies an edit to a hash in either representation, or to a missing key.
    fn edit_hash(&mut self, key: &[u8], edit: &HashEdit) -> Result<Outcome, Rejection> {
        let current = self.current(key);
        check_type(ValueType::Hash, current.as_ref())?;
        let has_limit = self.has_large_hashes() && self.feature_level < LARGE_VALUES_LEVEL;
        if has_limit && edit.longest() > MAX_VALUE_BYTES {
            return Err(Rejection::HashTooLarge);
        }
        if let Some(large) = current.clone().filter(|record| record.summary().is_some()) {
            return self.edit_large_hash(key, large, edit);
        }
        if let HashEdit::Put(_) = edit {
            return self.put_fields(key, current.as_ref(), edit);
        }
        let Edited { fields, count, result } =
            edit.apply(&current.as_ref().map(Record::value).unwrap_or_default())?;
        let fits = |fields: &Bytes| count <= MAX_HASH_FIELDS && fields.len() <= MAX_VALUE_BYTES;
        match fields {
            Some(fields) if fields.is_empty() => {
                self.delete(key, true);
            }
            // Each edit would copy such a long value, and the history would keep all copies.
            Some(fields)
                if self.has_large_hashes()
                    && (fields.len() > MAX_PACKED_HASH_BYTES || !fits(&fields)) =>
            {
                self.enlarge_hash(key, &fields, current.as_ref())?;
            }
            Some(fields) if !fits(&fields) => return Err(Rejection::HashTooLarge),
            Some(fields) => {
                let deadline = current.as_ref().and_then(Record::deadline).map(UnixMillis);
                self.put(key, &fields, ValueType::Hash, deadline, current.as_ref())?;
            }
            None => {}
        }
        Ok(Outcome::HashEdited { result })
    }

    fn edit_large_hash(
        &mut self,
        key: &[u8],
        current: Record,
        edit: &HashEdit,
    ) -> Result<Outcome, Rejection> {
        let Some(before) = self.keyspace.tree(&current) else {
            return Err(Rejection::WrongType);
        };
        if let HashEdit::Set { fields, if_absent: true } = edit
            && fields.iter().any(|(name, _)| before.field(name).is_some())
        {
            return Ok(Outcome::HashEdited { result: 0 });
        }
        edit.count_retimed(key, before, self.meter)?;
        let growth = edit.growth(before);
        self.make_room_to_grow(growth, self.keyspace.bytes_of(&current), Some(&current))?;
        self.count_elements(Some(&current), edit.payload_bytes());
        // As in a packed hash, a write counts even if the value stays the same.
        let writes = match edit {
            HashEdit::Set { .. } | HashEdit::Increment { .. } => true,
            HashEdit::Put(_) => self.always_writes(edit),
            HashEdit::Delete(_) => false,
        };
        let clocks = self.ttl_clocks();
        let mut result = 0;
        self.change_elements(key, ValueType::LargeHash, Some(current), writes, |hash| {
            result = edit.apply_to(hash, clocks)?;
            Ok(CollectionResult::default())
        })?;
        Ok(Outcome::HashEdited { result })
    }

    /// Applies a [`HashEdit::Put`] to a packed or missing hash. The result is a large hash if a
    /// field has a TTL, or if the fields no longer fit into one value.
    fn put_fields(
        &mut self,
        key: &[u8],
        current: Option<&Record>,
        edit: &HashEdit,
    ) -> Result<Outcome, Rejection> {
        let mut fields = Elements::of_hash(&current.map(Record::value).unwrap_or_default());
        edit.count_retimed(key, &fields, self.meter)?;
        let before = fields.summary();
        let result = edit.apply_to(&mut fields, self.ttl_clocks())?;
        let packed = fields.pack_hash().filter(|packed| packed.len() <= MAX_PACKED_HASH_BYTES);
        let deadline = current.and_then(Record::deadline).map(UnixMillis);
        match packed {
            // Nothing has changed.
            _ if fields.summary() == before && (fields.is_empty() || !self.always_writes(edit)) => {
            }
            _ if fields.is_empty() => {
                self.delete(key, true);
            }
            Some(packed) if !fields.has_deadlines() => {
                self.put(key, &packed, ValueType::Hash, deadline, current)?;
            }
            _ => {
                self.make_room_for(key, &fields, current)?;
                self.write_elements(key, fields, deadline);
            }
        }
        Ok(Outcome::HashEdited { result })
    }

    /// Stores packed `fields` as a large hash, because they have outgrown one value.
    fn enlarge_hash(
        &mut self,
        key: &[u8],
        fields: &[u8],
        current: Option<&Record>,
    ) -> Result<(), Rejection> {
        let elements = Elements::of_hash(fields);
        self.make_room_for(key, &elements, current)?;
        let deadline = current.and_then(Record::deadline).map(UnixMillis);
        self.write_elements(key, elements, deadline);
        Ok(())
    }
}

impl HashEdit {
    /// The names of the fields that only get a new TTL.
    pub(crate) fn retimed(&self) -> impl Iterator<Item = &Bytes> {
        let fields = if let Self::Put(fields) = self { &fields[..] } else { &[] };
        fields.iter().filter(|(_, value, _)| value.is_none()).map(|(name, ..)| name)
    }

    /// Charges the meter for the fields that only get a new TTL. A small field has its deadline in
    /// its element, so a new TTL copies the field.
    fn count_retimed(
        &self,
        key: &[u8],
        hash: &Elements,
        meter: &mut Meter,
    ) -> Result<(), Rejection> {
        self.retimed().try_for_each(|name| {
            let bytes = hash.inline_bytes(name) as u64;
            meter.count_copy(MeterKey::field(key, name), bytes, bytes)
        })
    }

    /// How many fields it names.
    pub(crate) fn fields(&self) -> usize {
        match self {
            Self::Set { fields, .. } => fields.len(),
            Self::Delete(names) => names.len(),
            Self::Increment { .. } => 1,
            Self::Put(fields) => fields.len(),
        }
    }

    /// The bytes of the longest field that it sets.
    pub(super) fn longest(&self) -> usize {
        match self {
            Self::Set { fields, .. } => {
                fields.iter().map(|(name, value)| name.len() + value.len()).max().unwrap_or(0)
            }
            Self::Put(fields) => fields
                .iter()
                .map(|(name, value, _)| bytes_of_put(name, value.as_ref()))
                .max()
                .unwrap_or(0),
            Self::Delete(_) => 0,
            Self::Increment { field, .. } => field.len(),
        }
    }

    /// Bytes of the names and values.
    pub(super) fn payload_bytes(&self) -> usize {
        match self {
            Self::Set { fields, .. } => {
                fields.iter().map(|(name, value)| name.len() + value.len()).sum()
            }
            Self::Delete(names) => names.iter().map(Bytes::len).sum(),
            Self::Put(fields) => {
                fields.iter().map(|(name, value, _)| bytes_of_put(name, value.as_ref())).sum()
            }
            Self::Increment { field, .. } => field.len(),
        }
    }
}

/// Bytes of a field's name and value.
fn bytes_of_put(name: &Bytes, value: Option<&Bytes>) -> usize {
    name.len() + value.map_or(0, Bytes::len)
}
