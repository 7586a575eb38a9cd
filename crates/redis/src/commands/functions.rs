//! FUNCTION and FCALL: libraries of scripts that the cluster keeps, whose functions have names.
//!
//! A node reads the [`Catalog`] before each call, so a library is there on every node once its
//! loading was confirmed. A call then runs as a script: the library, and after it the function.
//!
//! A library is stored only if it has run once and has registered its functions.
//!
//! All shards share the libraries, but a cluster client sends each change to every primary. So for
//! a client that sees several primaries, a change that is already in effect succeeds.
//!
//! A library of a role that may write everything is shared, and has no `owner`. Any other library
//! belongs to the role that has loaded it. A client *controls* a library if it may read its code,
//! replace it and delete it.

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::{
    help::{self, other_subcommand},
    scripts, table,
};
use crate::{
    error::Error,
    node::{
        catalog::Catalog,
        library::{self, Function, Library, NO_WRITES, OTHER_FLAGS},
        script_cache::Script,
    },
    planning::{
        command::{Command, Flag, Keys, Run, Source},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, check_arity, subcommand},
        reply::Reply,
    },
    scripting::{lua, stored_libraries::KEYSPACE},
    service::Consistency,
    session::client::Client,
    values::{pattern::Pattern, rdb},
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("fcall", -3, Keys::None, CALL, "Calls a function of a library")
        .with(&[Flag::Writes]),
    Command::new("fcall_ro", -3, Keys::None, CALL, "Calls a read-only function of a library"),
    Command::new("function", -2, Keys::None, Run::Node(function), "Manages function libraries")
        .subcommands(help::FUNCTION),
];

const CALL: Run = Run::Script(Source::Function);

/// How often a change of libraries begins again because other clients change them.
const MAX_ATTEMPTS: usize = 100;

fn function<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        // Drops the connection's cached catalog, because the command may change the libraries.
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
            ("flush", options @ ([] | [_])) => flush(client, options).await,
            ("list", rest) => list(client, rest).await,
            ("dump", []) => dump(client).await,
            ("restore", [payload]) => restore(client, payload, b"append").await,
            ("restore", [payload, how]) => {
                restore(client, payload, &how.to_ascii_lowercase()).await
            }
            ("stats", []) => stats(client).await,
            ("kill", []) => Err(Reply::error("NOTBUSY No scripts in execution right now.")),
            ("dump" | "stats" | "kill", _) => arity(2).map(|()| Reply::Null),
            ("flush" | "restore", _) => arity(3).map(|()| Reply::Null),
            _ => Err(other_subcommand(help::FUNCTION, arguments)),
        }
    }
    .boxed()
}

/// Makes a library from source code. The code runs once, to register its functions.
async fn compile(client: &Client, code: &[u8]) -> Result<Arc<Library>, Reply> {
    client.node.scripts.accept(code)?;
    let owner = (!client.node.access.allows_all(client.role())).then(|| client.role_name());
    let mut library = Library::new(library::name_in(code)?, owner, Bytes::copy_from_slice(code));
    library.functions = registered_functions(client, &library).await?;
    if library.functions.is_empty() {
        return Err(Reply::error("ERR No functions registered"));
    }
    Ok(Arc::new(library))
}

/// Runs the library's code, and returns the functions that it registers. The script replies with
/// the name, the description and the flags of each.
async fn registered_functions(client: &Client, library: &Library) -> Result<Vec<Function>, Reply> {
    let arguments = vec![Bytes::new()];
    let text = library.script();
    let plan =
        lua::plan(Script { text, keys: Vec::new(), arguments, only_reads: true }, table::find);
    let Plan::Optimistic(transaction) = plan else { return Ok(Vec::new()) };
    let reply = client.run_without_keys(&transaction).await?;
    let Reply::Array(all) = reply else { return Err(reply) };
    let text = |reply: &Reply| match reply {
        Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        _ => String::new(),
    };
    let function = |one: &Reply| match one {
        Reply::Array(parts) if parts.len() == 3 => {
            let flags = text(&parts[2]);
            let has = |flag: &&str| flags.split(' ').any(|given| given == *flag);
            Some(Function {
                name: text(&parts[0]),
                description: text(&parts[1]),
                only_reads: has(&NO_WRITES),
                other_flags: OTHER_FLAGS.into_iter().filter(has).collect(),
            })
        }
        _ => None,
    };
    Ok(all.iter().filter_map(function).collect())
}

/// Changes the libraries by compare-and-swap, and records that in the audit log. The closure edits
/// the list of all libraries in the catalog, and runs again after a conflict.
async fn change(
    client: &Client,
    command: &str,
    subject: &str,
    change: impl Fn(&Catalog, &mut Vec<Arc<Library>>) -> Result<(), Reply>,
) -> Result<(), Reply> {
    for _ in 0..MAX_ATTEMPTS {
        let catalog = Catalog::for_administration(client, Consistency::Linearizable).await?;
        let mut all = catalog.stored().cloned().collect();
        change(&catalog, &mut all)?;
        let writes = catalog.writes(all)?;
        // Applications load their libraries at each start. That changes nothing.
        if writes.is_empty() {
            return Ok(());
        }
        let written = KEYSPACE.write_if(client, catalog.versions(), writes).await;
        if written != Ok(false) {
            client.audit(command, format!("{subject:.100} as {}", client.role_name()), &written);
            return Ok(written.map(drop)?);
        }
    }
    Err(Error::ResourceExhausted("other clients keep changing libraries; try again".into()).into())
}

async fn load(client: &Client, code: &Bytes, replaces: bool) -> Result<Reply, Reply> {
    client.check(client.node.access.writes(client.role()), "load functions")?;
    let library = compile(client, code).await?;
    let subject = format!("library {}", library.name);
    change(client, "FUNCTION LOAD", &subject, |catalog, all| {
        add(client, catalog, all, &library, replaces)
    })
    .await?;
    Ok(Reply::bulk(library.name.clone()))
}

/// Adds a library, unless the client has done that through another primary.
fn add(
    client: &Client,
    catalog: &Catalog,
    all: &mut Vec<Arc<Library>>,
    library: &Arc<Library>,
    replaces: bool,
) -> Result<(), Reply> {
    let is_same = |other: &Arc<Library>| other.code == library.code && other.owner == library.owner;
    if !replaces && all.iter().any(is_same) && client.has_several_primaries() {
        return Ok(());
    }
    catalog.add(all, library, replaces)
}

/// Adds the libraries of a payload, all or none.
async fn restore(client: &Client, payload: &Bytes, how: &[u8]) -> Result<Reply, Reply> {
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
    let mut restored = Vec::new();
    for code in codes {
        restored.push(compile(client, &code).await?);
    }
    let subject = format!("{} libraries", restored.len());
    let restore = |catalog: &Catalog, all: &mut Vec<_>| {
        if flushes {
            all.clear();
        }
        restored.iter().try_for_each(|library| add(client, catalog, all, library, replaces))
    };
    change(client, "FUNCTION RESTORE", &subject, restore).await.map(|()| Reply::OK)
}

async fn delete(client: &Client, name: &Bytes) -> Result<Reply, Reply> {
    client.check(client.node.access.writes(client.role()), "delete functions")?;
    let name = String::from_utf8_lossy(name);
    let delete = |catalog: &Catalog, all: &mut Vec<Arc<Library>>| {
        let mut named = catalog.visible();
        named.retain(|library| library.name == name);
        if named.is_empty() {
            let is_repeated = client.has_several_primaries();
            return is_repeated.then_some(()).ok_or_else(|| Reply::error("ERR Library not found"));
        }
        let is_allowed = named.iter().any(|library| catalog.controls(library));
        client.check(is_allowed, "delete a library that it does not own")?;
        all.retain(|library| library.name != name || !catalog.controls(library));
        Ok(())
    };
    change(client, "FUNCTION DELETE", &format!("library {name}"), delete).await?;
    Ok(Reply::OK)
}

async fn flush(client: &Client, options: &Arguments) -> Result<Reply, Reply> {
    scripts::check_flush_mode(options, "ERR FUNCTION FLUSH only supports SYNC|ASYNC option")?;
    client
        .check(client.node.access.allows_all(client.role()), "delete the functions of all roles")?;
    let cleared = KEYSPACE.clear(client).await;
    client.audit("FUNCTION FLUSH", format!("all libraries as {}", client.role_name()), &cleared);
    Ok(cleared.map(|()| Reply::OK)?)
}

/// The libraries that FUNCTION LIST shows. A role that may write everything also sees those of
/// several roles with the same name.
async fn listed(client: &Client) -> Result<(Catalog, Vec<Arc<Library>>), Reply> {
    scripts::check_reader(client)?;
    let catalog = Catalog::for_administration(client, client.consistency()).await?;
    let listed = if catalog.owner.is_none() { catalog.visible() } else { catalog.in_effect() };
    let listed = listed.into_iter().cloned().collect();
    Ok((catalog, listed))
}

async fn dump(client: &Client) -> Result<Reply, Reply> {
    let (catalog, mut libraries) = listed(client).await?;
    libraries.retain(|library| catalog.controls(library));
    libraries.dedup_by(|one, other| one.code == other.code);
    if let Some([library, _]) = libraries.windows(2).find(|two| two[0].name == two[1].name) {
        return Err(Reply::Error(format!(
            "ERR several roles have a library {}, and a payload can have only one; run FUNCTION \
             DUMP as each role, or use `larder backup`",
            library.name
        )));
    }
    Ok(Reply::Bulk(rdb::encode_functions(libraries.iter().map(|library| &library.code))))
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
    let (catalog, libraries) = listed(client).await?;
    let function = |function: &Function| {
        let description = Some(&function.description).filter(|text| !text.is_empty());
        let flags = function.only_reads.then_some(&NO_WRITES).into_iter();
        let flags = flags.chain(&function.other_flags).map(|flag| Reply::Simple(flag));
        Reply::Map(vec![
            (Reply::bulk("name"), Reply::bulk(function.name.clone())),
            (
                Reply::bulk("description"),
                description.map_or(Reply::Null, |text| Reply::bulk(&**text)),
            ),
            (Reply::bulk("flags"), Reply::Set(flags.collect())),
        ])
    };
    let library = |library: &Arc<Library>| {
        let functions = library.functions.iter().map(function).collect();
        let mut about = vec![
            (Reply::bulk("library_name"), Reply::bulk(library.name.clone())),
            (Reply::bulk("engine"), Reply::bulk("LUA")),
            (Reply::bulk("functions"), Reply::Array(functions)),
        ];
        if has_code {
            let code = if catalog.controls(library) { library.code.clone() } else { Bytes::new() };
            about.push((Reply::bulk("library_code"), Reply::Bulk(code)));
        }
        Reply::Map(about)
    };
    let wanted = libraries.iter().filter(|library| pattern.matches(library.name.as_bytes()));
    Ok(Reply::Array(wanted.map(library).collect()))
}

async fn stats(client: &Client) -> Result<Reply, Reply> {
    let (_, libraries) = listed(client).await?;
    let functions = libraries.iter().map(|library| library.functions.len()).sum::<usize>();
    let counts = Reply::Map(vec![
        (Reply::bulk("libraries_count"), libraries.len().into()),
        (Reply::bulk("functions_count"), functions.into()),
    ]);
    Ok(Reply::Map(vec![
        (Reply::bulk("running_script"), Reply::Null),
        (Reply::bulk("engines"), Reply::Map(vec![(Reply::bulk("LUA"), counts)])),
    ]))
}
