//! A minimal gRPC client, directly on HTTP/2.
//!
//! On a small machine the harness takes CPU from the server that it measures, so an expensive
//! client hides the difference between two servers. A general gRPC client (queue, reconnects,
//! balancing, layers) needs about twice the CPU per call. This one has only the protocol: unary
//! calls and bidirectional streams. All compared systems are driven by the same code.
//!
//! Not here: compression, and metadata except for the token and the header for large values.

use std::{fmt, future::poll_fn, sync::Arc, time::Duration};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use prost::Message;
use tokio::{
    select,
    sync::{Mutex, watch},
    time::timeout,
};
use tonic::{
    Code,
    codegen::http::{
        HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header,
        uri::{self, Authority, PathAndQuery, Scheme},
    },
};

use super::{ErrorKind, leader};
use crate::{
    client::{ClientKeys, credentials},
    error::{Error, Result},
    net::{Connector, DialTls},
    proto::LARGE_VALUES_HEADER,
    state::LARGEST_VALUE_BYTES,
};

/// HTTP/2 window that fits a full batch without stalling.
const WINDOW_BYTES: u32 = 4 << 20;

/// The longest response message: the largest value, with room to spare.
const MAX_MESSAGE_BYTES: usize = LARGEST_VALUE_BYTES + (4 << 20);

/// Bytes of the flag and length before each message.
const PREFIX_BYTES: usize = 5;

/// A method of a server, by its path.
#[derive(Debug, Clone)]
pub struct GrpcMethod(PathAndQuery);

impl GrpcMethod {
    /// The method with this path, for example `/larder.v1.Cache/Get`.
    ///
    /// # Panics
    /// If the text is not a valid path.
    pub fn new(path: &'static str) -> Self {
        Self(PathAndQuery::from_static(path))
    }
}

/// One sender on one connection. A clone is another sender on the same connection.
///
/// A broken connection fails the calls in flight. The next call opens a new one.
#[derive(Clone)]
pub struct GrpcConnection {
    shared: Arc<Shared>,
    /// Signals that the connection was replaced.
    links: watch::Receiver<Link>,
    link: Link,
    headers: HeaderMap,
}

/// What all senders of a connection share.
struct Shared {
    timeout: Duration,
    tls: Option<DialTls>,
    links: watch::Sender<Link>,
    /// Held while dialling, so that all senders of a broken connection wait for the same new one.
    dialling: Mutex<()>,
}

/// An open connection to a server.
#[derive(Clone)]
struct Link {
    authority: Authority,
    sender: SendRequest<Bytes>,
}

impl fmt::Debug for GrpcConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrpcConnection")
            .field("authority", &self.link.authority)
            .finish_non_exhaustive()
    }
}

impl GrpcConnection {
    /// Connects to `host:port`. Connecting takes at most `timeout`, and so does each call.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the address is not `host:port`; [`Error::Unavailable`] if no HTTP/2
    /// server answers there.
    pub async fn open(address: &str, timeout: Duration) -> Result<Self> {
        Self::open_with(address, None, timeout).await
    }

    /// The same with TLS, and a token in each call.
    ///
    /// # Errors
    /// As for [`GrpcConnection::open`]; also [`Error::Invalid`] if the keys cannot be used.
    pub async fn open_with(
        address: &str,
        keys: Option<&ClientKeys>,
        timeout: Duration,
    ) -> Result<Self> {
        let (tls, token) = credentials(keys).map_err(leader::error)?;
        let link = Link::open(address, tls.as_ref(), timeout).await?;
        let (sender, links) = watch::channel(link.clone());
        let mut headers = HeaderMap::with_capacity(4);
        headers.extend(token.map(|token| (header::AUTHORIZATION, token)));
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        headers.insert(LARGE_VALUES_HEADER, HeaderValue::from_static("1"));
        let shared = Arc::new(Shared { timeout, tls, links: sender, dialling: Mutex::new(()) });
        Ok(Self { shared, links, link, headers })
    }

    /// Moves the connection and all its senders to another server. Calls in flight stay on the old
    /// one.
    ///
    /// # Errors
    /// As for [`GrpcConnection::open`]. The connection then does not change.
    pub async fn redirect(&mut self, address: &str) -> Result<()> {
        let Shared { tls, timeout, .. } = &*self.shared;
        self.shared.links.send_replace(Link::open(address, tls.as_ref(), *timeout).await?);
        self.link = self.links.borrow_and_update().clone();
        Ok(())
    }

    /// Returns once the connection is moved to another server than the one that it has now.
    pub(super) fn redirected(&self) -> impl Future<Output = ()> + use<> {
        let mut links = self.links.clone();
        let present = links.borrow().authority.clone();
        async move { drop(links.wait_for(|link| link.authority != present).await) }
    }

    /// The time limit of each call.
    pub(super) fn timeout(&self) -> Duration {
        self.shared.timeout
    }

    /// Calls a method and waits for its answer.
    ///
    /// # Errors
    /// The gRPC status; `unavailable` if the connection is broken; [`ErrorKind::TIMEOUT`];
    /// [`ErrorKind::BAD_ANSWER`] if the answer is not gRPC.
    pub async fn unary<Q, A>(&mut self, method: &GrpcMethod, request: &Q) -> Result<A, ErrorKind>
    where
        Q: Message,
        A: Message + Default,
    {
        let message = framed(std::slice::from_ref(request))?;
        let limit = self.shared.timeout;
        let answer = timeout(limit, self.exchange(method, message))
            .await
            .unwrap_or(Err(ErrorKind::TIMEOUT))?;
        A::decode(answer).map_err(|_| ErrorKind::BAD_ANSWER)
    }

    /// Opens a bidirectional stream.
    ///
    /// # Errors
    /// `unavailable` if the connection is broken; [`ErrorKind::TIMEOUT`].
    pub async fn stream(&mut self, method: &GrpcMethod) -> Result<GrpcStream, ErrorKind> {
        let limit = self.shared.timeout;
        let (head, body) =
            timeout(limit, self.begin(method)).await.unwrap_or(Err(ErrorKind::TIMEOUT))?;
        Ok(GrpcStream {
            requests: body,
            head: Some(head),
            answers: None,
            buffer: BytesMut::new(),
            limit,
            links: self.links.clone(),
        })
    }

    /// Sends one message and returns the answer.
    async fn exchange(&mut self, method: &GrpcMethod, message: Bytes) -> Result<Bytes, ErrorKind> {
        let (head, mut body) = self.begin(method).await?;
        body.send_data(message, true).map_err(broken)?;
        receive(answer(head).await?).await
    }

    async fn begin(
        &mut self,
        method: &GrpcMethod,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), ErrorKind> {
        if is_replaced(&self.links)
            || poll_fn(|context| self.link.sender.poll_ready(context)).await.is_err()
        {
            self.renew().await?;
        }
        let mut parts = uri::Parts::default();
        parts.scheme = Some(Scheme::HTTP);
        parts.authority = Some(self.link.authority.clone());
        parts.path_and_query = Some(method.0.clone());
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_parts(parts).expect("all three parts are there");
        *request.headers_mut() = self.headers.clone();
        self.link.sender.send_request(request, false).map_err(broken)
    }

    /// Switches to the connection that replaced this one, or reconnects to the same server.
    async fn renew(&mut self) -> Result<(), ErrorKind> {
        let dialling = self.shared.dialling.lock().await;
        if !is_replaced(&self.links) {
            let authority = &self.link.authority;
            select! {
                // A dead server may never answer. A redirect ends the wait.
                _ = self.links.changed() => {}
                sender = dial(authority, self.shared.tls.as_ref(), self.shared.timeout) => {
                    let sender = sender.map_err(|_| Code::Unavailable)?;
                    let link = Link { authority: authority.clone(), sender };
                    self.shared.links.send_if_modified(|current| {
                        let here = current.authority == link.authority;
                        if here {
                            *current = link;
                        }
                        here
                    });
                }
            }
        }
        drop(dialling);
        self.link = self.links.borrow_and_update().clone();
        poll_fn(|context| self.link.sender.poll_ready(context)).await.map_err(broken)
    }
}

impl Link {
    async fn open(address: &str, tls: Option<&DialTls>, timeout: Duration) -> Result<Self> {
        let authority: Authority = address.parse().map_err(|error| {
            Error::Invalid(format!("{address} is not host:port ({error}); write host:port"))
        })?;
        let sender = dial(&authority, tls, timeout).await.map_err(|error| {
            Error::Unavailable(format!(
                "cannot connect to {address}: {error}; check that a node is running there"
            ))
        })?;
        Ok(Self { authority, sender })
    }
}

/// Whether the connection was replaced since the owner of `links` last looked.
fn is_replaced(links: &watch::Receiver<Link>) -> bool {
    // An error means that the sender is gone, so the connection can no longer be replaced.
    links.has_changed().unwrap_or(false)
}

/// A bidirectional stream.
pub struct GrpcStream {
    requests: SendStream<Bytes>,
    head: Option<ResponseFuture>,
    answers: Option<RecvStream>,
    /// Received bytes that are not a whole message yet.
    buffer: BytesMut,
    limit: Duration,
    links: watch::Receiver<Link>,
}

impl fmt::Debug for GrpcStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrpcStream").finish_non_exhaustive()
    }
}

impl GrpcStream {
    /// Whether the connection was replaced since this stream began, so that a new one would go
    /// elsewhere.
    pub fn is_left_behind(&self) -> bool {
        is_replaced(&self.links)
    }

    /// Sends messages in one piece. HTTP/2 buffers what does not fit, so the caller must limit the
    /// operations in flight.
    ///
    /// # Errors
    /// `unavailable` if the stream is broken.
    pub fn send<Q: Message>(&mut self, messages: &[Q]) -> Result<(), ErrorKind> {
        self.requests.send_data(framed(messages)?, false).map_err(broken)
    }

    /// Waits for at least one message and adds all that have arrived.
    ///
    /// # Errors
    /// As for [`GrpcConnection::unary`]; also [`ErrorKind::BAD_ANSWER`] if the stream ends.
    pub async fn receive<A: Message + Default>(
        &mut self,
        into: &mut Vec<A>,
    ) -> Result<(), ErrorKind> {
        timeout(self.limit, self.receive_some(into)).await.unwrap_or(Err(ErrorKind::TIMEOUT))
    }

    async fn receive_some<A: Message + Default>(
        &mut self,
        into: &mut Vec<A>,
    ) -> Result<(), ErrorKind> {
        if let Some(head) = self.head.take() {
            self.answers = Some(answer(head).await?);
        }
        let Some(answers) = &mut self.answers else { return Err(Code::Unavailable.into()) };
        let before = into.len();
        while into.len() == before {
            let Some(chunk) = answers.data().await else {
                let trailers = answers.trailers().await.map_err(broken)?;
                return Err(match trailers.as_ref().and_then(grpc_status) {
                    Some(Code::Ok) | None => ErrorKind::BAD_ANSWER,
                    Some(code) => code.into(),
                });
            };
            let chunk = chunk.map_err(broken)?;
            answers.flow_control().release_capacity(chunk.len()).map_err(broken)?;
            self.buffer.extend_from_slice(&chunk);
            while let Some(message) = next_message(&mut self.buffer)? {
                into.push(A::decode(message).map_err(|_| ErrorKind::BAD_ANSWER)?);
            }
        }
        Ok(())
    }
}

/// Takes the first message from the buffer, if it is complete.
fn next_message(buffer: &mut BytesMut) -> Result<Option<Bytes>, ErrorKind> {
    let Some((&[flag, a, b, c, d], rest)) = buffer.split_first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if flag != 0 || length > MAX_MESSAGE_BYTES {
        return Err(ErrorKind::BAD_ANSWER);
    }
    if rest.len() < length {
        return Ok(None);
    }
    buffer.advance(PREFIX_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

/// Encodes messages for the wire.
fn framed<Q: Message>(messages: &[Q]) -> Result<Bytes, ErrorKind> {
    let lengths = messages.iter().map(|message| PREFIX_BYTES + message.encoded_len());
    let mut wire = BytesMut::with_capacity(lengths.sum());
    for message in messages {
        wire.put_u8(0);
        wire.put_u32(u32::try_from(message.encoded_len()).map_err(|_| ErrorKind::BAD_ANSWER)?);
        message.encode(&mut wire).map_err(|_| ErrorKind::BAD_ANSWER)?;
    }
    Ok(wire.freeze())
}

/// Waits for the response headers and returns the body.
async fn answer(head: ResponseFuture) -> Result<RecvStream, ErrorKind> {
    let (head, body) = head.await.map_err(broken)?.into_parts();
    if head.status != StatusCode::OK {
        return Err(ErrorKind::BAD_ANSWER);
    }
    // An error without a message has its status in the headers.
    match grpc_status(&head.headers) {
        Some(code) if code != Code::Ok => Err(code.into()),
        _ => Ok(body),
    }
}

/// Reads a single message and the status after it.
async fn receive(mut body: RecvStream) -> Result<Bytes, ErrorKind> {
    // Usually the message is a single frame and needs no copy.
    let mut message = Bytes::new();
    let mut joined = BytesMut::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk.map_err(broken)?;
        body.flow_control().release_capacity(chunk.len()).map_err(broken)?;
        if message.is_empty() {
            message = chunk;
            continue;
        }
        if joined.is_empty() {
            joined.extend_from_slice(&message);
        }
        if joined.len() + chunk.len() > MAX_MESSAGE_BYTES {
            return Err(ErrorKind::BAD_ANSWER);
        }
        joined.extend_from_slice(&chunk);
    }
    if !joined.is_empty() {
        message = joined.freeze();
    }
    let trailers = body.trailers().await.map_err(broken)?.ok_or(ErrorKind::BAD_ANSWER)?;
    match grpc_status(&trailers) {
        Some(Code::Ok) => {}
        Some(code) => return Err(code.into()),
        None => return Err(ErrorKind::BAD_ANSWER),
    }
    if message.len() < PREFIX_BYTES || message.get_u8() != 0 {
        return Err(ErrorKind::BAD_ANSWER);
    }
    let length = message.get_u32() as usize;
    if message.len() == length { Ok(message) } else { Err(ErrorKind::BAD_ANSWER) }
}

fn grpc_status(headers: &HeaderMap) -> Option<Code> {
    headers.get("grpc-status").map(|value| Code::from_bytes(value.as_bytes()))
}

/// A reset or a broken connection.
fn broken(_: h2::Error) -> ErrorKind {
    Code::Unavailable.into()
}

async fn dial(
    authority: &Authority,
    tls: Option<&DialTls>,
    limit: Duration,
) -> std::io::Result<SendRequest<Bytes>> {
    let connector = Connector::system(authority.as_str()).with_tls(tls.cloned());
    let connect = async {
        let stream = connector.open().await.map_err(std::io::Error::other)?;
        let (sender, connection) = Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .enable_push(false)
            .handshake(stream)
            .await
            .map_err(std::io::Error::other)?;
        // Ends when all senders are gone or the connection breaks. The senders notice that
        // themselves.
        tokio::spawn(async move {
            let _ = connection.await;
        });
        Ok(sender)
    };
    timeout(limit, connect).await.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
}
