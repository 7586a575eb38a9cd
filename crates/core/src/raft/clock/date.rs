//! The *date*: the cluster's agreed wall clock, by which absolute times such as `EXPIREAT` count.
//!
//! # Purpose
//! The replicated clock never steps, so that no TTL changes. If the hosts' wall clocks were wrong
//! and are corrected later, the replicated clock stays far away from them for years. A client that
//! sets an absolute expiry time means the corrected wall clock. So each node knows the *offset* by
//! which the date is ahead of the replicated clock, and converts absolute times.
//!
//! # Invariants
//! - The date is the median of the voters' wall clocks, so one wrong clock does no harm. The leader
//!   determines it, and its frames report it to the others.
//! - An offset below [`TOLERANCE_MS`] counts as 0. A larger offset stays fixed until it is wrong by
//!   that tolerance. So a client that reads an absolute time back gets the time that it wrote.
//! - Before a node has heard from a leader, its own wall clock counts.
//!
//! # Not here
//! The conversion of absolute times (`api::redis`).

use parking_lot::Mutex;

use super::{ClockSample, SlewedClock};
use crate::store::ClockRecord;

/// An offset, or a change of the offset, below this many milliseconds is ignored.
pub const TOLERANCE_MS: i64 = 1000;

/// How far the date is ahead of the replicated clock, in milliseconds. `None` before this node has
/// heard from a leader.
#[derive(Debug, Default)]
pub(crate) struct Date(Mutex<Option<i64>>);

/// The offset to use after measuring `found`: 0 or else the `known` offset, if either is within the
/// tolerance of `found`. Otherwise `found`.
fn stable_offset(known: i64, found: i64) -> i64 {
    match found {
        found if found.saturating_abs() < TOLERANCE_MS => 0,
        found if found.saturating_sub(known).saturating_abs() < TOLERANCE_MS => known,
        found => found,
    }
}

/// How far the date was ahead of the replicated clock when a node wrote this record.
pub(in crate::raft) fn recorded_ahead_ms(record: &ClockRecord) -> i64 {
    stable_offset(0, record.wall.0.saturating_sub(record.clock.0))
}

/// The median offset of the members' wall clocks from the replicated clock, in milliseconds. Only
/// members that know the replicated clock count; `None` if there are none.
fn median_ahead(members: &[ClockSample]) -> Option<i64> {
    let ahead = |member: &ClockSample| Some(member.wall.0.saturating_sub(member.estimate?.0));
    let mut all: Vec<_> = members.iter().filter_map(ahead).collect();
    all.sort_unstable();
    all.get(all.len().checked_sub(1)? / 2).copied()
}

impl SlewedClock {
    /// How far the date is ahead of the replicated clock, in milliseconds.
    pub fn date_ahead_ms(&self) -> i64 {
        let known = *self.date.0.lock();
        known.unwrap_or_else(|| stable_offset(0, self.wall().0.saturating_sub(self.reckoned().0)))
    }

    /// Records the offset that the leader reports.
    pub(crate) fn hear_date(&self, ahead_ms: i64) {
        *self.date.0.lock() = Some(ahead_ms);
    }

    /// On the leader, updates the offset from the clocks of a majority.
    pub(crate) fn compare_date(&self, members: &[ClockSample]) {
        let Some(found) = median_ahead(members) else { return };
        let known = self.date_ahead_ms();
        let ahead_ms = stable_offset(known, found);
        debug_assert!(
            ahead_ms.abs_diff(found) < TOLERANCE_MS.unsigned_abs(),
            "the date strays from the median of the wall clocks"
        );
        debug_assert!(
            ahead_ms == 0 || ahead_ms.saturating_abs() >= TOLERANCE_MS,
            "the date keeps a distance from the replicated clock that does not matter"
        );
        if ahead_ms != known {
            tracing::info!(ahead_ms, ?members, "the wall clock differs from the replicated clock");
        }
        self.hear_date(ahead_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        raft::clock::tests::{NOW, TestClock},
        time::UnixMillis,
    };

    #[test]
    fn small_differences_change_nothing() {
        assert_eq!(
            [0, 5, -999, 1000, -5000].map(|found| stable_offset(0, found)),
            [0, 0, 0, 1000, -5000]
        );
        assert_eq!(
            [4001, 5999, 6000, 900].map(|found| stable_offset(5000, found)),
            [5000, 5000, 6000, 0]
        );
        assert_eq!(
            [i64::MIN, i64::MAX].map(|found| stable_offset(-1, found)),
            [i64::MIN, i64::MAX]
        );
    }

    #[test]
    fn the_median_of_the_wall_clocks_is_the_date() {
        let machine = TestClock::at(NOW);
        let clock = SlewedClock::new(machine.clone());
        let member =
            |ahead| ClockSample { estimate: Some(UnixMillis(NOW)), wall: UnixMillis(NOW + ahead) };
        let date = |ahead: &[i64]| {
            clock.compare_date(&ahead.iter().map(|ahead| member(*ahead)).collect::<Vec<_>>());
            clock.date_ahead_ms()
        };
        assert_eq!(date(&[3, -2, 86_400_000]), 0, "one wrong clock");
        assert_eq!(date(&[86_400_000, -2, 86_400_007]), 86_400_000);
        assert_eq!(date(&[86_400_400, 86_400_300, 86_400_500]), 86_400_000, "it is steady");
        assert_eq!(date(&[]), 86_400_000);
        assert_eq!(date(&[1, 2, 3]), 0);
        clock.hear_date(-7000);
        assert_eq!(clock.date_ahead_ms(), -7000);
    }

    #[test]
    fn a_node_that_has_heard_no_leader_uses_its_own_wall_clock() {
        let machine = TestClock::at(NOW);
        let clock = SlewedClock::new(machine.clone());
        assert_eq!(clock.date_ahead_ms(), 0);
        clock.hear(UnixMillis(NOW - 60_000));
        assert_eq!(clock.date_ahead_ms(), 60_000);
    }
}
