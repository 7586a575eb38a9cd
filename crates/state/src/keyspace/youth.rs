//! Young keys: the newest evictable keys, up to a tenth of the cap (max memory). The hands of SIEVE
//! turn back before them, because a new lock or web session has had no time to earn a mark.
//!
//! Orders compare only within one set of [`Trees`]. So the young bytes are an *allowance*, which
//! the databases of a [group](crate::eviction::group) and the partitions of a keyspace divide among
//! them. An allowance of 0 makes no key young.
//!
//! The young keys follow from the keys and the allowance alone. [`Youth`] only remembers the last
//! result, so that the next search is short. Snapshots do not have it.

use super::{Keyspace, TreeGroup, Trees, usage::Usage};
use crate::{Policy, map::Record};

/// The feature level from which young keys are evicted last, and a new cluster has the policy
/// `volatile`.
pub(crate) const YOUTH_LEVEL: u32 = 8;
/// Young keys take at most this fraction of the cap (1/10).
const YOUNG_PART: u64 = 10;
/// No key has this order, or a higher one.
const NO_ORDER: u64 = u64::MAX;

/// The evictable keys of one set of trees, from an order on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Youth {
    from: u64,
    /// Whether only keys with a deadline are evictable.
    needs_deadline: bool,
    usage: Usage,
}

impl Default for Youth {
    fn default() -> Self {
        Self { from: NO_ORDER, needs_deadline: false, usage: Usage::default() }
    }
}

impl Youth {
    /// The sum that a record belongs to, if it is young.
    pub(super) fn usage_with(&mut self, record: &Record) -> Option<&mut Usage> {
        let is_evictable = !self.needs_deadline || record.deadline().is_some();
        (is_evictable && record.order() >= self.from).then_some(&mut self.usage)
    }

    fn bytes(&self) -> u64 {
        self.usage.as_trees - self.usage.saved
    }
}

impl Trees {
    /// The newest evictable keys that have at most `allowance` bytes together.
    fn find_youth(&self, needs_deadline: bool, allowance: u64) -> Youth {
        let mut youth = match self.youth.needs_deadline == needs_deadline {
            true => self.youth,
            false => Youth { needs_deadline, ..Youth::default() },
        };
        let queues = [Some(&self.expiring), (!needs_deadline).then_some(&self.lasting)];
        if youth.bytes() > allowance {
            let onwards = queues.map(|queue| Some(queue?.records.onwards(youth.from)));
            let mut oldest = merge(onwards, u64::lt);
            while youth.bytes() > allowance
                && let Some(record) = oldest.next()
            {
                youth.usage.subtract(Usage::of(record));
                youth.from = record.order() + 1;
            }
            return youth;
        }
        for record in merge(queues.map(|queue| Some(queue?.records.before(youth.from))), u64::gt) {
            let mut more = youth;
            more.usage.add(Usage::of(record));
            if more.bytes() > allowance {
                return Youth { from: record.order() + 1, ..youth };
            }
            youth = more;
        }
        Youth { from: 0, ..youth }
    }

    /// Panics if the remembered sum is wrong.
    pub(super) fn check_youth(&self) {
        let mut counted = Youth { usage: Usage::default(), ..self.youth };
        for record in self.map.iter() {
            counted.usage_with(record).into_iter().for_each(|sum| sum.add(Usage::of(record)));
        }
        assert_eq!(counted.usage, self.youth.usage, "the young keys have other bytes");
    }
}

/// Merges the records of two queues. `precedes` compares their orders.
fn merge<'a>(
    queues: [Option<impl Iterator<Item = &'a Record>>; 2],
    precedes: fn(&u64, &u64) -> bool,
) -> impl Iterator<Item = &'a Record> {
    let [mut first, mut second] = queues.map(|queue| queue.into_iter().flatten().peekable());
    std::iter::from_fn(move || match (first.peek(), second.peek()) {
        (Some(one), Some(other)) if precedes(&other.order(), &one.order()) => second.next(),
        (None, _) => second.next(),
        (Some(_), _) => first.next(),
    })
}

/// The allowances with which to look for victims, in turn. Young keys go last. Under `volatile`
/// they go only if the data shrink to a lowered limit: stream metadata, scripts and the allocator's
/// surcharge may also take a keyspace above its cap.
pub(crate) fn young_last(
    allowance: u64,
    policy: Policy,
    is_shrinking: bool,
) -> impl Iterator<Item = u64> {
    let takes_young = allowance > 0 && (is_shrinking || policy != Policy::Volatile);
    std::iter::once(allowance).chain(takes_young.then_some(0))
}

impl Keyspace {
    /// The most bytes of young keys under a cap.
    pub(crate) fn young_part(&self, cap: u64) -> u64 {
        let has_hands = matches!(self.policy, Policy::AllKeys | Policy::Volatile);
        if has_hands && self.feature_level >= YOUTH_LEVEL { cap / YOUNG_PART } else { 0 }
    }

    /// The allowance of this keyspace.
    pub(crate) fn young_allowance(&self) -> u64 {
        let own = || self.young_part(self.effective_cap.unwrap_or(0));
        self.shared_cap.map_or_else(own, |shared| shared.young)
    }

    /// Whether it has a key to evict, by the rule of [`young_last`].
    pub(crate) fn has_victims(&self, allowance: u64, is_shrinking: bool) -> bool {
        young_last(allowance, self.policy, is_shrinking).any(|young| match young {
            0 => self.evictable() > 0,
            young => self.evictable_bytes() > young,
        })
    }

    /// The bytes that no write may evict under an allowance, if `spared` evictable bytes stay too.
    pub(crate) fn kept_bytes(&self, allowance: u64, spared: u64) -> u64 {
        let young = if self.policy == Policy::Volatile { allowance } else { 0 };
        self.pinned_bytes() + spared + young.min(self.evictable_bytes().saturating_sub(spared))
    }

    /// The young keys at a place. Half of the allowance is divided equally among the partitions,
    /// and half by their bytes: so neither a nearly empty partition nor a popular one lacks it.
    fn youth_at(&self, place: TreeGroup, mut allowance: u64) -> Option<Youth> {
        let (trees, needs_deadline) = (self.trees(place)?, self.policy != Policy::AllKeys);
        let all = self.evictable_bytes();
        if self.is_divided() && all > allowance {
            let own = self.count(if needs_deadline { trees.expiring_usage } else { trees.usage });
            let by_bytes = (u128::from(allowance) * u128::from(own) / u128::from(all)) as u64;
            // The undivided keys are one more place.
            allowance = by_bytes.midpoint(allowance / (self.scope().len() as u64 + 1));
        }
        Some(trees.find_youth(needs_deadline, allowance))
    }

    /// The order at which the young keys of a place begin. `None` if it has no older victims.
    pub(super) fn first_young(&self, place: TreeGroup, allowance: u64) -> Option<u64> {
        if allowance == 0 {
            return Some(NO_ORDER);
        }
        Some(self.youth_at(place, allowance)?.from).filter(|from| *from > 0)
    }

    /// The same, and remembers the result.
    pub(super) fn advance_youth(&mut self, place: TreeGroup, allowance: u64) -> Option<u64> {
        if allowance == 0 {
            return Some(NO_ORDER);
        }
        let youth = self.youth_at(place, allowance)?;
        self.edit(place, |trees| trees.youth = youth);
        Some(youth.from).filter(|from| *from > 0)
    }
}
