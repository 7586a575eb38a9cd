//! The limits of a script, and its errors.

use std::{fmt::Display, time::Duration};

use mlua::{Error, Lua};

use crate::{admission::budget, api::redis::protocol::reply::Reply};

/// The processor time that a script may take. Others go on meanwhile.
pub(super) const MAX_TIME: Duration = Duration::from_secs(2);
/// It gets so much more for each key that it uses. An endless loop soon has no new ones.
pub(super) const TIME_PER_KEY: Duration = Duration::from_micros(50);

/// The most bytes that a script's values may have, and its reply.
pub(super) const MAX_MEMORY: usize = 16 * 1024 * 1024;
/// A script that gets a large value has room for so many copies of it besides.
pub(super) const LARGE_COPIES: usize = 4;

/// The name of `prelude.lua` in error messages.
pub(super) const PRELUDE_NAME: &str = "larder";

/// Nobody sees it: it ends the script.
pub(super) const OVER: &str = "the script is over";

/// The words of Lua for a script that needs more memory than it may have.
pub(super) const NO_MEMORY: &str = "not enough memory";

/// Counts the steps of a function that a script has called. The script ends if there is no budget
/// for them, whatever it catches.
pub(super) fn within_budget(steps: usize) -> Result<(), String> {
    budget::step(steps).map_err(|_| OVER.into())
}

/// The reply when Lua itself fails, usually because the script needs too much memory.
pub(super) fn broken(error: Error) -> Reply {
    failed(&text_of(&error))
}

/// The reply to a script whose time is over.
pub(super) fn late() -> Reply {
    Reply::Error(format!("ERR the script ran longer than {MAX_TIME:?}"))
}

/// The error of a script that has run out of time or memory, if this is its reply. Redis has no
/// such limits, so the script's transaction must not go on without it.
pub(super) fn exceeded_limit(reply: &Reply) -> Option<crate::error::Error> {
    let Reply::Error(text) = reply else { return None };
    let why = text.strip_prefix("ERR ").filter(|_| [late(), failed(NO_MEMORY)].contains(reply))?;
    Some(crate::error::Error::Invalid(why.into()))
}

pub(super) fn failed(why: &str) -> Reply {
    if why.ends_with(NO_MEMORY) {
        return Reply::Error(format!("ERR the script needs more than {} MiB", MAX_MEMORY >> 20));
    }
    Reply::Error(format!("ERR {why}"))
}

/// The text of an error, without what `mlua` adds: the place in the source of Larder.
pub(super) fn text_of(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => text_of(cause),
        Error::RuntimeError(text) => text.clone(),
        Error::SyntaxError { message, .. } => message.clone(),
        Error::MemoryError(_) => NO_MEMORY.into(),
        error => error.to_string().lines().next().unwrap_or_default().into(),
    }
}

/// An error in a function that a script called, with the place of the call.
pub(super) fn at_call(lua: &Lua, why: impl Display) -> Error {
    let place = |level| {
        lua.inspect_stack(level, |call| {
            let source = call.source().short_src?.into_owned();
            Some(format!("{source}:{}: ", call.current_line()?)).filter(|_| source != PRELUDE_NAME)
        })?
    };
    Error::runtime(format!("{}{why}", (1..4).find_map(place).unwrap_or_default()))
}
