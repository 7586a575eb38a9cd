//! Commands about the connection: HELLO, AUTH, PING, ECHO, QUIT, RESET and SELECT.

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use super::{
    client_command::{self, checked_name},
    cluster_commands::{Replication, mode},
    help,
};
use crate::{
    error::Error,
    node::{REDIS_VERSION, messages::invalidations::id_reply},
    observe::Denial,
    planning::command::{Command, Flag, Keys, Run},
    protocol::{
        arguments::{Arguments, integer, number},
        databases::keyspace_of,
        errors::SYNTAX,
        reply::{Reply, Version},
    },
    service::KeyspaceName,
    session::{caller::Caller, client::Client},
    state::DATABASES,
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "hello",
        -1,
        Keys::None,
        Run::Client(hello),
        "Selects the RESP version, and can authenticate",
    )
    .with(&[Flag::BeforeLogin, Flag::NotInMulti]),
    Command::new(
        "auth",
        -2,
        Keys::None,
        Run::Client(auth),
        "Authenticates the connection with a token",
    )
    .with(&[Flag::BeforeLogin, Flag::NotInMulti]),
    Command::new("ping", -1, Keys::None, Run::Client(ping), "Replies PONG")
        .with(&[Flag::ForSubscribers])
        .in_script(|_, arguments| Ok(arguments.get(1).cloned().map_or(PONG, Reply::Bulk))),
    Command::new("echo", 2, Keys::None, Run::Client(echo), "Returns its argument")
        .in_script(|_, arguments| Ok(Reply::Bulk(arguments[1].clone()))),
    Command::new("quit", -1, Keys::None, Run::Client(quit), "Closes the connection").with(ALWAYS),
    Command::new("reset", 1, Keys::None, Run::Client(reset), "Resets the state of the connection")
        .with(ALWAYS),
    Command::new("select", 2, Keys::None, Run::Node(select), "Selects a database")
        .in_script(select_in_script),
    Command::new(
        "client",
        -2,
        Keys::None,
        Run::Subcommand(client_command::run),
        "Inspects, configures and closes client connections",
    )
    .with(&[Flag::ManagesClients])
    .subcommands(help::CLIENT),
];

/// The flags of commands that run at any time.
const ALWAYS: &[Flag] = &[Flag::BeforeLogin, Flag::ForSubscribers, Flag::NotQueued];

const PONG: Reply = Reply::Simple("PONG");

fn hello(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    let version = match arguments.get(1).map(|version| number(version)) {
        None => client.version,
        Some(Some(2)) => Version::Two,
        Some(Some(3)) => Version::Three,
        Some(Some(_)) => return Err(Reply::error("NOPROTO unsupported protocol version")),
        Some(None) => {
            return Err(Reply::error("ERR Protocol version is not an integer or out of range"));
        }
    };
    let (mut name, mut rest) = (None, arguments.get(2..).unwrap_or_default());
    while let [option, values @ ..] = rest {
        rest = match (&option.to_ascii_lowercase()[..], values) {
            (b"auth", [user, token, after @ ..]) => {
                client.authenticate(user, token)?;
                after
            }
            (b"setname", [value, after @ ..]) => {
                name = Some(checked_name(value)?);
                after
            }
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(Reply::Error(format!("ERR Syntax error in HELLO option '{option}'")));
            }
        };
    }
    if client.is_stranger() {
        return Err(Reply::error(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
             HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
             select the RESP protocol version at the same time",
        ));
    }
    client.version = version;
    client.name = name.unwrap_or_else(|| client.name.clone());
    let proto = if version == Version::Three { 3 } else { 2 };
    let pairs = [
        ("server", Reply::bulk("redis")),
        ("version", Reply::bulk(REDIS_VERSION)),
        ("proto", Reply::Integer(proto)),
        ("id", id_reply(client.peer.id)),
        ("mode", Reply::bulk(mode(client))),
        ("role", Reply::bulk(Replication::of(client).name())),
        ("modules", Reply::Array(Vec::new())),
    ];
    Ok(Reply::Map(pairs.map(|(name, value)| (Reply::bulk(name), value)).into()))
}

fn auth(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    match &arguments[1..] {
        [_] if !client.node.access.needs_token() => {
            return Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            ));
        }
        [token] => client.authenticate(b"default", token)?,
        [user, token] => client.authenticate(user, token)?,
        _ => return Err(Reply::error(SYNTAX)),
    }
    Ok(Reply::OK)
}

fn ping(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    if let Some(why) = client.node.waits_for() {
        return Err(Reply::Error(format!("LOADING this node does not serve requests yet: {why}")));
    }
    match &arguments[1..] {
        // A RESP2 subscriber expects only arrays, so Redis replies to it with one.
        text @ ([] | [_]) if client.only_listens() => {
            let text = text.first().cloned().unwrap_or_default();
            Ok(Reply::Array(vec![Reply::bulk("pong"), Reply::Bulk(text)]))
        }
        [] => Ok(PONG),
        [text] => Ok(Reply::Bulk(text.clone())),
        _ => Err(Reply::error("ERR wrong number of arguments for 'ping' command")),
    }
}

fn echo(_: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    Ok(Reply::Bulk(arguments[1].clone()))
}

fn quit(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    client.leave();
    Ok(Reply::OK)
}

fn reset(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    client.reset();
    Ok(Reply::Simple("RESET"))
}

/// The keyspace of a database. Number 0 is "default", and any other is the keyspace with the number
/// as its name. Numbers below 16 need no creation.
///
/// This never fails for a transient reason: after a failed SELECT, libraries go on in database 0.
/// Each command resolves the name again, and fails if the keyspace is missing.
pub(super) async fn database_of(
    client: &Client,
    number: &Bytes,
) -> Result<(u32, KeyspaceName), Reply> {
    let out_of_range = |why: &str| Reply::Error(format!("ERR DB index is out of range: {why}"));
    let range = || format!("the databases are 0 to {}", DATABASES - 1);
    let database = u32::try_from(integer(number)?).map_err(|_| out_of_range(&range()))?;
    let keyspace = keyspace_of(database)?;
    let Some(name) = keyspace.other() else { return Ok((database, keyspace)) };
    if !client.node.access.sees(client.role(), name) {
        client.refused("use a keyspace", Denial::NoRight);
        return Err(out_of_range(&format!(
            "the role {} may not use the keyspace {name:?}; ask an administrator for the \
             permission",
            client.role_name()
        )));
    }
    if database >= DATABASES && matches!(keyspace_exists(client, name).await, Ok(false)) {
        return Err(out_of_range(&format!(
            "{}; create this one with `larder keyspace create {name} --max-memory SIZE`",
            range()
        )));
    }
    Ok((database, keyspace))
}

/// Whether the keyspace exists. This node or its shard may have missed a recent creation, so a miss
/// is checked again, unless the client reads locally and no leader is known.
async fn keyspace_exists(client: &Client, name: &str) -> Result<bool, Error> {
    let mut known = client.keyspaces(client.consistency()).await?;
    let may_lag = client.confirms_misses() || !client.has_local_reads();
    if may_lag && known.iter().all(|keyspace| keyspace.name != name) {
        known = client.current_keyspaces().await?;
    }
    Ok(known.iter().any(|keyspace| keyspace.name == name))
}

fn select<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        let (database, keyspace) = database_of(client, &arguments[1]).await?;
        if client.transactions.is_watching() && keyspace != *client.keyspace() {
            return Err(Reply::error("ERR SELECT between WATCH and EXEC is not possible"));
        }
        client.select(database, keyspace);
        Ok(Reply::OK)
    }
    .boxed()
}

fn select_in_script(caller: &mut Caller<'_>, arguments: &Arguments) -> Result<Reply, Reply> {
    let client = caller.client()?;
    if integer(&arguments[1])? == i64::from(client.database) {
        return Ok(Reply::OK);
    }
    Err(Reply::error("ERR a script works in one database; SELECT another one before the script"))
}
