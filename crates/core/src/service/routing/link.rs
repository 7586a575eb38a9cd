//! A *link*: the calls to one node of another shard, which share one stream to its client port.
//!
//! The stream opens at the first call, and again after it breaks. Replies come in any order, and
//! are matched by the call's id. A link never retries: `Failed` tells its caller whether that is
//! safe.
//!
//! A write that must not run twice is *numbered* for the term that the node has named last, so that
//! `lost_replies` can ask for its outcome.

use std::{
    collections::HashMap,
    error::Error as _,
    future::poll_fn,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};
use tonic::{
    codegen::Service,
    transport::{Channel, Endpoint},
};

use super::{
    Router,
    contacts::acknowledges_write,
    fencing::not_admitted,
    frames::{Inbox, Outbox},
    inbound::{ID_BYTES, MAX_CALL_BYTES},
    nearest::RoundTrips,
    wire,
};
use crate::{
    admission::{MEDIUM_BYTES, pool::Permit},
    error::Error,
    net::Connector,
    proto::link::{AskOutcome, Call, LogEnd, Reply, WriteNumber},
    state::highest_level,
};

/// The path of the stream.
pub const LINK_PATH: &str = "/larder.link.v1/Link";
/// The request header with the highest feature level of the caller.
pub(crate) const LEVEL_HEADER: &str = "larder-level";
/// The response header with the node's cluster id, which may be empty.
pub(crate) const CLUSTER_HEADER: &str = "larder-cluster";
/// The response header with the node's first [`LogEnd`].
pub(crate) const LOG_END_HEADER: &str = "larder-log-end";

/// The silence after which the node gets a ping.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// How long the node may take to reply to a ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the node may take to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after a stream has failed to open, callers get that error without a new attempt.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// The HTTP/2 receive window of a stream.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// The receive window of the connection. It is never the limit, so a scan that nobody reads delays
/// no other stream.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;
/// The receive window of a stream on the narrow connection.
const NARROW_WINDOW_BYTES: u32 = 65_535;
/// New calls are refused while the unsent ones exceed this size.
const MAX_WAITING_BYTES: usize = 64 * 1024 * 1024;
/// The node's timeout is shorter than the caller's by up to this time, so that its error arrives.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

/// Whether a call may be sent again after its answer was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// It only reads, or has no effect the second time.
    Safe,
    /// It would take effect twice.
    Never,
}

/// Why a call has no result.
pub(super) enum Failed {
    /// The node has not received the call.
    NotSent(String),
    /// The node may have received the call, but no reply came.
    Lost(String),
    /// The node belongs to another shard, cluster or installation.
    Misdirected(String),
    /// A numbered write may have been applied. The members of the shard can be asked.
    Undecided(Error, Box<AskOutcome>),
    /// A numbered write was not applied, and its term is over. The node would take the next one.
    Outdated(Error),
    /// Any other error, from the node or from a check on this side.
    Refused(Error),
}

/// The error of a write whose reply is lost.
pub(super) fn lost_write(shard: u32, why: &str) -> Error {
    Error::OutcomeUnknown(format!("it was forwarded to shard {shard}, and {why}"))
}

/// The connections to one node of another shard.
pub(super) struct Link {
    /// Its client address.
    pub(super) address: String,
    pub(super) channel: Channel,
    /// A second connection, whose streams buffer little.
    narrow: Channel,
    /// The IP address at which its shard saw it last. DNS may still have an earlier one.
    pub(super) seen: Arc<Mutex<Option<IpAddr>>>,
    open: Mutex<Option<Arc<OpenLink>>>,
    /// Locked while a stream is being opened. Holds the time and the cause of the last failed
    /// attempt.
    opening: tokio::sync::Mutex<Option<(Instant, String)>>,
    /// When the node last failed or gave an unusable answer.
    pub(super) failed_at: Mutex<Option<Instant>>,
    pub(super) made_at: Instant,
    pub(super) round_trips: Mutex<RoundTrips>,
}

/// A stream, with the calls that wait for their replies.
#[derive(Default)]
struct OpenLink {
    outbox: Arc<Outbox>,
    calls: Mutex<Calls>,
    /// The cluster of the node, if it has said so.
    cluster: OnceLock<[u8; 16]>,
}

#[derive(Default)]
struct Calls {
    waiting: HashMap<u64, oneshot::Sender<Reply>>,
    last_id: u64,
    /// Whether new calls need another stream.
    is_over: bool,
    /// The highest term and applied index that the node has reported.
    log_end: Option<LogEnd>,
}

/// A guard that removes the call with this id from the waiting ones, also if its caller gives up.
struct CallGuard<'a>(&'a OpenLink, u64);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.calls.lock().waiting.remove(&self.1);
    }
}

impl OpenLink {
    fn end(&self) {
        self.calls.lock().is_over = true;
        self.outbox.close();
    }

    /// Hands out the replies until the stream ends.
    async fn receive(self: Arc<Self>, mut inbox: Inbox) {
        while let Some(reply) = inbox.reply().await {
            // The id 0 announces that the node stops. Replies to earlier calls may still follow.
            if reply.id == 0 {
                self.end();
            }
            let caller = {
                let mut calls = self.calls.lock();
                let order = |end: &LogEnd| (end.term, end.applied);
                calls.log_end = calls.log_end.into_iter().chain(reply.log_end).max_by_key(order);
                calls.waiting.remove(&reply.id)
            };
            if let Some(caller) = caller {
                // The caller may have given up just now.
                drop(caller.send(reply));
            }
        }
        self.end();
        self.calls.lock().waiting.clear();
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.open.lock().take().inspect(|open| open.end());
    }
}

impl Link {
    /// `None` if the address is not `host:port`.
    pub(super) fn new(address: &str, to: Connector) -> Option<Self> {
        let seen = Arc::<Mutex<Option<IpAddr>>>::default();
        let where_seen = Arc::clone(&seen);
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let to = to.or_where_seen(move || *where_seen.lock());
        let [channel, narrow] = [STREAM_WINDOW_BYTES, NARROW_WINDOW_BYTES].map(|bytes| {
            endpoint
                .clone()
                .initial_stream_window_size(bytes)
                .connect_with_connector_lazy(to.clone())
        });
        let (open, opening, failed_at, round_trips) = Default::default();
        let (address, made_at) = (address.to_owned(), Instant::now());
        Some(Self {
            address,
            channel,
            narrow,
            seen,
            open,
            opening,
            failed_at,
            made_at,
            round_trips,
        })
    }

    /// A connection for the streams of the client API.
    pub(super) fn stream_channel(&self, is_narrow: bool) -> Channel {
        if is_narrow { self.narrow.clone() } else { self.channel.clone() }
    }

    /// Lets callers prefer other nodes for a while.
    pub(super) fn fail(&self) {
        *self.failed_at.lock() = Some(Instant::now());
    }

    /// Sends a call, and returns its answer. The call is only sent if `from`, this node's router,
    /// accepts the remote node's cluster. The call's number gets that node's term, or is dropped if
    /// the node has named none.
    pub(super) fn call(
        &self,
        from: &Router,
        call: Call,
        deadline: Instant,
    ) -> impl Future<Output = Result<Bytes, Failed>> {
        self.call_until(from, call, deadline, deadline)
    }

    /// The same, but a call that was sent waits for its reply until `end`.
    pub(super) async fn call_until(
        &self,
        from: &Router,
        mut call: Call,
        deadline: Instant,
        end: Instant,
    ) -> Result<Bytes, Failed> {
        let late = || format!("{} is unreachable", self.address);
        let open = match self.present() {
            Some(open) => open,
            None => {
                let opened = timeout_at(deadline, Box::pin(self.reopen())).await;
                opened.unwrap_or_else(|_| Err(late())).map_err(Failed::NotSent)?
            }
        };
        if let Some((&cluster, request)) = open.cluster.get().zip(call.request.as_ref())
            && !from.may_call(call.shard, cluster, request)
        {
            return Err(Failed::Misdirected(not_admitted(call.shard, cluster)));
        }
        // The outbox gets a copy of the call.
        let (bytes, mut permit) = (call.encoded_len(), Permit::default());
        if bytes > MEDIUM_BYTES {
            let taken = Box::pin(timeout_at(deadline, Permit::take(bytes))).await;
            permit = taken.map_err(|_| Failed::Refused(Error::no_memory(bytes)))?;
        }
        if open.outbox.bytes() > MAX_WAITING_BYTES {
            let why = "too many requests are waiting for another shard; send fewer at a time";
            return Err(Failed::Refused(Error::ResourceExhausted(why.into())));
        }
        let left = deadline.saturating_duration_since(Instant::now());
        call.timeout_ms = (left - (left / 10).min(ANSWER_MARGIN)).as_millis() as u64;
        // The number, the log index from which to look for the write, and the cluster that gets it.
        let numbered = call.number.take().and_then(|number| {
            let (end, cluster) = (open.calls.lock().log_end?, *open.cluster.get()?);
            Some((WriteNumber { term: end.term, ..number }, end.applied, cluster))
        });
        call.number = numbered.map(|(number, ..)| number);
        // The node would end the stream, with the calls of all other clients.
        if call.encoded_len() + ID_BYTES > MAX_CALL_BYTES {
            let why = "the request is too large to forward to another shard; split it";
            return Err(Failed::Refused(Error::Invalid(why.into())));
        }
        let sent_at = Instant::now();
        let (caller, reply) = oneshot::channel();
        {
            // Under this lock, so that the stream does not end before the call is in it.
            let mut calls = open.calls.lock();
            if calls.is_over {
                return Err(Failed::NotSent(format!("{} stops", self.address)));
            }
            calls.last_id += 1;
            call.id = calls.last_id;
            calls.waiting.insert(call.id, caller);
            open.outbox.push(&call, None);
        }
        let _awaited = CallGuard(&open, call.id);
        let (shard, acknowledges) = (call.shard, acknowledges_write(call.request.as_ref()));
        drop((call, permit));
        let answer = match timeout_at(end, reply).await {
            Ok(Ok(Reply { failure: Some(failure), .. })) if failure.misdirected => {
                Err(Failed::Misdirected(failure.text))
            }
            Ok(Ok(reply)) => wire::result_of(reply).map_err(Failed::Refused),
            Ok(Err(_)) => Err(Failed::Lost(format!("the connection to {} broke", self.address))),
            Err(_) => Err(Failed::Lost(late())),
        };
        // For a numbered write, tell the caller whether to ask for the outcome, or to retry.
        let answer = answer.map_err(|failed| {
            let Some((number, from_index, cluster)) = numbered else { return failed };
            let is_outdated = open.calls.lock().log_end.is_some_and(|end| end.term > number.term);
            let unknown = match failed {
                Failed::Lost(why) => lost_write(shard, &why),
                Failed::Refused(unknown @ Error::OutcomeUnknown(_)) => unknown,
                Failed::Refused(error @ Error::Unavailable(_)) if is_outdated => {
                    return Failed::Outdated(error);
                }
                failed => return failed,
            };
            let (write, cluster) = (Some(number), Bytes::copy_from_slice(&cluster));
            Failed::Undecided(unknown, Box::new(AskOutcome { write, from_index, cluster }))
        })?;
        // An acknowledged write is a contact, which a recovered cluster must not miss.
        if let Some(&cluster) = open.cluster.get().filter(|_| acknowledges(&answer)) {
            from.note_write(shard, cluster, sent_at, end).await.map_err(Failed::Refused)?;
        }
        Ok(answer)
    }

    /// The open stream, if it still takes calls.
    fn present(&self) -> Option<Arc<OpenLink>> {
        self.open.lock().clone().filter(|open| !open.calls.lock().is_over)
    }

    /// Opens a new stream. Concurrent callers share one attempt.
    async fn reopen(&self) -> Result<Arc<OpenLink>, String> {
        let mut failure = self.opening.lock().await;
        if let Some(open) = self.present() {
            return Ok(open);
        }
        if let Some((_, why)) = failure.as_ref().filter(|(at, _)| at.elapsed() < FAILURE_PAUSE) {
            return Err(why.clone());
        }
        let opened = timeout(OPEN_TIMEOUT, self.open_stream()).await;
        let opened = opened.unwrap_or_else(|_| Err("no response".into()));
        let opened = opened.map_err(|why| format!("{}: {why}", self.address));
        *failure = opened.as_ref().err().map(|why| (Instant::now(), why.clone()));
        *self.open.lock() = opened.as_ref().ok().cloned();
        opened
    }

    async fn open_stream(&self) -> Result<Arc<OpenLink>, String> {
        let cause = |error: tonic::transport::Error| {
            let causes = std::iter::successors(error.source(), |cause| (*cause).source());
            causes.last().map_or_else(|| error.to_string(), ToString::to_string)
        };
        let (open, mut channel) = (Arc::<OpenLink>::default(), self.channel.clone());
        let request = hyper::Request::post(LINK_PATH).header(LEVEL_HEADER, highest_level());
        let request = request.body(Arc::clone(&open.outbox).body());
        let request = request.map_err(|error| error.to_string())?;
        poll_fn(|cx| channel.poll_ready(cx)).await.map_err(cause)?;
        let response = channel.call(request).await.map_err(cause)?;
        if let Some(refusal) = tonic::Status::from_header_map(response.headers()) {
            open.end();
            return Err(refusal.message().to_owned());
        }
        if let Some(header) = response.headers().get(CLUSTER_HEADER) {
            let Ok(id) = u128::from_str_radix(header.to_str().unwrap_or_default(), 16) else {
                open.end();
                return Err("the node has not joined a cluster yet".into());
            };
            open.cluster.get_or_init(|| id.to_be_bytes());
        }
        open.calls.lock().log_end = response.headers().get(LOG_END_HEADER).and_then(|header| {
            let (term, applied) = header.to_str().ok()?.split_once('/')?;
            Some(LogEnd { term: term.parse().ok()?, applied: applied.parse().ok()? })
        });
        let inbox = Inbox::new(response.into_body());
        tokio::spawn(Arc::clone(&open).receive(inbox));
        Ok(open)
    }
}
