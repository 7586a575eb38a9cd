//! `restore`: writes a backup into a running cluster.
//!
//! # Flow
//! 1. A file is verified as a whole, so that a damaged one changes nothing. A pipe is verified part
//!    by part.
//! 2. The revision is raised above that of the backup's cluster, if that is another one. Clients
//!    may remember its revisions, versions and lock tokens. They must not name other values here.
//! 3. Missing keyspaces are created (`restore_settings`).
//! 4. The keys are written in batches ([`Bulk`]).
//!
//! All steps are safe to repeat. The [`Checkpoint`] only saves time, and is never ahead of the
//! acknowledged keys.

use std::{
    collections::BTreeMap, ffi::OsString, os::unix::ffi::OsStrExt, path::PathBuf, str::FromStr,
    sync::Arc, time::Duration,
};

use bytes::Bytes;
use clap::Args;
use serde_json::json;
use tokio::time::Instant;
use tonic::Code;

use super::{
    backup_list,
    backup_source::Source,
    bulk::{Bulk, BulkCounts, BulkOptions, FullKeyspace, RefusedKey},
    bulk_key::{BulkKey, Expiry, size},
    checkpoint::{Checkpoint, FileIdentity, Position, cluster_identity},
    input_progress::{InputProgress, skipped_json},
    restore_libraries,
    restore_metadata::RestoredMetadata,
    restore_once::{self, RESTORED_KEYSPACE},
    restore_settings,
    scan_parts::Scanner,
    sending::KeyResult,
};
use crate::{
    backup::{BackupError, BackupKey, BackupSection, BackupValue, Decoder, Head, Keys},
    client::{AnyValue, Applied, Client, ClientError, Element, ElementsType, Header},
    cmd::{
        Failure, Printer,
        output::{count, no_wildcard},
        positive_duration,
        progress::{Progress, Unit},
    },
    service::FUNCTIONS_KEYSPACE,
    state::{Field, LOST_REVISIONS, Score, ValueType, validate_keyspace_name},
    time::{Clock, SystemClock},
};

/// After skipping this many bytes of keys, the restore waits for all keys in flight. A key in
/// flight keeps its whole part of the backup in memory, and `Bulk` does not count the skipped keys
/// of that part.
const SKIPPED_BYTES: usize = 8 * 1024 * 1024;

/// Restore a backup into a running cluster.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The cluster may be empty or in use. A key that exists keeps its value, unless --replace is given.
Keys that are not in the backup always stay: a keyspace that would evict keys gets no further ones,
unless --evict is given. The other keyspaces are restored, and the exit code is 1. A key that the
cluster refuses is named and skipped; the exit code is then 3. Keys that have expired since the
backup are not restored.

Missing keyspaces are created with their settings, and existing ones keep theirs. An empty cluster
also takes the total max memory, and the backup's eviction policy in place of volatile. Otherwise an
empty keyspace default takes that policy, unless it evicts more keys. Each setting that still
differs is reported. The cluster's revision is raised above that of the backup's cluster.
LARDER_KEYSPACE has no effect.

A missing keyspace goes to the shard that it had. If that shard does not exist or has too little
free memory, the keyspace goes to another one. A keyspace that was spread is spread again, if it
is missing or empty.

The command is safe to interrupt and repeat. It keeps its progress in FILE.larder-progress and
continues from there.

Examples:
  larder restore monday.backup
  larder restore monday.backup --keyspace sessions --replace
  larder restore monday.backup --keyspace default=old --prefix user:
  larder restore /backups --newest --once
  gpg --decrypt monday.backup.gpg | larder restore -")]
pub struct RestoreArgs {
    /// The file, or `-` for standard input (which cannot be resumed).
    pub file: PathBuf,
    /// Restore only this keyspace; A=B restores the keys of A into B. May be repeated.
    #[arg(long, value_name = "NAME[=NAME]", value_delimiter = ',')]
    pub keyspace: Vec<Selected>,
    /// Restore only keys with this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// Replace the values of keys that exist.
    #[arg(long)]
    pub replace: bool,
    /// Let full keyspaces evict keys.
    #[arg(long)]
    pub evict: bool,
    /// Leave the cluster's revision as it is, even if it is below the backup's.
    #[arg(long)]
    pub lower_revision: bool,
    /// Take the newest intact backup with keys in the directory FILE.
    #[arg(long)]
    pub newest: bool,
    /// Do nothing if a restore with this flag has completed in this cluster. The cluster records
    /// that as the empty keyspace larder-restored.
    #[arg(long, conflicts_with = "prefix")]
    pub once: bool,
    /// Start at the first key and ignore earlier progress.
    #[arg(long)]
    pub restart: bool,
    /// How long to retry if the cluster does not accept a request.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = positive_duration)]
    pub patience: Duration,
}

/// A keyspace of the backup, and where its keys go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selected {
    /// Its name in the backup.
    pub from: String,
    /// The name of the keyspace to write to.
    pub to: String,
}

impl FromStr for Selected {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (from, to) = text.split_once('=').unwrap_or((text, text));
        for name in [from, to] {
            validate_keyspace_name(name).map_err(|error| error.to_string())?;
        }
        Ok(Self { from: from.to_owned(), to: to.to_owned() })
    }
}

/// Runs `restore`.
pub(crate) async fn run(
    scanner: &Scanner,
    printer: Printer,
    mut args: RestoreArgs,
) -> Result<(), Failure> {
    let client = &scanner.client;
    if let Some(hint) = no_wildcard(args.prefix.as_bytes()) {
        printer.note(&hint);
    }
    if args.once && restore_once::is_done(client).await? {
        printer.warn(&format!(
            "nothing was restored, because the cluster has been restored already; larder keyspace \
             drop {RESTORED_KEYSPACE} allows another restore"
        ));
        return Ok(());
    }
    if args.newest {
        args.file = backup_list::newest(printer, &args.file)?;
        printer.note(&format!("restoring {}", args.file.display()));
    }
    verify(printer, &args)?;
    let mut source = Source::open(&args.file)?;
    let head = source.head()?;
    super::backup::warn_of_gaps(printer, &head);
    let targets = targets(&head, &args.keyspace)?;
    if !args.lower_revision {
        raise_revision(client, &head).await?;
    }
    let cluster_id = cluster_identity(client).await?;
    let now_ms = cluster_date_ms(client).await?.max(head.date_ms);
    let now = (Instant::now(), now_ms);
    restore_settings::apply(client, printer, &head, &targets, args.keyspace.is_empty()).await?;
    let mut checkpoint = source.file().map(|file| {
        // Progress with other options says nothing about this run.
        let options = (&args.keyspace, &args.prefix, args.replace);
        Checkpoint::new(
            &args.file,
            file.clone(),
            format!("{cluster_id}, restored with {options:?}"),
        )
    });
    let resumed = match &mut checkpoint {
        Some(checkpoint) if !args.restart => checkpoint.resume(client, printer).await?,
        _ => None,
    };
    if let Some(position) = resumed {
        printer.note(&format!("continuing after {}", count(position.offset, "byte")));
    }
    let start = resumed.unwrap_or_default();
    let options =
        BulkOptions { replace: args.replace, evict: args.evict, ..BulkOptions::new(args.patience) };
    let mut restore = Restore {
        args: &args,
        libraries: client.with_timeout(args.patience).keyspace(FUNCTIONS_KEYSPACE),
        targets,
        now,
        bulk: Bulk::new(scanner, options),
        metadata: RestoredMetadata::new(client, &head),
        expired: 0,
        skipped_bytes: 0,
        progress: InputProgress::new(printer, checkpoint, start),
    };
    restore.bulk.mark(start);
    let written = restore.write_all(&mut source, start).await;
    let (counts, full) = (restore.counts(), restore.bulk.full().clone());
    restore.progress.end(&mut restore.bulk, written.is_ok() && full.is_empty());
    client.set_restored_metadata(0);
    written?;
    let advice = restore.progress.advice();
    let summary = Summary { counts, refused: restore.progress.into_refused(), full };
    summary.print(printer, client.keyspaces().await?.header.revision)?;
    // Another run would not help the refused keys, and would revive deleted ones.
    if args.once && summary.full.is_empty() {
        restore_once::record(client).await?;
    }
    summary.conclude(advice)
}

/// Raises the revision of the cluster above those that clients of the lost cluster may remember.
async fn raise_revision(client: &Client, head: &Head) -> Result<(), Failure> {
    let Header { cluster_id, revision, .. } = client.keyspaces().await?.header;
    let least = head.revision.saturating_add(LOST_REVISIONS);
    // The header has the revision of one shard, and the others may be below it.
    if cluster_id == head.cluster_id || (revision >= least && !client.has_several_shards().await?) {
        return Ok(());
    }
    client.raise_revision(least).await.map(drop).map_err(|cause| {
        let message = format!(
            "nothing was restored, because the cluster's revision cannot be raised above that of \
             the backup's cluster: {cause}. If no client remembers revisions, versions or lock \
             tokens of that cluster, add --lower-revision"
        );
        Failure::Stopped { cause, message }
    })
}

/// Reads a whole file, so that nothing is changed if it is damaged.
fn verify(printer: Printer, args: &RestoreArgs) -> Result<(), Failure> {
    let mut source = Source::open(&args.file)?;
    let Some(length) = source.file().map(FileIdentity::length) else {
        return Ok(());
    };
    let mut progress = Progress::new(printer, Unit::Bytes, Some(length), 0);
    while source.next()?.is_some() {
        progress.set(source.at(), "verified");
    }
    Ok(())
}

/// The destination of each keyspace, in the order of the backup's head; `None` if it is not
/// restored.
fn targets(head: &Head, selected: &[Selected]) -> Result<Vec<Option<Arc<str>>>, Failure> {
    let names: Vec<&str> = head.keyspaces.iter().map(|keyspace| &*keyspace.name).collect();
    if let Some(missing) = selected.iter().find(|one| !names.contains(&&*one.from)) {
        return Err(Failure::Usage(format!(
            "the backup has no keyspace {:?}; it has: {}",
            missing.from,
            names.join(", ")
        )));
    }
    let target = |name: &&str| match selected.iter().find(|one| one.from == **name) {
        Some(one) => Some(one.to.as_str().into()),
        None if selected.is_empty() && *name != RESTORED_KEYSPACE => Some((*name).into()),
        None => None,
    };
    Ok(names.iter().map(target).collect())
}

/// The date by the cluster's clocks, in milliseconds since 1970. It comes from the head of a backup
/// without keys. This host's clock counts only if the token is not an administrator's.
async fn cluster_date_ms(client: &Client) -> Result<i64, Failure> {
    let mut backup = match client.backup(true).await {
        Err(ClientError::Refused(refusal)) if refusal.code == Code::PermissionDenied => {
            return Ok(SystemClock::new().wall().0);
        }
        backup => backup?,
    };
    let mut decoder = Decoder::default();
    while let Some(bytes) = backup.next().await? {
        decoder.push(&bytes);
    }
    match decoder.next_part() {
        Ok(Some(BackupSection::Head(head))) => Ok(head.date_ms),
        _ => Ok(SystemClock::new().wall().0),
    }
}

/// A restore that is writing keys.
struct Restore<'a> {
    args: &'a RestoreArgs,
    /// The client for the keyspace of the function libraries.
    libraries: Client,
    /// The destination of each keyspace of the backup; `None` if it is not restored.
    targets: Vec<Option<Arc<str>>>,
    /// An instant, and the cluster's date at that instant in milliseconds since 1970. The pair
    /// converts the backup's expiry dates to instants.
    now: (Instant, i64),
    bulk: Bulk,
    metadata: RestoredMetadata,
    /// Keys that had expired before they were sent.
    expired: u64,
    /// See [`SKIPPED_BYTES`].
    skipped_bytes: usize,
    progress: InputProgress,
}

impl Restore<'_> {
    /// Writes all keys after a position.
    async fn write_all(&mut self, source: &mut Source, start: Position) -> Result<(), Failure> {
        let mut parts = 0;
        let ended = loop {
            let keys = match source.next() {
                Ok(Some(BackupSection::Keys(keys))) => keys,
                Ok(Some(BackupSection::Head(_))) => continue,
                // What came before a damaged part is intact.
                end => break end.map(drop),
            };
            parts += 1;
            // For a backup, `lines` counts parts. An earlier run has written those up to `start`.
            let is_written = parts <= start.lines;
            self.write_part(source, keys, is_written).await?;
            if !is_written {
                let read = Position { lines: parts, offset: source.at() };
                self.progress.advance(&mut self.bulk, read);
            }
        };
        self.bulk.close().await.map_err(|error| self.stopped(error))?;
        ended
    }

    /// Writes the selected, unexpired keys of one part of the backup. If it `is_written`, only
    /// counts its stream metadata.
    async fn write_part(
        &mut self,
        source: &Source,
        keys: Keys,
        is_written: bool,
    ) -> Result<(), Failure> {
        let Some(target) = self.targets.get(keys.keyspace).cloned() else {
            let why = "a part belongs to an unknown keyspace";
            return Err(source.broken(&BackupError::Damaged { at: source.at(), why }));
        };
        let Some(target) = target else { return Ok(()) };
        let unpacked = keys.read().map_err(|error| source.broken(&error))?;
        let keyspace = keys.keyspace;
        drop(keys);
        for key in unpacked {
            let continues = matches!(key.value, BackupValue::Elements { continues: true, .. });
            let is_selected = key.key.starts_with(self.args.prefix.as_bytes());
            if is_selected {
                let counted = self.metadata.count(keyspace, &key, &mut self.bulk).await;
                counted.map_err(|error| self.stopped(error))?;
            }
            if is_written {
                continue;
            }
            let bytes = length(&key);
            match is_selected.then(|| self.convert_key(key)).flatten() {
                Some(key) => {
                    let written = self.write_key(&target, key, continues).await;
                    written.map_err(|error| self.stopped(error))?;
                }
                None => {
                    self.expired += u64::from(is_selected && !continues);
                    self.skipped_bytes += bytes;
                }
            }
        }
        if self.skipped_bytes > SKIPPED_BYTES {
            self.skipped_bytes = 0;
            self.bulk.settle().await.map_err(|error| self.stopped(error))?;
        }
        Ok(())
    }

    async fn write_key(
        &mut self,
        target: &Arc<str>,
        key: BulkKey,
        continues: bool,
    ) -> Result<(), ClientError> {
        let (AnyValue::String(saved), FUNCTIONS_KEYSPACE) = (&key.value, &**target) else {
            return self.bulk.write(target, key, continues).await;
        };
        let outcome =
            restore_libraries::restore(&self.libraries, &key.key, saved, self.args.replace).await?;
        self.bulk.count(target, KeyResult { size: size(&key.value), key: key.key, outcome }).await
    }

    /// The key as it is to be written; `None` if it has expired since the backup.
    fn convert_key(&self, BackupKey { key, value, expires }: BackupKey) -> Option<BulkKey> {
        let (now, now_ms) = self.now;
        let expiry = match expires {
            None => Expiry::Never,
            Some(at) => {
                let left = u64::try_from(at.0 - now_ms).ok().filter(|left| *left > 0)?;
                // Beyond the range of the clock, no key expires.
                now.checked_add(Duration::from_millis(left)).map_or(Expiry::Never, Expiry::At)
            }
        };
        let date_ms = now_ms.saturating_add(i64::try_from(now.elapsed().as_millis()).unwrap_or(0));
        let value = match value {
            BackupValue::String(value) => AnyValue::String(value),
            BackupValue::Hash(hash) => AnyValue::Hash(hash),
            BackupValue::Elements { value_type, elements, .. } => {
                let kind = match value_type {
                    ValueType::SortedSet => ElementsType::SortedSet,
                    ValueType::List => ElementsType::List,
                    ValueType::LargeHash => ElementsType::Hash,
                    ValueType::Stream => ElementsType::Stream,
                    _ => ElementsType::Set,
                };
                let element = |(value, score): (Bytes, Score)| match kind {
                    ElementsType::Hash => field(&value, date_ms),
                    _ => Element::scored(value, score.value()),
                };
                AnyValue::Elements(kind, elements.into_iter().map(element).collect())
            }
        };
        Some(BulkKey { key, value, expiry })
    }

    fn counts(&self) -> BulkCounts {
        let counts = self.bulk.counts();
        BulkCounts { expired: counts.expired + self.expired, ..counts }
    }

    fn stopped(&self, cause: ClientError) -> Failure {
        let (restored, advice) = (count(self.counts().written, "key"), self.progress.advice());
        let message = format!("stopped after {restored} were restored: {cause}; {advice}");
        Failure::Stopped { cause, message }
    }
}

/// The bytes of a key and its value in the backup, without compression.
fn length(BackupKey { key, value, .. }: &BackupKey) -> usize {
    key.len()
        + match value {
            BackupValue::String(value) => value.len(),
            BackupValue::Hash(hash) => {
                hash.iter().map(|(name, value)| name.len() + value.len()).sum()
            }
            BackupValue::Elements { elements, .. } => {
                elements.iter().map(|(element, _)| element.len()).sum()
            }
        }
}

/// Converts a hash field of the backup. Its expiry date becomes a TTL from `date_ms` on, which is
/// stored as the element's score.
fn field(element: &Bytes, date_ms: i64) -> Element {
    let Some((field, expires)) = Field::of_element(element) else { return Element::new("") };
    // 0 means no TTL, so a field that has expired since the backup gets 1 ms.
    let ttl_ms = expires.map_or(0, |at| at.0.saturating_sub(date_ms).max(1));
    let (name, value) = (element.slice_ref(field.name), element.slice_ref(field.value));
    Element { score: ttl_ms as f64, ..Element::field(name, value) }
}

/// What has become of the keys of a backup that was read to its end.
struct Summary {
    counts: BulkCounts,
    refused: Vec<RefusedKey>,
    full: BTreeMap<Arc<str>, FullKeyspace>,
}

impl Summary {
    fn print(&self, printer: Printer, revision: u64) -> Result<(), Failure> {
        let BulkCounts { written, kept, expired } = self.counts;
        if printer.is_json() {
            let full = self.full.iter().map(
                |(keyspace, full)| json!({ "keyspace": &**keyspace, "unwritten": full.unwritten }),
            );
            return printer.json(&json!({
                "restored": written,
                "kept": kept,
                "expired": expired,
                "skipped": skipped_json(&self.refused),
                "full": full.collect::<Vec<_>>(),
                "revision": revision,
            }));
        }
        let mut text = format!("restored {}", count(written, "key"));
        if kept > 0 {
            let values = if kept == 1 { "its value" } else { "their values" };
            text.push_str(&format!("; {} existed and kept {values}", count(kept, "key")));
        }
        if expired > 0 {
            text.push_str(&format!("; {} expired since the backup", count(expired, "key")));
        }
        if !self.refused.is_empty() {
            text.push_str(&format!("; {} skipped", count(self.refused.len() as u64, "key")));
        }
        for (keyspace, full) in &self.full {
            let keys = count(full.unwritten, "key");
            text.push_str(&format!("; {keys} left out of the full keyspace {keyspace}"));
        }
        printer.note(&text);
        Ok(())
    }

    /// Fails unless the cluster has all keys.
    fn conclude(self, advice: &str) -> Result<(), Failure> {
        if let Some(FullKeyspace { cause, .. }) = self.full.into_values().next() {
            let message = format!("the restore is not complete: {cause}; then {advice}");
            return Err(Failure::Stopped { cause, message });
        }
        if self.refused.is_empty() {
            return Ok(());
        }
        let keys = count(self.refused.len() as u64, "key");
        let message =
            format!("the cluster has refused {keys} of the backup; the others are restored");
        let applied = if self.counts.written > 0 { Applied::Yes } else { Applied::No };
        Err(Failure::Unmet { message, applied })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::KeyspaceHead;

    fn head(names: &[&str]) -> Head {
        let keyspace = |name: &&str| KeyspaceHead { name: (*name).into(), ..Default::default() };
        Head { keyspaces: names.iter().map(keyspace).collect(), ..Head::default() }
    }

    #[test]
    fn keyspaces_are_selected_and_renamed() {
        let head = head(&["a", "b", "default"]);
        let chosen = |texts: &[&str]| {
            let selected: Vec<Selected> = texts.iter().map(|text| text.parse().unwrap()).collect();
            let targets = targets(&head, &selected).map_err(|error| error.to_string())?;
            Ok::<_, String>(
                targets
                    .iter()
                    .map(|one| one.as_deref().unwrap_or("").to_owned())
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(chosen(&[]).unwrap(), ["a", "b", "default"]);
        assert_eq!(chosen(&["b"]).unwrap(), ["", "b", ""]);
        assert_eq!(chosen(&["b=a", "default=old"]).unwrap(), ["", "a", "old"]);
        let why = chosen(&["c"]).unwrap_err();
        assert!(why.contains("\"c\"") && why.contains("a, b, default"), "{why}");
        assert!("a=".parse::<Selected>().is_err() && "a=B C".parse::<Selected>().is_err());
    }
}
