//! Makes a snapshot due when a restart would spend most of its time in the log.
//!
//! The bytes of the log do not tell that time: a command of a few bytes may search a long list. But
//! a replay takes about as long as apply took, and the node has measured that.

use std::time::Duration;

/// A shorter replay is never worth a snapshot.
const LEAST_REPLAY: Duration = Duration::from_secs(5);
/// The default of `--snapshot-log-bytes`. An operator who asks for rarer snapshots accepts a replay
/// that is longer by the same factor.
const USUAL_LOG_BYTES: u64 = 64 << 20;
/// The replay must take this many times as long as loading a snapshot would.
const FACTOR: u32 = 4;
/// About how long a snapshot takes to load, for each counted byte.
const LOAD_NANOS_PER_BYTE: u64 = 10;

/// Follows the time that apply has taken since the newest snapshot.
#[derive(Default)]
pub(super) struct ReplayTime {
    /// The index of the newest snapshot.
    newest: Option<u64>,
    /// The total time of apply when that snapshot appeared.
    before: Duration,
}

impl ReplayTime {
    /// Begins with the snapshot of this node's start, whose replay counts.
    pub(super) fn new(newest: Option<u64>) -> Self {
        Self { newest, before: Duration::ZERO }
    }

    /// About how long the log after the snapshot `newest` takes to replay. `total` is the time of
    /// apply since this node started.
    pub(super) fn observe(&mut self, newest: Option<u64>, total: Duration) -> Duration {
        if std::mem::replace(&mut self.newest, newest) != newest {
            self.before = total;
        }
        total - self.before
    }
}

/// The longest replay before a snapshot of `snapshot_bytes` is due.
pub(super) fn longest_replay(snapshot_bytes: u64, configured_log_bytes: u64) -> Duration {
    let load = Duration::from_nanos(snapshot_bytes.saturating_mul(LOAD_NANOS_PER_BYTE));
    let rarer = u32::try_from(configured_log_bytes / USUAL_LOG_BYTES).unwrap_or(u32::MAX);
    (LEAST_REPLAY * rarer.max(1)).max(load * FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_since_the_newest_snapshot_counts() {
        let mut replay = ReplayTime::new(Some(7));
        let mut at = |newest, total| replay.observe(Some(newest), Duration::from_secs(total));
        assert_eq!(
            [at(7, 3), at(7, 6), at(90, 8), at(90, 9)].map(|time| time.as_secs()),
            [3, 6, 0, 1]
        );
    }

    #[test]
    fn more_data_and_a_longer_interval_allow_a_longer_replay() {
        let seconds = |data_mb: u64, log_mib: u64| {
            longest_replay(data_mb * 1_000_000, log_mib << 20).as_secs()
        };
        assert_eq!(
            [seconds(3, 64), seconds(3, 1), seconds(300, 64), seconds(3, 640)],
            [5, 5, 12, 50]
        );
    }
}
