//! Both directions of a connection: received commands and pending replies.
//!
//! # Purpose
//! Many clients send a whole pipeline before they read a reply. If the node stopped reading while
//! replies are pending, both sides would wait for ever. So the node reads on while it writes.
//!
//! # Terms
//! * The *request budget* and the *response budget* are the node's memory for large requests and
//!   for unread replies. A *loan* is free memory that a connection borrows in addition.
//! * A `ClientWait` marks that the node waits for the client to read or to send. Under memory
//!   pressure, the node may close a connection that stalls meanwhile.
//!
//! # Invariants
//! * The node executes commands while few bytes of replies are pending, or while replies are
//!   smaller than their commands. Otherwise it only reads commands ahead.
//! * Pending replies and commands that were read ahead borrow free memory, and then take at most
//!   three quarters of what is guaranteed to responses. At that limit, commands are refused
//!   ([`Wire::is_over`]).
//! * Large requests count from their announcement on, and so does a large buffer for many small
//!   ones. A client that neither sends nor gets anything has no buffers of more than a few KiB.
//! * Once a reply cannot be written, the client is *lost*, and no later reply is written.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    net::Shutdown,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::BytesMut;
use futures::FutureExt;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, AsyncWrite},
    time::{sleep, timeout},
};

use super::{
    departure::{Departure, has_left_error},
    ends::End,
    spares::Spares,
    unsent_pops::UnsentPops,
};
use crate::{
    admission::{
        ClientWait, Connection, Loan, PERMIT_TIMEOUT, Presence, REQUEST_PATIENCE, RequestBudget,
        RequestMemory, ResponseBudget, ResponsePermit, Shortage,
        pool::{self, Permit},
        socket,
    },
    context::POP_TIMEOUT,
    error::{self, Error},
    execution::blocking::unsent::UnsentPop,
    memory::{self, SocketCharge},
    net::{Stream, is_closed_by_peer},
    node::{Node, clients::ClientHandle},
    planted::{self, Bug},
    protocol::reply::{Output, Version},
    retries,
};

/// How long a request may make no progress.
pub(crate) const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes that are read ahead from a client that waits for elements.
const MAX_READ_AHEAD: usize = 256 * 1024;
/// The largest input buffer that an idle or blocked client keeps.
pub(crate) const IDLE_BYTES: usize = 8 * 1024;
/// The largest output buffer that such a client keeps.
const IDLE_OUTPUT_BYTES: usize = 256;

/// What a quiet connection reads at once. An idle one has no buffer.
const LEAST_READ_BYTES: usize = 4 * 1024;
/// What a busy one reads at once.
const MOST_READ_BYTES: usize = 64 * 1024;
/// After this many reads in a row of at least `WINDOW_BYTES`, the client sends in bulk, and the
/// socket's receive queue is widened.
const BULK_READS: u8 = 8;
const WINDOW_BYTES: usize = 1024;
/// The node executes commands while fewer bytes of replies are pending.
pub(crate) const BACKLOG_BYTES: usize = 256 * 1024;

thread_local! {
    /// Input buffers of `LEAST_READ_BYTES`.
    static SPARES: Spares<BytesMut> = Spares::default();
}

/// A client's socket with its buffers, and the memory that they hold of the node's budgets.
pub(crate) struct Wire<'a> {
    stream: &'a mut Stream,
    node: Arc<Node>,
    connection: Arc<Connection>,
    peer: Arc<ClientHandle>,
    /// Received commands that are not parsed yet.
    pub(crate) input: BytesMut,
    /// What was read ahead and follows `input`. The parts are joined once they are needed.
    ahead: VecDeque<BytesMut>,
    ahead_bytes: usize,
    /// Whether the client has sent its last command. It may still read replies.
    has_ended: bool,
    /// How much to read at once.
    read_bytes: usize,
    /// How many reads in a row had [`WINDOW_BYTES`].
    large_reads: u8,
    /// How often bytes have arrived.
    pub(crate) arrivals: u64,
    /// The bytes that have arrived since all replies were sent.
    received: usize,
    pub(crate) output: Output,
    /// The bytes that were copied for replies which are not written yet.
    pub(crate) unwritten: usize,
    /// Whether the output has published messages. Then a full send queue counts too, because one
    /// publisher can fill those of thousands of subscribers.
    pub(crate) has_messages: bool,
    /// The part of the node's response budget that the buffers take. Small ones take none.
    budget: Option<ResponsePermit>,
    /// Set while the client leaves replies unread.
    unread: Option<ClientWait>,
    /// The part of the request budget that a large request holds until it has run.
    request: Option<RequestMemory>,
    /// Replaces `request` while the request arrives, if the node has free memory.
    request_loan: Option<Loan>,
    /// Set while the client must finish a request. Boxed, to keep an idle connection small.
    unfinished: Option<Box<ClientWait>>,
    /// The part of the request budget for a large input buffer, which takes many commands at once.
    read_buffer_memory: Option<RequestMemory>,
    /// Whether neither side reads: the client leaves its replies, and the node has no room to read
    /// ahead. The client may wait until the node reads.
    is_stuck: bool,
    departure: Departure,
    /// Whether a command was refused while it ran, because the client had left.
    pub(super) has_refused: bool,
    /// Why the client is lost, if it is.
    lost: Option<io::ErrorKind>,
    /// Boxed, to keep an idle connection small.
    unsent_pops: Option<Box<UnsentPops>>,
}

impl<'a> Wire<'a> {
    pub(crate) fn new(
        stream: &'a mut Stream,
        node: Arc<Node>,
        connection: Arc<Connection>,
        peer: Arc<ClientHandle>,
    ) -> Self {
        Self {
            stream,
            node,
            connection,
            peer,
            input: BytesMut::new(),
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            has_ended: false,
            read_bytes: LEAST_READ_BYTES,
            large_reads: 0,
            arrivals: 0,
            received: 0,
            output: Output::default(),
            unwritten: 0,
            has_messages: false,
            budget: None,
            unread: None,
            request: None,
            request_loan: None,
            unfinished: None,
            read_buffer_memory: None,
            is_stuck: false,
            departure: Departure::default(),
            has_refused: false,
            lost: None,
            unsent_pops: None,
        }
    }

    /// Waits for more commands, and sends replies meanwhile. `expected` is how many bytes the next
    /// argument needs, if that is known. Returns false after the client's last command.
    ///
    /// Nothing is lost if the result is dropped before it is ready.
    pub(crate) async fn read(&mut self, expected: usize) -> io::Result<bool> {
        self.read_more(expected, true).await
    }

    /// As [`Self::read`], while a command is blocked. Whole commands may wait behind it.
    pub(crate) async fn read_behind(&mut self) -> io::Result<bool> {
        self.read_more(0, self.input.is_empty()).await
    }

    async fn read_more(&mut self, expected: usize, is_answered: bool) -> io::Result<bool> {
        while let Some(next) = self.ahead.pop_front() {
            self.ahead_bytes -= next.len();
            if self.input.is_empty() {
                self.input = next;
            } else {
                self.input.extend_from_slice(&next);
            }
            if self.input.len() >= expected {
                return Ok(true);
            }
        }
        if self.has_ended {
            return Ok(false);
        }
        // The commands of a lost client only grow older, or it could send for ever.
        if is_answered && !self.is_lost() {
            self.departure.has_answered(socket(self.stream));
        }
        let rest = expected.saturating_sub(self.input.len());
        let read = poll_fn(|cx| {
            let had_many = self.output.len() >= BACKLOG_BYTES;
            let _ = self.poll_send(cx)?;
            if had_many && self.output.len() < BACKLOG_BYTES {
                return Poll::Ready(io::Result::Ok(None));
            }
            self.prepare(rest);
            let read = pin!(self.stream.read_buf(&mut self.input)).poll(cx);
            if read.is_pending() {
                if is_answered {
                    self.departure.caught_up();
                }
                self.lost.map_or(Ok(()), Err)?;
                self.shrink(rest);
            }
            read.map_ok(Some)
        });
        // Published messages may wait until fewer replies are pending.
        let Some(read) = read.await? else { return Ok(true) };
        self.has_read(read);
        self.read_bytes = (2 * read).clamp(LEAST_READ_BYTES, MOST_READ_BYTES);
        Ok(read > 0)
    }

    /// Grows `input` for the next read: by the `rest` of an argument, or by as much as the client
    /// usually sends at once, if the node has that much memory.
    fn prepare(&mut self, rest: usize) {
        // More room would copy the large argument that is nearly complete.
        if rest > 0 && self.input.len() >= MOST_READ_BYTES {
            return self.input.reserve(rest);
        }
        if self.input.capacity() == 0 {
            self.input = SPARES.with(Spares::take);
        }
        let Self { node, connection, read_buffer_memory, .. } = self;
        let (budget, usual) = (&node.admission.request_bytes, self.read_bytes);
        let may_read_usual = rest >= usual
            || usual <= IDLE_BYTES
            || self.request.is_some()
            || self.request_loan.is_some()
            || budget.has_spare()
                && !memory::is_short()
                && budget.try_reserve(read_buffer_memory, usual, connection);
        self.input.reserve(rest.max(if may_read_usual { usual } else { IDLE_BYTES }));
    }

    /// Frees large buffers while the client sends nothing. The next argument needs `rest` more
    /// bytes.
    fn shrink(&mut self, rest: usize) {
        self.read_buffer_memory = None;
        if rest < IDLE_BYTES && (self.input.is_empty() || self.input.try_reclaim(rest + IDLE_BYTES))
        {
            let unparsed = BytesMut::from(&self.input[..]);
            let mut buffer = std::mem::replace(&mut self.input, unparsed);
            buffer.clear();
            if buffer.capacity() == LEAST_READ_BYTES && !buffer.try_reclaim(LEAST_READ_BYTES + 1) {
                SPARES.with(|spares| spares.give_back(buffer));
            }
        }
        self.output.shrink(IDLE_OUTPUT_BYTES);
        if self.output.is_empty() && self.ahead.is_empty() {
            (self.ahead, self.budget) = (VecDeque::new(), None);
        }
    }

    /// Releases the memory of a command that blocks. Input after that command stays, and counts
    /// against the request budget.
    pub(crate) fn rest(&mut self) -> error::Result<()> {
        self.input = BytesMut::from(&self.input[..]);
        self.shrink(0);
        let Self { node, connection, request, input, .. } = self;
        let budget = &node.admission.request_bytes;
        request.take_if(|_| !RequestBudget::is_needed(input.len()));
        request.iter_mut().for_each(|memory| memory.shrink(input.len()));
        if budget.try_reserve(request, input.len(), connection) {
            Ok(())
        } else {
            Err(budget.refusal())
        }
    }

    /// Reserves memory for one more read from a blocked client, and returns whether that succeeded.
    /// A client that holds some of the request budget may be closed when others need the memory.
    pub(crate) fn may_read_ahead(&mut self) -> bool {
        let Self { node, connection, request, unfinished, .. } = self;
        let bytes = self.input.len() + LEAST_READ_BYTES;
        self.read_bytes = LEAST_READ_BYTES;
        let may = bytes <= MAX_READ_AHEAD
            && node.admission.request_bytes.has_spare()
            && node.admission.request_bytes.try_reserve(request, bytes, connection);
        if request.is_some() && unfinished.is_none() {
            *unfinished = Some(connection.wait().into());
        }
        may
    }

    /// Gives back the memory of a request that has run, or is skipped.
    pub(crate) fn release(&mut self) {
        (self.request, self.request_loan, self.unfinished) = (None, None, None);
    }

    /// Takes memory for an incomplete request, which needs `bytes` now and probably `estimate` in
    /// all. Returns false if it must wait.
    pub(crate) fn may_hold(&mut self, bytes: usize, estimate: usize) -> bool {
        if !self.node.admission.counts_request(bytes, &self.connection) {
            self.expect_rest(bytes);
            return true;
        }
        let Self { node, connection, request, request_loan: loan, unfinished, .. } = self;
        let may = match request {
            Some(memory) => memory.covers(bytes),
            None => {
                bytes <= Loan::bytes_of(loan)
                    || node.admission.may_arrive_on_loan(estimate, loan)
                        && connection.resize_loan(loan, estimate)
            }
        } || node.admission.request_bytes.try_reserve_any(request, estimate, connection);
        loan.take_if(|_| request.is_some());
        *unfinished =
            may.then(|| unfinished.take().unwrap_or_else(|| connection.wait_for_request().into()));
        may
    }

    /// Notes an incomplete request of `bytes` that needs nothing of the request budget.
    pub(crate) fn expect_rest(&mut self, bytes: usize) {
        let wait = self.unfinished.take();
        self.release();
        self.unfinished = (bytes >= RequestBudget::TINY_BYTES)
            .then(|| wait.unwrap_or_else(|| self.connection.wait_for_request().into()));
    }

    /// Takes memory to run a request of this size. Returns false if it must [wait](Self::reserve).
    pub(crate) fn try_reserve(&mut self, bytes: usize) -> bool {
        let Self { node, connection, request, .. } = self;
        !node.admission.counts_request(bytes, connection)
            || node.admission.request_bytes.try_reserve_any(request, bytes, connection)
    }

    /// Notes that a request has arrived as a whole. From now on the client waits for the node, so
    /// it must not lose its connection for being slow. Returns false if the request is in borrowed
    /// memory, and so must [wait for its turn](Self::admit).
    pub(crate) fn has_arrived(&mut self) -> bool {
        self.unfinished = None;
        self.request_loan.is_none()
    }

    /// Waits until a request that has arrived in borrowed memory may run.
    pub(crate) async fn admit(&mut self) -> io::Result<error::Result<()>> {
        let (loan, budget) = (self.request_loan.take(), &self.node.admission.request_bytes);
        let bytes = Loan::bytes_of(&loan);
        if budget.try_reserve_any(&mut self.request, bytes, &self.connection) {
            return Ok(Ok(()));
        }
        self.reserve(bytes).await
    }

    /// Waits for the memory of an incomplete request, and sends replies meanwhile.
    pub(crate) async fn hold(&mut self, bytes: usize) -> io::Result<error::Result<()>> {
        let _queue = self.charge_receive_queue(bytes);
        let held = self.reserve(bytes).await?;
        self.request_loan = None;
        Ok(held.map(|()| self.unfinished = Some(self.connection.wait_for_request().into())))
    }

    /// Waits until the pool has memory for the rest of a large request's present argument, which
    /// has `expected` bytes.
    pub(crate) async fn grow(&mut self, expected: usize) -> io::Result<error::Result<()>> {
        let bytes = expected.saturating_sub(self.input.len()).max(MOST_READ_BYTES);
        if self.request_loan.is_some() || pool::may_arrive(bytes) {
            return Ok(Ok(()));
        }
        let (was_due, _queue) =
            (self.unfinished.take().is_some(), self.charge_receive_queue(bytes));
        let permit = self.send_during(timeout(REQUEST_PATIENCE, Permit::take(bytes))).await?;
        self.unfinished = was_due.then(|| self.connection.wait_for_request().into());
        Ok(permit.map(drop).map_err(|_| Error::no_memory(bytes)))
    }

    /// Counts the socket's receive queue as memory: it fills with up to `bytes` while the node
    /// waits.
    pub(crate) fn charge_receive_queue(&self, bytes: usize) -> Option<SocketCharge> {
        let queue = SockRef::from(socket(self.stream)).recv_buffer_size().unwrap_or(0);
        SocketCharge::new(queue.min(bytes) as u64)
    }

    /// Waits for the memory of a request.
    pub(crate) async fn reserve(&mut self, bytes: usize) -> io::Result<error::Result<()>> {
        let (node, connection) = (Arc::clone(&self.node), Arc::clone(&self.connection));
        let (budget, mut memory) = (&node.admission.request_bytes, self.request.take());
        let held = budget.reserve(&mut memory, bytes, &connection, REQUEST_PATIENCE);
        let held = self.send_during(held).await?;
        Ok(held.map(|()| self.request = memory))
    }

    /// Sends replies during a wait for memory, and reads nothing.
    pub(crate) async fn send_during<T>(&mut self, wait: impl Future<Output = T>) -> io::Result<T> {
        self.read_buffer_memory = None;
        // A client that is blocked in its write cannot read.
        self.unread.take_if(|_| self.output.len() < BACKLOG_BYTES);
        let mut wait = pin!(wait);
        poll_fn(|cx| {
            let _ = self.poll_send(cx)?;
            self.output.shrink(IDLE_OUTPUT_BYTES);
            wait.as_mut().poll(cx).map(io::Result::Ok)
        })
        .await
    }

    /// Waits until the response budget has `bytes` for a reply. Sends earlier replies meanwhile.
    pub(crate) async fn make_room(&mut self, bytes: usize) -> Result<(), End> {
        if !ResponsePermit::is_needed(bytes) || self.is_lost() {
            return Ok(());
        }
        let (node, connection) = (Arc::clone(&self.node), Arc::clone(&self.connection));
        let peer = Arc::clone(&self.peer);
        let mut room = pin!(node.admission.responses.reserve_for(bytes, &connection));
        let room = loop {
            if let Some(room) = room.as_mut().now_or_never() {
                break room;
            }
            // Replies that were sent count no longer, but their buffer may be large.
            self.output.shrink(IDLE_OUTPUT_BYTES);
            let is_unread = !self.output.is_empty();
            if is_unread {
                self.unread.get_or_insert_with(|| connection.wait());
            }
            tokio::select! {
                room = &mut room => break room,
                sent = self.progress(false), if is_unread => {
                    sent?;
                }
                end = peer.killed() => return Err(end),
                () = connection.cut() => {
                    return Err(End::Lost(io::ErrorKind::ConnectionAborted.into()));
                }
            }
        };
        ResponseBudget::merge(&mut self.budget, room);
        Ok(())
    }

    /// Sends the replies. If the client leaves many unread, reads its next commands meanwhile, and
    /// returns when the node should execute them.
    pub(crate) async fn send(&mut self) -> Result<(), End> {
        self.send_all_but(BACKLOG_BYTES).await
    }

    /// Sends the replies until fewer than `most` bytes are pending, or the client waits until the
    /// node reads. What TLS has buffered counts as sent, unless `most` is 0.
    ///
    /// The commands of a lost client go on, so this fails only once that client has left.
    pub(crate) async fn send_all_but(&mut self, most: usize) -> Result<(), End> {
        let sent = if self.output.is_empty() {
            // Nothing else would tell that the client has gone.
            self.stream_error().map_err(End::Lost)
        } else if let Poll::Ready(sent) = poll_fn(|cx| Poll::Ready(self.poll_send(cx))).await {
            sent.map_err(End::Lost)
        } else {
            // Boxed, so that an idle connection does not keep its size.
            Box::pin(self.wait_for_reader(most)).await
        };
        match sent {
            Err(End::Lost(error)) => self.lose(error.kind()),
            sent => sent?,
        }
        self.lost.filter(|_| self.has_left(false)).map_or(Ok(()), |why| Err(End::Lost(why.into())))
    }

    /// Whether the client has left: see `departure`.
    pub(crate) fn has_left(&mut self, has_blocked: bool) -> bool {
        let is_known = self.has_ended || self.is_lost();
        self.departure.has_left(has_blocked, || is_known || is_closed_by_peer(socket(self.stream)))
    }

    /// Gives up on the client: forgets its replies. Its pops go back when this is dropped.
    pub(crate) fn lose(&mut self, why: io::ErrorKind) {
        self.lost.get_or_insert(why);
        (self.output, self.unread) = (Output::default(), None);
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.lost.is_some()
    }

    /// Awaits the outcome of a command. If that `pops`, its client gets an error after a minute,
    /// and loses its connection. The node waits on, so that the job can go back.
    pub(crate) async fn outlast<T>(
        &mut self,
        pops: bool,
        mut outcome: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        if pops {
            match Box::pin(timeout(POP_TIMEOUT, self.attend(outcome.as_mut()))).await {
                Ok(outcome) => return outcome,
                Err(_) => Box::pin(self.give_up_on_pop()).await,
            }
        }
        self.attend(outcome).await
    }

    /// Awaits the outcome of a command, which is not retried once its client has left.
    pub(crate) fn attend<T>(
        &mut self,
        outcome: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = T> {
        retries::checking(outcome, || self.check_present().inspect_err(|_| self.has_refused = true))
    }

    /// Refuses a command, or its next attempt, if the client has left.
    pub(crate) fn check_present(&mut self) -> error::Result<()> {
        let has_left = !planted::has(Bug::StaleCommands) && self.has_left(false);
        if has_left { Err(has_left_error()) } else { Ok(()) }
    }

    async fn give_up_on_pop(&mut self) {
        if !self.is_lost() {
            let why = "the pop was not committed within a minute; if it is later, the job of a \
                       single pop goes back";
            self.output.write(Version::Two, Error::OutcomeUnknown(why.into()).into());
            drop(poll_fn(|cx| Poll::Ready(self.poll_send(cx))).await);
        }
        self.connection.log_closing("its pop was not committed within a minute");
        drop(SockRef::from(socket(self.stream)).shutdown(Shutdown::Both));
        self.lose(io::ErrorKind::TimedOut);
    }

    /// Keeps the pop of the last reply until that is sent.
    pub(crate) fn keep_until_sent(&mut self, pop: UnsentPop) {
        self.unsent_pops.get_or_insert_default().push(pop, self.output.unsent_bytes());
    }

    /// Keeps a pop of a client that has left. It goes back with the others, when this is dropped.
    pub(crate) fn undo(&mut self, pop: UnsentPop) {
        self.unsent_pops.get_or_insert_default().push_undone(pop);
    }

    /// The slow path of `send_all_but`: the socket is full. Sends and reads ahead in turn.
    async fn wait_for_reader(&mut self, most: usize) -> Result<(), End> {
        let (peer, connection) = (Arc::clone(&self.peer), Arc::clone(&self.connection));
        // Neither returns. `give_way` closes this connection if the node runs out of memory, and
        // `make_room` closes stalled connections while this one lacks the response budget.
        let mut give_way = pin!(connection.give_way());
        let mut make_room = pin!(connection.make_room(Shortage::Replies));
        loop {
            self.output.shrink(IDLE_BYTES);
            let (has_budget, is_full) = (self.take_budget(), self.is_full());
            // A client that gets no memory at all may be blocked in its write, and so waits for the
            // node. It must not count as stalled.
            let waits_for_client = has_budget
                || self.request.as_ref().is_some_and(RequestMemory::is_large)
                || RequestBudget::is_needed(Loan::bytes_of(&self.request_loan))
                || self.budget.as_ref().is_some_and(|budget| budget.bytes() > 0);
            if !waits_for_client {
                // Nor can it finish a small request meanwhile.
                self.release();
            }
            self.unread =
                waits_for_client.then(|| self.unread.take().unwrap_or_else(|| connection.wait()));
            // If the replies are smaller than their commands, executing more commands frees memory.
            let saves_memory =
                most == BACKLOG_BYTES && !is_full && self.buffered_bytes() < self.received;
            if has_budget && (self.output.len() < most || saves_memory || is_full && self.is_stuck)
            {
                return Ok(());
            }
            let reads = has_budget && !is_full && !self.has_ended;
            tokio::select! {
                is_sent = self.progress(reads) => match is_sent? {
                    true => return Ok(()),
                    false => give_way.set(connection.give_way()),
                },
                end = peer.killed() => return Err(end),
                () = connection.cut() => {
                    return Err(End::Lost(io::ErrorKind::ConnectionAborted.into()));
                }
                never = &mut give_way => match never {},
                never = &mut make_room, if !has_budget => match never {},
                () = sleep(PERMIT_TIMEOUT / 10), if !has_budget => {}
                () = sleep(PERMIT_TIMEOUT), if has_budget && is_full => self.is_stuck = true,
            }
        }
    }

    /// Sends the last replies ([`End`]), and ignores what the client still sends.
    pub(crate) async fn finish(&mut self) -> io::Result<()> {
        let peer = Arc::clone(&self.peer);
        while !self.output.is_empty() {
            (self.ahead, self.ahead_bytes) = (VecDeque::new(), 0);
            tokio::select! {
                biased;
                is_sent = self.progress(!self.has_ended) => if is_sent? { break },
                _ = peer.killed() => break,
            }
        }
        Ok(())
    }

    /// Holds the permit of a large reply until the reply is sent.
    pub(crate) fn keep_permit(&mut self, room: Option<ResponsePermit>) {
        if room.is_none() {
            return;
        }
        ResponseBudget::merge(&mut self.budget, room);
        // Shrink the permit: building the reply took more memory than the reply does.
        self.take_budget();
    }

    /// Tells long work whether the client is still there.
    pub(crate) fn presence(&self) -> Option<Presence> {
        Presence::of(socket(self.stream))
    }

    /// Whether the pending replies have reached their limit, so that commands must be refused.
    pub(crate) fn is_over(&self) -> bool {
        self.output.len() >= self.limit() - self.borrowed_bytes().min(self.ahead_bytes)
    }

    /// Whether nothing more may be read ahead.
    fn is_full(&self) -> bool {
        self.buffered_bytes() + MOST_READ_BYTES > self.limit()
    }

    /// The most bytes of the buffers: what they have borrowed, and their share of the rest.
    fn limit(&self) -> usize {
        self.guaranteed_bytes() + self.borrowed_bytes()
    }

    fn guaranteed_bytes(&self) -> usize {
        let all = self.node.admission.responses.bytes();
        (all - all / 4).max(BACKLOG_BYTES)
    }

    fn borrowed_bytes(&self) -> usize {
        self.budget.as_ref().map_or(0, ResponsePermit::borrowed_bytes)
    }

    fn buffered_bytes(&self) -> usize {
        let pops = self.unsent_pops.as_ref().map_or(0, |pops| pops.bytes());
        self.output.len() + self.unwritten + self.ahead_bytes + pops
    }

    /// Takes as much memory as the buffers need. Returns false if the node has too little.
    fn take_budget(&mut self) -> bool {
        let queue = if self.has_messages { self.connection.backlog_bytes() as usize } else { 0 };
        let bytes = self.buffered_bytes() + queue;
        self.node.admission.responses.resize_for(&mut self.budget, bytes, &self.connection)
    }

    /// Waits until something was sent, or read ahead. Returns whether all was sent.
    async fn progress(&mut self, reads: bool) -> io::Result<bool> {
        let before = self.output.len();
        let is_sent = poll_fn(|cx| {
            let is_sent = self.poll_send(cx)?.is_ready();
            let has_read = reads && self.poll_ahead(cx)?.is_ready();
            if is_sent || has_read || self.output.len() < before {
                Poll::Ready(io::Result::Ok(is_sent))
            } else {
                Poll::Pending
            }
        });
        is_sent.await
    }

    /// Writes replies as far as the socket takes them. Ready once all are flushed.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while let Some(written) = self.output.with_next(|next| match next {
            [only] => Pin::new(&mut *self.stream).poll_write(cx, only),
            parts => Pin::new(&mut *self.stream).poll_write_vectored(cx, parts),
        }) {
            self.connection.record_write(&written);
            let written = ready!(written)?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.advance(written);
            self.unsent_pops.iter_mut().for_each(|pops| pops.advance(written));
            self.is_stuck = false;
            self.node.metrics.redis.written_bytes.inc_by(written as u64);
        }
        ready!(self.connection.poll_flush(self.stream, cx))?;
        self.output.flushed();
        self.unsent_pops.take_if(|pops| pops.bytes() == 0);
        (self.unread, self.received, self.has_messages) = (None, 0, false);
        self.keep_loan_for_ahead();
        Poll::Ready(Ok(()))
    }

    /// All replies are sent. Commands that were read ahead keep only borrowed memory, because they
    /// may wait for the guaranteed part when they run.
    fn keep_loan_for_ahead(&mut self) {
        let bytes = self.borrowed_bytes().min(self.ahead_bytes);
        if bytes == 0 {
            self.budget = None;
        } else {
            self.node.admission.responses.resize_for(&mut self.budget, bytes, &self.connection);
        }
    }

    fn poll_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.ahead.back().is_none_or(|last| last.len() == last.capacity()) {
            self.ahead.push_back(BytesMut::with_capacity(MOST_READ_BYTES));
        }
        let Some(last) = self.ahead.back_mut() else { return Poll::Pending };
        let read = ready!(pin!(self.stream.read_buf(last)).poll(cx))?;
        self.ahead_bytes += read;
        self.has_read(read);
        Poll::Ready(Ok(()))
    }

    /// Records that `read` bytes have arrived; 0 is the end of the stream.
    fn has_read(&mut self, read: usize) {
        self.arrivals += 1;
        self.departure.has_read(read, || self.node.stalls.earliest_arrival());
        self.received = self.received.saturating_add(read);
        self.has_ended |= read == 0;
        self.connection.record_transfer(read);
        self.large_reads = if read >= WINDOW_BYTES { self.large_reads + 1 } else { 0 };
        if self.large_reads == BULK_READS {
            self.large_reads = 0;
            self.connection.widen_queue(socket(self.stream));
        }
        self.node.metrics.redis.read_bytes.inc_by(read as u64);
    }

    /// The error that has ended the connection, if one has.
    fn stream_error(&self) -> io::Result<()> {
        socket(self.stream).take_error()?.map_or(Ok(()), Err)
    }
}
