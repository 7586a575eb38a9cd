//! The rules of read leases, as pure functions. `tests/models/lease` checks them.
//!
//! # Invariants
//! - While a lease is valid, its holder has every committed entry. The leader passes no
//!   acknowledgement on to Raft before all holders have sent theirs ([`Grants::release`]).
//! - No other node is elected while a lease is valid. It ends before the leader's own lease, and
//!   the leader neither votes nor transfers leadership before ([`Grants::end_below`]).
//! - A lease ends on its holder first. The holder counts from its request and keeps a margin for
//!   clock drift. The leader counts from its grant.
//! - A lease is valid in one membership only, because the next one has other quorums.

use std::{collections::BTreeMap, time::Duration};

/// A reading of one node's monotonic clock.
pub(crate) type Time = Duration;

/// The part of a lease that its holder uses, in percent. The rest is the margin for clock drift.
const USED_PERCENT: u32 = 90;

/// Orders the messages of one follower, also across its restarts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Sequence {
    /// The follower's boot counter.
    pub(crate) boot: u64,
    /// Counts the follower's messages since its start.
    pub(crate) number: u64,
}

/// A lease, as the leader grants it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Lease {
    /// The leader's term.
    pub(crate) term: u64,
    /// The last entry that may be committed without the holder. It has the leader's term.
    pub(crate) index: u64,
    /// The index of the membership in which the lease is valid.
    pub(crate) membership: u64,
    pub(crate) length: Duration,
}

/// The leader's situation when a follower asks for a lease. The leader has committed an entry of
/// its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leading {
    pub(crate) term: u64,
    /// The end of the leader's own lease.
    pub(crate) until: Time,
    /// The last entry that it knows to be committed.
    pub(crate) committed: u64,
    /// The index of the last membership in its log.
    pub(crate) membership: u64,
    /// Whether that membership is joint. The next one may commit entries without any follower.
    pub(crate) is_joint: bool,
    /// Whether the follower votes in that membership.
    pub(crate) asker_votes: bool,
}

/// The leader's side: who holds a lease, and which entries each follower has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Grants {
    /// The term of the acknowledgements.
    term: u64,
    /// The highest index whose acknowledgement was *released*: passed on to Raft.
    released: u64,
    /// No more leases are granted in the terms below this one.
    ended_below: u64,
    followers: BTreeMap<u64, Follower>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Follower {
    /// The last index that the follower has acknowledged in the present term.
    acknowledged: u64,
    /// Its latest message.
    sequence: Sequence,
    /// The end of its lease.
    until: Time,
}

impl Grants {
    /// Grants or renews a lease of at most `longest`.
    pub(crate) fn grant(
        &mut self,
        now: Time,
        follower: u64,
        sequence: Sequence,
        leading: &Leading,
        longest: Duration,
    ) -> Option<Lease> {
        let Leading { term, membership, .. } = *leading;
        let length = longest.min(leading.until.saturating_sub(now));
        let may_grant = leading.asker_votes && !leading.is_joint && term >= self.ended_below;
        if !(may_grant && !length.is_zero() && self.enter(term)) {
            return None;
        }
        debug_assert!(now + length <= leading.until, "a read lease outlasts the leader's lease");
        let follower = self.followers.entry(follower).or_default();
        follower.sequence = follower.sequence.max(sequence);
        follower.until = follower.until.max(now + length);
        Some(Lease { term, index: self.released.max(leading.committed), membership, length })
    }

    /// Ends the lease of a follower that has returned it, unless it has asked again since.
    pub(crate) fn take_back(&mut self, follower: u64, sequence: Sequence) {
        if let Some(follower) = self.followers.get_mut(&follower)
            && sequence > follower.sequence
        {
            (follower.sequence, follower.until) = (sequence, Time::ZERO);
        }
    }

    /// Records that a follower has the log of the leader of `term`, up to `index`.
    pub(crate) fn acknowledge(&mut self, term: u64, follower: u64, index: u64) {
        if self.enter(term) {
            let follower = self.followers.entry(follower).or_default();
            follower.acknowledged = follower.acknowledged.max(index);
        }
    }

    /// Allows Raft to see an acknowledgement of `index`, which may commit that entry.
    ///
    /// # Errors
    /// If a holder lacks the entry. The error is the time at which its lease ends.
    pub(crate) fn release(&mut self, now: Time, term: u64, index: u64) -> Result<(), Time> {
        // Raft ignores the acknowledgements of earlier terms.
        if !self.enter(term) {
            return Ok(());
        }
        let lacking = self.holders(now).filter(|holder| holder.acknowledged < index);
        if let Some(until) = lacking.map(|holder| holder.until).min() {
            return Err(until);
        }
        self.released = self.released.max(index);
        Ok(())
    }

    /// Grants no more leases in the terms below `term`. Allows this node to vote in that term, and
    /// to transfer leadership.
    ///
    /// # Errors
    /// While a follower may hold a lease. The error is the time at which the last one ends.
    pub(crate) fn end_below(&mut self, now: Time, term: u64) -> Result<(), Time> {
        self.ended_below = self.ended_below.max(term);
        self.holders(now).map(|holder| holder.until).max().map_or(Ok(()), Err)
    }

    /// Whether no more leases are granted in `term`.
    pub(crate) fn has_ended(&self, term: u64) -> bool {
        term < self.ended_below
    }

    /// Whether Raft may see an acknowledgement of `index` in `term`. That never changes back.
    pub(crate) fn has_released(&self, term: u64, index: u64) -> bool {
        (term, index) <= (self.term, self.released)
    }

    /// The last entry that a follower has, and the last one that any follower has.
    pub(crate) fn progress(&self, follower: u64) -> (u64, u64) {
        let all = self.followers.values().map(|follower| follower.acknowledged);
        let own = self.followers.get(&follower).map(|follower| follower.acknowledged);
        (own.unwrap_or(0), all.max().unwrap_or(0))
    }

    fn holders(&self, now: Time) -> impl Iterator<Item = &Follower> {
        self.followers.values().filter(move |follower| now < follower.until)
    }

    /// Advances to `term` if it is later, and returns whether `term` is now the latest one. A new
    /// term voids the acknowledgements, but no lease.
    fn enter(&mut self, term: u64) -> bool {
        if term > self.term {
            (self.term, self.released) = (term, 0);
            self.followers.values_mut().for_each(|follower| follower.acknowledged = 0);
        }
        term == self.term
    }
}

/// The follower's side.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Holder {
    /// Its latest message.
    sequence: Sequence,
    /// When that was sent.
    sent: Time,
    /// The lease, and its end.
    held: Option<(Lease, Time)>,
}

impl Holder {
    /// A follower that has just started, with its boot counter.
    pub(crate) fn new(boot: u64) -> Self {
        Self { sequence: Sequence { boot, number: 0 }, sent: Time::ZERO, held: None }
    }

    /// Begins a request for a lease.
    pub(crate) fn ask(&mut self, now: Time) -> Sequence {
        self.sequence.number += 1;
        self.sent = now;
        self.sequence
    }

    /// Takes the lease that answers the request `sequence`, unless this follower has sent a later
    /// message since.
    pub(crate) fn accept(&mut self, sequence: Sequence, lease: Lease) {
        if sequence == self.sequence {
            self.held = Some((lease, self.sent + lease.length * USED_PERCENT / 100));
        }
    }

    /// Drops the lease, and begins the message that tells the leader.
    pub(crate) fn give_back(&mut self) -> Sequence {
        self.held = None;
        self.sequence.number += 1;
        self.sequence
    }

    /// The lease and its end, if a read may use the lease at `now`. `term` and `index` are those of
    /// the last entry in the follower's log, which then has every entry that was committed before
    /// `now`. The read must also pass [`Lease::is_valid_in`].
    pub(crate) fn valid(&self, now: Time, term: u64, index: u64) -> Option<(Lease, Time)> {
        self.held
            .filter(|(lease, until)| now < *until && term == lease.term && index >= lease.index)
    }
}

impl Lease {
    /// Whether a read may use a state whose membership has this index. The state must have every
    /// membership that was in the log when the read began.
    pub(crate) fn is_valid_in(&self, membership: u64) -> bool {
        membership == self.membership
    }
}
