//! Ends idle gRPC connections whose buffers have grown, when the node needs their memory.
//!
//! h2 never shrinks its buffers, so only the end of the connection frees them. To *retire* a
//! connection is to end it for that reason. That costs an idle client nothing: after GOAWAY, it
//! connects again.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use super::{Connection, Connections};
use crate::memory::{self, Level};

/// The bytes that large or many requests add to a connection's buffers.
const GROWN_BYTES: u64 = 48 * 1024;
/// For how many looks (periodic checks, 100 ms apart) a client must have been inactive. Otherwise
/// it may be sending its next call, which GOAWAY could fail.
const QUIET_LOOKS: usize = 3;
const WHY: &str = "it is idle, and the node needs the memory of its buffers";

/// How many grown connections may stay while memory is short.
fn most_kept() -> usize {
    memory::watermarks().map_or(usize::MAX, |marks| (marks.limit / 32 / GROWN_BYTES) as usize)
}

impl Connections {
    /// Retires the grown connections beyond `most_kept`: only idle ones, the least active first. At
    /// `Level::Critical`, also cuts off the idle ones that were asked to end and are still open.
    pub(super) fn shed_grown(&self, level: Level) {
        if self.grown.load(Relaxed) <= most_kept() {
            return;
        }
        let is_grown = |one: &&Arc<Connection>| one.is_grown.load(Relaxed);
        let (ending, mut all): (Vec<_>, Vec<_>) = self
            .lock()
            .connections
            .values()
            .filter(is_grown)
            .cloned()
            .partition(|one| one.is_ending());
        let overdue = ending.iter().filter(|one| level == Level::Critical && one.is_idle());
        overdue.for_each(|one| one.cut_off(WHY));
        let excess = all.len().saturating_sub(most_kept());
        let recently = self.group.activities_before(QUIET_LOOKS);
        all.retain(|one| one.is_idle() && one.last_activity() < recently);
        all.sort_by_cached_key(|one| one.last_activity());
        all.iter().take(excess).for_each(|one| one.retire());
    }
}

impl Connection {
    pub(crate) fn mark_as_grown(&self) {
        if !self.is_grown.swap(true, Relaxed) {
            self.port.grown.fetch_add(1, Relaxed);
        }
    }

    /// Whether the connection must close without waiting for its client, because memory is
    /// critical. If so, it no longer counts as grown. The connection's own task calls this, because
    /// thousands of connections can grow before any other task runs.
    pub(crate) fn must_free_buffers(&self) -> bool {
        let must = self.is_grown.load(Relaxed)
            && self.port.grown.load(Relaxed) > most_kept()
            && self.is_idle()
            && !memory::has_room_for(0);
        if must {
            self.forget_growth();
            self.log_closing(WHY);
        }
        must
    }

    pub(super) fn forget_growth(&self) {
        self.port.grown.fetch_sub(self.is_grown.swap(false, Relaxed).into(), Relaxed);
    }

    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Relaxed);
        self.end(WHY);
    }

    /// Whether the connection ends only to free its buffers. It then gets a longer timeout, for a
    /// call that was already on its way.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Relaxed)
    }

    /// Whether the connection has no request in progress, and nothing left to read or send. A link
    /// from another shard is never idle.
    fn is_idle(&self) -> bool {
        !self.is_link()
            && self.requests.load(Relaxed) == 0
            && self.waits.lock().is_empty()
            && !self.has_backlog()
    }
}
