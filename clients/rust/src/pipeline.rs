//! Pipeline: many operations in flight on one stream, in order.
//!
//! # Guarantees
//! * Operations start in the order in which they are sent. A write is applied after every earlier
//!   write of the pipeline.
//! * At most [`PipelineOptions::in_flight`] operations and 8 MiB are unanswered, or one larger
//!   operation. Sending waits until there is room.
//! * Nothing is sent twice. If the stream breaks, each unanswered operation reports whether it may
//!   have been applied, and [`PipelineBroken`] lists them all. Only writes that the transport had
//!   already taken have an unknown outcome.
//!
//! # How it works
//! [`Pipeline`] numbers each operation and puts it in the outbox, from which the transport reads
//! (`Outbound`). A task receives the answers and resolves each [`Sent`]. One lock guards the outbox
//! and the unanswered operations, so the pipeline knows exactly which ones were sent.
//!
//! Not here: reopening a broken stream. Only the caller knows which operations to retry.

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use futures_util::{FutureExt, Stream};
use prost::Message;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::{Instant, timeout},
};
use tonic::{Code, Request, Streaming};

use super::{
    Applied, Client, ClientError, Refusal,
    error::{Failure, classify},
    keyed::Keyed,
    near::{OwnWrite, Written},
    ops::{Access, stub},
    pool::Prefer,
    remote::lock,
    retry::Kind,
};
use crate::{
    proto::{
        Unary,
        v1::{
            self as pb, pipeline_request::Operation as Wire, pipeline_response::Result as Answer,
        },
    },
    terms::MAX_BATCH_BYTES,
};

/// The most operations in flight: a node reads no further ahead.
const MAX_IN_FLIGHT: usize = 1024;
/// The most bytes in flight: a node reads no further ahead.
const MAX_BYTES: usize = 2 * MAX_BATCH_BYTES;
/// The longest message that every cluster takes: a full batch and its framing.
const USUAL_MESSAGE_BYTES: usize = MAX_BATCH_BYTES + 512 * 1024;

/// Pipeline settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PipelineOptions {
    /// How many operations may be unanswered, 1 to 1,024.
    pub in_flight: usize,
}

impl Default for PipelineOptions {
    fn default() -> Self {
        Self { in_flight: MAX_IN_FLIGHT }
    }
}

/// A broken stream. Lists every unanswered operation by its [`Sent::id`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the pipeline broke ({reason}): {} writes have an unknown outcome, {} other operations were \
     not applied; read the keys of the unknown \
     ones before writing them again, on a new pipeline",
    .unknown.len(), .not_applied.len()
)]
pub struct PipelineBroken {
    /// Writes that were sent but not answered. Each may have been applied, or may still be.
    /// Ascending.
    pub unknown: Vec<u64>,
    /// Operations that certainly changed nothing: they were not sent, were rejected by the node, or
    /// only read. Ascending.
    pub not_applied: Vec<u64>,
    /// Why the stream broke.
    pub reason: String,
}

/// A stream of operations to one node, opened by [`Client::pipeline`].
///
/// Its operations are those of [`Client`]. A method returns once the operation is sent, and the
/// returned [`Sent`] is a future for its outcome. The method itself fails if the pipeline is broken
/// or the operation is too long; it was then not sent. Before the first operation above 4.5 MiB,
/// the pipeline reads the cluster's [limits](Client::limits). A read sees all earlier writes of the
/// pipeline.
///
/// Several tasks may share it; operations keep the order in which their send calls complete.
/// Dropping the pipeline ends the stream, but operations already sent are still answered.
#[derive(Debug)]
pub struct Pipeline {
    shared: Arc<Shared>,
    /// Becomes true when the task that receives the responses ends.
    ended: watch::Receiver<bool>,
    /// Reads the cluster's limits.
    client: Client,
    /// The longest message that the cluster is known to take.
    message_bytes: AtomicUsize,
}

/// What the pipeline shares with the transport and the receiving task.
#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// One permit for each operation in flight.
    operation_slots: Arc<Semaphore>,
    /// One permit for each byte in flight.
    bytes: Arc<Semaphore>,
    timeout: Duration,
    /// The keyspace of all operations.
    keyspace: Arc<str>,
}

#[derive(Debug, Default)]
struct State {
    /// The id of the newest operation.
    last_id: u64,
    /// Not taken by the transport yet.
    outbox: VecDeque<pb::PipelineRequest>,
    /// The last id that the transport took.
    sent: u64,
    /// Unanswered operations, ascending.
    waiting: VecDeque<Waiting>,
    /// Set when nothing more will be sent.
    closing: bool,
    broken: Option<PipelineBroken>,
    /// Wakes the transport when the outbox fills.
    transport: Option<Waker>,
}

/// An operation that waits for its response.
#[derive(Debug)]
struct Waiting {
    id: u64,
    kind: Kind,
    since: Instant,
    reply: oneshot::Sender<Result<Answer, ClientError>>,
    /// Dropped before the reply, so that the caller reads its write from a near cache.
    own_write: Option<OwnWrite>,
    /// The operation's permits of both semaphores, held until its response arrives.
    _permits: [OwnedSemaphorePermit; 2],
}

/// A future for the outcome of one operation. Dropping it does not cancel the operation.
#[must_use = "an operation may fail: await its outcome"]
pub struct Sent<T> {
    id: u64,
    answer: oneshot::Receiver<Result<Answer, ClientError>>,
    read: Read<T>,
}

/// Converts an operation's response into its result.
type Read<T> = Box<dyn FnOnce(Answer) -> Result<T, ClientError> + Send>;

fn wrong_type<T>() -> Result<T, ClientError> {
    Err(ClientError::BadAnswer(
        "the node returned a response of the wrong type; read the key before writing again".into(),
    ))
}

impl<T> Sent<T> {
    /// The operation's number in this pipeline, counted from 1. [`PipelineBroken`] refers to it.
    pub fn id(&self) -> u64 {
        self.id
    }
}

impl<T> fmt::Debug for Sent<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sent").field("id", &self.id).finish_non_exhaustive()
    }
}

impl<T> Future for Sent<T> {
    type Output = Result<T, ClientError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let answer = ready!(this.answer.poll_unpin(cx)).unwrap_or_else(|_| {
            Err(ClientError::OutcomeUnknown("the runtime stopped before the response came".into()))
        });
        let read = std::mem::replace(&mut this.read, Box::new(|_| wrong_type()));
        Poll::Ready(answer.and_then(read))
    }
}

/// A request that a pipeline can send, too.
pub(super) trait Piped: Unary + Keyed + 'static {
    /// Converts to an operation of a pipeline.
    fn operation(self) -> Wire;
    /// Returns the answer if it has the right type.
    fn answer(answer: Answer) -> Option<Self::Answer>;
}

macro_rules! piped {
    ($($request:ident: $operation:ident -> $answer:ident),*) => {
        $(impl Piped for pb::$request {
            fn operation(self) -> Wire {
                Wire::$operation(self)
            }

            fn answer(answer: Answer) -> Option<Self::Answer> {
                match answer {
                    Answer::$answer(answer) => Some(answer),
                    _ => None,
                }
            }
        })*
    };
}

piped!(
    GetRequest: Get -> Get,
    SetRequest: Set -> Set,
    DeleteRequest: Delete -> Delete,
    IncrementRequest: Increment -> Increment,
    TouchRequest: Touch -> Touch,
    EditRequest: Edit -> Elements,
    TakeRequest: Take -> Elements,
    LookRequest: Look -> Elements,
    MoveRequest: Move -> Elements,
    TxnRequest: Txn -> Txn,
    BatchRequest: Batch -> Batch
);

impl Client {
    /// Opens a pipeline to the leader, or to another node if the leader is unknown.
    ///
    /// The pipeline stays on that node when leadership moves; the node then forwards the
    /// operations.
    ///
    /// ```no_run
    /// # use larder_client::{Client, ClientError, PipelineOptions};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let pipeline = client.pipeline(PipelineOptions::default()).await?;
    /// let mut sums = Vec::new();
    /// for _ in 0..10_000 {
    ///     sums.push(pipeline.increment("visits", 1).await?); // waits for room only
    /// }
    /// for sum in sums {
    ///     println!("{}", sum.await?.value);
    /// }
    /// pipeline.finish().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node can be reached in time, or an option is out of range.
    pub async fn pipeline(&self, options: PipelineOptions) -> Result<Pipeline, ClientError> {
        if !(1..=MAX_IN_FLIGHT).contains(&options.in_flight) {
            return Err(ClientError::Invalid(format!(
                "{} operations in flight; choose 1 to {MAX_IN_FLIGHT}",
                options.in_flight
            )));
        }
        if self.session.is_some() {
            return Err(ClientError::Invalid(
                "a pipeline cannot be exactly-once; open it on the plain client, or send the \
                 writes one by one"
                    .into(),
            ));
        }
        let shared = || {
            Arc::new(Shared {
                state: Mutex::default(),
                operation_slots: Arc::new(Semaphore::new(options.in_flight)),
                bytes: Arc::new(Semaphore::new(MAX_BYTES)),
                timeout: self.timeout,
                keyspace: Arc::clone(&self.keyspace),
            })
        };
        // Each attempt opens its own stream. It has no deadline, because a pipeline may live long.
        let open = |channel| {
            let shared = shared();
            async move {
                let opened =
                    stub(channel).pipeline(Request::new(Outbound(Arc::clone(&shared)))).await?;
                Ok(opened.map(|answers| (shared, answers)))
            }
            .boxed()
        };
        let (shared, answers) = self.open(Prefer::Leader, open).await?;
        let (end, ended) = watch::channel(false);
        tokio::spawn(receive(Arc::clone(&shared), answers, end));
        let message_bytes = AtomicUsize::new(USUAL_MESSAGE_BYTES);
        Ok(Pipeline { shared, ended, client: self.clone(), message_bytes })
    }
}

impl Pipeline {
    /// Stops sending and waits until every operation is answered.
    ///
    /// # Errors
    /// If the stream is broken.
    pub async fn finish(mut self) -> Result<(), PipelineBroken> {
        self.shared.close();
        // An error means that the receiving task ended with its runtime.
        let _ = self.ended.wait_for(|ended| *ended).await;
        self.broken().map_or(Ok(()), Err)
    }

    /// The details of the break, if the stream is broken.
    pub fn broken(&self) -> Option<PipelineBroken> {
        lock(&self.shared.state).broken.clone()
    }

    pub(super) fn keyspace_name(&self) -> &Arc<str> {
        &self.shared.keyspace
    }

    /// Checks a message against the cluster's limit. A node ends the stream at a longer message,
    /// which would fail all later operations.
    async fn check_length(&self, bytes: usize) -> Result<(), ClientError> {
        let limits = self.client.limits().await?.fixed;
        let limit = limits.into_iter().find(|(name, _)| name == "request_bytes");
        let limit = limit.and_then(|(_, limit)| usize::try_from(limit).ok());
        let limit = limit.unwrap_or(USUAL_MESSAGE_BYTES);
        self.message_bytes.store(limit, Relaxed);
        if bytes > limit {
            return Err(ClientError::Invalid(format!(
                "the operation has {bytes} bytes and the limit is {limit}; split it, or give the \
                 nodes more memory"
            )));
        }
        Ok(())
    }

    /// Waits for capacity, numbers the request, and puts it into the outbox. The returned future
    /// converts the response by `read`.
    pub(super) async fn send<Q: Piped, T>(
        &self,
        access: Access,
        request: Q,
        read: impl FnOnce(Q::Answer) -> Result<T, ClientError> + Send + 'static,
    ) -> Result<Sent<T>, ClientError> {
        let written = (access.kind() == Kind::Write).then(|| Written::Keys(request.keys()));
        let own_write = written.map(|written| self.client.own_write(written));
        let operation = Some(request.operation());
        // The id is assigned below. Until then, the longest id gives an upper bound of the length.
        let mut request = pb::PipelineRequest { id: u64::MAX, operation };
        let bytes = request.encoded_len();
        if bytes > self.message_bytes.load(Relaxed) {
            Box::pin(self.check_length(bytes)).await?;
        }
        let shared = &self.shared;
        // A larger operation is in flight alone.
        let bytes = u32::try_from(bytes.min(MAX_BYTES)).unwrap_or(u32::MAX);
        let of_operations = Arc::clone(&shared.operation_slots).acquire_owned().await;
        let of_bytes = Arc::clone(&shared.bytes).acquire_many_owned(bytes).await;
        let (reply, answer) = oneshot::channel();
        let mut state = lock(&shared.state);
        // A closed semaphore also means that the pipeline has ended.
        let (Ok(of_operations), Ok(of_bytes), None) = (of_operations, of_bytes, &state.broken)
        else {
            let reason = state.broken.as_ref().map_or("it was closed", |broken| &broken.reason);
            return Err(not_sent(reason));
        };
        state.last_id += 1;
        request.id = state.last_id;
        state.waiting.push_back(Waiting {
            id: request.id,
            kind: access.kind(),
            since: Instant::now(),
            reply,
            own_write,
            _permits: [of_operations, of_bytes],
        });
        let id = request.id;
        state.outbox.push_back(request);
        let transport = state.transport.take();
        drop(state);
        wake(transport);
        let read = move |answer| Q::answer(answer).map_or_else(wrong_type, read);
        Ok(Sent { id, answer, read: Box::new(read) })
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Shared {
    fn close(&self) {
        let mut state = lock(&self.state);
        state.closing = true;
        let transport = state.transport.take();
        drop(state);
        wake(transport);
    }

    /// Resolves the operation that an answer belongs to.
    ///
    /// # Errors
    /// If no such operation is waiting.
    fn deliver(&self, response: pb::PipelineResponse) -> Result<(), String> {
        let id = response.id;
        let unexpected =
            || format!("received a response for operation {id}, which is not waiting for one");
        let mut state = lock(&self.state);
        // Usually the first one.
        let found = state.waiting.binary_search_by_key(&id, |waiting| waiting.id);
        let waiting =
            found.ok().and_then(|index| state.waiting.remove(index)).ok_or_else(unexpected)?;
        drop(state);
        drop(waiting.own_write);
        let result = match response.result {
            Some(Answer::Error(error)) => Err(operation_error(waiting.kind, error)),
            Some(answer) => Ok(answer),
            None => Err(ClientError::BadAnswer(format!(
                "operation {id} got an empty response; read the key before writing again"
            ))),
        };
        // The caller may have dropped the future.
        let _ = waiting.reply.send(result);
        Ok(())
    }

    /// The time left until the oldest operation is overdue.
    fn time_left(&self) -> Duration {
        let state = lock(&self.state);
        state
            .waiting
            .front()
            .map_or(self.timeout, |oldest| self.timeout.saturating_sub(oldest.since.elapsed()))
    }

    /// Fails all unanswered operations. `refused` is set if a node said that it applied none of
    /// them.
    fn end(&self, reason: String, refused: Option<&Refusal>) {
        let mut state = lock(&self.state);
        if state.waiting.is_empty() && state.closing {
            return;
        }
        let waiting = std::mem::take(&mut state.waiting);
        let sent = state.sent;
        let unknown = |w: &Waiting| w.kind == Kind::Write && w.id <= sent && refused.is_none();
        let ids = |of: bool| waiting.iter().filter(|w| unknown(w) == of).map(|w| w.id).collect();
        let broken = PipelineBroken { unknown: ids(true), not_applied: ids(false), reason };
        let errors: Vec<_> = waiting
            .iter()
            .map(|w| match refused {
                _ if unknown(w) => {
                    ClientError::OutcomeUnknown(format!("the pipeline broke ({})", broken.reason))
                }
                Some(refusal) => ClientError::Refused(Box::new(refusal.clone())),
                None if w.id > sent => not_sent(&broken.reason),
                None => ClientError::Broken(format!("the pipeline broke ({})", broken.reason)),
            })
            .collect();
        state.outbox.clear();
        state.broken = Some(broken);
        let transport = state.transport.take();
        drop(state);
        self.operation_slots.close();
        self.bytes.close();
        wake(transport);
        for (waiting, error) in waiting.into_iter().zip(errors) {
            let _ = waiting.reply.send(Err(error));
        }
    }
}

fn wake(transport: Option<Waker>) {
    if let Some(transport) = transport {
        transport.wake();
    }
}

fn not_sent(reason: &str) -> ClientError {
    ClientError::Unreachable(format!(
        "the pipeline ended before this was sent ({reason}); nothing was applied; open a new one"
    ))
}

/// Converts the error of one operation.
fn operation_error(kind: Kind, error: pb::PipelineError) -> ClientError {
    let applied = Applied::parse(Some(&error.applied));
    if kind == Kind::Write && applied == Applied::Unknown {
        return ClientError::outcome_unknown(&error.message);
    }
    ClientError::Refused(Box::new(Refusal {
        code: Code::from_i32(error.code),
        reason: error.reason,
        applied,
        message: error.message,
        leader: None,
        retry_after: None,
    }))
}

/// The stream that the transport reads: the outbox, until the pipeline is closed or broken.
struct Outbound(Arc<Shared>);

impl Stream for Outbound {
    type Item = pb::PipelineRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = lock(&self.0.state);
        if let Some(request) = state.outbox.pop_front() {
            state.sent = request.id;
            return Poll::Ready(Some(request));
        }
        if state.closing || state.broken.is_some() {
            return Poll::Ready(None);
        }
        state.transport = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Receives answers until the stream ends.
async fn receive(
    shared: Arc<Shared>,
    mut answers: Streaming<pb::PipelineResponse>,
    ended: watch::Sender<bool>,
) {
    loop {
        let (reason, refused) = match timeout(shared.time_left(), answers.message()).await {
            Ok(Ok(Some(answer))) => match shared.deliver(answer) {
                Ok(()) => continue,
                Err(reason) => (reason, None),
            },
            Ok(Ok(None)) => ("the stream ended early".to_owned(), None),
            Ok(Err(status)) => match classify(&status) {
                Failure::Answered(refusal) if refusal.applied == Applied::No => {
                    (refusal.message.clone(), Some(refusal))
                }
                Failure::Answered(refusal) => (refusal.message, None),
                Failure::NotSent(why) | Failure::Broken(why) => (why, None),
                Failure::TimedOut => ("no response in time".to_owned(), None),
            },
            Err(_) => {
                // The timer also fires on an idle pipeline, or for an operation that began later.
                let late = lock(&shared.state)
                    .waiting
                    .front()
                    .is_some_and(|oldest| oldest.since.elapsed() >= shared.timeout);
                if !late {
                    continue;
                }
                (format!("no response came within {:?}", shared.timeout), None)
            }
        };
        shared.end(reason, refused.as_ref());
        break;
    }
    let _ = ended.send(true);
}
