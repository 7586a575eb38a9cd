//! Long work that leaves the processors to clients.
//!
//! All nodes write the same snapshot, prepare the same files and free the same data at the same
//! time. At full speed, three of them would take all processors of a small machine for a while. A
//! low priority would starve the work on a busy machine, and every thread that needs its locks.

use std::{thread, time::Duration};

use tokio::time::Instant;

/// How long a thread works at least before it rests.
const STEP: Duration = Duration::from_micros(500);

/// The longest rest. A longer step has waited for the disk.
const MAX_REST: Duration = Duration::from_millis(30);

/// The rests of one piece of work.
#[derive(Debug)]
pub struct Throttle {
    begun: Instant,
}

impl Throttle {
    /// A thread usually rests so many times as long as it has worked.
    pub const REST: u32 = 3;

    /// The work begins now.
    pub fn begin() -> Self {
        Self { begun: Instant::now() }
    }

    /// Rests if the thread has worked for a while, unless the work is urgent.
    pub fn rest(&mut self, is_urgent: impl FnOnce() -> bool) {
        self.rest_times(|| if is_urgent() { 0 } else { Self::REST });
    }

    /// Rests so many times as long as the thread has worked, if that was a while. Work that may
    /// free memory never rests while that is short.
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
