//! [`run_anywhere`]: the one way for a protocol to run a request wherever its keyspace is.
//!
//! The protocol says how the request runs on this node, and how it is translated for another one.
//! The service decides which of them happens, and how often. A protocol never sees the number of a
//! shard: it only hands the [`Owner`] back to the service.

use crate::{error::Result, service::route};

/// The shard that has the keyspace of a request, as far as this node knows.
#[derive(Debug, Clone, Copy)]
pub struct Owner(pub(in crate::service) u32);

/// A request of a protocol that can run on any shard.
pub trait Routable: Send {
    /// The result, which is the same wherever the request has run.
    type Output: Send;

    /// Runs the request on this node. Errors of the service must pass unchanged, because one of
    /// them names the owner.
    fn run_here(&mut self) -> impl Future<Output = Result<Self::Output>> + Send;

    /// Whether [`Self::run_at`] can translate the request. If not, the caller gets the refusal.
    fn is_forwardable(&self) -> bool {
        true
    }

    /// Encodes the request, has the service send it, and decodes the reply. `None` if the service
    /// returns no reply: the request had no effect, and routing begins again.
    fn run_at(&mut self, owner: Owner)
    -> impl Future<Output = Result<Option<Self::Output>>> + Send;
}

/// Runs a request on the shard that has its keyspace, and follows a keyspace that moves.
#[allow(clippy::manual_async_fn, reason = "the future of an `async fn` has the request twice")]
pub fn run_anywhere<R: Routable>(mut request: R) -> impl Future<Output = Result<R::Output>> + Send {
    async move {
        route!(
            request.run_here().await,
            shard if request.is_forwardable() => request.run_at(Owner(shard)).await
        )
    }
}
