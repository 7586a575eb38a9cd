//! The commands with which clients and tools inspect a Redis server: COMMAND, TIME, ROLE, WAIT,
//! ACL, MEMORY, OBJECT and others. `info` implements INFO and CONFIG.

use bytes::Bytes;

use super::{
    cluster_commands::Replication,
    help::{self, other_subcommand},
    info::{self, config},
    memory_info,
    table::{self, FAMILIES},
};
use crate::{
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, check_arity, integer, number, subcommand},
        errors::SYNTAX,
        reply::Reply,
    },
    session::client::Client,
    state::{ENTRY_OVERHEAD_BYTES, ValueType, Versioned},
    time::UnixMillis,
    values::{
        date::{clock, date_of},
        pattern::Pattern,
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("command", -1, Keys::None, Run::Client(command), "Describes the commands")
        .in_script(|_, arguments| commands(arguments))
        .subcommands(help::COMMAND),
    Command::new(
        "info",
        -1,
        Keys::None,
        Run::Client(info),
        "Returns the node's state and statistics",
    )
    .with(&[Flag::Dangerous])
    .in_script(|caller, arguments| Ok(info::describe(caller.client()?, arguments))),
    Command::new(
        "config",
        -2,
        Keys::None,
        Run::Client(config),
        "Reads settings, and configures the slow log",
    )
    .subcommands(help::CONFIG),
    Command::new("time", 1, Keys::None, Run::Client(time), "Returns the cluster's time")
        .in_script(|caller, _| Ok(clock(date_of(caller.now, caller.date_ahead_ms)))),
    Command::new(
        "lastsave",
        1,
        Keys::None,
        Run::Client(|client, _| Ok(Reply::Integer(info::saved_until(client)))),
        "Returns the present time, because every write is on disk",
    ),
    Command::new("role", 1, Keys::None, Run::Client(role), "Returns the replication role")
        .with(&[Flag::Dangerous]),
    Command::new(
        "wait",
        3,
        Keys::None,
        Run::Client(wait),
        "Returns how many replicas have each write",
    ),
    Command::new(
        "waitaof",
        4,
        Keys::None,
        Run::Client(waitaof),
        "Returns how many nodes have each write on disk",
    ),
    Command::new(
        "acl",
        -2,
        Keys::None,
        Run::Client(acl),
        "Describes the client's role and the ACL categories",
    )
    .subcommands(help::ACL),
    Command::new(
        "memory",
        -2,
        Keys::AfterWord { writes: false },
        Run::Subcommand(|arguments| match arguments.get(1) {
            Some(name) if name.eq_ignore_ascii_case(b"stats") => Run::Client(memory_info::stats),
            _ => Run::Data(memory),
        }),
        "Returns the memory usage of a key, or of the node",
    )
    .subcommands(help::MEMORY),
    Command::new(
        "object",
        -2,
        Keys::AfterWord { writes: false },
        Run::Data(object),
        "Returns the encoding of a value",
    )
    .subcommands(help::OBJECT),
    Command::new("latency", -2, Keys::None, Run::Client(latency), "Returns empty latency reports")
        .subcommands(help::LATENCY),
    Command::new("module", -2, Keys::None, Run::Client(module), "Returns an empty list of modules")
        .subcommands(help::MODULE),
];

fn command(_: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    commands(arguments)
}

fn commands(arguments: &Arguments) -> Result<Reply, Reply> {
    let all =
        || FAMILIES.iter().flat_map(|(family, commands)| commands.iter().map(|c| (*family, c)));
    if arguments.len() == 1 {
        return Ok(Reply::Array(all().map(|(_, command)| command.describe()).collect()));
    }
    let names = &arguments[2..];
    let wanted = |command: &Command| {
        names.is_empty()
            || names.iter().any(|name| name.eq_ignore_ascii_case(command.name.as_bytes()))
    };
    match subcommand(arguments).as_str() {
        "count" => check_arity("command|count", 2, arguments).map(|()| all().count().into()),
        "getkeys" => {
            check_arity("command|getkeys", -4, arguments)?;
            let keys = table::keys_of(names)?;
            Ok(Reply::Array(keys.into_iter().map(Reply::Bulk).collect()))
        }
        "list" => {
            let all = || all().map(|(_, command)| command.name);
            let names: Vec<_> = match names {
                [] => all().collect(),
                [by, what, value] if by.eq_ignore_ascii_case(b"filterby") => {
                    match &what.to_ascii_lowercase()[..] {
                        b"pattern" => {
                            let pattern = Pattern::new(&value.to_ascii_lowercase().into())?;
                            all().filter(|name| pattern.matches(name.as_bytes())).collect()
                        }
                        // Larder has no modules, and does not filter by ACL category.
                        b"module" | b"aclcat" => Vec::new(),
                        _ => return Err(Reply::error(SYNTAX)),
                    }
                }
                _ => return Err(Reply::error(SYNTAX)),
            };
            Ok(Reply::Array(names.into_iter().map(Reply::bulk).collect()))
        }
        "info" if names.is_empty() => {
            Ok(Reply::Array(all().map(|(_, command)| command.describe()).collect()))
        }
        "info" => {
            let one = |name: &Bytes| table::find(name).map_or(Reply::NullArray, Command::describe);
            Ok(Reply::Array(names.iter().map(one).collect()))
        }
        "docs" => {
            let docs = |(family, command): (&str, &Command)| {
                let about = [("summary", command.summary), ("group", family)];
                let about = about.map(|(name, text)| (Reply::bulk(name), Reply::bulk(text)));
                (Reply::bulk(command.name), Reply::Map(about.into()))
            };
            Ok(Reply::Map(all().filter(|(_, command)| wanted(command)).map(docs).collect()))
        }
        _ => Err(other_subcommand(help::COMMAND, arguments)),
    }
}

fn time(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    let frontend = &client.node.frontend;
    Ok(clock(date_of(frontend.ttl_clock(UnixMillis(0)), frontend.date_ahead_ms())))
}

fn role(client: &mut Client, _: &Arguments) -> Result<Reply, Reply> {
    Ok(Replication::of(client).reply())
}

/// WAIT returns at once: each write is on a majority before its reply. The result is the size of a
/// majority minus one.
fn wait(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    let (_, timeout) = (integer(&arguments[1])?, integer(&arguments[2])?);
    if timeout < 0 {
        return Err(Reply::error("ERR timeout is negative"));
    }
    let voters = client.node.cluster.members().iter().filter(|member| member.voter).count();
    Ok((voters / 2).into())
}

/// WAITAOF returns at once: each write is on the disks of a majority before its reply. The result
/// is 1 for the local fsync, and the count of WAIT.
fn waitaof(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    let (own, _) = (integer(&arguments[1])?, integer(&arguments[2])?);
    if !(0..=1).contains(&own) {
        return Err(Reply::error("ERR value is out of range, value must between 0 and 1"));
    }
    let others = wait(client, &arguments[1..])?;
    Ok(Reply::Array(vec![Reply::Integer(1), others]))
}

/// The ACL category of the commands with `Flag::Dangerous`.
const DANGEROUS: &str = "dangerous";

/// The access file defines the roles. A client that looks for users finds its own role, which may
/// run all commands.
fn acl(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    let role = client.node.access.name(client.role());
    match (subcommand(arguments).as_str(), &arguments[2..]) {
        ("whoami", []) => Ok(Reply::bulk(role)),
        ("users", []) => Ok(Reply::Array(vec![Reply::bulk(role)])),
        ("list", []) => Ok(Reply::Array(vec![Reply::bulk(format!("user {role} on ~* &* +@all"))])),
        ("cat", []) => {
            let mut families: Vec<_> = FAMILIES.iter().map(|(family, _)| *family).collect();
            families.dedup();
            families.push(DANGEROUS);
            Ok(Reply::Array(families.into_iter().map(Reply::bulk).collect()))
        }
        ("cat", [wanted]) => {
            let is_wanted = |category: &str| wanted.eq_ignore_ascii_case(category.as_bytes());
            let all =
                FAMILIES.iter().flat_map(|(family, all)| all.iter().map(move |one| (family, one)));
            let found = all.filter(|(family, command)| {
                is_wanted(family) || is_wanted(DANGEROUS) && command.has(Flag::Dangerous)
            });
            let names: Vec<_> = found.map(|(_, command)| command.name).collect();
            if names.is_empty() {
                let wanted = String::from_utf8_lossy(wanted);
                return Err(Reply::Error(format!("ERR Unknown category '{wanted}'")));
            }
            Ok(Reply::Array(names.into_iter().map(Reply::bulk).collect()))
        }
        _ => Err(other_subcommand(help::ACL, arguments)),
    }
}

fn memory(arguments: &Arguments) -> Result<Plan, Reply> {
    match (subcommand(arguments).as_str(), &arguments[2..]) {
        ("usage", [key, options @ ..]) => {
            match options {
                [] => {}
                // The size is exact, however many samples are asked for.
                [name, count] if name.eq_ignore_ascii_case(b"samples") => _ = integer(count)?,
                _ => return Err(Reply::error(SYNTAX)),
            }
            // The bytes that count toward max memory. Small collections are packed, which saves
            // some of the `counted` bytes of a tree.
            let fixed = key.len() + ENTRY_OVERHEAD_BYTES as usize;
            Plan::read(key, move |found, _| {
                found.map_or(Reply::Null, |found| {
                    let (counted, saved) =
                        found.summary().map_or((0, 0), |all| (all.counted, all.saved()));
                    (found.value.len() + counted as usize + fixed - saved as usize).into()
                })
            })
        }
        ("usage", _) => Err(Reply::error(SYNTAX)),
        _ => Err(other_subcommand(help::MEMORY, arguments)),
    }
}

fn object(arguments: &Arguments) -> Result<Plan, Reply> {
    let name = subcommand(arguments);
    let reply: fn(&Versioned) -> Reply = match name.as_str() {
        "encoding" => |found| {
            /// The most elements that Redis packs.
            const PACKED: u64 = 128;
            let is_packed = found.summary().is_none_or(|summary| summary.count <= PACKED);
            Reply::bulk(match found.value.len() {
                _ if found.value_type == ValueType::Stream => "stream",
                _ if found.value_type != ValueType::String && is_packed => "listpack",
                _ if found.value_type == ValueType::List => "quicklist",
                _ if matches!(found.value_type, ValueType::Set | ValueType::LargeHash) => {
                    "hashtable"
                }
                _ if found.value_type == ValueType::SortedSet => "skiplist",
                _ if number(&found.value.read(0..32)).is_some() => "int",
                // Redis stores up to this many bytes beside the key's header.
                ..=44 => "embstr",
                _ => "raw",
            })
        },
        "refcount" => |_| Reply::Integer(1),
        "idletime" => |_| Reply::error("ERR Larder does not know when a key was last used"),
        "freq" => |_| {
            Reply::error(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please \
                 note that when switching between policies at runtime LRU and LFU data will take \
                 some time to adjust.",
            )
        },
        _ => return Err(other_subcommand(help::OBJECT, arguments)),
    };
    check_arity(&format!("object|{name}"), 3, arguments)?;
    Plan::read(&arguments[2], move |found, _| found.map_or(Reply::Null, |found| reply(&found)))
}

/// Returns the empty `reply` of a subcommand, if its arguments fit one of these arities.
fn empty_reply(arities: &[i8], arguments: &Arguments, reply: Reply) -> Result<Reply, Reply> {
    let command = String::from_utf8_lossy(&arguments[0]).to_ascii_lowercase();
    let name = format!("{command}|{}", subcommand(arguments));
    let checked = arities.iter().map(|arity| check_arity(&name, *arity, arguments));
    checked.reduce(Result::or).unwrap_or(Ok(())).map(|()| reply)
}

fn latency(_: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    match subcommand(arguments).as_str() {
        "latest" => empty_reply(&[2], arguments, Reply::Array(Vec::new())),
        "history" => empty_reply(&[3], arguments, Reply::Array(Vec::new())),
        "histogram" => Ok(Reply::Map(Vec::new())),
        "reset" => Ok(Reply::Integer(0)),
        _ => Err(other_subcommand(help::LATENCY, arguments)),
    }
}

fn module(_: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    match subcommand(arguments).as_str() {
        "list" => empty_reply(&[2], arguments, Reply::Array(Vec::new())),
        _ => Err(other_subcommand(help::MODULE, arguments)),
    }
}

fn info(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    Ok(info::describe(client, arguments))
}
