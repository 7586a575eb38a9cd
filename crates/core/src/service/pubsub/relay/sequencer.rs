//! On the leader: puts the messages of transactions and the plain ones into one order.
//!
//! # Invariants
//! - The messages of transactions leave in the order of their revisions.
//! - A plain message leaves after those of every transaction that was committed before it arrived.
//! - Deferred messages leave in the place of their transaction. All later ones wait for them, for a
//!   bounded time.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};

use super::super::{PubSub, of_command};
use crate::{
    admission::transfer_time,
    error::{Error, Result},
    raft::{Committed, MessageCall, Node, Purpose, Rank, Tagged},
    state::Messages,
};

/// How long the place of deferred messages is kept, besides the time to transfer them.
const DEFERRED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a plain message waits until the leader has applied what is committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A call that waits for its place. Dropping it refuses it.
struct Submission {
    call: MessageCall,
    relayed: oneshot::Sender<Rank>,
    /// Whether the present round has the transactions that were committed before it arrived.
    is_due: bool,
}

/// The queue of submissions. Each has a publisher that waits, which bounds it.
pub(super) struct Sequencer {
    queue: mpsc::UnboundedSender<Submission>,
    /// Taken by `run_relay`.
    receiver: Mutex<Option<mpsc::UnboundedReceiver<Submission>>>,
}

impl Default for Sequencer {
    fn default() -> Self {
        let (queue, receiver) = mpsc::unbounded_channel();
        Self { queue, receiver: Mutex::new(Some(receiver)) }
    }
}

/// The state of the task that relays.
struct RelayTask {
    pubsub: Arc<PubSub>,
    receiver: mpsc::UnboundedReceiver<Submission>,
    waiting: Vec<Submission>,
    shard: u64,
    /// The term in which this node has last led, and the index of its last message in it.
    last: Rank,
}

impl PubSub {
    /// Returns the rank of the leader's last message, once these are in the outboxes of all nodes.
    ///
    /// # Errors
    /// `NotLeader` if this node does not lead, or has no place for these deferred messages.
    pub(super) async fn sequence(&self, call: MessageCall) -> Result<Rank> {
        let refused = || Error::NotLeader { leader: None };
        let node = self.host.node().filter(|node| node.led_term().is_some()).ok_or_else(refused)?;
        // A follower may have applied and answered a transaction before this node.
        let committed = node.leader_view().announced();
        if node.state().applied() < committed {
            let _ = timeout(APPLY_TIMEOUT, node.state().wait_applied(committed - 1)).await;
        }
        let (relayed, is_relayed) = oneshot::channel();
        drop(self.relay.sequencer.queue.send(Submission { call, relayed, is_due: false }));
        is_relayed.await.map_err(|_| refused())
    }

    /// Relays all messages of the shard while this node leads.
    pub(in super::super) async fn run_relay(self: &Arc<Self>, node: &Node, shard: u64) {
        let Some(receiver) = self.relay.sequencer.receiver.lock().take() else { return };
        let (waiting, last) = Default::default();
        let task = RelayTask { pubsub: Arc::clone(self), receiver, waiting, shard, last };
        tokio::join!(task.run(node), self.watch_recent(node));
    }
}

impl RelayTask {
    async fn run(mut self, node: &Node) {
        loop {
            if self.waiting.is_empty() {
                tokio::select! {
                    _ = self.receiver.recv_many(&mut self.waiting, usize::MAX) => {}
                    () = node.state().messages_for_relay().wanted() => {}
                }
            }
            match node.led_term() {
                Some(term) => self.round(node, term).await,
                None => self.waiting.clear(),
            }
        }
    }

    /// Relays the transactions that are applied by now, and then the submissions that had arrived.
    async fn round(&mut self, node: &Node, term: u64) {
        if term != self.last.term {
            self.last = Rank { term, index: 0 };
            self.pubsub.take_over(node, term).await;
        }
        self.waiting.iter_mut().for_each(|one| one.is_due = true);
        let committed = node.state().messages_for_relay();
        let last = committed.last().unwrap_or(0);
        while let Some(Committed { revision, messages, applied_at, .. }) =
            committed.take(last, term)
        {
            match messages {
                Messages::Logged(all) => self.send(of_command(self.shard, revision, all)).await,
                Messages::Deferred => self.fill_place(revision, applied_at).await,
            }
        }
        let due: Vec<_> = self.waiting.extract_if(.., |one| one.is_due).collect();
        let (mut messages, mut publishers) = (Vec::new(), Vec::new());
        // Deferred messages that are still here have lost their place.
        for one in due.into_iter().filter(|one| one.call.purpose == Purpose::Order) {
            messages.extend(one.call.messages);
            publishers.push(one.relayed);
        }
        self.send(messages).await;
        publishers.into_iter().for_each(|relayed| relayed.send(self.last).unwrap_or_default());
    }

    /// Relays the deferred messages of a transaction as they arrive.
    async fn fill_place(&mut self, of: u64, applied_at: Instant) {
        let mut deadline = applied_at + DEFERRED_TIMEOUT;
        loop {
            let next = |(index, one): (usize, &Submission)| match one.call.purpose {
                Purpose::Deferred { revision, next_bytes } if revision == of => {
                    Some((index, next_bytes))
                }
                _ => None,
            };
            let Some((index, next_bytes)) = self.waiting.iter().enumerate().find_map(next) else {
                let more = self.receiver.recv_many(&mut self.waiting, usize::MAX);
                if timeout_at(deadline, more).await.is_ok_and(|count| count > 0) {
                    continue;
                }
                return tracing::warn!(
                    revision = of,
                    "the large Pub/Sub messages of a transaction are late; subscribers may miss them"
                );
            };
            let Submission { call, relayed, .. } = self.waiting.remove(index);
            self.send(call.messages).await;
            if relayed.send(self.last).is_err() || next_bytes == 0 {
                return;
            }
            deadline = Instant::now() + DEFERRED_TIMEOUT + transfer_time(next_bytes as usize);
        }
    }

    async fn send(&mut self, mut messages: Vec<Tagged>) {
        for (tag, _) in &mut messages {
            self.last.index += 1;
            (tag.shard, tag.rank) = (self.shard, self.last);
        }
        self.pubsub.relay(&messages).await;
    }
}
