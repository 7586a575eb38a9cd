//! Pub/Sub between nodes: a shard's log gives its messages their order, and their copies.
//!
//! # Flow
//! ```text
//!   PUBLISH, or a transaction --- log --- apply on each node ---> its subscribers
//!                                            |
//!                                            +--- `outboxes` ---> `arrivals` of each node
//!                                                 of the leader   of the other shards
//! ```
//!
//! # Invariants
//! - A subscriber gets the messages of the entries that its node applies after the subscription.
//!   The subscription waits for a read index, so no earlier commit is among them.
//! - A new leader passes the recent messages to the other shards again. Their [`MessageId`] lets
//!   each node there deliver them at most once, and never after a later one.
//!
//! # Not here
//! The subscribers (`api::redis`). Feature level 7, at which the leader relays messages (`relay`).

mod arrivals;
mod outboxes;
mod relay;

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use futures::{FutureExt, future::BoxFuture};
use tokio::time::timeout;

use self::{
    arrivals::Arrivals,
    outboxes::{Outboxes, STALL_TIME},
    relay::Relay,
};
use super::{Ctx, Published, Router};
use crate::{
    error::{Error, NodeRef, Result},
    planted::{self, Bug},
    raft::{Committed, Delivered, MessageCall, MessageId, Node, PeerHost, Purpose, Tag, Tagged},
    state::{Messages, PUBLISH_LEVEL},
};

/// Delivers messages to the subscribers on this node.
pub type Deliver = Box<dyn Fn(Delivered) -> BoxFuture<'static, ()> + Send + Sync>;

/// The `part` of a command's last message, so that a publisher can wait for all of them.
const LAST_PART: u64 = u64::MAX;

/// This node's part of Pub/Sub.
pub struct PubSub {
    host: Arc<PeerHost>,
    router: Arc<Router>,
    subscribers: OnceLock<Deliver>,
    outboxes: Outboxes,
    arrivals: Arrivals,
    relay: Relay,
    /// Whether this node has applied [`PUBLISH_LEVEL`].
    has_level: AtomicBool,
}

/// A node that gets messages. Only the relay sends them to the nodes of this shard.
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
            let (subscribers, outboxes, arrivals, relay, has_level) = Default::default();
            Self { host, router, subscribers, outboxes, arrivals, relay, has_level }
        })
    }

    /// Delivers the messages of this node's log. Runs until the task is aborted.
    pub async fn run(self: Arc<Self>, node: Arc<Node>) {
        let Some(source) = self.shard() else { return };
        let own = node.state().applied_messages().deliver(|item| self.deliver_here(item));
        // Tasks of their own would outlive an abort.
        tokio::join!(own, self.pass_on(&node, source), self.run_relay(&node, source));
    }

    /// As [`Messaging::relays`](super::Messaging::relays).
    pub(super) fn relays(&self) -> bool {
        let Some(node) = self.host.node().filter(|_| !self.has_level.load(Relaxed)) else {
            return false;
        };
        let machine = node.state().read();
        let has_level = machine.feature_level() >= PUBLISH_LEVEL;
        self.has_level.store(has_level, Relaxed);
        machine.is_open() && !has_level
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
        drop(self.subscribers.set(deliver));
    }

    async fn deliver_here(&self, item: Delivered) {
        let Some(deliver) = self.subscribers.get() else { return };
        if let (true, Delivered::Logged(all)) = (planted::has(Bug::RelayedTwice), &item) {
            deliver(Delivered::Logged(all.clone())).await;
        }
        deliver(item).await;
    }

    /// As [`Messaging::committed_messages`](super::Messaging::committed_messages).
    pub(super) async fn committed_messages(&self, source: u64, revision: u64, is_heard: bool) {
        if Some(source) != self.shard() || self.relays() {
            let last = MessageId { source, number: revision, part: LAST_PART };
            self.arrivals.expect(last, is_heard).await;
        } else if let Some(state) = self.host.node().filter(|_| is_heard).map(|node| node.state())
            && timeout(STALL_TIME, state.wait_revision(revision)).await.is_ok()
        {
            state.applied_messages().flush().await;
        }
    }

    /// As [`Messaging::await_earlier_messages`](super::Messaging::await_earlier_messages).
    pub(super) async fn await_earlier_messages(&self, ctx: Ctx) -> Result<()> {
        let applied = self.router.node()?.state().applied_messages();
        applied.expect_subscriber();
        if !self.relays() && !planted::has(Bug::EarlySubscription) {
            self.router.check_fence()?;
            self.router.catch_up(ctx).await?;
        }
        self.arrivals.wait_for_expected().await;
        applied.flush().await;
        Ok(())
    }

    /// Handles a call of the node with the Raft id `from`. Returns the messages for the reply.
    async fn answer(self: &Arc<Self>, from: u64, call: MessageCall) -> Result<Vec<Tagged>> {
        if call.purpose != Purpose::Deliver {
            return self.answer_relay(from, call).await;
        }
        self.deliver(call.messages, false).await;
        Ok(Vec::new())
    }

    /// Delivers the messages that another node has sent. Only the relay has previews.
    async fn deliver(self: &Arc<Self>, mut messages: Vec<Tagged>, is_preview: bool) {
        // Other shards probe a node with an empty call, which must not wait for subscribers.
        if messages.is_empty() {
            return;
        }
        let (this, delivering) = (Arc::clone(self), self.arrivals.begin_delivery().await);
        // Admitted messages are not admitted again, so their delivery must outlive its caller.
        let finished = tokio::spawn(async move {
            this.admit_relayed(&mut messages, is_preview);
            let deliver = |all| this.deliver_here(Delivered::Sent(all));
            let delivered = this.arrivals.deliver(delivering, messages, deliver).await;
            this.note_relayed(&delivered);
        });
        drop(finished.await);
    }

    /// Passes the messages of this shard's log to the other shards, while this node leads.
    async fn pass_on(self: &Arc<Self>, node: &Node, source: u64) {
        let committed = node.state().messages_for_shards();
        loop {
            committed.wanted().await;
            while let Some(term) = node.led_term()
                && let Some(Committed { revision, messages, own_term, .. }) =
                    committed.take(u64::MAX, term)
            {
                let Messages::Logged(messages) = messages else { continue };
                let mut messages = of_command(source, revision, messages);
                messages.iter_mut().for_each(|(tag, _)| tag.is_repeated = own_term != Some(term));
                self.fan_out(&messages, Vec::new()).await;
            }
        }
    }

    /// Queues messages for the nodes of the other shards, and for those in `all`. Each has its Raft
    /// id, and whether it is a read replica. Waits while the outbox of any other node is full.
    async fn fan_out(self: &Arc<Self>, messages: &[Tagged], mut all: Vec<(u64, Recipient, bool)>) {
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

/// Tags the messages of the command with this revision.
fn of_command(source: u64, revision: u64, messages: Vec<Published>) -> Vec<Tagged> {
    let parts = (1..messages.len() as u64).chain([LAST_PART]);
    let id = |part| MessageId { source, number: revision, part };
    parts.map(|part| Tag { id: id(part), ..Default::default() }).zip(messages).collect()
}
