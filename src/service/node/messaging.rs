//! [`Messaging`]: what the Redis ports of the nodes tell each other.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::{
    error::{NodeRef, Result},
    raft::{AnswerRedis, Deliver, Published, RunTxns},
};

/// Pub/Sub messages, calls and transactions between the nodes.
#[async_trait]
pub trait Messaging: Send + Sync + 'static {
    /// Sends a message of a client to the subscribers on all other members. Waits while the queue
    /// of a member is full. A stalled member delays no publisher, and may miss the message.
    async fn publish(&self, published: &Published);

    /// Registers the function that delivers Pub/Sub messages from other members. Only the first
    /// call counts.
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
