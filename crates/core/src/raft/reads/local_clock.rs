//! The clock by which `local` reads hide expired keys while no leader advances the replicated one.
//!
//! # Invariants
//! - It advances only while the node has no leader with a quorum. Otherwise the replicated clock
//!   alone decides, so all consistency levels agree.
//! - It stays behind the time of any leader that this node cannot hear.
//! - It never goes back, so a hidden key stays hidden while the node catches up. The exception is a
//!   node that has started with a wrong wall clock, once a leader reports the time.
//! - Apply never uses it.

use std::time::Duration;

use tokio::time::Instant;

use crate::{raft::clock::SlewedClock, time::UnixMillis};

/// How far this clock stays behind the lower bound of the replicated clock. Covers a tick and its
/// commit, and the error of the recorded clock.
const MARGIN_MS: i64 = 250;

/// The clock of `local` reads. Without a leader, it follows a lower bound of the cluster's time.
#[derive(Debug, Default)]
pub(crate) struct LocalClock {
    time: UnixMillis,
    /// Whether `time` rests on the record of an earlier run.
    is_resumed: bool,
    /// When another node last led with a quorum, by its own report.
    led_at: Option<Instant>,
}

impl LocalClock {
    /// Records how long ago a quorum has replied to the leader.
    pub(crate) fn hear(&mut self, quorum_age: Option<Duration>) {
        self.led_at = self.led_at.max(quorum_age.and_then(|age| Instant::now().checked_sub(age)));
    }

    /// Returns the time for a read of a state with the clock `applied`. First advances the time,
    /// unless a quorum has replied to a leader within `patience`. `own_quorum_age` is set if this
    /// node leads.
    pub(crate) fn read(
        &mut self,
        clock: &SlewedClock,
        applied: UnixMillis,
        own_quorum_age: Option<Duration>,
        patience: Duration,
    ) -> UnixMillis {
        let bound = || {
            let bound = clock.lower_bound(applied).unwrap_or_default();
            UnixMillis(bound.0.saturating_sub(MARGIN_MS))
        };
        let (before, was_resumed) = (self.time, self.is_resumed);
        // A leader has reported the time since. Take back what a wrong wall clock may have added.
        if self.is_resumed && clock.is_settled() {
            (self.time, self.is_resumed) = (self.time.min(bound()), false);
        }
        let age = own_quorum_age.or_else(|| Some(self.led_at?.elapsed()));
        if age.is_none_or(|age| age > patience) {
            self.is_resumed |= !clock.is_settled();
            self.time = self.time.max(bound());
        }
        debug_assert!(self.time >= before || was_resumed, "the clock of local reads goes back");
        self.time
    }
}
