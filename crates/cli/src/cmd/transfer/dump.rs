//! `dump`: exports the keys of a keyspace as JSON lines, which `load` imports, or as Redis
//! commands. With `--redis --all`, it exports all numbered databases and the function libraries.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io::{self, BufWriter, IsTerminal, StdoutLock, Write},
};

use bytes::Bytes;
use clap::Args;
use futures::TryStreamExt;
use tonic::Code;

use super::{dump_redis::RedisCommands, line, long_line, scan_parts::Scanner};
use crate::{
    client::{AnyValue, Client, ClientError, Keyspace, Keyspaces, ScanOptions},
    cmd::{
        Failure, InKeyspace, Printer,
        output::{count, no_wildcard},
    },
    net::redis_request,
    redis::{database_of_keyspace, libraries_in},
    service::{FUNCTIONS_KEYSPACE, SCRIPTS_KEYSPACE},
};

/// Export keys as JSON lines.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Prints one line per key, in byte order: {\"key\":\"k\",\"value\":\"v\"}. Data that is not UTF-8 is
in base64, as key_base64 or value_base64. A key that expires has \"ttl_ms\", its remaining time.
All lines show the same revision. If the connection breaks, the dump continues at a later revision
and prints a message, unless the output is a terminal. Of a spread keyspace, each shard is read at
its own moment.

A dump has one keyspace, and names the others that have keys. With --redis --all, it has each
database and the function libraries. larder backup has all keyspaces.

Examples:
  larder dump > everything.jsonl
  larder dump --prefix user: --keys-only
  larder dump --redis --all | redis-cli --pipe  copy all databases to Redis
  larder dump | larder --endpoints other:7400 load -")]
pub struct DumpArgs {
    /// Only keys with this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// Omit the values.
    #[arg(long)]
    pub keys_only: bool,
    /// The maximum number of keys to export; 0 means all.
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub limit: u64,
    /// Print commands for redis-cli --pipe instead of JSON.
    #[arg(long, conflicts_with = "keys_only")]
    pub redis: bool,
    /// With --redis: all databases, each after its SELECT, and the function libraries. --keyspace
    /// has no effect.
    #[arg(long, requires = "redis", conflicts_with = "limit")]
    pub all: bool,
    /// With --all: also the function libraries of this role. Redis has no owners, so every client
    /// can call them there. May be repeated.
    #[arg(long, value_name = "ROLE", requires = "all")]
    pub libraries_of: Vec<String>,
    /// The keyspace to read.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Runs `dump`.
pub(crate) async fn run(
    scanner: &Scanner,
    printer: Printer,
    args: DumpArgs,
) -> Result<(), Failure> {
    let client = &scanner.client;
    let out = BufWriter::with_capacity(256 * 1024, io::stdout().lock());
    let mut dump = Dump { args: &args, scanner, printer, out, owners: BTreeSet::new() };
    if args.all {
        return dump.everything(client).await;
    }
    let name = &args.keyspace.keyspace;
    dump.keys(name, None).await?;
    if args.redis && database_of_keyspace(name).is_some_and(|database| database > 0) {
        dump.warn(&format!(
            "the commands have no SELECT; pipe them to redis-cli -n {name} --pipe, or add --all"
        ));
    }
    if args.prefix.is_empty() && args.limit == 0 {
        let advice = if args.redis { "add --all, or" } else { "use larder backup, or" };
        match client.keyspaces().await {
            Ok(all) => {
                let others = all.keyspaces.iter().filter(|other| other.name != *name);
                dump.note_left_out(others, &all.unanswered, advice);
                if may_lack_keyspaces(&all) {
                    dump.warn("shard 0 is unreachable, so there may be further keyspaces");
                }
            }
            Err(error) => dump.warn(&format!("cannot list the other keyspaces: {error}")),
        }
    }
    Ok(())
}

/// Whether the list may be incomplete: shard 0 has not replied, and only it knows every keyspace.
fn may_lack_keyspaces(all: &Keyspaces) -> bool {
    all.unanswered.iter().any(|name| name == "shard 0")
}

/// A dump in progress.
struct Dump<'a> {
    args: &'a DumpArgs,
    scanner: &'a Scanner,
    printer: Printer,
    out: BufWriter<StdoutLock<'static>>,
    /// The roles that have function libraries.
    owners: BTreeSet<String>,
}

impl Dump<'_> {
    /// Prints a note, unless standard output is a terminal. In
    /// `kubectl exec -it POD -- larder dump > FILE`, both outputs share one terminal, so the note
    /// would end up in the dump.
    fn note(&self, message: &str) {
        if !io::stdout().is_terminal() {
            self.printer.note(message);
        }
    }

    /// Prints a warning, on the same condition as `note`.
    fn warn(&self, message: &str) {
        if !io::stdout().is_terminal() {
            self.printer.warn(message);
        }
    }

    /// Warns of the keyspaces among `others` that may have keys, because the dump lacks them.
    /// `unanswered` names the shards that have not replied, whose numbers of keys are unknown.
    fn note_left_out<'a>(
        &self,
        others: impl Iterator<Item = &'a Keyspace>,
        unanswered: &[String],
        advice: &str,
    ) {
        let is_silent = |other: &Keyspace| unanswered.contains(&format!("shard {}", other.shard));
        // Clients load their scripts again.
        let others = others.filter(|other| other.name != SCRIPTS_KEYSPACE);
        let others = others.filter(|other| other.keys > 0 || is_silent(other));
        let describe = |other: &Keyspace| match other.name.as_str() {
            FUNCTIONS_KEYSPACE => "the function libraries".to_owned(),
            name if is_silent(other) => format!("the keyspace {name}"),
            name => format!("the keyspace {name} with {}", count(other.keys, "key")),
        };
        let others: Vec<_> = others.map(describe).collect();
        if !others.is_empty() {
            let others = others.join(", ");
            self.warn(&format!("not in this dump: {others}; {advice} dump each with --keyspace"));
        }
    }

    fn command(&mut self, words: &[&[u8]]) -> Result<(), Failure> {
        let mut command = Vec::new();
        redis_request(&mut command, words);
        self.out.write_all(&command).map_err(Failure::stdout)
    }

    /// Writes the keyspace if it is a database, or has the function libraries.
    async fn keyspace(&mut self, client: &Client, keyspace: &Keyspace) -> Result<(), Failure> {
        let client = client.keyspace(&keyspace.name);
        if keyspace.name == FUNCTIONS_KEYSPACE {
            return self.libraries(&client).await;
        }
        let Some(database) = database_of_keyspace(&keyspace.name) else { return Ok(()) };
        // Scan even a keyspace that seems empty: its number of keys may be old, or unknown.
        self.keys(&keyspace.name, Some(database)).await.map_err(|failure| match failure {
            Failure::Client(cause) => {
                let shard = keyspace.shard;
                let message = format!(
                    "cannot read database {database} on shard {shard}: {cause}; the dump is \
                     incomplete"
                );
                Failure::Stopped { cause, message }
            }
            other => other,
        })
    }

    /// Writes all that Redis can hold: the numbered databases and the function libraries.
    async fn everything(&mut self, client: &Client) -> Result<(), Failure> {
        let mut all = client.keyspaces().await?;
        for keyspace in &all.keyspaces {
            self.keyspace(client, keyspace).await?;
        }
        if may_lack_keyspaces(&all) {
            // Shard 0 is probably back, because it has database 0. List the keyspaces again.
            let written = BTreeSet::from_iter(all.keyspaces.into_iter().map(|one| one.name));
            all = client.keyspaces().await?;
            for keyspace in all.keyspaces.iter().filter(|one| !written.contains(&one.name)) {
                self.keyspace(client, keyspace).await?;
            }
        }
        let others = all.keyspaces.iter().filter(|one| {
            one.name != FUNCTIONS_KEYSPACE && database_of_keyspace(&one.name).is_none()
        });
        self.note_left_out(others, &all.unanswered, "Redis has only numbered databases, so");
        if may_lack_keyspaces(&all) {
            let why = "shard 0 does not answer, so the dump may lack databases; try again later";
            return Err(ClientError::Unreachable(why.into()).into());
        }
        for role in self.args.libraries_of.iter().filter(|role| !self.owners.contains(*role)) {
            self.warn(&format!("the role {role} has no function library; check --libraries-of"));
        }
        // Listing the sessions tests whether the token is an administrator's.
        if client.sessions().await.is_err_and(|error| error.code() == Code::PermissionDenied) {
            self.warn(
                "this dump has only what the token's role may read; use an administrator's token \
                 for all databases and the function libraries",
            );
        }
        Ok(())
    }

    /// Writes a `FUNCTION LOAD` for each shared library, and for those of the roles in
    /// `--libraries-of`.
    async fn libraries(&mut self, client: &Client) -> Result<(), Failure> {
        let (mut values, mut loaded) = (client.scan_any(ScanOptions::default()), BTreeMap::new());
        while let Some(entry) = values.try_next().await? {
            let AnyValue::String(value) = entry.value else { continue };
            for (name, owner, code) in libraries_in(&value) {
                self.owners.extend(owner.clone());
                if let Some(role) =
                    owner.as_ref().filter(|role| !self.args.libraries_of.contains(role))
                {
                    self.warn(&format!(
                        "not in this dump: the library {name} of the role {role}, because Redis \
                         would let every client run it; add --libraries-of {role} if you trust it"
                    ));
                // Of libraries with the same name, the first wins. The shared ones come first.
                } else if *loaded.entry(name.clone()).or_insert(code.clone()) != code {
                    self.warn(&format!(
                        "not in this dump: the library {name} of the role {}, because another one \
                         has its name; FUNCTION DUMP as that role returns it",
                        owner.unwrap_or_default()
                    ));
                }
            }
        }
        for code in loaded.values() {
            self.command(&[b"FUNCTION", b"LOAD", b"REPLACE", code])?;
        }
        self.note(&format!("function libraries: {}", loaded.len()));
        self.out.flush().map_err(Failure::stdout)
    }

    /// Writes the keys of a keyspace, after the SELECT of a database if one is given.
    async fn keys(&mut self, keyspace: &str, database: Option<u32>) -> Result<(), Failure> {
        let label = database.map(|number| format!("database {number}: ")).unwrap_or_default();
        let DumpArgs { prefix, keys_only, limit, redis, .. } = self.args;
        let wanted = Bytes::copy_from_slice(prefix.as_encoded_bytes());
        let mut parts = self.scanner.keyspace(keyspace).scan(wanted, *keys_only, *limit);
        let (mut found, mut revision) = (0_u64, None);
        let (mut commands, mut is_first) = (RedisCommands::default(), true);
        while let Some(part) = parts.next().await? {
            let entry = &part.entry;
            if revision.is_some_and(|revision| revision != entry.revision) {
                self.warn(&format!(
                    "{label}the connection broke after {}; the rest is as of revision {}",
                    count(found, "key"),
                    entry.revision
                ));
            }
            // SELECT only before the first key: Redis may have fewer databases than Larder.
            if let Some(number) = database.filter(|_| revision.is_none()) {
                self.command(&[b"SELECT", number.to_string().as_bytes()])?;
            }
            revision = Some(entry.revision);
            let written = if *redis {
                commands.write(&mut self.out, &part, is_first)
            } else if part.continues || !is_first {
                long_line::write(&mut self.out, &part, is_first)
            } else {
                let value = (!keys_only).then_some(&entry.value);
                let line = line::write(&mut self.out, &entry.key, value, entry.ttl);
                line.map_err(io::Error::from).and_then(|()| self.out.write_all(b"\n"))
            };
            written.map_err(Failure::stdout)?;
            is_first = !part.continues;
            found += u64::from(is_first);
        }
        self.out.flush().map_err(Failure::stdout)?;
        self.note(&match (revision, no_wildcard(prefix.as_encoded_bytes())) {
            (Some(revision), _) => {
                format!("{label}{} as of revision {revision}", count(found, "key"))
            }
            (None, Some(hint)) => format!("{label}no keys; {hint}"),
            (None, None) => format!("{label}no keys"),
        });
        Ok(())
    }
}
