//! Ends the connections that carry bulk data when their node falls silent.
//!
//! # Purpose
//! On a slow link, a ping waits behind the data of its connection. So a connection for entries or
//! snapshots cannot tell a slow node from a dead one. The control connection can, because it
//! carries little. When it breaks or cannot be made, the bulk connections to that node fail with
//! their calls, and tonic connects again. A restart of the node breaks it, too.
//!
//! # Invariants
//! - A failed attempt to connect ends no connection that was made after the attempt began.
//! - A control connection that this node has given up ends nothing ([`Lifeline::release`]).
//!
//! # Not here
//! The pings, and which traffic is bulk data (`peers`).

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll},
};

use futures::{
    FutureExt,
    future::{BoxFuture, Fuse, FusedFuture},
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
};
use tonic::{codegen::Service, transport::Uri};

use crate::net::{CoalescingWriter, Connector, DialError, Stream};

/// How long TCP may send the same data of a bulk connection again.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED: std::time::Duration = std::time::Duration::from_secs(3);

/// Ties the bulk connections to one node to its control connection.
#[derive(Debug, Default)]
pub(super) struct Lifeline {
    /// How many bulk connections were made. Each has the count before it as its number.
    made: AtomicU64,
    /// The bulk connections with a lower number must end.
    ended: watch::Sender<u64>,
    /// How often the control connection was given up.
    releases: AtomicU64,
}

impl Lifeline {
    /// The role of a new channel for control traffic.
    pub(super) fn control(self: Arc<Self>) -> Role {
        let releases = self.releases.load(SeqCst);
        Role::Control { lifeline: self, releases }
    }

    /// Ignores the end of the present control connection, because this node drops it.
    pub(super) fn release(&self) {
        self.releases.fetch_add(1, SeqCst);
    }

    /// Counts a new bulk connection. The result is ready when that must end.
    fn tie(self: Arc<Self>) -> BoxFuture<'static, ()> {
        // Read first: the control connection may fail as soon as this one is counted.
        let ended_before = cfg!(debug_assertions).then(|| *self.ended.borrow());
        let number = self.made.fetch_add(1, SeqCst);
        debug_assert!(
            ended_before.is_none_or(|ended| ended <= number),
            "an earlier failure ends a new connection"
        );
        Box::pin(async move {
            let mut ended = self.ended.subscribe();
            // The sender lives as long as self: waiting cannot fail.
            let _ = ended.wait_for(|ended| number < *ended).await;
        })
    }
}

/// What the connections of a channel have to do with a lifeline.
#[derive(Debug, Clone)]
pub(super) enum Role {
    /// Their end ends the bulk connections, unless the lifeline has more releases by then.
    Control { lifeline: Arc<Lifeline>, releases: u64 },
    /// They end with the control connection.
    Bulk(Arc<Lifeline>),
    /// Only their own pings end them.
    Independent,
}

/// A control connection, or the attempt to make one. Dropping it ends bulk connections.
struct ControlGuard {
    lifeline: Arc<Lifeline>,
    releases: u64,
    /// During the attempt: how many bulk connections were made before it.
    made_before: Option<u64>,
}

impl Drop for ControlGuard {
    fn drop(&mut self) {
        let lifeline = &self.lifeline;
        if lifeline.releases.load(SeqCst) == self.releases {
            let made = self.made_before.unwrap_or_else(|| lifeline.made.load(SeqCst));
            lifeline.ended.send_modify(|ended| *ended = made.max(*ended));
        }
    }
}

/// Opens the connections of one channel.
pub(super) struct PeerConnector {
    pub(super) connector: Connector,
    pub(super) role: Role,
}

impl Service<Uri> for PeerConnector {
    type Response = TokioIo<PeerStream>;
    type Error = DialError;
    type Future = BoxFuture<'static, Result<TokioIo<PeerStream>, DialError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), DialError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(connect(self.connector.clone(), self.role.clone()))
    }
}

async fn connect(connector: Connector, role: Role) -> Result<TokioIo<PeerStream>, DialError> {
    let mut guard = match &role {
        Role::Control { lifeline, releases } => Some(ControlGuard {
            lifeline: Arc::clone(lifeline),
            releases: *releases,
            made_before: Some(lifeline.made.load(SeqCst)),
        }),
        Role::Bulk(_) | Role::Independent => None,
    };
    let stream = connector.open().await?;
    if matches!(role, Role::Bulk(_)) {
        limit_retransmissions(&stream);
    }
    let stream = CoalescingWriter::new(stream);
    if let Some(guard) = &mut guard {
        guard.made_before = None;
    }
    let must_end = match role {
        Role::Bulk(lifeline) => Some(lifeline.tie().fuse()),
        Role::Control { .. } | Role::Independent => None,
    };
    Ok(TokioIo::new(PeerStream { stream, must_end, _guard: guard }))
}

/// One connection can lose its packets alone, as when a firewall forgets it. TCP tells that from a
/// slow link, on which data are still acknowledged.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables, reason = "only Linux has it"))]
fn limit_retransmissions(stream: &Stream) {
    #[cfg(target_os = "linux")]
    {
        let socket = match stream {
            Stream::Left(plain) => plain,
            Stream::Right(tls) => tls.get_ref().0,
        };
        // Without it, the pings end the connection later.
        let _ = socket2::SockRef::from(socket).set_tcp_user_timeout(Some(UNACKNOWLEDGED));
    }
}

type Socket = CoalescingWriter<Stream>;

/// A connection to another node.
pub(super) struct PeerStream {
    stream: Socket,
    must_end: Option<Fuse<BoxFuture<'static, ()>>>,
    _guard: Option<ControlGuard>,
}

impl PeerStream {
    /// Polls the socket, but fails instead of waiting once the connection must end.
    fn unless_ended<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Socket>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let polled = poll(Pin::new(&mut self.stream), context);
        if polled.is_pending()
            && let Some(must_end) = &mut self.must_end
            && (must_end.is_terminated() || must_end.poll_unpin(context).is_ready())
        {
            let why = "the control connection to the node has failed";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, why)));
        }
        polled
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().unless_ended(context, |stream, context| stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().unless_ended(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.unless_ended(context, |stream, context| stream.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().unless_ended(context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().unless_ended(context, |stream, context| stream.poll_shutdown(context))
    }
}
