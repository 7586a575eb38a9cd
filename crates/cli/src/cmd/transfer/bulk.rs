//! The writer of `restore`, `import` and `load`: many keys of all types, quickly.
//!
//! [`Bulk`] collects keys into batches and keeps several of them in flight. Each batch is applied
//! exactly once, so a lost answer neither writes a key a second time over a later write of another
//! client, nor counts it twice. A spread keyspace is an [exception](super::sending). A *large*
//! collection needs several requests, and is [gathered](super::gathering) under a temporary key.
//!
//! # Invariants
//! - Between two calls, the keys in flight take at most [`IN_FLIGHT_BYTES`] of memory.
//! - Two writes to the same key keep their order.
//! - Unless [`BulkOptions::evict`] is set, no key of the cluster is [evicted](super::room).
//! - Every key ends in [`Bulk::record`]. An invalid or oversized key stops no other key, and a full
//!   keyspace stops only its own keys.
//! - [`Bulk::position`] never passes a key that is not written.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::task::{JoinError, JoinSet};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    bulk_key::{BulkKey, Expiry, fitting, is_large, memory_bytes, size},
    checkpoint::{LastKeys, Position},
    gathering::Gathering,
    room::Room,
    scan_parts::Scanner,
    sending::{KeyOutcome, KeyResult, Sender},
    versions::Versions,
};
use crate::{
    client::{AnyValue, ClientError},
    state::ValueSize,
};

/// The most memory of all batches in flight. A larger value is sent alone.
const IN_FLIGHT_BYTES: usize = 8 * 1024 * 1024;
/// The most memory of a batch with several keys. That also bounds the elements of a request.
const BATCH_BYTES: usize = 1024 * 1024;
/// What a key takes in memory until it is answered, besides its name and its value.
const KEY_OVERHEAD_BYTES: usize = 256;

/// How to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BulkOptions {
    /// Replace the value of a key that exists. Otherwise it stays as it is.
    pub(crate) replace: bool,
    /// Delete a large collection before its replacement is written, if only one of them fits.
    pub(crate) deletes_first: bool,
    /// Let the keyspace evict other keys if it is full.
    pub(crate) evict: bool,
    /// How long to retry if the cluster does not accept a batch.
    pub(crate) patience: Duration,
    /// The most keys in a batch.
    pub(crate) batch_keys: usize,
    /// The most batches in flight.
    pub(crate) in_flight: usize,
}

impl BulkOptions {
    /// The options of a writer that destroys nothing.
    pub(crate) fn new(patience: Duration) -> Self {
        let (replace, deletes_first, evict) = (false, false, false);
        Self { replace, deletes_first, evict, patience, batch_keys: 512, in_flight: 8 }
    }
}

/// What happened to the keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BulkCounts {
    /// Written.
    pub(crate) written: u64,
    /// Not written, because the key existed.
    pub(crate) kept: u64,
    /// Not written, because the key had expired.
    pub(crate) expired: u64,
}

/// A key that the cluster refuses because of the key itself, such as for its size, and not because
/// the keyspace is full.
#[derive(Debug)]
pub(crate) struct RefusedKey {
    pub(crate) keyspace: Arc<str>,
    pub(crate) key: Bytes,
    pub(crate) cause: ClientError,
    /// The cause and what to do, for people.
    pub(crate) why: String,
}

/// A keyspace that takes no further keys.
#[derive(Debug, Clone)]
pub(crate) struct FullKeyspace {
    /// NO_ROOM, with what to do.
    pub(crate) cause: ClientError,
    /// The keys that did not fit, and those that came later.
    pub(crate) unwritten: u64,
}

/// The next batch, which is not sent yet. It has each key only once.
#[derive(Default)]
struct Batch {
    keys: Vec<BulkKey>,
    /// The index of each key in `keys`, by the key's hash.
    indexes: FxHashMap<u64, usize>,
    bytes: usize,
    /// The input position before the first key; `None` while the batch is empty.
    begin: Option<Position>,
}

/// A batch in flight.
struct Flight {
    /// The hashes of its keys. A collision only makes another key wait.
    hashes: Vec<u64>,
    bytes: usize,
    begin: Position,
}

/// The number of a batch, and the outcomes of its keys.
type Answer = Result<(u64, Vec<KeyResult>), ClientError>;

/// A collection whose further elements come with the next call of `write`.
enum PartialKey {
    /// The elements so far. They are buffered, because the whole may still fit into one request.
    Small(BulkKey),
    /// The elements so far have been passed on to the temporary key.
    Large(Box<Gathering>),
}

/// Writes keys, in batches.
pub(crate) struct Bulk {
    options: BulkOptions,
    /// The keyspace of all keys that are not answered. `sender` and `room` belong to it.
    keyspace: Arc<str>,
    sender: Sender,
    scanner: Scanner,
    /// Tracks the free memory of the keyspace, to avoid evictions.
    room: Room,
    batch: Batch,
    partial: Option<PartialKey>,
    /// See [`Bulk::announce`].
    announced: Option<ValueSize>,
    tasks: JoinSet<Answer>,
    /// The batches in flight, by their numbers.
    flights: BTreeMap<u64, Flight>,
    sent_batches: u64,
    /// The hashes of the keys of `flights`.
    keys_in_flight: FxHashSet<u64>,
    /// See [`Bulk::mark`].
    mark: Position,
    /// The position before the first key that was refused or did not fit.
    gap: Option<Position>,
    counts: BulkCounts,
    refused: Vec<RefusedKey>,
    full: BTreeMap<Arc<str>, FullKeyspace>,
    /// The versions of all written values.
    versions: Versions,
    last_keys: LastKeys,
}

impl Bulk {
    /// Prepares to write to the client's cluster.
    pub(crate) fn new(scanner: &Scanner, options: BulkOptions) -> Self {
        let (keyspace, sender) = (Arc::default(), Sender::new(&scanner.client, options.patience));
        Self {
            options,
            room: Room::new(&sender.plain, scanner, &keyspace, options.evict),
            keyspace,
            sender,
            scanner: scanner.clone(),
            announced: None,
            batch: Batch::default(),
            partial: None,
            tasks: JoinSet::new(),
            flights: BTreeMap::new(),
            sent_batches: 0,
            keys_in_flight: FxHashSet::default(),
            mark: Position::default(),
            gap: None,
            counts: BulkCounts::default(),
            refused: Vec::new(),
            full: BTreeMap::new(),
            versions: Versions::default(),
            last_keys: LastKeys::new(),
        }
    }

    /// Writes a key to a keyspace, which must exist. Returns as soon as there is memory for the
    /// next one, and the answer may come later. Keys of the same keyspace should follow each other.
    /// If the key `continues`, the next call must bring further elements of it. The last one
    /// decides when the key expires.
    ///
    /// # Errors
    /// The first error that is not due to a key or a full keyspace. Do not write on after it.
    pub(crate) async fn write(
        &mut self,
        keyspace: &Arc<str>,
        mut key: BulkKey,
        continues: bool,
    ) -> Result<(), ClientError> {
        self.enter(keyspace).await?;
        let whole = self.announced.take();
        key.value = match (self.partial.take(), key.value) {
            (Some(PartialKey::Large(gathering)), value) => {
                return self.gather(gathering, value, key.expiry, continues).await;
            }
            (
                Some(PartialKey::Small(BulkKey { value: AnyValue::Elements(_, mut all), .. })),
                AnyValue::Elements(kind, further),
            ) => {
                all.extend(further);
                AnyValue::Elements(kind, all)
            }
            (_, value) => fitting(value),
        };
        let is_large = is_large(&key.value, continues);
        if is_large {
            self.settle().await?;
        }
        if let Some(full) = self.full.get_mut(keyspace) {
            full.unwritten += u64::from(!continues);
        } else if is_large {
            let sender = self.sender.clone();
            let gathering =
                Gathering::begin(sender, &mut self.room, &key, whole, self.options).await?;
            self.gather(Box::new(gathering), key.value, key.expiry, continues).await?;
        } else if continues {
            self.partial = Some(PartialKey::Small(key));
        } else {
            self.add(key).await?;
        }
        Ok(())
    }

    /// Notes the size of the whole collection, of which the next call of `write` brings a part.
    pub(crate) fn announce(&mut self, size: ValueSize) {
        self.announced = Some(size);
    }

    /// Forgets the parts of a key whose last part has not come.
    pub(crate) async fn abandon(&mut self) {
        if let Some(PartialKey::Large(gathering)) = self.partial.take() {
            gathering.abandon().await;
            self.room.forget();
        }
    }

    /// Counts a key that the caller has written itself.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(super) async fn count(
        &mut self,
        keyspace: &Arc<str>,
        result: KeyResult,
    ) -> Result<(), ClientError> {
        self.enter(keyspace).await?;
        self.record(result, self.mark).await
    }

    /// Makes this keyspace the present one.
    async fn enter(&mut self, keyspace: &Arc<str>) -> Result<(), ClientError> {
        if self.keyspace != *keyspace {
            self.settle().await?;
            self.sender = self.sender.keyspace(keyspace);
            self.room = Room::new(&self.sender.plain, &self.scanner, keyspace, self.options.evict);
            self.keyspace = Arc::clone(keyspace);
        }
        Ok(())
    }

    /// Sends everything and waits for all answers.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(crate) async fn settle(&mut self) -> Result<(), ClientError> {
        self.send().await?;
        self.await_answers().await
    }

    /// Waits for the answers to the batches in flight, and sends nothing.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(super) async fn await_answers(&mut self) -> Result<(), ClientError> {
        self.wait_until(|bulk| bulk.flights.is_empty()).await
    }

    /// Sends everything, waits for all answers, and closes the session, which would otherwise take
    /// memory until it ages out.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(crate) async fn close(&mut self) -> Result<(), ClientError> {
        self.settle().await?;
        // All keys are done, whether that succeeds or not.
        let _ = self.sender.once.close_session().await;
        Ok(())
    }

    /// Notes that all keys before this position of the input were given to [`Self::write`].
    pub(crate) fn mark(&mut self, position: Position) {
        // No run can begin in the middle of a key.
        if self.partial.is_none() {
            self.mark = position;
        }
    }

    /// The last mark before which all keys are done. After an error or a crash, the next run may
    /// begin there. It stays before a refused key, so that such a run reports the key again.
    pub(crate) fn position(&self) -> Position {
        let oldest = self.flights.values().next().map(|flight| flight.begin);
        [self.gap, oldest, self.batch.begin].into_iter().flatten().fold(self.mark, Ord::min)
    }

    /// For each keyspace, the last written key. If none was written, a key that kept its value.
    pub(crate) fn last_keys(&self) -> &LastKeys {
        &self.last_keys
    }

    /// What has happened to the keys so far.
    pub(crate) fn counts(&self) -> BulkCounts {
        self.counts
    }

    /// The keys that were refused since the last call.
    pub(crate) fn take_refused(&mut self) -> Vec<RefusedKey> {
        mem::take(&mut self.refused)
    }

    /// The keyspaces that are full, by name.
    pub(crate) fn full(&self) -> &BTreeMap<Arc<str>, FullKeyspace> {
        &self.full
    }

    /// Notes that another writer may have used the free memory of the keyspace.
    pub(crate) fn forget_room(&mut self) {
        self.room.forget();
    }

    /// Whether a write to this key may be under way.
    pub(crate) fn is_busy(&self, key: &[u8]) -> bool {
        let hash = xxh3_64(key);
        self.keys_in_flight.contains(&hash) || self.batch.indexes.contains_key(&hash)
    }

    /// Whether the value with this version is one of those that were written.
    pub(crate) fn has_written(&self, version: u64) -> bool {
        self.versions.contains(version)
    }

    /// Adds a key to the batch.
    async fn add(&mut self, key: BulkKey) -> Result<(), ClientError> {
        let bytes = KEY_OVERHEAD_BYTES + key.key.len() + memory_bytes(&key.value);
        let (hash, Batch { keys, indexes, .. }) = (xxh3_64(&key.key), &self.batch);
        let collides = indexes.get(&hash).is_some_and(|index| keys[*index].key != key.key);
        if collides || self.batch.bytes + bytes > BATCH_BYTES {
            self.send().await?;
        }
        let batch = &mut self.batch;
        batch.begin.get_or_insert(self.mark);
        batch.bytes += bytes;
        match batch.indexes.get(&hash) {
            Some(index) if self.options.replace => batch.keys[*index] = key,
            Some(_) => self.counts.kept += 1,
            None => {
                batch.indexes.insert(hash, batch.keys.len());
                batch.keys.push(key);
            }
        }
        if batch.keys.len() >= self.options.batch_keys || batch.bytes >= BATCH_BYTES {
            self.send().await?;
        }
        Ok(())
    }

    /// Writes the next elements of a large collection.
    async fn gather(
        &mut self,
        mut gathering: Box<Gathering>,
        value: AnyValue,
        expiry: Expiry,
        continues: bool,
    ) -> Result<(), ClientError> {
        let AnyValue::Elements(_, elements) = value else {
            return Err(ClientError::Invalid("a collection continues with another type".into()));
        };
        if continues {
            gathering.add(&mut self.room, elements).await?;
            self.partial = Some(PartialKey::Large(gathering));
            return Ok(());
        }
        let result = gathering.finish(&mut self.room, elements, expiry).await?;
        self.record(result, self.mark).await
    }

    /// Sends the current batch, without the keys for which the keyspace has no memory.
    async fn send(&mut self) -> Result<(), ClientError> {
        let Some(begin) = self.batch.begin else { return Ok(()) };
        self.wait_until(Self::may_send).await?;
        if !self.room.spend_allowance(&self.batch.keys) {
            // The keys may not fit. The cluster's usage is exact only while no write is in flight.
            self.await_answers().await?;
            let fits = self.room.admit(&self.batch.keys, self.options.replace).await?;
            for (key, fits) in mem::take(&mut self.batch.keys).into_iter().zip(fits) {
                if fits {
                    self.batch.keys.push(key);
                    continue;
                }
                let outcome = KeyOutcome::Refused(self.room.no_room(&key.key));
                let result = KeyResult { size: size(&key.value), key: key.key, outcome };
                self.record(result, begin).await?;
            }
        }
        let Batch { keys, mut indexes, bytes, .. } = mem::take(&mut self.batch);
        let hashes: Vec<_> = indexes.drain().map(|(hash, _)| hash).collect();
        self.keys_in_flight.extend(&hashes);
        self.batch = Batch { keys: Vec::with_capacity(keys.len()), indexes, ..Batch::default() };
        let (number, sender, replace) =
            (self.sent_batches, self.sender.clone(), self.options.replace);
        self.sent_batches += 1;
        self.flights.insert(number, Flight { hashes, bytes, begin });
        self.tasks.spawn(async move { Ok((number, sender.store(keys, replace).await?)) });
        self.wait_until(|bulk| bulk.bytes_in_flight() <= IN_FLIGHT_BYTES).await
    }

    /// Whether the limits allow another batch, and no batch in flight writes one of its keys.
    fn may_send(&self) -> bool {
        self.flights.len() < self.options.in_flight
            && self.bytes_in_flight() + self.batch.bytes <= IN_FLIGHT_BYTES
            && !self.batch.indexes.keys().any(|hash| self.keys_in_flight.contains(hash))
    }

    fn bytes_in_flight(&self) -> usize {
        self.flights.values().map(|flight| flight.bytes).sum()
    }

    /// Waits for answers until a condition holds, or no batch is in flight.
    async fn wait_until(&mut self, condition: fn(&Self) -> bool) -> Result<(), ClientError> {
        loop {
            let answer = match condition(self) {
                true => self.tasks.try_join_next(),
                false => self.tasks.join_next().await,
            };
            let Some(answer) = answer else { return Ok(()) };
            self.finish(answer).await?;
        }
    }

    /// Records the outcomes of an answered batch, and ends its flight.
    async fn finish(&mut self, answer: Result<Answer, JoinError>) -> Result<(), ClientError> {
        let (number, results) = answer.map_err(|error| {
            ClientError::OutcomeUnknown(format!("a request was aborted: {error}"))
        })??;
        let begin = self.flights[&number].begin;
        for result in results {
            self.record(result, begin).await?;
        }
        for hash in self.flights.remove(&number).into_iter().flat_map(|flight| flight.hashes) {
            self.keys_in_flight.remove(&hash);
        }
        Ok(())
    }

    /// Counts the outcome of a key. `begin` is an input position before that key.
    async fn record(&mut self, result: KeyResult, begin: Position) -> Result<(), ClientError> {
        let KeyResult { key, size, outcome } = result;
        match outcome {
            KeyOutcome::Written(version) => {
                self.counts.written += 1;
                self.versions.insert(version);
                match self.last_keys.get_mut(&*self.keyspace) {
                    Some(last) => key[..].clone_into(last),
                    None => drop(self.last_keys.insert(self.keyspace.to_string(), key.to_vec())),
                }
            }
            KeyOutcome::Kept => {
                self.counts.kept += 1;
                // Only if there is no other, because clients may write this key again.
                self.last_keys.entry(self.keyspace.to_string()).or_insert_with(|| key.to_vec());
            }
            KeyOutcome::Expired => self.counts.expired += 1,
            KeyOutcome::Refused(error) => {
                self.gap = Some(self.gap.map_or(begin, |gap| gap.min(begin)));
                // `Some` if the key itself is at fault, and `None` if the keyspace is full.
                let own_cause = match error.is_no_room() {
                    true => self.room.why_too_large(&key, size).await?,
                    false => Some(error.to_string()),
                };
                let keyspace = Arc::clone(&self.keyspace);
                if let Some(why) = own_cause {
                    // The name may share its buffer with a large value.
                    let key = Bytes::copy_from_slice(&key);
                    self.refused.push(RefusedKey { keyspace, key, cause: error, why });
                } else {
                    let full = || FullKeyspace { cause: self.room.no_room(&key), unwritten: 0 };
                    self.full.entry(keyspace).or_insert_with(full).unwritten += 1;
                }
            }
        }
        Ok(())
    }
}
