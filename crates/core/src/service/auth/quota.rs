//! Per-client quotas of sessions and of leases, so that no client can use up all of them.
//!
//! The replicated state has a *table* of sessions and one of leases (locks and fill leases). It
//! limits each for all clients together, and does not know who holds what. So each node counts what
//! its own clients have opened, in one `Quota` for each table.
//!
//! A *part* is one session or lease, with the amount that it takes of its table. Its *owner* is the
//! client: a role at an address. An owner may hold as much as it leaves free for all others. So an
//! owner that tries three nodes one after another still leaves an eighth.
//!
//! A part can expire, or end through another node. A *sweep* compares the parts with the state, and
//! removes those that have ended.
//!
//! # Invariants
//! - `sums` has the sum of the parts of each owner, and no zeros.
//! - A part that has ended elsewhere may still count, until the next sweep.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::Owner;

/// The least time between two sweeps, because each one lists the whole table.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// From this many parts on, even an owner with few parts takes the slow path, which sweeps.
const MAX_UNCHECKED_PARTS: usize = 4096;
/// A sweep keeps younger parts, because this node may not have applied their writes yet.
const APPLY_GRACE: Duration = Duration::from_secs(10);

/// How full the table is.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TableUsage {
    pub(crate) used: u64,
    pub(crate) limit: u64,
}

/// One session or lease.
struct Part {
    owner: Owner,
    /// 1 for a session, and the bytes for a lease.
    amount: u64,
    since: Instant,
    /// The expiry of a part on another shard, which a sweep cannot find in this node's state.
    until: Option<Instant>,
}

#[derive(Default)]
struct Held {
    /// By session id or lease token. A lease has a provisional number until it gets its token.
    parts: HashMap<u64, Part>,
    sums: HashMap<Owner, u64>,
    swept_at: Option<Instant>,
}

/// The parts of one table.
#[derive(Default)]
pub(crate) struct Quota(Mutex<Held>);

impl Held {
    fn sum_with(&self, owner: Owner, amount: u64) -> u64 {
        self.sums.get(&owner).copied().unwrap_or(0) + amount
    }

    fn add(&mut self, number: u64, part: Part) {
        debug_assert!(part.amount > 0, "an empty part leaves a zero in the sums");
        self.remove(number);
        *self.sums.entry(part.owner).or_default() += part.amount;
        self.parts.insert(number, part);
    }

    fn remove(&mut self, number: u64) -> Option<Part> {
        let part = self.parts.remove(&number)?;
        if let Some(sum) = self.sums.get_mut(&part.owner) {
            *sum -= part.amount;
            if *sum == 0 {
                self.sums.remove(&part.owner);
            }
        }
        Some(part)
    }
}

impl Quota {
    /// The fast path, which needs no read of the state: adds a part if its owner then holds at most
    /// `unchecked_amount`. Returns false otherwise, or if there are `MAX_UNCHECKED_PARTS` already.
    /// The caller must then use `take`.
    pub(crate) fn take_if_small(
        &self,
        owner: Owner,
        number: u64,
        amount: u64,
        unchecked_amount: u64,
    ) -> bool {
        let mut held = self.0.lock();
        let fits = held.sum_with(owner, amount) <= unchecked_amount
            && held.parts.len() < MAX_UNCHECKED_PARTS;
        if fits {
            held.add(number, Part { owner, amount, since: Instant::now(), until: None });
        }
        fits
    }

    /// Adds a part. Returns false instead if its owner would hold more than stays free.
    pub(crate) fn take(&self, owner: Owner, number: u64, amount: u64, usage: TableUsage) -> bool {
        let mut held = self.0.lock();
        let own = held.sum_with(owner, amount);
        // The state may not have all of the owner's parts yet.
        let left = usage.limit.saturating_sub(own.max(usage.used));
        let fits = own <= left;
        if fits {
            held.add(number, Part { owner, amount, since: Instant::now(), until: None });
        }
        fits
    }

    /// Gives a part another number: a lease gets its token.
    pub(crate) fn renumber(&self, from: u64, to: u64) {
        let mut held = self.0.lock();
        if let Some(part) = held.remove(from) {
            held.add(to, part);
        }
    }

    /// Records that a part is on another shard, and expires there after `time`.
    pub(crate) fn expire_after(&self, number: u64, time: Duration) {
        if let Some(part) = self.0.lock().parts.get_mut(&number) {
            part.until = Instant::now().checked_add(time);
        }
    }

    /// Removes a part that has ended.
    pub(crate) fn release(&self, number: u64) {
        self.0.lock().remove(number);
    }

    /// Whether a sweep is due. If so, records it as begun, and the caller should call `retain`.
    pub(crate) fn begin_sweep_if_due(&self) -> bool {
        let (mut held, now) = (self.0.lock(), Instant::now());
        let may = held.swept_at.is_none_or(|at| now.duration_since(at) >= SWEEP_INTERVAL);
        if may {
            held.swept_at = Some(now);
        }
        may
    }

    /// Sweeps: removes the parts that have ended. `is_open` tells whether the state has a number.
    pub(crate) fn retain(&self, is_open: impl Fn(u64) -> bool) {
        let mut held = self.0.lock();
        let ended = |(number, part): (&u64, &Part)| {
            let has_ended = match part.until {
                Some(until) => until <= Instant::now(),
                None => part.since.elapsed() >= APPLY_GRACE && !is_open(*number),
            };
            has_ended.then_some(*number)
        };
        let ended: Vec<_> = held.parts.iter().filter_map(ended).collect();
        for number in ended {
            held.remove(number);
        }
        debug_assert_eq!(
            held.sums.values().sum::<u64>(),
            held.parts.values().map(|part| part.amount).sum::<u64>(),
            "the sums of the owners differ from their parts"
        );
    }

    /// The owner of a part, if it was opened here.
    pub(crate) fn owner(&self, number: u64) -> Option<Owner> {
        self.0.lock().parts.get(&number).map(|part| part.owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{Ctx, RoleId};

    #[tokio::test(start_paused = true)]
    async fn a_part_on_another_shard_counts_until_its_time_is_over() {
        let (shares, owner) =
            (Quota::default(), Owner { role: RoleId::NODE, address: [1, 2, 3, 4].into() });
        assert!(shares.take_if_small(owner, 1, 1, 1));
        shares.expire_after(1, 3 * APPLY_GRACE);
        for expected in [Some(owner), None] {
            tokio::time::advance(2 * APPLY_GRACE).await;
            shares.retain(|_| false);
            assert_eq!(shares.owner(1), expected);
        }
    }

    const LIMIT: u64 = 1000;

    fn from(address: &str) -> Owner {
        let from = Some(format!("{address}:1").parse().unwrap());
        Owner::of(Ctx { from, ..Ctx::default() }).unwrap()
    }

    /// Takes as much as the owner gets.
    fn fill(shares: &[Quota], owner: Owner, used: &mut u64) -> u64 {
        let before = *used;
        while shares
            .iter()
            .any(|one| one.take(owner, *used, 1, TableUsage { used: *used, limit: LIMIT }))
        {
            *used += 1;
        }
        *used - before
    }

    #[test]
    fn a_caller_leaves_room_for_others_also_on_several_nodes() {
        let (nodes, mut used) = ([(); 3].map(|()| Quota::default()), 0);
        let greedy = fill(&nodes, from("10.0.0.1"), &mut used);
        let others = [from("10.0.0.2"), from("10.0.0.3")].map(|one| fill(&nodes, one, &mut used));
        assert_eq!(greedy, 500 + 250 + 125);
        assert!(others.iter().all(|count| *count > 10), "{others:?}");
    }

    #[test]
    fn the_share_counts_while_the_state_is_behind() {
        let shares = Quota::default();
        let usage = TableUsage { used: 0, limit: LIMIT };
        let taken = (0..LIMIT).take_while(|i| shares.take(from("10.0.0.1"), *i, 1, usage)).count();
        assert_eq!(taken, 500);
    }

    #[tokio::test(start_paused = true)]
    async fn what_has_ended_no_longer_counts() {
        let shares = Quota::default();
        let (owner, usage) = (from("10.0.0.1"), TableUsage { used: 0, limit: 6 });
        assert!(
            (0..3).all(|i| shares.take(owner, i, 1, usage)) && !shares.take(owner, 3, 1, usage)
        );
        shares.release(0);
        assert!(shares.take(owner, 3, 1, usage) && !shares.take(owner, 4, 1, usage));
        shares.renumber(3, 9);
        shares.retain(|_| false);
        assert_eq!(shares.owner(9), Some(owner), "the state may not have it yet");
        tokio::time::advance(APPLY_GRACE).await;
        assert!(shares.begin_sweep_if_due() && !shares.begin_sweep_if_due());
        shares.retain(|number| number == 9);
        assert_eq!([1, 2, 9].map(|number| shares.owner(number)), [None, None, Some(owner)]);
        assert!(shares.take(owner, 4, 2, usage), "two parts have ended");
    }

    #[test]
    fn all_addresses_of_a_network_are_one_owner() {
        assert_eq!(from("[2001:db8::1]"), from("[2001:db8::2:1]"));
        assert_ne!(from("[2001:db8::1]"), from("[2001:db8:0:1::1]"));
        assert_eq!(from("[::ffff:10.0.0.1]"), from("10.0.0.1"));
        assert_eq!(Owner::of(Ctx::default()), None);
    }
}
