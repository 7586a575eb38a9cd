//! Counts the requests that span hash slots, which would fail if their keyspace were spread.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Router;

/// The least time between two log lines about such requests.
const LOG_PAUSE: Duration = Duration::from_secs(60);

/// When this node last logged such a request.
#[derive(Default)]
pub(super) struct CrossSlots(Mutex<Option<Instant>>);

impl Router {
    /// Counts such a request beside the hits and misses. Returns whether to log it.
    pub(crate) fn count_cross_slot(&self, keyspace: u32) -> bool {
        self.host.reads().count_cross_slot(keyspace);
        let mut logged = self.cross_slots.0.lock();
        logged.take_if(|at| at.elapsed() >= LOG_PAUSE);
        logged.is_none() && logged.replace(Instant::now()).is_none()
    }
}
