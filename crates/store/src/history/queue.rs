//! The queue of the history's thread: new events and readers, both bounded.

use std::{collections::VecDeque, time::Duration};

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::oneshot;

use super::{Event, Page, Position};
use larder_base::error::Result;

/// The most queued events. An event has less than 2 KiB.
pub(super) const MAX_EVENTS: usize = 1024;
/// The most queued readers.
const MAX_READS: usize = 64;

/// A request for a page.
pub(super) struct Read {
    pub(super) from: Position,
    pub(super) reply: oneshot::Sender<Result<Page>>,
}

/// The next work of the thread.
pub(super) struct WriterJob {
    pub(super) events: VecDeque<Event>,
    pub(super) reads: Vec<Read>,
    pub(super) closing: bool,
}

#[derive(Default)]
struct Waiting {
    events: VecDeque<Event>,
    reads: Vec<Read>,
    closing: bool,
    closed: bool,
}

pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    changed: Condvar,
    lost: Counter,
}

impl Queue {
    pub(super) fn new(lost: Counter) -> Self {
        Self { waiting: Mutex::default(), changed: Condvar::new(), lost }
    }

    /// Queues an event, or drops and counts it.
    pub(super) fn push(&self, event: Event) {
        let mut waiting = self.waiting.lock();
        if waiting.closing || waiting.events.len() >= MAX_EVENTS {
            self.lost.inc();
            return;
        }
        waiting.events.push_back(event);
        self.changed.notify_all();
    }

    /// Queues a reader. Returns false if the queue is full.
    pub(super) fn ask(&self, read: Read) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.reads.len() >= MAX_READS {
            return false;
        }
        // If the history is closed, dropping the request tells the reader.
        if !waiting.closed {
            waiting.reads.push(read);
            self.changed.notify_all();
        }
        true
    }

    /// Waits for work, at most for `timeout` if given. Takes up to `most` events.
    pub(super) fn next(&self, most: usize, timeout: Option<Duration>) -> WriterJob {
        let idle = |waiting: &mut Waiting| {
            (most == 0 || waiting.events.is_empty()) && waiting.reads.is_empty() && !waiting.closing
        };
        let mut waiting = self.waiting.lock();
        if let Some(timeout) = timeout {
            self.changed.wait_while_for(&mut waiting, idle, timeout);
        } else {
            self.changed.wait_while(&mut waiting, idle);
        }
        let count = waiting.events.len().min(most);
        WriterJob {
            events: waiting.events.drain(..count).collect(),
            reads: std::mem::take(&mut waiting.reads),
            closing: waiting.closing,
        }
    }

    /// Returns events to the queue that could not be written.
    pub(super) fn put_back(&self, events: VecDeque<Event>) {
        let mut waiting = self.waiting.lock();
        for event in events.into_iter().rev() {
            waiting.events.push_front(event);
        }
    }

    pub(super) fn has_events(&self) -> bool {
        !self.waiting.lock().events.is_empty()
    }

    /// Stops accepting events.
    pub(super) fn close(&self) {
        self.waiting.lock().closing = true;
        self.changed.notify_all();
    }

    /// Marks the thread as ended and drops all remaining work.
    pub(super) fn closed(&self) {
        let mut waiting = self.waiting.lock();
        *waiting = Waiting { closing: true, closed: true, ..Waiting::default() };
        self.changed.notify_all();
    }

    /// Waits until the thread has ended. Returns false after a timeout.
    pub(super) fn wait_closed(&self, timeout: Duration) -> bool {
        let mut waiting = self.waiting.lock();
        self.changed.wait_while_for(&mut waiting, |waiting| !waiting.closed, timeout);
        waiting.closed
    }
}
