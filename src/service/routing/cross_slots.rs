//! Counts the requests that the slot rule would refuse.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Router;

/// How often a node logs such a request.
const LOG_PAUSE: Duration = Duration::from_secs(60);

/// When this node has last logged one.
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
