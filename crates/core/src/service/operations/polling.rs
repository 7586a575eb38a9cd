//! Polls this node's state on behalf of many callers.
//!
//! Each caller reads the state again after it has changed. The pause between two reads grows with
//! the number of callers, so that all together read at a bounded rate.

use std::{future::pending, sync::Arc, time::Duration};

use tokio::{
    sync::watch::Receiver,
    time::{Instant, sleep_until, timeout},
};

use crate::service::Consistency;

/// The pause between two reads, for each caller on this node. So all callers together read at most
/// 20,000 times per second.
const PAUSE_PER_CALLER: Duration = Duration::from_micros(50);
/// Shorter pauses are left out.
const LEAST_PAUSE: Duration = Duration::from_millis(2);

/// The polling of one caller.
pub(crate) struct Polling {
    state_changes: Option<Receiver<u64>>,
    next: Instant,
    callers: Arc<()>,
}

impl Polling {
    /// The consistency of each read. It fails if this node's data is too old, so that the client
    /// asks another node.
    pub(crate) const FRESH: Consistency =
        Consistency::Local { min_revision: 0, max_staleness: Some(Duration::from_secs(10)) };

    /// All callers have a copy of `callers`, which counts them.
    pub(crate) fn new(state_changes: Option<Receiver<u64>>, callers: &Arc<()>) -> Self {
        Self { state_changes, next: Instant::now(), callers: Arc::clone(callers) }
    }

    /// Waits until the caller may read the state. Call this before each read.
    pub(crate) async fn begin(&mut self) {
        if self.next > Instant::now() + LEAST_PAUSE {
            sleep_until(self.next).await;
        }
        // Before the read, so that a later change ends the wait after it.
        if let Some(changes) = &mut self.state_changes {
            changes.mark_unchanged();
        }
    }

    /// Delays the next read, because the caller has read all that there is.
    pub(crate) fn pause(&mut self) {
        self.next = Instant::now() + PAUSE_PER_CALLER * Arc::strong_count(&self.callers) as u32;
    }

    /// Allows the next read at once.
    pub(crate) fn skip_pause(&mut self) {
        self.next = Instant::now();
    }

    /// Waits until the state changes, at most for this time.
    pub(crate) async fn wait_for_change(&mut self, limit: Duration) {
        let changed = async {
            let Some(changes) = &mut self.state_changes else { return pending().await };
            if changes.changed().await.is_err() {
                // The node stops, and its server ends the call.
                pending::<()>().await;
            }
        };
        let _ = timeout(limit, changed).await;
    }
}
