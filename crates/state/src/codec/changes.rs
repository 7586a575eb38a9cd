//! Encodes changes of keys, for a watch on a node of another shard.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    DecodeError, VERSION, flag,
    wire::{Reader, Writer},
};
use crate::{
    Cause, Elements, Event, KeyChange, MAX_KEY_BYTES, Position, Summary, ValueType, map::Record,
    shards::codec::get_type,
};

/// Flags of a change.
const BEFORE: u8 = 1;
const AFTER: u8 = 2;
const EVENT: u8 = 4;

/// Encodes changes. `hashes` has the current fields of large hashes, by the index of their change.
/// With `keys_only`, the values of strings and small hashes are left out.
pub fn encode_changes(
    changes: &[KeyChange],
    hashes: &BTreeMap<usize, Elements>,
    keys_only: bool,
) -> Bytes {
    let mut out = Writer::default();
    out.u8(VERSION);
    for (place, change) in changes.iter().enumerate() {
        let KeyChange { at, keyspace, cause, event, before, after, .. } = change;
        for number in [at.revision, at.changes.into(), (*keyspace).into()] {
            out.varint(number);
        }
        out.u8(*cause as u8);
        out.u8(flag(before.is_some(), BEFORE)
            | flag(after.is_some(), AFTER)
            | flag(event.is_some(), EVENT));
        event.iter().for_each(|event| out.u8(*event as u8));
        out.bytes(change.key());
        let fields = hashes.get(&place).filter(|_| !keys_only);
        for (record, fields) in [(before, None), (after, fields)] {
            let Some(record) = record else { continue };
            out.varint(record.version());
            out.u8(record.deadline().is_some().into());
            record.deadline().into_iter().for_each(|deadline| out.signed(deadline));
            put_value(&mut out, record, fields, keys_only);
        }
    }
    out.finish()
}

/// Writes a record's type and value. A large hash with `fields` is packed into one value.
fn put_value(out: &mut Writer, record: &Record, fields: Option<&Elements>, keys_only: bool) {
    let Some(fields) = fields else {
        out.u8(record.value_type() as u8);
        let is_left_out = keys_only && record.summary().is_none();
        return if is_left_out { out.bytes(b"") } else { out.value_of(record) };
    };
    match fields.pack_hash() {
        Some(packed) => {
            out.u8(ValueType::Hash as u8);
            out.bytes(&packed);
        }
        // Too large for one value: send a summary typed as a set, whose elements watches omit.
        None => {
            let summary = Summary { value_type: ValueType::Set, ..fields.summary() };
            out.u8(ValueType::Set as u8);
            out.bytes(summary.encode(&mut Summary::buffer()));
        }
    }
}

/// Decodes changes. Large hashes are packed again where a watch shows them.
///
/// # Errors
/// If the bytes are no changes of a known version.
pub fn decode_changes(bytes: Bytes) -> Result<Vec<KeyChange>, DecodeError> {
    let (mut reader, mut changes) = (Reader::new("list of changes", bytes), Vec::new());
    reader.version(VERSION)?;
    while reader.left() > 0 {
        let at = Position { revision: reader.varint()?, changes: reader.varint_u32()? };
        let (keyspace, cause) = (reader.varint_u32()?, reader.u8()?);
        let known = Cause::ALL.get(usize::from(cause));
        let cause = *known.ok_or_else(|| reader.unknown("cause", cause.into()))?;
        let flags = reader.flags(BEFORE | AFTER | EVENT)?;
        let event = (flags & EVENT != 0).then(|| Event::get(&mut reader)).transpose()?;
        let key = reader.bytes()?;
        if key.len() > MAX_KEY_BYTES {
            return Err(reader.inconsistent("a key exceeds its limit"));
        }
        let mut record = |which: u8| -> Result<_, DecodeError> {
            if flags & which == 0 {
                return Ok(None);
            }
            let version = reader.varint()?;
            let deadline = (reader.flags(1)? == 1).then(|| reader.signed()).transpose()?;
            let (value_type, value) = (get_type(&mut reader)?, reader.bytes()?);
            Ok(Some(Record::new(&key, &value, value_type, version, deadline, 0)))
        };
        let mut change = KeyChange::new(at, keyspace, cause, record(BEFORE)?);
        (change.event, change.after) = (event, record(AFTER)?);
        changes.push(change);
    }
    Ok(changes)
}
