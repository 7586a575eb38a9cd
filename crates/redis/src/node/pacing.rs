//! Limits how long a connection keeps its thread with many short commands.
//!
//! A pipeline can have thousands of commands that never wait. So the connection checks between
//! commands how long the present poll of its task has taken.

use std::{cell::Cell, time::Duration};

use tokio::time::Instant;

/// After this time, the connection lets others run.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// The weight between two readings of the clock. An argument or a KiB of values weighs 1.
pub(crate) const CLOCK_WEIGHT: usize = 32;

thread_local! {
    /// The weight since the last reading of the clock, and the first reading in this poll.
    static POLL: Cell<(usize, Option<Instant>)> = const { Cell::new((0, None)) };
}

/// Notes that this thread begins to poll a connection.
pub(crate) fn begin_poll() {
    POLL.set((0, None));
}

/// Counts work that was done. Returns whether the connection must let others run.
pub(crate) fn is_over(weight: usize) -> bool {
    let (before, begun) = POLL.get();
    if before + weight < CLOCK_WEIGHT {
        POLL.set((before + weight, begun));
        return false;
    }
    let now = Instant::now();
    let begun = begun.unwrap_or(now);
    POLL.set((0, Some(begun)));
    now >= begun + TIME_SLICE
}
