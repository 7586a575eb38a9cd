//! Which keys were read: hints for eviction, on their way to the leader.
//!
//! # Purpose
//! Reads do not go through the log, but eviction must choose the same keys on every node. So each
//! node samples the keys that its reads touch. Followers send their hints with their answers to the
//! leader, and the leader puts some of them into each entry's stamp. While nobody writes, it
//! proposes empty entries for the hints that would change something.
//!
//! # Invariants
//! - Noting a hint needs no lock, allocation or loop. It writes nothing if the table has the hint.
//! - Memory is fixed. Each hint is stored at most once. Of two hints that share a slot, the later
//!   one stays. A lost hint costs hit ratio and nothing else.
//! - A stamp, or a follower's frame, takes at most [`MAX_ACCESS_HINTS`]. Each search continues
//!   where the last one ended, so no hint waits for ever.
//!
//! # Not here
//! What a hint consists of, and what apply does with it (`state`).

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The most hints in a stamp, and in a follower's frame.
pub(crate) const MAX_ACCESS_HINTS: usize = 256;
/// The number of slots: room for a burst of reads while entries take its hints. 256 KiB.
const SLOTS: usize = 32 * 1024;
/// From this many hints on, an idle leader proposes an entry for them.
const WORTH_AN_ENTRY: usize = MAX_ACCESS_HINTS / 4;
/// The most stamps whose hints one call of [`AccessHints::sift`] checks.
const SIFTED_STAMPS: usize = 8;
const WORDS: usize = SLOTS / 64;
/// An empty slot. No keyspace has this number.
const EMPTY: u64 = u64::MAX;

/// The hints collected on this node.
#[derive(Debug)]
pub struct AccessHints {
    slots: Box<[AtomicU64]>,
    /// A bit for each slot that may be filled.
    filled: [AtomicU64; WORDS],
    /// The word of `filled` where the next search begins.
    next: AtomicUsize,
}

impl Default for AccessHints {
    fn default() -> Self {
        Self::new()
    }
}

impl AccessHints {
    /// No hints.
    pub fn new() -> Self {
        let slots = (0..SLOTS).map(|_| AtomicU64::new(EMPTY)).collect();
        Self { slots, filled: [const { AtomicU64::new(0) }; WORDS], next: AtomicUsize::new(0) }
    }

    /// Records that a read touched a key with this hint.
    pub fn note(&self, hint: u64) {
        let at = slot_of(hint);
        if hint != EMPTY && self.slots[at].load(Ordering::Relaxed) != hint {
            self.slots[at].store(hint, Ordering::Relaxed);
            self.filled[at / 64].fetch_or(1 << (at % 64), Ordering::Release);
        }
    }

    /// Drops some hints that are no news. Returns whether so many others wait that they are worth
    /// an entry of their own.
    pub fn sift(&self, is_news: impl Fn(u64) -> bool) -> bool {
        let mut news = Vec::new();
        for _ in 0..SIFTED_STAMPS {
            let taken = self.take();
            news.extend(taken.iter().filter(|hint| is_news(**hint)));
            if taken.is_empty() || news.len() >= WORTH_AN_ENTRY {
                break;
            }
        }
        news.iter().for_each(|hint| self.note(*hint));
        news.len() >= WORTH_AN_ENTRY
    }

    /// Takes up to [`MAX_ACCESS_HINTS`] hints. They are sorted, so that apply finds neighbouring
    /// keys in the processor's cache.
    pub(crate) fn take(&self) -> Vec<u64> {
        let (mut taken, first) = (Vec::new(), self.next.load(Ordering::Relaxed));
        for word in (first..WORDS).chain(0..first) {
            let mut bits = self.filled[word].load(Ordering::Acquire);
            if taken.len() + bits.count_ones() as usize > MAX_ACCESS_HINTS {
                self.next.store(word, Ordering::Relaxed);
                break;
            }
            if bits != 0 {
                // Cleared first: a hint noted meanwhile sets its bit again.
                self.filled[word].fetch_and(!bits, Ordering::AcqRel);
            }
            while bits != 0 {
                let at = 64 * word + bits.trailing_zeros() as usize;
                let hint = self.slots[at].swap(EMPTY, Ordering::Relaxed);
                if hint != EMPTY {
                    debug_assert_eq!(slot_of(hint), at, "a hint is stored outside its one slot");
                    taken.push(hint);
                }
                bits &= bits - 1;
            }
        }
        debug_assert!(taken.len() <= MAX_ACCESS_HINTS, "a stamp or frame takes too many hints");
        taken.sort_unstable();
        taken
    }
}

/// The slot of a hint. Neighbouring keys have neighbouring hints, so a multiplication by 2^64
/// divided by the golden ratio spreads them over all slots.
fn slot_of(hint: u64) -> usize {
    const BITS: u32 = SLOTS.trailing_zeros();
    (hint.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (u64::BITS - BITS)) as usize
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn hint(keyspace: u64, order: u64) -> u64 {
        keyspace << 48 | order
    }

    #[test]
    fn each_hint_is_taken_once() {
        let hints = AccessHints::new();
        assert!(hints.take().is_empty());
        for _ in 0..10 {
            [hint(0, 0), hint(0, 1), hint(7, 1)].into_iter().for_each(|hint| hints.note(hint));
        }
        assert_eq!(hints.take(), [hint(0, 0), hint(0, 1), hint(7, 1)]);
        assert!(hints.take().is_empty());
    }

    #[test]
    fn a_flood_is_bounded_and_taken_in_parts() {
        let hints = AccessHints::new();
        let flood: BTreeSet<u64> = (0..100_000).map(|order| hint(3, order)).collect();
        flood.iter().for_each(|hint| hints.note(*hint));
        let mut all = BTreeSet::new();
        loop {
            let taken = hints.take();
            assert!(taken.len() <= MAX_ACCESS_HINTS);
            if taken.is_empty() {
                break;
            }
            all.extend(taken);
        }
        assert!(all.is_subset(&flood));
        assert!(all.len() > SLOTS / 2 && all.len() <= SLOTS, "{}", all.len());
    }

    #[test]
    fn reads_of_known_keys_are_worth_no_entry() {
        let hints = AccessHints::new();
        (0..1000).for_each(|order| hints.note(hint(0, order)));
        assert!(hints.sift(|_| true));
        assert!(!hints.sift(|hint| hint == 7));
        assert_eq!(hints.take(), [7]);
    }

    #[test]
    fn neighbours_do_not_share_slots() {
        let slots: BTreeSet<usize> = (0..1000).map(|order| slot_of(hint(1, order))).collect();
        assert!(slots.len() > 850, "{}", slots.len());
    }

    #[test]
    fn no_slot_waits_for_ever() {
        let hints = AccessHints::new();
        let many = || (0..2000).for_each(|order| hints.note(hint(0, order)));
        let mut seen = BTreeSet::new();
        // The table is full at each take.
        for _ in 0..40 {
            many();
            seen.extend(hints.take());
        }
        let kept: BTreeSet<usize> = (0..2000).map(|order| slot_of(hint(0, order))).collect();
        assert_eq!(seen.len(), kept.len());
    }

    #[test]
    fn hints_are_noted_and_taken_at_the_same_time() {
        let hints = AccessHints::new();
        let taken = std::thread::scope(|scope| {
            let readers: Vec<_> = (0..4)
                .map(|reader| {
                    let hints = &hints;
                    scope.spawn(move || {
                        (0..20_000).for_each(|order| hints.note(hint(reader, order % 500)))
                    })
                })
                .collect();
            let mut taken = BTreeSet::new();
            while readers.iter().any(|reader| !reader.is_finished()) {
                taken.extend(hints.take());
            }
            taken
        });
        let mut all = taken;
        loop {
            let rest = hints.take();
            if rest.is_empty() {
                break;
            }
            all.extend(rest);
        }
        assert!(
            !all.is_empty() && all.iter().all(|hint| hint >> 48 < 4 && hint & 0xFFFF_FFFF < 500)
        );
    }
}
