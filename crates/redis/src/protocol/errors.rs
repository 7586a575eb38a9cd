//! Translates an [`Error`] into an error reply.
//!
//! Clients decide by the first word whether they send a command again. So a write whose outcome is
//! unknown gets a word that no client knows, and its connection stays open: closing it would make
//! many clients repeat the write.

use bytes::Bytes;

use super::reply::Reply;
use crate::error::{Error, FULL_KEYSPACE_ADVICE, Rejection};

pub(crate) const SYNTAX: &str = "ERR syntax error";
pub(crate) const WRONG_TYPE: &str =
    "WRONGTYPE Operation against a key holding the wrong kind of value";
pub(crate) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::OutcomeUnknown(_) | Error::Storage(_) => "OUTCOMEUNKNOWN",
            // Nothing was applied. Clients try again, perhaps on another node.
            Error::NotLeader { .. } | Error::Unavailable(_) | Error::Shutdown => "MASTERDOWN",
            Error::Starting(_) => "LOADING",
            Error::ResourceExhausted(_) | Error::DeadlineExceeded(_) => "TRYAGAIN",
            Error::Unauthenticated(_) => "NOAUTH",
            Error::PermissionDenied(_) => "NOPERM",
            Error::Rejected(rejection) => return rejected(rejection),
            Error::Invalid(_)
            | Error::Unimplemented(_)
            | Error::PageExpired { .. }
            | Error::ForeignPosition(_)
            | Error::Compacted { .. } => "ERR",
        };
        Self::Error(format!("{code} {error}"))
    }
}

/// The error of a command that has failed after one of its writes was applied.
pub(crate) fn after_a_step(error: &Reply) -> Reply {
    let text = match error {
        Reply::Error(text) => text.into(),
        Reply::Encoded(line) => String::from_utf8_lossy(line),
        _ => "".into(),
    };
    let why = text.trim_end().split_once(' ').map_or("", |(_code, why)| why);
    Reply::Error(format!(
        "OUTCOMEUNKNOWN a part of the command was applied; read the keys before you repeat it; the \
         next part failed: {why}"
    ))
}

fn rejected(rejection: &Rejection) -> Reply {
    match rejection {
        Rejection::NotOpen => Reply::Error(format!("LOADING {rejection}")),
        _ if rejection.is_transient() => Reply::Error(format!("TRYAGAIN {rejection}")),
        Rejection::CrossSlot(_) => Reply::Error(format!("CROSSSLOT {rejection}")),
        Rejection::NotANumber => Reply::error(NOT_AN_INTEGER),
        Rejection::WrongType => Reply::error(WRONG_TYPE),
        Rejection::OutOfRange => Reply::error("ERR increment or decrement would overflow"),
        Rejection::NoRoom { .. } => Reply::Error(format!(
            "OOM command not allowed when used memory > 'maxmemory'. To make room, \
             {FULL_KEYSPACE_ADVICE}"
        )),
        Rejection::Txn { rejection, .. } => rejected(rejection),
        _ => Reply::Error(format!("ERR {rejection}")),
    }
}

/// The error for a command that does not exist. Clients look for its first words.
pub(crate) fn unknown_command(arguments: &[Bytes]) -> Reply {
    /// The most bytes to repeat of the name, and of the arguments.
    const SHOWN_BYTES: usize = 128;
    let shown = |text: &[u8], most: usize| {
        String::from_utf8_lossy(&text[..text.len().min(most)]).into_owned()
    };
    let name = shown(&arguments[0], SHOWN_BYTES);
    let mut rest = String::new();
    for argument in &arguments[1..] {
        if rest.len() >= SHOWN_BYTES {
            break;
        }
        rest.push_str(&format!("'{}' ", shown(argument, SHOWN_BYTES - rest.len())));
    }
    let why = missing(&name.to_ascii_lowercase())
        .map(|what| format!("; Larder has no {what}"))
        .unwrap_or_default();
    Reply::Error(format!("ERR unknown command '{name}', with args beginning with: {rest}{why}"))
}

/// What a command of Redis needs that Larder does not have.
pub(crate) fn missing(name: &str) -> Option<&'static str> {
    /// The beginnings of names.
    const MISSING: [(&str, &[&str]); 3] = [
        ("such hash command", &["h"]),
        ("such stream command", &["x"]),
        ("Sentinel; connect to any node, as to a single Redis", &["sentinel"]),
    ];
    let begins = |names: &&[&str]| names.iter().any(|begin| name.starts_with(begin));
    MISSING.iter().find(|(_, names)| begins(names)).map(|(what, _)| *what)
}
