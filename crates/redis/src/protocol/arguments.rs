//! The arguments of a command, and what most commands read from them.

use bytes::Bytes;

use super::{errors::NOT_AN_INTEGER, reply::Reply};

/// A command's arguments. The first one is its name.
pub(crate) type Arguments = [Bytes];

/// The name of a subcommand, for a `match`.
pub(crate) fn subcommand(arguments: &Arguments) -> String {
    String::from_utf8_lossy(&arguments[1]).to_ascii_lowercase()
}

/// Checks the number of arguments, for a command or `command|subcommand`.
pub(crate) fn check_arity(name: &str, arity: i8, arguments: &Arguments) -> Result<(), Reply> {
    let (least, count) = (usize::from(arity.unsigned_abs()), arguments.len());
    if count == least || arity < 0 && count > least {
        return Ok(());
    }
    Err(Reply::error(format!("ERR wrong number of arguments for '{name}' command")))
}

/// A number as Redis reads it: without `+`, spaces and leading zeros.
pub(crate) fn number(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let is_canonical = match digits {
        [b'0'] => digits.len() == text.len(),
        [b'1'..=b'9', ..] => true,
        _ => false,
    };
    std::str::from_utf8(text).ok().filter(|_| is_canonical)?.parse().ok()
}

/// An argument that must be an integer.
pub(crate) fn integer(argument: &[u8]) -> Result<i64, Reply> {
    number(argument).ok_or_else(|| Reply::error(NOT_AN_INTEGER))
}
