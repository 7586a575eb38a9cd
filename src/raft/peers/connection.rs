//! A connection to another node, with a standing stream for the calls that confirm reads.
//!
//! # Purpose
//! A gRPC call opens an HTTP/2 stream. That takes a packet for the headers, and several times the
//! CPU time of a small message. So requests for a read index, and probes, share one stream
//! instead, `Calls`. The other node answers them with the same methods, in any order.
//!
//! # Invariants
//! - A call takes the stream only once the other node has accepted that. Until then, and with
//!   release 0.5, it is a call of its own. So no call is ever sent twice.
//! - The end of the stream fails its calls like a broken connection: they may have arrived.
//! - All messages are small, and change nothing. Forwarded writes stay calls of their own: a large
//!   response would delay the other calls, and a write that its sender gave up would still run.
//!
//! # Not here
//! Deadlines and the meaning of errors (`client`), and the receiving half (`service`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, transport::Channel};

use super::{MAX_MESSAGE_BYTES, call};
use crate::proto::{
    Unary,
    raft::{self as pb, call::Request, call_result::Response, peer_client::PeerClient},
};

/// The most unanswered calls on a stream. Further ones are calls of their own.
pub(super) const MAX_CALLS: usize = 256;
/// The pause between the end of a stream and the next one.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// A request that may take the stream.
pub(super) trait Streamed: Unary + Sized {
    fn into_request(self) -> Request;

    /// `None` for the response to another kind of request.
    fn answer(response: Response) -> Option<Self::Answer>;
}

macro_rules! streamed {
    ($($request:ident = $kind:ident,)+) => {$(
        impl Streamed for pb::$request {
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
    ReadIndexRequest = ReadIndex,
    TermRequest = Term,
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
type Pending = oneshot::Receiver<Result<Response, Status>>;

impl Connection {
    pub(super) fn new(channel: Channel) -> Self {
        Self { channel, stream: Mutex::new(CallStream::Paused(Instant::now())) }
    }

    /// Sends a request, on the stream if possible, and waits for the response.
    pub(super) async fn call<Q: Streamed>(
        self: Arc<Self>,
        request: Q,
    ) -> Result<Q::Answer, Status> {
        let pending = match self.send_on_stream(request) {
            Ok(pending) => pending,
            Err(request) => return Box::pin(call(self.channel.clone(), &request)).await,
        };
        // A call that waits must not keep the stream of a dropped connection open.
        drop(self);
        let response = pending.await.map_err(|_| Status::unknown("this node is stopping"))??;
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
                        let (reply, pending) = oneshot::channel();
                        *next_id += 1;
                        waiting.insert(*next_id, reply);
                        slot.send(pb::Call { id: *next_id, request: Some(request.into_request()) });
                        return Ok(pending);
                    }
                    Phase::Ended => {}
                }
                *stream = CallStream::Paused(Instant::now() + REOPEN_PAUSE);
            }
        }
        Err(request)
    }

    fn open(&self) -> CallStream {
        let (calls, requests) = mpsc::channel(MAX_CALLS);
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
