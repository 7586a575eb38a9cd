//! `import`: copies keys from a server that speaks the protocol of Redis.
//!
//! # Reading order
//! `address` and `source` connect to a server and explain its errors. `primaries` connects to all
//! servers of a Redis Cluster, which `slot_map` lists. `condition` watches the servers for
//! evictions and stale data. `read` reads keys there, and `kinds` has the types that can be copied.
//! `large` handles values that need several `pages`, by their `digest`.
//!
//! `target` reads and writes keys in Larder. `transfer` compares both sides
//! and decides what to write; `report` counts. `follow` repeats that for the changes that
//! `changes` collects, after `notifications` has switched them on. `left_out` finds what the source
//! has besides, `eviction` compares the eviction policies, and `forecast` ends a dry run.
//!
//! All primaries of a Redis Cluster are read only with `--cluster`, because released scripts import
//! each primary in turn.

mod address;
mod changes;
mod condition;
mod digest;
mod eviction;
mod follow;
mod forecast;
mod kinds;
mod large;
mod left_out;
mod notifications;
mod pages;
mod primaries;
mod read;
mod report;
mod slot_map;
mod source;
mod streams;
mod target;
mod transfer;

use std::{collections::BTreeSet, ffi::OsString, path::PathBuf, sync::Arc, time::Duration};

use clap::Args;
use serde_json::Value;

use self::{
    address::Address,
    condition::EvictionGuard,
    forecast::Forecast,
    left_out::LeftOut,
    primaries::{Discovery, Primaries},
    report::Report,
    source::Source,
    target::Target,
    transfer::{Rules, Transfer},
};
use super::{bulk::BulkOptions, capacity::Capacity, scan_parts::Scanner};
use crate::{
    client::{Applied, Client, Limits},
    cmd::{
        Failure, InKeyspace, Printer,
        databases::{find_keyspace, is_unused_database},
        output::{count, no_wildcard},
        positive_duration,
    },
    redis::{database_of_keyspace, keyspace_of_database},
    state::{DEFAULT_KEYSPACE_NAME, ValueLimit},
};

pub use address::SourceAddress;
pub(crate) use address::VARIABLE;
pub use address::{percent_decoded, without_password};
pub(crate) use slot_map::SlotMap;

/// Copy keys from Redis, Valkey or Dragonfly.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Copies strings, hashes, lists, sets, sorted sets and streams with their TTLs. A key that exists
in Larder keeps its value, unless --replace is given. Keys that do not fit are skipped, and
listed at the end; the exit code is then 3. The command is safe to interrupt and to repeat. It
copies one database, unless --all is given, and names the other databases and the functions. A
keyspace that is full gets no further keys; the other databases are copied, and the exit code is 1.

The command reads large values in pages, and stops if the source begins to evict keys. After
--follow or --verify, exit code 0 means that Larder has the same keys as the source's primary.

With --cluster, the address may be that of any node of a Redis Cluster. The command copies the keys
of all primaries. It refuses a cluster with hash slots that have no primary, or are being migrated.

With --follow, the source's writers may keep running. The command copies all keys, and then each
change, until you press Ctrl-C. Stop the writers first: a final comparison then makes both sides
equal, and you can switch to Larder. While it follows, the command enables keyspace notifications
(notify-keyspace-events) on the source.

Examples:
  larder import --all --dry-run redis://10.0.0.5   what does not fit?
  larder import --all --follow redis://10.0.0.5    copy all databases, and follow
  larder import redis://10.0.0.5/3 --keyspace 3    copy one database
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
    #[arg(long)]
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
    /// Go on if the source begins to evict keys.
    #[arg(long)]
    pub let_source_evict: bool,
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
    fn discovery(
        &self,
        address: Address,
        guard: &Arc<EvictionGuard>,
    ) -> Result<Discovery, Failure> {
        let source = Source::new(address, self.source_ca.clone(), Arc::clone(guard))?;
        Ok(Discovery::new(source, self.cluster))
    }
}

/// The import of one database into one keyspace.
struct Job<'a> {
    source: Discovery,
    scanner: &'a Scanner,
    keyspace: String,
    /// Whether `--all` is given, so that there may be other jobs.
    is_one_of_all: bool,
    prefix: &'a [u8],
    rules: Rules,
    evict: bool,
    patience: Duration,
    printer: Printer,
}

impl Job<'_> {
    fn database(&self) -> u32 {
        self.source.seed.address.database
    }

    fn heading(&self) -> String {
        format!("database {}, keyspace {}:", self.database(), self.keyspace)
    }

    fn target(&self) -> Target {
        let options = BulkOptions {
            replace: self.rules.replace,
            // With `--follow`, the source still has the value, and no application reads it from
            // Larder yet.
            deletes_first: self.rules.follow,
            evict: self.evict,
            ..BulkOptions::new(self.patience)
        };
        Target::new(self.scanner, &self.keyspace, options)
    }

    fn transfer<'a>(
        &'a self,
        primaries: Primaries,
        target: &'a mut Target,
        forecast: Option<&'a mut Forecast>,
    ) -> Transfer<'a> {
        let Self { rules, prefix, printer, .. } = *self;
        let (progress, report) = (None, Report::default());
        Transfer { primaries, target, forecast, rules, prefix, printer, progress, report }
    }

    fn json(&self, report: &Report) -> Value {
        let mut result = report.json();
        result["database"] = self.database().into();
        result["keyspace"] = self.keyspace.as_str().into();
        result
    }
}

/// What all jobs of an import share.
struct Import<'a> {
    scanner: &'a Scanner,
    guard: Arc<EvictionGuard>,
    printer: Printer,
    args: &'a ImportArgs,
    address: Address,
    rules: Rules,
    /// What the source has besides the copied databases, and its eviction policies.
    left_out: LeftOut,
    /// Predicts whether the keys fit. Only a dry run has one.
    forecast: Option<Forecast>,
}

/// Runs `import`.
pub(crate) async fn run(
    scanner: &Scanner,
    printer: Printer,
    args: ImportArgs,
) -> Result<(), Failure> {
    let address = args.source.parse()?;
    let (client, guard) = (&scanner.client, Arc::new(EvictionGuard::new(args.let_source_evict)));
    let source = args.discovery(address.clone(), &guard)?;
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
    let databases = if args.all {
        all_databases(client, printer, &args, &mut left_out).await?
    } else {
        left_out.databases.remove(&address.database);
        BTreeSet::from([address.database])
    };
    left_out.lines().iter().for_each(|line| printer.note(line));
    let database = address.database;
    if !args.all && database > 0 && args.keyspace.keyspace == DEFAULT_KEYSPACE_NAME {
        printer.warn(&format!(
            "the keys of database {database} go to the keyspace default, which is database 0, and \
             mix with its keys; for applications that SELECT {database}, add --keyspace \
             {database}, or use --all"
        ));
    }
    let limits = limits(client, args.dry_run).await?;
    let rules = Rules {
        is_comparison: args.verify,
        replace: args.replace || args.follow,
        delete: args.delete,
        follow: args.follow,
        is_of_all: args.all,
        value_limit: limits.as_ref().map_or(ValueLimit::MOST, value_limit),
    };
    let forecast = limits.filter(|_| args.dry_run).map(Forecast::new);
    let mut import =
        Import { scanner, guard, printer, args: &args, address, rules, left_out, forecast };
    let (mut failures, mut to_copy) = (Vec::new(), databases.clone());
    if args.follow {
        failures = import.follow(&databases).await?;
        to_copy.clear();
        if args.all {
            // Databases that got their first keys meanwhile were not followed. Copy them once.
            let now = LeftOut::ask(&mut source.connect().await?.links).await?.databases;
            to_copy.extend(now.into_keys().filter(|database| !databases.contains(database)));
        }
    }
    let watched =
        if args.follow && !to_copy.is_empty() { &databases | &to_copy } else { [].into() };
    let evictions_before = import.evictions(&watched).await?;
    for database in to_copy {
        failures.extend(job_failure(import.copy(database).await)?);
    }
    let evicted = import.evictions(&watched).await?.saturating_sub(evictions_before);
    if evicted > 0 {
        failures.push(Failure::Unmet { message: after_evictions(evicted), applied: Applied::Yes });
    }
    // A full keyspace sorts last, and so decides the exit code.
    failures.sort_by_key(is_full);
    let Some(worst) = failures.pop() else { return Ok(()) };
    failures.iter().for_each(|failure| printer.error(failure));
    Err(worst)
}

/// What `--follow` says if Larder has evicted keys that it had already compared.
fn after_evictions(evicted: u64) -> String {
    format!(
        "Larder has evicted {} during the last comparison, so it lacks keys of the source; give \
         the keyspace more memory (larder keyspace set, larder limits set)",
        count(evicted, "key")
    )
}

/// Whether a job has ended because its keyspace is full.
fn is_full(failure: &Failure) -> bool {
    matches!(failure, Failure::Stopped { cause, .. } if cause.is_no_room())
}

/// Returns `Ok(Some(failure))` for a failure that ends only its own job: a full keyspace, or a
/// result that `conclude` rejects.
///
/// # Errors
/// Any other failure.
fn job_failure(result: Result<(), Failure>) -> Result<Option<Failure>, Failure> {
    match result {
        Err(own) if is_full(&own) || matches!(own, Failure::Unmet { .. }) => Ok(Some(own)),
        other => other.map(|()| None),
    }
}

/// The databases that `--all` imports. Takes them out of `left_out`. Unless this is a dry run,
/// fails if a database lacks its keyspace and a write would not create it.
async fn all_databases(
    client: &Client,
    printer: Printer,
    args: &ImportArgs,
    left_out: &mut LeftOut,
) -> Result<BTreeSet<u32>, Failure> {
    if left_out.is_unknown {
        return Err(Failure::Source(
            "the source refuses INFO, which lists its databases; allow it (ACL SETUSER NAME \
             +info), or import each database by its address"
                .into(),
        ));
    }
    let mut databases: BTreeSet<_> = std::mem::take(&mut left_out.databases).into_keys().collect();
    databases.insert(0);
    let present = client.keyspaces().await?.keyspaces;
    if args.delete || args.verify || args.follow {
        // The source does not list a database that has become empty.
        let with_keys = present.iter().filter(|keyspace| keyspace.keys > 0);
        databases.extend(with_keys.filter_map(|keyspace| database_of_keyspace(&keyspace.name)));
    }
    let names = databases.iter().map(|database| keyspace_of_database(*database));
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
    Ok(databases)
}

/// The cluster's limits. Only a dry run depends on them: in a copy, the cluster itself refuses a
/// value that is too large.
async fn limits(client: &Client, is_dry_run: bool) -> Result<Option<Limits>, Failure> {
    match client.limits().await {
        Err(cause) if is_dry_run => {
            let message = format!(
                "cannot read the limit for values, which a dry run needs: {cause}; run the command \
                 again when larder limits get works"
            );
            Err(Failure::Stopped { cause, message })
        }
        limits => Ok(limits.ok()),
    }
}

fn value_limit(limits: &Limits) -> ValueLimit {
    let found = limits.fixed.iter().find(|(name, _)| name == "value_bytes");
    found.map_or(ValueLimit::LEAST, |(_, bytes)| ValueLimit::new(*bytes))
}

impl<'a> Import<'a> {
    fn job(&self, database: u32) -> Result<Job<'a>, Failure> {
        let Self { scanner, printer, args, rules, .. } = *self;
        Ok(Job {
            source: args.discovery(Address { database, ..self.address.clone() }, &self.guard)?,
            scanner,
            keyspace: match args.all {
                true => keyspace_of_database(database),
                false => args.keyspace.keyspace.clone(),
            },
            is_one_of_all: args.all,
            prefix: args.prefix.as_encoded_bytes(),
            rules,
            evict: args.evict,
            patience: args.patience,
            printer,
        })
    }

    /// Copies, compares or counts one database.
    async fn copy(&mut self, database: u32) -> Result<(), Failure> {
        let job = self.job(database)?;
        if job.is_one_of_all {
            self.printer.note(&job.heading());
        }
        let warning = self.warn_of_evictions(&job).await;
        let mut room = None;
        if let Some(forecast) = &mut self.forecast {
            let name = &job.keyspace;
            let capacity = Capacity::of(&self.scanner.client, name).await?;
            // A dry run of all databases tells which sizes the missing keyspaces need.
            if capacity.is_none() && !job.is_one_of_all {
                let advice = match name == "0" {
                    true => "the Redis database 0 is the keyspace \"default\"".to_owned(),
                    false => {
                        format!("create it first: larder keyspace create {name} --max-memory SIZE")
                    }
                };
                return Err(Failure::NotFound(format!("there is no keyspace {name}; {advice}")));
            }
            room = forecast.enter(capacity.unwrap_or_default());
        }
        let (primaries, mut target) = (job.source.connect().await?, job.target());
        let mut transfer = job.transfer(primaries, &mut target, self.forecast.as_mut());
        let full = job_failure(transfer.compare_all(None).await.map_err(Failure::from))?;
        transfer.progress = None;
        transfer.collect_results();
        let report = transfer.report;
        let concluded = self.conclude(&job, &report, warning, room);
        full.map_or(concluded, Err)
    }

    /// Follows databases until Ctrl-C. Returns the failures that concern only one of them.
    async fn follow(&self, databases: &BTreeSet<u32>) -> Result<Vec<Failure>, Failure> {
        let (mut jobs, mut warnings) = (Vec::new(), Vec::new());
        for database in databases {
            let job = self.job(*database)?;
            warnings.push(self.warn_of_evictions(&job).await);
            jobs.push(job);
        }
        let (reports, mut failures) = (follow::follow(&jobs, self.printer).await?, Vec::new());
        for ((job, warning), mut report) in jobs.iter().zip(warnings).zip(reports) {
            // Only now, because the keys of another database may have evicted this one's.
            if let Ok(report) = &mut report {
                let evictions = job.target().evictions().await?;
                report.evicted = evictions.saturating_sub(report.evictions_before);
            }
            if job.is_one_of_all && report.is_ok() {
                self.printer.note(&job.heading());
            }
            let concluded = report.and_then(|report| self.conclude(job, &report, warning, None));
            failures.extend(job_failure(concluded)?);
        }
        Ok(failures)
    }

    /// How many keys the keyspaces of these databases have ever evicted.
    async fn evictions(&self, databases: &BTreeSet<u32>) -> Result<u64, Failure> {
        let mut sum = 0;
        for database in databases {
            sum += self.job(*database)?.target().evictions().await?;
        }
        Ok(sum)
    }

    /// Warns if the keyspace may evict keys that the source would keep, and returns the warning.
    /// Ignores a missing or unreachable keyspace, which the copy itself reports.
    async fn warn_of_evictions(&self, job: &Job<'_>) -> Option<String> {
        if self.rules.is_comparison {
            return None;
        }
        let keyspaces = self.scanner.client.keyspaces().await.ok()?.keyspaces;
        let policy = find_keyspace(&keyspaces, &job.keyspace)?.policy?;
        let mut sources = self.left_out.policies.iter();
        let warning =
            sources.find_map(|source| eviction::warning(source, &job.keyspace, policy))?;
        self.printer.warn(&warning);
        Some(warning)
    }

    /// Prints the result of a job. Fails if keys do not fit, if the source was stale or did not
    /// hold still, or if `--verify` or `--follow` leaves differences. `warning` is the eviction
    /// warning, and `room` the free bytes of the keyspace in a dry run. Both go only into the JSON
    /// result.
    fn conclude(
        &self,
        job: &Job<'_>,
        report: &Report,
        warning: Option<String>,
        room: Option<u64>,
    ) -> Result<(), Failure> {
        let Self { printer, rules, .. } = *self;
        if printer.is_json() {
            let mut result = job.json(report);
            result["left_out"] = self.left_out.json();
            if let Some(warning) = warning {
                result["eviction_warning"] = warning.into();
            }
            if let Some(room) = room {
                result["room_bytes"] = room.into();
            }
            printer.json(&result)?;
        }
        report.lines().iter().for_each(|line| printer.note(line));
        let keys = count(report.keys, "key");
        let shortage = self.forecast.as_ref().and_then(Forecast::shortage);
        if self.forecast.is_some() {
            let verdict = if shortage.is_some() { "would" } else { "fit, and" };
            printer.note(&format!("{keys} {verdict} take {} bytes in Larder", report.bytes));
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
        let must_be_equal = rules.is_comparison || rules.follow;
        let stale = report.stale.as_ref().map(|why| format!("{why}; import from the primary"));
        let why = match stale.or(shortage).or_else(|| report.difference().filter(|_| must_be_equal))
        {
            _ if rules.follow && report.changed.keys > 0 => {
                "the source was written during the last comparison; stop its writers, then run the \
                 same command again"
                    .to_owned()
            }
            Some(why) => why,
            None if report.is_source_written => {
                "the source was written during the comparison, so Larder may differ; stop its \
                 writers, then run the same command again"
                    .to_owned()
            }
            None if report.evicted > 0 => after_evictions(report.evicted),
            None if report.restless.keys > 0 && self.forecast.is_none() => format!(
                "{} of the source changed during each attempt to read it; stop the writers, then \
                 run the same command again",
                count(report.restless.keys, "key")
            ),
            None if report.unfit() > 0 => format!(
                "Larder cannot hold {} of the source; see docs/redis.md, \"Before you move\"",
                count(report.unfit(), "key")
            ),
            None => return Ok(()),
        };
        let message = if job.is_one_of_all { format!("{} {why}", job.heading()) } else { why };
        let applied = if report.copied + report.deleted > 0 { Applied::Yes } else { Applied::No };
        Err(Failure::Unmet { message, applied })
    }
}
