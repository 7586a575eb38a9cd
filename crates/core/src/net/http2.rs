//! HTTP/2 for clients, directly on h2. hyper cannot change the [`windows`] of an open connection.
//!
//! A `Session` drives one connection: it accepts requests, adjusts the windows, and keeps small
//! DATA frames from piling up in h2 (`small_frames`). `respond` sends each response, in the
//! connection's own task.

mod body;
mod inbox;
mod small_frames;
mod socket;
mod windows;

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt;
use h2::{
    Ping, PingPong, Reason, SendStream,
    server::{Builder, Handshake, SendResponse},
};
use hyper::{Response, body::Body, rt::Executor};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

pub use self::body::RequestBody;
use self::{
    body::OpenBodies, inbox::Inbox, small_frames::GateLatch, socket::Socket, windows::Windows,
};
use super::{
    CoalescingWriter, Stream,
    http::{CANCELLED_REQUESTS, Handler, Protocol},
    one_task::{InPlace, OneTask},
};
use crate::admission::{Connection, Footprint, InProgress, audit::audited};

/// The time between two pings, which keep a connection open in proxies. A ping has no timeout,
/// because it waits behind the data that a slow reader has not taken.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// The most bytes of headers in a request.
const MAX_HEADER_BYTES: u32 = 16 * 1024;
/// A stream sends its next data only while less than this waits for the socket.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

type Io<'a> = CoalescingWriter<Socket<'a>>;
type H2<'a> = h2::server::Connection<Io<'a>, Bytes>;

/// The protocol of the gRPC port.
pub struct ClientHttp2<H> {
    builder: Builder,
    handler: Arc<H>,
    /// Limits how many connections of the port have wide windows.
    grants: windows::Grants,
}

impl<H> ClientHttp2<H> {
    /// Allows each connection `streams` concurrent streams.
    pub fn new(handler: H, streams: u32) -> Self {
        let mut builder = Builder::new();
        builder
            .initial_connection_window_size(windows::CONNECTION_BYTES)
            // `small_frames` bounds the small DATA frames instead. h2's own budget would also count
            // the frames that it has discarded.
            .data_frame_budget(usize::MAX)
            .max_concurrent_streams(streams)
            .max_header_list_size(MAX_HEADER_BYTES)
            .max_send_buffer_size(SEND_BUFFER_BYTES)
            .max_pending_accept_reset_streams(CANCELLED_REQUESTS)
            // Data of a refused request may still arrive. If h2 has forgotten the request, it
            // counts them as errors of the client, and at some number ends the whole connection.
            .max_concurrent_reset_streams(2 * streams as usize)
            .max_local_error_reset_streams(Some(CANCELLED_REQUESTS));
        Self { builder, handler: Arc::new(handler), grants: windows::Grants::default() }
    }
}

impl<H: Handler<RequestBody>> Protocol for ClientHttp2<H> {
    type Error = h2::Error;
    type Connection<'a> = OneTask<Session<'a, H>>;

    /// After GOAWAY, a client connects again without an error.
    const FOOTPRINT: Option<Footprint> = Some(Footprint {
        idle_bytes: 32 * 1024,
        has_flow_control: true,
        replaceable_after: Duration::ZERO,
    });

    fn connection<'a>(
        &self,
        stream: &'a mut Stream,
        connection: &Arc<Connection>,
    ) -> Self::Connection<'a> {
        let gate = GateLatch::default();
        let socket =
            CoalescingWriter::new(Socket::new(stream, Arc::clone(connection), gate.clone()));
        let mut ticks = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let windows = Windows::new(self.grants.clone(), connection);
        let handshake =
            self.builder.clone().initial_window_size(windows.announced()).handshake(socket);
        OneTask::new(Session {
            phase: Phase::Handshake(Box::new(handshake)),
            handler: Arc::clone(&self.handler),
            connection: Arc::clone(connection),
            windows,
            gate,
            bodies: OpenBodies::default(),
            ticks,
            must_finish: false,
            has_ended: false,
            _opened: self.handler.opened(),
        })
    }

    fn max_age(&self) -> Option<Duration> {
        self.handler.max_age()
    }

    fn finish(&self, connection: Pin<&mut Self::Connection<'_>>) {
        connection.connection().must_finish = true;
    }
}

/// A connection, as a future that ends with it.
pub struct Session<'a, H> {
    phase: Phase<'a>,
    handler: Arc<H>,
    connection: Arc<Connection>,
    windows: Windows,
    /// Closed while h2 must not read, because it holds too many small frames.
    gate: GateLatch,
    /// The requests that are still arriving, into which those frames are moved.
    bodies: OpenBodies,
    /// Times the pings, and the expiry of wide windows.
    ticks: Interval,
    /// Whether a graceful shutdown (GOAWAY) is to begin at the next poll.
    must_finish: bool,
    /// Whether the connection is being closed abruptly, to free its buffers.
    has_ended: bool,
    _opened: Box<dyn Send + Sync>,
}

enum Phase<'a> {
    Handshake(Box<Handshake<Io<'a>, Bytes>>),
    Open(Box<H2<'a>>, Option<PingPong>),
}

impl<H: Handler<RequestBody>> Future for Session<'_, H> {
    type Output = Result<(), h2::Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let (h2, pings) = loop {
            match &mut this.phase {
                Phase::Open(h2, pings) => break (h2, pings),
                Phase::Handshake(handshake) => {
                    let mut h2 = Box::new(ready!(handshake.poll_unpin(cx))?);
                    let pings = h2.ping_pong();
                    this.phase = Phase::Open(h2, pings);
                }
            }
        };
        if std::mem::take(&mut this.must_finish) {
            h2.graceful_shutdown();
        }
        while this.ticks.poll_tick(cx).is_ready() {
            this.windows.expire(&this.connection);
            if let Some(pings) = pings {
                // h2 refuses a ping while the previous one has no reply.
                let _ = pings.poll_pong(cx);
                let _ = pings.send_ping(Ping::opaque());
            }
        }
        loop {
            while let Poll::Ready(accepted) = h2.poll_accept(cx)? {
                let Some((request, sender)) = accepted else { return Poll::Ready(Ok(())) };
                let progress = this.connection.request();
                let request = request
                    .map(|stream| this.bodies.add(Inbox::new(stream, this.windows.demand())));
                let answer = this.handler.answer(request, &this.connection);
                InPlace.execute(audited(respond(answer, sender, progress)).map(drop));
            }
            // h2 has no further request. Each of the next three steps may give it new work, so the
            // loop polls it again after any of them.
            let streams = this.gate.open();
            if !streams.is_empty() {
                this.bodies.drain(&streams);
            } else if !this.has_ended && this.connection.must_free_buffers() {
                this.has_ended = true;
                h2.abrupt_shutdown(Reason::NO_ERROR);
            } else if !this.windows.adjust(h2, this.connection.is_link(), cx) {
                return Poll::Pending;
            }
        }
    }
}

/// Sends a response. Returns `None` as soon as the stream is reset.
async fn respond<B: Body<Data = Bytes> + Unpin>(
    mut answer: impl Future<Output = Response<B>> + Unpin,
    mut sender: SendResponse<Bytes>,
    progress: InProgress,
) -> Option<()> {
    let unless_reset = poll_fn(|cx| match answer.poll_unpin(cx) {
        Poll::Pending => sender.poll_reset(cx).map(|_| None),
        response => response.map(Some),
    });
    let (head, mut body) = unless_reset.await?.into_parts();
    drop(answer);
    let is_whole = body.is_end_stream();
    let mut stream = sender.send_response(Response::from_parts(head, ()), is_whole).ok()?;
    if is_whole {
        return Some(());
    }
    let mut next = None;
    poll_fn(|cx| poll_body(&mut body, &mut next, &mut stream, &progress, cx)).await.ok()
}

/// Copies a body to its stream. `next` is data that waits for the client's window.
fn poll_body(
    body: &mut (impl Body<Data = Bytes> + Unpin),
    next: &mut Option<Bytes>,
    stream: &mut SendStream<Bytes>,
    progress: &InProgress,
    cx: &mut Context<'_>,
) -> Poll<Result<(), h2::Error>> {
    loop {
        if let Poll::Ready(reason) = stream.poll_reset(cx)? {
            return Poll::Ready(Err(reason.into()));
        }
        while next.is_some() && stream.capacity() == 0 {
            ready!(stream.poll_capacity(cx)?).ok_or(Reason::STREAM_CLOSED)?;
        }
        if let Some(data) = next.take() {
            stream.send_data(data, false)?;
        }
        let frame = match ready!(Pin::new(&mut *body).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Poll::Ready(Ok(()));
            }
            None => return Poll::Ready(stream.send_data(Bytes::new(), true)),
        };
        match frame.into_data() {
            Ok(data) if data.is_empty() => {}
            Ok(data) => {
                // Not earlier: an idle stream would keep a part of the connection's window.
                stream.reserve_capacity(1);
                *next = Some(progress.unread(data));
            }
            Err(last) => {
                stream.reserve_capacity(0);
                return Poll::Ready(stream.send_trailers(last.into_trailers().unwrap_or_default()));
            }
        }
    }
}
