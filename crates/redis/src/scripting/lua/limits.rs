//! The limits of a script, and its errors.

use std::{fmt::Display, time::Duration};

use mlua::{Error, Lua};

use crate::{admission::quota, protocol::reply::Reply};

/// The processor time that a script may take. Others go on meanwhile.
pub(super) const MAX_TIME: Duration = Duration::from_secs(2);
/// The extra time for each new key that a script uses. An endless loop soon finds no new keys.
pub(super) const TIME_PER_KEY: Duration = Duration::from_micros(50);

/// The most bytes that a script's values may have, and its reply.
pub(super) const MAX_MEMORY: usize = 16 * 1024 * 1024;
/// For a script that gets a large value, the memory limit rises by this many copies of the value.
pub(super) const LARGE_COPIES: usize = 4;

/// More than the bytes of Lua values that one call creates, whatever its input is.
pub(super) const FEW_BYTES: usize = 1024;

/// The name of `prelude.lua` in error messages.
pub(super) const PRELUDE_NAME: &str = "larder";

/// The Lua error that ends a script. No client sees this text.
pub(super) const OVER: &str = "the script is over";

/// Lua's message for a failed allocation.
pub(super) const NO_MEMORY: &str = "not enough memory";

/// Counts the work of a Rust function that a script has called against the request's quota. Once
/// the quota is exhausted, the script ends, even if it catches the error.
pub(super) fn within_quota(steps: usize) -> Result<(), String> {
    quota::step(steps).map_err(|_| OVER.into())
}

/// Runs Rust code that creates at most `bytes` of Lua values, and runs no Lua code.
///
/// While Lua has a memory limit, `mlua` wraps each string and each field in a protected call, which
/// takes several times as long as the work itself. So the limit is lifted meanwhile, if the values
/// cannot reach it.
pub(super) fn creating<T>(lua: &Lua, bytes: usize, create: impl FnOnce() -> T) -> T {
    /// Restores the limit, also after a panic.
    struct Lifted<'a>(&'a Lua, usize);
    impl Drop for Lifted<'_> {
        fn drop(&mut self) {
            drop(self.0.set_memory_limit(self.1));
        }
    }
    // One more string may double Lua's table of strings, which is smaller than the strings.
    let needed = bytes.saturating_add(2 * lua.used_memory());
    let lifted = lua.set_memory_limit(0).ok().map(|limit| Lifted(lua, limit));
    let _lifted = lifted.filter(|Lifted(_, limit)| needed < *limit);
    create()
}

/// The reply when Lua itself fails, usually because the script needs too much memory.
pub(super) fn broken(error: Error) -> Reply {
    failed(&text_of(&error))
}

/// The reply to a script whose time is over.
pub(super) fn late() -> Reply {
    Reply::Error(format!("ERR the script ran longer than {MAX_TIME:?}"))
}

/// If `reply` says that a script ran out of time or memory, returns the error that aborts its
/// transaction. Redis has no such limits, so the transaction must not continue without the script.
pub(super) fn exceeded_limit(reply: &Reply) -> Option<crate::error::Error> {
    let Reply::Error(text) = reply else { return None };
    let why = text.strip_prefix("ERR ").filter(|_| [late(), failed(NO_MEMORY)].contains(reply))?;
    Some(crate::error::Error::Invalid(why.into()))
}

/// The error reply for a Lua error message.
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

/// A Lua error that begins with the `source:line` of the script's call. Skips the prelude's frames.
pub(super) fn at_call(lua: &Lua, why: impl Display) -> Error {
    let place = |level| {
        lua.inspect_stack(level, |call| {
            let source = call.source().short_src?.into_owned();
            let line = call.current_line()?;
            (source != PRELUDE_NAME).then(|| format!("{source}:{line}: "))
        })?
    };
    Error::runtime(format!("{}{why}", (1..4).find_map(place).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::{
        super::{json, msgpack},
        *,
    };

    #[test]
    fn no_decoded_text_exceeds_the_memory_limit() {
        const LIMIT: usize = 1024 * 1024;
        // Each has the most Lua values for its length.
        let json = |part: &str, count| format!("[{}0]", part.repeat(count)).into_bytes();
        let packed = |part: &[u8], count: usize| {
            [&[0xdd][..], &(count as u32).to_be_bytes(), &part.repeat(count)].concat()
        };
        let mut refusals = 0;
        for count in (0..17).flat_map(|power| [(1 << power) + 1, 3 << power]) {
            let jsons =
                ["0,", "[],", "[[[[[[0]]]]]],", r#"{"":{"":0}},"#].map(|one| json(one, count));
            let packs = [&[0x90][..], &[0x91, 0x91, 0x90], &[0x81, 0, 0x80]];
            for text in jsons.into_iter().chain(packs.map(|one| packed(one, count))) {
                let lua = Lua::new();
                lua.set_memory_limit(LIMIT).unwrap();
                let value = match text[0] {
                    b'[' => json::decode(&lua, &text),
                    _ => msgpack::unpack(&lua, &mut &text[..]),
                };
                refusals += usize::from(value.is_err());
                // `mlua` itself exceeds a limit by the few bytes of a protected call.
                assert!(lua.used_memory() <= LIMIT + FEW_BYTES, "{} bytes", text.len());
                assert_eq!(lua.set_memory_limit(0).unwrap(), LIMIT);
            }
        }
        assert!(refusals > 0);
    }
}
