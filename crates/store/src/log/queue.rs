//! The queue to the writer thread, and the state shared with it.

use std::{collections::VecDeque, io, sync::Arc};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::Notify;

use super::{
    Done, Position, Record, VoteRecord,
    mark::Marker,
    memory::{Memory, cost},
    segments::Segments,
    spares::Spares,
};
use crate::{disk::SpaceWatch, disk_work::DiskWork};

/// The most appends that may wait for the writer.
const MAX_WAITING_APPENDS: usize = 16 * 1024;

/// The operations of the writer thread.
pub(super) enum Op {
    /// `epoch` is the number of truncations before the append. `starts_at` is the log's new first
    /// index, if the append changes it.
    Append {
        records: Vec<Record>,
        epoch: u64,
        starts_at: Option<u64>,
        done: Done,
    },
    Vote {
        vote: VoteRecord,
        done: Done,
    },
    Truncate {
        keep: Option<Position>,
        done: Done,
    },
    Purge {
        upto: Position,
        done: Done,
    },
    Committed(Option<Position>),
}

/// Why the log accepts no more operations. The first failure is kept.
#[derive(Debug, Clone)]
pub(super) struct Failure {
    kind: io::ErrorKind,
    text: String,
    close: bool,
}

impl Failure {
    pub(super) fn new(error: &io::Error) -> Self {
        Self { kind: error.kind(), text: error.to_string(), close: false }
    }

    pub(super) fn closed() -> Self {
        Self { kind: io::ErrorKind::BrokenPipe, text: "the log is closed".into(), close: true }
    }

    /// Whether the log was closed without a failure.
    pub(super) fn is_close(&self) -> bool {
        self.close
    }

    pub(super) fn error(&self) -> io::Error {
        io::Error::new(self.kind, self.text.clone())
    }
}

/// The queue's state under its lock.
#[derive(Default)]
pub(super) struct Waiting {
    ops: VecDeque<Op>,
    /// The appends that are queued or being written.
    appends: usize,
    /// The `cost` of their entries.
    bytes: usize,
    /// The writer stops once the queue is empty.
    closing: bool,
    /// Set once the writer has stopped.
    pub(super) failure: Option<Failure>,
    /// Whether the writer waits for operations. A signal without a waiter would cost a system call
    /// for each entry.
    writer_waits: bool,
    /// The appends that wait for a signal of free space.
    appends_waiting_for_space: usize,
}

/// The queue. Only appends wait for space. All other operations are small, and their callers limit
/// them by waiting for each result.
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    /// The most bytes of queued entries. An append to a queue without appends is always accepted,
    /// so no append is too large.
    max_bytes: usize,
    /// Signals new operations or the end.
    work_queued: Condvar,
    /// Signals free space in the queue.
    space_freed: Condvar,
    /// Signals a failure.
    ended: Notify,
}

/// The result of [`Queue::take`].
pub(super) enum Taken {
    Ops(VecDeque<Op>),
    /// The queue is empty and closed.
    End,
}

impl Queue {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            waiting: Mutex::default(),
            max_bytes,
            work_queued: Condvar::new(),
            space_freed: Condvar::new(),
            ended: Notify::new(),
        }
    }

    /// Locks the queue, or returns why it is closed.
    pub(super) fn enter(&self) -> Result<MutexGuard<'_, Waiting>, Failure> {
        let waiting = self.waiting.lock();
        match &waiting.failure {
            Some(failure) => Err(failure.clone()),
            None if waiting.closing => Err(Failure::closed()),
            None => Ok(waiting),
        }
    }

    /// Like [`Queue::enter`], but waits until the queue has space for an append.
    pub(super) fn enter_for_append(
        &self,
        bytes: usize,
        on_wait: fn(&mut dyn FnMut()),
    ) -> Result<MutexGuard<'_, Waiting>, Failure> {
        loop {
            let mut waiting = self.enter()?;
            let fits = waiting.bytes.saturating_add(bytes) <= self.max_bytes
                && waiting.appends < MAX_WAITING_APPENDS;
            if fits || waiting.appends == 0 {
                return Ok(waiting);
            }
            waiting.appends_waiting_for_space += 1;
            on_wait(&mut || self.space_freed.wait(&mut waiting));
            waiting.appends_waiting_for_space -= 1;
        }
    }

    /// Adds an operation to the queue that `waiting` locks.
    pub(super) fn push(&self, mut waiting: MutexGuard<'_, Waiting>, op: Op) {
        if let Op::Append { records, .. } = &op {
            waiting.appends += 1;
            waiting.bytes += records.iter().map(cost).sum::<usize>();
        }
        // Of consecutive committed positions, only the last one matters.
        if let (Op::Committed(new), Some(Op::Committed(old))) = (&op, waiting.ops.back_mut()) {
            *old = *new;
            return;
        }
        // A committed position can wait for the next operation or for [`Queue::nudge`].
        let wake = waiting.writer_waits && !matches!(op, Op::Committed(_));
        waiting.ops.push_back(op);
        drop(waiting);
        if wake {
            self.work_queued.notify_one();
        }
    }

    /// Wakes the writer if the queue is not empty.
    pub(super) fn nudge(&self) {
        if !self.waiting.lock().ops.is_empty() {
            self.work_queued.notify_one();
        }
    }

    /// Takes all queued operations. Blocks while the queue is empty.
    pub(super) fn take(&self) -> Taken {
        let mut waiting = self.waiting.lock();
        loop {
            if !waiting.ops.is_empty() {
                return Taken::Ops(std::mem::take(&mut waiting.ops));
            }
            if waiting.closing || waiting.failure.is_some() {
                return Taken::End;
            }
            waiting.writer_waits = true;
            self.work_queued.wait(&mut waiting);
            waiting.writer_waits = false;
        }
    }

    /// Frees the queue space of appends that are written.
    pub(super) fn release(&self, appends: usize, bytes: usize) {
        let mut waiting = self.waiting.lock();
        debug_assert!(
            appends <= waiting.appends && bytes <= waiting.bytes,
            "the writer releases more than was queued"
        );
        waiting.appends = waiting.appends.saturating_sub(appends);
        waiting.bytes = waiting.bytes.saturating_sub(bytes);
        if waiting.appends_waiting_for_space > 0 {
            self.space_freed.notify_all();
        }
    }

    /// Closes the queue. The writer still completes the queued operations.
    pub(super) fn close(&self) {
        self.waiting.lock().closing = true;
        self.work_queued.notify_all();
        self.space_freed.notify_all();
    }

    /// Closes the queue at once and returns the queued operations, which will not run.
    pub(super) fn fail(&self, failure: Failure) -> VecDeque<Op> {
        let mut waiting = self.waiting.lock();
        waiting.failure.get_or_insert(failure);
        let ops = std::mem::take(&mut waiting.ops);
        drop(waiting);
        self.work_queued.notify_all();
        self.space_freed.notify_all();
        self.ended.notify_waiters();
        ops
    }

    /// Returns the first failure, and never if the queue is closed without one.
    pub(super) async fn failed(&self) -> Failure {
        loop {
            let ended = self.ended.notified();
            match self.failure().filter(|failure| !failure.is_close()) {
                Some(failure) => return failure,
                None => ended.await,
            }
        }
    }

    pub(super) fn failure(&self) -> Option<Failure> {
        self.waiting.lock().failure.clone()
    }
}

/// State shared by callers, the writer thread and the mark thread.
///
/// Lock the queue before the memory. The mark's locks are never held together with these.
pub(super) struct Shared {
    pub(super) queue: Queue,
    pub(super) memory: Mutex<Memory>,
    pub(super) marker: Marker,
    pub(super) space: SpaceWatch,
    pub(super) segments: Arc<Segments>,
    pub(super) spares: Arc<Spares>,
    pub(super) work: DiskWork,
    /// See [`LogOptions::on_wait`](super::LogOptions::on_wait).
    pub(super) on_wait: fn(&mut dyn FnMut()),
}
