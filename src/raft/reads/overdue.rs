//! Holds back reads while the replicated clock is far behind.
//!
//! The clock advances only with entries. So after a pause of the leader, or a time without a quorum,
//! the state has keys that expired long ago. The first reads wait for the tick that removes them.
//!
//! If no tick commits, because disks hang or are full, reads continue after one such wait.
//!
//! Not here: the first timestamp of a new leader (`leadership::view`).

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    error::{Error, Result},
    raft::{peers::Peers, storage::state_machine::SharedState},
    time::UnixMillis,
};

/// Something is overdue so long after its time. A slow commit takes less, and holds back no read.
const OVERDUE_MS: i64 = 2000;
/// How long reads wait for a clock that stands still.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long reads rely on a check that found nothing.
const RECHECK_MS: u64 = 100;
const POLL: Duration = Duration::from_millis(5);

pub(crate) struct Overdue {
    peers: Arc<Peers>,
    state: Arc<SharedState>,
    start: Instant,
    /// In milliseconds since `start`.
    next_check: AtomicU64,
    /// The clock at which reads last began to wait, and the end of their patience.
    waiting: Mutex<Option<(UnixMillis, Instant)>>,
}

impl Overdue {
    pub(crate) fn new(peers: Arc<Peers>, state: Arc<SharedState>) -> Self {
        let (start, next_check) = (Instant::now(), AtomicU64::new(0));
        Self { peers, state, start, next_check, waiting: Mutex::new(None) }
    }

    /// The time that the clock must reach, if something is overdue.
    pub(crate) fn needed_clock(&self) -> Option<UnixMillis> {
        let elapsed_ms = self.start.elapsed().as_millis() as u64;
        if elapsed_ms < self.next_check.load(Relaxed) {
            return None;
        }
        let needed = UnixMillis(self.peers.clock().estimate()?.0.saturating_sub(OVERDUE_MS));
        let state = self.state.read();
        if state.clock() < needed && state.is_due(needed) {
            return Some(needed);
        }
        self.next_check.store(elapsed_ms + RECHECK_MS, Relaxed);
        None
    }

    /// Waits for the clock, on a leader that a quorum has just confirmed. Returns the index that
    /// the read needs.
    ///
    /// # Errors
    /// `Unavailable` at the deadline.
    pub(crate) async fn await_clock(&self, needed: UnixMillis, deadline: Instant) -> Result<u64> {
        let applied = || {
            let state = self.state.read();
            (state.clock(), state.last_applied().map_or(0, |at| at.index))
        };
        let end = {
            let (clock, mut waiting) = (applied().0, self.waiting.lock());
            let same = waiting.filter(|(before, _)| *before == clock);
            waiting.insert(same.unwrap_or((clock, Instant::now() + PATIENCE))).1
        };
        loop {
            let ((clock, index), now) = (applied(), Instant::now());
            if clock >= needed || now >= end {
                return Ok(index);
            }
            if now + POLL >= deadline {
                let why = "the leader has not committed the expiry of keys yet; try again";
                return Err(Error::Unavailable(why.into()));
            }
            sleep(POLL).await;
        }
    }
}
