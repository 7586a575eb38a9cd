//! Lua's `struct` library: `pack`, `unpack` and `size`.
//!
//! A *layout* is the format string. For example, `>I2c0` is a big-endian length of two bytes, and
//! then a string of that length.

use std::str::Bytes as Letters;

use mlua::{Lua, LuaString, MultiValue, Table, Value};

use super::{
    limits::{MAX_MEMORY, NO_MEMORY, at_call, text_of, within_quota},
    number::{as_number, number_of},
};

/// The most bytes of an integer.
const MAX_INTEGER: usize = 32;
/// The most results of `unpack`: Lua has no room for more.
const MAX_VALUES: usize = 8000;
/// The alignment that `!` sets if no number follows it.
const MAX_ALIGN: usize = 8;

/// The table that scripts know as `struct`.
pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let pack = |lua: &Lua, values: MultiValue| {
        let mut values = values.into_iter();
        let layout = text(values.next(), 1, "pack").map_err(|why| at_call(lua, why))?;
        let packed =
            pack(lua, &layout.to_string_lossy(), values).map_err(|why| at_call(lua, why))?;
        lua.create_string(packed)
    };
    library.raw_set("pack", lua.create_function(pack)?)?;
    let unpack =
        |lua: &Lua, values: MultiValue| unpack_all(lua, values).map_err(|why| at_call(lua, why));
    library.raw_set("unpack", lua.create_function(unpack)?)?;
    let size = |lua: &Lua, values: MultiValue| {
        let layout = text(values.into_iter().next(), 1, "size").map_err(|why| at_call(lua, why))?;
        size(&layout.to_string_lossy()).map_err(|why| at_call(lua, why))
    };
    library.raw_set("size", lua.create_function(size)?)?;
    Ok(library)
}

fn unpack_all(lua: &Lua, values: MultiValue) -> Result<MultiValue, String> {
    let mut values = values.into_iter();
    let layout = text(values.next(), 1, "unpack")?;
    let data = text(values.next(), 2, "unpack")?;
    let from = as_number(lua, values.next().as_ref()).unwrap_or(1.0);
    unpack(lua, &layout.to_string_lossy(), &data.as_bytes(), from)
}

/// Requires a string as argument number `at` of the function `name`.
fn text(value: Option<Value>, at: usize, name: &str) -> Result<LuaString, String> {
    match value {
        Some(Value::String(text)) => Ok(text),
        other => {
            let found = other.as_ref().map_or("no value", Value::type_name);
            Err(format!("bad argument #{at} to '{name}' (string expected, got {found})"))
        }
    }
}

/// One format option that stands for bytes.
struct LayoutItem {
    letter: u8,
    /// The size in bytes. 0 for a string of variable length: `s` or `c0`.
    size: usize,
    /// The bytes of padding before the item.
    gap: usize,
    /// Whether the item is big-endian.
    is_big_endian: bool,
}

/// Reads a layout.
struct Layout<'a> {
    letters: std::iter::Peekable<Letters<'a>>,
    is_big_endian: bool,
    align: usize,
}

impl<'a> Layout<'a> {
    fn new(text: &'a str) -> Self {
        Self { letters: text.bytes().peekable(), is_big_endian: false, align: 1 }
    }

    /// Reads the number after an option. `usual` is the default.
    fn number(&mut self, usual: usize) -> Result<usize, String> {
        let mut number = None;
        while let Some(digit) = self.letters.next_if(u8::is_ascii_digit) {
            let before = number.unwrap_or(0_usize).checked_mul(10);
            let sum = before.and_then(|before| before.checked_add((digit - b'0').into()));
            number = Some(sum.ok_or("integral size overflow")?);
        }
        Ok(number.unwrap_or(usual))
    }

    /// The next item, which begins at offset `at` of the data. Applies the options for byte order
    /// and alignment that precede the item.
    fn next(&mut self, at: usize) -> Result<Option<LayoutItem>, String> {
        while let Some(letter) = self.letters.next() {
            within_quota(1)?;
            let size = match letter {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'f' => 4,
                b's' => 0,
                b'c' => self.number(1)?,
                b'i' | b'I' => match self.number(4)? {
                    size @ 1..=MAX_INTEGER => size,
                    size => {
                        return Err(format!(
                            "integral size {size} is larger than limit of {MAX_INTEGER}"
                        ));
                    }
                },
                b' ' => continue,
                b'<' | b'>' => {
                    self.is_big_endian = letter == b'>';
                    continue;
                }
                b'!' => {
                    self.align = self.number(MAX_ALIGN)?;
                    if !self.align.is_power_of_two() {
                        return Err("alignment is not a power of 2".into());
                    }
                    continue;
                }
                other => return Err(format!("invalid format option '{}'", char::from(other))),
            };
            let align = size.min(self.align);
            let is_aligned = letter == b'c' || align == 0 || !align.is_power_of_two();
            let gap = if is_aligned { 0 } else { at.next_multiple_of(align) - at };
            return Ok(Some(LayoutItem { letter, size, gap, is_big_endian: self.is_big_endian }));
        }
        Ok(None)
    }
}

fn pack(
    lua: &Lua,
    layout: &str,
    mut values: impl Iterator<Item = Value>,
) -> Result<Vec<u8>, String> {
    // `at` is the number of the current Lua argument, for error messages.
    let (mut layout, mut packed, mut at) = (Layout::new(layout), Vec::new(), 1);
    while let Some(LayoutItem { letter, size, gap, is_big_endian }) = layout.next(packed.len())? {
        if packed.len() > MAX_MEMORY {
            return Err(NO_MEMORY.into());
        }
        packed.resize(packed.len() + gap, 0);
        if letter == b'x' {
            packed.push(0);
            continue;
        }
        at += 1;
        let value = values.next();
        if matches!(letter, b'c' | b's') {
            let text = match &value {
                Some(number @ (Value::Integer(_) | Value::Number(_))) => {
                    number.to_string().map_err(|error| error.to_string())?.into_bytes()
                }
                _ => text(value, at, "pack")?.as_bytes().to_vec(),
            };
            let size = if size == 0 { text.len() } else { size };
            let text = text.get(..size);
            packed.extend(text.ok_or(format!("bad argument #{at} to 'pack' (string too short)"))?);
            packed.extend((letter == b's').then_some(0));
            continue;
        }
        let number = as_number(lua, value.as_ref()).ok_or_else(|| {
            let found = value.as_ref().map_or("no value", Value::type_name);
            format!("bad argument #{at} to 'pack' (number expected, got {found})")
        })?;
        let mut bytes = match letter {
            b'f' => (number as f32).to_le_bytes().to_vec(),
            b'd' => number.to_le_bytes().to_vec(),
            _ => {
                // As in C, where a negative number is converted first.
                let whole =
                    if number < 0.0 { number as i64 } else { (number as u64).cast_signed() };
                let mut bytes = whole.to_le_bytes().to_vec();
                bytes.resize(size, 0);
                bytes
            }
        };
        if is_big_endian {
            bytes.reverse();
        }
        packed.extend(bytes);
    }
    Ok(packed)
}

fn unpack(lua: &Lua, layout: &str, data: &[u8], from: f64) -> Result<MultiValue, String> {
    let too_short = || "bad argument #2 to 'unpack' (data string too short)".to_owned();
    if from < 1.0 {
        return Err("bad argument #3 to 'unpack' (offset must be 1 or greater)".into());
    }
    let (mut layout, mut at, mut values) = (Layout::new(layout), from as usize - 1, Vec::new());
    let text =
        |bytes: &[u8]| lua.create_string(bytes).map(Value::String).map_err(|error| text_of(&error));
    while let Some(LayoutItem { letter, mut size, gap, is_big_endian }) = layout.next(at)? {
        if values.len() >= MAX_VALUES {
            return Err("stack overflow (too many results)".into());
        }
        at = at.saturating_add(gap);
        if letter == b'c' && size == 0 {
            let length = values.pop().as_ref().and_then(number_of);
            size = length.ok_or("format 'c0' needs a previous size")? as usize;
        }
        let rest = data.get(at..).ok_or_else(too_short)?;
        if letter == b's' {
            let end = rest.iter().position(|byte| *byte == 0);
            let end = end.ok_or("unfinished string in data")?;
            values.push(text(&rest[..end])?);
            at += end + 1;
            continue;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        at += size;
        let mut ordered = bytes.to_vec();
        if is_big_endian && letter != b'c' {
            ordered.reverse();
        }
        values.push(match letter {
            b'x' => continue,
            b'c' => text(bytes)?,
            b'f' => Value::Number(f32::from_le_bytes(fixed(&ordered)).into()),
            b'd' => Value::Number(f64::from_le_bytes(fixed(&ordered))),
            letter => {
                let is_signed = letter.is_ascii_lowercase();
                let is_negative = ordered.last().is_some_and(|last| *last >= 1 << 7);
                ordered.resize(8, if is_signed && is_negative { 0xff } else { 0 });
                let number = u64::from_le_bytes(fixed(&ordered));
                let number = if is_signed { number.cast_signed() as f64 } else { number as f64 };
                Value::Number(number)
            }
        });
    }
    values.push(Value::Number(at as f64 + 1.0));
    Ok(values.into())
}

/// The first bytes, of which there are enough.
fn fixed<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.first_chunk().copied().unwrap_or([0; N])
}

fn size(layout: &str) -> Result<f64, String> {
    let (mut layout, mut at) = (Layout::new(layout), 0_usize);
    while let Some(LayoutItem { letter, size, gap, .. }) = layout.next(at)? {
        if letter == b's' || letter == b'c' && size == 0 {
            let what = if letter == b's' { "variable-size" } else { "variable-length" };
            return Err(format!("bad argument #1 to 'size' ({what} format in 'size')"));
        }
        at = at.saturating_add(gap).saturating_add(size);
    }
    Ok(at as f64)
}
