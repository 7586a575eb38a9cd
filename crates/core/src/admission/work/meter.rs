//! Measures what the current thread does: its CPU time, and the memory that it allocates.

use std::time::Duration;

use rustix::time::ClockId;
use tikv_jemalloc_ctl::thread::{ThreadLocal, allocatedp, deallocatedp};
use tokio::time::Instant;

/// A deadline in the CPU time of this thread. Time in which other threads run does not count.
#[derive(Debug, Clone, Copy)]
pub struct ThreadTime {
    end: Duration,
    /// The deadline cannot pass before this time, whose clock needs no system call.
    not_before: Instant,
}

impl ThreadTime {
    /// The moment at which this thread has run for another `time`.
    pub fn after(time: Duration) -> Self {
        Self { end: Self::now() + time, not_before: Instant::now() + time }
    }

    /// A deadline that is so much later.
    #[must_use]
    pub fn later(self, time: Duration) -> Self {
        Self { end: self.end + time, not_before: self.not_before + time }
    }

    /// Whether the deadline has passed.
    pub fn is_over(self) -> bool {
        Instant::now() >= self.not_before && Self::now() >= self.end
    }

    /// The CPU time of this thread so far.
    pub fn now() -> Duration {
        rustix::time::clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
    }
}

/// The bytes that this thread has allocated, minus those that it has freed. Only differences have a
/// meaning. The value stays 0 in a program whose allocator is not jemalloc.
pub(in crate::admission) fn allocated() -> i64 {
    thread_local! {
        static COUNTERS: Option<(ThreadLocal<u64>, ThreadLocal<u64>)> =
            allocatedp::read().ok().zip(deallocatedp::read().ok());
    }
    COUNTERS.with(|counters| {
        let net = |(allocated, freed): &(ThreadLocal<u64>, ThreadLocal<u64>)| {
            allocated.get().wrapping_sub(freed.get()).cast_signed()
        };
        counters.as_ref().map_or(0, net)
    })
}
