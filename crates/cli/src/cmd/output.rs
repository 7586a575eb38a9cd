//! Prints results and messages as text or JSON, and formats keys and values for both.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use clap::ValueEnum;
use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::{Map, Value, json};
use tracing::Level;

use super::Failure;
use crate::{
    client::{AnyValue, Element, ElementsType, Hash},
    observe::tracing::say,
    state::{EntryId, fields_of_entry},
    table::{Style, Table},
};

/// The format of results and errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// For people and pipes.
    Text,
    /// For scripts: one JSON value per line.
    Json,
}

/// Prints the results of a command.
#[derive(Debug, Clone, Copy)]
pub struct Printer {
    /// The format.
    pub output: Output,
}

impl Printer {
    /// Creates a printer for this format.
    pub fn new(output: Output) -> Self {
        Self { output }
    }

    /// Whether the format is JSON.
    pub fn is_json(self) -> bool {
        self.output == Output::Json
    }

    /// Prints bytes and a newline to standard output.
    ///
    /// # Errors
    /// If standard output fails.
    pub fn bytes(self, bytes: &[u8]) -> Result<(), Failure> {
        let mut out = io::stdout().lock();
        out.write_all(bytes)
            .and_then(|()| out.write_all(b"\n"))
            .and_then(|()| out.flush())
            .map_err(Failure::stdout)
    }

    /// Prints bytes to standard output, without a newline after them.
    ///
    /// # Errors
    /// If standard output fails.
    pub fn raw(self, bytes: &[u8]) -> Result<(), Failure> {
        let mut out = io::stdout().lock();
        out.write_all(bytes).and_then(|()| out.flush()).map_err(Failure::stdout)
    }

    /// Prints a JSON value on one line to standard output.
    ///
    /// # Errors
    /// If standard output fails.
    pub fn json(self, value: &Value) -> Result<(), Failure> {
        self.bytes(value.to_string().as_bytes())
    }

    /// Prints a message to standard error. Silent in JSON mode, where the result has all
    /// information.
    pub fn note(self, message: &str) {
        if !self.is_json() {
            say(Level::INFO, message);
        }
    }

    /// Prints a warning to standard error. Unlike a note, it also appears in JSON mode, as an
    /// object.
    pub fn warn(self, message: &str) {
        match self.is_json() {
            true => complain(&json!({ "warning": { "message": message } }).to_string()),
            false => complain(message),
        }
    }

    /// Prints an error to standard error.
    pub fn error(self, failure: &Failure) {
        if self.is_json() {
            let (code, reason, applied) = (failure.code(), failure.reason(), failure.applied());
            say(Level::ERROR, &error_json(code, reason, applied, &failure.to_string()));
        } else {
            say(Level::ERROR, &format!("larder: {failure}{}", failure.advice()));
        }
    }
}

/// Formats an error as JSON.
pub(crate) fn error_json(code: &str, reason: &str, applied: &str, message: &str) -> String {
    json!({ "error": { "code": code, "reason": reason, "message": message, "applied": applied } })
        .to_string()
}

/// Prints a line to standard error. Ignores errors: nothing else can report them.
pub fn complain(line: &str) {
    say(Level::WARN, line);
}

/// Adds bytes to an object: as text if they are UTF-8, else in base64 with `_base64` after the
/// name.
pub(crate) fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}

/// As [`put_bytes`], for an object that is written without a copy.
pub(crate) fn serialize_bytes<M: SerializeMap>(
    object: &mut M,
    name: &str,
    bytes: &[u8],
) -> Result<(), M::Error> {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.serialize_entry(name, text),
        Err(_) => object.serialize_entry(&format_args!("{name}_base64"), &STANDARD.encode(bytes)),
    }
}

/// Adds a value to an object, or the fields of a hash.
pub(crate) fn put_value(object: &mut Map<String, Value>, value: &[u8], hash: Option<&Hash>) {
    let Some(hash) = hash else { return put_bytes(object, "value", value) };
    object.insert("hash".into(), json!(fields_json(hash)));
}

/// Adds a value of any type to an object.
pub(crate) fn put_any(object: &mut Map<String, Value>, value: &AnyValue) {
    match value {
        AnyValue::String(value) => put_value(object, value, None),
        AnyValue::Hash(hash) => put_value(object, b"", Some(hash)),
        AnyValue::Elements(kind, all) => {
            object.insert(collection_name(*kind).into(), json!(elements_json(*kind, all)));
        }
    }
}

/// The name of a collection's elements in an object.
pub(crate) fn collection_name(kind: ElementsType) -> &'static str {
    match kind {
        ElementsType::Set => "set",
        ElementsType::SortedSet => "sorted_set",
        ElementsType::List => "list",
        ElementsType::Hash => "hash",
        ElementsType::Stream => "stream",
    }
}

/// The fields of a hash as JSON.
pub(crate) fn fields_json(hash: &Hash) -> Vec<ElementJson<'_>> {
    hash.iter().map(|(name, value)| ElementJson::Field { name, value, ttl_ms: 0.0 }).collect()
}

/// The elements of a collection as JSON.
pub(crate) fn elements_json(kind: ElementsType, elements: &[Element]) -> Vec<ElementJson<'_>> {
    let all = elements.iter().map(|Element { name, value, score }| match kind {
        ElementsType::Hash => ElementJson::Field { name, value, ttl_ms: *score },
        ElementsType::Stream => ElementJson::Entry(value),
        ElementsType::SortedSet => ElementJson::Member { value, score: Some(*score) },
        ElementsType::Set | ElementsType::List => ElementJson::Member { value, score: None },
    });
    all.collect()
}

/// An element of a collection as a JSON object.
pub(crate) enum ElementJson<'a> {
    /// A field of a hash. Its TTL is 0 if it has none.
    Field { name: &'a [u8], value: &'a [u8], ttl_ms: f64 },
    /// A member of a set or a sorted set, or an element of a list.
    Member { value: &'a [u8], score: Option<f64> },
    /// An entry of a stream.
    Entry(&'a [u8]),
}

impl Serialize for ElementJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        match *self {
            Self::Field { name, value, ttl_ms } => {
                serialize_bytes(&mut object, "name", name)?;
                if ttl_ms > 0.0 {
                    object.serialize_entry("ttl_ms", &(ttl_ms as u64))?;
                }
                serialize_bytes(&mut object, "value", value)?;
            }
            Self::Member { value, score } => {
                // JSON has no infinity, and its readers may round.
                if let Some(score) = score {
                    object.serialize_entry("score", &format_args!("{score}"))?;
                }
                serialize_bytes(&mut object, "value", value)?;
            }
            Self::Entry(entry) => {
                let fields = fields_of_entry(entry).map(|one| Self::Field {
                    name: one.name,
                    value: one.value,
                    ttl_ms: 0.0,
                });
                object.serialize_entry("fields", &fields.collect::<Vec<_>>())?;
                object.serialize_entry("id", &format_args!("{}", EntryId::of(entry)))?;
            }
        }
        object.end()
    }
}

/// Formats the parts of a value for people: the fields of a hash, or the elements.
pub(crate) fn parts_text(value: &AnyValue) -> Option<Vec<String>> {
    Some(match value {
        AnyValue::String(_) => return None,
        AnyValue::Hash(hash) => hash.iter().map(|(name, value)| field_text(name, value)).collect(),
        AnyValue::Elements(ElementsType::SortedSet, members) => {
            members.iter().map(|one| format!("{}: {}", escaped(&one.value), one.score)).collect()
        }
        AnyValue::Elements(ElementsType::Hash, fields) => {
            let ttl = |one: &Element| match one.score {
                0.0 => String::new(),
                ms => format!(" (expires in {:?})", Duration::from_millis(ms as u64)),
            };
            let text = |one: &Element| {
                format!("{}: {}{}", escaped(&one.name), escaped(&one.value), ttl(one))
            };
            fields.iter().map(text).collect()
        }
        AnyValue::Elements(ElementsType::Stream, entries) => {
            let text = |one: &Element| {
                let fields = fields_of_entry(&one.value)
                    .map(|field| format!("{}: {}", escaped(field.name), escaped(field.value)));
                format!("{}: {}", EntryId::of(&one.value), fields.collect::<Vec<_>>().join(", "))
            };
            entries.iter().map(text).collect()
        }
        AnyValue::Elements(_, elements) => elements.iter().map(|one| escaped(&one.value)).collect(),
    })
}

/// Formats a value of any type on one line, for people.
pub(crate) fn any_text(value: &AnyValue) -> String {
    let parts = parts_text(value).unwrap_or_default().join(", ");
    match value {
        AnyValue::String(value) => escaped(value),
        AnyValue::Hash(_) | AnyValue::Elements(ElementsType::Hash, _) => format!("{{{parts}}}"),
        AnyValue::Elements(..) => format!("[{parts}]"),
    }
}

/// Formats a value or a hash on one line, for people.
pub(crate) fn value_text(value: &[u8], hash: Option<&Hash>) -> String {
    let Some(hash) = hash else { return escaped(value) };
    format!(
        "{{{}}}",
        hash.iter().map(|(name, value)| field_text(name, value)).collect::<Vec<_>>().join(", ")
    )
}

/// Formats a field of a hash, for people.
pub(crate) fn field_text(name: &[u8], value: &[u8]) -> String {
    format!("{}: {}", escaped(name), escaped(value))
}

/// Formats a number of things: 1 key, 2 keys.
pub(crate) fn count(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// A hint for a prefix that looks like a glob pattern; `None` for any other prefix.
pub(crate) fn no_wildcard(prefix: &[u8]) -> Option<String> {
    let at = prefix.iter().position(|byte| b"*?[".contains(byte))?;
    let (typed, before) = (shown(prefix), shown(&prefix[..at]));
    Some(match before.is_empty() {
        true => format!("{typed} is taken literally, because a prefix has no wildcards"),
        false => {
            format!("{typed} is taken literally, because a prefix has no wildcards; try {before}")
        }
    })
}

/// Formats bytes for a message, shortened. Escapes everything unprintable.
pub(crate) fn shown(bytes: &[u8]) -> String {
    const MOST: usize = 64;
    let text = bytes[..bytes.len().min(MOST)].escape_ascii().to_string();
    match std::str::from_utf8(bytes) {
        Ok(whole) if bytes.len() <= MOST && !whole.contains(char::is_control) => whole.to_owned(),
        _ if bytes.len() > MOST => format!("{text}..."),
        _ => text,
    }
}

/// Formats bytes for a result, in full. Escapes everything unprintable. On a terminal it also
/// escapes invisible and bidirectional characters, which could deceive a reader.
pub(crate) fn escaped(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => {
            let deceives = text.contains(is_hidden) && io::stdout().is_terminal();
            if deceives { visible(text) } else { text.to_owned() }
        }
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Whether a character is invisible, or changes the direction of the text.
fn is_hidden(letter: char) -> bool {
    matches!(
        letter,
        '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{180e}' | '\u{3164}'
            | '\u{feff}' | '\u{ffa0}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e007f}'
    )
}

/// Replaces the hidden characters of a text by their Unicode escapes.
fn visible(text: &str) -> String {
    let shown = |letter: char| match is_hidden(letter) {
        true => letter.escape_unicode().to_string(),
        false => letter.to_string(),
    };
    text.chars().map(shown).collect()
}

/// Creates a table for terminals and pipes. The columns in `numbers` are right-aligned.
pub fn table(columns: &[&str], numbers: &[&str]) -> Table {
    Table::new(Style::Plain, columns, numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_characters_are_visible_on_a_terminal() {
        assert_eq!(visible("a\u{202e}b\u{200b}"), "a\\u{202e}b\\u{200b}");
        for text in ["caf\u{e9}", "cafe\u{301}", "日本", "नी", "❤\u{fe0f}"] {
            assert_eq!(visible(text), text);
        }
    }
}
