//! `import`: copies keys from a server that speaks the protocol of Redis.
//!
//! # Reading order
//! `address` and `source` connect to a server and explain its errors. `primaries` connects to all
//! servers of a Redis Cluster, which `slot_map` lists. `read` reads keys there, and `kinds` has the
//! types that can be copied. `target` reads and writes keys in Larder. `transfer` compares both
//! sides and decides what to write; `report` counts. `follow` repeats that for the changes that
//! `changes` collects, after `notifications` has switched them on. `left_out` finds what the source
//! has besides, and `eviction` compares the eviction policies.

mod address;
mod changes;
mod eviction;
mod follow;
mod kinds;
mod left_out;
mod notifications;
mod primaries;
mod read;
mod report;
mod slot_map;
mod source;
mod streams;
mod target;
mod transfer;

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::Args;

use self::{
    address::Address,
    left_out::LeftOut,
    primaries::{Discovery, Primaries},
    report::Report,
    source::Source,
    target::Target,
    transfer::{Rules, Transfer},
};
use crate::{
    api::redis::{database_of_keyspace, keyspace_of_database},
    client::{Applied, Client},
    cmd::{
        Failure, InKeyspace, Printer,
        databases::{find_keyspace, is_unused_database},
        output::{count, no_wildcard},
        positive_duration,
    },
    state::DEFAULT_KEYSPACE_NAME,
    state::ValueLimit,
};

pub use address::SourceAddress;
pub(crate) use address::{VARIABLE, percent_decoded, without_password};
pub(crate) use slot_map::SlotMap;

/// Copy keys from Redis, Valkey or Dragonfly.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Copies strings, hashes, lists, sets, sorted sets and streams with their TTLs. A key that exists
in Larder keeps its value, unless --replace is given. Keys that do not fit are skipped, and
listed at the end; the exit code is then 3. The command is safe to interrupt and to repeat. It
copies one database, unless --all is given, and names the other databases and the functions.

With --cluster, the address may be that of any node of a Redis Cluster. The command copies the keys
of all primaries. It refuses a cluster with hash slots that have no primary, or are being migrated.

With --follow, the source's writers may keep running. The command copies all keys, and then each
change, until you press Ctrl-C. Stop the writers first: a final comparison then makes both sides
equal, and you can switch to Larder. While it follows, the command enables keyspace notifications
(notify-keyspace-events) on the source.

Examples:
  larder import --dry-run redis://10.0.0.5         what does not fit?
  larder import --follow redis://10.0.0.5          copy and follow
  larder import --all redis://10.0.0.5             copy all databases
  larder import --verify redis://10.0.0.5          compare only
  larder import rediss://USER@cache.example:6380/0 with the password in LARDER_IMPORT_PASSWORD
  larder import --prefix user: --keyspace users redis://10.0.0.5")]
pub struct ImportArgs {
    /// The source: redis://USER:PASSWORD@HOST:6379/0, or rediss:// for TLS.
    #[arg(env = address::VARIABLE, hide_env_values = true, value_name = "SOURCE")]
    pub source: SourceAddress,
    /// Read all keys and list those that do not fit. Write nothing.
    #[arg(long, conflicts_with_all = ["follow", "verify"])]
    pub dry_run: bool,
    /// Copy the changes of the source, too, until Ctrl-C. Replaces existing keys.
    #[arg(long, conflicts_with = "verify")]
    pub follow: bool,
    /// Compare all keys with those in Larder. Write nothing.
    #[arg(long)]
    pub verify: bool,
    /// Copy each database to the keyspace in which Redis clients look for it. --keyspace and the
    /// database of the address have no effect.
    #[arg(long, conflicts_with = "follow")]
    pub all: bool,
    /// Replace the values of keys that exist in Larder.
    #[arg(long)]
    pub replace: bool,
    /// Delete all keys in the keyspace, or with the prefix, that the source does not have.
    #[arg(long)]
    pub delete: bool,
    /// Let Larder evict other keys if the keyspace is full.
    #[arg(long)]
    pub evict: bool,
    /// Copy the keys of all primaries of a Redis Cluster, not only those of the given node.
    #[arg(long)]
    pub cluster: bool,
    /// Only keys with this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// For rediss://, the file with the source's CA certificate [default: the system's CAs].
    #[arg(long, value_name = "FILE")]
    pub source_ca: Option<PathBuf>,
    /// How long to retry if the cluster does not accept a request, or --follow has lost the source.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = positive_duration)]
    pub patience: Duration,
    /// The keyspace to write to.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

impl ImportArgs {
    fn discovery(&self, address: Address) -> Result<Discovery, Failure> {
        Ok(Discovery::new(Source::new(address, self.source_ca.clone())?, self.cluster))
    }
}

/// What all steps of an import share.
struct Job<'a> {
    source: &'a Discovery,
    client: &'a Client,
    keyspace: &'a str,
    prefix: &'a [u8],
    rules: Rules,
    evict: bool,
    patience: Duration,
    printer: Printer,
}

impl Job<'_> {
    fn target(&self) -> Target {
        Target::new(self.client, self.keyspace, self.patience, (self.rules.replace, self.evict))
    }

    fn transfer<'a>(&'a self, primaries: Primaries, target: &'a mut Target) -> Transfer<'a> {
        let Self { rules, prefix, printer, .. } = *self;
        Transfer {
            primaries,
            target,
            rules,
            prefix,
            printer,
            progress: None,
            report: Report::default(),
        }
    }
}

/// Runs `import`.
pub(crate) async fn run(
    client: &Client,
    printer: Printer,
    args: ImportArgs,
) -> Result<(), Failure> {
    let address = args.source.parse()?;
    let source = args.discovery(address.clone())?;
    if let Some(hint) = no_wildcard(args.prefix.as_encoded_bytes()) {
        printer.note(&hint);
    }
    let mut links = source.connect().await?.links;
    if links.len() > 1 {
        let servers: Vec<_> =
            links.iter().map(|link| link.source.address.server.to_string()).collect();
        printer.note(&format!(
            "the source is a Redis Cluster with the primaries {}",
            servers.join(", ")
        ));
    } else if !args.cluster && links[0].has_other_primaries().await? {
        printer.note(
            "the source is a node of a Redis Cluster and has only a part of the keys; add \
             --cluster to import from the other primaries, too",
        );
    }
    let mut left_out = LeftOut::ask(&mut links).await?;
    drop(links);
    if args.all {
        return copy_all(client, printer, &args, address, left_out).await;
    }
    let (database, keyspace) = (address.database, &args.keyspace.keyspace);
    left_out.databases.remove(&database);
    left_out.lines().iter().for_each(|line| printer.note(line));
    if database > 0 && keyspace == DEFAULT_KEYSPACE_NAME {
        printer.note(&format!(
            "the keys of database {database} belong to the keyspace default here, which is \
             database 0; for applications that SELECT {database}, add --keyspace {database}"
        ));
    }
    copy(client, printer, &args, (&source, keyspace), &left_out).await
}

/// Copies each database that has keys. One that does not fit does not stop the others.
async fn copy_all(
    client: &Client,
    printer: Printer,
    args: &ImportArgs,
    address: Address,
    mut left_out: LeftOut,
) -> Result<(), Failure> {
    if left_out.is_unknown {
        return Err(Failure::Source(
            "the source refuses INFO, which lists its databases; allow it (ACL SETUSER NAME \
             +info), or import each database by its address"
                .into(),
        ));
    }
    let mut databases = std::mem::take(&mut left_out.databases);
    databases.entry(0).or_default();
    let present = client.keyspaces().await?.keyspaces;
    if args.delete || args.verify {
        // The source does not list a database that has become empty.
        let with_keys = present.iter().filter(|keyspace| keyspace.keys > 0);
        for database in with_keys.filter_map(|keyspace| database_of_keyspace(&keyspace.name)) {
            databases.entry(database).or_default();
        }
    }
    let names = databases.keys().map(|database| keyspace_of_database(*database));
    let mut create = Vec::new();
    for name in names.filter(|name| present.iter().all(|keyspace| keyspace.name != *name)) {
        if !is_unused_database(client, &name, args.prefix.as_encoded_bytes()).await? {
            create.push(format!("larder keyspace create {name} --max-memory SIZE"));
        }
    }
    let create = create.join("; ");
    if !create.is_empty() {
        let advice = format!(
            "each database needs its keyspace, and a role that may write there; an administrator \
             creates the missing ones: {create}"
        );
        if !args.dry_run {
            return Err(Failure::NotFound(format!("nothing was copied: {advice}")));
        }
        printer.note(&advice);
    }
    left_out.lines().iter().for_each(|line| printer.note(line));
    let mut result = Ok(());
    for database in databases.into_keys() {
        let keyspace = keyspace_of_database(database);
        printer.note(&format!("database {database}, keyspace {keyspace}:"));
        let source = args.discovery(Address { database, ..address.clone() })?;
        match copy(client, printer, args, (&source, &keyspace), &left_out).await {
            Err(unmet @ Failure::Unmet { .. }) => result = result.and(Err(unmet)),
            other => other?,
        }
    }
    result
}

/// The cluster's limit for values. Only a dry run depends on it: in a copy, the cluster itself
/// refuses a value that is too large.
async fn value_limit(client: &Client, is_dry_run: bool) -> Result<ValueLimit, Failure> {
    match client.limits().await {
        Ok(limits) => {
            let found = limits.fixed.into_iter().find(|(name, _)| name == "value_bytes");
            Ok(found.map_or(ValueLimit::LEAST, |(_, bytes)| ValueLimit::new(bytes)))
        }
        Err(cause) if is_dry_run => {
            let message = format!(
                "cannot read the limit for values, which a dry run needs: {cause}; run the command \
                 again when larder limits get works"
            );
            Err(Failure::Stopped { cause, message })
        }
        Err(_) => Ok(ValueLimit::MOST),
    }
}

/// Copies one database to one keyspace.
async fn copy(
    client: &Client,
    printer: Printer,
    args: &ImportArgs,
    (source, keyspace): (&Discovery, &str),
    left_out: &LeftOut,
) -> Result<(), Failure> {
    let job = Job {
        source,
        client,
        keyspace,
        prefix: args.prefix.as_encoded_bytes(),
        rules: Rules {
            is_dry_run: args.dry_run,
            is_comparison: args.verify,
            replace: args.replace || args.follow,
            delete: args.delete,
            follow: args.follow,
            value_limit: value_limit(client, args.dry_run).await?,
        },
        evict: args.evict,
        patience: args.patience,
        printer,
    };
    let warning = if args.verify { None } else { eviction_warning(&job, left_out).await };
    warning.iter().for_each(|warning| printer.warn(warning));
    let report = if args.follow {
        follow::follow(&job).await?
    } else {
        let mut target = job.target();
        let mut transfer = job.transfer(source.connect().await?, &mut target);
        transfer.everything(None).await?;
        transfer.report
    };
    let room = match if args.dry_run { room(client, keyspace).await } else { Ok(None) } {
        // A dry run of all databases tells which sizes the missing keyspaces need.
        Err(Failure::NotFound(_)) if args.all => None,
        room => room?,
    };
    if printer.is_json() {
        let mut result = report.json();
        result["database"] = source.seed.address.database.into();
        result["keyspace"] = keyspace.into();
        result["left_out"] = left_out.json();
        if let Some(warning) = warning {
            result["eviction_warning"] = warning.into();
        }
        if let Some(room) = room {
            result["room_bytes"] = room.into();
        }
        printer.json(&result)?;
    }
    conclude(printer, job.rules, &report, room)
}

/// The copy itself reports a keyspace that is missing or unreachable.
async fn eviction_warning(job: &Job<'_>, source: &LeftOut) -> Option<String> {
    let keyspaces = job.client.keyspaces().await.ok()?.keyspaces;
    let policy = find_keyspace(&keyspaces, job.keyspace)?.policy?;
    source.policies.iter().find_map(|source| eviction::warning(source, job.keyspace, policy))
}

/// The bytes that the keyspace has left; `None` if it has no cap.
async fn room(client: &Client, name: &str) -> Result<Option<u64>, Failure> {
    let keyspaces = client.keyspaces().await?.keyspaces;
    let Some(keyspace) = find_keyspace(&keyspaces, name) else {
        return Err(Failure::NotFound(format!(
            "there is no keyspace {name}; create it first: larder keyspace create {name} \
             --max-memory SIZE"
        )));
    };
    let cap = Some(keyspace.effective_cap_bytes).filter(|cap| *cap > 0);
    Ok(cap.map(|cap| cap.saturating_sub(keyspace.bytes)))
}

/// Prints the result. Fails if the two sides are not as the user wants them.
fn conclude(
    printer: Printer,
    rules: Rules,
    report: &Report,
    room: Option<u64>,
) -> Result<(), Failure> {
    report.lines().iter().for_each(|line| printer.note(line));
    let keys = count(report.keys, "key");
    if rules.is_dry_run {
        printer.note(&format!("{keys} fit, and take {} bytes in Larder", report.bytes));
    } else if rules.is_comparison {
        printer.note(&format!("{} of {keys} are equal", report.same));
    } else {
        printer.note(&format!(
            "copied {}, deleted {}, and found {} equal",
            count(report.copied, "key"),
            report.deleted,
            report.same
        ));
    }
    let difference = report.difference().filter(|_| rules.is_comparison);
    let why = match room {
        _ if rules.follow && report.changed.keys > 0 => {
            "the source was written during the last comparison; stop its writers, then run the \
             same command again"
                .to_owned()
        }
        Some(room) if room < report.bytes => format!(
            "the keyspace has {room} bytes free; raise its max memory first: larder limits set, or \
             larder keyspace set"
        ),
        _ => match difference {
            Some(difference) => difference,
            None if report.unfit() > 0 => format!(
                "Larder cannot hold {} of the source; see docs/redis.md, \"Before you move\"",
                count(report.unfit(), "key")
            ),
            None => return Ok(()),
        },
    };
    let applied = if report.copied + report.deleted > 0 { Applied::Yes } else { Applied::No };
    Err(Failure::Unmet { message: why, applied })
}
