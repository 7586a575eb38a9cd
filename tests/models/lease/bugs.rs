//! Planted bugs, one for each rule. A bug changes what the rules see, and never the rules.

use super::{
    model::{Entry, LEADER, Leases, Node, PROMISE, TICK, World},
    rules::{Holder, Leading, Lease, Sequence, Time},
};

/// A rule that does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Raft sees an acknowledgement while a holder lacks the entry.
    NotHeldBack,
    /// An acknowledgement of an earlier term counts.
    OldAcknowledgement,
    /// A holder acknowledges an entry that a restart can lose.
    AcknowledgedFromMemory,
    /// A lease ends after the leader's own.
    OutlastsLeader,
    /// The leader's own lease lasts as long as a promise.
    NoLeaderMargin,
    /// The leader's own lease comes from a quorum of an earlier membership than the lease's.
    OldQuorum,
    /// A shorter lease replaces a longer one on the leader.
    RenewalShortens,
    /// The holder counts from the answer.
    CountedFromAnswer,
    NoHolderMargin,
    /// A lease is used before the holder has its index.
    UsedBeforeIndex,
    /// A lease is used with a log of another term.
    UsedInAnyTerm,
    /// The index of a lease ignores the acknowledgements that were released.
    IndexIgnoresReleased,
    /// The index of a lease ignores what the leader knows to be committed.
    IndexIgnoresCommitted,
    /// A leader grants before it has committed an entry of its term.
    GrantsBeforeCommit,
    VotesWithLeases,
    TransfersWithLeases,
    /// A late transfer releases the promises of a later term.
    LateTransfer,
    /// A leader grants after it has ended the leases.
    GrantsAfterEnd,
    NewTermForgetsLeases,
    /// A restarted leader continues in its term.
    RestartedLeaderLeads,
    /// A restarted leader votes at once.
    RestartedLeaderVotes,
    /// A restarted leader stands at once.
    RestartedLeaderStands,
    /// A restarted follower votes at once.
    RestartedFollowerVotes,
    /// A holder uses a lease that it has returned.
    KeptAfterReturn,
    /// A late return ends a newer lease.
    LateReturn,
    /// A holder accepts an answer although it has asked again, or returned the lease.
    LateAnswer,
    NoBootCounter,
    GrantsInJoint,
    GrantsToLearner,
    ValidInAnyMembership,
    /// A read does not wait for a write in the log.
    IgnoresPendingWrite,
    /// A read does not wait for a membership in the log.
    IgnoresPendingMembership,
}

/// The calls of the rules.
impl Leases {
    pub(crate) fn release(&self, world: &mut World, index: u8) -> Result<(), Time> {
        let now = if self.has(Bug::NotHeldBack) { Time::MAX } else { world.now(LEADER) };
        world.grants.release(now, world.term, index.into())
    }

    pub(crate) fn grant(
        &self,
        world: &mut World,
        request: (u64, Sequence),
        mut leading: Leading,
        longest: u8,
    ) -> Option<Lease> {
        match self.bug {
            Some(Bug::OutlastsLeader) if world.now(LEADER) < leading.until => {
                leading.until = Time::MAX;
            }
            Some(Bug::NoLeaderMargin) if !leading.until.is_zero() => leading.until += PROMISE / 10,
            Some(Bug::OldQuorum) => leading.until = world.confirmed(0)? + PROMISE * 9 / 10,
            Some(Bug::RenewalShortens) => world.grants.take_back(request.0, request.1),
            Some(Bug::IndexIgnoresCommitted) => leading.committed = 0,
            Some(Bug::GrantsInJoint) => leading.is_joint = false,
            Some(Bug::GrantsToLearner) => leading.asker_votes = true,
            _ => {}
        }
        let (now, longest) = (world.now(LEADER), TICK * longest.into());
        let mut lease = world.grants.grant(now, request.0, request.1, &leading, longest)?;
        if self.has(Bug::IndexIgnoresReleased) {
            lease.index = leading.committed;
        }
        Some(lease)
    }

    pub(crate) fn take_back(&self, world: &mut World, node: usize, mut sequence: Sequence) {
        if self.has(Bug::LateReturn) {
            sequence = world.nodes[node].latest;
            sequence.number += 1;
        }
        world.grants.take_back(node as u64, sequence);
    }

    pub(crate) fn end_below(&self, world: &mut World, term: u64) -> Result<(), Time> {
        let term = if self.has(Bug::GrantsAfterEnd) { 0 } else { term };
        world.grants.end_below(world.now(LEADER), term)
    }

    pub(crate) fn accept(
        &self,
        now: Time,
        node: &mut Node,
        mut sequence: Sequence,
        mut lease: Lease,
    ) {
        match self.bug {
            Some(Bug::CountedFromAnswer) if sequence == node.latest => {
                sequence = node.holder.ask(now);
            }
            Some(Bug::NoHolderMargin) => lease.length = lease.length * 10 / 9,
            Some(Bug::LateAnswer) => sequence = node.latest,
            _ => {}
        }
        node.holder.accept(sequence, lease);
    }

    pub(crate) fn give_back(&self, holder: &mut Holder) -> Sequence {
        if self.has(Bug::KeptAfterReturn) { holder.clone().give_back() } else { holder.give_back() }
    }

    pub(crate) fn restart(&self, node: &mut Node) {
        let boot = node.latest.boot + u64::from(!self.has(Bug::NoBootCounter));
        (node.holder, node.latest) = (Holder::new(boot), Sequence { boot, number: 0 });
        if self.has(Bug::AcknowledgedFromMemory) {
            node.has = node.matched;
        }
    }

    pub(crate) fn valid(&self, world: &World, node: usize, mut last: (u64, u64)) -> Option<Lease> {
        match self.bug {
            Some(Bug::UsedBeforeIndex) => last.1 = u64::MAX,
            Some(Bug::UsedInAnyTerm) => last.0 = world.term,
            _ => {}
        }
        world.nodes[node].holder.valid(world.now(node), last.0, last.1).map(|(lease, _)| lease)
    }

    /// Whether a read waits until this entry is applied.
    pub(crate) fn waits_for(&self, entry: Entry) -> bool {
        (entry == Entry::Write && !self.has(Bug::IgnoresPendingWrite))
            || (entry.is_membership() && !self.has(Bug::IgnoresPendingMembership))
    }

    pub(crate) fn is_valid_in(&self, lease: &Lease, membership: u8) -> bool {
        let any = self.has(Bug::ValidInAnyMembership);
        lease.is_valid_in(if any { lease.membership } else { membership.into() })
    }
}
