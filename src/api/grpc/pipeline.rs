//! Pipeline: many operations on one stream, executed in order.
//!
//! # Flow
//! Operations are read into a queue. The operations at its front that fit together are one *run*:
//! neighbouring writes in one keyspace become one log entry, neighbouring reads one query. While a
//! run is in progress the queue grows, so the next run has more operations. The busier the stream,
//! the more operations share a log entry.
//!
//! An operation passes through four queues of `State`: `received`, then `queue` once it is
//! *accepted* within the stream's limits, then `running`, then `answers`. The transport (HTTP/2)
//! drives all of this by polling for the next response.
//!
//! # Invariants
//! * A run starts only after the one before is done. Two writes in flight at once could change
//!   their order when leadership changes: the first may be refused and retried after the second.
//! * Memory is bounded. A stream has at most [`MAX_OPERATIONS`] operations with [`MAX_BYTES`] of
//!   keys and values that are accepted and not answered, plus one message that waits for room. At
//!   that point nothing more is read, and HTTP/2 makes the client wait. Only for a client that
//!   sends everything before it reads, `ahead` reads more.
//! * An operation takes far more memory than a small key and value. So a stream accepts fewer
//!   operations, its *depth*, unless the node has free memory for all streams to have as many.
//! * Responses are made when HTTP/2 has room for them. A new run starts only while the pending
//!   responses are fewer than the queued operations, and have less than [`MAX_ANSWER_BYTES`] of
//!   values. So a client that does not read costs at most that much, and one run.
//! * Every accepted operation gets a response, however the stream ends. If the stream ends with an
//!   error of Larder, operations without a response were not accepted.

mod ahead;
mod run;

use std::{
    collections::VecDeque,
    future::ready,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, try_unfold},
};
use parking_lot::Mutex;
use tokio::{task::AbortHandle, time::Instant};
use tonic::{Code, Status};

use super::{
    context::{Api, client_timeout},
    errors,
    lazy::Lazy,
    methods::Method,
    paced::{Caller, Pacer},
    parts,
    requests::{Received, Requests},
};
use crate::{
    admission::{Connection, Permit, RequestBudget, RequestMemory, ResponsePermit},
    error::{Error, Result},
    memory,
    observe::Parents,
    planted::{self, Bug},
    proto::v1::{self as pb, pipeline_response::Result as Wire},
    service::{Ctx, Request, RequestBatch},
    state::MAX_BATCH_BYTES,
};
use run::{Answer, Operation, RunDone, run_batch, run_group};

/// The most accepted operations of a stream without a response. Each operation of a batch or a
/// transaction counts.
pub(super) const MAX_OPERATIONS: usize = 1024;
/// The least depth, on a node without free memory.
const MIN_OPERATIONS: usize = 8;
/// The most bytes of keys and values in those operations. A full batch fits.
pub(super) const MAX_BYTES: usize = 2 * MAX_BATCH_BYTES;
/// No run starts while the pending responses have this many bytes of values.
const MAX_ANSWER_BYTES: usize = MAX_BATCH_BYTES;

/// How many operations a stream may have accepted.
fn depth(api: &Api) -> usize {
    // An operation is in the queue, in its log entry, and in its response, all with spare capacity.
    let bytes = api.admission.open_pipelines() * 4 * ahead::OPERATION_BYTES;
    let mut depth = MAX_OPERATIONS;
    while depth > MIN_OPERATIONS && !memory::has_room_for((depth * bytes) as u64) {
        depth /= 2;
    }
    depth
}

pub(super) async fn start(caller: Caller, request: tonic::Request<Requests>) -> Result<Pipeline> {
    let (metadata, _, requests) = request.into_parts();
    let begun = Instant::now();
    let (api, ctx) = (&caller.api, caller.ctx_within(Ctx::DEFAULT_TIMEOUT));
    let requests = try_unfold(Box::new((requests, caller.clone())), |mut both| async move {
        Ok(both.0.next(&both.1).await?.map(|received| (received, both)))
    });
    Ok(Pipeline::new(State {
        pacer: Pacer::new(caller.clone()),
        connection: Arc::clone(&caller.connection),
        caller: ctx,
        parents: Parents::current(),
        _permit: api.admission.pipeline(ctx)?,
        api: Arc::clone(api),
        begun,
        deadline: client_timeout(&metadata)?.and_then(|timeout| begun.checked_add(timeout)),
        requests: requests.fuse().boxed(),
        must_end: caller.ended(),
        input: Input::Open,
        last_id: None,
        received: VecDeque::new(),
        received_bytes: 0,
        ahead_permit: None,
        queue: VecDeque::new(),
        accepted: Load::default(),
        depth: depth(api),
        run: None,
        running: VecDeque::new(),
        deferred: VecDeque::new(),
        written: 0,
        answers: VecDeque::new(),
        answer_bytes: 0,
        polls: 0,
        is_blocked: false,
        has_answered: false,
        ended: None,
    }))
}

/// The response stream, which also reads the requests.
pub(super) struct Pipeline {
    /// Shared with the task that reads ahead.
    state: Arc<Mutex<State>>,
    ahead: AbortHandle,
}

impl Pipeline {
    fn new(state: State) -> Self {
        let state = Arc::new(Mutex::new(state));
        let ahead = tokio::spawn(ahead::read(Arc::downgrade(&state))).abort_handle();
        Self { state, ahead }
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.ahead.abort();
    }
}

/// The state of one stream, with its operations from their arrival to their response.
struct State {
    api: Arc<Api>,
    /// The client's role and address. Each run gets a timeout of its own.
    caller: Ctx,
    /// The span of the call.
    parents: Parents,
    begun: Instant,
    /// The client's deadline for the whole stream.
    deadline: Option<Instant>,
    connection: Arc<Connection>,
    requests: BoxStream<'static, Result<Received>>,
    pacer: Pacer<pb::PipelineResponse>,
    /// Returns why no more may be read. Polled for every message.
    must_end: BoxFuture<'static, Error>,
    input: Input,
    /// The id of the last received operation. Ids must increase.
    last_id: Option<u64>,
    /// Received operations that wait to be accepted: at most one, unless `ahead` reads.
    received: VecDeque<(Ticket, Operation)>,
    /// The memory that `received` takes.
    received_bytes: usize,
    /// Covers `received_bytes` in the response budget while `ahead` reads.
    ahead_permit: Option<ResponsePermit>,
    /// Accepted operations that have not started.
    queue: VecDeque<(Ticket, Operation)>,
    /// All accepted operations without a response.
    accepted: Load,
    /// The most operations in `accepted`. Adjusted after each run.
    depth: usize,
    /// The run in progress.
    run: Option<BoxFuture<'static, RunDone>>,
    /// The operations of `run` and `deferred`, in order.
    running: VecDeque<Ticket>,
    /// The operations that a run has postponed. They run before those of `queue`.
    deferred: VecDeque<RequestBatch>,
    /// The revision of the stream's last write.
    written: u64,
    /// The responses that the transport has not taken yet.
    answers: VecDeque<(Ticket, Answer)>,
    /// Bytes of values in `answers`.
    answer_bytes: usize,
    /// How often the transport has asked for a response.
    polls: u64,
    /// Whether the transport may be blocked on sending responses. If not, it waits for the next
    /// response, and `ahead` need not read.
    is_blocked: bool,
    /// Whether the last poll has returned a response.
    has_answered: bool,
    /// The final code, once the stream has ended.
    ended: Option<Code>,
    _permit: Permit,
}

/// The state of the request stream.
enum Input {
    Open,
    /// The client has closed its side.
    Closed,
    /// No more operations are accepted, for this reason.
    Failed(Error),
}

/// A number of operations and their bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Load {
    operations: usize,
    bytes: usize,
}

impl Load {
    /// Whether there is room for more. A stream without any load always has room, so that it makes
    /// progress.
    fn has_room_for(self, more: Self, depth: usize) -> bool {
        self == Self::default()
            || self.operations + more.operations <= depth && self.bytes + more.bytes <= MAX_BYTES
    }

    fn is_full(self, depth: usize) -> bool {
        self.operations >= depth || self.bytes >= MAX_BYTES
    }
}

/// An operation's data until its response is sent.
struct Ticket {
    id: u64,
    method: Method,
    begun: Instant,
    load: Load,
    /// The operation's part of the request budget, until it has run. The first few small operations
    /// of a stream need none.
    memory: Option<RequestMemory>,
}

impl State {
    /// Reads and accepts operations until none is available or the stream has no room.
    fn read_requests(&mut self, cx: &mut Context<'_>) {
        if !self.accept_received() {
            return;
        }
        while matches!(self.input, Input::Open) && !self.accepted.is_full(self.depth) {
            if let Poll::Ready(error) = self.must_end.poll_unpin(cx) {
                self.input = Input::Failed(error);
                return;
            }
            let Poll::Ready(message) = self.requests.poll_next_unpin(cx) else { return };
            match message {
                Some(Ok(request)) => self.receive(request),
                Some(Err(error)) => self.input = Input::Failed(error),
                None => self.input = Input::Closed,
            }
            if !self.accept_received() {
                return;
            }
        }
    }

    /// Decodes and checks a message, and appends its operation to `received`. An unreadable
    /// message, a passed deadline or an id out of order ends the input.
    fn receive(&mut self, Received { message, memory }: Received) {
        let request: pb::PipelineRequest = match parts::decode(message) {
            Ok(request) => request,
            Err(error) => {
                self.input = Input::Failed(error);
                return;
            }
        };
        let now = Instant::now();
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            let error = Error::DeadlineExceeded("the deadline of the stream has passed".into());
            self.input = Input::Failed(error);
            return;
        }
        let id = request.id;
        if let Some(last) = self.last_id.filter(|last| id <= *last) {
            self.input = Input::Failed(Error::Invalid(format!(
                "id {id} came after id {last}, but ids must increase; this operation and all after \
                 it were not accepted; send them on a new stream with increasing ids"
            )));
            return;
        }
        self.last_id = Some(id);
        let (method, operation) = Operation::new(request.operation);
        if let Operation::Request(request) = &operation {
            self.api.sample(request);
        }
        let load = Load { operations: operation.count(), bytes: operation.bytes() };
        self.received_bytes += load.bytes + ahead::OPERATION_BYTES;
        self.received.push_back((Ticket { id, method, begun: now, load, memory }, operation));
    }

    /// Accepts the received operations, if there are any. Returns false if one must wait for room.
    fn accept_received(&mut self) -> bool {
        while let Some((mut ticket, operation)) = self.received.pop_front() {
            let load = ticket.load;
            let budget = &self.api.admission.request_bytes;
            // Small operations need no request memory singly, but do once they add up.
            let fits = self.accepted.has_room_for(load, self.depth)
                && (ticket.memory.is_some()
                    || self.accepted == Load::default()
                    || !RequestBudget::is_needed(self.accepted.bytes + load.bytes)
                    || budget.try_reserve_any(&mut ticket.memory, load.bytes, &self.connection));
            if !fits {
                self.received.push_front((ticket, operation));
                return false;
            }
            self.received_bytes -= load.bytes + ahead::OPERATION_BYTES;
            self.accepted.operations += load.operations;
            self.accepted.bytes += load.bytes;
            self.queue.push_back((ticket, operation));
            if planted::has(Bug::OvertakingReads) {
                plant_overtaking_read(&mut self.queue);
            }
        }
        if self.ahead_permit.take().is_some() {
            self.received.shrink_to(1);
        }
        true
    }

    /// Starts the next run if none is in progress, and drives it. Ready when a run is done.
    fn poll_run(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // While many responses are pending, each sent response lets another operation in. Waiting
        // for those operations makes the next run larger.
        let enough = !self.deferred.is_empty() || self.queue.len() >= self.answers.len();
        if self.run.is_none() && enough && self.answer_bytes < MAX_ANSWER_BYTES {
            self.run = self.next_run();
        }
        let Some(run) = &mut self.run else { return Poll::Pending };
        let RunDone { answers, deferred, written } = ready!(run.poll_unpin(cx));
        self.run = None;
        self.written = self.written.max(written);
        deferred.into_iter().rev().for_each(|group| self.deferred.push_front(group));
        for (mut ticket, answer) in self.running.drain(..answers.len()).zip(answers) {
            ticket.memory = None;
            self.answer_bytes += answer.value_bytes;
            self.answers.push_back((ticket, answer));
        }
        self.adjust_depth();
        Poll::Ready(())
    }

    /// Follows the node's free memory, and frees the capacity of a greater depth.
    fn adjust_depth(&mut self) {
        self.depth = depth(&self.api);
        if self.depth < MAX_OPERATIONS {
            self.queue.shrink_to(self.depth);
            self.running.shrink_to(self.depth);
            self.answers.shrink_to(self.depth);
        }
    }

    /// Runs the deferred operations, or those at the front of the queue that fit together.
    fn next_run(&mut self) -> Option<BoxFuture<'static, RunDone>> {
        let (api, ctx) = (Arc::clone(&self.api), self.ctx());
        let group = match self.deferred.pop_front() {
            Some(group) => group,
            None => {
                let (ticket, operation) = self.queue.pop_front()?;
                self.running.push_back(ticket);
                match operation {
                    Operation::Request(first) => self.group_from(first),
                    Operation::Batch(batch) => {
                        return Some(self.observed(run_batch(api, batch, ctx)));
                    }
                    Operation::Invalid(error) => {
                        return Some(ready(RunDone::failed(&api, &error, 1)).boxed());
                    }
                }
            }
        };
        // Every read of the stream sees the writes before it.
        Some(self.observed(run_group(api, group.at_least(self.written), ctx)))
    }

    /// Gives a run a span, and an entry in the slow log.
    fn observed(
        &self,
        run: impl Future<Output = RunDone> + Send + 'static,
    ) -> BoxFuture<'static, RunDone> {
        let (api, ctx, begun) = (Arc::clone(&self.api), self.caller, Instant::now());
        let step = self.parents.step("pipeline operations");
        let run = step.parents().scope(run).inspect(move |_| {
            drop(step);
            api.log_if_slow(Method::Pipeline, begun.elapsed(), ctx);
        });
        run.boxed()
    }

    /// The group of a request and those after it in the queue that can join it.
    fn group_from(&mut self, first: Request) -> RequestBatch {
        let (mut group, is_slow) = (RequestBatch::new(first), self.api.frontend.has_slow_network());
        while let Some((ticket, operation)) = self.queue.pop_front() {
            let later = self.queue.iter().map_while(|(_, operation)| match operation {
                Operation::Request(request) => Some(request),
                _ => None,
            });
            let refused = match operation {
                Operation::Request(request) => {
                    group.add(request, later, is_slow).map(Operation::Request)
                }
                other => Some(other),
            };
            if let Some(operation) = refused {
                self.queue.push_front((ticket, operation));
                break;
            }
            self.running.push_back(ticket);
        }
        group
    }

    /// The context of a run: the default timeout, or the time until the stream's deadline if that
    /// is shorter.
    fn ctx(&self) -> Ctx {
        let left = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout = left.unwrap_or(Duration::MAX).min(Ctx::DEFAULT_TIMEOUT);
        Ctx { timeout, ..self.caller }
    }

    fn next_answer(&mut self) -> Option<Lazy<pb::PipelineResponse>> {
        let (ticket, Answer { result, value_bytes }) = self.answers.pop_front()?;
        self.answer_bytes -= value_bytes;
        self.accepted.operations -= ticket.load.operations;
        self.accepted.bytes -= ticket.load.bytes;
        let code = match &result {
            Lazy::Ready(Wire::Error(error)) => Code::from_i32(error.code),
            _ => Code::Ok,
        };
        ticket.method.record_quorum_need(&self.connection, code, ticket.begun);
        self.api.count(ticket.method, code, ticket.begun);
        let id = ticket.id;
        Some(result.map(move |result| pb::PipelineResponse { id, result: Some(result) }))
    }
}

impl Stream for Pipeline {
    type Item = Result<pb::PipelineResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.state.lock();
        state.polls += 1;
        let next = state.poll_next(cx);
        // The transport collects responses until it gets `Pending`, and may then block on sending
        // their frame. So this stream wakes it: only another poll shows that it is not blocked.
        let ends_frame =
            std::mem::replace(&mut state.has_answered, next.is_ready()) && next.is_pending();
        state.is_blocked = next.is_ready() || ends_frame;
        if ends_frame {
            cx.waker().wake_by_ref();
        }
        next
    }
}

impl State {
    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<pb::PipelineResponse, Status>>> {
        if self.ended.is_some() {
            return Poll::Ready(None);
        }
        loop {
            self.read_requests(cx);
            // Starts the next run before the responses of the last one are sent.
            if self.poll_run(cx).is_pending() {
                break;
            }
        }
        if let Some(answer) = ready!(self.pacer.poll_waiting(cx)) {
            return Poll::Ready(Some(Ok(answer)));
        }
        if let Some(answer) = self.next_answer() {
            return self.pacer.admit(answer, cx).map(|answer| answer.map(Ok));
        }
        if self.run.is_some()
            || !self.deferred.is_empty()
            || !self.received.is_empty()
            || !self.queue.is_empty()
        {
            return Poll::Pending;
        }
        let (code, last) = match &self.input {
            Input::Open => return Poll::Pending,
            Input::Closed => (Code::Ok, None),
            Input::Failed(error) => (errors::code(error), Some(Err(self.api.status(error)))),
        };
        self.ended = Some(code);
        Poll::Ready(last)
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.api.count(Method::Pipeline, self.ended.unwrap_or(Code::Cancelled), self.begun);
    }
}

/// [`Bug::OvertakingReads`]: moves the newest operation to the front of the queue if it is a read.
fn plant_overtaking_read(queue: &mut VecDeque<(Ticket, Operation)>) {
    if matches!(queue.back(), Some((_, Operation::Request(Request::Read(_))))) {
        queue.rotate_right(1);
    }
}
