//! The node's history: starts and stops, elections, reached limits and administrative commands.
//!
//! # Purpose
//! Metrics show the current state, and log lines disappear with their pod. The history is stored on
//! the volume. It answers "what happened last night?" even after every pod was replaced.
//!
//! # Flow
//! [`History::record`] adds an event to a bounded queue and never waits. One thread owns the
//! database (`database`), writes the events and answers readers page by page.
//!
//! # Invariants
//! - Recording an event costs a short lock. A full queue drops events and counts them, and the
//!   count is recorded as an event.
//! - The thread writes only when events arrive, and syncs at most once a second.
//! - The directory stays below [`Options::max_bytes`], and readers see no event older than
//!   [`Options::max_age`].
//! - A node never waits for its history or fails because of it. A damaged history is set aside.
//!   While the disk is full or fails, events wait in the queue.
//! - Events never contain a client's keys or values.
//!
//! # Not here
//! The decision which events to record, and the merged history of all members (both in `service`).

mod database;
mod event;
mod queue;
#[cfg(test)]
mod tests;
mod writer;

use std::{fmt, path::PathBuf, sync::Arc, thread, time::Duration};

use prometheus_client::metrics::counter::Counter;
use tokio::{sync::oneshot, time::timeout};

pub use self::event::size;
pub use self::event::{Event, Kind, Lost, Won};
use self::{
    queue::{Queue, Read},
    writer::Writer,
};
use crate::{
    disk::{SpaceProbe, free_bytes},
    time::{Clock, UnixMillis},
};
use larder_base::error::{Error, Result};

/// How long a reader waits for the thread, which may be waiting for a slow disk.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping node waits until its last events are durable.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The owner and limits of a history.
#[derive(Clone)]
pub struct Options {
    /// The history's directory. Nothing else may use it.
    pub dir: PathBuf,
    /// The node's name.
    pub node: String,
    /// The node's incarnation.
    pub incarnation: String,
    /// The number of this start of the data directory.
    pub boot: u64,
    /// The largest size of the directory, in bytes.
    pub max_bytes: u64,
    /// The age from which events are hidden and eventually deleted.
    pub max_age: Duration,
    /// The free space that the history leaves on the disk, in bytes.
    pub keep_free: u64,
    /// Returns the free space; by default it queries the filesystem.
    pub space_probe: SpaceProbe,
    /// The clock for events.
    pub clock: Arc<dyn Clock>,
    /// Counts dropped events.
    pub lost: Counter,
}

impl Options {
    /// The defaults: 16 MiB and 30 days.
    pub fn new(dir: impl Into<PathBuf>, clock: Arc<dyn Clock>) -> Self {
        Self {
            dir: dir.into(),
            node: String::new(),
            incarnation: String::new(),
            boot: 0,
            max_bytes: 16 << 20,
            max_age: Duration::from_secs(30 * 24 * 60 * 60),
            // The log refuses writes below 16 MiB or more, so there is still space to record that
            // event.
            keep_free: 8 << 20,
            space_probe: Arc::new(free_bytes),
            clock,
            lost: Counter::default(),
        }
    }
}

/// The start of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Only events at this time or later.
    pub since: UnixMillis,
    /// Only events with a higher sequence number.
    pub after: u64,
}

/// A page of one node's events, in order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Page {
    /// The events. A page may be empty even if more events follow.
    pub events: Vec<Event>,
    /// The [`Position::after`] of the next page.
    pub next: u64,
    /// Whether more events exist now.
    pub more: bool,
}

/// A handle to this node's history. Clones share it. [`History::close`] closes the history, and so
/// does dropping the last handle.
#[derive(Clone)]
pub struct History(Arc<Handle>);

struct Handle {
    queue: Arc<Queue>,
    options: Options,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History").field("dir", &self.0.options.dir).finish_non_exhaustive()
    }
}

impl History {
    /// Opens the history in the background. This always succeeds: while the directory is unusable,
    /// events wait and the thread retries.
    pub fn open(options: Options) -> Self {
        let queue = Arc::new(Queue::new(options.lost.clone()));
        let writer = Writer::new(queue.clone(), options.clone());
        if let Err(error) =
            thread::Builder::new().name("history".into()).spawn(move || writer.run())
        {
            tracing::warn!(%error,
                "cannot start the history's thread; events will not be recorded");
            queue.closed();
        }
        Self(Arc::new(Handle { queue, options }))
    }

    /// Records an event at the current time. Never waits.
    pub fn record(&self, kind: Kind) {
        self.0.queue.push(stamp(&self.0.options, &kind));
    }

    /// The clock for events.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.0.options.clock
    }

    /// Reads the next events from a position. Includes every event recorded before the call, unless
    /// a flood of events is still queued.
    ///
    /// # Errors
    /// `Unavailable` while the history cannot be read; `ResourceExhausted` if it has too many
    /// readers.
    pub async fn read(&self, from: Position) -> Result<Page> {
        let (reply, page) = oneshot::channel();
        if !self.0.queue.ask(Read { from, reply }) {
            return Err(Error::ResourceExhausted(
                "too many clients read the history of this node; try again a little later".into(),
            ));
        }
        match timeout(READ_TIMEOUT, page).await {
            Ok(Ok(page)) => page,
            Ok(Err(_)) => {
                Err(Error::Unavailable("the history is closed because the node is stopping".into()))
            }
            Err(_) => Err(Error::Unavailable(
                "the disk did not respond in time; the history cannot be read".into(),
            )),
        }
    }

    /// Makes all events durable and closes the database. Blocks for at most two seconds.
    pub fn close(&self) {
        self.0.queue.close();
        if !self.0.queue.wait_closed(CLOSE_TIMEOUT) {
            tracing::warn!("the history did not close in time; its last events may be lost");
        }
    }
}

/// Creates an event with the current time, still without a number.
fn stamp(options: &Options, kind: &Kind) -> Event {
    let (kind, message, details) = kind.describe();
    Event {
        time_ms: options.clock.wall().0,
        node: options.node.clone(),
        incarnation: options.incarnation.clone(),
        boot: options.boot,
        sequence: 0,
        kind,
        message,
        details,
    }
}
