//! `bit`: operations on the 32 bits of a number.

use mlua::{Lua, MultiValue, Table, Value};

use super::{limits::at_call, number::as_number};

/// The table that scripts know as `bit`.
pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let add = |name: &'static str, run: fn(&Arguments) -> Result<i32, String>| {
        let run = move |lua: &Lua, values: MultiValue| {
            let arguments = Arguments { lua, name, values: values.into_iter().collect() };
            run(&arguments).map_err(|why| at_call(lua, why))
        };
        library.raw_set(name, lua.create_function(run)?)
    };
    add("tobit", |given| given.bits(0))?;
    add("bnot", |given| Ok(!given.bits(0)?))?;
    add("band", |given| given.all(|one, other| one & other))?;
    add("bor", |given| given.all(|one, other| one | other))?;
    add("bxor", |given| given.all(|one, other| one ^ other))?;
    // Only the lower five bits of the second number count.
    add("lshift", |given| Ok(given.bits(0)?.wrapping_shl(given.bits(1)? as u32)))?;
    add("rshift", |given| Ok((given.bits(0)? as u32).wrapping_shr(given.bits(1)? as u32) as i32))?;
    add("arshift", |given| Ok(given.bits(0)?.wrapping_shr(given.bits(1)? as u32)))?;
    add("rol", |given| Ok(given.bits(0)?.rotate_left(given.bits(1)? as u32 % 32)))?;
    add("ror", |given| Ok(given.bits(0)?.rotate_right(given.bits(1)? as u32 % 32)))?;
    add("bswap", |given| Ok(given.bits(0)?.swap_bytes()))?;
    let hex = |lua: &Lua, values: MultiValue| {
        let given = Arguments { lua, name: "tohex", values: values.into_iter().collect() };
        given.hex().map_err(|why| at_call(lua, why))
    };
    library.raw_set("tohex", lua.create_function(hex)?)?;
    Ok(library)
}

struct Arguments<'a> {
    lua: &'a Lua,
    /// The function's.
    name: &'static str,
    values: Vec<Value>,
}

impl Arguments<'_> {
    fn bits(&self, at: usize) -> Result<i32, String> {
        let value = self.values.get(at);
        let number = as_number(self.lua, value).ok_or_else(|| {
            let found = value.map_or("no value", Value::type_name);
            let (name, at) = (self.name, at + 1);
            format!("bad argument #{at} to '{name}' (number expected, got {found})")
        })?;
        Ok(number.round_ties_even() as i64 as i32)
    }

    fn all(&self, join: fn(i32, i32) -> i32) -> Result<i32, String> {
        (1..self.values.len()).try_fold(self.bits(0)?, |all, at| Ok(join(all, self.bits(at)?)))
    }

    /// The last digits of the number, in upper case if their count is negative.
    fn hex(&self) -> Result<String, String> {
        let (bits, count) = (self.bits(0)?, if self.values.len() > 1 { self.bits(1)? } else { 8 });
        let digits = match count {
            0.. => format!("{bits:08x}"),
            _ => format!("{bits:08X}"),
        };
        Ok(digits[8 - count.unsigned_abs().min(8) as usize..].to_owned())
    }
}
