//! Confirms that a leader still leads before it answers a read: by a round of messages, or by its
//! lease.
//!
//! # Purpose
//! A linearizable read needs an index that was committed after the read began, from a node that
//! surely led then. A round of messages to the members proves that. Reads that arrive during a
//! round wait for the next one, and share it. A round that began before a read does not cover it.
//! On a [slow network](crate::raft::RoundTrips), rounds overlap.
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
//! # Not here
//! Waiting until the index is applied, and the read itself (`service`).

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use openraft::{
    ReadPolicy,
    async_runtime::WatchReceiver as _,
    errors::{ForwardReason, LinearizableReadError, RaftError},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};

use super::{
    acks::{Acks, Witness},
    leases::grantor::Grantor,
    probes::Probes,
};
use crate::{
    error::{Error, NodeRef, Result},
    raft::{
        peers::Peers,
        replication::window::Window,
        storage::state_machine::{Raft, SharedState},
        types::{LogId, Metrics, leader_of},
    },
};

/// The part of openraft's lease that a leader uses, in percent.
pub(crate) const LEASE_PERCENT: u64 = 90;
/// Why a leader cannot answer.
pub(crate) const NO_QUORUM: &str =
    "the leader has no quorum; wait until a majority of the nodes is up and connected";
/// The most reads that wait for a round.
const MAX_WAITING: usize = 64 * 1024;
/// The pause before the next try, while the leader lacks a lease or answers.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Runs one round until a deadline, and returns the index to wait for.
pub type ReadIndexRound = Arc<dyn Fn(Instant) -> BoxFuture<'static, Result<u64>> + Send + Sync>;

struct Waiting {
    deadline: Instant,
    reply: oneshot::Sender<Result<u64>>,
}

fn answer(batch: impl IntoIterator<Item = Waiting>, result: &Result<u64>) {
    for waiting in batch {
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
            let (in_flight, mut batch) = (Window::default(), Vec::new());
            while waiting.recv_many(&mut batch, MAX_WAITING).await > 0 {
                let deadline = batch.iter().map(|w| w.deadline).max().unwrap_or_else(Instant::now);
                let (result, overlap) = (round(deadline), peers.round_trips().overlap());
                if overlap == 1 {
                    answer(batch.drain(..), &result.await);
                    continue;
                }
                let slot = in_flight.enter(size_of_val(&batch[..]));
                let batch = std::mem::take(&mut batch);
                tokio::spawn(async move {
                    answer(batch, &result.await);
                    drop(slot);
                });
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

/// Proves that this node leads.
///
/// openraft decides when to ask the members. Whether they have answered is checked here once more,
/// because openraft may get an earlier heartbeat's reply ([`Acks`]).
#[derive(Clone)]
pub(crate) struct LeaderReads {
    pub(crate) raft: Raft,
    pub(crate) metrics: Metrics,
    pub(crate) acks: Arc<Acks>,
    pub(crate) grantor: Arc<Grantor>,
    pub(crate) state: Arc<SharedState>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) probes: Arc<Probes>,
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

    /// Runs a round on this node, which must lead.
    ///
    /// A heartbeat waits for its reply for at most one heartbeat interval. On a slower
    /// network, the lease that begins with late answers proves the same.
    pub(crate) async fn confirm(&self, deadline: Instant) -> Result<u64> {
        let begin = Instant::now();
        tokio::select! {
            index = self.lease_since(begin) => Ok(index),
            index = self.rounds(begin, deadline) => index,
            Some(index) = self.probe(), if self.peers.round_trips().are_slow() => Ok(index),
        }
    }

    /// Asks the voters for their terms. `None` if no quorum confirms this leader.
    async fn probe(&self) -> Option<u64> {
        let voters = {
            let metrics = self.metrics.borrow_watched();
            let members = &metrics.membership_config;
            let named = |id| Some(NodeRef { id, name: members.get_node(&id)?.name.clone() });
            members.voter_ids().filter(|id| *id != metrics.id).filter_map(named).collect()
        };
        let (mut answers, mut witnesses) = (self.probes.send(&self.peers, voters), Vec::new());
        loop {
            witnesses.push(answers.recv().await?);
            if let Some(index) = self.index_if_witnessed(&witnesses) {
                return Some(index);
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

    /// Runs a round of openraft's.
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
