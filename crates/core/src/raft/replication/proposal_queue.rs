//! The commands that wait for the proposer, and how many of them fit into one entry.
//!
//! Commands leave in the order of their arrival, with three exceptions. The leader's own commands
//! go first. Batches of transactions go first after a *turn*, in which the proposer has waited for
//! them (`turns`). And a command waits while its keys are *held* for the retry of a transaction
//! (`key_locks`).

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::proposer::{DispatchState, MAX_QUEUED};
use crate::{
    error::Result,
    observe::{Parents, StepSpans},
    raft::transactions::key_locks::KeyLocks,
    state::{Applied, MAX_BATCH_BYTES},
    threshold,
};

threshold! {
    /// The most commands in one entry.
    const MAX_ENTRY_COMMANDS = 1024, at least 2;
    /// The most plain operations in one entry, or others that take as long. Limits how long apply
    /// holds the lock: about 10 ms with a million keys.
    const MAX_ENTRY_COST = 4 * 1024, at least 4;
}

/// Which commands may overtake others. The first is the highest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// The leader's own command, such as a new limit. It never waits behind clients.
    Leader,
    /// The writes of a batch of transactions that this node has run. They go first after a turn.
    Batch,
    /// Any other write.
    Client,
}

/// A command with its caller.
pub(crate) struct Queued {
    /// The caller owns it, so a stalled queue does not retain abandoned commands.
    pub(crate) command: Weak<Bytes>,
    /// See [`Cost::steps`](crate::state::Cost::steps).
    pub(crate) steps: usize,
    pub(crate) priority: Priority,
    /// Decides atomically whether the proposer takes the command or its caller abandons it.
    pub(crate) dispatch: DispatchState,
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<Result<Applied>>,
    /// The trace of the command's request.
    pub(crate) parents: Parents,
    /// The span of the wait in this queue, which ends with this value.
    pub(crate) _step: StepSpans,
}

/// The proposer's end of the queue.
pub(crate) struct Queue {
    /// The commands of clients, and batches.
    arriving: mpsc::Receiver<Queued>,
    /// Commands with [`Priority::Leader`].
    own: mpsc::Receiver<Queued>,
    /// Commands that have left `arriving`, and go before it: one that did not fit into the last
    /// entry, commands whose hold may have ended, and those that were sorted by priority.
    first: VecDeque<Queued>,
    key_locks: Arc<KeyLocks>,
    /// Commands whose keys are held for a transaction.
    held_back: VecDeque<Queued>,
    /// The number of holds that had ended when `held_back` was last checked.
    ended: u64,
}

impl Queue {
    pub(crate) fn new(
        arriving: mpsc::Receiver<Queued>,
        own: mpsc::Receiver<Queued>,
        key_locks: Arc<KeyLocks>,
    ) -> Self {
        let (first, held_back) = (VecDeque::new(), VecDeque::new());
        Self { arriving, own, first, key_locks, held_back, ended: 0 }
    }

    /// Waits for the next command. `None` once a channel has closed.
    pub(crate) async fn next(&mut self) -> Option<Queued> {
        loop {
            if let Some(queued) = self.try_next() {
                return Some(queued);
            }
            tokio::select! {
                biased;
                own = self.own.recv() => return own,
                arrived = self.arriving.recv() => self.first.push_back(arrived?),
                () = self.key_locks.changed(), if !self.held_back.is_empty() => {}
            }
        }
    }

    /// Whether commands wait in `first`, such as one that did not fit into the last entry.
    pub(crate) fn has_leftovers(&self) -> bool {
        !self.first.is_empty()
    }

    /// Moves the batches in front of the other commands. Each kind keeps its order.
    pub(crate) fn put_batches_first(&mut self) {
        for _ in 0..self.arriving.len().min((2 * MAX_QUEUED).saturating_sub(self.first.len())) {
            self.first.extend(self.arriving.try_recv().ok());
        }
        self.first.make_contiguous().sort_by_key(|queued| queued.priority);
    }

    /// The next command that may be proposed now. Skips abandoned commands of clients, and sets
    /// those with held keys aside.
    pub(crate) fn try_next(&mut self) -> Option<Queued> {
        if let Ok(own) = self.own.try_recv() {
            return Some(own);
        }
        if !self.held_back.is_empty() {
            let ended = self.key_locks.ended();
            if ended != self.ended {
                self.ended = ended;
                self.first.append(&mut self.held_back);
            }
        }
        loop {
            let next = self.first.pop_front().or_else(|| self.arriving.try_recv().ok())?;
            let Some(command) = next.command.upgrade() else { continue };
            // If too many commands are held back, further ones pass in spite of the holds.
            if self.held_back.len() == MAX_QUEUED || !self.key_locks.must_wait(&command) {
                return Some(next);
            }
            self.held_back.push_back(next);
        }
    }

    /// Takes the commands that fit into one entry.
    pub(crate) fn gather(&mut self, first: Queued) -> Vec<(Bytes, Queued)> {
        let mut batch = Vec::new();
        let (mut bytes, mut cost) = (0, 0);
        let mut next = Some(first);
        while let Some(queued) = next {
            let Some(command) = queued.command.upgrade() else {
                next = self.try_next();
                continue;
            };
            let more = queued.steps;
            let full = batch.len() == MAX_ENTRY_COMMANDS.get()
                || bytes + command.len() > MAX_BATCH_BYTES
                || cost + more > MAX_ENTRY_COST.get();
            if full && !batch.is_empty() {
                MAX_ENTRY_COMMANDS.note_if(|| batch.len() == MAX_ENTRY_COMMANDS.get());
                MAX_ENTRY_COST.note_if(|| cost + more > MAX_ENTRY_COST.get());
                self.first.push_front(queued);
                return batch;
            }
            // A caller that no longer waits does not need an entry.
            if !queued.reply.is_closed() && queued.dispatch.take() {
                bytes += command.len();
                cost += more;
                batch.push((Bytes::clone(&command), queued));
            }
            next = self.try_next();
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{
        Command, Cost, MAX_BATCH_OPERATIONS, Machine, Operation, codec::encode_command,
    };

    type Caller = (Arc<Bytes>, oneshot::Receiver<Result<Applied>>);

    fn queued(operation: Operation) -> (Queued, Caller) {
        let (reply, caller) = oneshot::channel();
        let priority = if operation.is_leaders_own() { Priority::Leader } else { Priority::Client };
        let command = Command::new(operation);
        let steps = Cost::of(&command, Box::<Machine>::default).steps;
        let owned = Arc::new(encode_command(&command));
        let command = Arc::downgrade(&owned);
        let (dispatch, deadline) = (DispatchState::default(), Instant::now());
        let (parents, _step) = Default::default();
        (
            Queued { command, steps, priority, dispatch, deadline, reply, parents, _step },
            (owned, caller),
        )
    }

    #[tokio::test]
    async fn only_the_leaders_own_commands_overtake() {
        let [(tx, rx), (own_tx, own)] = [100; 2].map(mpsc::channel);
        let mut queue = Queue::new(rx, own, Arc::default());
        let mut callers = Vec::new();
        for bytes in [3 << 20, 2 << 20, 1, 3 << 20, 2, 3] {
            let key = vec![0; bytes].into();
            let (queued, caller) =
                queued(Operation::Delete { key, if_version: None, return_previous: false });
            assert!(tx.try_send(queued).is_ok());
            callers.push(caller);
        }
        drop(callers.remove(4));
        let first = queue.next().await.unwrap();
        let mut taken = queue.gather(first);
        let (budget, caller) = queued(Operation::SetBudget(1));
        assert!(own_tx.try_send(budget).is_ok());
        callers.insert(1, caller);
        while let Some(first) = queue.try_next() {
            taken.extend(queue.gather(first));
        }
        assert!(taken.iter().map(|taken| &taken.0).eq(callers.iter().map(|caller| &*caller.0)));
    }

    #[tokio::test]
    async fn an_entry_has_a_bounded_number_of_operations() {
        let delete =
            Operation::Delete { key: "k".into(), if_version: None, return_previous: false };
        let batch = Operation::Batch(vec![delete.clone(); MAX_BATCH_OPERATIONS]);
        let [(tx, rx), (_own_tx, own)] = [100; 2].map(mpsc::channel);
        let mut queue = Queue::new(rx, own, Arc::default());
        let mut callers = Vec::new();
        for operation in [delete].into_iter().chain(vec![batch; 20]) {
            let (queued, caller) = queued(operation);
            assert!(tx.try_send(queued).is_ok());
            callers.push(caller);
        }
        for _ in 0..2 {
            let first = queue.next().await.expect("there are more");
            assert_eq!(queue.gather(first).len(), MAX_ENTRY_COST.get() / MAX_BATCH_OPERATIONS);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_whose_key_is_held_waits_and_others_do_not() {
        let [(tx, rx), (_own_tx, own)] = [100; 2].map(mpsc::channel);
        let key_locks = Arc::new(KeyLocks::default());
        let mut queue = Queue::new(rx, own, key_locks.clone());
        let delete = |key: &'static str| Operation::Delete {
            key: key.into(),
            if_version: None,
            return_previous: false,
        };
        key_locks.hold("hot");
        let mut callers = Vec::new();
        for key in ["hot", "cold", "hot"] {
            let (queued, caller) = queued(delete(key));
            assert!(tx.try_send(queued).is_ok());
            callers.push(caller);
        }
        let first = queue.next().await.expect("one is free");
        assert_eq!(queue.gather(first).len(), 1);
        // Nobody tries the change again, so the time of the hold ends.
        let first = queue.next().await.expect("they go on");
        assert_eq!(queue.gather(first).len(), 2);
    }
}
