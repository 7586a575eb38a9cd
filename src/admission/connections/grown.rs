//! Connections of gRPC whose buffers have grown.
//!
//! h2 never shrinks its buffers, so only the end of the connection frees them. That costs an idle
//! client nothing: after GOAWAY, it connects again.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use super::{Connection, Connections};
use crate::{
    admission::accounts,
    memory::{self, Level},
};

/// What large or many requests add to a connection.
const GROWN_BYTES: u64 = 48 * 1024;
/// A client that was active in so many looks may be sending its next call, which GOAWAY could fail.
const QUIET_LOOKS: usize = 3;
const WHY: &str = "it is idle, and the node needs the memory of its buffers";

/// How many grown connections may stay while memory is short.
fn most_kept() -> usize {
    let most =
        memory::watermarks().map(|marks| accounts::GROWN_BUFFERS.of(marks.limit) / GROWN_BYTES);
    most.map_or(usize::MAX, |most| most as usize)
}

impl Connections {
    /// Retires the least active of those beyond their part, unless they have calls. At the last
    /// level, it also closes those whose clients have not reacted.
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

    /// Whether it must end without waiting for its client. Its own task asks that, because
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

    /// Whether it ends only for its buffers. A call that was already on its way may take its time.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Relaxed)
    }

    fn is_idle(&self) -> bool {
        !self.is_link()
            && self.requests.load(Relaxed) == 0
            && self.turns.lock().is_empty()
            && !self.has_backlog()
    }
}
