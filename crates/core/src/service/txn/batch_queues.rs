//! The transactions that wait for a [batch](super::batch), in a queue for each keyspace.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::batch::QueuedTxn;
use crate::{
    context::WriteDeadline,
    error::{Error, Result},
    observe,
    service::{TxnResult, request::KeyspaceName},
};

/// For this long after a conflict, the batches of a keyspace take turns. Turns prevent conflicts,
/// so only a conflict after this time shows that they are still needed.
const CONTENDED: Duration = Duration::from_secs(10);

/// The transactions that wait for a batch. A keyspace has an entry only while its worker runs.
#[derive(Default)]
pub(crate) struct BatchQueues {
    queues: Mutex<HashMap<KeyspaceName, Queue>>,
    /// The time of the last conflict in each keyspace that has had one lately.
    conflicts: Mutex<HashMap<KeyspaceName, Instant>>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<WaitingTxn>,
    arrived: Arc<Notify>,
}

/// A queued transaction, with the channel to its caller.
pub(super) struct WaitingTxn {
    pub(super) txn: QueuedTxn,
    /// The transaction is refused if it is still queued at this time.
    pub(super) begin_by: Instant,
    pub(super) deadline: WriteDeadline,
    pub(super) reply: oneshot::Sender<Result<TxnResult>>,
    /// Whether it needs a batch of its own, because its shared batch was rejected.
    pub(super) goes_alone: bool,
    /// Whether its next copy must come from a linearizable read, not from the leader's lease.
    pub(super) needs_quorum: bool,
    /// Its trace span, which lasts until it is answered.
    pub(super) step: observe::StepSpans,
}

impl WaitingTxn {
    pub(super) fn answer(self, result: Result<TxnResult>) {
        drop(self.step);
        // Its node may have given up.
        drop(self.reply.send(result));
    }

    /// Hands the transaction back to the client's node, unapplied.
    pub(super) fn fall_back(self) {
        self.answer(Ok(TxnResult::FALLBACK));
    }
}

impl BatchQueues {
    /// Adds transactions to the queue of a keyspace. If the queue is new, returns the signal for
    /// later arrivals, and the caller must start a worker.
    pub(super) fn join(
        &self,
        keyspace: &KeyspaceName,
        txns: impl Iterator<Item = WaitingTxn>,
    ) -> Option<Arc<Notify>> {
        let mut queues = self.queues.lock();
        let is_new = !queues.contains_key(keyspace);
        let queue = queues.entry(keyspace.clone()).or_default();
        queue.waiting.extend(txns);
        queue.arrived.notify_one();
        is_new.then(|| Arc::clone(&queue.arrived))
    }

    /// The number of transactions in a queue; `None` if there are none.
    pub(super) fn waiting(&self, keyspace: &KeyspaceName) -> Option<usize> {
        Some(self.queues.lock().get(keyspace)?.waiting.len()).filter(|count| *count > 0)
    }

    /// Refuses the transactions in a queue that have waited too long. None of them has had an
    /// effect.
    pub(super) fn expire(&self, keyspace: &KeyspaceName) {
        let (mut queues, now) = (self.queues.lock(), Instant::now());
        let Some(Queue { waiting: queue, .. }) = queues.get_mut(keyspace) else { return };
        if queue.iter().all(|one| one.begin_by > now) {
            return;
        }
        let expired: VecDeque<_>;
        (*queue, expired) = queue.drain(..).partition(|one| one.begin_by > now);
        let why = "the leader is busy with other scripts and transactions of this keyspace; \
                   nothing was applied; try again";
        expired.into_iter().for_each(|one| one.answer(Err(Error::ResourceExhausted(why.into()))));
    }

    /// Takes the transactions for the next batch. If there are none and no batch is in flight
    /// (`is_idle`), removes the queue.
    pub(super) fn next(
        &self,
        keyspace: &KeyspaceName,
        is_idle: bool,
    ) -> Option<VecDeque<WaitingTxn>> {
        self.expire(keyspace);
        let mut queues = self.queues.lock();
        let queue = &mut queues.get_mut(keyspace)?.waiting;
        let together = queue.iter().position(|one| one.goes_alone).unwrap_or(queue.len());
        let taken: VecDeque<_> = queue.drain(..together.max(1).min(queue.len())).collect();
        if taken.is_empty() && is_idle {
            queues.remove(keyspace);
        }
        Some(taken).filter(|taken| !taken.is_empty())
    }

    /// Returns transactions to the front of the queue.
    pub(super) fn put_back(&self, keyspace: &KeyspaceName, txns: VecDeque<WaitingTxn>) {
        let mut queues = self.queues.lock();
        debug_assert!(queues.contains_key(keyspace), "a worker has outlived its queue");
        if let Some(queue) = queues.get_mut(keyspace) {
            txns.into_iter().rev().for_each(|one| queue.waiting.push_front(one));
        }
    }

    /// Notes that a batch had to run again.
    pub(super) fn note_conflict(&self, keyspace: &KeyspaceName) {
        let mut conflicts = self.conflicts.lock();
        conflicts.retain(|_, at| at.elapsed() < CONTENDED);
        conflicts.insert(keyspace.clone(), Instant::now());
    }

    /// Whether there was a conflict lately.
    pub(super) fn is_contended(&self, keyspace: &KeyspaceName) -> bool {
        self.conflicts.lock().get(keyspace).is_some_and(|at| at.elapsed() < CONTENDED)
    }

    /// Whether the next batch should take a turn: it is the leader's, and would probably conflict.
    pub(super) fn wants_turn(&self, keyspace: &KeyspaceName) -> bool {
        let is_leaders = |queue: &Queue| queue.waiting.iter().any(|one| one.txn.number.is_some());
        self.is_contended(keyspace) && self.queues.lock().get(keyspace).is_some_and(is_leaders)
    }
}
