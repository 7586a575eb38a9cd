//! What a process has used since its start. A load test compares two readings.

use std::{sync::LazyLock, thread::available_parallelism, time::Duration};

use rustix::time::{ClockId, clock_gettime};

/// The CPU time of this process.
pub fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// How many CPUs this process may use, by its affinity and the quota of its control group.
pub fn cpus() -> u32 {
    // Finding out reads several files.
    static CPUS: LazyLock<usize> = LazyLock::new(|| available_parallelism().map_or(1, usize::from));
    u32::try_from(*CPUS).unwrap_or(u32::MAX)
}
