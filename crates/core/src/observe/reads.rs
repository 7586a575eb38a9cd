//! Hits and misses of the reads that this node served, by keyspace.
//!
//! A count costs at most two atomic additions, and a shared lock for every keyspace except 0. The
//! counts are local and not replicated. The map is bounded: keyspace numbers are never reused, so
//! the lowest numbers are the oldest and are dropped first.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::RwLock;

/// The most keyspaces counted at once besides keyspace 0. More than can exist.
const MAX_COUNTED: usize = 2048;

/// The outcomes of reads in one keyspace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadCount {
    /// Reads that found their key.
    pub hits: u64,
    /// Reads that did not.
    pub misses: u64,
    /// Requests that a spread keyspace would refuse, because they span hash slots.
    pub cross_slot: u64,
}

#[derive(Debug, Default)]
struct Counters {
    hits: AtomicU64,
    misses: AtomicU64,
    cross_slot: AtomicU64,
}

impl Counters {
    fn add(&self, hits: u64, misses: u64) {
        if hits > 0 {
            self.hits.fetch_add(hits, Ordering::Relaxed);
        }
        if misses > 0 {
            self.misses.fetch_add(misses, Ordering::Relaxed);
        }
    }

    fn count(&self) -> ReadCount {
        ReadCount {
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            cross_slot: self.cross_slot.load(Ordering::Relaxed),
        }
    }
}

/// The read counts of all keyspaces since startup.
#[derive(Debug, Default)]
pub struct Reads {
    /// Keyspace 0, which serves most reads.
    default: Counters,
    others: RwLock<BTreeMap<u32, Arc<Counters>>>,
}

impl Reads {
    /// Adds to the counts of a keyspace.
    pub fn count(&self, keyspace: u32, hits: u64, misses: u64) {
        self.change(keyspace, |counters| counters.add(hits, misses));
    }

    /// Counts a request that a spread keyspace would refuse.
    pub fn count_cross_slot(&self, keyspace: u32) {
        self.change(keyspace, |counters| _ = counters.cross_slot.fetch_add(1, Ordering::Relaxed));
    }

    fn change(&self, keyspace: u32, change: impl FnOnce(&Counters)) {
        if keyspace == 0 {
            return change(&self.default);
        }
        if let Some(counters) = self.others.read().get(&keyspace) {
            return change(counters);
        }
        let mut others = self.others.write();
        if others.len() >= MAX_COUNTED && !others.contains_key(&keyspace) {
            others.pop_first();
        }
        change(others.entry(keyspace).or_default());
    }

    /// The counts of one keyspace.
    pub fn of(&self, keyspace: u32) -> ReadCount {
        if keyspace == 0 {
            return self.default.count();
        }
        let others = self.others.read();
        others.get(&keyspace).map(|counters| counters.count()).unwrap_or_default()
    }

    /// The counts of keyspace 0 and of every other keyspace that was read, by number.
    pub fn all(&self) -> Vec<(u32, ReadCount)> {
        let others = self.others.read();
        let others = others.iter().map(|(id, counters)| (*id, counters.count()));
        std::iter::once((0, self.default.count())).chain(others).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_keyspace_has_separate_counts() {
        let reads = Reads::default();
        reads.count(0, 1, 0);
        reads.count(7, 2, 3);
        reads.count(0, 0, 1);
        reads.count(7, 1, 0);
        reads.count_cross_slot(7);
        assert_eq!(reads.of(0), ReadCount { hits: 1, misses: 1, cross_slot: 0 });
        assert_eq!(reads.of(7), ReadCount { hits: 3, misses: 3, cross_slot: 1 });
        assert_eq!(reads.of(8), ReadCount::default());
        assert_eq!(reads.all().iter().map(|(id, _)| *id).collect::<Vec<_>>(), [0, 7]);
    }

    #[test]
    fn the_oldest_keyspace_is_dropped_at_the_limit() {
        let reads = Reads::default();
        for id in 0..=(MAX_COUNTED as u32 + 1) {
            reads.count(id, 1, 0);
        }
        assert_eq!(reads.all().len(), MAX_COUNTED + 1);
        assert_eq!((reads.of(0).hits, reads.of(1).hits, reads.of(2).hits), (1, 0, 1));
    }
}
