//! Reads the resource usage of a process from the kernel.

use std::{fs, time::Duration};

/// User and system time of a process; zero if it has ended.
pub(crate) fn cpu(pid: u32) -> Duration {
    two_times(pid, 11)
}

/// The same of its children that have ended.
pub(crate) fn children_cpu(pid: u32) -> Duration {
    two_times(pid, 13)
}

/// The sum of two times of a process, which follow `skipped` fields after its name.
fn two_times(pid: u32, skipped: usize) -> Duration {
    /// Linux reports hundredths of a second here, whatever its own tick is.
    const TICK: Duration = Duration::from_millis(10);
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The name in parentheses may contain anything.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_ascii_whitespace();
    let times = fields.skip(skipped).take(2).filter_map(|field| field.parse::<u32>().ok());
    TICK * times.sum::<u32>()
}

/// Bytes that a process has written to disk; zero if it has ended.
pub(crate) fn written(pid: u32) -> u64 {
    field(&format!("/proc/{pid}/io"), "write_bytes:")
}

/// Bytes of resident memory; zero if the process has ended.
pub(crate) fn resident(pid: u32) -> u64 {
    field(&format!("/proc/{pid}/status"), "VmRSS:") * 1024
}

/// The number that follows a name at the beginning of a line.
fn field(file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let rest = text.lines().find_map(|line| line.strip_prefix(name));
    rest.and_then(|rest| rest.split_ascii_whitespace().next()?.parse().ok()).unwrap_or(0)
}
