//! The writer thread: writes all queued operations, syncs once, then runs the callbacks in order.
//!
//! Votes, truncations and purges must not overtake an append. Each waits until every earlier append
//! is durable and reported. An error stops the thread, and all queued and later operations fail
//! with it. A failed write is never retried, because the state of the disk is then unknown.

use std::{
    collections::VecDeque,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use super::{
    Done, OnSync, Position, Record, SyncReport,
    appender::Appender,
    mark::VoteFile,
    memory::cost,
    queue::{Failure, Op, Shared, Taken},
};
use crate::{
    planted::{self, Bug},
    time::Clock,
};

/// The state of the writer thread.
pub(super) struct Writer {
    shared: Arc<Shared>,
    appender: Appender,
    vote: VoteFile,
    clock: Arc<dyn Clock>,
    on_sync: Option<OnSync>,
    /// The operations that were taken from the queue, but not started.
    group: VecDeque<Op>,
    /// The callback of the operation that waits in `sync_before`.
    next: Option<Done>,
    /// The callbacks of the operations that were started, but not yet synced.
    pending: VecDeque<Done>,
    appended: Appended,
    /// The last entry of the log.
    last: Option<Position>,
    committed: Option<Position>,
}

/// The appends that the next sync covers.
#[derive(Default)]
struct Appended {
    report: SyncReport,
    /// Their size in the queue, in bytes.
    cost: usize,
    /// The memory's number of truncations at the last append.
    epoch: u64,
}

impl Writer {
    pub(super) fn new(
        shared: Arc<Shared>,
        appender: Appender,
        vote: VoteFile,
        clock: Arc<dyn Clock>,
        on_sync: Option<OnSync>,
    ) -> Self {
        let mark = shared.marker.record();
        Self {
            shared,
            appender,
            vote,
            clock,
            on_sync,
            group: VecDeque::new(),
            next: None,
            pending: VecDeque::new(),
            appended: Appended::default(),
            last: mark.synced,
            committed: mark.committed,
        }
    }

    /// Runs until the log is closed or an operation fails.
    pub(super) fn run(mut self) {
        while let Taken::Ops(group) = self.shared.queue.take() {
            self.group = group;
            if let Err(error) = caught(|| self.step()) {
                return self.fail(&error);
            }
        }
        self.shared.queue.fail(Failure::closed());
    }

    /// Executes the group and syncs. Each operation counts as disk work, so that a hang shows.
    fn step(&mut self) -> io::Result<()> {
        if let Some(failure) = self.shared.queue.failure() {
            return Err(failure.error());
        }
        let work = self.shared.work.clone();
        while let Some(op) = self.group.pop_front() {
            let _piece = work.begin();
            self.execute(op)?;
        }
        let _piece = work.begin();
        self.sync()
    }

    fn execute(&mut self, op: Op) -> io::Result<()> {
        match op {
            Op::Append { records, epoch, starts_at, done } => {
                self.pending.push_back(done);
                self.append(&records, epoch, starts_at)
            }
            Op::Vote { vote, done } => {
                self.sync_before(done)?;
                self.assert_synced("a vote");
                self.vote.write(vote)?;
                self.shared.memory.lock().vote = Some(vote);
                self.sync()
            }
            Op::Truncate { keep, done } => {
                self.sync_before(done)?;
                self.truncate(keep)
            }
            Op::Purge { upto, done } => {
                self.sync_before(done)?;
                self.purge(upto)
            }
            Op::Committed(committed) => {
                self.committed = committed;
                Ok(())
            }
        }
    }

    fn append(&mut self, records: &[Record], epoch: u64, starts_at: Option<u64>) -> io::Result<()> {
        // A log that never had an entry begins at this index. Release any segments.
        if let Some(first) = starts_at {
            self.shared.marker.change_durably(|mark| mark.first = first)?;
            self.appender.purge(u64::MAX);
        }
        let Appended { report, cost: waiting, epoch: newest } = &mut self.appended;
        *newest = epoch;
        report.appends += 1;
        report.records += records.len() as u64;
        for record in records {
            self.appender.append(record)?;
            report.bytes += record.payload.len() as u64;
            *waiting += cost(record);
            self.last = Some(record.position());
        }
        Ok(())
    }

    /// Lowers the mark before removing the entries.
    fn truncate(&mut self, keep: Option<Position>) -> io::Result<()> {
        self.assert_synced("a truncation");
        // Lowers a position to `keep` if it lies beyond it. `None` stays `None`.
        let lower = |position: &mut Option<Position>| match (&*position, keep) {
            (Some(p), Some(keep)) if p.index <= keep.index => {}
            _ => *position = keep.filter(|_| position.is_some()),
        };
        let mut first = 0;
        self.shared.marker.change_durably(|mark| {
            lower(&mut mark.synced);
            lower(&mut mark.committed);
            first = mark.first;
        })?;
        lower(&mut self.last);
        lower(&mut self.committed);
        let next = keep.map_or(first, |keep| (keep.index + 1).max(first));
        assert!(
            self.shared.marker.record().synced.is_none_or(|synced| synced.index < next),
            "the mark covers entry {next}, which is truncated"
        );
        self.assert_marked("a truncation");
        self.appender.cut(next)
    }

    /// Raises the mark before releasing the segments.
    fn purge(&mut self, upto: Position) -> io::Result<()> {
        self.shared.marker.change_durably(|mark| {
            assert!(
                mark.purged.is_none_or(|purged| purged.index <= upto.index),
                "the purged position goes back to {upto:?}"
            );
            mark.first = upto.index + 1;
            mark.purged = Some(upto);
            if mark.synced.is_none_or(|synced| synced.index < upto.index) {
                mark.synced = Some(upto);
            }
        })?;
        if self.last.is_none_or(|last| last.index < upto.index) {
            self.last = Some(upto);
        }
        debug_assert!(
            self.shared.marker.record().first > upto.index,
            "the mark covers {upto:?}, which is purged"
        );
        self.assert_marked("a purge");
        self.appender.purge(upto.index + 1);
        Ok(())
    }

    /// Makes all started operations durable, updates the mark and runs the callbacks.
    fn sync(&mut self) -> io::Result<()> {
        let Appended { report, cost, epoch } = std::mem::take(&mut self.appended);
        if report.appends > 0 {
            let begin = self.clock.monotonic();
            self.appender.write()?;
            // Readers now find the entries in the file, and the queue has space for more.
            if let Some(last) = self.last {
                self.shared.memory.lock().written(epoch, last.index + 1);
            }
            self.shared.queue.release(report.appends as usize, cost);
            if !planted::has(Bug::AckBeforeSync) {
                self.appender.sync()?;
            }
            if let Some(on_sync) = &self.on_sync {
                on_sync(SyncReport {
                    duration: self.clock.monotonic().saturating_sub(begin),
                    ..report
                });
            }
        }
        self.assert_synced("an acknowledgement");
        self.shared.marker.raise(self.last, self.committed);
        while let Some(done) = self.pending.pop_front() {
            done(Ok(()));
        }
        Ok(())
    }

    /// Completes all started operations, so that the operation of `done` can start. Its callback
    /// runs after the next sync.
    fn sync_before(&mut self, done: Done) -> io::Result<()> {
        // `fail` must find the callback if this sync fails.
        self.next = Some(done);
        self.sync()?;
        debug_assert!(self.pending.is_empty(), "an operation overtakes an earlier callback");
        self.pending.extend(self.next.take());
        Ok(())
    }

    fn assert_synced(&self, step: &str) {
        debug_assert!(
            self.appender.is_synced() || planted::has(Bug::AckBeforeSync),
            "{step} overtakes the sync of an earlier append"
        );
    }

    fn assert_marked(&self, step: &str) {
        debug_assert!(!self.shared.marker.is_pending(), "{step} overtakes the write of the mark");
    }

    /// Stops, and fails all pending and queued operations.
    fn fail(self, error: &io::Error) {
        tracing::error!(%error, "the log cannot be written; the node must stop");
        let failure = Failure::new(error);
        let waiting = self.shared.queue.fail(failure.clone());
        let queued = self.group.into_iter().chain(waiting).filter_map(|op| match op {
            Op::Append { done, .. }
            | Op::Vote { done, .. }
            | Op::Truncate { done, .. }
            | Op::Purge { done, .. } => Some(done),
            Op::Committed(_) => None,
        });
        for done in self.pending.into_iter().chain(self.next).chain(queued) {
            // A callback that panics must not keep the others from receiving the error.
            let _ = caught(|| {
                done(Err(failure.error()));
                Ok(())
            });
        }
    }
}

/// Converts a panic into an error.
fn caught(run: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        Err(io::Error::other("the log's writer panicked; its message is on standard error"))
    })
}
