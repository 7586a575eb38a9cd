//! The leader's side of read leases: grants them, and holds back commits for their holders.
//!
//! Every write waits for the slowest holder. So a follower gets a lease only while it keeps up: it
//! must have the entries that another follower had at its previous request.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use super::LENGTH;
use crate::{
    planted::{self, Bug},
    raft::lease_rules::{Grants, Leading, Lease, Sequence, Time},
};

/// How long a holder that has delayed writes gets no lease.
const PENALTY: Duration = Duration::from_secs(2);

/// The leases that this node has granted.
#[derive(Debug)]
pub(crate) struct Grantor {
    /// Whether this node grants any (`--read-leases`).
    is_enabled: bool,
    /// The zero of the rules' `Time`.
    origin: Instant,
    state: Mutex<State>,
    /// Reports acknowledgements and returned leases.
    changed: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    grants: Grants,
    /// By the follower's Raft id.
    paces: BTreeMap<u64, Pace>,
}

/// Whether a follower keeps up.
#[derive(Debug, Default)]
struct Pace {
    /// The index that the follower must have at its next request, and when that goal expires.
    goal: (u64, Time),
    /// The result of `keeps_up` at the follower's previous request.
    kept_up: bool,
    /// The end of the follower's penalty.
    refused_until: Time,
}

impl Pace {
    /// Whether the follower may get a lease, and sets its next goal. `own` is the follower's last
    /// index, and `fastest` the highest last index of any follower.
    ///
    /// Without a recent goal, the follower must have `fastest`. A follower that kept up before and
    /// now misses its goal gets the penalty.
    fn keeps_up(&mut self, now: Time, own: u64, fastest: u64) -> bool {
        let (goal, until) = std::mem::replace(&mut self.goal, (fastest, now + LENGTH));
        let is_recent = now < until;
        let keeps_up = own >= if is_recent { goal } else { fastest };
        if is_recent && self.kept_up && !keeps_up {
            self.refused_until = now + PENALTY;
        }
        self.kept_up = keeps_up && now >= self.refused_until;
        self.kept_up
    }
}

impl Grantor {
    pub(crate) fn new(is_enabled: bool) -> Self {
        let (state, changed) = Default::default();
        Self { is_enabled, origin: Instant::now(), state, changed }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// A moment, as the rules count time.
    pub(crate) fn time(&self, at: Instant) -> Time {
        at.saturating_duration_since(self.origin)
    }

    /// Grants or renews a lease, if the rules allow it and the follower keeps up.
    pub(crate) fn grant(
        &self,
        follower: u64,
        sequence: Sequence,
        leading: &Leading,
    ) -> Option<Lease> {
        let State { grants, paces } = &mut *self.state.lock();
        let now = self.origin.elapsed();
        paces.retain(|_, pace| now < pace.goal.1.max(pace.refused_until));
        let (own, fastest) = grants.progress(follower);
        let keeps_up = paces.entry(follower).or_default().keeps_up(now, own, fastest);
        (self.is_enabled && keeps_up)
            .then(|| grants.grant(now, follower, sequence, leading, LENGTH))?
    }

    /// Ends a lease that its holder has returned.
    pub(crate) fn take_back(&self, follower: u64, sequence: Sequence) {
        self.state.lock().grants.take_back(follower, sequence);
        self.changed.send_replace(());
    }

    /// Records a follower's acknowledgement, and returns once Raft may see it.
    pub(crate) async fn release(&self, term: u64, follower: u64, index: u64) {
        self.state.lock().grants.acknowledge(term, follower, index);
        self.changed.send_replace(());
        if !planted::has(Bug::CommitBeforeHolders) {
            self.until(|grants, now| grants.release(now, term, index)).await;
        }
    }

    /// Grants no more leases in the terms below `term`. False while a follower may still hold one.
    pub(crate) fn try_end_below(&self, term: u64) -> bool {
        self.state.lock().grants.end_below(self.origin.elapsed(), term).is_ok()
    }

    /// As [`Self::try_end_below`], but waits until all leases are returned or have expired. A
    /// holder returns its lease as soon as a renewal is refused.
    pub(crate) async fn end_below(&self, term: u64) {
        self.until(|grants, now| grants.end_below(now, term)).await;
    }

    /// Whether no more leases are granted in `term`.
    pub(crate) fn has_ended(&self, term: u64) -> bool {
        self.state.lock().grants.has_ended(term)
    }

    /// Checks an acknowledgement that Raft is about to see.
    pub(crate) fn assert_released(&self, term: u64, index: u64) {
        debug_assert!(
            !self.is_enabled
                || self.state.lock().grants.has_released(term, index)
                || planted::has(Bug::CommitBeforeHolders),
            "entry {index} may be committed before the holders of read leases have it"
        );
    }

    /// Retries `rule` until it succeeds: after each change, and at the latest at the time in its
    /// error.
    async fn until(&self, rule: impl Fn(&mut Grants, Time) -> Result<(), Time>) {
        let mut changes = self.changed.subscribe();
        loop {
            let Err(next) = rule(&mut self.state.lock().grants, self.origin.elapsed()) else {
                return;
            };
            drop(timeout_at(self.origin + next, changes.changed()).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn ask(grantor: &Grantor, follower: u64, number: u64) -> bool {
        let until = grantor.time(Instant::now() + LENGTH);
        let leading = Leading {
            term: 1,
            until,
            committed: 1,
            membership: 0,
            is_joint: false,
            asker_votes: true,
        };
        grantor.grant(follower, Sequence { boot: 1, number }, &leading).is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_for_the_holder_or_for_the_end_of_its_lease() {
        let (grantor, begun) = (Grantor::new(true), Instant::now());
        assert!(ask(&grantor, 3, 1));
        let mut first = Box::pin(grantor.release(1, 2, 7));
        assert_eq!((&mut first).now_or_never(), None);
        grantor.release(1, 3, 7).await;
        assert_eq!(first.now_or_never(), Some(()));
        assert_eq!(begun.elapsed(), Duration::ZERO);
        grantor.release(1, 2, 8).await;
        assert_eq!(begun.elapsed(), LENGTH);
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_whose_disk_hangs_is_not_renewed() {
        let grantor = Grantor::new(true);
        assert!(ask(&grantor, 3, 1));
        let mut write = Box::pin(grantor.release(1, 2, 7));
        assert_eq!((&mut write).now_or_never(), None);
        assert!(ask(&grantor, 3, 2), "the entry may be on its way");
        assert!(!ask(&grantor, 3, 3));
        grantor.take_back(3, Sequence { boot: 1, number: 4 });
        assert_eq!(write.now_or_never(), Some(()));
        grantor.release(1, 3, 7).await;
        assert!(!ask(&grantor, 3, 5), "it has caught up, but may hang again");
        tokio::time::advance(PENALTY).await;
        assert!(ask(&grantor, 3, 6));
    }

    #[tokio::test]
    async fn a_leader_without_the_setting_grants_nothing() {
        assert!(!ask(&Grantor::new(false), 3, 1));
    }
}
