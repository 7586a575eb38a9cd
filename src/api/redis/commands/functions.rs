//! FUNCTION and FCALL: libraries of scripts that the cluster keeps, whose functions have names.
//!
//! # Flow
//! All libraries together are one value in a keyspace of their own. A node reads it before each
//! call, so a library is there on every node once its loading was confirmed. A call then runs as a
//! script: the library, and after it the function.
//!
//! # Invariants
//! - A library is stored only if it has run once and has registered its functions.
//! - No two libraries have a function of the same name.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::{
    arguments::{Arguments, check_arity, subcommand},
    client::Client,
    command::{Command, Flag, Keys, Plan, Run, Source},
    help::{self, other_subcommand},
    lua,
    pattern::Pattern,
    rdb,
    reply::Reply,
    script::{Script, sha1, source},
    scripts, table,
};
use crate::{
    error::{Error, Rejection},
    service::Work,
    state::{Condition, Fields, MAX_VALUE_BYTES, Operation, Outcome, Policy, Ttl, ValueType},
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("fcall", -3, Keys::None, CALL, "Calls a function of a library")
        .with(&[Flag::Writes]),
    Command::new("fcall_ro", -3, Keys::None, CALL, "The same, if it only reads"),
    Command::new("function", -2, Keys::None, Run::Node(function), "Loads and lists libraries")
        .subcommands(help::FUNCTION),
];

const CALL: Run = Run::Script(Source::Function);

/// Where the cluster keeps the libraries, and the key that has all of them.
const KEYSPACE: &str = "redis-functions";
const KEY: &[u8] = b"libraries";
/// Room for the value and its key.
const KEYSPACE_BYTES: u64 = 2 * MAX_VALUE_BYTES as u64;

const CODE: &[u8] = b"code";
const FUNCTION: &[u8] = b"function";
const NAME: &[u8] = b"name";
const DESCRIPTION: &[u8] = b"description";
const ONLY_READS: &[u8] = b"only-reads";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Function {
    name: String,
    description: String,
    only_reads: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Library {
    code: Bytes,
    functions: Vec<Function>,
    /// The script that runs any of its functions, and its SHA-1.
    script: Bytes,
    sha1: String,
}

/// By name.
pub(crate) type Libraries = BTreeMap<String, Arc<Library>>;

/// The libraries as this node has read them last, with the version of their value.
#[derive(Default)]
pub(crate) struct Functions(Mutex<(u64, Arc<Libraries>)>);

impl Functions {
    fn known(&self) -> (u64, Arc<Libraries>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn note(&self, version: u64, libraries: &Arc<Libraries>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.0 <= version {
            *known = (version, Arc::clone(libraries));
        }
    }
}

impl Library {
    fn new(code: Bytes, functions: Vec<Function>) -> Self {
        // The first line has the name. Its end stays, so that errors name the right line.
        let first = code.iter().position(|byte| *byte == b'\n').unwrap_or(code.len());
        let script = [b"return redis.library(function()", &code[first..], b"\nend)"].concat();
        Self { sha1: sha1(&script), script: script.into(), code, functions }
    }
}

fn encode(libraries: &Libraries) -> Bytes {
    let all: Vec<(&str, Bytes)> = libraries
        .iter()
        .map(|(name, library)| {
            let functions = library.functions.iter().map(|one| {
                let name = (NAME, one.name.as_bytes());
                let description = (DESCRIPTION, one.description.as_bytes());
                let only_reads = one.only_reads.then_some((ONLY_READS, &b""[..]));
                (FUNCTION, Fields::pack([name, description].into_iter().chain(only_reads)))
            });
            let functions: Vec<_> = functions.collect();
            let functions = functions.iter().map(|(name, packed)| (*name, &packed[..]));
            let code = (CODE, &library.code[..]);
            (name.as_str(), Fields::pack(std::iter::once(code).chain(functions)))
        })
        .collect();
    Fields::pack(all.iter().map(|(name, library)| (name.as_bytes(), &library[..])))
}

fn decode(value: &Bytes) -> Libraries {
    let text = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
    let library = |packed: &[u8]| {
        let (mut code, mut functions) = (Bytes::new(), Vec::new());
        for field in Fields::new(packed) {
            if field.name == CODE {
                code = Bytes::copy_from_slice(field.value);
                continue;
            }
            let mut function = Function::default();
            for about in Fields::new(field.value) {
                match about.name {
                    NAME => function.name = text(about.value),
                    DESCRIPTION => function.description = text(about.value),
                    _ => function.only_reads = true,
                }
            }
            functions.push(function);
        }
        Arc::new(Library::new(code, functions))
    };
    Fields::new(value).map(|field| (text(field.name), library(field.value))).collect()
}

/// Reads all libraries, and the version of their value, which is 0 if there is none.
async fn read(client: &Client) -> Result<(u64, Arc<Libraries>), Reply> {
    let found = scripts::read_own(client, KEYSPACE, KEY).await?;
    let version = found.as_ref().map_or(0, |found| found.version);
    let functions = &client.node.functions;
    let (known, libraries) = functions.known();
    if known == version {
        return Ok((version, libraries));
    }
    let libraries = Arc::new(found.map(|found| decode(&found.value)).unwrap_or_default());
    functions.note(version, &libraries);
    Ok((version, libraries))
}

/// Replaces all libraries if they are still of this version.
async fn write(client: &Client, version: u64, libraries: &Libraries) -> Result<bool, Reply> {
    let value = encode(libraries);
    if value.len() > MAX_VALUE_BYTES {
        return Err(Reply::Error(format!(
            "ERR all libraries together would have {} bytes and the limit is {MAX_VALUE_BYTES}; \
             delete one first",
            value.len()
        )));
    }
    let condition = match version {
        0 => Condition::IfAbsent,
        version => Condition::IfVersion(version),
    };
    let set = Operation::Set {
        key: Bytes::from_static(KEY),
        value,
        value_type: ValueType::String,
        condition,
        ttl: Ttl::Never,
        return_previous: false,
    };
    let written =
        scripts::write_own(client, KEYSPACE, (KEYSPACE_BYTES, Policy::NoEviction), &set).await;
    match written {
        Err(Error::Rejected(Rejection::ConditionFailed { .. }))
        | Ok(Outcome::Rejected(Rejection::ConditionFailed { .. })) => Ok(false),
        Ok(Outcome::Rejected(rejection)) => Err(Error::from(rejection).into()),
        Ok(_) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// The call of a function as one of its script.
pub(crate) async fn as_script(
    client: &mut Client,
    arguments: &Arguments,
) -> Result<Option<Vec<Bytes>>, Reply> {
    if !is_call(arguments) {
        return Ok(None);
    }
    let libraries = know(client).await?;
    translate(client, &libraries, arguments).map(Some)
}

/// Reads the libraries for this command and those that arrived with it.
async fn know(client: &mut Client) -> Result<Arc<Libraries>, Reply> {
    if let Some(libraries) = &client.libraries {
        return Ok(Arc::clone(libraries));
    }
    let libraries = read(client).await?.1;
    client.libraries = Some(Arc::clone(&libraries));
    Ok(libraries)
}

/// Reads the libraries if the transaction calls any function. After an error, the transaction finds
/// none, and fails for the same reason.
pub(crate) async fn prepare(client: &mut Client) {
    let mut queued = client.transactions.queue.iter().flat_map(|queue| &queue.commands);
    if queued.any(|arguments| is_call(arguments)) {
        drop(know(client).await);
    }
}

/// The same for a transaction, after [`prepare`].
pub(crate) fn as_known_script(
    client: &Client,
    arguments: &Arguments,
) -> Result<Option<Vec<Bytes>>, Reply> {
    let libraries = client.libraries.clone().unwrap_or_default();
    is_call(arguments).then(|| translate(client, &libraries, arguments)).transpose()
}

/// Whether the command is FCALL or FCALL_RO.
fn is_call(arguments: &Arguments) -> bool {
    source(arguments) == Some(Source::Function)
}

fn translate(
    client: &Client,
    libraries: &Libraries,
    arguments: &Arguments,
) -> Result<Vec<Bytes>, Reply> {
    let is_wanted = |function: &&Function| function.name.as_bytes() == &arguments[1][..];
    let mut all = libraries.values();
    let found = all.find_map(|library| Some((library, library.functions.iter().find(is_wanted)?)));
    let (library, function) = found.ok_or_else(|| Reply::error("ERR Function not found"))?;
    if !function.only_reads && !table::may_write(arguments) {
        return Err(Reply::error(
            "ERR Can not execute a script with write flag using *_ro command.",
        ));
    }
    let known = &client.node.scripts;
    if known.text(&library.sha1).is_none() {
        let role = client.node.access.name(client.role());
        known.remember(library.sha1.clone(), library.script.clone(), role);
    }
    let mut words = arguments.to_vec();
    let sha1 = library.sha1.clone().into();
    scripts::replace(&mut words, Source::Sha1, sha1, !function.only_reads);
    // The library takes the last argument for the name of its function.
    words.push(arguments[1].clone());
    Ok(words)
}

fn function<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        // The command may change them.
        client.libraries = None;
        let name = subcommand(arguments);
        let arity = |count| check_arity(&format!("function|{name}"), count, arguments);
        match (name.as_str(), &arguments[2..]) {
            ("load", [option, code]) if option.eq_ignore_ascii_case(b"replace") => {
                load(client, code, true).await
            }
            ("load", [option, _]) => {
                let option = String::from_utf8_lossy(option);
                Err(Reply::Error(format!("ERR Unknown option given: {option}")))
            }
            ("load", rest) => {
                arity(3)?;
                load(client, &rest[0], false).await
            }
            ("delete", rest) => {
                arity(3)?;
                delete(client, &rest[0]).await
            }
            ("flush", [] | [_]) => flush(client).await,
            ("list", rest) => list(client, rest).await,
            ("dump", []) => {
                let (_, libraries) = read(client).await?;
                let codes = libraries.values().map(|library| &library.code);
                Ok(Reply::Bulk(rdb::encode_functions(codes)))
            }
            ("restore", [payload]) => restore(client, payload, b"append").await,
            ("restore", [payload, how]) => {
                restore(client, payload, &how.to_ascii_lowercase()).await
            }
            ("stats", []) => stats(client).await,
            ("kill", []) => Err(Reply::error("NOTBUSY No scripts in execution right now.")),
            ("dump" | "stats" | "kill", _) => arity(2).map(|()| Reply::Null),
            ("flush" | "restore", _) => arity(3).map(|()| Reply::Null),
            _ => Err(other_subcommand(arguments)),
        }
    }
    .boxed()
}

/// The name in the first line, such as `#!lua name=counters`.
fn library_name(code: &[u8]) -> Result<String, Reply> {
    let line = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_ascii_whitespace();
    match words.next() {
        Some("#!lua") => {}
        Some(other) if other.starts_with("#!") => {
            return Err(Reply::Error(format!("ERR Engine '{}' not found", &other[2..])));
        }
        _ => return Err(Reply::error("ERR Missing library metadata")),
    }
    let mut name = None;
    for word in words {
        match word.strip_prefix("name=") {
            Some(given) if name.is_none() => name = Some(given),
            _ => return Err(Reply::Error(format!("ERR Invalid metadata value given: {word}"))),
        }
    }
    let name = name.ok_or_else(|| Reply::error("ERR Library name was not given"))?;
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    if name.is_empty() || !name.chars().all(is_allowed) {
        return Err(Reply::error(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at \
             least one character long",
        ));
    }
    Ok(name.to_owned())
}

/// Runs a library once, to learn its functions.
async fn registered(client: &Client, library: &Library) -> Result<Vec<Function>, Reply> {
    let arguments = vec![Bytes::new()];
    let text = library.script.clone();
    let plan = lua::plan(&Script { text, keys: Vec::new(), arguments, only_reads: true });
    let Plan::Change(change) = plan else { return Ok(Vec::new()) };
    let mut work = Work::default();
    let reply = loop {
        let reply = client.run_without_keys(&change, &mut work)?;
        if !work.must_wait() {
            break reply;
        }
        client.wait_for_turn(&mut work, None).await?;
    };
    let Reply::Array(all) = reply else { return Err(reply) };
    let text = |reply: &Reply| match reply {
        Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        _ => String::new(),
    };
    let function = |one: &Reply| match one {
        Reply::Array(parts) if parts.len() == 3 => Some(Function {
            name: text(&parts[0]),
            description: text(&parts[1]),
            only_reads: parts[2] == Reply::Integer(1),
        }),
        _ => None,
    };
    Ok(all.iter().filter_map(function).collect())
}

async fn load(client: &mut Client, code: &Bytes, replaces: bool) -> Result<Reply, Reply> {
    client.check(client.node.access.writes(client.role()), "load functions")?;
    client.node.scripts.accept(code)?;
    let name = library_name(code)?;
    // The code may share a buffer with whatever was read beside it.
    let code = Bytes::copy_from_slice(code);
    let functions = registered(client, &Library::new(code.clone(), Vec::new())).await?;
    if functions.is_empty() {
        return Err(Reply::error("ERR No functions registered"));
    }
    let library = Arc::new(Library::new(code, functions));
    loop {
        let (version, libraries) = read(client).await?;
        let mut new = (*libraries).clone();
        add(&mut new, &name, &library, replaces)?;
        if write(client, version, &new).await? {
            return Ok(Reply::bulk(name));
        }
    }
}

/// Adds the libraries of a payload, all or none.
async fn restore(client: &mut Client, payload: &Bytes, how: &[u8]) -> Result<Reply, Reply> {
    client.check(client.node.access.allows_all(client.role()), "restore functions")?;
    let (flushes, replaces) = match how {
        b"append" => (false, false),
        b"replace" => (false, true),
        b"flush" => (true, true),
        _ => {
            return Err(Reply::error(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
    };
    let why = "ERR DUMP payload version or checksum are wrong";
    let codes = rdb::decode_functions(payload).ok_or_else(|| Reply::error(why))?;
    let mut all = Libraries::new();
    for code in codes {
        client.node.scripts.accept(&code)?;
        let name = library_name(&code)?;
        let functions = registered(client, &Library::new(code.clone(), Vec::new())).await?;
        all.insert(name, Arc::new(Library::new(code, functions)));
    }
    loop {
        let (version, libraries) = read(client).await?;
        let mut new = if flushes { Libraries::new() } else { (*libraries).clone() };
        for (name, library) in &all {
            add(&mut new, name, library, replaces)?;
        }
        if write(client, version, &new).await? {
            return Ok(Reply::OK);
        }
    }
}

/// Adds a library, unless it or one of its functions is there.
fn add(
    libraries: &mut Libraries,
    name: &str,
    library: &Arc<Library>,
    replaces: bool,
) -> Result<(), Reply> {
    if libraries.contains_key(name) && !replaces {
        return Err(Reply::Error(format!("ERR Library '{name}' already exists")));
    }
    let others = libraries.iter().filter(|(other, _)| *other != name);
    for function in others.flat_map(|(_, other)| &other.functions) {
        if library.functions.iter().any(|own| own.name == function.name) {
            return Err(Reply::Error(format!("ERR Function {} already exists", function.name)));
        }
    }
    libraries.insert(name.to_owned(), Arc::clone(library));
    Ok(())
}

async fn delete(client: &Client, name: &Bytes) -> Result<Reply, Reply> {
    client.check(client.node.access.writes(client.role()), "delete functions")?;
    loop {
        let (version, libraries) = read(client).await?;
        let mut new = (*libraries).clone();
        if new.remove(&*String::from_utf8_lossy(name)).is_none() {
            return Err(Reply::error("ERR Library not found"));
        }
        if write(client, version, &new).await? {
            return Ok(Reply::OK);
        }
    }
}

async fn flush(client: &Client) -> Result<Reply, Reply> {
    client.check(client.node.access.allows_all(client.role()), "delete the functions of all")?;
    loop {
        let (version, libraries) = read(client).await?;
        if libraries.is_empty() || write(client, version, &Libraries::new()).await? {
            return Ok(Reply::OK);
        }
    }
}

async fn list(client: &Client, options: &Arguments) -> Result<Reply, Reply> {
    let (mut pattern, mut has_code) = (Pattern::all(), false);
    let mut rest = options;
    while let [option, after @ ..] = rest {
        rest = match (&option.to_ascii_lowercase()[..], after) {
            (b"withcode", after) => {
                has_code = true;
                after
            }
            (b"libraryname", [name, after @ ..]) => {
                pattern = Pattern::new(name)?;
                after
            }
            (b"libraryname", []) => {
                return Err(Reply::error("ERR library name argument was not given"));
            }
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(Reply::Error(format!("ERR Unknown argument {option}")));
            }
        };
    }
    let (_, libraries) = read(client).await?;
    let function = |function: &Function| {
        let description = Some(&function.description).filter(|text| !text.is_empty());
        let flags = function.only_reads.then(|| Reply::Simple("no-writes"));
        Reply::Map(vec![
            (Reply::bulk("name"), Reply::bulk(function.name.clone())),
            (
                Reply::bulk("description"),
                description.map_or(Reply::Null, |text| Reply::bulk(&**text)),
            ),
            (Reply::bulk("flags"), Reply::Set(flags.into_iter().collect())),
        ])
    };
    let library = |(name, library): (&String, &Arc<Library>)| {
        let functions = library.functions.iter().map(function).collect();
        let mut about = vec![
            (Reply::bulk("library_name"), Reply::bulk(name.clone())),
            (Reply::bulk("engine"), Reply::bulk("LUA")),
            (Reply::bulk("functions"), Reply::Array(functions)),
        ];
        about.extend(
            has_code.then(|| (Reply::bulk("library_code"), Reply::Bulk(library.code.clone()))),
        );
        Reply::Map(about)
    };
    let wanted = libraries.iter().filter(|(name, _)| pattern.matches(name.as_bytes()));
    Ok(Reply::Array(wanted.map(library).collect()))
}

async fn stats(client: &Client) -> Result<Reply, Reply> {
    let (_, libraries) = read(client).await?;
    let functions = libraries.values().map(|library| library.functions.len()).sum::<usize>();
    let counts = Reply::Map(vec![
        (Reply::bulk("libraries_count"), libraries.len().into()),
        (Reply::bulk("functions_count"), functions.into()),
    ]);
    Ok(Reply::Map(vec![
        (Reply::bulk("running_script"), Reply::Null),
        (Reply::bulk("engines"), Reply::Map(vec![(Reply::bulk("LUA"), counts)])),
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_survive_a_round_trip() {
        let one = |name: &str, only_reads| Function {
            name: name.into(),
            description: "counts".into(),
            only_reads,
        };
        let code = Bytes::from_static(b"#!lua name=a\nredis.register_function('f', f)");
        let library = Library::new(code.clone(), vec![one("f", true), one("g", false)]);
        let libraries = Libraries::from([("a".to_owned(), Arc::new(library))]);
        let read = decode(&encode(&libraries));
        let (before, after) = (&libraries["a"], &read["a"]);
        assert_eq!((&after.code, &after.functions), (&code, &before.functions));
        assert_eq!((&after.sha1, &after.script), (&before.sha1, &before.script));
    }
}
