//! `Caller`, the client of one call, and backpressure on the responses to that client.
//!
//! The response budget bounds the memory of responses that clients have not read yet. A large
//! response therefore waits for a `ResponsePermit`, and holds it until the response is written to
//! the socket. `Paced` and `Pacer` apply this rule to each message (*answer*) of a stream.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt, future::BoxFuture};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Status, metadata::MetadataMap};

use super::{
    context::{self, Api},
    lazy::Lazy,
};
use crate::{
    admission::{Admission, Connection, ResponsePermit},
    error::{Error, Result},
    service::{Access, Ctx, Login},
};

/// Who calls a method, and how.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) api: Arc<Api>,
    pub(super) connection: Arc<Connection>,
    pub(super) login: Login,
    /// See [`large_values`](super::large_values).
    pub(super) takes_large_values: bool,
    pub(super) permits: StreamPermits,
}

/// The permits of a stream's answers on their way to the transport. Calls without a stream have
/// none.
#[derive(Clone, Default)]
pub(super) struct StreamPermits(Option<Arc<Mutex<Vec<ResponsePermit>>>>);

impl StreamPermits {
    pub(super) fn of_stream() -> Self {
        Self(Some(Arc::default()))
    }

    /// Keeps the permit of an answer that the stream returns next.
    pub(super) fn keep(&self, permit: Option<ResponsePermit>) {
        let Some(permits) = &self.0 else { return };
        permits.lock().extend(permit);
    }

    /// Takes the permits that were kept since the last `take`. The encoded frames must hold them,
    /// because the transport asks for the next answer before it has written these frames.
    pub(super) fn take(&self) -> Vec<ResponsePermit> {
        self.0.as_ref().map(|permits| std::mem::take(&mut *permits.lock())).unwrap_or_default()
    }
}

impl Caller {
    /// The context of a request with these headers.
    pub(super) fn ctx(&self, metadata: &MetadataMap) -> Result<Ctx> {
        // Only an administrator may exceed a max memory, as only one may raise it.
        let restored_metadata = Some(context::restored_metadata(metadata)?)
            .filter(|bytes| *bytes > 0 && self.api.access.is_admin(self.login.role))
            .unwrap_or(0);
        Ok(Ctx { restored_metadata, ..self.ctx_within(context::timeout(metadata)?) })
    }

    /// The context of a request that may take this long.
    pub(super) fn ctx_within(&self, timeout: Duration) -> Ctx {
        let (role, from) = (self.login.role, Some(self.connection.address()));
        Ctx { role, from, takes_large_values: self.takes_large_values, ..Ctx::within(timeout) }
    }

    /// Returns once a stream must end, with the reason: the server stops, the node has lost its
    /// quorum, or the client's credentials are no longer valid.
    pub(super) fn ended(&self) -> BoxFuture<'static, Error> {
        // A child token has a lock that no other stream uses.
        let stopping = self.api.stopping.child_token();
        // The validity of the login, not a Raft term.
        let term = self.api.access.term(self.login);
        let connection = Arc::clone(&self.connection);
        async move {
            tokio::select! {
                () = connection.sent_away() => {
                    Error::Unavailable("this node has no leader; connect to another one".into())
                }
                () = stopping.cancelled() => Error::Shutdown,
                () = term.over() => Access::gone(),
            }
        }
        .boxed()
    }

    /// Whether a reply of this many bytes needs a permit now.
    pub(super) fn needs_permit(&self, bytes: usize) -> bool {
        Admission::counted_reply_bytes(bytes, &self.connection).is_some()
    }

    /// Waits until the response budget has this many bytes, if the reply needs a permit.
    pub(super) async fn reserve(&self, bytes: usize) -> Option<ResponsePermit> {
        let bytes = Admission::counted_reply_bytes(bytes, &self.connection)?;
        self.api.admission.responses.reserve_for(bytes, &self.connection).await
    }

    /// Lets each answer of a stream wait for its permit.
    pub(super) fn pace<S, A: 'static>(&self, stream: S) -> Paced<S, A> {
        Paced { stream, pacer: Pacer::new(self.clone()) }
    }
}

/// A stream whose answers wait for their permits.
pub(super) struct Paced<S, A> {
    stream: S,
    pacer: Pacer<A>,
}

impl<S, A> Stream for Paced<S, A>
where
    S: Stream<Item = Result<A, Status>> + Unpin,
    A: Message + Unpin + 'static,
{
    type Item = Result<A, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if let Some(answer) = ready!(this.pacer.poll_waiting(cx)) {
            return Poll::Ready(Some(Ok(answer)));
        }
        match ready!(this.stream.poll_next_unpin(cx)) {
            Some(Ok(answer)) => {
                this.pacer.admit(Lazy::Ready(answer), cx).map(|answer| answer.map(Ok))
            }
            end => Poll::Ready(end),
        }
    }
}

/// Keeps the next answer of a stream until it has its permit.
pub(super) struct Pacer<A> {
    caller: Caller,
    waiting: Option<(Lazy<A>, BoxFuture<'static, Option<ResponsePermit>>)>,
}

impl<A: 'static> Pacer<A> {
    pub(super) fn new(caller: Caller) -> Self {
        Self { caller, waiting: None }
    }

    /// Returns the waiting answer once it has its permit; `None` if no answer waits.
    pub(super) fn poll_waiting(&mut self, cx: &mut Context<'_>) -> Poll<Option<A>> {
        let Some((_, permit)) = &mut self.waiting else { return Poll::Ready(None) };
        self.caller.permits.keep(ready!(permit.poll_unpin(cx)));
        Poll::Ready(self.waiting.take().map(|(answer, _)| answer.make()))
    }

    /// Returns the answer if it needs no permit, or gets one at once. Otherwise keeps the answer
    /// for [`Self::poll_waiting`].
    pub(super) fn admit(&mut self, answer: Lazy<A>, cx: &mut Context<'_>) -> Poll<Option<A>>
    where
        A: Message,
    {
        let bytes = match &answer {
            Lazy::Ready(answer) => answer.encoded_len(),
            Lazy::Later(bytes, _) => *bytes,
        };
        if !self.caller.needs_permit(bytes) {
            return Poll::Ready(Some(answer.make()));
        }
        let caller = self.caller.clone();
        self.waiting = Some((answer, async move { caller.reserve(bytes).await }.boxed()));
        self.poll_waiting(cx)
    }
}
