//! The proposer: puts many commands into one log entry, so that they share one sync.
//!
//! # Flow
//! Callers queue their encoded commands. One task takes all queued commands, up to a limit of
//! commands, operations and bytes, stamps them with one time, and proposes one entry. No timer
//! delays them: the queue fills while earlier entries are written. The task that applies an entry
//! gives each caller its own outcome ([`Reply`]).
//!
//! On a fast network one entry is in flight, because that gives the most commands for each sync. On
//! a [slow one](crate::raft::RoundTrips), or for [ample](super::arrivals) work, the next entry
//! starts once the previous one is on this node's disk. Before an entry, a batch of transactions
//! may take a [turn](super::turns).
//!
//! An entry needs a stamp, so a new leader first waits for its clock (`first_timestamp`). A *tick*
//! is an entry without commands. It advances the replicated clock while something is due and no
//! client writes.
//!
//! # Invariants
//! - A command joins the queue before its caller first yields, and waits only there. So the
//!   commands of a [`Priority`] keep their order under any load.
//! - Either the proposer takes a command, or its caller abandons it, never both. So a caller that
//!   runs out of time knows which: an abandoned command surely was not applied, and a taken one has
//!   an unknown outcome.
//! - If openraft refuses an entry before appending it, because the leader lacks a lease for a
//!   moment, the entry is proposed again. An entry that may have been appended never is. No entry
//!   overtakes a refused one, because that one is not on the disk.
//! - Apply postpones the rest of an entry that costs far more than its estimate. Those commands
//!   keep their slot in the window and their order, and get another entry. The entries that are
//!   already in flight overtake them.
//!
//! # Not here
//! Finding the leader (`service`), and the meaning of commands (`state`).

use std::{
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt as _;
use openraft::{
    ServerState,
    async_runtime::WatchReceiver as _,
    errors::{ClientWriteError, ForwardReason},
    raft::ClientWriteResult,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, timeout_at},
};

use super::{
    access_hints::AccessHints,
    arrivals::Arrivals,
    proposal_queue::{Priority, Queue, Queued},
    turns::{self, TurnRequests, Turns},
};
use crate::{
    admission::{
        event_loop::gather_writes,
        pool::{self, Rank},
    },
    context::WriteDeadline,
    error::{Error, Result},
    memory,
    observe::Parents,
    raft::{
        options::Options,
        peers::Peers,
        quorum::NO_QUORUM,
        storage::state_machine::Raft,
        transactions::key_locks::KeyLocks,
        types::{Metrics, Outcomes, Proposal, Reply, TypeConfig, leader_in, leader_of},
        window::{Slot, Window},
    },
    state::{self, Applied, Stamp},
    time::UnixMillis,
};

/// The most commands of clients that wait for the proposer. Further ones are refused.
pub(crate) const MAX_QUEUED: usize = 16 * 1024;
/// The pause before a refused entry is proposed again. The next heartbeat brings a lease.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

const QUEUED: u8 = 0;
const TAKEN: u8 = 1;
const ABANDONED: u8 = 2;

/// The state of a command between its caller and the task that sends it on: queued, then either
/// taken or abandoned, by one atomic step.
#[derive(Debug, Clone, Default)]
pub struct DispatchState(Arc<AtomicU8>);

impl DispatchState {
    /// Takes the command. False if its caller has abandoned it.
    pub fn take(&self) -> bool {
        self.0.compare_exchange(QUEUED, TAKEN, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Abandons the command. True if it surely was not and will not be sent on.
    pub fn abandon(&self) -> bool {
        self.0.compare_exchange(QUEUED, ABANDONED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Waits for the result of a queued command.
    ///
    /// # Errors
    /// `DeadlineExceeded` if the command was not taken in time, and so was not applied.
    pub async fn result<T>(
        &self,
        mut answer: oneshot::Receiver<Result<T>>,
        deadline: WriteDeadline,
    ) -> Result<T> {
        let mut until = deadline.begin_by;
        loop {
            match timeout_at(until, &mut answer).await {
                Ok(result) => return result.unwrap_or_else(|_| Err(self.shutdown_error())),
                Err(_) if self.abandon() => {
                    let why = "the write was still queued behind other writes; try again";
                    return Err(Error::DeadlineExceeded(why.into()));
                }
                Err(_) if until < deadline.end => until = deadline.end,
                Err(_) => {
                    let why = "the deadline passed after the write was sent";
                    return Err(Error::OutcomeUnknown(why.into()));
                }
            }
        }
    }

    /// The error for a caller that will get no answer, because the node is stopping.
    pub fn shutdown_error(&self) -> Error {
        if self.abandon() {
            Error::Shutdown
        } else {
            Error::OutcomeUnknown("the node stopped after the write was sent".into())
        }
    }
}

/// Queues commands. Clones share one queue.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Queued>,
    /// For [`Priority::Leader`].
    own_queue: mpsc::Sender<Queued>,
    /// The bytes of all commands whose callers wait for an outcome.
    pending_bytes: Arc<AtomicUsize>,
    /// Up to this many pending bytes, a command is queued without a check for free memory.
    guaranteed_bytes: usize,
    arrivals: Arc<Arrivals>,
    tick: Arc<Notify>,
    /// When this node last proposed an entry.
    proposed: Arc<Mutex<Option<Instant>>>,
    pub(crate) turns: Turns,
}

/// Counts the bytes of a command until it is dropped.
struct PendingBytes<'a>(&'a AtomicUsize, usize);

impl Drop for PendingBytes<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// Called with the number of commands in each proposed entry.
pub(crate) type OnPropose = Arc<dyn Fn(usize) + Send + Sync>;

impl Proposer {
    /// Starts the proposing task; it ends when the last clone is dropped.
    pub(crate) fn start(
        raft: Raft,
        peers: Arc<Peers>,
        access_hints: Arc<AccessHints>,
        key_locks: Arc<KeyLocks>,
        in_flight: Window,
        options: &Options,
        on_propose: OnPropose,
    ) -> Self {
        let [(queue, rx), (own_queue, own)] = [MAX_QUEUED; 2].map(mpsc::channel);
        let (tick, proposed) = (Arc::new(Notify::new()), Arc::new(Mutex::new(None)));
        let (ticks, proposing) = (tick.clone(), proposed.clone());
        let (turns, turn_requests) = turns::channel();
        let arrivals = Arc::<Arrivals>::default();
        let task = ProposerTask {
            arrivals: arrivals.clone(),
            turn_requests,
            ticks,
            proposing,
            metrics: raft.metrics(),
            raft: Arc::new(raft),
            peers,
            access_hints,
            in_flight,
            on_propose,
        };
        tokio::spawn(task.run(Queue::new(rx, own, key_locks)));
        let (pending_bytes, guaranteed_bytes) = (Arc::default(), options.queued_bytes);
        Self { queue, own_queue, pending_bytes, guaranteed_bytes, arrivals, tick, proposed, turns }
    }

    /// Proposes an entry without commands, unless one with commands comes first.
    pub(crate) fn tick(&self) {
        self.tick.notify_one();
    }

    /// When this node last proposed an entry.
    pub(crate) fn last_proposed(&self) -> Option<Instant> {
        *self.proposed.lock()
    }

    /// Proposes an encoded command on this node, and returns its outcome. `steps` is the command's
    /// time in apply, as a number of plain operations.
    pub(crate) async fn propose(
        &self,
        command: Bytes,
        steps: usize,
        priority: Priority,
        deadline: WriteDeadline,
    ) -> Result<Applied> {
        let bytes = self.pending_bytes.fetch_add(command.len(), Ordering::Relaxed) + command.len();
        let _pending = PendingBytes(&self.pending_bytes, command.len());
        let full = || {
            Error::ResourceExhausted(format!(
                "the leader's queue is full, with {bytes} bytes of writes; nothing was applied; \
                 try again, or send fewer at a time"
            ))
        };
        // The commands are in memory already. Their log entries will take as much again.
        let fits = || bytes <= self.guaranteed_bytes || bytes as u64 <= pool::free(Rank::Write);
        let queue = match priority {
            Priority::Leader => &self.own_queue,
            Priority::Batch | Priority::Client if fits() => &self.queue,
            Priority::Batch | Priority::Client => return Err(full()),
        };
        let command = Arc::new(command);
        let (reply, answer) = oneshot::channel();
        let dispatch = DispatchState::default();
        let parents = Parents::current();
        let _step = parents.step("proposal queue");
        let queued = Queued {
            command: Arc::downgrade(&command),
            steps,
            priority,
            dispatch: dispatch.clone(),
            deadline: deadline.due,
            reply,
            parents,
            _step,
        };
        queue.try_send(queued).map_err(|e| match e {
            mpsc::error::TrySendError::Full(_) => full(),
            mpsc::error::TrySendError::Closed(_) => Error::Shutdown,
        })?;
        self.arrivals.add(steps);
        dispatch.result(answer, deadline).await
    }
}

/// The task that turns queued commands into log entries.
struct ProposerTask {
    raft: Arc<Raft>,
    metrics: Metrics,
    peers: Arc<Peers>,
    access_hints: Arc<AccessHints>,
    arrivals: Arc<Arrivals>,
    in_flight: Window,
    on_propose: OnPropose,
    ticks: Arc<Notify>,
    turn_requests: TurnRequests,
    /// Shared with `Proposer::proposed`.
    proposing: Arc<Mutex<Option<Instant>>>,
}

impl ProposerTask {
    async fn run(mut self, mut queue: Queue) {
        let mut had_turn = false;
        loop {
            // While the window is full the queue fills, and the next entry carries more.
            let second = async {
                self.arrivals.until_ample().await;
                self.in_flight.opens(1, 2).await;
            };
            tokio::select! {
                biased;
                () = self.in_flight.opens(1, self.peers.round_trips().overlap()) => {}
                () = second => {}
            }
            // A batch of transactions may fill a whole entry. If that left other commands out, the
            // next entry has no turn, so that they do not starve.
            let allows_turn = !(std::mem::take(&mut had_turn) && queue.has_leftovers());
            // The entry's first command, or `None` for a tick.
            let first = tokio::select! {
                biased;
                Some(request) = self.turn_requests.next(), if allows_turn => {
                    had_turn = true;
                    self.turn_requests.grant(request).await;
                    queue.put_batches_first();
                    let first = queue.try_next();
                    if first.is_none() && self.ticks.notified().now_or_never().is_none() {
                        continue;
                    }
                    first
                }
                first = queue.next() => match first {
                    Some(first) => {
                        // A batch of transactions has gathered already.
                        if first.priority == Priority::Client {
                            gather_writes(|| self.arrivals.few()).await;
                        }
                        Some(first)
                    }
                    None => return,
                },
                () = self.ticks.notified() => None,
            };
            // The leader waits for memory here and not in apply, so that reads do not wait.
            memory::backpressure().await;
            let now = match self.stamp().await {
                Ok(now) => now,
                Err(error) => {
                    // This node does not lead. The command was not taken, and its caller looks for
                    // the leader again.
                    if let Some(first) = first {
                        drop(first.reply.send(Err(error)));
                    }
                    continue;
                }
            };
            self.arrivals.reset();
            let mut batch = Vec::new();
            if let Some(first) = first {
                batch = queue.gather(first);
                if batch.is_empty() {
                    continue;
                }
            }
            debug_assert!(
                batch.iter().all(|(_, queued)| queued.dispatch.0.load(Ordering::Acquire) == TAKEN),
                "a command is proposed that its caller may report as not applied"
            );
            debug_assert!(
                self.in_flight.exclusive().is_none(),
                "an entry overtakes one that may be proposed again"
            );
            *self.proposing.lock() = Some(Instant::now());
            (self.on_propose)(batch.len());
            let stamp = Stamp { now, access_hints: self.access_hints.take() };
            let parents = Parents::join(batch.iter().map(|(_, queued)| &queued.parents));
            let (commands, callers): (Vec<_>, Vec<_>) = batch
                .into_iter()
                .map(|(command, queued)| (command, (queued.reply, queued.deadline)))
                .unzip();
            let entry = state::codec::encode_entry(&stamp, &commands);
            let _slot = self.in_flight.enter_exclusively(entry.len());
            // Submitted in this task, so that entries reach the log in the order in which they were
            // taken.
            submit(&self.raft, EntryInFlight { entry, callers, parents, _slot }).await;
        }
    }

    /// The time for an entry. Waits until a new leader has its clock.
    ///
    /// # Errors
    /// `NotLeader`, or `Shutdown` if openraft has stopped. Nothing may be proposed then.
    async fn stamp(&mut self) -> Result<UnixMillis> {
        let clock = self.peers.clock();
        loop {
            let term = {
                let metrics = self.metrics.borrow_watched();
                match metrics.state {
                    ServerState::Leader => metrics.current_term,
                    ServerState::Shutdown => return Err(Error::Shutdown),
                    _ => return Err(Error::NotLeader { leader: leader_in(&metrics) }),
                }
            };
            if let Some(now) = clock.stamp(term) {
                return Ok(now);
            }
            tokio::select! {
                () = clock.anchored(term) => {}
                changed = self.metrics.changed() => changed.map_err(|_| Error::Shutdown)?,
            }
        }
    }
}

/// The channel for a command's outcome, and the caller's deadline.
type Caller = (oneshot::Sender<Result<Applied>>, Instant);

/// An entry in flight, with the callers that wait for it. If it is dropped before its fate is
/// known, they learn that the outcome is unknown ([`DispatchState::shutdown_error`]).
struct EntryInFlight {
    entry: Bytes,
    callers: Vec<Caller>,
    parents: Parents,
    _slot: Slot,
}

/// Hands an entry to openraft, which calls `EntryInFlight::settle` with the result.
async fn submit(raft: &Arc<Raft>, proposed: EntryInFlight) {
    let (entry, again) = (Proposal(proposed.entry.clone(), proposed.parents.clone()), raft.clone());
    let reply = Reply::new(proposed.parents.clone(), move |result| proposed.settle(again, result));
    // A core that has stopped drops the reply, and with it the callers' channels.
    drop(raft.client_write_ff(entry, Some(reply)).await);
}

impl EntryInFlight {
    /// Tells the callers the fate of the entry, or proposes it again if openraft refused it for a
    /// passing reason before appending it.
    fn settle(self, raft: Arc<Raft>, result: ClientWriteResult<TypeConfig>) {
        let forward = match result {
            Ok(applied) => return self.succeed(raft, applied.data),
            Err(ClientWriteError::ForwardToLeader(forward)) => forward,
            Err(ClientWriteError::LogEntryDiscarded(_)) => {
                let why = "the leader changed after the write was sent";
                return self.fail(&Error::OutcomeUnknown(why.into()));
            }
            // Only changes of the membership fail otherwise, and none is proposed here.
            Err(other) => return self.fail(&Error::OutcomeUnknown(other.to_string())),
        };
        match forward.reason {
            // A new leader, or one that lost its quorum for a moment, is still the right node. Wait
            // here.
            ForwardReason::LeaseExpired => drop(tokio::spawn(self.try_again(raft))),
            ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => {
                self.fail(&Error::NotLeader { leader: leader_of(&forward) });
            }
        }
    }

    /// Submits a refused entry again after a pause, unless all callers' deadlines are too near.
    async fn try_again(self, raft: Arc<Raft>) {
        let last_deadline = self.callers.iter().map(|(_, deadline)| *deadline).max();
        if last_deadline.is_none_or(|last| Instant::now() + RETRY_INTERVAL >= last) {
            return self.fail(&Error::Unavailable(NO_QUORUM.into()));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        // The entry was not appended, so its outcome is known even if the core has stopped.
        if raft.metrics().borrow_watched().state == ServerState::Shutdown {
            return self.fail(&Error::Shutdown);
        }
        submit(&raft, self).await;
    }

    /// Gives each caller its outcome. Postponed commands are submitted again as a new entry.
    fn succeed(mut self, raft: Arc<Raft>, Outcomes(outcomes): Outcomes) {
        debug_assert_eq!(outcomes.len(), self.callers.len(), "one outcome for each command");
        let mut callers = std::mem::take(&mut self.callers);
        let applied = outcomes.partition_point(|applied| !applied.outcome.is_postponed());
        if callers[applied..].iter().any(|(reply, _)| !reply.is_closed())
            && let Ok(entry) = state::codec::rest_of_entry(self.entry.clone(), applied)
        {
            let rest = Self { entry, callers: callers.split_off(applied), ..self };
            tokio::spawn(async move { submit(&raft, rest).await });
        } else {
            // Release the slot first: the next entry need not wait until these callers wake up.
            drop(self);
        }
        for ((reply, _), applied) in callers.into_iter().zip(outcomes) {
            // A caller that ran out of time knows that the outcome is unknown.
            drop(reply.send(Ok(applied)));
        }
    }

    fn fail(self, error: &Error) {
        for (reply, _) in self.callers {
            drop(reply.send(Err(error.clone())));
        }
    }
}
