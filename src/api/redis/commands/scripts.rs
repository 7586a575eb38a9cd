//! EVAL and SCRIPT.
//!
//! `SCRIPT LOAD` keeps a script in a keyspace, because the next command of the same client may
//! reach another node.

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::{
    arguments::{Arguments, check_arity, subcommand},
    client::Client,
    command::{Command, Flag, Keys, Run, Source},
    functions,
    help::{self, other_subcommand},
    lua,
    reply::Reply,
    script::{Header, Script, by_sha1, sha1},
    strings::plain_set,
};
use crate::{
    error::{Error, Rejection},
    service::{Consistency, Ctx, KeyspaceName, Read, RoleId, Work, Write},
    state::{DEFAULT_KEYSPACE_NAME, Operation, Outcome, Policy, Ttl, Versioned},
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("eval", -3, Keys::None, TEXT, "Runs a Lua script").with(&[Flag::Writes]),
    Command::new("eval_ro", -3, Keys::None, TEXT, "Runs a script that only reads"),
    Command::new("evalsha", -3, Keys::None, SHA1, "Runs a script by its SHA-1")
        .with(&[Flag::Writes]),
    Command::new("evalsha_ro", -3, Keys::None, SHA1, "The same, if it only reads"),
    Command::new("script", -2, Keys::None, Run::Node(script), "Loads and finds scripts")
        .subcommands(help::SCRIPT),
];

const TEXT: Run = Run::Script(Source::Text);
const SHA1: Run = Run::Script(Source::Sha1);

/// Gives a command another script, and the name that fits to it. `writes` is whether it may write.
pub(crate) fn replace(words: &mut [Bytes], source: Source, script: Bytes, writes: bool) {
    let fits = |one: &&Command| {
        matches!(one.run, Run::Script(own) if own == source) && one.may_write() == writes
    };
    if let Some(command) = COMMANDS.iter().find(fits) {
        words[0] = Bytes::from_static(command.name.as_bytes());
        words[1] = script;
    }
}

/// Where the cluster keeps loaded scripts, and their most bytes. Unused ones are evicted.
const KEYSPACE: &str = "redis-scripts";
const KEYSPACE_BYTES: u64 = 4 * 1024 * 1024;
const SHA1_DIGITS: usize = 40;
/// The most bytes that a role stores there through one node, if there are several roles. So it
/// leaves room for others, even if it uses three nodes.
const ROLE_BYTES: usize = KEYSPACE_BYTES as usize / 4;

/// Checks that the client has any right in its keyspace. A script takes processor time, and the
/// node remembers it.
fn check_reader(client: &Client) -> Result<(), Reply> {
    let keyspace = client.keyspace().other().unwrap_or(DEFAULT_KEYSPACE_NAME);
    client.check(client.node.access.sees(client.role(), keyspace), "run scripts here")
}

/// The script of EVAL or EVALSHA, if this node knows it.
pub(crate) fn prepare(client: &Client, arguments: &Arguments) -> Result<Script, Reply> {
    check_reader(client)?;
    let call = functions::as_known_script(client, arguments)?;
    let arguments = call.as_deref().unwrap_or(arguments);
    client.node.scripts.of_command(arguments, || client.role_name())
}

/// The script of EVAL or EVALSHA. Asks the cluster if this node does not know it.
pub(crate) async fn find(client: &Client, arguments: &Arguments) -> Result<Script, Reply> {
    check_reader(client)?;
    let scripts = &client.node.scripts;
    if let Some(sha1) = by_sha1(arguments)
        && scripts.text(&sha1).is_none()
        && let Some(text) = stored(client, &sha1).await?
    {
        scripts.remember(sha1, scripts.accept(&text)?, client.role_name());
    }
    scripts.of_command(arguments, || client.role_name())
}

fn script<'a>(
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
            _ => Err(other_subcommand(arguments)),
        }
    }
    .boxed()
}

/// SCRIPT LOAD.
async fn load(client: &Client, text: &Bytes) -> Result<Reply, Reply> {
    // The node writes the script, so the client needs no right to its keyspace.
    client.check(client.node.access.writes(client.role()), "load scripts")?;
    let (scripts, sha1) = (&client.node.scripts, sha1(text));
    let accepted = scripts.accept(text)?;
    let (program, mut work) = (&accepted[Header::parse(&accepted)?.bytes..], Work::default());
    loop {
        let checked = work.run(|work| lua::check(program, work));
        if !work.must_wait() {
            break checked?;
        }
        client.wait_for_turn(&mut work, None).await?;
    }
    scripts.remember(sha1.clone(), accepted, client.role_name());
    store(client, &sha1, text).await?;
    if client.node.access.needs_token() {
        for older in scripts.store(client.role_name(), &sha1, text.len(), ROLE_BYTES) {
            delete(client, older).await?;
        }
    }
    Ok(Reply::bulk(sha1))
}

/// SCRIPT EXISTS.
async fn exist(client: &Client, all: &Arguments) -> Result<Reply, Reply> {
    let mut found = Vec::new();
    for sha1 in all {
        let sha1 = String::from_utf8_lossy(sha1).to_ascii_lowercase();
        let is_known =
            client.node.scripts.text(&sha1).is_some() || stored(client, &sha1).await?.is_some();
        found.push(is_known.into());
    }
    Ok(Reply::Array(found))
}

/// SCRIPT FLUSH.
async fn flush(client: &Client, options: &Arguments) -> Result<Reply, Reply> {
    let modes = [&b"sync"[..], b"async"];
    match options {
        [] => {}
        [mode] if modes.iter().any(|known| mode.eq_ignore_ascii_case(known)) => {}
        _ => return Err(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")),
    }
    client.check(client.node.access.allows_all(client.role()), "delete the scripts of all")?;
    client.node.scripts.forget();
    delete_stored(client).await?;
    Ok(Reply::OK)
}

/// A script that some client has loaded.
async fn stored(client: &Client, sha1: &str) -> Result<Option<Bytes>, Reply> {
    if sha1.len() != SHA1_DIGITS {
        return Ok(None);
    }
    let found = read_own(client, KEYSPACE, sha1.as_bytes()).await?;
    // Others may write to the keyspace too.
    Ok(found.map(|found| found.value).filter(|text| self::sha1(text) == sha1))
}

/// Reads a key of a keyspace that belongs to the nodes.
pub(crate) async fn read_own(
    client: &Client,
    keyspace: &str,
    key: &[u8],
) -> Result<Option<Versioned>, Reply> {
    let read = Read {
        keyspace: KeyspaceName::try_from(keyspace.to_owned())?,
        key: Bytes::copy_from_slice(key),
        look: None,
        consistency: Consistency::Linearizable,
    };
    match client.node.frontend.get(read, own(client)).await {
        Ok(got) => Ok(got.found),
        Err(Error::Rejected(Rejection::NoKeyspace)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Writes to a keyspace that belongs to the nodes. Creates it with this cap and policy.
pub(crate) async fn write_own(
    client: &Client,
    keyspace: &str,
    (cap, policy): (u64, Policy),
    operation: &Operation,
) -> Result<Outcome, Error> {
    let frontend = &client.node.frontend;
    let name = KeyspaceName::try_from(keyspace.to_owned())?;
    let write = || Write { keyspace: name.clone(), session: None, operation: operation.clone() };
    let mut written = frontend.write(write(), own(client)).await;
    if let Err(Error::Rejected(Rejection::NoKeyspace)) = written {
        let create = Operation::CreateKeyspace { name: keyspace.into(), cap, policy };
        match frontend.command(create, own(client)).await {
            Ok(_) | Err(Error::Rejected(Rejection::KeyspaceExists)) => {}
            Err(error) => return Err(error),
        }
        written = frontend.write(write(), own(client)).await;
    }
    Ok(written?.1.outcome)
}

/// Keeps a script where all nodes find it.
async fn store(client: &Client, sha1: &str, text: &Bytes) -> Result<(), Reply> {
    let set = plain_set(&Bytes::copy_from_slice(sha1.as_bytes()), text.clone(), Ttl::Never)?;
    match write_own(client, KEYSPACE, (KEYSPACE_BYTES, Policy::AllKeys), &set).await? {
        Outcome::Rejected(rejection) => Err(Error::from(rejection).into()),
        _ => Ok(()),
    }
}

/// Deletes a script that a role has given up.
async fn delete(client: &Client, sha1: String) -> Result<(), Reply> {
    let keyspace = KeyspaceName::try_from(KEYSPACE.to_owned())?;
    let operation =
        Operation::Delete { key: sha1.into(), if_version: None, return_previous: false };
    let delete = Write { keyspace, session: None, operation };
    client.node.frontend.write(delete, own(client)).await?;
    Ok(())
}

/// Deletes all scripts that were loaded.
async fn delete_stored(client: &Client) -> Result<(), Reply> {
    let keyspace = KeyspaceName::try_from(KEYSPACE.to_owned())?;
    match client.node.frontend.delete_prefix(keyspace, Bytes::new(), own(client)).await {
        Ok(_) | Err(Error::Rejected(Rejection::NoKeyspace)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The keyspace of scripts belongs to the nodes, whatever the rights of the client.
fn own(client: &Client) -> Ctx {
    Ctx { role: RoleId::NODE, ..client.ctx() }
}
