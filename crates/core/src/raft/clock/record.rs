//! Keeps the replicated clock over a restart of all nodes.
//!
//! # Purpose
//! A running node tracks the replicated clock by its monotonic time. After a restart of all nodes,
//! no node knows the clock. The downtime must count towards TTLs, and a correction of the wall
//! clock must not. So each node keeps a [`ClockRecord`] on disk: the replicated clock, the wall
//! clock and the host's uptime at one moment. A restarted node estimates the clock from that
//! record.
//!
//! # Invariants
//! - The record is rewritten when its estimate is wrong by [`TOLERANCE_MS`], and after a reboot of
//!   the host. While the wall clock is right, an idle node therefore writes nothing.
//! - If the host has not rebooted, the estimate uses its uptime, which nobody can set. Otherwise it
//!   uses the wall clock, with its recorded offset from the replicated clock.
//!
//! # Not here
//! How a leader combines the members' estimates (`clock`, `first_timestamp`).

use std::{path::PathBuf, time::Duration};

use super::SlewedClock;
use crate::{
    store::ClockRecord,
    time::{Clock, UnixMillis},
};

/// How often the record is compared with the clocks.
const ROUND: Duration = Duration::from_millis(200);
/// The error from which a record is rewritten, in milliseconds.
const TOLERANCE_MS: i64 = 100;

/// Estimates the replicated clock from the wall clock. That is right unless the wall clock was set
/// since the record.
fn by_wall(record: &ClockRecord, clock: &dyn Clock) -> UnixMillis {
    UnixMillis(clock.wall().0.saturating_add(record.clock.0.saturating_sub(record.wall.0)))
}

/// Estimates the replicated clock from the host's uptime. `None` if the host has rebooted since the
/// record, or does not report its uptime.
fn by_boot(record: &ClockRecord, clock: &dyn Clock) -> Option<UnixMillis> {
    let (then, now) = (record.since_boot?, clock.since_boot()?);
    let passed = now.passed.checked_sub(then.passed).filter(|_| now.boot == then.boot)?;
    Some(UnixMillis(record.clock.0.saturating_add(i64::try_from(passed.as_millis()).ok()?)))
}

/// What the replicated clock is by now, according to this record.
pub(crate) fn resume(record: &ClockRecord, clock: &dyn Clock) -> UnixMillis {
    by_boot(record, clock).unwrap_or_else(|| by_wall(record, clock))
}

/// Whether a restart of the node would estimate another time than `now`, with or without a reboot
/// of the host. Also true if the record lacks the host's present boot.
fn is_outdated(record: &ClockRecord, now: UnixMillis, clock: &dyn Clock) -> bool {
    let by_boot = by_boot(record, clock);
    let differs = |reckoned: UnixMillis| reckoned.0.abs_diff(now.0) >= TOLERANCE_MS.unsigned_abs();
    by_boot.is_none() && clock.since_boot().is_some()
        || by_boot.is_some_and(differs)
        || differs(by_wall(record, clock))
}

impl SlewedClock {
    /// A new record, if `last` is missing or outdated. `None` also while this node does not know
    /// the replicated clock.
    fn new_record(&self, last: Option<&ClockRecord>) -> Option<ClockRecord> {
        let now = self.estimate()?;
        let machine = self.machine();
        if last.is_some_and(|last| !is_outdated(last, now, machine)) {
            return None;
        }
        Some(ClockRecord { clock: now, wall: machine.wall(), since_boot: machine.since_boot() })
    }
}

/// Keeps the record in the data directory `dir`. Runs until the task is aborted.
pub async fn keep_clock(clock: &SlewedClock, dir: PathBuf) {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut last, mut failed) = (clock.resumed().copied(), false);
    loop {
        rounds.tick().await;
        let Some(record) = clock.new_record(last.as_ref()) else { continue };
        let dir = dir.clone();
        let written = tokio::task::spawn_blocking(move || record.write(&dir)).await;
        match written.unwrap_or(Ok(())) {
            Ok(()) => (last, failed) = (Some(record), false),
            // The data do not depend on this file. On a broken disk, the log stops the node.
            Err(error) if !std::mem::replace(&mut failed, true) => {
                tracing::warn!(%error, "cannot record the replicated clock; trying again");
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::clock::tests::{NOW, TestClock};

    const HOUR: i64 = 3_600_000;

    /// A settled clock on a machine, and its record.
    fn recorded(machine: &Arc<TestClock>) -> (SlewedClock, ClockRecord) {
        let clock = SlewedClock::new(machine.clone());
        assert_eq!(clock.new_record(None), None, "it does not know the time yet");
        clock.hear(UnixMillis(NOW));
        let record = clock.new_record(None).unwrap();
        (clock, record)
    }

    #[test]
    fn downtime_counts_and_a_corrected_date_does_not() {
        for restarts in [false, true] {
            let machine = TestClock::at(NOW);
            let (clock, record) = recorded(&machine);
            // The date is corrected while the node runs.
            machine.step(30 * 24 * HOUR);
            let record = clock.new_record(Some(&record)).unwrap();
            machine.pass(HOUR as u64);
            if restarts {
                machine.reboot();
            }
            assert_eq!(resume(&record, &*machine), UnixMillis(NOW + HOUR), "reboot: {restarts}");
        }
    }

    #[test]
    fn a_date_corrected_while_all_nodes_are_down_does_not_count() {
        let machine = TestClock::at(NOW);
        let (_, record) = recorded(&machine);
        machine.pass(HOUR as u64);
        machine.step(-30 * 24 * HOUR);
        assert_eq!(resume(&record, &*machine), UnixMillis(NOW + HOUR));
    }

    #[test]
    fn a_record_is_written_only_if_it_is_wrong() {
        let machine = TestClock::at(NOW);
        let (clock, record) = recorded(&machine);
        machine.pass(HOUR as u64);
        assert_eq!(clock.new_record(Some(&record)), None, "an idle node writes nothing");
        machine.step(TOLERANCE_MS);
        let record = clock.new_record(Some(&record)).unwrap();
        assert_eq!(clock.new_record(Some(&record)), None);
        machine.reboot();
        assert!(clock.new_record(Some(&record)).is_some(), "the machine has another boot id");
    }
}
