//! Holds back reads after an outage of the leader, until the replicated clock has caught up.
//!
//! The clock advances only with entries. So after a pause of the leader, or without a quorum, the
//! state has keys that expired long ago. The first reads wait for the tick that removes them.
//!
//! # Invariants
//! - Only an outage holds back reads. Slow disks do not.
//! - Reads wait as long as the tick does, also for a voter that must catch up. Only while hung or
//!   full disks prevent commits, they continue after [`PATIENCE`].
//!
//! # Not here
//! The first timestamp of a new leader (`reader`).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    raft::{peers::Peers, storage::state_machine::SharedState},
    time::UnixMillis,
};

/// A longer time without a sign of a quorum is an outage.
const OUTAGE_MS: u64 = 500;
/// How far the replicated clock may stay behind the end of an outage. With this margin, the first
/// tick of a new leader is enough.
const LAG_MS: i64 = 250;
/// How long reads wait for the tick if disks prevent commits. Enough to connect again, and to
/// commit.
const PATIENCE: Duration = Duration::from_secs(3);

/// Detects an outage of the leader, and tells reads when the *overdue* keys are removed: the keys
/// that expired during the outage.
pub(crate) struct Overdue {
    peers: Arc<Peers>,
    state: Arc<SharedState>,
    start: Instant,
    /// The last sign of a quorum, in milliseconds since `start`.
    quorum_ms: AtomicU64,
    /// After an outage: the time that the replicated clock must reach, and the moment from which
    /// reads continue anyway if disks prevent commits.
    wait: Mutex<Option<(UnixMillis, Instant)>>,
    /// Whether there is a `wait`. Saves reads the lock.
    is_waiting: AtomicBool,
    /// The applied index at the end of the last wait.
    least_index: AtomicU64,
    disks_prevent_commits: AtomicBool,
}

impl Overdue {
    pub(crate) fn new(peers: Arc<Peers>, state: Arc<SharedState>) -> Self {
        Self {
            peers,
            state,
            start: Instant::now(),
            quorum_ms: AtomicU64::new(0),
            wait: Mutex::new(None),
            is_waiting: AtomicBool::new(false),
            least_index: AtomicU64::new(0),
            disks_prevent_commits: AtomicBool::new(false),
        }
    }

    /// Records that this node runs and leads a quorum. If the previous call was more than
    /// `OUTAGE_MS` ago, reads begin to wait.
    pub(crate) fn note_quorum(&self) {
        let now_ms = self.start.elapsed().as_millis() as u64;
        let gap_ms = now_ms.saturating_sub(self.quorum_ms.load(SeqCst));
        if gap_ms > OUTAGE_MS
            && let Some(clock) = self.peers.clock().estimate()
        {
            let mut wait = self.wait.lock();
            *wait = Some((UnixMillis(clock.0 - LAG_MS), Instant::now() + PATIENCE));
            self.is_waiting.store(true, SeqCst);
        }
        if gap_ms > 0 {
            self.quorum_ms.fetch_max(now_ms, SeqCst);
        }
    }

    /// Notes whether hung or full disks keep the leader from committing.
    pub(crate) fn note_disks(&self, prevent_commits: bool) {
        self.disks_prevent_commits.store(prevent_commits, SeqCst);
    }

    /// The least index that a read needs. `None` while reads must wait. Ends the wait once the
    /// clock has caught up, nothing is overdue, or the wait has timed out on failing disks.
    pub(crate) fn least_index(&self) -> Option<u64> {
        if self.is_waiting.load(SeqCst) {
            let mut wait = self.wait.lock();
            if let Some((needed, end)) = *wait {
                let gives_up = self.disks_prevent_commits.load(SeqCst) && Instant::now() >= end;
                let state = self.state.try_read()?;
                if state.clock() < needed && state.is_due(needed) && !gives_up {
                    return None;
                }
                self.least_index.store(state.last_applied().map_or(0, |at| at.index), SeqCst);
                self.is_waiting.store(false, SeqCst);
                *wait = None;
            }
        }
        Some(self.least_index.load(SeqCst))
    }
}
