//! A near cache: keeps values in this process, so that most reads need no network.
//!
//! # How it stays coherent
//! A watch removes each key that changes. The watch may lag, so the cache must bound its staleness.
//! It does so by *marks*: a mark is the time at which a linearizable read was sent, and the
//! revision that the read returned. Once the watch has passed that revision, the cache knows of
//! every write that was acknowledged before that time. If that time is longer ago than
//! `max_staleness`, reads go to the cluster.
//!
//! Beyond its capacity, the cache evicts in FIFO order with a second chance (CLOCK).
//!
//! # Invariants
//! 1. A value is kept only if the watch has reported no change after the revision at which it was
//!    read. Changes are noted from before the read is sent.
//! 2. `bytes` is the counted size of `cached`, and at most the capacity.

use std::{
    collections::{HashMap, VecDeque},
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{
    Client, ClientError, GetResult, Hash, Versioned, WatchOptions, remote::lock, watch::Progress,
};

/// While the cache is used, it reads a mark this many times within `max_staleness`.
const MARKS_PER_STALENESS: u32 = 4;
/// Counted bytes of an entry besides its key and value.
const OVERHEAD: usize = 128;
/// The most marks that wait for the watch. Further ones would hardly tell more.
const MAX_MARKS: usize = 64;
/// Pause before a new watch.
const PAUSE: Duration = Duration::from_millis(100);
/// Pause before a new watch if a spread keyspace refuses it. Only an operator can change that.
const SPREAD_PAUSE: Duration = Duration::from_secs(10);

/// Options of a near cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NearOptions {
    /// Keep only keys with this prefix. Others are read from the cluster. In a spread keyspace, it
    /// needs a whole hash tag, such as `{user7}:`.
    pub prefix: Bytes,
    /// The most bytes of keys and values.
    pub capacity: usize,
    /// A value is never older than this: it includes every write that was acknowledged this long
    /// ago. At least 40 ms.
    pub max_staleness: Duration,
}

impl Default for NearOptions {
    fn default() -> Self {
        let (capacity, max_staleness) = (64 * 1024 * 1024, Duration::from_secs(1));
        Self { prefix: Bytes::new(), capacity, max_staleness }
    }
}

/// How often the cache could answer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NearStats {
    /// Reads that needed no network.
    pub hits: u64,
    /// Reads that went to the cluster.
    pub misses: u64,
    /// Counted bytes of keys and values.
    pub bytes: usize,
}

/// Keeps the values of a keyspace in this process. See [`Client::near_cache`].
pub struct NearCache {
    shared: Arc<Shared>,
    /// The task that follows the watch and reads marks.
    updates: JoinHandle<()>,
}

impl fmt::Debug for NearCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NearCache").field("stats", &self.stats()).finish_non_exhaustive()
    }
}

impl Drop for NearCache {
    fn drop(&mut self) {
        self.updates.abort();
    }
}

/// What the cache shares with its background task.
struct Shared {
    client: Client,
    options: NearOptions,
    entries: Mutex<Entries>,
}

/// A value, or the knowledge that the key is missing.
struct CachedValue {
    value: Option<Versioned>,
    /// When its time to live ends at the earliest.
    until: Option<Instant>,
    /// Identifies this insertion in `Entries::order`. Items there with an older id are stale.
    insertion_id: u64,
    /// Whether the value was read since eviction last passed it.
    used: bool,
}

/// The cached values, and the knowledge of how stale they may be.
#[derive(Default)]
struct Entries {
    cached: HashMap<Bytes, CachedValue>,
    /// The eviction queue: keys with their insertion ids, the oldest first.
    order: VecDeque<(Bytes, u64)>,
    /// The id of the latest insertion.
    last_insertion_id: u64,
    bytes: usize,
    /// Keys that are being read from the cluster.
    reading: HashMap<Bytes, Readers>,
    /// The generation of the watch, which rises whenever the cache is cleared. A read that began in
    /// an earlier generation must not be cached: no watch has reported the changes in between.
    watch: u64,
    /// The watch has reported all changes up to this revision.
    watched: u64,
    /// Marks that the watch has not passed: when they were sent, and their revision.
    marks: VecDeque<(Instant, u64)>,
    /// Every write acknowledged before this time is known here.
    fresh_as_of: Option<Instant>,
    /// Whether the cache was used since the last mark was sent.
    used_since_mark: bool,
    stats: NearStats,
}

/// The reads of a key that are in progress.
#[derive(Default)]
struct Readers {
    count: usize,
    /// The revision of the key's last change since the first of these reads began; 0 for none.
    changed: u64,
}

impl Client {
    /// Keeps values in this process, so that most reads need no network.
    ///
    /// ```no_run
    /// # use larder_client::{Client, ClientError, NearOptions};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let near = client.near_cache(NearOptions::default()).await?;
    /// let greeting = near.get("greeting").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If the keyspace is spread later and the prefix has no whole hash tag, all reads go to the
    /// cluster from then on.
    ///
    /// # Errors
    /// As [`Client::watch`], and [`ClientError::Invalid`] for a staleness below 40 ms.
    pub async fn near_cache(&self, options: NearOptions) -> Result<NearCache, ClientError> {
        if options.max_staleness < Duration::from_millis(40) {
            return Err(ClientError::Invalid(
                "the values of a near cache may be 40 ms old, or more; for a fresh value, read the \
                 key from the cluster"
                    .into(),
            ));
        }
        let shared = Arc::new(Shared {
            client: self.clone(),
            options,
            entries: Mutex::new(Entries::default()),
        });
        let watch = shared.watch().await?;
        let updated = Arc::clone(&shared);
        let updates = tokio::spawn(async move {
            tokio::join!(updated.follow(watch), updated.mark());
        });
        Ok(NearCache { shared, updates })
    }
}

impl NearCache {
    /// Reads a key, from this process if possible. `None` if it does not exist.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Versioned>, ClientError> {
        let (key, shared) = (key.into(), &*self.shared);
        if !key.starts_with(&shared.options.prefix) {
            return Ok(shared.client.get(key).await?.found);
        }
        if let Some(value) = lock(&shared.entries).find(&key, shared.options.max_staleness) {
            return Ok(value);
        }
        let reading = Reading::begin(&shared.entries, &key);
        let sent = Instant::now();
        let result = shared.client.get(key.clone()).await?;
        let mut entries = lock(&shared.entries);
        entries.record_mark(sent, result.header.revision);
        if entries.watch == reading.watch {
            entries.keep(&key, &result, sent, shared.options.capacity);
        }
        // Dropping `reading` locks the entries, so unlock them first.
        drop(entries);
        drop(reading);
        Ok(result.found)
    }

    /// How often the cache could answer.
    pub fn stats(&self) -> NearStats {
        let entries = lock(&self.shared.entries);
        NearStats { bytes: entries.bytes, ..entries.stats }
    }
}

/// A read in progress, during which changes of its key are noted.
struct Reading<'a> {
    entries: &'a Mutex<Entries>,
    key: Bytes,
    watch: u64,
}

impl<'a> Reading<'a> {
    fn begin(entries: &'a Mutex<Entries>, key: &Bytes) -> Self {
        let mut all = lock(entries);
        all.reading.entry(key.clone()).or_default().count += 1;
        Self { entries, key: key.clone(), watch: all.watch }
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let mut entries = lock(self.entries);
        if let Some(readers) = entries.reading.get_mut(&self.key) {
            readers.count -= 1;
            if readers.count == 0 {
                entries.reading.remove(&self.key);
            }
        }
    }
}

impl Shared {
    async fn watch(&self) -> Result<Progress, ClientError> {
        let NearOptions { prefix, max_staleness, .. } = &self.options;
        let options =
            WatchOptions { prefix: prefix.clone(), keys_only: true, ..WatchOptions::default() };
        Progress::begin(&self.client, options, *max_staleness / MARKS_PER_STALENESS).await
    }

    /// Removes the keys that change, for ever. If the watch fails, clears the cache and watches
    /// again.
    async fn follow(&self, mut watch: Progress) {
        loop {
            match watch.next_response().await {
                Ok(()) => lock(&self.entries).follow(&mut watch),
                // The changes were missed, or the role has changed.
                Err(_) => {
                    lock(&self.entries).forget_all();
                    watch = loop {
                        sleep(PAUSE).await;
                        match self.watch().await {
                            Ok(watch) => {
                                lock(&self.entries).forget_all();
                                break watch;
                            }
                            Err(error) if error.is_cross_slot() => sleep(SPREAD_PAUSE).await,
                            Err(_) => {}
                        }
                    };
                }
            }
        }
    }

    /// Sends marks while the cache is used, for ever.
    async fn mark(&self) {
        // Any key with the prefix will do.
        let key = match &self.options.prefix {
            prefix if prefix.is_empty() => Bytes::from_static(b"0"),
            prefix => prefix.clone(),
        };
        loop {
            sleep(self.options.max_staleness / MARKS_PER_STALENESS).await;
            if std::mem::take(&mut lock(&self.entries).used_since_mark) {
                let sent = Instant::now();
                if let Ok(result) = self.client.get(key.clone()).await {
                    lock(&self.entries).record_mark(sent, result.header.revision);
                }
            }
        }
    }
}

impl Entries {
    /// What the cache knows of a key: its value, or `Some(None)` if the key does not exist. `None`
    /// if the cluster must be asked.
    fn find(&mut self, key: &Bytes, max_staleness: Duration) -> Option<Option<Versioned>> {
        self.used_since_mark = true;
        let now = Instant::now();
        let is_fresh =
            self.fresh_as_of.is_some_and(|fresh_as_of| now - fresh_as_of <= max_staleness);
        let found = self.cached.get_mut(key).filter(|_| is_fresh);
        let Some(found) = found.filter(|cached| cached.until.is_none_or(|until| now < until))
        else {
            self.stats.misses += 1;
            return None;
        };
        found.used = true;
        self.stats.hits += 1;
        Some(found.value.clone())
    }

    /// Records a mark: a read that was sent at `sent` has returned `revision`.
    fn record_mark(&mut self, sent: Instant, revision: u64) {
        if revision <= self.watched {
            self.fresh_as_of = self.fresh_as_of.max(Some(sent));
        } else if self.marks.len() < MAX_MARKS
            && self.marks.back().is_none_or(|(last, _)| *last < sent)
        {
            self.marks.push_back((sent, revision));
        }
    }

    /// Applies the changes that the watch has received, and its progress.
    fn follow(&mut self, watch: &mut Progress) {
        for change in watch.take() {
            let revision = change.position.map_or(u64::MAX, |position| position.revision);
            self.changed(&change.key, revision);
        }
        self.watched_until(watch.complete_revision());
    }

    /// Removes a key that has changed, and tells the reads of that key in progress.
    fn changed(&mut self, key: &Bytes, revision: u64) {
        self.remove(key);
        if let Some(readers) = self.reading.get_mut(key) {
            readers.changed = revision;
        }
    }

    /// All changes up to this revision are known.
    fn watched_until(&mut self, revision: u64) {
        self.watched = revision;
        while let Some((sent, mark)) = self.marks.front()
            && *mark <= self.watched
        {
            self.fresh_as_of = self.fresh_as_of.max(Some(*sent));
            self.marks.pop_front();
        }
    }

    /// Keeps what a read has returned, unless the key has changed since.
    fn keep(&mut self, key: &Bytes, result: &GetResult, sent: Instant, capacity: usize) {
        let changed = self.reading.get(key).map_or(u64::MAX, |readers| readers.changed);
        if changed > result.header.revision {
            return;
        }
        self.remove(key);
        self.last_insertion_id += 1;
        let key = Bytes::copy_from_slice(key);
        let (value, until) = (result.found.as_ref().map(owned), result.ttl.map(|ttl| sent + ttl));
        self.bytes += size(&key, value.as_ref());
        self.order.push_back((key.clone(), self.last_insertion_id));
        self.cached.insert(
            key,
            CachedValue { value, until, insertion_id: self.last_insertion_id, used: false },
        );
        while self.bytes > capacity
            && let Some((key, insertion_id)) = self.order.pop_front()
        {
            self.evict_or_requeue(key, insertion_id);
        }
        // The queue's stale items must not pile up.
        if self.order.len() > 2 * self.cached.len() + 64 {
            let cached = &self.cached;
            self.order.retain(|(key, insertion_id)| {
                cached.get(key).is_some_and(|one| one.insertion_id == *insertion_id)
            });
        }
    }

    /// Handles an item from the front of the eviction queue: evicts its key, or requeues a used
    /// one.
    fn evict_or_requeue(&mut self, key: Bytes, insertion_id: u64) {
        match self.cached.get_mut(&key) {
            Some(cached) if cached.insertion_id == insertion_id && cached.used => {
                cached.used = false;
                self.order.push_back((key, insertion_id));
            }
            Some(cached) if cached.insertion_id == insertion_id => self.remove(&key),
            _ => {}
        }
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(cached) = self.cached.remove(key) {
            self.bytes -= size(key, cached.value.as_ref());
        }
    }

    /// Clears the values and marks, and begins a new generation of the watch.
    fn forget_all(&mut self) {
        let (stats, reading, watch) =
            (self.stats, std::mem::take(&mut self.reading), self.watch + 1);
        *self = Self { stats, reading, watch, ..Self::default() };
    }
}

/// A deep copy. A received value shares a buffer with the whole response, and would retain it.
fn owned(found: &Versioned) -> Versioned {
    let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    let fields = |hash: &Hash| hash.iter().map(|(name, value)| (copy(name), copy(value))).collect();
    Versioned {
        value: copy(&found.value),
        hash: found.hash.as_ref().map(fields),
        version: found.version,
    }
}

fn size(key: &Bytes, value: Option<&Versioned>) -> usize {
    let bytes = |found: &Versioned| {
        let fields = found.hash.iter().flatten();
        found.value.len() + fields.map(|(name, value)| name.len() + value.len()).sum::<usize>()
    };
    OVERHEAD + key.len() + value.map_or(0, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Header;

    const STALENESS: Duration = Duration::from_secs(60);

    fn read(revision: u64, bytes: usize) -> GetResult {
        let value = vec![b'x'; bytes].into();
        GetResult {
            header: Header { revision, ..Header::default() },
            found: Some(Versioned { value, hash: None, version: revision }),
            ttl: None,
        }
    }

    fn has(entries: &mut Entries, key: &'static str) -> bool {
        entries.find(&key.into(), STALENESS).is_some()
    }

    #[test]
    fn a_value_that_changed_while_it_was_read_is_not_kept() {
        let mut entries = Entries { fresh_as_of: Some(Instant::now()), ..Entries::default() };
        for (revision, kept) in [(4, false), (5, true)] {
            entries.reading.insert("k".into(), Readers { count: 1, changed: 0 });
            entries.changed(&"k".into(), 5);
            entries.keep(&"k".into(), &read(revision, 1), Instant::now(), 1000);
            assert_eq!(has(&mut entries, "k"), kept, "read at revision {revision}");
        }
        entries.changed(&"k".into(), 6);
        assert!(!has(&mut entries, "k"));
    }

    #[test]
    fn values_count_once_the_watch_has_passed_a_mark() {
        let mut entries = Entries::default();
        entries.reading.insert("k".into(), Readers { count: 1, changed: 0 });
        entries.keep(&"k".into(), &read(7, 1), Instant::now(), 1000);
        entries.record_mark(Instant::now(), 7);
        assert!(!has(&mut entries, "k"));
        entries.watched_until(6);
        assert!(!has(&mut entries, "k"));
        entries.watched_until(7);
        assert!(has(&mut entries, "k"));
        entries.forget_all();
        assert!(!has(&mut entries, "k"));
    }

    #[test]
    fn the_capacity_holds_and_used_values_stay() {
        const CAPACITY: usize = 10_000;
        let mut entries = Entries { fresh_as_of: Some(Instant::now()), ..Entries::default() };
        for number in 0..1000 {
            for key in ["used".to_owned(), number.to_string()] {
                let key = Bytes::from(key);
                entries.reading.insert(key.clone(), Readers { count: 1, changed: 0 });
                if entries.find(&key, STALENESS).is_none() {
                    entries.keep(&key, &read(1, 500), Instant::now(), CAPACITY);
                }
            }
            assert!(
                entries.bytes <= CAPACITY && entries.order.len() <= 2 * entries.cached.len() + 64
            );
        }
        assert!(has(&mut entries, "used") && has(&mut entries, "999") && !has(&mut entries, "1"));
    }
}
