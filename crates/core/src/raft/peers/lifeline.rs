//! Ends the connections that carry bulk data when their node falls silent.
//!
//! # Purpose
//! On a slow link, a ping waits behind the data of its connection. So a connection for entries,
//! snapshots or forwarded writes cannot tell a slow node from a dead one. Each has a second
//! connection, its *lifeline*, that carries only pings. When that breaks, the bulk connection fails
//! with its calls, and tonic connects again.
//!
//! The control connection cannot serve as the lifeline. It gives up after a second, and a transfer
//! can fill a router's queue for longer.
//!
//! # Not here
//! Which traffic is bulk data (`peers`).

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Fuse, FusedFuture},
};
use http_body_util::Empty;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::{codegen::Service, transport::Uri};

use super::KEEPALIVE;
use crate::net::{CoalescingWriter, Connector, DialError, Stream};

/// How long a packet may wait in the queues of the network before a bulk connection ends.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(5);

/// Opens the connections of one channel.
pub(super) struct PeerConnector {
    pub(super) connector: Connector,
    /// Whether each connection gets a lifeline. Otherwise only its own pings end it.
    pub(super) has_lifelines: bool,
}

impl Service<Uri> for PeerConnector {
    type Response = TokioIo<PeerStream>;
    type Error = DialError;
    type Future = BoxFuture<'static, Result<TokioIo<PeerStream>, DialError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), DialError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(connect(self.connector.clone(), self.has_lifelines))
    }
}

async fn connect(
    connector: Connector,
    has_lifeline: bool,
) -> Result<TokioIo<PeerStream>, DialError> {
    let (stream, must_end) = if has_lifeline {
        let (stream, lifeline) = tokio::try_join!(connector.open(), connector.open())?;
        limit_retransmissions(&stream);
        (stream, Some(until_silent(lifeline).boxed().fuse()))
    } else {
        (connector.open().await?, None)
    };
    Ok(TokioIo::new(PeerStream { stream: CoalescingWriter::new(stream), must_end }))
}

/// Pings the node, and returns when an answer is late or the connection breaks.
async fn until_silent(lifeline: Stream) {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(MAX_DELAY)
        .keep_alive_while_idle(true);
    // hyper closes a connection without a sender.
    if let Ok((_sender, connection)) =
        builder.handshake::<_, Empty<Bytes>>(TokioIo::new(lifeline)).await
    {
        let _ = connection.await;
    }
}

/// Fails the connection once sent data stay unacknowledged for `MAX_DELAY`.
///
/// One connection can lose its packets while its lifeline works, as when a firewall forgets it. TCP
/// can tell that from a slow link, on which data are still acknowledged.
#[cfg_attr(not(target_os = "linux"), allow(unused_variables, reason = "only Linux has it"))]
fn limit_retransmissions(stream: &Stream) {
    #[cfg(target_os = "linux")]
    {
        let socket = match stream {
            Stream::Left(plain) => plain,
            Stream::Right(tls) => tls.get_ref().0,
        };
        // Without it, the pings end the connection later.
        let _ = socket2::SockRef::from(socket).set_tcp_user_timeout(Some(MAX_DELAY));
    }
}

type Socket = CoalescingWriter<Stream>;

/// A connection to another node.
pub(super) struct PeerStream {
    stream: Socket,
    /// Ready once the lifeline has failed; `None` without a lifeline.
    must_end: Option<Fuse<BoxFuture<'static, ()>>>,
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
            let why = "the node does not answer pings";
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
