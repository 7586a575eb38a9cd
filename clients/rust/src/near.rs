//! A near cache: keeps values in this process, so that most reads need no network.
//!
//! This module follows the watch, reads the marks, and reports the client's own writes.
//! `near_entries` explains how they bound the staleness.

use std::{
    fmt,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{
    Client, ClientError, Local, Versioned, WatchOptions, near_entries::Entries, remote::lock,
    watch::Progress,
};

/// While the cache is used, it reads a mark this many times within `max_staleness`.
const MARKS_PER_STALENESS: u32 = 4;
/// The longest time between two marks, and between two reports of the watch.
const LONGEST_INTERVAL: Duration = Duration::from_secs(10);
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
    /// ago. At least 40 ms. It includes the writes of this client and its clones at once.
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
    entries: Arc<Mutex<Entries>>,
}

/// The near caches of a client and its clones, each with its keyspace.
#[derive(Debug, Default)]
pub(super) struct NearCaches(Mutex<Vec<(Arc<str>, WeakEntries)>>);

type WeakEntries = Weak<Mutex<Entries>>;

/// What a write may change.
#[derive(Debug)]
pub(super) enum Written {
    Keys(Vec<Bytes>),
    Prefix(Bytes),
}

/// A write in progress. Dropping it removes its keys from the client's near caches.
#[derive(Debug)]
pub(super) struct OwnWrite {
    local: Arc<Local>,
    keyspace: Arc<str>,
    written: Written,
}

impl Drop for OwnWrite {
    fn drop(&mut self) {
        let name = if self.keyspace.is_empty() { "default" } else { &self.keyspace };
        lock(&self.local.near.0).retain(|(keyspace, entries)| {
            let Some(entries) = entries.upgrade() else { return false };
            match &self.written {
                _ if **keyspace != *name => {}
                Written::Keys(keys) => keys.iter().for_each(|key| lock(&entries).changed(key)),
                Written::Prefix(prefix) => lock(&entries).changed_prefix(prefix),
            }
            true
        });
    }
}

impl Client {
    /// Keep the result until the write has ended.
    pub(super) fn own_write(&self, written: Written) -> OwnWrite {
        OwnWrite { local: Arc::clone(&self.local), keyspace: Arc::clone(&self.keyspace), written }
    }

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
        let shared = Arc::new(Shared { client: self.clone(), options, entries: Arc::default() });
        let watch = shared.watch().await?;
        let entries = Arc::downgrade(&shared.entries);
        lock(&self.local.near.0).push((self.keyspace_or_default(), entries));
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
        let ticket = match lock(&shared.entries).find(&key, shared.options.max_staleness) {
            Ok(value) => return Ok(value),
            Err(ticket) => ticket,
        };
        let (_reading, sent) = (Reading { shared, key: &key, ticket }, Instant::now());
        let result = shared.client.get(key.clone()).await?;
        lock(&shared.entries).keep(&key, ticket, &result, sent, shared.options.capacity);
        Ok(result.found)
    }

    /// How often the cache could answer.
    pub fn stats(&self) -> NearStats {
        lock(&self.shared.entries).stats
    }
}

/// A read in progress, which may fail or be dropped.
struct Reading<'a> {
    shared: &'a Shared,
    key: &'a Bytes,
    ticket: u64,
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        lock(&self.shared.entries).abandon(self.key, self.ticket);
    }
}

impl Shared {
    fn interval(&self) -> Duration {
        LONGEST_INTERVAL.min(self.options.max_staleness / MARKS_PER_STALENESS)
    }

    async fn watch(&self) -> Result<Progress, ClientError> {
        let prefix = self.options.prefix.clone();
        let options = WatchOptions { prefix, keys_only: true, ..WatchOptions::default() };
        let mut watch = Progress::begin(&self.client, options, self.interval()).await?;
        self.apply(&mut watch);
        Ok(watch)
    }

    /// Applies the changes that the watch has received, and its progress.
    fn apply(&self, watch: &mut Progress) {
        let mut entries = lock(&self.entries);
        watch.take().iter().for_each(|change| entries.changed(&change.key));
        entries.watched_until(watch.complete_revision());
    }

    /// Removes the keys that change, for ever. If the watch fails, clears the cache and watches
    /// again.
    async fn follow(&self, mut watch: Progress) {
        loop {
            match watch.next_response().await {
                Ok(()) => self.apply(&mut watch),
                // The changes were missed, or the role has changed.
                Err(_) => {
                    lock(&self.entries).forget_all();
                    watch = loop {
                        sleep(PAUSE).await;
                        match self.watch().await {
                            Ok(watch) => break watch,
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
        // Any key with the prefix will do, and this one hardly has a value.
        let key = Bytes::from([&self.options.prefix[..], b"\0"].concat());
        loop {
            sleep(self.interval()).await;
            if std::mem::take(&mut lock(&self.entries).used_since_mark) {
                let sent = Instant::now();
                if let Ok(result) = self.client.get(key.clone()).await {
                    lock(&self.entries).record_mark(sent, result.header.revision);
                }
            }
        }
    }
}
