//! Runs Lua scripts of clients.
//!
//! A script runs on a [transaction](CheckedTxn) of the keyspace, so only what it writes is
//! replicated. It reaches its arguments and the commands that work on data, and nothing else of the
//! node. Its time and its memory are limited.
//!
//! A new [`Sandbox`] takes longer than most scripts, so `pool` keeps used ones. A sandbox only ever
//! serves one role: whatever a script manages to leave behind cannot run with other permissions.
//! Each script still finds the globals as new: the sandbox is cleaned after any script that could
//! have changed them (`purity`).
//!
//! `prelude.lua` sets up the globals that a script sees. It replaces the library functions that
//! could run for long without an interruption; `pattern` matches patterns for it. `json`,
//! `msgpack`, `bits` and `layouts` are the libraries `cjson`, `cmsgpack`, `bit` and `struct`.
//! `random` replaces `math.random`. `reply` translates between replies and Lua values.
//!
//! Proxy tables would protect the globals without cleaning, but would change what `pairs` sees.

mod bits;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod json;
mod layouts;
mod limits;
mod msgpack;
mod number;
mod pattern;
mod pool;
mod purity;
mod random;
mod reply;
mod state;

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    sync::atomic::Ordering::Relaxed,
};

use bytes::Bytes;
use mlua::{
    Error, Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, chunk::ChunkMode,
};
use xxhash_rust::xxh3::xxh3_64;

use self::{
    limits::{
        FEW_BYTES, MAX_MEMORY, MAX_TIME, OVER, PRELUDE_NAME, TIME_PER_KEY, at_call, broken,
        creating, exceeded_limit, failed, late, text_of, within_quota,
    },
    pattern::{Capture, Length, Match},
    state::{STEP, State},
};
use crate::{
    admission::quota,
    node::{
        REDIS_VERSION,
        script_cache::{Script, sha1},
    },
    planning::{
        command::{Command, Run},
        plan::Plan,
    },
    protocol::{errors::missing, reply::Reply},
    service::CheckedTxn,
    session::caller::Caller,
    state::MAX_VALUE_BYTES,
    values::scores,
};

/// The Lua code that sets up a new sandbox.
const PRELUDE: &str = include_str!("lua/prelude.lua");
/// A sandbox with more memory forgets its compiled scripts. If that is not enough, it is not used
/// again.
const MAX_KEPT_MEMORY: usize = 2 * 1024 * 1024;
/// A longer text counts as impure, because its bytecode would be copied to find out.
const MAX_PURE_BYTES: usize = 256 * 1024;
/// Compiling or hashing this many bytes counts as one step of the request's quota. So does copying
/// this many arguments.
const STEP_BYTES: usize = 16;

/// Looks up a command that a script calls. The table of commands is in a higher layer.
pub(crate) type FindCommand = fn(&[u8]) -> Option<&'static Command>;

/// Checks that the text is a program.
pub(crate) fn check(text: &[u8]) -> Result<(), Reply> {
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::new()).map_err(broken)?;
    lua.set_memory_limit(MAX_MEMORY).map_err(broken)?;
    compile_script(&lua, text).map(drop)
}

fn compile_script(lua: &Lua, text: &[u8]) -> Result<Function, Reply> {
    compile(lua, text, "@user_script").map_err(|error| match error {
        Error::MemoryError(_) => broken(error),
        error => {
            Reply::Error(format!("ERR Error compiling script (new function): {}", text_of(&error)))
        }
    })
}

/// Compiles Lua source. The garbage collector is stopped meanwhile, because it may free what the
/// parser of Lua 5.1 still uses (CVE-2025-49844).
fn compile(lua: &Lua, text: &[u8], name: &str) -> mlua::Result<Function> {
    within_quota(text.len() / STEP_BYTES).map_err(Error::runtime)?;
    lua.gc_stop();
    let function = lua.load(text).set_name(name).set_mode(ChunkMode::Text).into_function();
    lua.gc_restart();
    function
}

/// Plans a script as a transaction.
pub(crate) fn plan(script: Script, find_command: FindCommand) -> Plan {
    Plan::Optimistic(Box::new(move |txn, caller| run(&script, find_command, txn, caller)))
}

/// Runs a script to its end. If it fails, it changes nothing.
pub(crate) fn run(
    script: &Script,
    find_command: FindCommand,
    txn: &mut CheckedTxn<'_>,
    caller: &mut Caller<'_>,
) -> Result<Reply, Reply> {
    let role = caller.role();
    let sandbox = role.as_deref().and_then(pool::take);
    let sandbox = sandbox.map_or_else(Sandbox::new, Ok).map_err(broken)?;
    quota::limit_script(Some(MAX_TIME));
    let done = txn.attempt(|txn| sandbox.execute(script, find_command, txn, caller));
    quota::limit_script(None);
    if let Some((role, sandbox)) = role.zip(sandbox.cleaned()) {
        pool::keep(role, sandbox);
    }
    done.map_err(|error| match txn.failed().or_else(|| exceeded_limit(&error)) {
        Some(error) => txn.abort(error).into(),
        None => error,
    })
}

/// A Lua interpreter that has run the prelude, and runs one script at a time.
struct Sandbox {
    lua: Lua,
    state: State,
    /// The prelude's function that runs a script, and catches its errors.
    run: Function,
    /// The tables that outlive a script, and the function that restores their fields.
    globals: Vec<Table>,
    clean: Function,
    /// Whether the last script may have changed these tables.
    is_dirty: Cell<bool>,
    /// The scripts that have run here, by the hashes of their texts.
    compiled: RefCell<HashMap<u64, Compiled>>,
}

struct Compiled {
    text: Bytes,
    function: Function,
    /// Whether the script cannot change the tables that outlive it.
    is_pure: bool,
}

impl Sandbox {
    fn new() -> mlua::Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        lua.set_memory_limit(MAX_MEMORY)?;
        let state = State::default();
        state.set_checkpoints(&lua, STEP)?;
        lua.set_app_data(state.clone());
        let prelude = lua.load(PRELUDE).set_name(format!("={PRELUDE_NAME}"));
        let (run, globals, clean) = prelude.call(functions(&lua, &state)?)?;
        let (is_dirty, compiled) = Default::default();
        Ok(Self { lua, state, run, globals, clean, is_dirty, compiled })
    }

    /// Runs a script.
    fn execute(
        &self,
        script: &Script,
        find_command: FindCommand,
        txn: &mut CheckedTxn<'_>,
        caller: &mut Caller<'_>,
    ) -> Result<Reply, Reply> {
        let Self { lua, state, run, .. } = self;
        state.reset(lua).map_err(broken)?;
        let (function, is_pure) = self.function(&script.text)?;
        // Until the script has ended normally, assume that it has changed the globals.
        self.is_dirty.set(true);
        let outcome = lua.scope(|scope| {
            // The host side of `redis.call`: returns the reply, and whether it is an error.
            let call = |lua: &Lua, arguments: MultiValue| {
                let (used_keys, most) = (txn.used_keys(), 2 * state.most_memory());
                let reply = match copied(arguments, most, txn)? {
                    Ok(arguments) => call(script, find_command, txn, caller, &arguments),
                    Err(refusal) => refusal,
                };
                if txn.failed().is_some() {
                    state.is_over.store(true, Relaxed);
                    return Err(Error::runtime("the script may not do this"));
                }
                let new_keys = txn.used_keys().saturating_sub(used_keys);
                quota::earn(TIME_PER_KEY * new_keys as u32);
                if let Reply::Integer(number) = reply {
                    return Ok((Value::Number(number as f64), false));
                }
                let bytes = reply.encoded_bytes();
                if bytes > MAX_VALUE_BYTES {
                    state.make_room_for(lua, reply.longest_text())?;
                }
                state.prepare_for_strings(lua, bytes)?;
                let is_error = matches!(reply, Reply::Error(_));
                // If Lua has no memory for the reply, abort: the script must not catch that error
                // and go on, because a popped element would be lost.
                let value =
                    reply::from_reply(lua, reply, state.version()).inspect_err(|error| {
                        if let Some(error) = exceeded_limit(&broken(error.clone())) {
                            state.is_over.store(true, Relaxed);
                            txn.abort(error);
                        }
                    })?;
                Ok((value, is_error))
            };
            let Script { keys, arguments, .. } = script;
            let most_bytes = self.prepare_for_arguments(script)?;
            let arguments = creating(lua, most_bytes, || {
                let table =
                    |texts: &[Bytes]| lua.create_sequence_from(texts.iter().map(LuaString::wrap));
                Ok::<_, Error>((
                    function,
                    scope.create_function_mut(call)?,
                    table(keys)?,
                    table(arguments)?,
                ))
            })?;
            state.is_running.store(true, Relaxed);
            let outcome = run.call::<(bool, Value, bool)>(arguments);
            // A command gets incomplete results once the script's time is over. This last
            // checkpoint then sets `is_over`.
            drop(state.check());
            state.is_running.store(false, Relaxed);
            outcome
        });
        // If the whole request must end, its own error replaces this one.
        if state.is_over.load(Relaxed) {
            return Err(late());
        }
        // `is_done`: the script raised no error. `is_restored`: the prelude has undone its own
        // changes of the globals, which it makes while it defines a library.
        let (is_done, value, is_restored) = outcome.map_err(broken)?;
        self.is_dirty.set(!(is_pure && is_restored));
        match (is_done, value) {
            // Looking for a field creates its name.
            (true, table @ Value::Table(_)) => {
                creating(lua, FEW_BYTES, || reply::to_reply(&table, state))
            }
            (true, value) => reply::to_reply(&value, state),
            (false, error @ Value::Table(_)) => match reply::to_reply(&error, state)? {
                error @ Reply::Error(_) => Err(error),
                _ => {
                    let why = "ERR the script failed with a table that has no field err";
                    Err(Reply::error(why))
                }
            },
            (false, Value::Error(error)) => Err(broken(*error)),
            (false, error) => Err(failed(&error.to_string().unwrap_or_default())),
        }
    }

    /// Makes room for `KEYS` and `ARGV`, and returns the most bytes that they take in Lua.
    fn prepare_for_arguments(
        &self,
        Script { keys, arguments, .. }: &Script,
    ) -> mlua::Result<usize> {
        /// More than a string and its place in a table take, besides its bytes.
        const STRING_BYTES: usize = 64;
        let count = keys.len() + arguments.len();
        within_quota(count).map_err(Error::runtime)?;
        let bytes: usize = keys.iter().chain(arguments).map(Bytes::len).sum();
        let longest = arguments.iter().map(Bytes::len).max().unwrap_or(0);
        self.state.make_room_for(&self.lua, longest.max(bytes / 2))?;
        self.state.prepare_for_strings(&self.lua, bytes)?;
        Ok(FEW_BYTES + bytes + count * STRING_BYTES)
    }

    /// The compiled script, and whether it is pure. Nothing that a script leaves in its function
    /// changes the next run.
    fn function(&self, text: &Bytes) -> Result<(Function, bool), Reply> {
        let (mut compiled, hash) = (self.compiled.borrow_mut(), xxh3_64(text));
        if let Some(known) = compiled.get(&hash).filter(|known| known.text == text) {
            return Ok((known.function.clone(), known.is_pure));
        }
        let function = compile_script(&self.lua, text)?;
        let is_pure = text.len() <= MAX_PURE_BYTES && purity::is_pure(&function.dump(true));
        // The text may share a buffer with whatever was read beside it.
        let text = Bytes::copy_from_slice(text);
        compiled.insert(hash, Compiled { text, function: function.clone(), is_pure });
        Ok((function, is_pure))
    }

    /// Restores the globals, and returns the sandbox for reuse. `None` if the sandbox keeps too
    /// much memory, or the script gave a global table a metatable, whose code could run during the
    /// cleaning. Rust checks for metatables, because `__metatable` hides one from Lua.
    fn cleaned(self) -> Option<Self> {
        let is_dirty = self.is_dirty.take();
        if is_dirty || cfg!(debug_assertions) {
            let has_metatable = self.globals.iter().any(|table| table.metatable().is_some());
            let has_changed = has_metatable || self.clean.call::<bool>(()).ok()?;
            debug_assert!(is_dirty || !has_changed, "a pure script has changed the sandbox");
            if has_metatable {
                return None;
            }
        }
        if self.lua.used_memory() > MAX_KEPT_MEMORY {
            self.compiled.borrow_mut().clear();
            self.lua.gc_collect().ok()?;
        }
        (self.lua.used_memory() <= MAX_KEPT_MEMORY).then_some(self)
    }
}

/// Copies the arguments of a `redis.call` out of Lua. The inner error is the reply that refuses
/// them.
///
/// `values` has their number, and then the arguments, either one by one or as one table: `mlua`
/// holds only a few thousand values at once.
fn copied(
    mut values: MultiValue,
    most_bytes: usize,
    txn: &mut CheckedTxn<'_>,
) -> mlua::Result<Result<Vec<Bytes>, Reply>> {
    let count = values.pop_front().and_then(|count| count.as_usize()).unwrap_or(0);
    let list = values.front().filter(|_| values.len() < count).and_then(Value::as_table).cloned();
    let (mut all, mut bytes) = (Vec::with_capacity(count), 0);
    for at in 1..=count {
        let value = match &list {
            Some(list) => list.raw_get(at)?,
            None => values.pop_front().unwrap_or(Value::Nil),
        };
        all.push(match value {
            Value::Integer(number) => scores::text(number as f64).into(),
            Value::Number(number) => scores::text(number).into(),
            Value::String(text) => {
                let text = text.as_bytes();
                bytes += text.len();
                // Lua interns strings, so the copies may take far more memory than the script.
                if bytes > most_bytes {
                    let most = most_bytes >> 20;
                    let why =
                        format!("the arguments of a command have more than {most} MiB; split it");
                    return Ok(Err(txn.abort(crate::error::Error::Invalid(why)).into()));
                }
                quota::copy(&text).map_err(|_| Error::runtime(OVER))?
            }
            _ => {
                let why = "ERR Lua redis lib command arguments must be strings or integers";
                return Ok(Err(Reply::error(why)));
            }
        });
    }
    within_quota(count / STEP_BYTES).map_err(Error::runtime)?;
    Ok(Ok(all))
}

/// The Rust functions that `prelude.lua` calls, except `call`, which needs the transaction.
fn functions(lua: &Lua, state: &State) -> mlua::Result<Table> {
    let functions = lua.create_table()?;
    let add = |name: &str, function: mlua::Result<Function>| functions.raw_set(name, function?);
    let shared = state.clone();
    add("is_over", lua.create_function(move |_, ()| Ok(shared.check().is_err())))?;
    let shared = state.clone();
    let set_version = move |_: &Lua, version: i64| {
        shared.is_three.store(version == 3, Relaxed);
        Ok(())
    };
    add("set_version", lua.create_function(set_version))?;
    let shared = state.clone();
    // Runs a checkpoint now and restarts the instruction count, so that no hook runs while the
    // prelude fills Lua's stack.
    let rest = move |lua: &Lua, ()| shared.check().and_then(|()| shared.set_checkpoints(lua, STEP));
    add("rest", lua.create_function(rest))?;
    let shared = state.clone();
    // The prelude announces each large string that it builds.
    let large = move |lua: &Lua, bytes: f64| {
        within_quota(bytes as usize / quota::STEP_BYTES).map_err(Error::runtime)?;
        shared.prepare_for_strings(lua, bytes as usize)
    };
    add("large", lua.create_function(large))?;
    let shared = state.clone();
    let search = move |lua: &Lua, (text, pattern, from, is_plain)| {
        search(lua, &shared, text, pattern, from, is_plain)
    };
    add("search", lua.create_function(search))?;
    let text = |_: &Lua, error: Value| Ok(error.as_error().map(text_of));
    add("text_of", lua.create_function(text))?;
    let digest = |_: &Lua, text: LuaString| {
        let text = text.as_bytes();
        within_quota(text.len() / STEP_BYTES).map_err(Error::runtime).map(|()| sha1(&text))
    };
    add("sha1", lua.create_function(digest))?;
    let load = |lua: &Lua, (text, name): (LuaString, LuaString)| {
        Ok(match compile(lua, &text.as_bytes(), &name.to_string_lossy()) {
            Ok(function) => (Some(function), None),
            Err(error) => (None, Some(text_of(&error))),
        })
    };
    add("load", lua.create_function(load))?;
    let shared = state.clone();
    add("processor_time", lua.create_function(move |_, ()| Ok(shared.seconds())))?;
    random::install(lua, &state.generator)?;
    add("encode", lua.create_function(encode))?;
    add("decode", lua.create_function(decode))?;
    add("pack", lua.create_function(pack))?;
    add("unpack", lua.create_function(|lua, (text, from)| unpack(lua, text, from)))?;
    functions.raw_set("bit", bits::library(lua)?)?;
    functions.raw_set("struct", layouts::library(lua)?)?;
    functions.raw_set("null", Value::NULL)?;
    functions.raw_set("version", REDIS_VERSION)?;
    Ok(functions)
}

/// Finds a pattern, or a literal string if `is_plain` is set. As `string.find`, returns the first
/// and the last position of the match, counted from 1, and then the captures.
fn search(
    lua: &Lua,
    state: &State,
    text: LuaString,
    pattern: LuaString,
    from: i64,
    is_plain: bool,
) -> mlua::Result<MultiValue> {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    // Negative positions count from the end.
    let from = if from < 0 { from.saturating_add(text.len() as i64 + 1) } else { from };
    let from = usize::try_from(from - 1).unwrap_or(0).min(text.len());
    let find = if is_plain { pattern::plain } else { pattern::search };
    let found = find(&text, &pattern, from, &|| state.check().is_err());
    let found = found.map_err(|why| at_call(lua, why))?;
    let Some(Match { range, captures }) = found else { return Ok(vec![Value::Nil].into()) };
    let mut values = vec![Value::Integer(range.start as i64 + 1), Value::Integer(range.end as i64)];
    for Capture { start, length } in captures {
        values.push(match length {
            Length::Bytes(length) => {
                Value::String(lua.create_string(&text[start..start + length])?)
            }
            Length::Place | Length::Open => Value::Integer(start as i64 + 1),
        });
    }
    Ok(values.into())
}

fn most_memory(lua: &Lua) -> usize {
    lua.app_data_ref::<State>().map_or(MAX_MEMORY, |state| state.most_memory())
}

fn encode(lua: &Lua, values: MultiValue) -> mlua::Result<LuaString> {
    let text = match (values.len(), values.into_iter().next()) {
        // It looks up only strings that exist.
        (1, Some(value)) => creating(lua, 0, || json::encode(&value, most_memory(lua))),
        _ => Err("bad argument #1 to 'encode' (expected 1 argument)".into()),
    };
    lua.create_string(text.map_err(|why| at_call(lua, why))?)
}

fn decode(lua: &Lua, values: MultiValue) -> mlua::Result<Value> {
    let value = match (values.len(), values.into_iter().next()) {
        (1, Some(Value::String(text))) => json::decode(lua, &text.as_bytes()),
        (1, Some(value @ (Value::Integer(_) | Value::Number(_)))) => Ok(value),
        (1, Some(other)) => {
            Err(format!("bad argument #1 to 'decode' (string expected, got {})", other.type_name()))
        }
        _ => Err("bad argument #1 to 'decode' (expected 1 argument)".into()),
    };
    value.map_err(|why| at_call(lua, why))
}

/// The `MessagePack` of all values, one after the other.
fn pack(lua: &Lua, values: MultiValue) -> mlua::Result<LuaString> {
    let mut bytes = Vec::new();
    let most = most_memory(lua);
    let packed = values.iter().try_for_each(|one| msgpack::pack(one, &mut bytes, most));
    lua.create_string(packed.map(|()| bytes).map_err(|why| at_call(lua, why))?)
}

/// Decodes the `MessagePack` value at offset `from`. Also returns the number of bytes after it.
fn unpack(lua: &Lua, text: LuaString, from: usize) -> mlua::Result<(Value, usize)> {
    let text = text.as_bytes();
    let mut rest = text.get(from..).unwrap_or_default();
    let value = msgpack::unpack(lua, &mut rest).map_err(|why| at_call(lua, why))?;
    Ok((value, rest.len()))
}

/// Whether a script may not call a command.
pub(crate) fn refuses(command: &Command, arguments: &[Bytes]) -> bool {
    let run = command.run_for(arguments);
    !matches!(run, Run::Data(_) | Run::Waiting(_) | Run::Publish(_)) && command.in_script.is_none()
}

/// Runs a command of a script.
fn call(
    script: &Script,
    find_command: FindCommand,
    txn: &mut CheckedTxn<'_>,
    caller: &mut Caller<'_>,
    arguments: &[Bytes],
) -> Reply {
    let Some(name) = arguments.first() else {
        return Reply::error("ERR Please specify at least one argument for this redis lib call");
    };
    let Some(command) = find_command(name) else {
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        let why = missing(&name).map(|what| format!(": Larder has no {what}")).unwrap_or_default();
        return Reply::Error(format!("ERR Unknown Redis command called from script{why}"));
    };
    if command.check(arguments).is_err() {
        return Reply::error("ERR Wrong number of args calling Redis command from script");
    }
    if script.only_reads && (command.keys.are_written() || matches!(command.run, Run::Publish(_))) {
        return Reply::error("ERR Write commands are not allowed from read-only scripts.");
    }
    if !refuses(command, arguments) {
        caller.note_call(arguments);
    }
    let reply = match (command.run_for(arguments).plan(arguments), command.in_script) {
        (Some(plan), _) => plan.map(|plan| plan.run(txn, caller)),
        (None, Some(run)) => run(caller, arguments),
        (None, None) => Err(Reply::error("ERR This Redis command is not allowed from script")),
    };
    reply.unwrap_or_else(|error| error)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, atomic::AtomicBool};

    use mlua::UserData;

    use super::*;

    /// Sets its flag when the collector frees it.
    struct Garbage(Arc<AtomicBool>);

    impl UserData for Garbage {}

    impl Drop for Garbage {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }

    #[test]
    fn the_collector_rests_while_a_text_is_compiled() {
        let lua = Lua::new_with(StdLib::NONE, LuaOptions::new()).unwrap();
        let is_freed = Arc::new(AtomicBool::new(false));
        drop(lua.create_userdata(Garbage(Arc::clone(&is_freed))).unwrap());
        let text: String = (0..100_000).map(|n| format!("f('a text {n}') ")).collect();
        // The parser alone would have freed it.
        let function = compile(&lua, text.as_bytes(), "@user_script").unwrap();
        assert!(!is_freed.load(Relaxed));
        lua.gc_collect().unwrap();
        lua.gc_collect().unwrap();
        assert!(is_freed.load(Relaxed));
        drop(function);
    }
}
