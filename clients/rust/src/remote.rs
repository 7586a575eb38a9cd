//! One endpoint (`Remote`): its connections and its health.
//!
//! An endpoint is *down* after a failed connection or a timeout, and *unready* if its node says so.
//! `health` rechecks such an endpoint, on the schedule that this file keeps.
//!
//! Each new connection is verified with a Members request, so a wrong address is found before any
//! write goes there. Concurrent calls that need the same connection share one attempt and its
//! failure. A broken connection is replaced, never repaired during a call.
//!
//! One address may lead to nodes of several shards. A client for one shard therefore also asks the
//! node of each new connection for its shard.

use std::{
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, TryFutureExt, future::BoxFuture};
use hyper::{
    Request, Response,
    body::Frame,
    header::{AUTHORIZATION, HeaderValue},
};
use prost::Message as _;
use tokio::{
    sync::OnceCell,
    time::{Instant, timeout},
};
use tonic::{Code, Status, body::Body, transport};
use tower_service::Service;

use super::{
    Applied, ClientError, Endpoint, Options, Refusal,
    error::{Failure, chain, classify},
    health::CHECK_INTERVAL,
    link::{Link, Observed},
};
use crate::terms::LARGE_VALUES_HEADER;
use crate::{
    credentials::ClientKeys,
    net::{Connector, DialTls, SystemResolver, UnaryCall},
    proto::{
        Unary,
        v1::{MembersRequest, MembersResponse, StatusRequest},
    },
};

/// HTTP/2 window that fits the largest answers without stalling.
const WINDOW_BYTES: u32 = 4 << 20;
/// The largest window of HTTP/2, so that an unread scan or watch delays no other call. h2 also
/// closes the connection once its unread small frames, at 256 bytes each, take half of this.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// The largest accepted answer: four previous values of the largest size, with room to spare.
pub(super) const MAX_ANSWER_BYTES: usize = 272 << 20;

/// How often to probe a silent connection that has open calls, and how long to wait for the reply.
/// Detects a peer that vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// The first pause between two checks of an endpoint that is down. It doubles with each check.
const FIRST_RECHECK: Duration = Duration::from_millis(100);
/// The first pause for an address that was learned from the members and has never responded. It may
/// be unreachable from here.
const FIRST_RECHECK_UNREACHED: Duration = Duration::from_secs(5);
/// The longest pause for a configured endpoint.
const MAX_RECHECK: Duration = Duration::from_secs(1);
/// The longest pause for a learned address, whose member may be gone.
const MAX_RECHECK_LEARNED: Duration = Duration::from_secs(300);

/// The least number of connections to each endpoint for calls that wait.
const WAITING_CONNECTIONS: usize = 4;

/// Which connections of an endpoint a call uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// The connections for ordinary calls, as many as [`Options::connections`].
    Calls,
    /// The connections for calls that wait for other clients. A node serves a limited number of
    /// calls on each connection. If all of them waited, the call that they wait for could not be
    /// sent.
    Waiting,
}

/// Locks a mutex even if a holder panicked. The content is always replaced as a whole, so it is
/// consistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A tonic channel that adds the client's token to each request.
#[derive(Debug, Clone)]
pub(super) struct Channel {
    transport: transport::Channel,
    authorization: Option<HeaderValue>,
    pub(super) link: Arc<Link>,
}

impl Service<Request<Body>> for Channel {
    type Response = Response<ResponseBody>;
    type Error = transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, transport::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.transport.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        request.headers_mut().insert(LARGE_VALUES_HEADER, HeaderValue::from_static("1"));
        let _transport = self.transport.clone();
        let response = self.transport.call(request);
        response.map_ok(|response| response.map(|body| ResponseBody { body, _transport })).boxed()
    }
}

/// A response that keeps its transport. Once the transport is dropped, hyper takes a connection
/// with one stream for idle and sends no pings, so a watch would wait for a paused node forever.
pub(super) struct ResponseBody {
    body: Body,
    _transport: transport::Channel,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// An endpoint with its connections.
#[derive(Debug)]
pub(super) struct Remote {
    pub(super) endpoint: Endpoint,
    /// Given by the caller, not learned from the members.
    pub(super) configured: bool,
    /// One cell for each connection, filled on first use. To replace a connection, an empty cell is
    /// swapped in. The cells of [`Lane::Calls`] come first.
    connections: Vec<Mutex<Arc<OnceCell<Channel>>>>,
    /// The number of cells of [`Lane::Calls`].
    call_connections: usize,
    /// The round-robin counter of each lane.
    next: [AtomicUsize; 2],
    state: Mutex<State>,
    /// The address at which another node last saw this one, used when its host name does not
    /// resolve.
    last_ip: Arc<Mutex<Option<IpAddr>>>,
}

/// The health of an endpoint.
#[derive(Debug, Default)]
struct State {
    /// The Raft id of the node that last responded here; `None` if none ever has.
    node_id: Option<u64>,
    is_down: bool,
    is_unready: bool,
    /// When the next check is due, while the endpoint is down or unready.
    recheck_at: Option<Instant>,
    /// The checks since it went down.
    rechecks: u32,
    /// The last failure to connect.
    last_failure: Option<(Instant, ConnectFailure)>,
}

impl State {
    /// Marks the endpoint as up. If its node is not ready, schedules a recheck.
    fn responded(&mut self, is_ready: bool) {
        (self.is_down, self.is_unready, self.rechecks) = (false, !is_ready, 0);
        self.recheck_at = (!is_ready).then(|| {
            let next = Instant::now() + CHECK_INTERVAL;
            self.recheck_at.map_or(next, |at| at.min(next))
        });
    }
}

/// Why no connection could be made.
#[derive(Debug, Clone)]
pub(super) enum ConnectFailure {
    /// No Larder node answers there now.
    Unreachable(String),
    /// A node answers, but refuses this client.
    Refused(Box<Refusal>),
    /// This endpoint must not be used.
    Wrong(ClientError),
}

/// A connection to send one request on.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    pub(super) remote: Arc<Remote>,
    pub(super) channel: Channel,
    index: usize,
    /// The cell that held `channel`. The connection is current while `remote` has this cell at
    /// `index`.
    cell: Arc<OnceCell<Channel>>,
}

impl Remote {
    pub(super) fn new(endpoint: Endpoint, configured: bool, connections: usize) -> Self {
        let total = connections + connections.max(WAITING_CONNECTIONS);
        Self {
            endpoint,
            configured,
            connections: (0..total).map(|_| Mutex::default()).collect(),
            call_connections: connections,
            next: Default::default(),
            state: Mutex::default(),
            last_ip: Arc::default(),
        }
    }

    /// The index of the connection whose turn it is.
    pub(super) fn next_index(&self, lane: Lane) -> usize {
        let turn = self.next[lane as usize].fetch_add(1, Ordering::Relaxed);
        let calls = self.call_connections;
        match lane {
            Lane::Calls => turn % calls,
            Lane::Waiting => calls + turn % (self.connections.len() - calls),
        }
    }

    /// Returns the connection with this index, and the node's member list if the connection is new.
    /// `check` may reject that list. With a `shard`, the node must belong to that shard.
    ///
    /// # Errors
    /// Why no connection could be made. The endpoint then counts as down.
    pub(super) async fn connect(
        self: &Arc<Self>,
        index: usize,
        options: &Options,
        shard: Option<u32>,
        check: impl Fn(&MembersResponse) -> Result<(), ClientError>,
    ) -> Result<(Connection, Option<MembersResponse>), ConnectFailure> {
        let cell = Arc::clone(&lock(&self.connections[index]));
        let begun = Instant::now();
        let mut hello = None;
        let made = cell
            .get_or_try_init(|| async {
                if let Some(failure) = self.failure_since(begun) {
                    return Err(failure);
                }
                let (channel, members) =
                    dial(&self.endpoint, &self.last_ip, options, shard.is_some())
                        .await
                        .map_err(|failure| self.record_failure(failure))?;
                check(&members)
                    .map_err(|error| self.record_failure(ConnectFailure::Wrong(error)))?;
                if let Some(shard) = shard {
                    let checked = check_shard(&self.endpoint, channel.clone(), options, shard);
                    checked.await.map_err(|failure| self.record_failure(failure))?;
                }
                hello = Some(members);
                Ok(channel)
            })
            .await;
        let channel = made?.clone();
        Ok((Connection { remote: Arc::clone(self), channel, index, cell }, hello))
    }

    /// Returns an existing connection.
    pub(super) fn existing(self: &Arc<Self>) -> Option<Connection> {
        (0..self.connections.len()).find_map(|index| self.existing_at(index))
    }

    pub(super) fn existing_at(self: &Arc<Self>, index: usize) -> Option<Connection> {
        let cell = Arc::clone(&lock(&self.connections[index]));
        let channel = cell.get()?.clone();
        Some(Connection { remote: Arc::clone(self), channel, index, cell })
    }

    /// Lets the next calls make new connections. Calls in progress keep theirs.
    pub(super) fn replace_connections(&self) {
        for connection in &self.connections {
            *lock(connection) = Arc::default();
        }
    }

    /// The last failure to connect, if it came after `begun`. Calls that have waited for that
    /// attempt share its failure, and do not dial again.
    fn failure_since(&self, begun: Instant) -> Option<ConnectFailure> {
        let state = lock(&self.state);
        state
            .last_failure
            .as_ref()
            .filter(|(when, _)| *when >= begun)
            .map(|(_, failure)| failure.clone())
    }

    /// Marks the endpoint as down, and stores the failure for the calls that wait.
    fn record_failure(&self, failure: ConnectFailure) -> ConnectFailure {
        self.mark_down();
        lock(&self.state).last_failure = Some((Instant::now(), failure.clone()));
        failure
    }

    /// Moves the endpoint to the end of the order, until it responds to a check or a call.
    pub(super) fn mark_down(&self) {
        let mut state = lock(&self.state);
        let is_unreached = !self.configured && state.node_id.is_none();
        let wait = if is_unreached { FIRST_RECHECK_UNREACHED } else { Duration::ZERO };
        state.is_down = true;
        state.recheck_at.get_or_insert(Instant::now() + wait);
    }

    /// Notes the response to a call. An unready node serves local reads, so it stays unready.
    pub(super) fn mark_up(&self) {
        let mut state = lock(&self.state);
        let is_ready = !state.is_unready;
        state.responded(is_ready);
    }

    /// Notes the response to a check.
    pub(super) fn mark_checked(&self, is_ready: bool) {
        lock(&self.state).responded(is_ready);
    }

    /// Whether a check of this down or unready endpoint is due. If so, schedules the next one.
    pub(super) fn begin_recheck(&self) -> bool {
        let mut state = lock(&self.state);
        if state.recheck_at.is_none_or(|at| Instant::now() < at) {
            return false;
        }
        let (first, most) = match (self.configured, state.node_id) {
            (true, _) => (FIRST_RECHECK, MAX_RECHECK),
            (false, Some(_)) => (FIRST_RECHECK, MAX_RECHECK_LEARNED),
            (false, None) => (FIRST_RECHECK_UNREACHED, MAX_RECHECK_LEARNED),
        };
        state.rechecks = state.rechecks.saturating_add(1);
        let wait = first.saturating_mul(1 << state.rechecks.min(12)).min(most);
        state.recheck_at = Some(Instant::now() + wait);
        true
    }

    pub(super) fn is_down(&self) -> bool {
        lock(&self.state).is_down
    }

    pub(super) fn is_unready(&self) -> bool {
        lock(&self.state).is_unready
    }

    pub(super) fn node_id(&self) -> Option<u64> {
        lock(&self.state).node_id
    }

    pub(super) fn set_last_ip(&self, ip: IpAddr) {
        *lock(&self.last_ip) = Some(ip);
    }

    pub(super) fn set_node_id(&self, id: u64) {
        lock(&self.state).node_id = Some(id);
    }
}

impl Connection {
    pub(super) fn link(&self) -> &Link {
        &self.channel.link
    }

    /// Whether new calls still use this connection.
    pub(super) fn is_current(&self) -> bool {
        Arc::ptr_eq(&lock(&self.remote.connections[self.index]), &self.cell)
    }

    /// Drops a broken connection. The next call makes a new one.
    pub(super) fn discard(&self) {
        self.remote.mark_down();
        self.replace();
    }

    /// Whether the node refused a token that was replaced on disk since the connection was made.
    /// The next connection sends the new token.
    pub(super) fn shows_old_token(&self, refusal: &Refusal, options: &Options) -> bool {
        refusal.code == Code::Unauthenticated
            && refusal.applied == Applied::No
            && authorization(options.keys.as_ref())
                .is_ok_and(|present| present != self.channel.authorization)
    }

    /// Lets the next call make a new connection.
    pub(super) fn replace(&self) {
        let mut current = lock(&self.remote.connections[self.index]);
        // Another call may already have replaced it.
        if Arc::ptr_eq(&current, &self.cell) {
            *current = Arc::default();
        }
    }
}

/// Fails unless the node at the other end belongs to this shard.
async fn check_shard(
    endpoint: &Endpoint,
    channel: Channel,
    options: &Options,
    shard: u32,
) -> Result<(), ConnectFailure> {
    let why = match timeout(options.connect_timeout, ask(channel, &StatusRequest {})).await {
        Ok(Ok(status)) if status.shard == shard => return Ok(()),
        Ok(Ok(status)) => format!("a node of shard {} answers, not of shard {shard}", status.shard),
        Ok(Err(_)) | Err(_) => "connected, but the node does not name its shard".to_owned(),
    };
    Err(ConnectFailure::Unreachable(format!("{endpoint}: {why}")))
}

/// A connector for a single connection. The transport would otherwise connect again by itself, and
/// might reach another node without any check.
fn connector_for_once(endpoint: &Endpoint) -> Connector {
    let (address, is_used) = (endpoint.to_string(), AtomicBool::new(false));
    Connector::new(Arc::new(SystemResolver::default()), move || {
        match is_used.swap(true, Ordering::Relaxed) {
            false => Ok(address.clone()),
            true => Err("the connection has ended".to_owned()),
        }
    })
}

/// Connects and asks for the members. With `once`, the channel ends with its first connection.
async fn dial(
    endpoint: &Endpoint,
    last_ip: &Arc<Mutex<Option<IpAddr>>>,
    options: &Options,
    once: bool,
) -> Result<(Channel, MembersResponse), ConnectFailure> {
    let unreachable = |why: String| ConnectFailure::Unreachable(format!("{endpoint}: {why}"));
    let (tls, authorization) = credentials(options.keys.as_ref()).map_err(ConnectFailure::Wrong)?;
    if options.keys.as_ref().is_some_and(ClientKeys::stay_here) && !endpoint.is_local() {
        let why =
            "a token without TLS is only for nodes on this host; give a credentials directory";
        return Err(unreachable(why.into()));
    }
    let transport = transport::Endpoint::from_shared(endpoint.url())
        .map_err(|error| unreachable(error.to_string()))?
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    let late = |what: &str| unreachable(format!("{what} within {:?}", options.connect_timeout));
    let last_ip = Arc::clone(last_ip);
    let connector =
        if once { connector_for_once(endpoint) } else { Connector::system(&endpoint.to_string()) };
    let connector = connector.or_where_seen(move || *lock(&last_ip)).with_tls(tls);
    let link = Arc::new(Link::new());
    let connector = Observed(connector, Arc::clone(&link));
    let transport = timeout(options.connect_timeout, transport.connect_with_connector(connector))
        .await
        .map_err(|_| late("no connection could be made"))?
        .map_err(|error| unreachable(chain("", &error)))?;
    let channel = Channel { transport, authorization, link };
    let hello = timeout(options.connect_timeout, ask(channel.clone(), &MembersRequest {}))
        .await
        .map_err(|_| late("connected, but got no response"))?;
    match hello {
        Ok(members) => Ok((channel, members)),
        Err(Failure::Answered(refusal)) if refusal.code == Code::Unimplemented => Err(
            ConnectFailure::Wrong(ClientError::Invalid(format!("{endpoint}: {}", refusal.message))),
        ),
        Err(Failure::Answered(refusal))
            if matches!(refusal.code, Code::Unauthenticated | Code::PermissionDenied) =>
        {
            let message = format!("{endpoint}: {}", refusal.message);
            Err(ConnectFailure::Refused(Box::new(Refusal { message, ..refusal })))
        }
        Err(Failure::Answered(refusal)) => Err(unreachable(refusal.message)),
        Err(Failure::TimedOut) => Err(late("connected, but got no response")),
        // It does not matter whether the request was sent: a server without HTTP/2 may close before
        // or after.
        Err(Failure::NotSent(why) | Failure::Broken(why)) => Err(unreachable(format!(
            "connected, but no Larder node responds ({why}); check that this is the client port of \
             a node, and that the client has credentials if the nodes have them"
        ))),
    }
}

/// The TLS settings and the Authorization header for a new connection. The files are read for each
/// connection.
pub fn credentials(
    keys: Option<&ClientKeys>,
) -> Result<(Option<DialTls>, Option<HeaderValue>), ClientError> {
    let tls = keys.map(ClientKeys::to_node).transpose()?;
    Ok((tls, authorization(keys)?))
}

/// The Authorization header with the client's token.
fn authorization(keys: Option<&ClientKeys>) -> Result<Option<HeaderValue>, ClientError> {
    let Some(keys) = keys else { return Ok(None) };
    let Some(token) = keys.token()? else { return Ok(None) };
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| {
        ClientError::Invalid(
            "the token is not valid in an HTTP header; create new credentials".into(),
        )
    })?;
    header.set_sensitive(true);
    Ok(Some(header))
}

/// Sends one request of the client's own, without retries.
#[expect(clippy::result_large_err, reason = "only probes call it")]
pub(super) async fn ask<Q: Unary>(channel: Channel, request: &Q) -> Result<Q::Answer, Failure> {
    let call = UnaryCall::new(request, MAX_ANSWER_BYTES);
    let answer = call.send(channel, None).await.map_err(|status| classify(&status))?;
    Q::Answer::decode(answer)
        .map_err(|error| Failure::Broken(format!("the response cannot be read: {error}")))
}
