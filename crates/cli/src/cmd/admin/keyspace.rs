//! The commands `keyspace` and `limits`.
//!
//! `keyspace` lists, creates, changes, drops and flushes keyspaces; `move` and `spread` have their
//! own files. `limits` shows and sets the total max memory. In the code, a *cap* is a max memory,
//! and a *database* is one of the Redis databases 1 to 15, which exist without being created.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Map, Value, json};

use super::{
    keyspace_move, keyspace_spread,
    keyspace_warnings::{evicts_after_drop, missing_unit, named_zero},
    limit_descriptions::describe_limit,
};
use crate::{
    client::{Client, ClientError, Header, KeyspaceChange, KeyspaceOptions, Limits, Policy},
    cmd::{
        Failure, MoveArgs, Printer, SpreadArgs,
        databases::find_keyspace,
        output::{count, table},
        progress::size_cell,
    },
    state::{PLACEHOLDER_CAP, database_id},
    units::ByteSize,
};

/// List, create, change, move and drop keyspaces.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Each keyspace has its own keys, max memory, eviction policy and statistics. A full keyspace does
not evict keys of another. \"default\" always exists. The Redis databases 1 to 15 share its max
memory and policy, until you create a keyspace with their number, which keeps their keys and their
policy. Database 0 is \"default\". Commands that read and write keys take --keyspace NAME.

Examples:
  larder keyspace create sessions --max-memory 64MiB --policy volatile
  larder keyspace list
  larder set token 1 --keyspace sessions")]
pub struct KeyspaceArgs {
    /// What to do.
    #[command(subcommand)]
    pub verb: KeyspaceVerb,
}

/// Which keys to evict when a keyspace is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PolicyName {
    /// The least used keys.
    #[value(name = "allkeys", aliases = ["allkeys-lru", "allkeys-lfu"])]
    AllKeys,
    /// The least used keys that have a TTL, but never the newest.
    #[value(aliases = ["volatile-lru", "volatile-lfu"])]
    Volatile,
    /// The keys that expire soonest.
    VolatileTtl,
    /// None: reject writes.
    #[value(name = "noeviction")]
    NoEviction,
}

impl From<PolicyName> for Policy {
    fn from(name: PolicyName) -> Self {
        match name {
            PolicyName::AllKeys => Self::AllKeys,
            PolicyName::Volatile => Self::Volatile,
            PolicyName::VolatileTtl => Self::VolatileTtl,
            PolicyName::NoEviction => Self::NoEviction,
        }
    }
}

/// The subcommands of `keyspace`.
#[derive(Debug, Clone, Subcommand)]
pub enum KeyspaceVerb {
    /// Create a keyspace.
    #[command(after_help = "\
A name has 1 to 63 characters of a-z, 0-9, -, _ and ., and starts with a letter or a digit. Each
key counts as the bytes of its name and value plus 96. If there is a total max memory (larder
limits get), the keyspace needs its own max memory.

Examples:
  larder keyspace create sessions --max-memory 64MiB --policy volatile-ttl
  larder keyspace create sessions --max-memory 64MiB --shard 1")]
    Create {
        /// The name of the keyspace.
        name: String,
        /// The max memory: 1048576, 64MiB, 2GiB; 0 means no limit.
        #[arg(long, value_name = "SIZE", default_value = "0", hide_default_value = true)]
        max_memory: ByteSize,
        /// The eviction policy: which keys to evict when the keyspace is full [default: volatile;
        /// the databases 1 to 15 keep their policy].
        #[arg(long, value_enum, value_name = "POLICY")]
        policy: Option<PolicyName>,
        /// The shard to create it on; see larder shards.
        #[arg(long, value_name = "N", default_value = "0")]
        shard: u32,
        /// Evict keys of "default" if the cache has too little free memory.
        #[arg(long)]
        evict: bool,
    },
    /// List all keyspaces with their usage.
    List,
    /// Change a keyspace's max memory or eviction policy.
    #[command(after_help = "\
A max memory below the current usage requires --evict; without it, the error says how much would
be evicted. \"default\" has no max memory of its own: it uses the memory that the other keyspaces
leave.

Examples:
  larder keyspace set sessions --max-memory 128MiB
  larder keyspace set sessions --max-memory 1MiB --evict
  larder keyspace set default --policy noeviction")]
    Set {
        /// The name of the keyspace.
        name: String,
        /// The new max memory: 1048576, 64MiB, 2GiB; 0 means no limit.
        #[arg(long, value_name = "SIZE", required_unless_present = "policy")]
        max_memory: Option<ByteSize>,
        /// The eviction policy: which keys to evict when the keyspace is full.
        #[arg(long, value_enum, value_name = "POLICY")]
        policy: Option<PolicyName>,
        /// Evict keys to fit the new max memory.
        #[arg(long)]
        evict: bool,
    },
    /// Move a keyspace to another shard, while clients use it.
    Move(MoveArgs),
    /// Spread a keyspace over all shards, while clients use it.
    Spread(SpreadArgs),
    /// Drop a keyspace and all its keys.
    #[command(after_help = "\
Examples:
  larder keyspace drop sessions")]
    Drop {
        /// The name of the keyspace.
        name: String,
    },
    /// Delete all keys of a keyspace.
    #[command(after_help = "\
Keys written during the command stay. After an error, run the command again to delete the rest.

Examples:
  larder keyspace flush sessions --timeout 1m")]
    Flush {
        /// The name of the keyspace.
        name: String,
    },
}

/// Show and set memory limits.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The total max memory applies to all keyspaces together. It never exceeds the usable memory, which
is what the smallest node has for keys and values. With several shards, it applies to each shard
separately.

Examples:
  larder limits get
  larder limits set --max-memory 1GiB")]
pub struct LimitsArgs {
    /// What to do.
    #[command(subcommand)]
    pub verb: LimitsVerb,
}

/// The subcommands of `limits`.
#[derive(Debug, Clone, Subcommand)]
pub enum LimitsVerb {
    /// Show the limits and the memory in use.
    Get,
    /// Set the total max memory of all keyspaces.
    #[command(after_help = "\
A max memory below the current usage requires --evict; without it, the error says how much would
be evicted. larder limits get shows the progress.

Examples:
  larder limits set --max-memory 1GiB
  larder limits set --max-memory 256MiB --evict
  larder limits set --max-memory 0          only the usable memory limits the keys")]
    Set {
        /// The total max memory: 1073741824, 512MiB, 1GiB; 0 means all usable memory.
        #[arg(long, value_name = "SIZE")]
        max_memory: ByteSize,
        /// Evict keys to fit the new max memory.
        #[arg(long)]
        evict: bool,
    },
}

/// The command that shows the outcome of a change of a keyspace.
const LIST: &str = "larder keyspace list";

/// Runs `keyspace`.
pub(crate) async fn keyspace(
    client: &Client,
    printer: Printer,
    args: KeyspaceArgs,
) -> Result<(), Failure> {
    match args.verb {
        KeyspaceVerb::List => list(client, printer).await,
        KeyspaceVerb::Move(args) => keyspace_move::run(client, printer, args).await,
        KeyspaceVerb::Spread(args) => keyspace_spread::run(client, printer, args).await,
        KeyspaceVerb::Create { name, max_memory, policy, shard, evict } => {
            let policy = match policy {
                Some(named) => named.into(),
                None => unnamed_policy(client, &name).await?,
            };
            let options = KeyspaceOptions { cap_bytes: max_memory.0, policy };
            let created = match client.create_keyspace_on(&name, options, shard).await {
                Err(error) if evict && options.cap_bytes > 0 && eviction_helps(&error, shard) => {
                    create_by_eviction(client, &name, options, shard).await
                }
                created => explain_unknown(created, LIST),
            };
            done(printer, "created", &name, created?.revision)?;
            warn_of_settings(printer, &name, Some(max_memory), Some(policy));
            Ok(())
        }
        KeyspaceVerb::Set { name, max_memory, policy, evict } => {
            let change = KeyspaceChange {
                cap_bytes: max_memory.map(|size| size.0),
                policy: policy.map(Policy::from),
                evict,
            };
            let header = explain_unknown(client.set_keyspace(&name, change).await, LIST)?;
            done(printer, "changed", &name, header.revision)?;
            warn_of_settings(printer, &name, max_memory, policy.map(Policy::from));
            Ok(())
        }
        KeyspaceVerb::Drop { name } => {
            // A dropped database returns to the policy of "default". The warning about that needs
            // the policies from before the drop.
            let before = match database_id(&name) {
                Some(_) => client.keyspaces().await?.keyspaces,
                None => Vec::new(),
            };
            let header = explain_unknown(client.drop_keyspace(&name).await, LIST)?;
            done(printer, "dropped", &name, header.revision)?;
            evicts_after_drop(&name, &before).iter().for_each(|warning| printer.warn(warning));
            Ok(())
        }
        KeyspaceVerb::Flush { name } => {
            let flushed = explain_unknown(client.flush_keyspace(&name).await, LIST)?;
            if printer.is_json() {
                return printer.json(&json!({
                    "flushed": name,
                    "deleted": flushed.deleted,
                    "revision": flushed.header.revision,
                }));
            }
            printer.note(&format!("keyspace {name}: {} deleted", count(flushed.deleted, "key")));
            Ok(())
        }
    }
}

/// The policy of a new keyspace without `--policy`. A database keeps its present policy, which must
/// be looked up because the client library always sends a policy.
async fn unnamed_policy(client: &Client, name: &str) -> Result<Policy, Failure> {
    if database_id(name).is_none() {
        return Ok(Policy::default());
    }
    let database = find_keyspace(&client.keyspaces().await?.keyspaces, name);
    database.and_then(|database| database.policy).ok_or_else(|| {
        Failure::Usage(format!(
            "the policy of the database {name} is unknown; name it with --policy"
        ))
    })
}

fn warn_of_settings(
    printer: Printer,
    name: &str,
    max_memory: Option<ByteSize>,
    policy: Option<Policy>,
) {
    let tiny = max_memory.and_then(|size| missing_unit(&format!("the keyspace {name}"), size));
    named_zero(name, policy).iter().chain(&tiny).for_each(|warning| printer.warn(warning));
}

/// Whether an eviction may free the memory for a refused keyspace. Shard 0 reports `CAPS_TOO_LARGE`
/// only for a max memory that can never fit. Other shards also report it if an eviction would help.
fn eviction_helps(refusal: &ClientError, shard: u32) -> bool {
    refusal.is_cap_below_usage() || shard != 0 && refusal.is_caps_too_large()
}

/// Creates a keyspace with a placeholder cap, which fits into a full cache, and then raises the cap
/// with eviction. If that is refused for good, drops the keyspace again where this is safe.
async fn create_by_eviction(
    client: &Client,
    name: &str,
    options: KeyspaceOptions,
    shard: u32,
) -> Result<Header, Failure> {
    let placeholder = KeyspaceOptions { cap_bytes: PLACEHOLDER_CAP, ..options };
    explain_unknown(client.create_keyspace_on(name, placeholder, shard).await, LIST)?;
    let change = KeyspaceChange { cap_bytes: Some(options.cap_bytes), policy: None, evict: true };
    let cause = match client.set_keyspace(name, change).await {
        Err(cause) if !cause.is_outcome_unknown() => cause,
        raised => return explain_unknown(raised, LIST),
    };
    // A keyspace with the name of a database adopts the database's keys and locks, and a drop would
    // delete them. Only shard 0 has databases.
    let may_have_adopted = shard == 0 && database_id(name).is_some();
    let is_final = cause.is_caps_too_large() || cause.is_invalid();
    if is_final && !may_have_adopted && client.drop_keyspace(name).await.is_ok() {
        return Err(cause.into());
    }
    let message = format!(
        "created the keyspace {name}, but cannot raise its max memory: {cause}. The keyspace has \
         no free memory until you run: larder keyspace set {name} --max-memory SIZE --evict"
    );
    Err(Failure::Stopped { cause, message })
}

/// Converts the result of a change. If its outcome is unknown, the error suggests running the
/// command `look`. The library's usual advice, to read the key, would not help.
pub(crate) fn explain_unknown<T>(result: Result<T, ClientError>, look: &str) -> Result<T, Failure> {
    match result {
        Err(ClientError::OutcomeUnknown(why)) => {
            let message = format!("the outcome of the change is unknown: {why}; check with {look}");
            Err(Failure::Stopped { cause: ClientError::OutcomeUnknown(why), message })
        }
        result => Ok(result?),
    }
}

fn done(printer: Printer, verb: &str, name: &str, revision: u64) -> Result<(), Failure> {
    if printer.is_json() {
        return printer.json(&json!({ verb: name, "revision": revision }));
    }
    printer.note(&format!("keyspace {name} {verb}"));
    Ok(())
}

/// Formats a max memory for a table; 0 means no limit.
pub(crate) fn cap(bytes: u64) -> String {
    if bytes == 0 { "-".into() } else { size_cell(bytes) }
}

async fn list(client: &Client, printer: Printer) -> Result<(), Failure> {
    let answer = client.keyspaces().await?;
    let several = client.has_several_shards().await?;
    if printer.is_json() {
        let keyspaces: Vec<_> = answer
            .keyspaces
            .iter()
            .map(|keyspace| {
                let mut value = json!({
                    "name": keyspace.name,
                    "keys": keyspace.keys,
                    "bytes": keyspace.bytes,
                    "cap_bytes": keyspace.cap_bytes,
                    "effective_cap_bytes": keyspace.effective_cap_bytes,
                    "policy": keyspace.policy.map(Policy::as_str),
                    "hits": keyspace.hits,
                    "misses": keyspace.misses,
                    "evictions": keyspace.evictions,
                    "expirations": keyspace.expirations,
                });
                if several {
                    value["shard"] = keyspace.shard.into();
                }
                if keyspace.spread {
                    value["spread"] = true.into();
                }
                value
            })
            .collect();
        return printer.json(&json!({
            "keyspaces": keyspaces,
            "unanswered": answer.unanswered,
            "revision": answer.header.revision,
        }));
    }
    let numbers = ["SHARD", "KEYS", "BYTES", "MAXMEMORY", "HITS", "MISSES", "EVICTED", "EXPIRED"];
    let mut columns = vec![
        "NAME",
        "KEYS",
        "BYTES",
        "MAXMEMORY",
        "POLICY",
        "HITS",
        "MISSES",
        "EVICTED",
        "EXPIRED",
    ];
    if several {
        columns.insert(1, "SHARD");
    }
    let mut table = table(&columns, &numbers);
    for keyspace in &answer.keyspaces {
        let mut row = vec![
            keyspace.name.clone(),
            keyspace.keys.to_string(),
            size_cell(keyspace.bytes),
            cap(keyspace.effective_cap_bytes),
            keyspace.policy.map_or("unknown", Policy::as_str).to_owned(),
            keyspace.hits.to_string(),
            keyspace.misses.to_string(),
            keyspace.evictions.to_string(),
            keyspace.expirations.to_string(),
        ];
        if several {
            row.insert(
                1,
                if keyspace.spread { "spread".into() } else { keyspace.shard.to_string() },
            );
        }
        table.add_row(row);
    }
    printer.bytes(table.to_string().as_bytes())?;
    // `unanswered` has the names of nodes, and "shard N" for a whole shard.
    let (shards, nodes): (Vec<_>, Vec<_>) =
        answer.unanswered.iter().map(String::as_str).partition(|name| name.starts_with("shard "));
    for shard in shards {
        let more = if shard == "shard 0" { "; new keyspaces may be missing" } else { "" };
        printer.note(&format!(
            "{shard} is unreachable: its keyspaces and their counts are the last known{more}"
        ));
    }
    if !nodes.is_empty() {
        printer.note(&format!(
            "nodes {} are unreachable: their hits and misses are not counted",
            nodes.join(", ")
        ));
    }
    Ok(())
}

/// Runs `limits`.
pub(crate) async fn limits(
    client: &Client,
    printer: Printer,
    args: LimitsArgs,
) -> Result<(), Failure> {
    match args.verb {
        LimitsVerb::Get => get(client, printer).await,
        LimitsVerb::Set { max_memory, evict } => {
            let header =
                explain_unknown(client.set_limits(max_memory.0, evict).await, "larder limits get")?;
            missing_unit("the cache", max_memory).iter().for_each(|warning| printer.warn(warning));
            if printer.is_json() {
                return printer
                    .json(&json!({ "cap_bytes": max_memory.0, "revision": header.revision }));
            }
            // The max memory is set by now. The next two calls only refine the message, so their
            // errors are ignored.
            let several = client.has_several_shards().await.unwrap_or(false);
            let applies = client.limits().await.map_or(0, |limits| limits.effective_cap_bytes);
            printer.note(&match max_memory.0 {
                0 => {
                    "the total max memory is removed; only the usable memory limits the keys".into()
                }
                set if (1..set).contains(&applies) => format!(
                    "the total max memory is set to {max_memory}, but only {} MiB apply: the \
                     smallest node has no more usable memory",
                    applies >> 20
                ),
                _ if several => format!("the total max memory is now {max_memory} for each shard"),
                _ => format!("the total max memory is now {max_memory}"),
            });
            Ok(())
        }
    }
}

/// Where the memory of the answering node goes.
fn memory_table(limits: &Limits) -> String {
    let mut table = table(&["MEMORY", "BYTES", "WHAT"], &["BYTES"]);
    for (name, bytes) in &limits.memory {
        let what = match name.as_str() {
            "data" => "keys, values and their indexes",
            "rounding" => "what the allocator adds to these, beyond their counted bytes",
            "watch_history" => "the latest changes, with the values before them",
            "sessions" => "outcomes of exactly-once writes",
            "locks" => "locks and fill leases",
            "buffers" => "log, clients, snapshots, scans, and others in the cgroup",
            "gaps" => "free space between allocations",
            "program" => "code and the allocator's tables",
            "resident" => "all of the above, on the node that answered",
            "limit" => "that node's memory limit; - means none",
            _ => "",
        };
        let bytes = if name == "limit" { cap(*bytes) } else { size_cell(*bytes) };
        table.add_row([name.clone(), bytes, what.to_owned()]);
    }
    table.to_string()
}

async fn get(client: &Client, printer: Printer) -> Result<(), Failure> {
    let limits = client.limits().await?;
    if printer.is_json() {
        let [fixed, memory] = [&limits.fixed, &limits.memory].map(|all| -> Map<String, Value> {
            all.iter().map(|(name, value)| (name.clone(), (*value).into())).collect()
        });
        return printer.json(&json!({
            "cap_bytes": limits.cap_bytes,
            "budget_bytes": limits.budget_bytes,
            "effective_cap_bytes": limits.effective_cap_bytes,
            "bytes": limits.bytes,
            "sessions": limits.sessions,
            "session_bytes": limits.session_bytes,
            "fixed": fixed,
            "memory": memory,
            "revision": limits.header.revision,
        }));
    }
    let mut table = table(&["LIMIT", "VALUE", "WHAT"], &["VALUE"]);
    for (name, value, what) in [
        (
            "effective_cap_bytes",
            cap(limits.effective_cap_bytes),
            "the max memory in effect; - means no limit",
        ),
        ("cap_bytes", cap(limits.cap_bytes), "set by larder limits set"),
        (
            "budget_bytes",
            cap(limits.budget_bytes),
            "memory that the smallest node has for keys and values",
        ),
        ("bytes", size_cell(limits.bytes), "stored in all keyspaces"),
        ("open_sessions", limits.sessions.to_string(), "clients with exactly-once writes"),
        (
            "open_session_bytes",
            size_cell(limits.session_bytes),
            "bytes of sessions and their outcomes",
        ),
    ] {
        table.add_row([name.to_owned(), value, what.to_owned()]);
    }
    for (name, value) in &limits.fixed {
        table.add_row([name.clone(), value.to_string(), describe_limit(name).to_owned()]);
    }
    printer.bytes(table.to_string().as_bytes())?;
    if !limits.memory.is_empty() {
        printer.bytes(format!("\n{}", memory_table(&limits)).as_bytes())?;
    }
    if client.has_several_shards().await? {
        printer.note(
            "the max memory is per shard, and these figures are shard 0's; see larder shards",
        );
    }
    Ok(())
}
