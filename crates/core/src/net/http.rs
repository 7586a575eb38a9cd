//! The traits by which a port serves its connections, and their implementation with hyper.
//!
//! A `Protocol` turns an accepted socket into a future, and a `Handler` answers the requests of an
//! HTTP protocol. `Http1` and `Http2` join the two. They wrap each response, so that admission
//! control sees which requests are in progress, and which data the client has not read.

use std::{
    convert::{Infallible, identity},
    error::Error,
    fmt::Display,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use super::{
    CoalescingWriter, Stream,
    one_task::{InPlace, OneTask},
};
use crate::admission::{Connection, Footprint, InProgress};
use bytes::Bytes;
use hyper::{
    Request, Response,
    body::{Body, Frame, Incoming, SizeHint},
    server::conn::{http1, http2},
    service::Service,
};
use hyper_util::rt::{TokioIo, TokioTimer};

/// The most requests that a client may send and cancel before the node has accepted them.
///
/// Beyond that, h2 ends the connection with all its calls. A cancelled request does not count as a
/// concurrent stream, so while a node is busy, clients with short deadlines leave any number. tokio
/// reads at most 1 MiB before the node accepts requests again, and each takes at least some 64
/// bytes.
pub(super) const CANCELLED_REQUESTS: usize = 16 * 1024;

/// HTTP/2 with fixed windows, for the members of a cluster.
pub fn http2_builder() -> http2::Builder<InPlace> {
    let mut builder = http2::Builder::new(InPlace);
    builder.timer(TokioTimer::new()).max_pending_accept_reset_streams(CANCELLED_REQUESTS);
    builder
}

/// Answers the requests of a port.
pub trait Handler<B = Incoming>: Send + Sync + 'static {
    /// The body of a response.
    type Body: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>>
        + Send
        + Unpin
        + 'static;
    /// A response in progress.
    type Answer: Future<Output = Response<Self::Body>> + Send + Unpin + 'static;

    /// Counts an open connection, until the result is dropped.
    fn opened(&self) -> Box<dyn Send + Sync> {
        Box::new(())
    }

    /// See [`Protocol::max_age`].
    fn max_age(&self) -> Option<Duration> {
        None
    }

    /// Answers a request that came over `connection`.
    fn answer(&self, request: Request<B>, connection: &Arc<Connection>) -> Self::Answer;
}

/// What a port speaks.
pub trait Protocol: Send + Sync + 'static {
    /// Why a connection failed.
    type Error: Display + Send;
    /// A connection, as a future that ends with it.
    type Connection<'a>: Future<Output = Result<(), Self::Error>> + Send;

    /// What a connection costs, if the port is for clients.
    const FOOTPRINT: Option<Footprint> = None;

    /// Begins to serve requests on an accepted connection.
    fn connection<'a>(
        &self,
        stream: &'a mut Stream,
        connection: &Arc<Connection>,
    ) -> Self::Connection<'a>;

    /// The bytes to send to a client that connects without TLS although the port requires it.
    fn needs_tls(&self) -> &'static [u8] {
        b""
    }

    /// Counts a connection that is refused before its first byte, and returns the bytes to send.
    fn refuse(&self) -> &'static [u8] {
        b""
    }

    /// How long a connection accepts new requests.
    fn max_age(&self) -> Option<Duration> {
        None
    }

    /// Accepts no more requests on a connection. It ends once the requests in flight are finished.
    fn finish(&self, connection: Pin<&mut Self::Connection<'_>>);
}

/// A `Protocol` for one version of HTTP.
pub struct Http<B, H> {
    /// hyper's settings for a connection.
    pub builder: B,
    /// Answers the requests.
    pub handler: Arc<H>,
}

/// HTTP/1.1.
pub type Http1<H> = Http<http1::Builder, H>;
/// HTTP/2.
pub type Http2<H> = Http<http2::Builder<InPlace>, H>;

/// Implements `Protocol` for one version: hyper's two versions have the same functions, but no
/// common trait. `$task` wraps hyper's connection into `$connection`, and `$inner` unwraps it.
macro_rules! speak {
    ($version:ident, $connection:ty, $task:expr, $inner:expr) => {
        impl<H: Handler> Protocol for $version<H> {
            type Error = hyper::Error;
            type Connection<'a> = $connection;

            fn connection<'a>(
                &self,
                stream: &'a mut Stream,
                connection: &Arc<Connection>,
            ) -> Self::Connection<'a> {
                let (handler, connection) = (Arc::clone(&self.handler), Arc::clone(connection));
                let opened = handler.opened();
                let requests = Requests { handler, connection, _opened: opened };
                let stream = TokioIo::new(CoalescingWriter::new(stream));
                $task(self.builder.serve_connection(stream, requests))
            }

            fn max_age(&self) -> Option<Duration> {
                self.handler.max_age()
            }

            fn finish(&self, connection: Pin<&mut Self::Connection<'_>>) {
                $inner(connection).graceful_shutdown();
            }
        }
    };
}

speak!(
    Http1,
    http1::Connection<TokioIo<CoalescingWriter<&'a mut Stream>>, Requests<H>>,
    identity,
    identity
);
speak!(
    Http2,
    OneTask<http2::Connection<TokioIo<CoalescingWriter<&'a mut Stream>>, Requests<H>, InPlace>>,
    OneTask::new,
    OneTask::connection
);

/// hyper's service for one connection: passes each request to the handler.
pub struct Requests<H> {
    handler: Arc<H>,
    connection: Arc<Connection>,
    _opened: Box<dyn Send + Sync>,
}

impl<H: Handler> Service<Request<Incoming>> for Requests<H> {
    type Response = Response<Reply<H::Body>>;
    type Error = Infallible;
    type Future = Answering<H::Answer>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let progress = Some(self.connection.request());
        Answering { answer: self.handler.answer(request, &self.connection), progress }
    }
}

/// A response in progress.
pub struct Answering<F> {
    answer: F,
    progress: Option<InProgress>,
}

impl<F, B> Future for Answering<F>
where
    F: Future<Output = Response<B>> + Unpin,
{
    type Output = Result<Response<Reply<B>>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let response = ready!(Pin::new(&mut this.answer).poll(cx));
        let progress = this.progress.take();
        Poll::Ready(Ok(response.map(|body| Reply { body, progress })))
    }
}

/// The body of a response. Its data counts as unread until it is written to the socket.
pub struct Reply<B> {
    body: B,
    progress: Option<InProgress>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for Reply<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        Poll::Ready(match (frame, &this.progress) {
            (Some(Ok(frame)), Some(progress)) => {
                Some(Ok(frame.map_data(|data| progress.unread(data))))
            }
            (frame, _) => frame,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper::{Response, service::service_fn};
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::{OneTask, http2_builder};

    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    #[tokio::test]
    async fn requests_that_were_cancelled_before_a_busy_node_saw_them_end_no_connection() {
        // 200 clients, each of which gave up 20 times.
        let cancelled = 200 * 20;
        // `GET / http`, from the static table of HPACK, with the flags END_STREAM and END_HEADERS.
        let request = |stream| frame(HEADERS, 5, stream, &[0x82, 0x84, 0x86]);
        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        sent.extend(frame(SETTINGS, 0, 0, &[]));
        for number in 0..cancelled {
            sent.extend(request(2 * number + 1));
            sent.extend(frame(RST_STREAM, 0, 2 * number + 1, &8_u32.to_be_bytes()));
        }
        let last = 2 * cancelled + 1;
        sent.extend(request(last));

        let (mut client, server) = duplex(sent.len());
        client.write_all(&sent).await.unwrap();
        let service = service_fn(async |_| Ok::<_, Infallible>(Response::new(String::new())));
        let serving = http2_builder().serve_connection(TokioIo::new(server), service);
        tokio::spawn(OneTask::new(serving));
        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.expect("the connection goes on");
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            client.read_exact(&mut vec![0; length as usize]).await.unwrap();
            if head[3] == HEADERS && head[5..] == last.to_be_bytes() {
                return;
            }
        }
    }
}
