//! The end of a graceful stop: waits until the jobs of clients that have left are back in their
//! queues.
//!
//! That needs a quorum. So nodes that stop at the same time also wait for each other.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::Node;
use crate::{
    context::POP_TIMEOUT,
    planted::{self, Bug},
};

/// The word that asks another node whether it is stopping, and still needs the quorum.
pub(crate) const NEEDS_QUORUM: &[u8] = b"NEEDS-QUORUM";
/// How long that node may take to answer.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a stopping node checks whether it may exit.
const POLL: Duration = Duration::from_millis(20);

/// The pops of a node whose elements may still have to go back.
#[derive(Default)]
pub(crate) struct PendingPops {
    /// Has a receiver for each pop. Nothing is sent.
    pops: watch::Sender<()>,
    /// Set once no client can pop any more, and no pop is pending.
    has_finished: AtomicBool,
}

/// Delays a graceful stop until it is dropped.
pub(crate) type PendingPop = watch::Receiver<()>;

impl PendingPops {
    pub(crate) fn add(&self) -> PendingPop {
        self.pops.subscribe()
    }
}

impl Node {
    /// The answer to [`NEEDS_QUORUM`].
    pub(crate) fn needs_quorum_to_stop(&self) -> bool {
        let mut checks = self.cluster.checks().into_iter();
        checks.any(|check| check.name == "running" && check.failing.is_some())
            && !self.pending_pops.has_finished.load(Relaxed)
    }

    /// Waits for the pops of this node, and then for those of other nodes that are stopping. All
    /// connections must have ended. After `drain`, waits only with a quorum, and at most a minute.
    pub(crate) async fn finish_pops(&self, drain: Duration) {
        let (begun, PendingPops { pops, has_finished }) = (Instant::now(), &self.pending_pops);
        let may_wait = || {
            let patience = if self.cluster.is_cut_off() { drain } else { POP_TIMEOUT };
            begun.elapsed() < patience && !planted::has(Bug::UnawaitedPutBacks)
        };
        while !pops.is_closed() && may_wait() {
            sleep(POLL).await;
        }
        if !pops.is_closed() {
            tracing::warn!(
                "stopping before all popped jobs are back in their queues; they are lost"
            );
        }
        has_finished.store(true, Relaxed);
        while may_wait() && self.is_needed_by_others().await {
            sleep(POLL).await;
        }
    }

    async fn is_needed_by_others(&self) -> bool {
        let others = self.cluster.other_nodes();
        let words = || vec![Bytes::from_static(NEEDS_QUORUM)];
        let answers = others.iter().map(|one| self.cluster.ask_redis(one, words(), ASK_TIMEOUT));
        join_all(answers).await.iter().flatten().any(|words| !words.is_empty())
    }
}
