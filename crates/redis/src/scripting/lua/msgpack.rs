//! `cmsgpack`, which turns values of scripts into MessagePack and back.

use mlua::{Lua, Table, Value};
use rmp::{Marker, decode, encode};

use super::{
    limits::{NO_MEMORY, creating, text_of, within_quota},
    number::number_of,
};

/// Tables that lie deeper are written as nil, as in Redis.
const MAX_WRITTEN_DEPTH: usize = 16;
/// The deepest table that is read.
const MAX_READ_DEPTH: usize = 200;

/// Writes a value behind what `bytes` has, up to `room` bytes.
pub(super) fn pack(value: &Value, bytes: &mut Vec<u8>, room: usize) -> Result<(), String> {
    write(value, bytes, room, 0)
}

fn write(value: &Value, bytes: &mut Vec<u8>, room: usize, depth: usize) -> Result<(), String> {
    within_quota(1)?;
    if bytes.len() > room {
        return Err(NO_MEMORY.into());
    }
    let written = match value {
        Value::Boolean(value) => {
            let marker = if *value { Marker::True } else { Marker::False };
            bytes.push(marker.to_u8());
            return Ok(());
        }
        Value::String(text) => {
            let text = text.as_bytes();
            let head = encode::write_str_len(bytes, text.len() as u32).map(drop);
            bytes.extend_from_slice(&text);
            head
        }
        Value::Table(table) if depth < MAX_WRITTEN_DEPTH => {
            return write_table(table, bytes, room, depth + 1);
        }
        other => match number_of(other) {
            Some(number) => write_number(number, bytes),
            None => {
                bytes.push(Marker::Null.to_u8());
                return Ok(());
            }
        },
    };
    written.map_err(|error| error.to_string())
}

fn write_number(number: f64, bytes: &mut Vec<u8>) -> Result<(), encode::ValueWriteError> {
    if number == (number as i64) as f64 {
        encode::write_sint(bytes, number as i64).map(drop)
    } else if f64::from(number as f32) == number {
        encode::write_f32(bytes, number as f32)
    } else {
        encode::write_f64(bytes, number)
    }
}

/// A table is an array if its keys are the numbers from 1 on.
fn write_table(
    table: &Table,
    bytes: &mut Vec<u8>,
    room: usize,
    depth: usize,
) -> Result<(), String> {
    let pairs = || table.pairs::<Value, Value>();
    let (mut count, mut highest) = (0_usize, Some(0.0_f64));
    for pair in pairs() {
        within_quota(1)?;
        let (key, _) = pair.map_err(|error| text_of(&error))?;
        let index = number_of(&key).filter(|index| *index >= 1.0 && index.fract() == 0.0);
        highest = highest.zip(index).map(|(highest, index)| highest.max(index));
        count += 1;
    }
    if highest == Some(count as f64) {
        encode::write_array_len(bytes, count as u32).map_err(|error| error.to_string())?;
        return (1..=count).try_for_each(|at| {
            let item = table.raw_get(at).map_err(|error| text_of(&error))?;
            write(&item, bytes, room, depth)
        });
    }
    encode::write_map_len(bytes, count as u32).map_err(|error| error.to_string())?;
    pairs().try_for_each(|pair| {
        let (key, value) = pair.map_err(|error| text_of(&error))?;
        write(&key, bytes, room, depth)?;
        write(&value, bytes, room, depth)
    })
}

/// Reads a value, and moves `bytes` behind it.
///
/// # Errors
/// The words of cmsgpack.
pub(super) fn unpack(lua: &Lua, bytes: &mut &[u8]) -> Result<Value, String> {
    /// The most bytes in Lua for one byte: an empty table, in an array that grows.
    const GROWTH: usize = 128;
    creating(lua, GROWTH * bytes.len(), || read(lua, bytes, 0))
}

fn read(lua: &Lua, bytes: &mut &[u8], depth: usize) -> Result<Value, String> {
    within_quota(1)?;
    let marker = decode::read_marker(bytes).map_err(|_| missing())?;
    Ok(match marker {
        Marker::Null => Value::Nil,
        Marker::True => Value::Boolean(true),
        Marker::False => Value::Boolean(false),
        Marker::FixPos(number) => Value::Number(number.into()),
        Marker::FixNeg(number) => Value::Number(number.into()),
        Marker::U8 => Value::Number(u8::from_be_bytes(take(bytes)?).into()),
        Marker::U16 => Value::Number(u16::from_be_bytes(take(bytes)?).into()),
        Marker::U32 => Value::Number(u32::from_be_bytes(take(bytes)?).into()),
        Marker::U64 => Value::Number(u64::from_be_bytes(take(bytes)?) as f64),
        Marker::I8 => Value::Number(i8::from_be_bytes(take(bytes)?).into()),
        Marker::I16 => Value::Number(i16::from_be_bytes(take(bytes)?).into()),
        Marker::I32 => Value::Number(i32::from_be_bytes(take(bytes)?).into()),
        Marker::I64 => Value::Number(i64::from_be_bytes(take(bytes)?) as f64),
        Marker::F32 => Value::Number(f32::from_be_bytes(take(bytes)?).into()),
        Marker::F64 => Value::Number(f64::from_be_bytes(take(bytes)?)),
        Marker::FixStr(length) => text(lua, bytes, length.into())?,
        Marker::Str8 | Marker::Bin8 => {
            let length = u8::from_be_bytes(take(bytes)?);
            text(lua, bytes, length.into())?
        }
        Marker::Str16 | Marker::Bin16 => {
            let length = u16::from_be_bytes(take(bytes)?);
            text(lua, bytes, length.into())?
        }
        Marker::Str32 | Marker::Bin32 => {
            let length = u32::from_be_bytes(take(bytes)?);
            text(lua, bytes, length as usize)?
        }
        Marker::FixArray(count) => array(lua, bytes, count.into(), depth)?,
        Marker::Array16 => {
            let count = u16::from_be_bytes(take(bytes)?);
            array(lua, bytes, count.into(), depth)?
        }
        Marker::Array32 => {
            let count = u32::from_be_bytes(take(bytes)?);
            array(lua, bytes, count, depth)?
        }
        Marker::FixMap(count) => map(lua, bytes, count.into(), depth)?,
        Marker::Map16 => {
            let count = u16::from_be_bytes(take(bytes)?);
            map(lua, bytes, count.into(), depth)?
        }
        Marker::Map32 => {
            let count = u32::from_be_bytes(take(bytes)?);
            map(lua, bytes, count, depth)?
        }
        _ => return Err(damaged()),
    })
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], String> {
    let (taken, rest) = bytes.split_first_chunk().ok_or_else(missing)?;
    *bytes = rest;
    Ok(*taken)
}

fn text(lua: &Lua, bytes: &mut &[u8], length: usize) -> Result<Value, String> {
    let (text, rest) = bytes.split_at_checked(length).ok_or_else(missing)?;
    *bytes = rest;
    lua.create_string(text).map(Value::String).map_err(|error| text_of(&error))
}

fn array(lua: &Lua, bytes: &mut &[u8], count: u32, depth: usize) -> Result<Value, String> {
    let table = table(lua, depth)?;
    for at in 1..=count {
        let item = read(lua, bytes, depth + 1)?;
        table.raw_set(at, item).map_err(|error| text_of(&error))?;
    }
    Ok(Value::Table(table))
}

fn map(lua: &Lua, bytes: &mut &[u8], count: u32, depth: usize) -> Result<Value, String> {
    let table = table(lua, depth)?;
    for _ in 0..count {
        let (key, value) = (read(lua, bytes, depth + 1)?, read(lua, bytes, depth + 1)?);
        table.raw_set(key, value).map_err(|error| text_of(&error))?;
    }
    Ok(Value::Table(table))
}

fn table(lua: &Lua, depth: usize) -> Result<Table, String> {
    if depth == MAX_READ_DEPTH {
        return Err(damaged());
    }
    lua.create_table().map_err(|error| text_of(&error))
}

fn missing() -> String {
    "Missing bytes in input.".into()
}

fn damaged() -> String {
    "Bad data format in input.".into()
}
