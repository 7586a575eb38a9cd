//! Fences: after a broken connection, a follower makes sure that the leader can no longer propose
//! the writes of a message.
//!
//! # Flow
//! 1. The follower numbers each message with writes. If the reply is lost, the follower asks the
//!    same node for a read index, and names the message as its *fence*.
//! 2. From then on, the leader refuses that message and all earlier ones, should they still arrive.
//! 3. If the message has arrived, the leader waits until each of its writes is applied or refused.
//!    A broken connection does not end that work, so no queue has to know of fences.
//! 4. Once the follower has applied the read index, its log has all writes of the message that ever
//!    take effect (`own_writes`). It sends the others again.
//!
//! Nothing here is replicated. A message does not outlive the process that it was sent to, and the
//! read index of a restarted node covers all that the node has proposed before.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::watch;

use crate::{finishing::Finishing, proto::raft::ForwardId};

/// The numbers of the messages that this node sends, and the fences of those that it receives.
#[derive(Debug)]
pub(crate) struct Fences {
    /// A random number for this start of the node.
    start: u64,
    next: AtomicU64,
    received: watch::Sender<Received>,
}

#[derive(Debug, Default)]
struct Received {
    /// The highest fenced number of each start of a follower.
    fenced: FxHashMap<u64, u64>,
    running: FxHashSet<ForwardId>,
}

/// Keeps a message in [`Received::running`].
struct RunningMessage(watch::Sender<Received>, ForwardId);

impl Drop for RunningMessage {
    fn drop(&mut self) {
        self.0.send_if_modified(|received| received.running.remove(&self.1));
    }
}

impl Default for Fences {
    fn default() -> Self {
        Self { start: rand::random(), next: AtomicU64::new(1), received: watch::Sender::default() }
    }
}

impl Fences {
    /// The id for the next message of this node.
    pub(crate) fn next_id(&self) -> ForwardId {
        ForwardId { start: self.start, number: self.next.fetch_add(1, Relaxed) }
    }

    /// Runs the writes of a message to their end. `None` if the message is fenced. A message of
    /// release 0.7 has no id.
    pub(crate) async fn run<T: 'static>(
        &self,
        id: Option<ForwardId>,
        writes: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let Some(id) = id else { return Some(writes.await) };
        let is_admitted = self.received.send_if_modified(|Received { fenced, running }| {
            fenced.get(&id.start).is_none_or(|last| id.number > *last) && running.insert(id)
        });
        let running = is_admitted.then(|| RunningMessage(self.received.clone(), id))?;
        let writes = Finishing::new(async move {
            let _running = running;
            writes.await
        });
        Some(writes.await)
    }

    /// Returns once no write of the message can be proposed any more.
    pub(crate) async fn fence(&self, id: ForwardId) {
        self.received.send_modify(|received| {
            let last = received.fenced.entry(id.start).or_default();
            *last = id.number.max(*last);
        });
        // The sender lives as long as self: waiting cannot fail.
        let _ = self.received.subscribe().wait_for(|all| !all.running.contains(&id)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_fence_awaits_a_message_that_has_arrived_and_refuses_one_that_is_late() {
        let (follower, leader) = (Fences::default(), Fences::default());
        let [late, queued, next] = [(); 3].map(|()| follower.next_id());
        let (apply, applied) = oneshot::channel::<()>();
        // The connection breaks, which drops the call.
        assert!(leader.run(Some(queued), applied).now_or_never().is_none());
        assert!(leader.fence(queued).now_or_never().is_none());
        apply.send(()).expect("the write is still awaited");
        leader.fence(queued).await;
        let of_other = Fences::default().next_id();
        for (id, runs) in [(late, false), (queued, false), (next, true), (of_other, true)] {
            assert_eq!(leader.run(Some(id), async {}).await.is_some(), runs, "{id:?}");
        }
    }
}
