//! The commands that wait for the proposer, and how many of them fit into one entry.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, oneshot},
    time::Instant,
};

use super::{
    key_locks::KeyLocks,
    proposer::{DispatchState, MAX_QUEUED},
};
use crate::{
    error::Result,
    observe::{Parents, Step},
    state::{self, Applied, MAX_BATCH_BYTES},
    threshold,
};

threshold! {
    /// The most commands in one entry.
    const MAX_ENTRY_COMMANDS = 1024, at least 2;
    /// The most plain operations in one entry, or others that take as long. Limits how long apply
    /// holds the lock: about 10 ms with a million keys.
    const MAX_ENTRY_COST = 4 * 1024, at least 4;
}

/// A command with its caller.
pub(crate) struct Queued {
    pub(crate) command: Bytes,
    /// Whether it has the writes of a batch of transactions that this node has run.
    pub(crate) is_batch: bool,
    pub(crate) dispatch: DispatchState,
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<Result<Applied>>,
    pub(crate) parents: Parents,
    pub(crate) _step: Step,
    /// Its bytes in the queue, released when the command is taken.
    pub(crate) _room: OwnedSemaphorePermit,
}

/// The commands in their order, except for those whose keys are held for others.
pub(crate) struct Queue {
    arriving: mpsc::Receiver<Queued>,
    /// Comes first: it did not fit into the last entry, or its keys are no longer held.
    first: VecDeque<Queued>,
    key_locks: Arc<KeyLocks>,
    /// Their keys are held for others.
    held_back: VecDeque<Queued>,
    /// The number of holds that had ended when `held_back` was searched last.
    ended: u64,
}

impl Queue {
    pub(crate) fn new(arriving: mpsc::Receiver<Queued>, key_locks: Arc<KeyLocks>) -> Self {
        let (first, held_back) = (VecDeque::new(), VecDeque::new());
        Self { arriving, first, key_locks, held_back, ended: 0 }
    }

    /// The next command. `None` if nobody is left who could send one.
    pub(crate) async fn next(&mut self) -> Option<Queued> {
        loop {
            if let Some(queued) = self.try_next() {
                return Some(queued);
            }
            tokio::select! {
                biased;
                arrived = self.arriving.recv() => self.first.push_back(arrived?),
                () = self.key_locks.changed(), if !self.held_back.is_empty() => {}
            }
        }
    }

    /// Whether a command did not fit into the last entry.
    pub(crate) fn has_leftovers(&self) -> bool {
        !self.first.is_empty()
    }

    /// Moves the batches in front of the other commands. Each kind keeps its order.
    pub(crate) fn put_batches_first(&mut self) {
        for _ in 0..self.arriving.len().min((2 * MAX_QUEUED).saturating_sub(self.first.len())) {
            self.first.extend(self.arriving.try_recv().ok());
        }
        self.first.make_contiguous().sort_by_key(|queued| !queued.is_batch);
    }

    pub(crate) fn try_next(&mut self) -> Option<Queued> {
        if !self.held_back.is_empty() {
            let ended = self.key_locks.ended();
            if ended != self.ended {
                self.ended = ended;
                self.first.append(&mut self.held_back);
            }
        }
        loop {
            let next = self.first.pop_front().or_else(|| self.arriving.try_recv().ok())?;
            if self.held_back.len() == MAX_QUEUED || !self.key_locks.stop(&next.command) {
                return Some(next);
            }
            self.held_back.push_back(next);
        }
    }

    /// Takes the commands that fit into one entry.
    pub(crate) fn gather(&mut self, first: Queued) -> Vec<Queued> {
        let mut batch = Vec::new();
        let (mut bytes, mut cost) = (0, 0);
        let mut next = Some(first);
        while let Some(queued) = next {
            let more = state::codec::apply_cost(&queued.command);
            let full = batch.len() == MAX_ENTRY_COMMANDS.get()
                || bytes + queued.command.len() > MAX_BATCH_BYTES
                || cost + more > MAX_ENTRY_COST.get();
            if full && !batch.is_empty() {
                MAX_ENTRY_COMMANDS.note_if(|| batch.len() == MAX_ENTRY_COMMANDS.get());
                MAX_ENTRY_COST.note_if(|| cost + more > MAX_ENTRY_COST.get());
                self.first.push_front(queued);
                return batch;
            }
            // A caller that no longer waits does not need an entry.
            if !queued.reply.is_closed() && queued.dispatch.take() {
                bytes += queued.command.len();
                cost += more;
                batch.push(queued);
            }
            next = self.try_next();
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;
    use crate::state::{Command, MAX_BATCH_OPERATIONS, Operation, codec::encode_command};

    type Caller = oneshot::Receiver<Result<Applied>>;

    fn queued(operation: Operation) -> (Queued, Caller) {
        let (reply, caller) = oneshot::channel();
        let room = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let command = encode_command(&Command::new(operation));
        let (dispatch, deadline) = (DispatchState::default(), Instant::now());
        let (parents, _step) = Default::default();
        (
            Queued {
                command,
                is_batch: false,
                dispatch,
                deadline,
                reply,
                parents,
                _step,
                _room: room,
            },
            caller,
        )
    }

    #[tokio::test]
    async fn an_entry_has_a_bounded_number_of_operations() {
        let delete =
            Operation::Delete { key: "k".into(), if_version: None, return_previous: false };
        let batch = Operation::Batch(vec![delete.clone(); MAX_BATCH_OPERATIONS]);
        let (tx, rx) = mpsc::channel(100);
        let mut queue = Queue::new(rx, Arc::default());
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
        let (tx, rx) = mpsc::channel(100);
        let key_locks = Arc::new(KeyLocks::default());
        let mut queue = Queue::new(rx, key_locks.clone());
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
