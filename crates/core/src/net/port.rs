//! A listening port: accepts connections, negotiates TLS, runs a protocol on each connection, and
//! closes it gracefully.
//!
//! The caller owns the socket and the stop signal. At the shutdown the port accepts no more
//! connections, sends GOAWAY on the open ones, finishes the requests in flight, and lets the
//! clients read the answers (`linger`). All of this takes at most [`Options::drain`], unless a
//! connection [defers its cut](Connection::defer_cut). The caller bounds that wait.
//!
//! # Terms
//! `admission` decides when a single connection must go. A connection that *ends* finishes its
//! requests in flight first. A connection that is *cut off* closes at once. A *refused* connection
//! has lost its slot before its first request, so none of its requests runs.

use std::{future::pending, io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt, future::OptionFuture};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{self, Instant, timeout, timeout_at},
};

use super::{
    Stream,
    handshakes::Turn,
    http::Protocol,
    linger,
    tls::{self, PortTls},
    when_woken::when_woken,
};
use crate::admission::{
    Connection, Connections, EventLoop, Footprint, PortGroup, ReceiveQueues, event_loop::on_pool,
    pool::Permit, socket,
};

/// How long the TLS handshake may take. The client's first byte may take any time, because pools
/// open connections that they need later. At the port's connection limit, such a silent connection
/// is closed for a new one.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection that must end, usually to make room for another, may take to finish its
/// requests.
const SHORT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout instead if a connection ends because the node has no quorum (`is_sent_away`), or
/// only to free its buffers (`is_retired`). It is long, because requests end at their own
/// deadlines, and a Redis client that gets no reply may repeat a write.
const LONG_DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// The idle time before the first TCP keepalive probe. Load balancers forget connections that are
/// silent for longer than some four minutes.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// The interval between two keepalive probes.
const KEEPALIVE_PAUSE: Duration = Duration::from_secs(20);
/// The number of unanswered probes after which the kernel closes the connection.
const KEEPALIVE_PROBES: u32 = 3;
/// The longest time for which a new connection waits for its memory. That slows a crowd down while
/// a large request has the pool.
const MEMORY_PAUSE: Duration = Duration::from_millis(5);
/// The pause after a failed accept, which usually means that the process has too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The rules of a port.
#[derive(Clone)]
pub struct Options {
    /// TLS; `None` for plain text only.
    pub tls: Option<PortTls>,
    /// The most open connections.
    pub connections: usize,
    /// How long a shutdown waits for requests in flight and for clients to read the answers.
    pub drain: Duration,
    /// The ports that share memory with this one.
    pub group: PortGroup,
}

/// Serves a bound socket until `shutdown` is ready, then drains. Dropping the future ends all
/// connections at once. Errors of clients do not end it.
pub async fn serve<P: Protocol>(
    listener: TcpListener,
    options: Options,
    protocol: P,
    shutdown: impl Future<Output = ()>,
) {
    // The memory that one connection costs. Only ports for clients have a footprint.
    let footprint = P::FOOTPRINT.map(|footprint| footprint.with_tls(options.tls.is_some()));
    let port = Connections::new(options.connections, footprint, &options.group);
    let options = Arc::new(options);
    let protocol = Arc::new(protocol);
    let mut tasks = JoinSet::new();
    let mut shutdown = pin!(shutdown);
    let mut queues = ReceiveQueues::new(footprint);
    let event_loop = options.group.event_loop();
    loop {
        queues.resize(&listener, tasks.len());
        let accepted = tokio::select! {
            accepted = accept(&listener, event_loop) => accepted,
            Some(_) = tasks.join_next() => continue,
            () = &mut shutdown => break,
        };
        match accepted {
            Ok((stream, address)) => {
                if let Some(footprint) = footprint {
                    drop(timeout(MEMORY_PAUSE, Permit::take(footprint.idle_bytes)).await);
                }
                let connection = port.open(address);
                let served = run(stream, connection, Arc::clone(&protocol), Arc::clone(&options));
                match event_loop {
                    Some(event_loop) => event_loop.host(&mut tasks, served),
                    None => tasks.spawn(served),
                };
            }
            Err(error) => accept_failed(&error).await,
        }
    }
    drop(listener);
    port.close();
    while tasks.join_next().await.is_some() {}
}

async fn accept(
    listener: &TcpListener,
    event_loop: Option<&EventLoop>,
) -> io::Result<(TcpStream, SocketAddr)> {
    match event_loop {
        Some(event_loop) => event_loop.accept(listener).await,
        None => listener.accept().await,
    }
}

/// The task of a connection.
#[expect(clippy::manual_async_fn, reason = "an `async fn` would keep each argument twice")]
fn run(
    stream: TcpStream,
    connection: Arc<Connection>,
    protocol: Arc<impl Protocol>,
    options: Arc<Options>,
) -> impl Future<Output = ()> {
    async move {
        if let Some(first) = first_byte(&stream, &*protocol, &connection).await {
            let cut = async {
                when_woken(pin!(connection.cut())).await;
                Box::pin(connection.may_drop()).await;
            };
            tokio::select! {
                // A connection that is refused and cut off at once still sends its refusal.
                biased;
                () = serve_connection(stream, first, &*protocol, &connection, &options) => {}
                () = cut => {}
            }
        }
        connection.closed();
    }
}

/// Waits for the client's first byte, which stays unread. `None` if the connection ends before.
async fn first_byte<P: Protocol>(
    stream: &TcpStream,
    protocol: &P,
    connection: &Connection,
) -> Option<u8> {
    let bounded = P::FOOTPRINT.map_or(Ok(()), |_| Footprint::bound_send_queue(stream));
    if let Err(error) = set_socket_options(stream).and(bounded) {
        tracing::debug!(%error, "cannot set the options of a connection");
    }
    let mut first = [0];
    tokio::select! {
        // In a flood, a refused connection is also cut off before its task runs.
        biased;
        () = connection.ended() => {}
        () = connection.cut() => {}
        peeked = stream.peek(&mut first) => return (peeked.ok()? > 0).then_some(first[0]),
    }
    if connection.is_refused() {
        // The send queue is empty, so this need not wait.
        let _ = SockRef::from(stream).send(protocol.refuse());
    }
    None
}

/// Speaks the port's protocol on a connection, and closes it. What happens only once is boxed,
/// because an idle connection keeps the size of this future.
async fn serve_connection<P: Protocol>(
    stream: TcpStream,
    first_byte: u8,
    protocol: &P,
    connection: &Arc<Connection>,
    options: &Options,
) {
    let begun = tokio::select! {
        biased;
        begun = negotiate_tls::<P>(stream, first_byte, connection, options) => begun,
        () = connection.ended() => return,
    };
    match begun {
        Ok(mut stream) => {
            if P::FOOTPRINT.is_some() {
                Footprint::bound_tls(&mut stream);
            }
            // On a TLS port that also allows plain text, count this connection if it has no TLS.
            let plaintext = options.tls.as_ref().and_then(|tls| tls.plaintext.as_ref());
            let _counted = plaintext.filter(|_| !connection.has_tls()).map(|count| count());
            let mut open = ResetGuard { stream: &mut stream, connection, is_done: false };
            let deadline = serve_requests(open.stream, protocol, connection, options).await;
            open.is_done = true;
            drop(open);
            Box::pin(linger::close(stream, deadline)).await;
        }
        Err(Refused::NeedsTls(mut stream)) => {
            tracing::debug!(address = %connection.address(), "refused a connection without TLS");
            // A client that does not read this sees the end of the connection.
            let _ = stream.write_all(protocol.needs_tls()).await;
            Box::pin(linger::close(stream, Instant::now() + SHORT_DRAIN_TIMEOUT)).await;
        }
        Err(Refused::Failed(why)) => {
            tracing::debug!(address = %connection.address(), "refused a connection: {why}");
        }
    }
}

/// A guard that resets the socket if the connection is cut off with a full send queue. After a
/// plain close, the kernel would keep that queue for minutes.
struct ResetGuard<'a> {
    stream: &'a mut Stream,
    connection: &'a Connection,
    /// Whether the protocol has ended normally, and was not cut off.
    is_done: bool,
}

impl Drop for ResetGuard<'_> {
    fn drop(&mut self) {
        if !self.is_done && self.connection.has_backlog() {
            let _ = SockRef::from(socket(self.stream)).set_linger(Some(Duration::ZERO));
        }
    }
}

/// Sets the options of a socket.
fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    // Answers are small, and clients wait for them.
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE_PAUSE)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Why TLS negotiation has failed.
enum Refused {
    /// The client does not speak TLS, and the port does.
    NeedsTls(TcpStream),
    Failed(io::Error),
}

impl<E: Into<io::Error>> From<E> for Refused {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Runs the TLS handshake if the first byte starts one. Otherwise returns the plain stream, if the
/// port allows plain text.
async fn negotiate_tls<P: Protocol>(
    stream: TcpStream,
    first_byte: u8,
    connection: &Connection,
    options: &Options,
) -> Result<Stream, Refused> {
    match &options.tls {
        Some(tls) if PortTls::starts_handshake(first_byte) => {
            let handshake = async {
                // Members do not wait for clients.
                if P::FOOTPRINT.is_none() {
                    return timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await?;
                }
                // On the loop, because a move to the pool costs as much as accepting a connection.
                let turn = Turn::of(&stream).await?;
                on_pool(timeout(HANDSHAKE_TIMEOUT, turn.accept(tls, stream))).await?
            };
            let stream = Box::pin(handshake).await?;
            connection.uses_tls(tls::names(&stream), tls.is_of_node(&stream));
            Ok(stream)
        }
        Some(tls) if tls.plaintext.is_none() => Err(Refused::NeedsTls(stream)),
        Some(_) => {
            connection.declines_tls();
            Ok(Stream::Left(stream))
        }
        None => Ok(Stream::Left(stream)),
    }
}

/// Serves requests until the connection ends, and then drains the requests in flight. Returns the
/// deadline for closing the socket.
async fn serve_requests(
    stream: &mut Stream,
    protocol: &impl Protocol,
    connection: &Arc<Connection>,
    options: &Options,
) -> Instant {
    // Ready once the client's certificate is no longer trusted.
    let refused = options.tls.as_ref().map(|tls| tls.refused(stream));
    let mut http = pin!(protocol.connection(stream, connection));
    // With jitter, so that clients that connected together do not all reconnect together.
    let age = protocol.max_age().map(|age| time::sleep(age.mul_f64(rand::random_range(0.9..1.1))));
    let age = age.map(|age| when_woken(Box::pin(age)).fuse());
    let (mut refused, mut age) = (OptionFuture::from(refused), OptionFuture::from(age));
    let mut is_trusted = true;
    // The protocol's result, or `None` if this node ends the connection.
    let mut ended = loop {
        let ended_here = pin!(connection.ended());
        tokio::select! {
            ended = &mut http => break Some(ended),
            () = when_woken(ended_here) => break None,
            Some(()) = &mut refused => {
                is_trusted = false;
                connection.end("its certificate is no longer trusted");
                break None;
            }
            // The requests in progress get all the time that they need.
            Some(()) = &mut age => {
                if connection.mark_as_aged() {
                    protocol.finish(http.as_mut());
                }
            }
        }
    };
    const LATE: &str = "its requests did not finish in time";
    let patience = match connection.port_closes() {
        true => options.drain,
        false if connection.is_sent_away() || connection.is_retired() => LONG_DRAIN_TIMEOUT,
        false => SHORT_DRAIN_TIMEOUT,
    };
    let deadline = Instant::now() + patience;
    // Drain. A shutdown of the port or a distrusted certificate can shorten the wait.
    if ended.is_none() {
        protocol.finish(http.as_mut());
        let drained = async {
            connection.port_closed().await;
            time::sleep(options.drain).await;
        };
        let distrusted = async {
            // `None` means a port without TLS, which never distrusts a client.
            if is_trusted && refused.await.is_none() {
                pending::<()>().await;
            }
            time::sleep(SHORT_DRAIN_TIMEOUT).await;
        };
        let late = async {
            tokio::select! {
                () = drained => {}
                _ = timeout_at(deadline, distrusted) => {}
            }
            if connection.defers_cut() {
                connection.cut_off(LATE);
                connection.may_drop().await;
            }
        };
        tokio::select! {
            biased;
            done = http => ended = Some(done),
            () = Box::pin(late) => {}
        }
    }
    match ended {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::debug!(%error, "a connection failed"),
        None => connection.log_closing(LATE),
    }
    if connection.is_sent_away() { Instant::now() + SHORT_DRAIN_TIMEOUT } else { deadline }
}

async fn accept_failed(error: &io::Error) {
    match error.kind() {
        // The client has already gone.
        io::ErrorKind::ConnectionAborted
        | io::ErrorKind::ConnectionReset
        | io::ErrorKind::ConnectionRefused => {}
        _ => {
            tracing::warn!(%error, "cannot accept a connection; check the limit on open files");
            time::sleep(ACCEPT_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use futures::future::BoxFuture;
    use tokio::io::AsyncReadExt;

    use super::*;

    /// Answers with what it receives.
    struct Echo;

    impl Protocol for Echo {
        type Error = io::Error;
        type Connection<'a> = BoxFuture<'a, io::Result<()>>;

        fn connection<'a>(
            &self,
            stream: &'a mut Stream,
            _: &Arc<Connection>,
        ) -> Self::Connection<'a> {
            async {
                let byte = stream.read_u8().await?;
                stream.write_u8(byte).await
            }
            .boxed()
        }

        fn needs_tls(&self) -> &'static [u8] {
            b"speak TLS"
        }

        fn finish(&self, _: Pin<&mut Self::Connection<'_>>) {}
    }

    #[tokio::test]
    async fn a_client_without_tls_reads_why_it_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let config = Arc::new(|| unreachable!("the client does not speak TLS"));
        let tls = Some(PortTls { config, plaintext: None, refusal: None, is_node: None });
        let group = PortGroup::default();
        let options = Options { tls, connections: 9, drain: Duration::ZERO, group };
        tokio::spawn(serve(listener, options, Echo, pending()));
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(&[b'x'; 100]).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "speak TLS");
    }

    /// The time passes by itself while all tasks wait.
    #[tokio::test(start_paused = true)]
    async fn a_client_may_send_its_first_request_late() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let group = PortGroup::default();
        let options = Options { tls: None, connections: 9, drain: Duration::ZERO, group };
        tokio::spawn(serve(listener, options, Echo, pending()));
        let mut client = TcpStream::connect(address).await.unwrap();
        let closed = timeout(Duration::from_secs(3600), client.read_u8()).await;
        assert!(closed.is_err(), "{closed:?}");
        client.write_u8(7).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7);
    }

    #[tokio::test]
    async fn a_vanished_client_is_noticed_before_load_balancers_forget_a_silent_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = TcpStream::connect(listener.local_addr().unwrap());
        let (_client, accepted) = tokio::join!(connect, listener.accept());
        let (stream, _) = accepted.unwrap();
        set_socket_options(&stream).unwrap();
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert!(socket.tcp_keepalive_time().unwrap() <= Duration::from_secs(240));
        assert!(stream.nodelay().unwrap());
    }
}
