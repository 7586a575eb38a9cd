//! Pub/Sub between nodes: the leader of a shard gives its messages one order.
//!
//! # Flow
//! ```text
//!   PUBLISH at any node --- `submission` ---+
//!                                           v
//!   transaction --- log --- apply ---> `sequencer` --- `outboxes` ---> `arrivals`
//!                                      of the leader                   of every node
//! ```
//! A subscriber may be connected to any node of any shard, so each message goes to all of them,
//! and a node without subscribers drops it. A plain message needs no log entry: nobody reads it
//! later, and it would cost a sync on every node. Without a leader, the publisher's node sends it
//! to all nodes itself.
//!
//! # Invariants
//! - A publisher gets its reply only once its messages have their place in the order. That is the
//!   commit for a transaction. For a plain message, it is the arrival at the publisher's own node,
//!   so that the leader never has the only copy. After a failover, `recent` gives it to the others.
//! - A message may be sent again, by its own node or by the next leader. Its [`MessageId`] lets
//!   each node deliver it at most once, and never after a later one.
//!
//! # Not here
//! The subscribers (`api::redis`).

mod arrivals;
mod outboxes;
mod recent;
mod sequencer;
mod submission;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures::FutureExt;
use tokio::time::sleep;

use self::{
    arrivals::{Arrivals, Delivery},
    outboxes::Outboxes,
    sequencer::Sequencer,
    submission::Lanes,
};
use super::{Published, Router};
use crate::{
    error::{Error, NodeRef, Result},
    planted::{self, Bug},
    raft::{MessageCall, MessageId, PeerHost, Purpose, Tagged},
};

/// Delivers messages to the subscribers on this node.
pub type Deliver =
    Box<dyn Fn(Vec<Published>) -> futures::future::BoxFuture<'static, ()> + Send + Sync>;

/// The `part` of a transaction's last message, so that a publisher can wait for all of them.
const LAST_PART: u64 = u64::MAX;
/// How often a publisher checks what it waits for: a leader, its life, or an outbox.
const POLL: Duration = Duration::from_millis(20);

/// This node's part of Pub/Sub.
pub struct PubSub {
    host: Arc<PeerHost>,
    router: Arc<Router>,
    lanes: Lanes,
    sequencer: Sequencer,
    outboxes: Outboxes,
    arrivals: Arrivals,
}

/// A node that gets messages.
#[derive(Clone)]
enum Recipient {
    This,
    Member(NodeRef),
    OfOtherShard(u64),
}

impl PubSub {
    /// Begins to answer the calls of other nodes. [`Self::run`] must follow.
    pub fn new(host: Arc<PeerHost>, router: Arc<Router>) -> Arc<Self> {
        Arc::new_cyclic(|this: &Weak<Self>| {
            let this = this.clone();
            host.on_messages(Box::new(move |from, call| {
                let this = this.upgrade().ok_or(Error::Shutdown);
                async move { this?.answer(from, call).await }.boxed()
            }));
            let (lanes, sequencer, outboxes, arrivals) = Default::default();
            Self { host, router, lanes, sequencer, outboxes, arrivals }
        })
    }

    /// The source of the messages in this shard's log. `None` until the node has joined.
    pub(super) fn log_source(&self) -> Option<u64> {
        self.shard().filter(|_| !planted::has(Bug::UnorderedMessages))
    }

    /// A number for this shard's cluster. A recovered or restored cluster has another one.
    fn shard(&self) -> Option<u64> {
        self.host.peers().cluster().map(|cluster| u128::from_le_bytes(cluster.0) as u64 | 1)
    }

    pub(super) fn on_published(&self, deliver: Deliver) {
        self.arrivals.on_published(deliver);
    }

    /// As [`Messaging::committed_messages`](super::Messaging::committed_messages).
    pub(super) async fn committed_messages(
        &self,
        source: u64,
        revision: u64,
        awaits_delivery: bool,
    ) {
        let last = MessageId { source, number: revision, part: LAST_PART };
        self.arrivals.expect(last, awaits_delivery).await;
    }

    /// As [`Messaging::await_earlier_messages`](super::Messaging::await_earlier_messages).
    pub(super) async fn await_earlier_messages(&self) {
        self.arrivals.wait_for_expected().await;
    }

    /// Handles a call of the node with the Raft id `from`. Returns the messages for the reply.
    async fn answer(self: &Arc<Self>, from: u64, call: MessageCall) -> Result<Vec<Tagged>> {
        match call.purpose {
            Purpose::Deliver => self.deliver(call.messages, Delivery::InOrder).await,
            Purpose::Recall { term } => return Ok(self.recall(term)),
            Purpose::Order if call.messages.is_empty() => {
                let last = self.sequence(call).await?;
                while !self.outboxes.has_sent(from, last) {
                    sleep(POLL).await;
                }
            }
            Purpose::Order | Purpose::Deferred { .. } => {
                self.sequence(call).await?;
                // The messages may wait for the end of a call, which would be another round trip.
                if self.host.peers().round_trips().are_slow() {
                    return Ok(self.outboxes.preview(from));
                }
            }
        }
        Ok(Vec::new())
    }

    async fn deliver(self: &Arc<Self>, messages: Vec<Tagged>, delivery: Delivery) {
        // Other shards probe a node with an empty call, which must not wait for subscribers.
        if messages.is_empty() {
            return;
        }
        let (this, delivering) = (Arc::clone(self), self.arrivals.begin_delivery().await);
        // Admitted messages are not admitted again, so their delivery must outlive its caller.
        let finished = tokio::spawn(async move {
            let shard = this.shard();
            let delivered = this.arrivals.deliver(delivering, messages, shard, delivery).await;
            if let Some(node) = this.host.node()
                && let Some(last) = delivered.iter().rfind(|id| Some(id.source) == shard)
            {
                let complete = last.number.saturating_sub(u64::from(last.part != LAST_PART));
                node.state().committed_messages().relayed(complete);
            }
        });
        drop(finished.await);
    }

    /// Queues messages for all nodes. Waits while the outbox of a voter or a learner is full.
    async fn fan_out(self: &Arc<Self>, messages: &[Tagged]) {
        if messages.is_empty() {
            return;
        }
        // With each node's Raft id, and whether it is a read replica.
        let me = self.host.peers().local_node().raft_id;
        let mut all = vec![(me, Recipient::This, false)];
        let members = self.host.node().map(|node| node.other_members()).unwrap_or_default();
        all.extend(
            members.into_iter().map(|(to, replica)| (to.id, Recipient::Member(to), replica)),
        );
        if self.router.are_several() {
            let others = self.router.other_members().into_iter();
            all.extend(others.map(|(id, replica)| (id, Recipient::OfOtherShard(id), replica)));
        }
        for portion in outboxes::portions(messages) {
            for (id, to, is_replica) in &all {
                if self.outboxes.queue(*id, portion, !is_replica).await {
                    tokio::spawn(Arc::clone(self).send_all(*id, to.clone()));
                }
            }
        }
    }

    async fn send_all(self: Arc<Self>, id: u64, to: Recipient) {
        let (this, to) = (&self, &to);
        let send = |messages, deadline| async move {
            let call = MessageCall { purpose: Purpose::Deliver, messages };
            match (to, this.host.node()) {
                (Recipient::This, _) => this.answer(id, call).await.map(drop),
                (Recipient::Member(to), Some(node)) => {
                    node.client(to).publish(call, deadline).await.map(drop)
                }
                (Recipient::Member(_), None) => Err(Error::Shutdown),
                (Recipient::OfOtherShard(id), _) => {
                    this.router.publish(*id, call.messages, deadline).await
                }
            }
        };
        self.outboxes.send_all(id, send).await;
    }
}

/// Tags the messages of the transaction with this revision.
fn of_transaction(source: u64, revision: u64, messages: Vec<Published>) -> Vec<Tagged> {
    let parts = (1..messages.len() as u64).chain([LAST_PART]);
    let id = |part| MessageId { source, number: revision, part };
    parts
        .map(|part| crate::raft::Tag { id: id(part), ..Default::default() })
        .zip(messages)
        .collect()
}
