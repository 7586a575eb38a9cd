//! Turns deleted data into free space while disks are full.
//!
//! A deleted value stays in the history of changes, in the newest snapshot and in the log. The
//! leader trims the history. Each node then writes a snapshot early, and purges its whole log
//! (`maintenance`).

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use crate::{
    raft::Node,
    state::{Command, Operation, codec::encode_command},
};

/// How long watches have to read a change while disks are full.
const GRACE: Duration = Duration::from_secs(1);
/// A smaller history is not worth a log entry.
const MIN_HISTORY_BYTES: u64 = 64 * 1024;
/// An early snapshot must free at least this many bytes.
const MIN_GARBAGE_BYTES: u64 = 1024 * 1024;
/// An early snapshot must also free at least its own size divided by this.
const MIN_GARBAGE_DIVISOR: u64 = 16;

/// Trims the history of changes while this node leads and refuses writes. Runs until the task is
/// aborted.
pub async fn trim_history(node: Arc<Node>) {
    let is_full = || node.is_leader() && node.refuses_writes();
    loop {
        let revision = is_full().then(|| node.state().read().revision());
        sleep(GRACE).await;
        let Some(revision) = revision.filter(|_| is_full()) else { continue };
        let trim = Command::new(Operation::TrimHistory(revision));
        let is_useful = {
            let state = node.state().read();
            state.feature_level() >= trim.level()
                && state.limits().history_bytes >= MIN_HISTORY_BYTES
        };
        if is_useful
            && let Err(error) =
                node.propose_own(encode_command(&trim), Instant::now() + GRACE).await
        {
            tracing::debug!(%error, "the history of changes was not trimmed");
        }
    }
}

/// Estimates whether an early snapshot would free disk space.
#[derive(Default)]
pub(super) struct GarbageEstimate {
    /// The index of the newest snapshot.
    newest: Option<u64>,
    /// The state's size at the request for that snapshot. `None` if this process made no request.
    written_bytes: Option<u64>,
    /// The state's size at the request for a snapshot that is not complete yet.
    requested_bytes: Option<u64>,
}

impl GarbageEstimate {
    /// Records the request for a snapshot of a state with `bytes`.
    pub(super) fn record_request(&mut self, bytes: u64) {
        self.requested_bytes = Some(bytes);
    }

    /// Records the index of the newest snapshot.
    pub(super) fn record_newest(&mut self, newest: Option<u64>) {
        if std::mem::replace(&mut self.newest, newest) != newest {
            self.written_bytes = self.requested_bytes.take();
        }
    }

    /// Whether to replace the newest snapshot, and the `log_bytes` after it, by one of `bytes`.
    pub(super) fn is_worth_a_snapshot(&self, bytes: u64, log_bytes: u64) -> bool {
        // A snapshot of unknown size, for example from before a restart, counts as worth replacing.
        let written = self.newest.map_or(0, |_| self.written_bytes.unwrap_or(u64::MAX));
        let garbage = written.saturating_sub(bytes).saturating_add(log_bytes);
        garbage >= MIN_GARBAGE_BYTES.max(bytes / MIN_GARBAGE_DIVISOR)
    }
}
