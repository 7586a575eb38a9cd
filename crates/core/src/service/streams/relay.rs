//! A stream that the owner of a keyspace makes for a client of this node.

use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::{
    Forwarded, RETRY_PAUSE, ShardStreams, failure, has_details, remote_stream::RemoteStream,
};
use crate::{
    error::{Error, Result},
    service::{Ctx, Owner},
};

/// The responses of the owner.
pub struct Relay<A> {
    shard: u32,
    stream: RemoteStream<A>,
}

/// What came of an attempt to open a relay.
pub enum RelayAttempt<A> {
    /// The owner has accepted the request.
    Opened(Relay<A>),
    /// The owner has refused the request with this status, which is meant for the client.
    Refused(Status),
    /// The keyspace may have moved, so routing must begin again.
    Retry,
}

/// Why a relay has failed.
pub enum RelayError {
    /// The owner has ended the stream with this status, which is meant for the client.
    Ended(Status),
    /// The connection to the owner has failed.
    Broken(Error),
}

impl ShardStreams {
    /// Has the owner make a stream. The caller has checked the client's permissions, since `begun`.
    ///
    /// # Errors
    /// If the owner is unavailable, and no time is left for another attempt.
    pub async fn relay<Q: Forwarded>(
        &self,
        Owner(shard): Owner,
        request: &Q,
        ctx: Ctx,
        begun: Instant,
    ) -> Result<RelayAttempt<Q::Answer>> {
        match self.open_at(shard, request, None, ctx).await {
            Ok(stream) => Ok(RelayAttempt::Opened(Relay { shard, stream })),
            Err(status) if status.code() == Code::Unavailable || !has_details(&status) => {
                if ctx.remaining(begun).timeout <= 2 * RETRY_PAUSE {
                    return Err(failure(shard, &status));
                }
                sleep(RETRY_PAUSE).await;
                Ok(RelayAttempt::Retry)
            }
            Err(status) => Ok(RelayAttempt::Refused(status)),
        }
    }
}

impl<A: Message + Default> Relay<A> {
    /// The next response; `None` at the end. It stays in the stream's window until `admit` returns
    /// a permit for its bytes. After this was cancelled, the relay must be dropped.
    pub async fn next<F: Future>(
        &mut self,
        admit: impl FnOnce(usize) -> F,
    ) -> Result<Option<(A, F::Output)>, RelayError> {
        self.stream.message_after(admit).await.map_err(|status| match has_details(&status) {
            true => RelayError::Ended(status),
            false => RelayError::Broken(failure(self.shard, &status)),
        })
    }
}
