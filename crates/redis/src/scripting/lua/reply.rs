//! Replies as scripts know them, and back.

use bytes::Bytes;
use mlua::{Error, Lua, Table, Value};

use super::{
    limits::{FEW_BYTES, broken, creating, late, within_quota},
    number::number_of,
    state::State,
};
use crate::{
    admission::quota::STEP_BYTES,
    protocol::reply::{Reply, Version, in_arrays},
    values::scores,
};

/// The deepest table in the reply of a script.
const MAX_DEPTH: usize = 64;

/// The value of a reply, in the version of the protocol that the script has chosen.
pub(super) fn from_reply(lua: &Lua, reply: Reply, version: Version) -> mlua::Result<Value> {
    /// An element takes at most so many times its memory in Lua, where it may be a table.
    const GROWTH: usize = 8;
    creating(lua, FEW_BYTES + GROWTH * reply.value_bytes(), || value_of(lua, reply, version))
}

fn value_of(lua: &Lua, reply: Reply, version: Version) -> mlua::Result<Value> {
    let bytes = if let Reply::Bulk(_) | Reply::Paged(_) = reply { reply.value_bytes() } else { 0 };
    within_quota(1 + bytes / STEP_BYTES).map_err(Error::runtime)?;
    let is_three = version == Version::Three;
    let value = |reply| value_of(lua, reply, version);
    let table = |name: &str, value: Value| {
        let table = lua.create_table_with_capacity(0, 1)?;
        table.raw_set(name, value)?;
        Ok(Value::Table(table))
    };
    let text = |text: &[u8]| Ok::<_, Error>(Value::String(lua.create_string(text)?));
    let array = |len: usize, items: &mut dyn Iterator<Item = Reply>| {
        let table = lua.create_table_with_capacity(len, 0)?;
        for (at, item) in items.enumerate() {
            table.raw_set(at + 1, value(item)?)?;
        }
        Ok(Value::Table(table))
    };
    match reply {
        Reply::Simple(word) => table("ok", text(word.as_bytes())?),
        Reply::Status(word) => table("ok", text(word.as_bytes())?),
        Reply::Error(error) => table("err", text(error.as_bytes())?),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        // Scripts call no command whose reply is encoded.
        Reply::Bulk(value) | Reply::Encoded(value) => text(&value),
        Reply::Paged(value) => text(&value.contiguous()),
        Reply::Null | Reply::NullArray if is_three => Ok(Value::Nil),
        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Boolean(value) => Ok(Value::Boolean(value)),
        Reply::Double(number) if is_three => {
            table("double", Value::Number(number.parse().unwrap_or(f64::NAN)))
        }
        Reply::BigNumber(number) if is_three => table("big_number", text(number.as_bytes())?),
        Reply::Double(number) | Reply::BigNumber(number) => text(number.as_bytes()),
        Reply::Text(format, value) if is_three => {
            let parts = lua.create_table()?;
            parts.raw_set("format", text(&format)?)?;
            parts.raw_set("string", text(&value)?)?;
            table("verbatim_string", Value::Table(parts))
        }
        Reply::Text(_, value) => text(&value),
        Reply::Map(pairs) if is_three => {
            let map = lua.create_table()?;
            for (key, item) in pairs {
                map.raw_set(value(key)?, value(item)?)?;
            }
            table("map", Value::Table(map))
        }
        Reply::Set(items) if is_three => {
            let set = lua.create_table()?;
            for item in items {
                set.raw_set(value(item)?, true)?;
            }
            table("set", Value::Table(set))
        }
        Reply::Map(pairs) => {
            array(2 * pairs.len(), &mut pairs.into_iter().flat_map(|(key, value)| [key, value]))
        }
        Reply::Pairs(pairs) if is_three => array(pairs.len(), &mut in_arrays(pairs)),
        Reply::Entries(pairs) if !is_three => array(pairs.len(), &mut in_arrays(pairs)),
        Reply::Pairs(pairs) | Reply::Entries(pairs) => value(Reply::Map(pairs)),
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
            array(items.len(), &mut items.into_iter())
        }
    }
}

/// What a script returned, as the reply to its client.
///
/// # Errors
/// If it is too large or too deep, or the time of the script is over.
pub(super) fn to_reply(value: &Value, state: &State) -> Result<Reply, Reply> {
    Returned { room: state.most_memory(), version: state.version() }.reply(value, MAX_DEPTH)
}

struct Returned {
    /// The most bytes that the rest may have.
    room: usize,
    version: Version,
}

impl Returned {
    /// Counts the bytes of a part before they are copied.
    fn spend(&mut self, bytes: usize) -> Result<(), Reply> {
        within_quota(1 + bytes / STEP_BYTES).map_err(|_| late())?;
        let left = self.room.checked_sub(bytes);
        self.room = left.ok_or_else(|| broken(Error::MemoryError(String::new())))?;
        Ok(())
    }

    /// Tables may be at most `depth` deep.
    fn reply(&mut self, value: &Value, depth: usize) -> Result<Reply, Reply> {
        self.spend(size_of::<Reply>())?;
        Ok(match value {
            Value::Boolean(value) if self.version == Version::Three => Reply::Boolean(*value),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Integer(number) => Reply::Integer(*number),
            // As in Redis, the fraction is lost.
            Value::Number(number) => Reply::Integer(*number as i64),
            Value::String(text) => {
                let text = text.as_bytes();
                self.spend(text.len())?;
                Reply::Bulk(Bytes::copy_from_slice(&text))
            }
            Value::Table(_) if depth == 0 => {
                return Err(Reply::error("ERR reached lua stack limit"));
            }
            Value::Table(table) => self.table(table, depth - 1)?,
            _ => Reply::Null,
        })
    }

    fn text(&mut self, field: Value) -> Result<Option<String>, Reply> {
        let Value::String(text) = field else { return Ok(None) };
        self.spend(text.as_bytes().len()).map(|()| Some(text.to_string_lossy()))
    }

    /// A table with one of these fields is a reply of its kind, and any other one an array.
    fn table(&mut self, table: &Table, depth: usize) -> Result<Reply, Reply> {
        let field = |name: &str| table.raw_get(name).unwrap_or(Value::Nil);
        if let Some(error) = self.text(field("err"))? {
            return Ok(Reply::Error(error));
        }
        if let Some(word) = self.text(field("ok"))? {
            return Ok(Reply::Status(word));
        }
        if let Some(number) = number_of(&field("double")) {
            return Ok(Reply::Double(scores::text(number)));
        }
        if let Value::Table(map) = field("map") {
            let mut pairs = Vec::new();
            for pair in map.pairs::<Value, Value>() {
                let (key, value) = pair.map_err(broken)?;
                pairs.push((self.reply(&key, depth)?, self.reply(&value, depth)?));
            }
            return Ok(Reply::Map(pairs));
        }
        if let Value::Table(set) = field("set") {
            let mut items = Vec::new();
            for pair in set.pairs::<Value, Value>() {
                items.push(self.reply(&pair.map_err(broken)?.0, depth)?);
            }
            return Ok(Reply::Set(items));
        }
        if let Some(digits) = self.text(field("big_number"))? {
            return Ok(Reply::BigNumber(digits));
        }
        if let Value::Table(parts) = field("verbatim_string")
            && let (Ok(Value::String(format)), Ok(Value::String(text))) =
                (parts.raw_get("format"), parts.raw_get("string"))
        {
            self.spend(text.as_bytes().len())?;
            let (format, text) = (format.as_bytes(), Bytes::copy_from_slice(&text.as_bytes()));
            let letter = |at| format.get(at).copied().unwrap_or(b' ');
            return Ok(Reply::Text([0, 1, 2].map(letter), text));
        }
        let mut items = Vec::new();
        loop {
            match table.raw_get(items.len() + 1) {
                Ok(Value::Nil) | Err(_) => return Ok(Reply::Array(items)),
                Ok(value) => items.push(self.reply(&value, depth)?),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::WorkQuota;

    #[test]
    fn a_reply_that_repeats_its_parts_ends_with_the_quota_or_at_its_limit() {
        let (lua, state) = (Lua::new(), State::default());
        let repeated = |part: &str| -> Value {
            let text = format!(
                "local s = ('x'):rep(1e6) local t = {part} for n = 1, 60 do t = {{t, t}} end \
                 return t"
            );
            lua.load(text).eval().unwrap()
        };
        let mut work = WorkQuota::default();
        assert!(work.run(|| assert_eq!(to_reply(&repeated("{}"), &state), Err(late()))).is_err());
        let verbatim = "{verbatim_string = {format = 'txt', string = s}}";
        for part in ["s", "{ok = s}", "{err = s}", "{big_number = s}", verbatim] {
            let refused = to_reply(&repeated(part), &state);
            assert_eq!(
                refused,
                Err(Reply::error("ERR the script needs more than 16 MiB")),
                "{part}"
            );
        }
    }
}
