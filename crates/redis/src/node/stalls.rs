//! Notices that the node's process has stood still, as in a paused virtual machine. Commands wait
//! in their sockets meanwhile, so they are older than they seem.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// How often the process checks that it runs.
const TICK: Duration = Duration::from_millis(250);
/// A longer time between two ticks is a stall.
const STALL: Duration = Duration::from_secs(1);

/// The last three ticks, the oldest first. Connections have two ticks to read what a stall has left
/// in their sockets.
pub(crate) struct Stalls(Mutex<[Instant; 3]>);

impl Stalls {
    pub(crate) fn new() -> Self {
        Self(Mutex::new([Instant::now(); 3]))
    }

    /// Ticks for ever.
    pub(crate) async fn watch(&self) {
        loop {
            sleep(TICK).await;
            let mut ticks = self.0.lock();
            *ticks = [ticks[1], ticks[2], Instant::now()];
        }
    }

    /// The earliest arrival of bytes that a waiting connection has just read.
    pub(crate) fn earliest_arrival(&self) -> Instant {
        let ([first, second, last], now) = (*self.0.lock(), Instant::now());
        let mut gaps = [(first, second), (second, last), (last, now)].into_iter();
        gaps.find(|(from, to)| *to - *from > STALL).map_or(now, |(from, _)| from)
    }
}
