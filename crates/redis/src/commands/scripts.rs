//! SCRIPT, and the table rows of EVAL and its variants, which `execution` runs.
//!
//! `SCRIPT LOAD` keeps a script in a keyspace, because the next command of the same client may
//! reach another node.

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::help::{self, other_subcommand};
use crate::{
    node::script_cache::{Header, sha1},
    planning::command::{Command, Flag, Keys, Run, Source},
    protocol::{
        arguments::{Arguments, check_arity, subcommand},
        reply::Reply,
    },
    scripting::{
        lua, members,
        stored::{self, KEYSPACE},
    },
    session::client::Client,
    state::DEFAULT_KEYSPACE_NAME,
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("eval", -3, Keys::None, TEXT, "Runs a Lua script").with(&[Flag::Writes]),
    Command::new("eval_ro", -3, Keys::None, TEXT, "Runs a read-only Lua script"),
    Command::new("evalsha", -3, Keys::None, SHA1, "Runs a cached script by its SHA-1")
        .with(&[Flag::Writes]),
    Command::new("evalsha_ro", -3, Keys::None, SHA1, "Runs a cached read-only script by its SHA-1"),
    Command::new("script", -2, Keys::None, Run::Node(script), "Manages the script cache")
        .subcommands(help::SCRIPT),
];

const TEXT: Run = Run::Script(Source::Text);
const SHA1: Run = Run::Script(Source::Sha1);

/// Rewrites the command in `words` to run `script`, which is a text or a SHA-1 as `source` says.
/// The name becomes EVAL or EVALSHA, or its `_RO` form unless the script `writes`.
pub(crate) fn replace(words: &mut [Bytes], source: Source, script: Bytes, writes: bool) {
    let fits = |one: &&Command| {
        matches!(one.run, Run::Script(own) if own == source) && one.may_write() == writes
    };
    if let Some(command) = COMMANDS.iter().find(fits) {
        words[0] = Bytes::from_static(command.name.as_bytes());
        words[1] = script;
    }
}

/// Checks that the client has any permission in its keyspace. Even a script without keys needs one,
/// because it takes CPU time and the node caches it.
pub(crate) fn check_reader(client: &Client) -> Result<(), Reply> {
    let keyspace = client.keyspace().other().unwrap_or(DEFAULT_KEYSPACE_NAME);
    client.check(client.node.access.sees(client.role(), keyspace), "run scripts here")
}

/// Whether a command in MULTI runs just before its transaction, because it needs another keyspace.
pub(crate) fn runs_before_exec(arguments: &Arguments) -> bool {
    let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    matches!(arguments, [name, what, ..] if is(name, "script") && (is(what, "load") || is(what, "exists")))
}

/// SCRIPT.
pub(crate) fn script<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        let name = subcommand(arguments);
        let arity = |count| check_arity(&format!("script|{name}"), count, arguments);
        match name.as_str() {
            "load" => {
                arity(3)?;
                load(client, &arguments[2]).await
            }
            "exists" => {
                arity(-3)?;
                exist(client, &arguments[2..]).await
            }
            "flush" => flush(client, &arguments[2..]).await,
            "kill" => Err(Reply::error("NOTBUSY No scripts in execution right now.")),
            _ => Err(other_subcommand(help::SCRIPT, arguments)),
        }
    }
    .boxed()
}

/// SCRIPT LOAD.
async fn load(client: &Client, text: &Bytes) -> Result<Reply, Reply> {
    // The node itself writes to the keyspace of scripts, so any permission to write is enough.
    client.check(client.node.access.writes(client.role()), "load scripts")?;
    stored::check_size(text)?;
    let (scripts, sha1) = (&client.node.scripts, sha1(text));
    let accepted = scripts.accept(text)?;
    let program = &accepted[Header::parse(&accepted)?.bytes..];
    client.compute(|| lua::check(program)).await??;
    scripts.remember(sha1.clone(), accepted, client.role_name());
    stored::store(client, &sha1, text).await?;
    Ok(Reply::bulk(sha1))
}

/// SCRIPT EXISTS.
async fn exist(client: &Client, all: &Arguments) -> Result<Reply, Reply> {
    check_reader(client)?;
    let mut found = Vec::new();
    for sha1 in all {
        let sha1 = String::from_utf8_lossy(sha1).to_ascii_lowercase();
        let is_known = client.node.scripts.text(&sha1).is_some()
            || stored::find(client, &sha1).await?.is_some();
        found.push(is_known.into());
    }
    Ok(Reply::Array(found))
}

/// Checks the option of SCRIPT FLUSH or FUNCTION FLUSH, which makes no difference here.
pub(crate) fn check_flush_mode(options: &Arguments, error: &str) -> Result<(), Reply> {
    let modes = [&b"sync"[..], b"async"];
    match options {
        [] => Ok(()),
        [mode] if modes.iter().any(|known| mode.eq_ignore_ascii_case(known)) => Ok(()),
        _ => Err(Reply::error(error)),
    }
}

/// SCRIPT FLUSH.
async fn flush(client: &Client, options: &Arguments) -> Result<Reply, Reply> {
    check_flush_mode(options, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
    client
        .check(client.node.access.allows_all(client.role()), "delete the scripts of all roles")?;
    let cleared = KEYSPACE.clear(client).await;
    members::forget_everywhere(&client.node).await;
    client.audit("SCRIPT FLUSH", format!("all scripts as {}", client.role_name()), &cleared);
    Ok(cleared.map(|()| Reply::OK)?)
}
