//! Which key of a keyspace is evicted next.
//!
//! Keys with and without a deadline have separate SIEVE queues, each with a *hand* that looks for a
//! key without a *mark* of use. *Spared* keys, such as those of the current write, are skipped.
//!
//! In a divided keyspace, a partition gives the victim with a probability in proportion to its
//! evictable keys. Taking turns, or taking the largest, would lose hits under a popular hash tag.

use super::{Keyspace, TreeGroup, Trees, hash, older_victim, trees::MAX_SPARED};
use crate::{Policy, ValueType, map::Record};

/// From this feature level on, the queues of a keyspace act as one, and a victim may give way to an
/// [older one](older_victim). Below it, they take turns to give victims.
pub(super) const ONE_QUEUE_LEVEL: u32 = 6;

impl Keyspace {
    /// The number of keys that the policy may evict.
    pub(crate) fn evictable(&self) -> u64 {
        match self.policy {
            Policy::NoEviction => 0,
            Policy::AllKeys => self.sums_in_scope().keys,
            Policy::Volatile | Policy::VolatileTtl => self.sums_in_scope().expiring,
        }
    }

    /// The counted bytes that the policy may evict.
    pub(crate) fn evictable_bytes(&self) -> u64 {
        match self.policy {
            Policy::NoEviction => 0,
            Policy::AllKeys => self.count(self.sums_in_scope().usage),
            Policy::Volatile | Policy::VolatileTtl => {
                self.count(self.sums_in_scope().expiring_usage)
            }
        }
    }

    /// The counted bytes that the policy may not evict.
    pub(crate) fn pinned_bytes(&self) -> u64 {
        self.bytes() - self.evictable_bytes()
    }

    /// Moves a hand past one key, and returns the key if it has no mark or `is_forced` is set.
    /// `nth` is below [`Self::evictable`] and chooses the partition. `random` chooses the queue.
    pub(crate) fn step_hand(
        &mut self,
        allowance: u64,
        nth: u64,
        random: u64,
        is_forced: bool,
    ) -> Option<Record> {
        let needs_deadline = self.policy != Policy::AllKeys;
        let (place, young) = self
            .places_from(nth)
            .find_map(|place| Some((place, self.advance_youth(place, allowance)?)))?;
        self.edit(place, |trees| trees.step_hand(needs_deadline, young, random, is_forced))
    }

    /// Whether a write can shrink the keyspace to `to` bytes while `spared` stays. Without eviction
    /// only expired keys can go, which this does not count: it returns `true`.
    pub(crate) fn can_shrink<'a>(
        &self,
        to: u64,
        spared: impl IntoIterator<Item = &'a Record>,
    ) -> bool {
        let is_evictable =
            |record: &&Record| self.policy == Policy::AllKeys || record.deadline().is_some();
        let spared = spared.into_iter().filter(is_evictable).map(|record| self.bytes_of(record));
        self.policy == Policy::NoEviction
            || self.kept_bytes(self.young_allowance(), spared.sum()) <= to
    }

    /// The next key to evict, skipping spared ones and the young keys of this `allowance`. If more
    /// than [`SURELY_SPARED`](super::SURELY_SPARED) keys are spared, it may miss a key that could
    /// go. The key stays until [`Self::evict`] removes it.
    pub(crate) fn victim(
        &mut self,
        allowance: u64,
        spared: impl Fn(&Record) -> bool + Copy,
    ) -> Option<Record> {
        let victim = match self.policy {
            Policy::NoEviction => return None,
            Policy::VolatileTtl => return self.by_deadline().find(|one| !spared(one)).cloned(),
            Policy::Volatile => return self.victim_of_hand(true, allowance, spared),
            Policy::AllKeys => self.victim_of_hand(false, allowance, spared)?,
        };
        let alone = [(0, &*self)].into_iter();
        let Some((_, older)) = older_victim(alone, 0, &victim, allowance, spared) else {
            return Some(victim);
        };
        self.hold_hand(&victim);
        Some(older)
    }

    /// A number below [`Self::evictable`] that changes with each eviction, alike on all nodes.
    pub(super) fn random_key_number(&self) -> Option<u64> {
        hash(&self.evictions.to_le_bytes()).checked_rem(self.evictable())
    }

    /// The place of the `nth` evictable key, and then the others. These count only if all keys of
    /// the first are young or spared.
    fn places_from(&self, nth: u64) -> impl Iterator<Item = TreeGroup> + use<> {
        let chosen = self.place_of_nth(nth, self.policy != Policy::AllKeys);
        let all = self.places(self.scope());
        let later = all.clone().filter(move |place| *place > chosen);
        [chosen].into_iter().chain(later).chain(all.filter(move |place| *place < chosen))
    }

    /// Moves the hands until one has passed a victim.
    fn victim_of_hand(
        &mut self,
        needs_deadline: bool,
        allowance: u64,
        spared: impl Fn(&Record) -> bool + Copy,
    ) -> Option<Record> {
        let moves_both = !needs_deadline && self.feature_level >= ONE_QUEUE_LEVEL;
        let victim = |trees: &mut Trees, young, most| {
            let of_both = moves_both.then(|| trees.victim_of_both(young, spared)).flatten();
            of_both.or_else(|| trees.victim(needs_deadline, young, spared, most))
        };
        if !self.is_divided() {
            let young = self.advance_youth(None, allowance)?;
            return victim(&mut self.whole, young, MAX_SPARED);
        }
        if self.evictable_bytes() <= allowance {
            return None;
        }
        self.places_from(self.random_key_number()?).find_map(|place| {
            let most = self.trees(place)?.most_spared();
            let young = self.advance_youth(place, allowance)?;
            self.edit(place, |trees| victim(trees, young, most))
        })
    }

    /// The keys with the nearest deadlines that have this many bytes together, without spared ones.
    /// All of them if that is not enough.
    pub(crate) fn next_to_expire(
        &self,
        bytes: u64,
        spared: impl Fn(&Record) -> bool,
    ) -> Vec<Record> {
        if bytes == 0 {
            return Vec::new();
        }
        let (mut found, mut records) = (0, self.by_deadline().filter(|record| !spared(record)));
        let next = || {
            let next = records.next().filter(|_| found < bytes)?;
            found += self.bytes_of(next);
            Some(next.clone())
        };
        std::iter::from_fn(next).collect()
    }

    /// Removes a victim and remembers its fingerprint.
    pub(crate) fn evict(&mut self, victim: &Record) {
        self.ghost.put(hash(victim.key()), self.keys());
        self.remove(victim.key());
        self.evictions += 1;
        let may_hold_jobs = matches!(
            victim.value_type(),
            ValueType::List | ValueType::Stream | ValueType::SortedSet
        );
        self.queue_evictions += u64::from(may_hold_jobs && victim.deadline().is_none());
    }
}
