//! The batches of a keyspace that are in flight while the next one runs.
//!
//! A copy of the applied state lacks their writes. So a batch that has read one of their keys there
//! would conflict in the log. It runs again on the leader's [tail](crate::raft::Tail) instead, or
//! else waits for them.
//!
//! # Invariants
//! - Only speed depends on the keys recorded here: the log checks the read set of each batch.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use tokio::task::{Id, JoinSet};

use crate::{state::OptimisticTxn, threshold};

threshold! {
    /// The most batches in flight.
    const MAX_IN_FLIGHT = 32, at least 1;
}

/// Batches in flight. Each ends with a `T`.
#[derive(Default)]
pub(super) struct Overlap<T> {
    commits: JoinSet<T>,
    /// The keys that each batch writes.
    written: HashMap<Id, HashSet<Bytes>>,
}

impl<T: Default + Send + 'static> Overlap<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.commits.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        MAX_IN_FLIGHT.reached_if(self.commits.len() >= MAX_IN_FLIGHT.get())
    }

    /// Whether a batch may have read a key that one in flight writes.
    pub(super) fn conflicts_with(&self, batch: &OptimisticTxn) -> bool {
        let is_written = |key: &Bytes| self.written.values().any(|keys| keys.contains(key));
        !self.is_empty() && (!batch.is_complete() || batch.read().any(|one| is_written(&one.key)))
    }

    /// Lets a batch that writes these keys commit in the background.
    pub(super) fn start(
        &mut self,
        written: HashSet<Bytes>,
        commit: impl Future<Output = T> + Send + 'static,
    ) {
        self.written.insert(self.commits.spawn(commit).id(), written);
    }

    /// Waits until a batch ends. `None` if none is in flight.
    pub(super) async fn next(&mut self) -> Option<T> {
        let ended = self.commits.join_next_with_id().await?;
        // After a panic, the clients of the batch learn that their outcome is unknown.
        let (id, result) = ended.unwrap_or_else(|panic| (panic.id(), T::default()));
        self.written.remove(&id);
        Some(result)
    }
}
