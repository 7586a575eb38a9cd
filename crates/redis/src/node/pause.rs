//! CLIENT PAUSE: lets the commands of all Redis clients of this node wait for some time.
//!
//! Only connections of the Redis port wait. Their clients fill the buffers of the network then, and
//! take no more of the node's memory.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

/// The longest pause.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(10 * 60);

/// The pause of this node, if there is one.
pub(crate) struct Pauses {
    pause: watch::Sender<Option<Pause>>,
    /// The number of clients that wait for its end.
    clients: AtomicUsize,
}

/// A client that waits for the end of a pause.
pub(crate) struct Paused<'a>(&'a Pauses);

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.clients.fetch_sub(1, Relaxed);
    }
}

#[derive(Debug, Clone, Copy)]
struct Pause {
    until: Instant,
    only_writes: bool,
}

impl Pauses {
    pub(crate) fn new() -> Self {
        Self { pause: watch::Sender::new(None), clients: AtomicUsize::new(0) }
    }

    /// Begins a pause. An earlier one that lasts longer or stops more commands stays so.
    pub(crate) fn begin(&self, time: Duration, only_writes: bool) {
        let now = Instant::now();
        let next = Pause { until: now + time.min(MAX_PAUSE), only_writes };
        self.pause.send_modify(|pause| {
            let last = pause.filter(|last| last.until > now).unwrap_or(next);
            *pause = Some(Pause {
                until: next.until.max(last.until),
                only_writes: next.only_writes && last.only_writes,
            });
        });
    }

    pub(crate) fn end(&self) {
        self.pause.send_replace(None);
    }

    /// Counts a client that waits, until the result is dropped.
    pub(crate) fn count(&self) -> Paused<'_> {
        self.clients.fetch_add(1, Relaxed);
        Paused(self)
    }

    /// The number of clients that wait.
    pub(crate) fn clients(&self) -> usize {
        self.clients.load(Relaxed)
    }

    /// How long commands wait now, if they do.
    fn until(&self, may_write: bool) -> Option<Instant> {
        let pause = (*self.pause.borrow())?;
        let stops = pause.until > Instant::now() && (may_write || !pause.only_writes);
        stops.then_some(pause.until)
    }

    /// Whether a command must wait.
    pub(crate) fn stops(&self, may_write: bool) -> bool {
        self.until(may_write).is_some()
    }

    /// Returns once a command may run.
    pub(crate) async fn over(&self, may_write: bool) {
        let mut changes = self.pause.subscribe();
        while let Some(until) = self.until(may_write) {
            tokio::select! {
                () = sleep_until(until) => {}
                // The sender lives as long as this does.
                _ = changes.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_longer_and_stricter_pause_counts() {
        let pauses = Pauses::new();
        pauses.begin(Duration::from_secs(1), false);
        pauses.begin(Duration::from_secs(5), true);
        assert!(pauses.stops(false) && pauses.stops(true));
        let begun = Instant::now();
        pauses.over(false).await;
        assert!(begun.elapsed() >= Duration::from_secs(5));
        // It is bounded, and a new one has nothing of the last.
        pauses.begin(Duration::MAX, true);
        assert!(!pauses.stops(false) && pauses.stops(true));
        tokio::time::advance(MAX_PAUSE).await;
        assert!(!pauses.stops(true));
        pauses.begin(Duration::from_secs(1), false);
        pauses.end();
        pauses.over(true).await;
        assert!(!pauses.stops(true));
    }
}
