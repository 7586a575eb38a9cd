//! `backup`: writes the state of the whole cluster to a file, and shows such files.

use std::{
    io::ErrorKind,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use clap::Args;
use serde_json::{Value, json};
use tonic::Code;

use super::{
    backup_dir, backup_list, backup_retention, backup_source::Source, backup_target::Target,
    checkpoint::FileIdentity, restore_once,
};
use crate::{
    backup::{BackupError, BackupSection, Decoder, End, Head, NodeHead},
    client::{BackupScope, Client, Options},
    cmd::{
        Failure, Global, Printer,
        admin::shard_choice,
        client, options,
        output::{count, table},
        progress::{Progress, Unit, size, size_cell},
        signals::{Signals, ended_by},
    },
};

/// The most attempts at a backup, if the node that makes it fails.
const ATTEMPTS: u32 = 3;

/// Back up the whole cluster to a file.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The backup has all keyspaces with their settings, the limits, and all keys of every type with
their TTLs. It is a point-in-time snapshot of the whole cluster, and clients can write meanwhile.
Members, sessions and locks are not in it. It needs the token of an administrator.
LARDER_KEYSPACE has no effect. With several shards, it has all of them, each at its own point in
time.

The file appears only once it is complete. In a directory, it gets the time as its name, and
--keep removes the oldest ones. It spares the last backup of up to three earlier clusters, which
may be the only copy of lost data. `larder restore` reads the file.

To undo a flush or a drop, take its revision from `larder events`. FLUSHALL has one event for each
database: take the lowest revision.

Examples:
  larder backup monday.backup
  larder backup --show monday.backup          what is in it, and whether it is intact
  larder backup /backups --keep 7             a new file; only the newest seven stay
  larder backup rest.backup --without-shard 1     while that shard is down
  larder backup last.backup --local               from one node, which needs no leader
  larder backup last.backup --from-dir /data      from the directory of a stopped node
  larder backup undo.backup --before-revision 42  the data before a flush
  larder backup - | gpg --encrypt --recipient ops > monday.backup.gpg")]
pub struct BackupArgs {
    /// The file to write, a directory, or `-` for standard output.
    pub file: PathBuf,
    /// Verify this backup, and show when it was made and what it has. Connects to no node.
    #[arg(long, conflicts_with = "keep")]
    pub show: bool,
    /// After the backup, remove all but this many of the newest ones from the directory.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub keep: Option<u64>,
    /// Add the cluster, the revision and the number of keys to the name that the backup gets in a
    /// directory. The chart's retention in an object store goes by these.
    #[arg(long, conflicts_with_all = ["show", "keep", "from_dir"])]
    pub label: bool,
    /// Make no backup, and exit with 3, until larder restore --once has completed.
    #[arg(long, conflicts_with_all = ["show", "local", "from_dir"])]
    pub after_restore: bool,
    /// Leave out a shard that is down, with all its keys. May be repeated.
    #[arg(long, value_name = "N", value_delimiter = ',',
          conflicts_with_all = ["show", "keep", "local", "from_dir", "before_revision"])]
    pub without_shard: Vec<u32>,
    /// Back up only the data of the one node in --endpoints, which needs no leader.
    #[arg(long, conflicts_with_all = ["show", "keep", "from_dir"])]
    pub local: bool,
    /// Read a node's data directory, and change nothing in it. Connects to no node.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["show", "keep"])]
    pub from_dir: Option<PathBuf>,
    /// Back up one node's data as they were before this revision, if its log reaches that far.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..),
          conflicts_with_all = ["show", "keep"])]
    pub before_revision: Option<u64>,
    /// The shard whose revision that is. Required if there are several shards, except with --local
    /// or --from-dir.
    #[arg(long, value_name = "N", requires = "before_revision",
          conflicts_with_all = ["local", "from_dir"])]
    pub shard: Option<u32>,
}

impl BackupArgs {
    fn scope(&self) -> BackupScope {
        match self.before_revision {
            Some(revision) => BackupScope::BeforeRevision(revision),
            None if self.local => BackupScope::Node,
            None => BackupScope::WithoutShards(self.without_shard.clone()),
        }
    }

    fn keep(&self) -> Option<usize> {
        self.keep.map(|keep| usize::try_from(keep).unwrap_or(usize::MAX))
    }

    /// Whether the backup is to cover the whole cluster, with all its shards.
    fn is_whole(&self) -> bool {
        self.from_dir.is_none() && self.scope() == BackupScope::WithoutShards(Vec::new())
    }
}

/// Runs `backup`.
pub(crate) async fn run(
    global: &Global,
    printer: Printer,
    args: BackupArgs,
) -> Result<(), Failure> {
    if let Some(dir) = &args.from_dir {
        backup_dir::check_outside(dir, &args.file)?;
    }
    // In a directory, a partial backup would be named like a whole one, and --keep could remove a
    // whole one in its favour.
    if !args.is_whole() && args.file.is_dir() {
        return Err(Failure::Usage(format!(
            "{} is a directory, where only backups of the whole cluster get a name; name a file",
            args.file.display()
        )));
    }
    if let Some(dir) = &args.from_dir {
        let (target, head, end) = backup_dir::write(printer, dir, &args).await?;
        return finish(printer, &args, target, &head, end);
    }
    if args.keep.is_some() && !args.file.is_dir() {
        return Err(Failure::Usage(format!(
            "--keep removes old backups from a directory, and {} is none; create it, or leave \
             --keep out",
            args.file.display()
        )));
    }
    if args.label && !args.file.is_dir() {
        return Err(Failure::Usage(format!(
            "--label names a backup in a directory, and {} is none; create it",
            args.file.display()
        )));
    }
    let client = connect(global, &args).await?;
    if args.after_restore {
        restore_once::require(&client).await?;
    }
    let written = write(&client, printer, &args).await;
    // After --keep was lowered, the space may suffice only without the surplus backups.
    if let (Err(Failure::Io { error, .. }), Some(keep)) = (&written, args.keep())
        && matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        && let removed @ 1.. = backup_retention::remove_old(printer, &args.file, None, keep)?
    {
        printer.note(&format!("removed {} to make room", count(removed as u64, "old backup")));
        return write(&client, printer, &args).await;
    }
    written
}

/// Writes the backup that a node makes. A signal leaves no unfinished file.
async fn write(client: &Client, printer: Printer, args: &BackupArgs) -> Result<(), Failure> {
    let mut target = Target::open(&args.file)?;
    let is_file = matches!(target, Target::File { .. });
    let received = receive_with_retries(client, printer, args, &mut target);
    // A write to a pipe may block, and must not delay a signal.
    let (head, end) = match is_file.then(Signals::ending).transpose()? {
        None => received.await?,
        Some(mut signals) => tokio::select! {
            received = received => received?,
            signal = signals.next() => return Err(ended_by(signal.as_raw())),
        },
    };
    finish(printer, args, target, &head, end)
}

async fn receive_with_retries(
    client: &Client,
    printer: Printer,
    args: &BackupArgs,
    target: &mut Target,
) -> Result<(Head, End), Failure> {
    let mut attempt = 1;
    loop {
        match receive(client, printer, args.scope(), target).await {
            Err(Failure::Client(error))
                if attempt < ATTEMPTS && error.is_unavailable() && target.restart()? =>
            {
                attempt += 1;
                printer.note(&format!("{error}; beginning again"));
            }
            Err(Failure::Client(error)) if error.code() == Code::Unavailable && args.is_whole() => {
                printer.note(
                    "while a quorum is lost, --local backs up one node, and --without-shard the \
                     other shards",
                );
                return Err(error.into());
            }
            done => return done,
        }
    }
}

/// The client for the nodes that may make the backup.
async fn connect(global: &Global, args: &BackupArgs) -> Result<Client, Failure> {
    if args.local {
        if global.endpoints.0.len() != 1 {
            return Err(Failure::Usage(
                "--local needs exactly one node: name it with --endpoints host:port".into(),
            ));
        }
        let options = Options { discover: false, ..options(global)? };
        return Ok(Client::new(global.endpoints.0.clone(), options)?);
    }
    let client = client(global, true)?;
    if args.before_revision.is_none() {
        return Ok(client);
    }
    if args.shard.is_none() && client.has_several_shards().await? {
        let why = "each shard has its own revisions; name one with --shard N";
        return Err(Failure::Usage(why.into()));
    }
    shard_choice::one(&client, args.shard).await
}

/// Gives the file its final name, removes old backups for `--keep`, and prints the result.
fn finish(
    printer: Printer,
    args: &BackupArgs,
    target: Target,
    head: &Head,
    end: End,
) -> Result<(), Failure> {
    let path = target.finish()?;
    warn_of_gaps(printer, head);
    let Some(path) = path else {
        printer.note(&describe(head, end));
        return Ok(());
    };
    let path = if args.label { backup_list::label(&path)? } else { path };
    let removed = match args.keep() {
        Some(keep) => backup_retention::remove_old(printer, &args.file, Some(&path), keep)?,
        None => 0,
    };
    if printer.is_json() {
        return printer.json(&with_gaps(
            head,
            json!({
                "file": path.display().to_string(),
                "date_ms": head.date_ms,
                "revision": head.revision,
                "keys": end.keys,
                "bytes": end.bytes,
                "removed": removed,
            }),
        ));
    }
    printer.note(&format!("{} to {}", describe(head, end), path.display()));
    if removed > 0 {
        printer.note(&format!("removed {}", count(removed as u64, "old backup")));
    }
    Ok(())
}

fn date(ms: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms.max(0).unsigned_abs())
}

/// Warns if a backup is partial: it lacks shards, or has the data of only one node.
pub(crate) fn warn_of_gaps(printer: Printer, head: &Head) {
    for shard in &head.without_shards {
        printer.warn(&format!("the backup lacks all keys of shard {shard}"));
    }
    if let Some(NodeHead { name, shard, complete_until_ms, before_revision }) = &head.of_node {
        let only = shard.map(|shard| format!(" of shard {shard}, and none of other shards"));
        let until = humantime::format_rfc3339_millis(date(*complete_until_ms));
        let writes = match before_revision {
            Some(revision) => format!("no write from revision {revision} on"),
            None => {
                format!("every write that was acknowledged before {until}, and perhaps later ones")
            }
        };
        let only = only.unwrap_or_default();
        printer.warn(&format!("the backup has the data of node {name}{only}: {writes}"));
    }
}

/// Adds the facts of `warn_of_gaps` to a JSON result.
fn with_gaps(head: &Head, mut result: Value) -> Value {
    if !head.without_shards.is_empty() {
        result["without_shards"] = head.without_shards.clone().into();
    }
    if let Some(node) = &head.of_node {
        result["node"] = node.name.as_str().into();
        result["only_shard"] = node.shard.into();
        result["before_revision"] = node.before_revision.into();
        result["complete_until_ms"] = node.complete_until_ms.into();
    }
    result
}

fn describe(head: &Head, end: End) -> String {
    format!(
        "backed up {} ({}) as of revision {}",
        count(end.keys, "key"),
        size(end.bytes),
        head.revision
    )
}

/// Writes a backup to the target as it arrives, and verifies it.
async fn receive(
    client: &Client,
    printer: Printer,
    scope: BackupScope,
    target: &mut Target,
) -> Result<(Head, End), Failure> {
    let broken = |error: BackupError| Failure::Input(format!("the node sent no backup: {error}"));
    let mut backup = client.backup_of(scope).await?;
    let (mut decoder, mut begun, mut keys) = (Decoder::default(), None, 0);
    let mut received: u64 = 0;
    while let Some(bytes) = backup.next().await? {
        received += bytes.len() as u64;
        decoder.push(&bytes);
        while let Some(part) = decoder.next_part().map_err(broken)? {
            match part {
                BackupSection::Head(head) => {
                    let progress = Progress::new(printer, Unit::Keys, Some(head.keys), 0);
                    begun = Some((head, progress));
                }
                BackupSection::Keys(some) => keys += some.count,
            }
        }
        target.write(&bytes)?;
        if let Some((_, progress)) = &mut begun {
            progress.set(keys, format!("{} written", size(received)));
        }
    }
    let end = decoder.finish().map_err(broken)?;
    let (head, _) = begun.ok_or_else(|| broken(BackupError::Truncated { bytes: received }))?;
    Ok((head, end))
}

/// Reads a whole backup and says what is in it.
///
/// # Errors
/// If it is not complete and intact.
pub(crate) fn show(printer: Printer, args: &BackupArgs) -> Result<(), Failure> {
    let mut source = Source::open(&args.file)?;
    let head = source.head()?;
    let length = source.file().map(FileIdentity::length);
    let mut progress = Progress::new(printer, Unit::Bytes, length, 0);
    let mut found = vec![0_u64; head.keyspaces.len()];
    while let Some(BackupSection::Keys(keys)) = source.next()? {
        keys.read().map_err(|error| source.broken(&error))?;
        if let Some(found) = found.get_mut(keys.keyspace) {
            *found += keys.count;
        }
        progress.set(source.at(), "verified");
    }
    drop(progress);
    let end = source.end()?;
    let date = humantime::format_rfc3339_seconds(date(head.date_ms)).to_string();
    warn_of_gaps(printer, &head);
    let several = head.keyspaces.iter().any(|keyspace| keyspace.shard > 0);
    let keyspaces = head.keyspaces.iter().zip(found);
    if printer.is_json() {
        let keyspaces = keyspaces.map(|(keyspace, keys)| {
            let mut value = json!({
                "name": keyspace.name,
                "keys": keys,
                "cap_bytes": keyspace.cap_bytes,
                "policy": keyspace.policy,
            });
            if several {
                value["shard"] = keyspace.shard.into();
            }
            value
        });
        return printer.json(&with_gaps(
            &head,
            json!({
                "date": date,
                "date_ms": head.date_ms,
                "release": head.release,
                "cluster_id": head.cluster_id,
                "revision": head.revision,
                "keys": end.keys,
                "bytes": end.bytes,
                "cap_bytes": head.cap_bytes,
                "keyspaces": keyspaces.collect::<Vec<_>>(),
            }),
        ));
    }
    printer.bytes(
        format!(
            "made at   {date}\nrelease   {}\ncluster   {}\nrevision  {}\nkeys      {}\nbytes     \
             {}\n",
            head.release,
            head.cluster_id,
            head.revision,
            end.keys,
            size(end.bytes)
        )
        .as_bytes(),
    )?;
    let columns = ["KEYSPACE", "KEYS", "MAXMEMORY", "POLICY"].into_iter();
    let columns: Vec<_> = columns.chain(several.then_some("SHARD")).collect();
    let mut table = table(&columns, &["KEYS", "MAXMEMORY", "SHARD"]);
    for (keyspace, keys) in keyspaces {
        let cap = match keyspace.cap_bytes {
            0 => "-".into(),
            bytes => size_cell(bytes),
        };
        let row = [keyspace.name.clone(), keys.to_string(), cap, keyspace.policy.clone()];
        table.add_row(row.into_iter().chain(several.then(|| keyspace.shard.to_string())));
    }
    printer.bytes(table.to_string().as_bytes())?;
    printer.note("the backup is complete and intact");
    Ok(())
}
