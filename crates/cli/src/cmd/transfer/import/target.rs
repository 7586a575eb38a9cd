//! Larder's side of an import: reads, writes and deletes keys in batches. It also remembers which
//! versions of keys are copies of the source's values, because `--follow` may delete those.
//!
//! A key is not read while a write to it is under way.

use std::{collections::HashSet, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::read::SourceValue;
use crate::{
    client::{
        AnyEntry, BatchOutcome, Client, ClientError, DeleteOptions, GetResult, Operation, Page,
        ScanOptions,
    },
    cmd::{
        Failure,
        transfer::{
            bulk::{Bulk, BulkCounts, BulkOptions, RefusedKey},
            bulk_key::BulkKey,
            scan_parts::{KeyPart, PartScan, Scanner},
            sending::shortest,
        },
    },
    state::ValueSize,
};

/// The most operations of a request.
const OPERATIONS: usize = 1000;
/// The most bytes of values that one request reads. A larger value is read alone.
const BYTES: usize = 1024 * 1024;
/// Requests in flight.
const IN_FLIGHT: usize = 4;
/// Pause before a request is sent again. The client itself has tried several times before.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The keyspace that the keys go to.
pub(super) struct Target {
    client: Client,
    scanner: Scanner,
    keyspace: Arc<str>,
    patience: Duration,
    bulk: Bulk,
    /// The counts of `bulk` at the last `take_counts`.
    counted: BulkCounts,
    /// The number of keys deleted since the last `take_counts`.
    deleted: u64,
    /// Keys whose delete found another version. `finish` returns them for a new comparison.
    undeleted: Vec<Bytes>,
    /// Hashes of the written keys, if [`Target::remember_keys`] has enabled them.
    written: Option<HashSet<u64>>,
    /// Hashes of key and version, for the values that were found equal to the source's.
    adopted: HashSet<u64>,
}

impl Target {
    pub(super) fn new(scanner: &Scanner, keyspace: &str, options: BulkOptions) -> Self {
        Self {
            client: scanner.client.keyspace(shortest(keyspace)),
            scanner: scanner.keyspace(keyspace),
            keyspace: keyspace.into(),
            patience: options.patience,
            bulk: Bulk::new(scanner, options),
            counted: BulkCounts::default(),
            deleted: 0,
            undeleted: Vec::new(),
            written: None,
            adopted: HashSet::new(),
        }
    }

    /// Reads one page of a scan.
    pub(super) async fn page(&self, options: &ScanOptions) -> Result<Page, Failure> {
        self.with_retries(async || self.client.scan_page(options, None).await).await
    }

    /// How many keys the keyspace has ever evicted.
    pub(super) async fn evictions(&self) -> Result<u64, Failure> {
        let all = self.with_retries(async || self.client.keyspaces().await).await?.keyspaces;
        Ok(all.iter().find(|one| one.name == *self.keyspace).map_or(0, |own| own.evictions))
    }

    /// Starts to keep the hashes of the written keys, if there are several shards. A version alone
    /// is ambiguous then: in a spread keyspace, another client's key on another shard may have the
    /// same version as a written key.
    pub(super) async fn remember_keys(&mut self) -> Result<(), Failure> {
        let are_several =
            self.with_retries(async || self.client.has_several_shards().await).await?;
        self.written = are_several.then(HashSet::new);
        Ok(())
    }

    /// Notes that this version of a key equals the source's, as after an earlier import.
    pub(super) fn adopt(&mut self, key: &[u8], version: u64) {
        if !self.has_written(key, version) {
            self.adopted.insert(xxh3_64_with_seed(key, version));
        }
    }

    /// Whether this version of a key is a copy of a value that the source has had.
    pub(super) fn is_copy(&self, key: &[u8], version: u64) -> bool {
        self.has_written(key, version) || self.adopted.contains(&xxh3_64_with_seed(key, version))
    }

    /// Whether this process has written this version of a key.
    fn has_written(&self, key: &[u8], version: u64) -> bool {
        self.bulk.has_written(version)
            && self.written.as_ref().is_none_or(|written| written.contains(&xxh3_64(key)))
    }

    /// Reads these keys from Larder, in order. The source's values only serve to estimate the size
    /// of each request, and to cut off a collection that is far larger. `with_field_ttls` reads
    /// each hash again, with the TTLs of its fields.
    pub(super) async fn read_entries(
        &mut self,
        keys: &[(Bytes, SourceValue)],
        with_field_ttls: bool,
    ) -> Result<Vec<Option<AnyEntry>>, Failure> {
        if keys.iter().any(|(key, _)| self.bulk.is_busy(key)) {
            self.bulk.settle().await.map_err(stopped)?;
        }
        let mut found = Vec::with_capacity(keys.len());
        let mut left = keys;
        while !left.is_empty() {
            let mut bytes = 0;
            let fits = |(_, found): &&(Bytes, SourceValue)| {
                bytes += found.bytes();
                bytes <= BYTES
            };
            let count = left.iter().take(OPERATIONS).take_while(fits).count().max(1);
            let (now, later) = left.split_at(count);
            left = later;
            let gets = || now.iter().map(|(key, _)| Operation::get(key.clone())).collect();
            let answer = self.with_retries(async || self.client.batch(gets()).await).await?;
            // The keys to read alone: a collection, or one that needs field TTLs, or one whose
            // value had no room in the reply.
            let mut alone = Vec::new();
            for (one @ (key, _), result) in now.iter().zip(answer.results) {
                match result {
                    Ok(BatchOutcome::Get(result)) if !with_field_ttls || !is_hash(&result) => {
                        found.push(AnyEntry::of(key.clone(), result));
                    }
                    _ => {
                        alone.push((found.len(), one));
                        found.push(None);
                    }
                }
            }
            let reads = alone.into_iter().map(async |(place, (key, value))| {
                let read = async || self.scanner.get_at_most(key, value.bytes() + BYTES).await;
                self.with_retries(read).await.map(|entry| (place, entry))
            });
            let entries = stream::iter(reads).buffered(IN_FLIGHT).try_collect::<Vec<_>>().await?;
            entries.into_iter().for_each(|(place, entry)| found[place] = entry);
        }
        Ok(found)
    }

    /// Writes keys. The answers may come later. Fails once the keyspace is full.
    pub(super) async fn write(&mut self, keys: Vec<BulkKey>) -> Result<(), Failure> {
        for key in keys {
            if let Some(written) = &mut self.written {
                written.insert(xxh3_64(&key.key));
            }
            self.bulk.write(&self.keyspace, key, false).await.map_err(stopped)?;
        }
        if self.bulk.full().is_empty() { Ok(()) } else { self.finish().await.map(drop) }
    }

    /// Writes the next part of a collection of this size. It appears with its last part.
    pub(super) async fn write_part(
        &mut self,
        part: BulkKey,
        size: ValueSize,
        continues: bool,
    ) -> Result<(), Failure> {
        self.bulk.announce(size);
        if !continues {
            return self.write(vec![part]).await;
        }
        self.bulk.write(&self.keyspace, part, true).await.map_err(stopped)
    }

    /// See [`Bulk::abandon`].
    pub(super) async fn abandon(&mut self) {
        self.bulk.abandon().await;
    }

    /// Begins to read a key in parts.
    pub(super) async fn parts_of(&mut self, key: &Bytes) -> Result<PartScan, Failure> {
        if self.bulk.is_busy(key) {
            self.bulk.settle().await.map_err(stopped)?;
        }
        Ok(self.scanner.parts_of(key))
    }

    pub(super) async fn next_part(&self, parts: &mut PartScan) -> Result<Option<KeyPart>, Failure> {
        self.with_retries(async || parts.next().await).await
    }

    /// Deletes these versions of keys that [`Target::read_entries`] has returned.
    pub(super) async fn delete(&mut self, keys: Vec<(Bytes, u64)>) -> Result<(), Failure> {
        for keys in keys.chunks(OPERATIONS) {
            let delete = |(key, version): &(Bytes, u64)| Operation::Delete {
                key: key.clone(),
                options: DeleteOptions { if_version: Some(*version), return_previous: false },
            };
            let deletes = || keys.iter().map(delete).collect();
            // If an answer is lost, the second attempt finds no such version.
            let attempt = async || {
                let mut gone = Vec::with_capacity(keys.len());
                for result in self.client.batch(deletes()).await?.results {
                    gone.push(match result {
                        Ok(_) => true,
                        Err(error) if error.is_condition_failed() => false,
                        Err(error) => return Err(error),
                    });
                }
                Ok(gone)
            };
            let gone = self.with_retries(attempt).await?;
            for ((key, _), is_gone) in keys.iter().zip(gone) {
                match is_gone {
                    true => self.deleted += 1,
                    false => self.undeleted.push(key.clone()),
                }
            }
        }
        Ok(())
    }

    /// Waits for all writes, and fails if the keyspace is full. Returns the keys whose delete found
    /// another version.
    pub(super) async fn finish(&mut self) -> Result<Vec<Bytes>, Failure> {
        self.bulk.settle().await.map_err(stopped)?;
        match self.bulk.full().get(&self.keyspace) {
            Some(full) => Err(stopped(full.cause.clone())),
            None => Ok(mem::take(&mut self.undeleted)),
        }
    }

    /// See [`Bulk::forget_room`].
    pub(super) fn forget_room(&mut self) {
        self.bulk.forget_room();
    }

    /// What happened to keys since the last call, and how many were deleted.
    pub(super) fn take_counts(&mut self) -> (BulkCounts, u64) {
        let now = self.bulk.counts();
        let before = mem::replace(&mut self.counted, now);
        let new = BulkCounts {
            written: now.written - before.written,
            kept: now.kept - before.kept,
            expired: now.expired - before.expired,
        };
        (new, mem::take(&mut self.deleted))
    }

    /// The keys that Larder has refused since the last call.
    pub(super) fn take_refused(&mut self) -> Vec<RefusedKey> {
        self.bulk.take_refused()
    }

    /// Retries an idempotent call for up to `patience`, while the cluster is unavailable or the
    /// outcome is unknown.
    async fn with_retries<T>(
        &self,
        mut call: impl AsyncFnMut() -> Result<T, ClientError>,
    ) -> Result<T, Failure> {
        let until = Instant::now() + self.patience;
        loop {
            match call().await {
                Err(error)
                    if (error.is_outcome_unknown() || error.is_unavailable())
                        && Instant::now() + RETRY_PAUSE < until =>
                {
                    sleep(RETRY_PAUSE).await;
                }
                result => return result.map_err(stopped),
            }
        }
    }
}

fn is_hash(answer: &GetResult) -> bool {
    answer.found.as_ref().is_some_and(|found| found.hash.is_some())
}

fn stopped(cause: ClientError) -> Failure {
    let message = format!(
        "stopped: {cause}. What was copied stays; run the same command again, which is safe"
    );
    Failure::Stopped { cause, message }
}
