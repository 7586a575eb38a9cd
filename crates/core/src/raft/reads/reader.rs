//! Confirms that a leader still leads before it answers a read: by a round of messages, or by its
//! lease.
//!
//! # Purpose
//! A linearizable read needs an index that was committed after the read began, from a node that
//! surely led then. A round of `probes` to a quorum proves that. Reads that arrive during a
//! round wait for the next one, and share it. A round that began before a read does not cover it.
//! On a [slow network](crate::raft::RoundTrips), rounds overlap.
//!
//! [`ReadIndex`] collects the reads, and `LeaderReads` runs a round. A round tries three ways in
//! turn: probes to the voters that were quickest last time, probes to all voters, and openraft's
//! own round of heartbeats. After an election or an outage, it also waits until the replicated
//! clock has caught up, so that no read sees expired keys.
//!
//! # The lease
//! A lease saves the round. openraft's lease is one `election_timeout_max`. A voter that received a
//! leader's message grants no vote, and no pre-vote, for that long after the message *arrived*. The
//! leader counts from when it *sent* the last message that a majority has answered. So if all
//! clocks run at the same rate, no other node can lead before the lease is over.
//!
//! openraft leaves no margin for clocks that run faster. A leader here uses only [`LEASE_PERCENT`]
//! of the lease, so a voter's clock may run 1/9 (11 %) faster during one election timeout. Real
//! clocks drift by less than 0.1 %. Two things break the promise: a clock that stops with the
//! machine (a suspended or migrated virtual machine), and members with different election timeouts.
//! A restarted voter has forgotten its promise, so it does not vote during its first election
//! timeout (`start`).
//!
//! Three events end a lease early, for the rest of the term: a leader transfer, because it releases
//! the voters from their promise; this node's own vote for another candidate; and a later term.
//! `Acks` tracks the first two itself, because openraft's metrics show them late.
//!
//! A read under the lease also waits for every entry that the leader has reported as committed,
//! because a follower may already have served that entry.
//!
//! # Not here
//! Waiting until the index is applied, and the read itself (`service`).

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use openraft::{
    ReadPolicy, ServerState,
    async_runtime::WatchReceiver as _,
    errors::{ForwardReason, LinearizableReadError, RaftError},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};

use super::{acks::Acks, leases::grantor::Grantor, overdue::Overdue, probes::Probes};
use crate::{
    admission::event_loop::gather_reads,
    error::{Error, NodeRef, Result},
    raft::{
        peers::Peers,
        quorum::{NO_QUORUM, Witness},
        storage::state_machine::{Raft, SharedState},
        types::{LogId, Metrics, leader_of},
        window::Window,
    },
};

/// The part of openraft's lease that a leader uses, in percent.
pub(crate) const LEASE_PERCENT: u64 = 90;
/// The most reads that wait for a round.
const MAX_WAITING: usize = 64 * 1024;
/// After this time without a quorum's answers, a round tries the next of its three ways.
const LATE: Duration = Duration::from_millis(5);
/// How often a round checks whether the new leader's first timestamp is applied.
const CLOCK_POLL: Duration = Duration::from_millis(5);
/// The pause before the next try, while the leader lacks a lease or answers.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Runs one round until a deadline, and returns the index to wait for.
pub type ReadIndexRound = Arc<dyn Fn(Instant) -> BoxFuture<'static, Result<u64>> + Send + Sync>;

/// A read that waits for the next round.
struct Waiting {
    deadline: Instant,
    reply: oneshot::Sender<Result<u64>>,
}

fn answer(reads: impl IntoIterator<Item = Waiting>, result: &Result<u64>) {
    for waiting in reads {
        drop(waiting.reply.send(result.clone()));
    }
}

/// Lets concurrent reads share rounds.
#[derive(Clone)]
pub struct ReadIndex {
    queue: mpsc::Sender<Waiting>,
}

impl ReadIndex {
    /// Starts the task that runs the rounds; it ends when the last clone is dropped.
    pub fn start(peers: Arc<Peers>, round: ReadIndexRound) -> Self {
        let (queue, mut waiting) = mpsc::channel::<Waiting>(MAX_WAITING);
        tokio::spawn(async move {
            let (in_flight, mut reads) = (Window::default(), Vec::new());
            while waiting.recv_many(&mut reads, MAX_WAITING).await > 0 {
                gather_reads().await;
                reads.extend(std::iter::from_fn(|| waiting.try_recv().ok()).take(MAX_WAITING));
                let deadline = reads.iter().map(|w| w.deadline).max().unwrap_or_else(Instant::now);
                let (result, overlap) = (round(deadline), peers.round_trips().overlap());
                if overlap == 1 {
                    answer(reads.drain(..), &result.await);
                    continue;
                }
                let slot = in_flight.enter(size_of_val(&reads[..]));
                let reads = std::mem::take(&mut reads);
                tokio::spawn(async move {
                    answer(reads, &result.await);
                    drop(slot);
                });
                // Wait until another round may be in flight.
                in_flight.opens(1, overlap).await;
            }
        });
        Self { queue }
    }

    /// The index that a read which begins now must wait for.
    ///
    /// # Errors
    /// The error of the round, or `Unavailable` if no round ended in time.
    pub async fn index(&self, deadline: Instant) -> Result<u64> {
        let (reply, answer) = oneshot::channel();
        self.queue.try_send(Waiting { deadline, reply }).map_err(|e| match e {
            mpsc::error::TrySendError::Full(_) => {
                Error::ResourceExhausted("too many reads are waiting; send fewer at a time".into())
            }
            mpsc::error::TrySendError::Closed(_) => Error::Shutdown,
        })?;
        match timeout_at(deadline, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Error::Shutdown),
            Err(_) => Err(Error::Unavailable(
                "no leader confirmed the read in time; try again, or ask another node".into(),
            )),
        }
    }
}

/// Proves that this node leads, and computes read indexes.
///
/// After a round of openraft's, the members' answers are checked here once more, because openraft
/// may get an earlier heartbeat's reply ([`Acks`]).
pub(crate) struct LeaderReads {
    pub(crate) raft: Raft,
    pub(crate) metrics: Metrics,
    pub(crate) acks: Arc<Acks>,
    pub(crate) grantor: Arc<Grantor>,
    pub(crate) state: Arc<SharedState>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) probes: Arc<Probes>,
    pub(crate) overdue: Overdue,
}

impl LeaderReads {
    /// The index that a read must wait for, if no round is needed. See [`Acks::read_index`].
    pub(crate) fn index_if_leading_since(&self, since: Instant) -> Option<u64> {
        let applied = self.state.applied();
        self.acks.read_index(&self.metrics.borrow_watched(), applied, since)
    }

    /// The same, if this node and the witnesses are a quorum. See [`Acks::witnessed_index`].
    pub(crate) fn index_if_witnessed(&self, witnesses: &[Witness]) -> Option<u64> {
        let applied = self.state.applied();
        self.acks.witnessed_index(&self.metrics.borrow_watched(), applied, witnesses)
    }

    /// Whether this node needs no other to confirm a read.
    pub(crate) fn is_only_voter(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        let configs = metrics.membership_config.membership().get_joint_config();
        configs.iter().flatten().all(|id| *id == metrics.id)
    }

    /// Whether this node believes that it leads, and its term.
    pub(crate) fn leads_and_term(&self) -> (bool, u64) {
        let metrics = self.metrics.borrow_watched();
        (metrics.state == ServerState::Leader, metrics.current_term)
    }

    /// The term in which this node leads, unless reads must wait for its first timestamp.
    pub(crate) fn stamped_term(&self) -> Option<u64> {
        let (leads, term) = self.leads_and_term();
        (leads && !self.lacks_timestamp(term)).then_some(term)
    }

    /// Whether reads must wait for the first timestamp of the leader of `term`, because the
    /// replicated clock stands still without a leader. `first_timestamp` proposes that timestamp
    /// if the node has no clock yet. Otherwise reads wait only if something has expired, and then
    /// the maintenance task proposes a tick.
    fn lacks_timestamp(&self, term: u64) -> bool {
        let (clock, state) = (self.peers.clock(), &self.state);
        let is_due_at = |now| state.try_read().is_none_or(|state| state.is_due(now));
        let is_due = || clock.estimate().is_some_and(is_due_at);
        !clock.is_settled() || state.stamped_term() < term && is_due()
    }

    /// Takes an index that a quorum has just confirmed, and raises it to the entry that removed the
    /// keys that expired during an outage (`overdue`). `None` while reads must wait for that entry,
    /// or if `term` is over: the index of a later term may come before its first timestamp.
    pub(crate) fn after_overdue(&self, term: u64, index: u64) -> Option<u64> {
        if self.leads_and_term().1 != term {
            return None;
        }
        self.overdue.note_quorum();
        Some(index.max(self.overdue.least_index()?))
    }

    /// Runs a round for all reads that wait, and returns their index.
    pub(crate) async fn read_index(&self, deadline: Instant) -> Result<u64> {
        loop {
            match self.stamped_term() {
                Some(term) => {
                    let index = self.confirm(deadline).await?;
                    if let Some(index) = self.after_overdue(term, index) {
                        return Ok(index);
                    }
                }
                // Not the leader: run openraft's round only for its error, which names the leader.
                None if !self.leads_and_term().0 => drop(self.round(deadline).await?),
                None => {}
            }
            if Instant::now() + CLOCK_POLL >= deadline {
                let why =
                    "the leader has not committed its first timestamp after an outage; try again";
                return Err(Error::Unavailable(why.into()));
            }
            tokio::time::sleep(CLOCK_POLL).await;
        }
    }

    /// Proves that this node still leads, and returns the index to wait for. Replies to appends
    /// that were sent after this call prove the same as replies to probes, and may come first.
    async fn confirm(&self, deadline: Instant) -> Result<u64> {
        let begin = Instant::now();
        let asked = async {
            // On a slow network, a second attempt costs more than the messages to all.
            if !self.peers.round_trips().are_slow()
                && let Some(quickest) = self.probes.quickest(begin)
                && let Ok(Some((index, _))) = timeout_at(begin + LATE, self.probe(&quickest)).await
            {
                return Ok(index);
            }
            Box::pin(self.ask_all(begin, deadline)).await
        };
        tokio::select! {
            biased;
            index = self.lease_since(begin) => Ok(index),
            index = asked => index,
        }
    }

    /// Probes all voters. If that proves nothing, openraft's round finds out why: this node is
    /// deposed, has not committed an entry yet, or its voters run a release without probes.
    async fn ask_all(&self, begin: Instant, deadline: Instant) -> Result<u64> {
        let voters: Vec<_> = {
            let metrics = self.metrics.borrow_watched();
            let members = &metrics.membership_config;
            let named = |id| Some(NodeRef { id, name: members.get_node(&id)?.name.clone() });
            members.voter_ids().filter(|id| *id != metrics.id).filter_map(named).collect()
        };
        let mut probed = pin!(self.probe(&voters).fuse());
        let (index, witnesses) = match timeout(LATE, &mut probed).await {
            Ok(Some(confirmed)) => confirmed,
            _ => tokio::select! {
                index = self.rounds(begin, deadline) => return index,
                Some(confirmed) = probed => confirmed,
            },
        };
        self.probes.note_quickest(&voters, &witnesses);
        Ok(index)
    }

    /// Asks these voters for their terms. Returns the index to wait for and the answers that prove
    /// it, or `None` if no quorum confirms this leader.
    async fn probe(&self, voters: &[NodeRef]) -> Option<(u64, Vec<Witness>)> {
        let (mut answers, mut witnesses) = (self.probes.send(&self.peers, voters), Vec::new());
        loop {
            witnesses.push(answers.recv().await?);
            if let Some(index) = self.index_if_witnessed(&witnesses) {
                return Some((index, witnesses));
            }
        }
    }

    /// Waits for a lease that began after `begin`, and returns the index to wait for.
    async fn lease_since(&self, begin: Instant) -> u64 {
        let mut changes = self.acks.changes();
        loop {
            if let Some(index) = self.index_if_leading_since(begin) {
                return index;
            }
            // The sender lives as long as self: waiting cannot fail.
            let _ = changes.changed().await;
        }
    }

    /// Runs openraft's rounds until one proves that this node has led since `begin`.
    async fn rounds(&self, begin: Instant, deadline: Instant) -> Result<u64> {
        loop {
            let read = self.round(deadline).await?;
            if self.leads_since(read.leader_id.term, begin).await {
                return Ok(read.index);
            }
        }
    }

    /// Whether a majority has answered a message that was sent after `begin`. Waits a moment for
    /// late answers.
    async fn leads_since(&self, term: u64, begin: Instant) -> bool {
        let mut changes = self.acks.changes();
        let answered = async {
            while self.led_at(term).is_none_or(|at| at < begin) {
                // The sender lives as long as self: waiting cannot fail.
                let _ = changes.changed().await;
            }
        };
        timeout(RETRY_INTERVAL, answered).await.is_ok()
    }

    fn led_at(&self, term: u64) -> Option<Instant> {
        let metrics = self.metrics.borrow_watched();
        self.acks.led_at(&metrics, Instant::now()).filter(|_| metrics.current_term == term)
    }

    /// Runs one `ReadIndex` round of openraft, and retries while the leader lacks a lease or a
    /// quorum.
    async fn round(&self, deadline: Instant) -> Result<LogId> {
        loop {
            let confirmed =
                timeout_at(deadline, self.raft.get_read_linearizer(ReadPolicy::ReadIndex)).await;
            let error = match confirmed {
                Err(_) => {
                    return Err(Error::Unavailable(
                        "no quorum confirmed the leader in time".into(),
                    ));
                }
                Ok(Ok(linearizer)) => return Ok(*linearizer.read_log_id().log_id()),
                Ok(Err(error)) => error,
            };
            match error {
                RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))
                    if forward.reason != ForwardReason::LeaseExpired =>
                {
                    return Err(Error::NotLeader { leader: leader_of(&forward) });
                }
                RaftError::Fatal(_) => return Err(Error::Shutdown),
                // No lease yet, or no quorum at the moment. Both may pass.
                RaftError::APIError(_) => {
                    if Instant::now() + RETRY_INTERVAL >= deadline {
                        return Err(Error::Unavailable(NO_QUORUM.into()));
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}
