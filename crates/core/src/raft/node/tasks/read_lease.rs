//! The follower's side of read leases: renews a lease while LEASE reads arrive, and answers these
//! reads from the local state.

use std::{
    sync::{
        Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{ServerState, async_runtime::WatchReceiver as _};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

use crate::{
    admission::event_loop::LongMutex,
    error::NodeRef,
    observe::{LeaseRead, LeaseReads, step},
    planted::{self, Bug},
    raft::{
        lease_rules::Holder,
        node::Node,
        reads::leases::{
            LENGTH, RENEWALS,
            unapplied::{Conflicts, Unapplied},
        },
    },
    state::{Answer, Query},
};

/// A follower returns its lease after this time without a read, so that writes do not wait for it.
const IDLE: Duration = Duration::from_secs(10);

/// This node's lease.
#[derive(Debug)]
pub(crate) struct OwnLease {
    /// The zero of the times in `holder`.
    origin: Instant,
    holder: Mutex<Holder>,
    /// The leader that may count this node as a holder.
    grantor: Mutex<Option<NodeRef>>,
    /// Whether a LEASE read has arrived since the last round of `run`.
    was_wanted: AtomicBool,
    unapplied: LongMutex<Unapplied>,
    counts: LeaseReads,
}

impl OwnLease {
    pub(crate) fn new(boot_counter: u64, counts: LeaseReads) -> Self {
        Self {
            origin: Instant::now(),
            holder: Mutex::new(Holder::new(boot_counter)),
            grantor: Mutex::default(),
            was_wanted: AtomicBool::new(false),
            unapplied: LongMutex::default(),
            counts,
        }
    }
}

/// Keeps a lease while the node gets reads for it. Runs until the node is dropped.
pub(crate) async fn run(node: Weak<Node>, election_timeout: Duration) {
    // A lease is no longer than the leader's own.
    let mut rounds = interval(LENGTH.min(election_timeout) / RENEWALS);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut wanted_until = Instant::now();
    loop {
        rounds.tick().await;
        let Some(node) = node.upgrade() else { return };
        if node.own_lease.was_wanted.swap(false, Ordering::Relaxed) {
            wanted_until = Instant::now() + IDLE;
        }
        let follows = node.metrics.borrow_watched().state == ServerState::Follower;
        match node.leader().filter(|_| follows && Instant::now() < wanted_until) {
            Some(leader) => node.renew_lease(leader).await,
            None => node.return_lease().await,
        }
    }
}

impl Node {
    async fn renew_lease(&self, leader: NodeRef) {
        let own = &self.own_lease;
        let sequence = {
            let mut holder = own.holder.lock();
            // Under the lock, so that no request follows the return of a node that stops.
            if self.stopping.load(Ordering::Acquire) {
                return;
            }
            *own.grantor.lock() = Some(leader.clone());
            holder.ask(own.origin.elapsed())
        };
        match self.client(&leader).read_lease(sequence, false, Instant::now() + LENGTH).await {
            Ok(Some(lease)) => own.holder.lock().accept(sequence, lease),
            Ok(None) => self.return_lease().await,
            Err(error) => tracing::debug!(%error, "the read lease was not renewed"),
        }
    }

    /// Drops this node's read lease and tells the leader, so that writes need not wait for its end.
    pub(crate) async fn return_lease(&self) {
        let own = &self.own_lease;
        let (sequence, grantor) = {
            let mut holder = own.holder.lock();
            (holder.give_back(), own.grantor.lock().take())
        };
        if let Some(leader) = grantor {
            // If the message is lost, the lease ends by itself.
            drop(self.client(&leader).read_lease(sequence, true, Instant::now() + LENGTH).await);
        }
    }

    /// Answers a LEASE read under this follower's read lease. `None` if the read needs the leader.
    ///
    /// The answer's revision may be below that of acknowledged writes to other keys.
    pub async fn read_under_lease(&self, query: &Query, deadline: Instant) -> Option<Answer> {
        if !self.options.read_leases {
            return None;
        }
        let own = &self.own_lease;
        let (how, answer) = match self.read_if_holder(query, deadline).await {
            Some((how, answer)) => (how, Some(answer)),
            None if self.is_leader() => (LeaseRead::Leader, None),
            None => (LeaseRead::NoLease, None),
        };
        if !own.was_wanted.load(Ordering::Relaxed) {
            own.was_wanted.store(true, Ordering::Relaxed);
        }
        own.counts.count(how);
        answer
    }

    /// Reads from the local state, once the unapplied entries that may change the answer are
    /// applied. Also returns what the read has waited for. `None` without a valid lease, or if the
    /// lease or the deadline ends first.
    async fn read_if_holder(
        &self,
        query: &Query,
        deadline: Instant,
    ) -> Option<(LeaseRead, Answer)> {
        let (own, last) = (&self.own_lease, self.log.last()?);
        let (lease, until) =
            own.holder.lock().valid(own.origin.elapsed(), last.term, last.index)?;
        // A count: the index of the last applied entry, plus one.
        let applied = self.shared.applied();
        let Conflicts { last_write, clock } = if applied > last.index {
            Conflicts::default()
        } else {
            own.unapplied.lock().conflicts(&self.log, applied, last, query)
        };
        // The entry may never be committed. Once the lease is over, the next leader knows.
        let wait = async |index: u64| {
            let _step = step("apply");
            timeout_at(deadline.min(own.origin + until), self.shared.wait_applied(index)).await.ok()
        };
        let read = || {
            let machine = self.shared.read();
            lease.is_valid_in(machine.membership().0?.index).then(|| machine.read(query))
        };
        let mut how = LeaseRead::Local;
        if let Some(index) = last_write.filter(|_| !planted::has(Bug::UnappliedIgnored)) {
            wait(index).await?;
            how = LeaseRead::PendingWrite;
        }
        let answer = read()?;
        // The timestamp of an unapplied entry may expire a key in the answer.
        if answer.clock < clock && answer.may_expire_by(clock) {
            wait(last.index).await?;
            return Some((LeaseRead::PendingExpiry, read()?));
        }
        Some((how, answer))
    }
}
