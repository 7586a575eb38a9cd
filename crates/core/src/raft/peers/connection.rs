//! A connection to another node, with a standing stream for its frequent calls.
//!
//! # Purpose
//! A gRPC call opens an HTTP/2 stream. That takes a packet for the headers, and several times the
//! CPU time of a small message. So requests for a read index, probes and small forwarded writes
//! share one stream of their connection instead, `Calls`. The other node answers them with the same
//! methods, in any order.
//!
//! # Invariants
//! - A call takes the stream only once the other node has accepted that. Until then it is a call
//!   of its own. So no call is ever sent twice.
//! - The end of the stream fails its calls like a broken connection: they may have arrived.
//! - A call that its sender gives up frees its slot on the stream. Its writes go on (`fences`).
//! - A large message, or one whose response may be large, is a call of its own. It would delay the
//!   other calls, and the stream would keep its buffer.
//!
//! # Not here
//! Deadlines and the meaning of errors (`client`), and the receiving half (`node::peer_port`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

use super::{MAX_MESSAGE_BYTES, call};
use crate::{
    proto::{
        Unary,
        raft::{self as pb, call::Request, call_result::Response, peer_client::PeerClient},
    },
    threshold,
};

/// The most unanswered calls on a stream. Further ones are calls of their own.
pub(super) const MAX_CALLS: usize = 256;
/// The header by which a node says that its stream takes writes. Release 0.7 looks for it.
pub(crate) const TAKES_WRITES: &str = "larder-takes-writes";
threshold! {
    /// The most bytes of a write on the stream.
    const MAX_REQUEST_BYTES = 64 * 1024, at least 64;
    /// The most bytes that its response may be expected to have.
    const MAX_ANSWER_BYTES = 1024 * 1024, at least 64;
}
/// The pause between the end of a stream and the next one.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// A request that may take the stream.
pub(super) trait Streamed: Unary<Answer: 'static> + Sized + 'static {
    const WRITES: bool;

    fn into_request(self) -> Request;

    /// `None` for the response to another kind of request.
    fn answer(response: Response) -> Option<Self::Answer>;
}

macro_rules! streamed {
    ($($request:ident = $kind:ident, writes: $writes:literal;)+) => {$(
        impl Streamed for pb::$request {
            const WRITES: bool = $writes;

            fn into_request(self) -> Request {
                Request::$kind(self)
            }

            fn answer(response: Response) -> Option<Self::Answer> {
                if let Response::$kind(answer) = response { Some(answer) } else { None }
            }
        }
    )+};
}

streamed! {
    ReadIndexRequest = ReadIndex, writes: false;
    TermRequest = Term, writes: false;
    ForwardRequest = Forward, writes: true;
    RunRequest = Run, writes: true;
}

/// One class of traffic to one node. Its stream ends after it, with the last response.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    stream: Mutex<CallStream>,
}

#[derive(Debug)]
enum CallStream {
    /// There is none, and the next one is not due before this time.
    Paused(Instant),
    Begun {
        calls: mpsc::Sender<pb::Call>,
        next_id: u64,
        phase: Arc<Mutex<Phase>>,
    },
}

/// What the task that reads the responses has seen.
#[derive(Debug)]
enum Phase {
    Opening,
    Open { waiting: BTreeMap<u64, Reply> },
    Ended,
}

type Reply = oneshot::Sender<Result<Response, Status>>;

/// A call on the stream. Dropping it cancels a write that has no response yet.
struct Pending {
    id: u64,
    response: oneshot::Receiver<Result<Response, Status>>,
    /// Weak, because a call that waits must not keep the stream of a dropped connection open.
    cancel_on: Option<mpsc::WeakSender<pb::Call>>,
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(calls) = self.cancel_on.take().and_then(|calls| calls.upgrade()) {
            // The queue has room for a cancellation of each call.
            drop(calls.try_send(pb::Call { id: self.id, request: Some(Request::Cancel(true)) }));
        }
    }
}

impl Connection {
    pub(super) fn new(channel: Channel) -> Self {
        Self { channel, stream: Mutex::new(CallStream::Paused(Instant::now())) }
    }

    /// Sends a request, on the stream if possible, and waits for the response, which has about
    /// `answer_bytes` at most.
    pub(super) async fn call<Q: Streamed>(
        self: Arc<Self>,
        request: Q,
        answer_bytes: usize,
    ) -> Result<Q::Answer, Status> {
        let is_large = Q::WRITES
            && (MAX_ANSWER_BYTES.reached_if(answer_bytes > MAX_ANSWER_BYTES.get())
                || MAX_REQUEST_BYTES.reached_if(request.encoded_len() > MAX_REQUEST_BYTES.get()));
        if is_large {
            return Box::pin(call_with_one_copy(self.channel.clone(), request)).await;
        }
        let mut pending = match self.send_on_stream(request) {
            Ok(pending) => pending,
            Err(request) => return Box::pin(call(self.channel.clone(), &request)).await,
        };
        drop(self);
        let response = (&mut pending.response).await;
        pending.cancel_on = None;
        let response = response.map_err(|_| Status::unknown("this node is stopping"))??;
        Q::answer(response).ok_or_else(|| Status::internal("the response is of another kind"))
    }

    /// Returns the request if no stream takes it. Opens a stream for later ones, if that is due.
    fn send_on_stream<Q: Streamed>(&self, request: Q) -> Result<Pending, Q> {
        let mut stream = self.stream.lock();
        match &mut *stream {
            CallStream::Paused(until) if *until <= Instant::now() => *stream = self.open(),
            CallStream::Paused(_) => {}
            CallStream::Begun { calls, next_id, phase } => {
                match &mut *phase.lock() {
                    Phase::Opening => return Err(request),
                    Phase::Open { waiting } => {
                        let slot = calls.try_reserve().ok().filter(|_| waiting.len() < MAX_CALLS);
                        let Some(slot) = slot else { return Err(request) };
                        let (reply, response) = oneshot::channel();
                        *next_id += 1;
                        waiting.insert(*next_id, reply);
                        slot.send(pb::Call { id: *next_id, request: Some(request.into_request()) });
                        let cancel_on = Q::WRITES.then(|| calls.downgrade());
                        return Ok(Pending { id: *next_id, response, cancel_on });
                    }
                    Phase::Ended => {}
                }
                *stream = CallStream::Paused(Instant::now() + REOPEN_PAUSE);
            }
        }
        Err(request)
    }

    fn open(&self) -> CallStream {
        let (calls, requests) = mpsc::channel(2 * MAX_CALLS);
        let phase = Arc::new(Mutex::new(Phase::Opening));
        let (channel, shared) = (self.channel.clone(), phase.clone());
        tokio::spawn(async move {
            let ended = receive(channel, requests, &shared).await.err();
            let why = ended.as_ref().map_or("the node has ended the stream", Status::message);
            let last = std::mem::replace(&mut *shared.lock(), Phase::Ended);
            if let Phase::Open { waiting } = last {
                waiting.into_values().for_each(|reply| drop(reply.send(Err(Status::unknown(why)))));
            }
        });
        CallStream::Begun { calls, next_id: 0, phase }
    }
}

/// As [`call`], but encodes the request straight into the send buffer. A write's
/// [`Cost`](crate::state::Cost) has the memory for its encoded command, and for one copy of that.
async fn call_with_one_copy<Q: Streamed>(
    channel: Channel,
    request: Q,
) -> Result<Q::Answer, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let not_ready = |error| Status::unknown(format!("the connection is not ready: {error}"));
    grpc.ready().await.map_err(not_ready)?;
    let (request, path) = (tonic::Request::new(request), PathAndQuery::from_static(Q::PATH));
    Ok(grpc.unary(request, path, ProstCodec::default()).await?.into_inner())
}

/// Opens a stream, and hands each response to its caller.
async fn receive(
    channel: Channel,
    requests: mpsc::Receiver<pb::Call>,
    phase: &Mutex<Phase>,
) -> Result<(), Status> {
    let mut client = PeerClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut results = client.calls(ReceiverStream::new(requests)).await?.into_inner();
    *phase.lock() = Phase::Open { waiting: BTreeMap::new() };
    while let Some(result) = results.message().await? {
        let response = match result.response {
            Some(Response::Failure(pb::Failure { code, message, details })) => {
                Err(Status::with_details(code.into(), message, details))
            }
            response => response.ok_or_else(|| Status::internal("the response is empty")),
        };
        if let Phase::Open { waiting } = &mut *phase.lock() {
            // The caller may have given up.
            drop(waiting.remove(&result.id).map(|reply| reply.send(response)));
        }
    }
    Ok(())
}

#[cfg(test)]
impl Connection {
    /// How many calls have taken the present stream.
    pub(super) fn streamed_calls(&self) -> u64 {
        match *self.stream.lock() {
            CallStream::Begun { next_id, .. } => next_id,
            CallStream::Paused(_) => 0,
        }
    }
}
