//! Replication lag, and when it makes a node unready.
//!
//! # Purpose
//! A follower behind a slow link, disk or CPU still hears heartbeats, but its reads time out. Each
//! node measures its own lag. The leader asks the voters whether they are caught up, and its
//! heartbeats say whether a quorum is.
//!
//! A constant network delay does not show in the measured lag, but it makes reads time out too. So
//! after a failed read, the node also measures its round trip to the leader, and counts the
//! resulting wait of a read as lag.
//!
//! # Invariants
//! - A node never reports itself as caught up while it lags. So the quorum is one without this
//!   node, and an overload of all followers makes none of them unready.
//! - Readiness has hysteresis: two thresholds, and the lag must stay beyond one for [`HOLD`].
//!
//! # Not here
//! The measurement (`reads::freshness`), and the leader's poll (`storage::full_disk`).

use std::{
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::{
    raft::{
        node::Node,
        peers::{client::MemberClient, hello::HelloAnswer},
    },
    state::has_quorum,
};

/// How often a node samples its lag.
const ROUND: Duration = Duration::from_millis(250);
/// The lower threshold, below which a node stops lagging. Above twice this lag, a node begins to
/// lag. A long election timeout raises both thresholds.
const TOLERANCE: Duration = Duration::from_millis(1500);
/// How long the lag must stay beyond a threshold.
const HOLD: Duration = Duration::from_secs(2);

/// Decides from samples whether a node lags.
pub(crate) struct LagDetector {
    /// The last time at which the data is known to have been current, or else the node's start.
    current_at: Instant,
    is_lagging: bool,
    /// Since when all samples contradict `is_lagging`.
    crossed_at: Option<Instant>,
    /// Whether a read has failed since the round trip was last known to be short.
    has_failed_read: bool,
    /// The Raft id of a distant leader, and how long a read waits for it: two round trips, one for
    /// the round in progress and one for the read's own.
    read_wait: Option<(u64, Duration)>,
}

impl LagDetector {
    pub(crate) fn new() -> Self {
        Self {
            current_at: Instant::now(),
            is_lagging: false,
            crossed_at: None,
            has_failed_read: false,
            read_wait: None,
        }
    }

    /// How long a read is known to wait for this leader.
    fn read_wait(&self, leader: u64) -> Duration {
        self.read_wait.filter(|(id, _)| *id == leader).map_or(Duration::ZERO, |(_, wait)| wait)
    }

    /// Takes a sample. `None` stands for a time without a leader, which proves nothing.
    fn sample(&mut self, now: Instant, lag: Option<Duration>, tolerance: Duration) {
        let crosses = |lag| if self.is_lagging { lag < tolerance } else { lag > 2 * tolerance };
        self.crossed_at = lag.is_some_and(crosses).then(|| self.crossed_at.unwrap_or(now));
        if self.crossed_at.take_if(|since| now - *since >= HOLD).is_some() {
            self.is_lagging = !self.is_lagging;
        }
    }
}

/// Samples the lag until the node is dropped.
pub(crate) async fn run(node: Weak<Node>) {
    loop {
        sleep(ROUND).await;
        let Some(node) = node.upgrade() else { return };
        let (lag, leader) = (node.replication_lag(), node.live_leader());
        let (tolerance, mut detector) = (node.lag_tolerance(), node.lag.lock());
        let lag = leader.map(|leader| lag.max(detector.read_wait(leader.id)));
        detector.sample(Instant::now(), lag, tolerance);
    }
}

/// Measures the round trip to the leader after a failed read, until it is short.
pub(crate) async fn measure_round_trips(weak: Weak<Node>) {
    loop {
        sleep(ROUND).await;
        let Some(node) = weak.upgrade() else { return };
        if !node.lag.lock().has_failed_read {
            continue;
        }
        let Some(leader) = node.live_leader().filter(|_| !node.is_leader()) else {
            node.lag.lock().read_wait = None;
            continue;
        };
        let (peers, tolerance) = (node.peers().clone(), node.lag_tolerance());
        drop(node);
        let begun = Instant::now();
        // Only the duration matters. A refusal takes a round trip too.
        drop(MemberClient::new(&peers, &leader, None).term(begun + 2 * tolerance).await);
        let wait = 2 * begun.elapsed();
        let Some(node) = weak.upgrade() else { return };
        let mut detector = node.lag.lock();
        // Only a wait above the upper threshold counts. A shorter one must not keep a node unready
        // that has lagged for another reason.
        detector.has_failed_read = wait > 2 * tolerance;
        detector.read_wait = detector.has_failed_read.then_some((leader.id, wait));
    }
}

impl Node {
    /// Notes that the leader has not confirmed a read.
    pub fn note_failed_read(&self) {
        self.lag.lock().has_failed_read = true;
    }

    /// How far behind the leader a read finds this node, including the wait for the leader.
    pub fn read_lag(&self) -> Duration {
        let wait = self.leader().map(|leader| self.lag.lock().read_wait(leader.id));
        self.replication_lag().max(wait.unwrap_or_default())
    }

    fn lag_tolerance(&self) -> Duration {
        TOLERANCE.max(self.leader_view().patience())
    }

    /// For how long this node may have missed acknowledged writes, at most since its start.
    pub fn replication_lag(&self) -> Duration {
        let as_of = self.leader_view().staleness().and_then(|age| Instant::now().checked_sub(age));
        let mut lag = self.lag.lock();
        lag.current_at = lag.current_at.max(as_of.unwrap_or(lag.current_at));
        lag.current_at.elapsed()
    }

    /// Whether this node lags while a quorum is caught up. Clients should use other nodes then.
    pub fn lags_behind_quorum(&self) -> bool {
        self.quorum_caught_up.load(Ordering::Relaxed)
            && !self.is_leader()
            && self.lag.lock().is_lagging
    }

    /// Whether this node counts towards the quorum that is caught up.
    pub(crate) fn is_caught_up(&self) -> bool {
        let follows = self.live_leader().is_some() && self.leader_view().has_caught_up();
        let lag = self.lag.lock();
        follows && !lag.is_lagging && lag.crossed_at.is_none()
    }

    /// On the leader, records from the replies of the other voters whether a quorum is caught up.
    pub(crate) fn record_caught_up_voters(&self, answers: &[HelloAnswer]) {
        let is_caught_up = |id: &u64| {
            *id == self.peers().local_node().raft_id
                || answers.iter().any(|answer| answer.from.raft_id == *id && answer.caught_up)
        };
        let members = self.effective_membership();
        let quorum = has_quorum(members.membership().get_joint_config(), is_caught_up);
        self.quorum_caught_up.store(quorum, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_lag_beyond_a_threshold_changes_the_verdict() {
        let (mut detector, mut now) = (LagDetector::new(), Instant::now());
        let mut lags_after = |seconds: &[u64]| {
            for lag in seconds {
                now += HOLD / 2;
                detector.sample(now, Some(Duration::from_secs(*lag)), TOLERANCE);
            }
            detector.is_lagging
        };
        assert!(!lags_after(&[9, 9, 2, 2, 2, 9, 9]));
        assert!(lags_after(&[9]));
        assert!(lags_after(&[0, 0, 2, 2, 2, 0, 0]));
        assert!(!lags_after(&[0]));
    }
}
