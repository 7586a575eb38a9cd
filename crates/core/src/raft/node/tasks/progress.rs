//! Takes leadership away from a node whose apply makes no progress.
//!
//! Heartbeats do not wait for apply, so nothing else would replace such a leader. A large command
//! takes about as long on every member. So the leader gives way only to a voter whose own apply
//! does make progress.

use std::{sync::Weak, time::Duration};

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, sleep};

use crate::raft::node::Node;

const ROUND: Duration = Duration::from_millis(500);
/// After this time without progress, a node should not lead.
pub(super) const STUCK: Duration = Duration::from_secs(10);

/// Runs until the node is dropped.
pub(crate) async fn run(node: Weak<Node>) {
    let mut before = 0;
    loop {
        sleep(ROUND).await;
        let Some(node) = node.upgrade() else { return };
        let committed =
            node.metrics.borrow_watched().local_committed.map_or(0, |last| last.index + 1);
        let applied = node.state().applied();
        if applied > before || applied >= committed && node.state().try_read().is_some() {
            *node.progressed_at.lock() = Instant::now();
        }
        before = applied;
        if node.is_leader() && node.stalled_for() >= STUCK {
            give_way(&node).await;
        }
    }
}

async fn give_way(node: &Node) {
    let Ok(voters) = node.transfer_candidates("") else { return };
    for voter in voters {
        if node.ask(&voter).await.is_some_and(|answer| !answer.is_stalled)
            && let Ok(leader) = node.transfer_leader(&voter.name).await
        {
            return tracing::warn!(%leader, "apply makes no progress; leadership transferred");
        }
    }
}

impl Node {
    /// How long ago this node has applied an entry, or had nothing to apply.
    pub(super) fn stalled_for(&self) -> Duration {
        self.progressed_at.lock().elapsed()
    }

    /// Whether the last rounds have found no progress.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_for() > 3 * ROUND
    }
}
