//! [`Messaging`]: what the Redis ports of the nodes tell each other.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::{
    error::{NodeRef, Result},
    raft::{AnswerRedis, RunTxns},
    service::{Ctx, Deliver, Published},
};

/// Pub/Sub messages, calls and transactions between the nodes.
#[async_trait]
pub trait Messaging: Send + Sync + 'static {
    /// Whether the shard is at feature level 7, where plain messages bypass the log.
    fn relays(&self) -> bool;

    /// At that level, sends plain messages to all nodes, and returns once they have their place in
    /// the order. With `awaits_delivery`, the subscribers on this node have them by then.
    async fn relay(&self, messages: Vec<Published>, awaits_delivery: bool);

    /// Names the log of this shard, if a transaction may leave its messages to its commit.
    fn log_source(&self) -> Option<u64> {
        None
    }

    /// Sends the [deferred](crate::state::Messages::Deferred) messages of the transaction with this
    /// revision. Returns once the subscribers on this node have them.
    async fn publish_deferred(&self, _revision: u64, _messages: Vec<Published>) {}

    /// Reports that a client's command has committed messages at a revision of the log
    /// `source`. With `awaits_delivery`, waits until the subscribers on this node have them.
    async fn committed_messages(&self, _source: u64, _revision: u64, _awaits_delivery: bool) {}

    /// Prepares for a subscription: waits until this node has delivered all messages that its shard
    /// has committed, and those of all commands that this node has answered.
    ///
    /// # Errors
    /// As a linearizable read.
    async fn await_earlier_messages(&self, _ctx: Ctx) -> Result<()> {
        Ok(())
    }

    /// Registers the function that delivers messages to the subscribers on this node. Only the
    /// first call counts.
    fn on_published(&self, deliver: Deliver);

    /// Sends a request to the Redis layer of another member, and returns its reply. Both are lists
    /// of *words*, like the arguments of a Redis command. The first word names the request.
    ///
    /// # Errors
    /// `Unavailable` if the member does not answer in time, or does not know the first word, which
    /// is so with an earlier release.
    async fn ask_redis(
        &self,
        member: &NodeRef,
        words: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<Vec<Bytes>>;

    /// Registers the function that answers `ask_redis` of other members. Only the first call
    /// counts.
    fn on_redis(&self, answer: AnswerRedis);

    /// Registers the function that runs clients' transactions while this node leads. Only the first
    /// call counts.
    fn on_run(&self, _run: RunTxns) {}
}
