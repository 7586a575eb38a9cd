//! [`Messaging`]: what the Redis ports of the nodes tell each other.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::{
    error::{NodeRef, Result},
    raft::{AnswerRedis, RunTxns},
    service::{Deliver, Published},
};

/// Pub/Sub messages, calls and transactions between the nodes.
#[async_trait]
pub trait Messaging: Send + Sync + 'static {
    /// Sends plain messages to the subscribers on all nodes, and returns once they have their place
    /// in the order. With `awaits_delivery`, the subscribers on this node have them by then. Waits
    /// while the queue of a node is full, unless that node is stalled or a read replica.
    async fn publish(&self, messages: Vec<Published>, awaits_delivery: bool);

    /// Names the log of this shard, if a transaction may leave its messages to its commit.
    fn log_source(&self) -> Option<u64> {
        None
    }

    /// Sends the [deferred](crate::state::Messages::Deferred) messages of the transaction with this
    /// revision. Returns once the subscribers on this node have them.
    async fn publish_deferred(&self, _revision: u64, _messages: Vec<Published>) {}

    /// Reports that a client's transaction has committed messages at a revision of the log
    /// `source`. With `awaits_delivery`, waits until the subscribers on this node have them.
    async fn committed_messages(&self, _source: u64, _revision: u64, _awaits_delivery: bool) {}

    /// Waits, for a bounded time, until this node has delivered the messages of all commands that
    /// it has answered.
    async fn await_earlier_messages(&self) {}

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
