//! Throttles background work: its thread sleeps between steps, and leaves the CPUs to clients.
//!
//! All nodes write the same snapshot, prepare the same files and free the same data at the same
//! time. At full speed, three nodes on one small host would take all its CPUs for a while. A low
//! thread priority would instead starve the work on a busy host, and with it every thread that
//! needs its locks.

use std::{thread, time::Duration};

use tokio::time::Instant;

/// How long a thread works at least before it sleeps.
const STEP: Duration = Duration::from_micros(500);

/// The longest sleep. A step that would earn a longer one has mostly waited for the disk.
const MAX_REST: Duration = Duration::from_millis(30);

/// The throttle of one background task.
#[derive(Debug)]
pub struct Throttle {
    /// When the present step began.
    begun: Instant,
}

impl Throttle {
    /// The usual ratio of sleep to work.
    pub const REST: u32 = 3;

    /// The work begins now.
    pub fn begin() -> Self {
        Self { begun: Instant::now() }
    }

    /// Sleeps if the thread has worked for a whole step, unless the work is urgent.
    pub fn rest(&mut self, is_urgent: impl FnOnce() -> bool) {
        self.rest_times(|| if is_urgent() { 0 } else { Self::REST });
    }

    /// Sleeps `times` as long as the thread has worked, if that was a whole step. Never sleeps
    /// while memory is short, because the work may free memory.
    pub fn rest_times(&mut self, times: impl FnOnce() -> u32) {
        let worked = self.begun.elapsed();
        if worked >= STEP {
            if !crate::memory::is_short() {
                thread::sleep(MAX_REST.min(times() * worked));
            }
            self.begun = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_rests_longer_than_it_took() {
        let begun = Instant::now();
        Throttle { begun: begun - 4 * STEP }.rest(|| false);
        assert!(begun.elapsed() >= Throttle::REST * 4 * STEP);
    }
}
