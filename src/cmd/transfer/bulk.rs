//! Writes many keys of all types quickly: what `restore` and `import` share.
//!
//! [`Bulk`] collects keys into batches and keeps several of them in flight. Each batch is applied
//! exactly once, so a lost answer neither writes a key a second time over a later write of another
//! client, nor counts it twice. A spread keyspace is an [exception](super::sending). Writing waits
//! while too many batches are unanswered, so the memory for them is bounded.
//!
//! Two writes to the same key keep their order. A key that the cluster refuses for its own sake
//! does not stop the others: see [`Bulk::take_refused`].
//!
//! Unless [`BulkOptions::evict`] is set, no key of the cluster is evicted to make room: writing
//! ends with an error (NO_ROOM) before that. Clients that fill the same keyspace meanwhile may
//! still cause evictions.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::{
    task::{JoinError, JoinSet},
    time::Instant,
};
use tonic::Code;
use xxhash_rust::xxh3::xxh3_64;

use super::{gathering::Gathering, long_ttl, sending::Sender, versions::Versions};
use crate::{
    client::{
        AnyEntry, AnyValue, Applied, BatchOutcome, Client, ClientError, Condition, Consistency,
        Element, ElementsType, Hash, Operation, PlacedKeyspace, Refusal, SetOptions, Ttl,
    },
    cmd::databases::find_keyspace,
    state::{
        ENTRY_OVERHEAD_BYTES, Fields, LARGEST_ELEMENT_BYTES, LARGEST_VALUE_BYTES, Longest,
        MAX_HASH_FIELDS, MAX_VALUE_BYTES, PartitionSet, partition, validate_key, validate_value,
    },
};

/// Send a batch at this size. Even with the longest value added, it stays below the limit.
const BATCH_BYTES: usize = 1024 * 1024;
/// Send a batch at this number of keys.
const BATCH_KEYS: usize = 512;
/// Send a batch at this number of keys and fields of hashes. A request has at most 65,536 of them.
const BATCH_PARTS: usize = 32 * 1024;
/// Keys that are read at once, if a keyspace is nearly full.
const READS_IN_FLIGHT: usize = 64;
/// The most bytes that a node stores for the lengths of a field's name and value.
const FIELD_OVERHEAD_BYTES: usize = 6;

/// What an element takes in memory besides its bytes.
pub(crate) const ELEMENT_OVERHEAD_BYTES: usize = 80;
/// The most elements in a request.
const MAX_ELEMENTS: usize = 32 * 1024;
/// The most bytes of them, with [`ELEMENT_OVERHEAD_BYTES`] each.
const MAX_ELEMENTS_BYTES: usize = 3 * 1024 * 1024;

/// Bytes of a value as a node stores it, or a few more.
pub(crate) fn payload(value: &AnyValue) -> usize {
    match value {
        AnyValue::String(value) => value.len(),
        AnyValue::Hash(hash) => payload_of(hash),
        AnyValue::Elements(_, elements) => {
            let bytes = |one: &Element| one.name.len() + one.value.len() + ELEMENT_OVERHEAD_BYTES;
            elements.iter().map(bytes).sum()
        }
    }
}

/// The longest string or element of a value.
pub(crate) fn longest(value: &AnyValue) -> Longest {
    let element = match value {
        AnyValue::String(value) => return Longest::value(value.len()),
        AnyValue::Hash(hash) => hash.iter().map(|(name, value)| name.len() + value.len()).max(),
        AnyValue::Elements(_, all) => all.iter().map(|one| one.name.len() + one.value.len()).max(),
    };
    Longest::element(element.unwrap_or(0))
}

fn payload_of(hash: &Hash) -> usize {
    hash.iter().map(|(name, value)| name.len() + value.len() + FIELD_OVERHEAD_BYTES).sum()
}

/// Parts of a request that a value takes.
pub(crate) fn parts(value: &AnyValue) -> usize {
    match value {
        AnyValue::String(_) => 1,
        AnyValue::Hash(hash) => 1 + hash.len(),
        AnyValue::Elements(_, elements) => 1 + elements.len(),
    }
}

/// A key to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BulkKey {
    /// The key.
    pub(crate) key: Bytes,
    /// Its value.
    pub(crate) value: AnyValue,
    /// When it expires; `None` if never. A key that expires before it is sent is not written,
    /// unless it replaces another value.
    pub(crate) expires: Option<Instant>,
}

impl BulkKey {
    /// Checks the limits of keys and values.
    ///
    /// # Errors
    /// What is too long, with the limit.
    pub(crate) fn check(&self) -> Result<(), String> {
        validate_key(&self.key).map_err(|error| error.to_string())?;
        match &self.value {
            AnyValue::String(value) => validate_value(value).map_err(|error| error.to_string()),
            AnyValue::Hash(hash) => {
                check_parts("field", hash.iter().map(|(name, value)| name.len() + value.len()))
            }
            AnyValue::Elements(_, all) => {
                check_parts("element", all.iter().map(|one| one.name.len() + one.value.len()))
            }
        }
    }

    fn payload(&self) -> usize {
        payload(&self.value)
    }

    /// What the key counts towards the cap of its keyspace.
    fn counted(&self) -> u64 {
        (self.key.len() + self.payload()) as u64 + ENTRY_OVERHEAD_BYTES
    }
}

/// Checks the fields or the elements of a value by their lengths.
fn check_parts(what: &str, lengths: impl Iterator<Item = usize>) -> Result<(), String> {
    match lengths.max() {
        None => Err(format!("the key has no {what}; give it one, or leave it out")),
        Some(..=LARGEST_ELEMENT_BYTES) => Ok(()),
        Some(bytes) => {
            Err(format!("one {what} has {bytes} bytes; the limit is {LARGEST_VALUE_BYTES}"))
        }
    }
}

/// The same value. A hash that does not fit into one value becomes elements.
pub(crate) fn fitting(value: AnyValue) -> AnyValue {
    match value {
        AnyValue::Hash(hash)
            if hash.len() > MAX_HASH_FIELDS
                || payload_of(&hash) > MAX_VALUE_BYTES && packed_bytes(&hash) > MAX_VALUE_BYTES =>
        {
            let field = |(name, value)| Element::field(name, value);
            AnyValue::Elements(ElementsType::Hash, hash.into_iter().map(field).collect())
        }
        value => value,
    }
}

/// The operation that writes a value.
pub(crate) fn set(key: Bytes, value: AnyValue, options: SetOptions) -> Operation {
    match value {
        AnyValue::String(value) => Operation::Set { key, value, options },
        AnyValue::Hash(hash) => Operation::SetHash { key, hash, options },
        AnyValue::Elements(kind, elements) => {
            Operation::SetElements { key, kind, elements, options }
        }
    }
}

/// Whether a value has more elements than a request can have, and needs a [`Gathering`].
pub(crate) fn is_large(value: &AnyValue) -> bool {
    let AnyValue::Elements(_, all) = value else { return false };
    all.len() > MAX_ELEMENTS || payload(value) > MAX_ELEMENTS_BYTES
}

/// Bytes of a hash as a node stores it.
pub(crate) fn packed_bytes(hash: &Hash) -> usize {
    Fields::pack(hash.iter().map(|(name, value)| (&name[..], &value[..]))).len()
}

/// How to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BulkOptions {
    /// Replace the value of a key that exists. Otherwise it stays as it is.
    pub(crate) replace: bool,
    /// Let the keyspace evict other keys if it is full.
    pub(crate) evict: bool,
    /// How long to retry if the cluster does not accept a batch.
    pub(crate) patience: Duration,
    /// Batches in flight.
    pub(crate) in_flight: usize,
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

impl BulkCounts {
    fn add(&mut self, other: Self) {
        self.written += other.written;
        self.kept += other.kept;
        self.expired += other.expired;
    }
}

#[derive(Debug)]
struct Batch {
    /// Counted from 0.
    sequence: u64,
    keyspace: Arc<str>,
    keys: Vec<BulkKey>,
}

/// An answered batch.
struct Done {
    sequence: u64,
    /// The hashes of its keys.
    keys: Vec<u64>,
    versions: Vec<u64>,
    counts: BulkCounts,
    refused: Vec<RefusedKey>,
}

/// A key that Larder cannot hold.
#[derive(Debug)]
pub(crate) struct RefusedKey {
    pub(crate) keyspace: Arc<str>,
    pub(crate) key: Bytes,
    pub(crate) why: String,
}

/// Writes keys, in batches.
pub(crate) struct Bulk {
    /// Its keyspace is the one of the current batch.
    sender: Sender,
    keyspace: Arc<str>,
    options: BulkOptions,
    /// The current batch, with its bytes and parts.
    keys: Vec<BulkKey>,
    bytes: usize,
    parts: usize,
    tasks: JoinSet<Result<Done, ClientError>>,
    /// Hashes of the keys in the current batch and in flight.
    busy: HashSet<u64>,
    /// The number of the current batch.
    sequence: u64,
    /// The sizes of answered batches that follow an unanswered one.
    done: BTreeMap<u64, u64>,
    /// The first unanswered batch.
    next: u64,
    acknowledged: u64,
    counts: BulkCounts,
    refused: Vec<RefusedKey>,
    versions: Versions,
    /// Bytes that the keyspace has room for without an eviction, when last asked, less what was
    /// sent since. `None` if it must be asked.
    room: Option<u64>,
}

impl Bulk {
    /// Prepares to write to the client's cluster.
    pub(crate) fn new(client: &Client, options: BulkOptions) -> Self {
        Self {
            sender: Sender::new(client, options.patience),
            keyspace: Arc::default(),
            options,
            keys: Vec::new(),
            bytes: 0,
            parts: 0,
            tasks: JoinSet::new(),
            busy: HashSet::new(),
            sequence: 0,
            done: BTreeMap::new(),
            next: 0,
            acknowledged: 0,
            counts: BulkCounts::default(),
            refused: Vec::new(),
            versions: Versions::default(),
            room: None,
        }
    }

    /// Writes a key to a keyspace, which must exist. Returns as soon as there is room for the next
    /// one, and the answer may come later. Keys of the same keyspace should follow each other.
    ///
    /// # Errors
    /// The first error of any batch. Do not write on after it.
    pub(crate) async fn write(
        &mut self,
        keyspace: &Arc<str>,
        key: BulkKey,
    ) -> Result<(), ClientError> {
        if let Err(why) = key.check() {
            self.enter(keyspace).await?;
            self.acknowledged += 1;
            self.refused.push(RefusedKey { keyspace: Arc::clone(keyspace), key: key.key, why });
            return Ok(());
        }
        let key = BulkKey { value: fitting(key.value), ..key };
        if is_large(&key.value) {
            return self.write_large(keyspace, key).await;
        }
        if self.keyspace != *keyspace {
            self.enter(keyspace).await?;
        }
        let hash = xxh3_64(&key.key);
        if !self.busy.insert(hash) {
            // An earlier write to this key is under way.
            self.settle().await?;
            self.busy.insert(hash);
        }
        self.bytes += key.key.len() + key.payload();
        self.parts += parts(&key.value);
        self.keys.push(key);
        if self.keys.len() >= BATCH_KEYS || self.bytes >= BATCH_BYTES || self.parts >= BATCH_PARTS {
            self.send().await?;
        }
        Ok(())
    }

    /// Writes a key with more elements than a request can have, after all others.
    async fn write_large(&mut self, keyspace: &Arc<str>, key: BulkKey) -> Result<(), ClientError> {
        self.enter(keyspace).await?;
        self.reserve(&key).await?;
        let BulkKey { key, value, expires } = key;
        let AnyValue::Elements(kind, elements) = value else { return Ok(()) };
        let large = Gathering::new(key.clone(), kind);
        match large.write(self.client(), elements, expires, self.options.replace).await {
            // An element exceeds this cluster's limit.
            Err(error) if error.code() == Code::InvalidArgument => {
                self.acknowledged += 1;
                let (keyspace, why) = (Arc::clone(keyspace), error.to_string());
                self.refused.push(RefusedKey { keyspace, key, why });
            }
            version => self.wrote_apart(version?),
        }
        Ok(())
    }

    /// Sends everything, and changes to another keyspace if it is not the present one.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(crate) async fn enter(&mut self, keyspace: &Arc<str>) -> Result<(), ClientError> {
        self.settle().await?;
        if self.keyspace != *keyspace {
            self.sender = self.sender.keyspace(keyspace);
            self.keyspace = Arc::clone(keyspace);
            self.room = None;
        }
        Ok(())
    }

    /// Notes a key that was written in another way, after all others. It has this version, or kept
    /// its value.
    pub(crate) fn wrote_apart(&mut self, version: Option<u64>) {
        self.acknowledged += 1;
        match version {
            None => self.counts.kept += 1,
            Some(version) => {
                self.counts.written += 1;
                self.versions.insert(version);
            }
        }
    }

    /// The same for a part of a key.
    pub(crate) fn wrote_part(&mut self) {
        self.acknowledged += 1;
    }

    /// The client for the present keyspace, which writes exactly once.
    pub(crate) fn client(&self) -> &Client {
        &self.sender.once
    }

    /// Sends everything and waits for all answers.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(crate) async fn settle(&mut self) -> Result<(), ClientError> {
        if !self.keys.is_empty() {
            self.send().await?;
        }
        self.drain(0).await
    }

    /// How many keys are done, from the first one on without a gap. After an error or a crash, the
    /// next run may begin after them.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// What has happened to the keys so far.
    pub(crate) fn counts(&self) -> BulkCounts {
        self.counts
    }

    /// The keys that were not written since the last call, because Larder cannot hold them. They
    /// count as [acknowledged](Self::acknowledged).
    pub(crate) fn take_refused(&mut self) -> Vec<RefusedKey> {
        std::mem::take(&mut self.refused)
    }

    /// Whether a write to this key is under way.
    pub(crate) fn is_busy(&self, key: &[u8]) -> bool {
        self.busy.contains(&xxh3_64(key))
    }

    /// Whether the value with this version is one of those that were written.
    pub(crate) fn has_written(&self, version: u64) -> bool {
        self.versions.contains(version)
    }

    async fn send(&mut self) -> Result<(), ClientError> {
        self.drain(self.options.in_flight.max(1) - 1).await?;
        if !self.options.evict {
            self.make_sure_of_room().await?;
        }
        let (keyspace, keys) = (Arc::clone(&self.keyspace), std::mem::take(&mut self.keys));
        let batch = Batch { sequence: self.sequence, keyspace, keys };
        self.sequence += 1;
        (self.bytes, self.parts) = (0, 0);
        self.tasks.spawn(store(self.sender.clone(), batch, self.options.replace));
        Ok(())
    }

    /// Makes sure that a value which is written in another way evicts nothing.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(crate) async fn reserve(&mut self, key: &BulkKey) -> Result<(), ClientError> {
        if self.options.evict {
            return Ok(());
        }
        let rooms = rooms(self.client(), &self.keyspace).await?;
        self.room = None;
        match rooms.iter().find(|room| room.partitions.has(partition(&key.key))) {
            Some(room) if room.bytes < key.counted() => Err(no_room(&self.keyspace, room.cap)),
            _ => Ok(()),
        }
    }

    /// Waits until at most so many batches are in flight.
    async fn drain(&mut self, most: usize) -> Result<(), ClientError> {
        while self.tasks.len() > most {
            let Some(finished) = self.tasks.join_next().await else { break };
            self.finish(finished)?;
        }
        // Answers that came meanwhile.
        while let Some(finished) = self.tasks.try_join_next() {
            self.finish(finished)?;
        }
        Ok(())
    }

    fn finish(
        &mut self,
        finished: Result<Result<Done, ClientError>, JoinError>,
    ) -> Result<(), ClientError> {
        let done = finished.map_err(|error| {
            ClientError::OutcomeUnknown(format!("a request was aborted: {error}"))
        })??;
        self.counts.add(done.counts);
        self.refused.extend(done.refused);
        done.versions.iter().for_each(|version| self.versions.insert(*version));
        for key in &done.keys {
            self.busy.remove(key);
        }
        self.done.insert(done.sequence, done.keys.len() as u64);
        while let Some(keys) = self.done.remove(&self.next) {
            self.next += 1;
            self.acknowledged += keys;
        }
        Ok(())
    }

    /// Makes sure that the current batch evicts nothing.
    async fn make_sure_of_room(&mut self) -> Result<(), ClientError> {
        let needed: u64 = self.keys.iter().map(BulkKey::counted).sum();
        if self.room.is_none_or(|room| room < needed) {
            // Only then do the counted bytes include all that was sent.
            self.drain(0).await?;
            let rooms = rooms(self.client(), &self.keyspace).await?;
            // The next keys may all go to the fullest shard.
            self.room = Some(rooms.iter().map(|room| room.bytes).min().unwrap_or(u64::MAX));
            for Room { partitions, bytes, cap } in rooms {
                let keys = self.keys.iter().filter(|one| partitions.has(partition(&one.key)));
                let keys: Vec<_> = keys.collect();
                // Some of the keys may exist already, and take no further room.
                if keys.iter().map(|one| one.counted()).sum::<u64>() > bytes
                    && growth(self.client(), &keys, self.options.replace).await? > bytes
                {
                    return Err(no_room(&self.keyspace, cap));
                }
            }
        }
        self.room = self.room.map(|room| room.saturating_sub(needed));
        Ok(())
    }
}

/// The free bytes of a keyspace on one shard, and its cap there.
struct Room {
    partitions: PartitionSet,
    bytes: u64,
    cap: u64,
}

/// The room on each shard where the keyspace has a cap.
async fn rooms(client: &Client, name: &str) -> Result<Vec<Room>, ClientError> {
    let room = |partitions, used, cap: u64| {
        (cap > 0).then_some(Room { partitions, bytes: cap.saturating_sub(used), cap })
    };
    let all = client.keyspaces().await?.keyspaces;
    Ok(match find_keyspace(&all, name) {
        Some(keyspace) if keyspace.spread => {
            let placed = client.shards().await?.shards.into_iter().flat_map(|one| one.keyspaces);
            let of_shard = |one: PlacedKeyspace| {
                room(one.partitions.into_iter().collect(), one.bytes, one.effective_cap_bytes)
            };
            placed.filter(|one| one.name == name).filter_map(of_shard).collect()
        }
        // If the keyspace is missing, the write says so.
        found => {
            let whole =
                found.and_then(|it| room(PartitionSet::ALL, it.bytes, it.effective_cap_bytes));
            whole.into_iter().collect()
        }
    })
}

/// By how many counted bytes the keyspace grows at most if these keys are written.
async fn growth(client: &Client, keys: &[&BulkKey], replace: bool) -> Result<u64, ClientError> {
    let mut growth = 0;
    for some in keys.chunks(READS_IN_FLIGHT) {
        let reads = some.iter().map(|key| client.get_any(key.key.clone(), Consistency::default()));
        for (key, answer) in some.iter().zip(try_join_all(reads).await?) {
            growth += match answer {
                None => key.counted(),
                Some(_) if !replace => 0,
                Some(AnyEntry { value, .. }) => {
                    let before = BulkKey { key: key.key.clone(), value, expires: None };
                    key.counted().saturating_sub(before.counted())
                }
            };
        }
    }
    Ok(growth)
}

fn no_room(keyspace: &str, cap: u64) -> ClientError {
    ClientError::Refused(Box::new(Refusal {
        code: Code::ResourceExhausted,
        reason: "NO_ROOM".into(),
        applied: Applied::No,
        message: format!(
            "the keyspace {keyspace:?} is full ({cap} bytes), and the next keys would evict \
             others; give it more memory (larder keyspace set, larder limits set) or more shards \
             (larder keyspace spread), or allow it with --evict"
        ),
        leader: None,
        retry_after: None,
    }))
}

/// How long a key is to live. `None` if it has expired and is not needed.
fn ttl(expires: Option<Instant>, now: Instant, replace: bool) -> Option<Ttl> {
    const LEAST: Duration = Duration::from_millis(1);
    let Some(expires) = expires else { return Some(Ttl::Never) };
    let left = expires.saturating_duration_since(now);
    // A former value must not outlive the one that replaces it.
    let left = if replace { left.max(LEAST) } else { left };
    (left >= LEAST).then(|| Ttl::After(long_ttl::first(left)))
}

/// Writes a batch.
async fn store(sender: Sender, batch: Batch, replace: bool) -> Result<Done, ClientError> {
    let Batch { sequence, keyspace, keys } = batch;
    let (now, condition) =
        (Instant::now(), if replace { Condition::None } else { Condition::IfAbsent });
    let mut done = Done {
        sequence,
        keys: keys.iter().map(|key| xxh3_64(&key.key)).collect(),
        versions: Vec::new(),
        counts: BulkCounts::default(),
        refused: Vec::new(),
    };
    let (mut operations, mut sent) = (Vec::with_capacity(keys.len()), Vec::new());
    for BulkKey { key, value, expires } in keys {
        let Some(ttl) = ttl(expires, now, replace) else {
            done.counts.expired += 1;
            continue;
        };
        sent.push((key.clone(), expires.unwrap_or(now).saturating_duration_since(now)));
        let options = SetOptions { condition, ttl, return_previous: false };
        operations.push(set(key, value, options));
    }
    for ((key, ttl), result) in sent.into_iter().zip(sender.send_each(operations).await?) {
        match result {
            Ok(BatchOutcome::Set(set)) => {
                long_ttl::extend(&sender.once, &key, ttl).await?;
                done.counts.written += 1;
                done.versions.push(set.version);
            }
            Err(error) if error.is_condition_failed() => done.counts.kept += 1,
            Err(error) if error.code() == Code::InvalidArgument => {
                let (keyspace, why) = (Arc::clone(&keyspace), error.to_string());
                done.refused.push(RefusedKey { keyspace, key, why });
            }
            Ok(other) => {
                return Err(ClientError::BadAnswer(format!("a Set was answered by {other:?}")));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_expires_on_its_way_takes_the_former_value_with_it() {
        let now = Instant::now();
        assert_eq!(ttl(Some(now), now, true), Some(Ttl::After(Duration::from_millis(1))));
        assert_eq!(ttl(Some(now), now, false), None);
        let later = now + Duration::from_secs(3);
        assert_eq!(ttl(Some(later), now, true), Some(Ttl::After(Duration::from_secs(3))));
        assert_eq!(ttl(None, now, false), Some(Ttl::Never));
    }
}
