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
    time::{Instant, sleep, sleep_until},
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
/// How long the ports may take to close their connections after the drain time.
const LAST_CLOSE: Duration = Duration::from_millis(500);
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

    /// Whether a stop that has `begun` may still wait: after `drain` only with a quorum, and at
    /// most a minute.
    fn may_wait(&self, begun: Instant, drain: Duration) -> bool {
        let patience = if self.cluster.is_cut_off() { drain } else { POP_TIMEOUT };
        begun.elapsed() < patience && !planted::has(Bug::UnawaitedPutBacks)
    }

    /// Returns once a stop may wait no longer for the connections that have a pop in flight.
    pub(crate) async fn give_up_on_pops(&self, begun: Instant, drain: Duration) {
        // All other connections end at the drain time.
        sleep_until(begun + drain + LAST_CLOSE).await;
        while self.may_wait(begun, drain) {
            sleep(POLL).await;
        }
        tracing::warn!("stopping before all pops have their results; their jobs may be lost");
    }

    /// Waits for the pops of this node, and then for those of other nodes that are stopping. All
    /// connections must have ended.
    pub(crate) async fn finish_pops(&self, begun: Instant, drain: Duration) {
        let PendingPops { pops, has_finished } = &self.pending_pops;
        let may_wait = || self.may_wait(begun, drain);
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
