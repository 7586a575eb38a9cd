//! The values of a near cache, and the knowledge of how stale they may be.
//!
//! A watch removes each key that changes. The watch may lag, so the cache must bound its staleness.
//! It does so by *marks*: a mark is the time at which a linearizable read was sent, and the
//! revision that the read returned. Once the watch has passed that revision, the cache knows of
//! every write that was acknowledged before that time. If that time and the value's own read are
//! longer ago than `max_staleness`, the next read goes to the cluster.
//!
//! Beyond its capacity, the cache evicts in FIFO order with a second chance (CLOCK).
//!
//! # Invariants
//! 1. A value is kept only if neither the watch nor a write of this client has named its key since
//!    before the read was sent.
//! 2. Only a later response of the watch confirms a mark. A restored shard counts its revisions
//!    anew, so the last position of a broken watch proves nothing.
//! 3. `stats.bytes` is the counted size of `cached`, and at most the capacity.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;

use super::{GetResult, Hash, NearStats, Versioned};

/// Counted bytes of an entry besides its key and value.
const OVERHEAD: usize = 128;
/// The most marks that wait for the watch. Further ones would hardly tell more.
const MAX_MARKS: usize = 64;

/// A value, or the knowledge that the key is missing.
#[derive(Debug)]
struct CachedValue {
    value: Option<Versioned>,
    /// When its read was sent.
    read: Instant,
    /// When its time to live ends at the earliest.
    until: Option<Instant>,
    /// Identifies this insertion in `Entries::order`. Items there with another ticket are stale.
    ticket: u64,
    /// Whether the value was read since eviction last passed it.
    used: bool,
}

#[derive(Debug, Default)]
pub(super) struct Entries {
    cached: HashMap<Bytes, CachedValue>,
    /// The eviction queue: keys with their tickets, the oldest first.
    order: VecDeque<(Bytes, u64)>,
    /// The ticket of each key that is being read from the cluster. A change of the key voids it.
    reading: HashMap<Bytes, u64>,
    last_ticket: u64,
    /// Without a watch, nothing is kept.
    is_watched: bool,
    /// Marks that the watch has not passed: when they were sent, and their revision.
    marks: VecDeque<(Instant, u64)>,
    /// Every write acknowledged before this time is known here.
    fresh_as_of: Option<Instant>,
    /// Whether the cache was used since the last mark was sent.
    pub(super) used_since_mark: bool,
    pub(super) stats: NearStats,
}

impl Entries {
    /// What the cache knows of a key: its value, or `None` if the key does not exist.
    ///
    /// # Errors
    /// The ticket for a read from the cluster.
    pub(super) fn find(
        &mut self,
        key: &Bytes,
        max_staleness: Duration,
    ) -> Result<Option<Versioned>, u64> {
        self.used_since_mark = true;
        let now = Instant::now();
        if let Some(found) = self.cached.get_mut(key)
            && now - found.read.max(self.fresh_as_of.unwrap_or(found.read)) <= max_staleness
            && found.until.is_none_or(|until| now < until)
        {
            found.used = true;
            self.stats.hits += 1;
            return Ok(found.value.clone());
        }
        self.stats.misses += 1;
        self.last_ticket += 1;
        Err(match self.is_watched {
            true => *self.reading.entry(key.clone()).or_insert(self.last_ticket),
            false => self.last_ticket,
        })
    }

    /// Records a mark: a read that was sent at `sent` has returned `revision`.
    pub(super) fn record_mark(&mut self, sent: Instant, revision: u64) {
        if self.marks.len() < MAX_MARKS {
            self.marks.push_back((sent, revision));
        }
    }

    /// Removes a key that has changed, and voids the reads of that key in progress.
    pub(super) fn changed(&mut self, key: &Bytes) {
        self.reading.remove(key);
        if let Some(cached) = self.cached.remove(key) {
            self.stats.bytes -= size(key, cached.value.as_ref());
        }
    }

    /// Like [`Self::changed`], for all keys with a prefix.
    pub(super) fn changed_prefix(&mut self, prefix: &[u8]) {
        let keys = self.cached.keys().chain(self.reading.keys());
        let keys: Vec<_> = keys.filter(|key| key.starts_with(prefix)).cloned().collect();
        keys.iter().for_each(|key| self.changed(key));
    }

    /// The watch has just reported that all changes up to this revision are known.
    pub(super) fn watched_until(&mut self, revision: u64) {
        self.is_watched = true;
        while let Some((sent, mark)) = self.marks.front()
            && *mark <= revision
        {
            self.fresh_as_of = Some(*sent);
            self.marks.pop_front();
        }
    }

    /// Ends a read that has no result.
    pub(super) fn abandon(&mut self, key: &Bytes, ticket: u64) {
        if self.reading.get(key) == Some(&ticket) {
            self.reading.remove(key);
        }
    }

    /// Keeps what a read has returned, unless the key has changed since.
    pub(super) fn keep(
        &mut self,
        key: &Bytes,
        ticket: u64,
        result: &GetResult,
        read: Instant,
        capacity: usize,
    ) {
        if self.reading.get(key) != Some(&ticket) {
            return;
        }
        self.changed(key);
        let bytes = size(key, result.found.as_ref());
        if bytes > capacity {
            return;
        }
        while self.stats.bytes + bytes > capacity
            && let Some((key, ticket)) = self.order.pop_front()
        {
            self.evict_or_requeue(key, ticket);
        }
        let key = Bytes::copy_from_slice(key);
        let (value, until) = (result.found.as_ref().map(owned), result.ttl.map(|ttl| read + ttl));
        self.stats.bytes += bytes;
        self.order.push_back((key.clone(), ticket));
        self.cached.insert(key, CachedValue { value, read, until, ticket, used: false });
        // The queue's stale items must not pile up.
        if self.order.len() > 2 * self.cached.len() + 64 {
            let cached = &self.cached;
            self.order.retain(|(key, it)| cached.get(key).is_some_and(|one| one.ticket == *it));
        }
    }

    /// Handles an item from the front of the eviction queue: evicts its key, or requeues a used
    /// one.
    fn evict_or_requeue(&mut self, key: Bytes, ticket: u64) {
        match self.cached.get_mut(&key) {
            Some(cached) if cached.ticket == ticket && cached.used => {
                cached.used = false;
                self.order.push_back((key, ticket));
            }
            Some(cached) if cached.ticket == ticket => self.changed(&key),
            _ => {}
        }
    }

    /// Clears the values, reads and marks. Nothing is kept until the next watch has begun.
    pub(super) fn forget_all(&mut self) {
        let stats = NearStats { bytes: 0, ..self.stats };
        *self = Self { stats, last_ticket: self.last_ticket, ..Self::default() };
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
    const CAPACITY: usize = 10_000;

    fn watched() -> Entries {
        let mut entries = Entries::default();
        entries.watched_until(100);
        entries
    }

    /// Reads a key as the near cache does. `meanwhile` runs while the cluster is asked.
    fn is_hit(entries: &mut Entries, key: &str, meanwhile: impl FnOnce(&mut Entries)) -> bool {
        let key = Bytes::from(key.to_owned());
        let Err(ticket) = entries.find(&key, STALENESS) else { return true };
        meanwhile(entries);
        let found = Some(Versioned { value: vec![b'x'; 500].into(), hash: None, version: 1 });
        let result = GetResult { header: Header::default(), found, ttl: None };
        entries.keep(&key, ticket, &result, Instant::now(), CAPACITY);
        false
    }

    fn has(entries: &mut Entries, key: &'static str) -> bool {
        entries.find(&key.into(), STALENESS).is_ok()
    }

    #[test]
    fn a_value_that_changed_while_it_was_read_is_not_kept() {
        let mut entries = watched();
        assert!(!is_hit(&mut entries, "k", |entries| entries.changed(&"k".into())));
        assert!(!is_hit(&mut entries, "k", |entries| entries.changed_prefix(b"")));
        assert!(!is_hit(&mut entries, "k", |entries| entries.changed(&"other".into())));
        assert!(has(&mut entries, "k"));
        entries.changed(&"k".into());
        assert!(!has(&mut entries, "k"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_value_counts_once_a_later_response_has_passed_a_mark() {
        let mut entries = watched();
        is_hit(&mut entries, "k", |_| {});
        tokio::time::advance(STALENESS * 2).await;
        // As from a restored shard, whose revisions are below the last one of the watch.
        entries.record_mark(Instant::now(), 7);
        assert!(!has(&mut entries, "k"));
        entries.watched_until(6);
        assert!(!has(&mut entries, "k"));
        entries.watched_until(7);
        assert!(has(&mut entries, "k"));
        entries.forget_all();
        assert!(!is_hit(&mut entries, "k", |_| {}) && !has(&mut entries, "k"));
    }

    #[test]
    fn the_capacity_holds_and_used_values_stay() {
        let mut entries = watched();
        for number in 0..1000 {
            assert_eq!(is_hit(&mut entries, "used", |_| {}), number > 0);
            is_hit(&mut entries, &number.to_string(), |_| {});
            assert!(entries.stats.bytes <= CAPACITY);
            assert!(entries.order.len() <= 2 * entries.cached.len() + 64);
        }
        assert!(has(&mut entries, "999") && !has(&mut entries, "1"));
    }
}
