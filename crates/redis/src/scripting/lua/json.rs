//! `cjson`, which turns values of scripts into JSON and back.
//!
//! As that library does, it takes some text that is not JSON, such as `nan` and `0x10`.

use std::{borrow::Cow, ops::RangeInclusive};

use mlua::{Error, Lua, LuaString, Table, Value};

use super::{
    limits::{NO_MEMORY, creating, text_of, within_quota},
    number::{self, number_of},
};

/// The deepest nesting of tables, in both directions.
const MAX_DEPTH: usize = 1000;
/// An array with a higher index than this may have at most as many gaps as values.
const SAFE_INDEX: usize = 10;
/// Escaping or reading this many bytes of a string counts as one step of the request's quota.
const STEP_BYTES: usize = 64;
/// About the JSON of a small table.
const USUAL_BYTES: usize = 128;
/// The most bytes in Lua for one byte of JSON: half of a table, in an array that grows.
const GROWTH: usize = 48;

/// The JSON of a value, with at most `room` bytes.
///
/// # Errors
/// The error message of cjson.
pub(super) fn encode(value: &Value, room: usize) -> Result<Vec<u8>, String> {
    // `open` is the stack of unfinished tables, the innermost last.
    let (mut text, mut open) = (Vec::new(), Vec::new());
    let mut room_ahead = room;
    write(value, &mut text, &mut open, &mut room_ahead)?;
    loop {
        let depth = open.len();
        let Some(table) = open.last_mut() else { return Ok(text) };
        if depth > MAX_DEPTH {
            return Err(format!("Cannot serialise, excessive nesting ({depth})"));
        }
        if text.len() > room {
            return Err(NO_MEMORY.into());
        }
        let value = match &mut table.rest {
            Rest::Items(places) => match places.next() {
                Some(place) => {
                    text.extend((place > 1).then_some(b','));
                    table.table.raw_get(place)
                }
                None => {
                    text.push(b']');
                    open.pop();
                    continue;
                }
            },
            Rest::Fields(keys) => {
                let Some(key) = keys.next() else {
                    text.push(b'}');
                    open.pop();
                    continue;
                };
                text.extend((text.last() != Some(&b'{')).then_some(b','));
                let (name, value) = match key {
                    Key::Written(fields) => {
                        text.extend_from_slice(&fields);
                        continue;
                    }
                    Key::Text(name) => {
                        let value = table.table.raw_get(LuaString::wrap(&name));
                        (name, value)
                    }
                    Key::Number(key) => (number::text(key, 14).into(), table.table.raw_get(key)),
                };
                quote(&name, &mut text);
                text.push(b':');
                value
            }
        };
        write(&value.map_err(|error| text_of(&error))?, &mut text, &mut open, &mut room_ahead)?;
    }
}

/// A table whose JSON has begun.
struct Open {
    table: Table,
    rest: Rest,
}

/// The indexes or keys of a table that are still to be written. They are plain Rust data, because
/// `mlua` can hold only a few thousand Lua values at once.
enum Rest {
    Items(RangeInclusive<usize>),
    Fields(std::vec::IntoIter<Key>),
}

enum Key {
    Text(Vec<u8>),
    Number(f64),
    /// The JSON of neighbouring fields that have no tables, so that they need no lookup.
    Written(Vec<u8>),
}

/// Writes a value, or the beginning of a table. Fields that are written ahead of their turn count
/// against `room_ahead`.
fn write(
    value: &Value,
    text: &mut Vec<u8>,
    open: &mut Vec<Open>,
    room_ahead: &mut usize,
) -> Result<(), String> {
    let Value::Table(table) = value else { return write_plain(value, text) };
    within_quota(1)?;
    let rest = rest(table, room_ahead)?;
    text.push(if matches!(rest, Rest::Items(_)) { b'[' } else { b'{' });
    open.push(Open { table: table.clone(), rest });
    Ok(())
}

/// Writes a value that is no table.
fn write_plain(value: &Value, text: &mut Vec<u8>) -> Result<(), String> {
    let string = value.as_string().map(LuaString::as_bytes);
    within_quota(1 + string.as_ref().map_or(0, |string| string.len() / STEP_BYTES))?;
    match (value, string, number_of(value)) {
        (_, Some(string), _) => quote(&string, text),
        (_, _, Some(number)) if number.is_finite() => text.extend(number::text(number, 14).bytes()),
        (_, _, Some(_)) => return Err("Cannot serialise number: must not be NaN or Inf".into()),
        (Value::Boolean(true), ..) => text.extend(b"true"),
        (Value::Boolean(false), ..) => text.extend(b"false"),
        _ if value.is_nil() || value.is_null() => text.extend(b"null"),
        _ => return Err(format!("Cannot serialise {}: type not supported", value.type_name())),
    }
    Ok(())
}

/// The items of a table if all its keys are indexes, or else its fields.
fn rest(table: &Table, room_ahead: &mut usize) -> Result<Rest, String> {
    let (mut keys, mut highest, mut is_array) = (Vec::new(), 0, true);
    let mut add = |key: Value, value: Value| {
        let name = key.as_string().map(LuaString::as_bytes);
        within_quota(1 + name.as_ref().map_or(0, |name| name.len() / STEP_BYTES))?;
        let number = number_of(&key);
        match number {
            Some(index) if index >= 1.0 && index.fract() == 0.0 => {
                highest = highest.max(index as usize);
            }
            _ => is_array = false,
        }
        match (name, number) {
            (_, Some(number)) => keys.push(Key::Number(number)),
            (Some(name), _) if value.is_table() => keys.push(Key::Text(name.to_vec())),
            (Some(name), _) => {
                let last = keys.pop_if(|last| matches!(last, Key::Written(_)));
                let mut text = match last {
                    Some(Key::Written(text)) => text,
                    _ => Vec::with_capacity(USUAL_BYTES),
                };
                let before = text.len();
                text.extend((before > 0).then_some(b','));
                quote(&name, &mut text);
                text.push(b':');
                write_plain(&value, &mut text)?;
                *room_ahead = room_ahead.checked_sub(text.len() - before).ok_or(NO_MEMORY)?;
                keys.push(Key::Written(text));
            }
            (None, None) => {
                let kind = key.type_name();
                return Err(format!(
                    "Cannot serialise {kind}: table key must be a number or string"
                ));
            }
        }
        Ok(())
    };
    let added = table.for_each(|key, value| add(key, value).map_err(Error::RuntimeError));
    added.map_err(|error| text_of(&error))?;
    if !is_array || highest == 0 {
        return Ok(Rest::Fields(keys.into_iter()));
    }
    if highest > SAFE_INDEX && highest > 2 * keys.len() {
        return Err("Cannot serialise table: excessively sparse array".into());
    }
    Ok(Rest::Items(1..=highest))
}

fn quote(value: &[u8], text: &mut Vec<u8>) {
    text.push(b'"');
    let is_plain = |byte: &&u8| !matches!(byte, b'"' | b'\\' | b'/' | 0..32 | 127);
    let (plain, rest) = value.split_at(value.iter().take_while(is_plain).count());
    text.extend_from_slice(plain);
    for byte in rest {
        match byte {
            b'"' | b'\\' | b'/' => text.extend([b'\\', *byte]),
            8 => text.extend(b"\\b"),
            b'\t' => text.extend(b"\\t"),
            b'\n' => text.extend(b"\\n"),
            12 => text.extend(b"\\f"),
            b'\r' => text.extend(b"\\r"),
            0..32 | 127 => {
                let digit = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
                text.extend([b'\\', b'u', b'0', b'0', digit(byte >> 4), digit(byte & 15)]);
            }
            other => text.push(*other),
        }
    }
    text.push(b'"');
}

/// The value of a JSON text.
///
/// # Errors
/// The error message of cjson.
pub(super) fn decode(lua: &Lua, text: &[u8]) -> Result<Value, String> {
    within_quota(text.len() / STEP_BYTES)?;
    creating(lua, GROWTH * text.len(), || read(lua, text))
}

fn read(lua: &Lua, text: &[u8]) -> Result<Value, String> {
    let mut tokens = Tokens { text, at: 0 };
    let mut open: Vec<(Table, Destination)> = Vec::new();
    let mut token = tokens.next(lua);
    loop {
        within_quota(1)?;
        // A value, or the beginning or the end of a table.
        let value = match token {
            Lexeme { kind: Token::Value(value, _), .. } => value,
            Lexeme { at, kind: Token::Mark(mark @ (b'[' | b'{')) } => {
                if open.len() == MAX_DEPTH {
                    let depth = MAX_DEPTH + 1;
                    return Err(format!(
                        "Found too many nested data structures ({depth}) at character {at}"
                    ));
                }
                let table = lua.create_table().map_err(|error| text_of(&error))?;
                token = tokens.next(lua);
                let is_array = mark == b'[';
                // An empty table. In ASCII, `]` is `[` + 2, and `}` is `{` + 2.
                if matches!(token.kind, Token::Mark(end) if end == mark + 2) {
                    Value::Table(table)
                } else {
                    let place = if is_array {
                        Destination::Index(1)
                    } else {
                        let key = tokens.key(lua, token)?;
                        token = tokens.next(lua);
                        key
                    };
                    open.push((table, place));
                    continue;
                }
            }
            other => return Err(expected("value", &other)),
        };
        // The value belongs to the innermost table, which may end with it.
        let mut value = value;
        loop {
            token = tokens.next(lua);
            let Some((table, place)) = open.last_mut() else {
                return match token.kind {
                    Token::End => Ok(value),
                    _ => Err(expected("the end", &token)),
                };
            };
            let set = match &*place {
                Destination::Index(index) => table.raw_set(*index, value),
                Destination::Key(key) => table.raw_set(key, value),
            };
            set.map_err(|error| text_of(&error))?;
            match (&mut *place, &token.kind) {
                (Destination::Index(index), Token::Mark(b',')) => {
                    *index += 1;
                    token = tokens.next(lua);
                    break;
                }
                (Destination::Key(_), Token::Mark(b',')) => {
                    token = tokens.next(lua);
                    *place = tokens.key(lua, token)?;
                    token = tokens.next(lua);
                    break;
                }
                (Destination::Index(_), Token::Mark(b']'))
                | (Destination::Key(_), Token::Mark(b'}')) => {
                    value = open.pop().map_or(Value::Nil, |(table, _)| Value::Table(table));
                }
                (Destination::Index(_), _) => return Err(expected("comma or array end", &token)),
                (Destination::Key(_), _) => return Err(expected("comma or object end", &token)),
            }
        }
    }
}

/// Where the next value of a table goes.
enum Destination {
    Index(i64),
    Key(Value),
}

enum Token {
    /// A value with the name of its kind.
    Value(Value, &'static str),
    /// One of `[]{},:`.
    Mark(u8),
    End,
    Invalid(&'static str),
}

/// A token, with the number of its first character.
struct Lexeme {
    at: usize,
    kind: Token,
}

fn expected(what: &str, Lexeme { at, kind: found }: &Lexeme) -> String {
    let found = match found {
        Token::Value(_, kind) => kind,
        Token::Mark(b'[') => "T_ARR_BEGIN",
        Token::Mark(b']') => "T_ARR_END",
        Token::Mark(b'{') => "T_OBJ_BEGIN",
        Token::Mark(b'}') => "T_OBJ_END",
        Token::Mark(b',') => "T_COMMA",
        Token::Mark(_) => "T_COLON",
        Token::End => "T_END",
        Token::Invalid(why) => why,
    };
    format!("Expected {what} but found {found} at character {at}")
}

struct Tokens<'a> {
    text: &'a [u8],
    at: usize,
}

impl Tokens<'_> {
    /// The next token.
    fn next(&mut self, lua: &Lua) -> Lexeme {
        while self.text.get(self.at).is_some_and(|byte| b" \t\r\n".contains(byte)) {
            self.at += 1;
        }
        let (start, rest) = (self.at + 1, &self.text[self.at..]);
        let word = |word: &[u8]| rest.starts_with(word);
        let (token, length) = match rest {
            [] => (Token::End, 0),
            [mark @ (b'[' | b']' | b'{' | b'}' | b',' | b':'), ..] => (Token::Mark(*mark), 1),
            [b'"', ..] => return self.string(lua),
            _ if word(b"true") => (Token::Value(Value::Boolean(true), "T_BOOLEAN"), 4),
            _ if word(b"false") => (Token::Value(Value::Boolean(false), "T_BOOLEAN"), 5),
            _ if word(b"null") => (Token::Value(Value::NULL, "T_NULL"), 4),
            [b'-' | b'0'..=b'9' | b'i' | b'I' | b'n' | b'N', ..] => match number::prefix(rest) {
                Some((value, length)) => (Token::Value(Value::Number(value), "T_NUMBER"), length),
                None if matches!(rest[0], b'-' | b'0'..=b'9') => {
                    (Token::Invalid("invalid number"), 0)
                }
                None => (Token::Invalid("invalid token"), 0),
            },
            _ => (Token::Invalid("invalid token"), 0),
        };
        self.at += length;
        Lexeme { at: start, kind: token }
    }

    /// A string, which begins here.
    fn string(&mut self, lua: &Lua) -> Lexeme {
        let start = self.at + 1;
        // Most strings have no escape, and need no copy.
        let plain = self.text[start..].iter().take_while(|byte| !matches!(byte, b'"' | b'\\'));
        self.at = start + plain.count();
        let mut value = Cow::Borrowed(&self.text[start..self.at]);
        loop {
            let rest = &self.text[self.at..];
            let invalid = |why| Lexeme { at: self.at + 1, kind: Token::Invalid(why) };
            let (byte, length) = match rest {
                [] => return invalid("unexpected end of string"),
                [b'"', ..] => break,
                [b'\\', b'u', ..] => {
                    let Some((char, length)) = escaped_char(rest) else {
                        return invalid("invalid unicode escape code");
                    };
                    value.to_mut().extend(char.encode_utf8(&mut [0; 4]).bytes());
                    self.at += length;
                    continue;
                }
                [b'\\', escape, ..] => {
                    let byte = match escape {
                        b'"' | b'\\' | b'/' => *escape,
                        b'b' => 8,
                        b'f' => 12,
                        b'n' => b'\n',
                        b'r' => b'\r',
                        b't' => b'\t',
                        _ => return invalid("invalid escape code"),
                    };
                    (byte, 2)
                }
                [byte, ..] => (*byte, 1),
            };
            value.to_mut().push(byte);
            self.at += length;
        }
        self.at += 1;
        let kind = match lua.create_string(&value) {
            Ok(value) => Token::Value(Value::String(value), "T_STRING"),
            Err(_) => Token::Invalid("too much text for the memory of a script"),
        };
        Lexeme { at: start, kind }
    }

    /// The key of an object's next value, and the colon after it.
    fn key(&mut self, lua: &Lua, token: Lexeme) -> Result<Destination, String> {
        let Token::Value(key @ Value::String(_), _) = token.kind else {
            return Err(expected("object key string", &token));
        };
        match self.next(lua) {
            Lexeme { kind: Token::Mark(b':'), .. } => Ok(Destination::Key(key)),
            other => Err(expected("colon", &other)),
        }
    }
}

/// The character of `\uXXXX`, or of two of them, with its length.
fn escaped_char(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..)?.strip_prefix(b"\\u")?.get(..4)?;
        let is_hex = digits.iter().all(u8::is_ascii_hexdigit);
        u32::from_str_radix(std::str::from_utf8(digits).ok().filter(|_| is_hex)?, 16).ok()
    };
    match unit(0)? {
        high @ 0xd800..0xdc00 => {
            let low = unit(6).filter(|low| (0xdc00..0xe000).contains(low))?;
            Some((char::from_u32(0x1_0000 + ((high - 0xd800) << 10) + (low - 0xdc00))?, 12))
        }
        one => Some((char::from_u32(one)?, 6)),
    }
}
