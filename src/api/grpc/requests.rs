//! Reads the gRPC messages of a request body, within the node's memory for requests.
//!
//! A large message needs a part of the request budget before it runs. If the node can lend free
//! memory (a `Loan`), the message first arrives and then waits for the budget. Otherwise it waits
//! as soon as its length prefix has arrived, and the rest stays with the client. Each message has
//! its own buffer, so an idle stream has none.

use std::{future::poll_fn, io::Read, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures::FutureExt;
use hyper::{HeaderMap, body::Body};
use tokio::{
    task::yield_now,
    time::{Instant, timeout, timeout_at},
};
use tonic::metadata::MetadataMap;

use super::{MAX_REQUEST_BYTES, errors, large_values::most_request_bytes, paced::Caller};
use crate::{
    admission::{
        Admission, ClientWait, Loan, MEDIUM_BYTES, REQUEST_PATIENCE, RequestBudget, RequestMemory,
        pool::{self, Permit},
    },
    error::{Error, Result},
    net::RequestBody,
};

/// The bytes before a message: one flag for compression, and the length in four bytes.
pub(super) const PREFIX_BYTES: usize = 5;
/// How long a single request may take to arrive, and a message of a stream may make no progress.
/// A request on loan delays nobody, and may share its link with many. So it only needs progress.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A message that is not decoded yet.
pub(super) struct Received {
    pub(super) message: Bytes,
    /// Its part of the request budget. A small message usually needs none.
    pub(super) memory: Option<RequestMemory>,
}

/// Splits a request body into messages.
pub(super) struct Requests {
    body: RequestBody,
    /// The rest of the last frame.
    data: Bytes,
    is_gzip: bool,
    /// False if the body must have exactly one message.
    is_stream: bool,
    /// Whether the message is so long that it only needs progress, as on a stream.
    has_large_value: bool,
    /// The memory in which the message arrives, if it is borrowed.
    loan: Option<Loan>,
    /// How much longer the message may wait for memory.
    memory_wait_left: Duration,
    /// Set while the node waits for the client's data: since when, and the guard by which the node
    /// detects a stalled client.
    client_wait: Option<(Instant, ClientWait)>,
}

impl Requests {
    /// A stream of messages.
    pub(super) fn new(body: RequestBody, metadata: &MetadataMap) -> Self {
        let is_gzip = metadata.get("grpc-encoding").is_some_and(|encoding| encoding == "gzip");
        let (data, memory_wait_left) = (Bytes::new(), REQUEST_PATIENCE);
        Self {
            body,
            data,
            is_gzip,
            is_stream: true,
            has_large_value: false,
            loan: None,
            memory_wait_left,
            client_wait: None,
        }
    }

    /// Reads a body with exactly one message. A wait for memory takes up to half of `timeout`, and
    /// is deducted from it.
    pub(super) async fn read_single(
        &mut self,
        caller: &Caller,
        timeout: &mut Duration,
    ) -> Result<Received> {
        (self.is_stream, self.memory_wait_left) = (false, *timeout / 2);
        let received = self.read(caller).await?;
        let received = received.ok_or_else(|| errors::unreadable("the message is missing"))?;
        if self.fill(caller, true).await? {
            return Err(errors::unreadable("more data follow the message"));
        }
        *timeout -= *timeout / 2 - self.memory_wait_left;
        self.client_wait = None;
        Ok(received)
    }

    /// The next message of a stream; `None` at its end.
    pub(super) async fn next(&mut self, caller: &Caller) -> Result<Option<Received>> {
        let received = self.read(caller).await;
        (self.client_wait, self.loan, self.memory_wait_left) = (None, None, REQUEST_PATIENCE);
        received
    }

    /// Reads and decompresses one message, and reserves its memory. `None` at the end of the body.
    async fn read(&mut self, caller: &Caller) -> Result<Option<Received>> {
        if !self.fill(caller, !self.is_stream).await? {
            return Ok(None);
        }
        let mut prefix = self.take(caller, PREFIX_BYTES).await?;
        let (is_compressed, length) = (prefix.get_u8() != 0, prefix.get_u32() as usize);
        drop(prefix);
        check_length(caller, length)?;
        self.has_large_value = length > MAX_REQUEST_BYTES;
        if is_compressed && !self.is_gzip {
            return Err(not_gzip());
        }
        let Admission { request_bytes: budget, backlog, .. } = &*caller.api.admission;
        let (connection, address) = (&caller.connection, caller.connection.address().ip());
        let (is_large, mut memory) = (RequestBudget::is_needed(length), None);
        // Load shedding: refuse a large single request at once if the backlog of its address would
        // probably take more than half of the time that it may wait.
        let has_deadline = is_large && !self.is_stream;
        if has_deadline
            && budget.has_queue()
            && backlog.is_longer_than(self.memory_wait_left / 2, address)
            && !budget.try_reserve(&mut memory, length, connection)
        {
            self.body.record_refusal();
            return Err(budget.refusal());
        }
        let pending = has_deadline.then(|| backlog.join(length, address));
        // Without a loan, the message needs its memory before it arrives. With one, afterwards.
        if memory.is_none() && !(is_large && connection.resize_loan(&mut self.loan, length)) {
            self.reserve(caller, &mut memory, length).await?;
        }
        let mut message = self.take(caller, length).await?;
        if let Some(_loan) = self.loan.take() {
            self.reserve(caller, &mut memory, length).await?;
        }
        if let Some(pending) = pending {
            pending.runs();
        }
        if is_compressed {
            self.client_wait = None;
            message = Box::pin(self.gunzip(caller, &message, &mut memory)).await?;
        }
        Ok(Some(Received { message, memory }))
    }

    /// Waits until `memory` covers `bytes` of the request budget, if a message of that size counts.
    async fn reserve(
        &mut self,
        caller: &Caller,
        memory: &mut Option<RequestMemory>,
        bytes: usize,
    ) -> Result<()> {
        let (budget, connection) = (&caller.api.admission.request_bytes, &caller.connection);
        if caller.api.admission.counts_request(bytes, connection)
            && !budget.try_reserve_any(memory, bytes, connection)
        {
            self.client_wait = None;
            // The connection counts as a holder of memory already: the budget grants the memory
            // even to a stream that is not polled, because its responses are unread.
            let _held = connection.hold_request();
            let (begun, _paused) = (Instant::now(), self.body.pause());
            Box::pin(budget.reserve(memory, bytes, connection, self.memory_wait_left)).await?;
            self.memory_wait_left = self.memory_wait_left.saturating_sub(begun.elapsed());
        }
        Ok(())
    }

    /// Waits until the pool has memory for `bytes` more of a large message.
    async fn grow(&mut self, bytes: usize) -> Result<()> {
        if !pool::may_arrive(bytes) {
            self.client_wait = None;
            let (begun, _paused) = (Instant::now(), self.body.pause());
            let taken = Box::pin(timeout(self.memory_wait_left, Permit::take(bytes))).await;
            drop(taken.map_err(|_| Error::no_memory(bytes))?);
            self.memory_wait_left = self.memory_wait_left.saturating_sub(begun.elapsed());
        }
        Ok(())
    }

    /// The next bytes. They are copied only if they come in several frames.
    async fn take(&mut self, caller: &Caller, length: usize) -> Result<Bytes> {
        if self.data.len() >= length {
            return Ok(self.data.split_to(length));
        }
        let mut joined = BytesMut::new();
        while joined.len() < length {
            let missing = length - joined.len();
            if length > MEDIUM_BYTES && self.loan.is_none() {
                self.grow(missing).await?;
            }
            if !self.fill(caller, true).await? {
                return Err(errors::unreadable(&format!("the message lacks {missing} bytes")));
            }
            joined.reserve(missing);
            joined.extend_from_slice(&self.data.split_to(missing.min(self.data.len())));
        }
        Ok(joined.freeze())
    }

    /// Waits until `data` is not empty; false at the end of the body. `are_due` says that the
    /// client owes more data, so that `ARRIVAL_TIMEOUT` applies.
    async fn fill(&mut self, caller: &Caller, are_due: bool) -> Result<bool> {
        while self.data.is_empty() {
            if self.body.is_end_stream() {
                return Ok(false);
            }
            let mut next = poll_fn(|cx| self.body.poll_data(cx));
            let data = match (&mut next).now_or_never() {
                Some(data) => data,
                None if are_due => {
                    let now = Instant::now();
                    let (since, _) = self
                        .client_wait
                        .get_or_insert_with(|| (now, caller.connection.wait_for_request()));
                    let from = if self.is_stream || self.has_large_value { now } else { *since };
                    let deadline = from + ARRIVAL_TIMEOUT;
                    Box::pin(timeout_at(deadline, next)).await.map_err(|_| arrival_timed_out())?
                }
                None => next.await,
            };
            let Some(data) = data.map_err(|error| self.broken(&error))? else { return Ok(false) };
            self.data = data;
            // For a message on loan, any progress restarts the timeout.
            self.client_wait.take_if(|_| self.loan.is_some());
        }
        Ok(true)
    }

    fn broken(&self, error: &h2::Error) -> Error {
        if !self.is_stream {
            return errors::unreadable(&format!("the stream broke: {error}"));
        }
        Error::Unavailable(format!(
            "the request stream broke: {error}; operations without a response were not accepted"
        ))
    }

    /// Decompresses a message. Its memory grows as if it had arrived uncompressed.
    async fn gunzip(
        &mut self,
        caller: &Caller,
        compressed: &[u8],
        memory: &mut Option<RequestMemory>,
    ) -> Result<Bytes> {
        /// The task yields after each slice of this many decompressed bytes.
        const SLICE_BYTES: usize = 64 * 1024;
        let (mut decoder, mut message) = (GzDecoder::new(compressed), Vec::new());
        loop {
            let read = decoder.by_ref().take(SLICE_BYTES as u64).read_to_end(&mut message);
            let read = read.map_err(|why| errors::unreadable(&format!("it is no gzip: {why}")))?;
            check_length(caller, message.len())?;
            let is_whole = read < SLICE_BYTES;
            // The decoder has buffers of its own while it waits.
            let bytes = message.len() + if is_whole { 0 } else { compressed.len() + SLICE_BYTES };
            self.reserve(caller, memory, bytes).await?;
            if is_whole {
                message.shrink_to_fit();
                return Ok(message.into());
            }
            if message.len() > MEDIUM_BYTES {
                // The vector doubles.
                self.grow(message.len()).await?;
            }
            yield_now().await;
        }
    }
}

/// Refuses a message that is too long. A cluster that allows large values has a higher limit.
fn check_length(caller: &Caller, bytes: usize) -> Result<()> {
    if bytes <= MAX_REQUEST_BYTES {
        return Ok(());
    }
    match caller.api.frontend.value_limit() {
        limit if bytes <= most_request_bytes(limit) => Ok(()),
        limit if limit.allows_large() => Err(limit.exceeded_by("the request", bytes)),
        _ => Err(errors::too_long()),
    }
}

/// Refuses a stream that announces an unknown compression, before its first message.
pub(super) fn check_encoding(headers: &HeaderMap) -> Result<()> {
    let encoding = headers.get("grpc-encoding");
    if encoding.is_none_or(|name| name == "gzip" || name == "identity") {
        Ok(())
    } else {
        Err(not_gzip())
    }
}

fn not_gzip() -> Error {
    let why = "the request has another compression than gzip; use gzip, or none";
    Error::Unimplemented(why.into())
}

fn arrival_timed_out() -> Error {
    let why = format!("the request did not arrive within {ARRIVAL_TIMEOUT:?}; send it again");
    Error::DeadlineExceeded(why)
}
