//! The operations of a pipeline, from messages to answers.
//!
//! Each message becomes an [`Operation`]. Neighbouring reads, and neighbouring writes, then run as
//! one *group*, a [`RequestBatch`]. A *batch*, the client's Batch message, runs alone. Either way
//! the result is a [`RunDone`].

use std::{collections::VecDeque, sync::Arc};

use crate::{
    admission::WorkQuota,
    api::grpc::{
        context::Api,
        convert::{self, Batch, Convert},
        errors, large_values,
        lazy::{Lazy, joined_bytes},
        methods::Method,
    },
    error::{Error, Result},
    proto::v1::{
        self as pb, pipeline_request::Operation as Message, pipeline_response::Result as Wire,
    },
    service::{
        Completed, Ctx, Overflow, Request, RequestBatch, Write,
        outcomes::{KeyOutcome, typed},
    },
    state::{MAX_BATCH_BYTES, MAX_TXN_ANSWER_BYTES, Outcome},
    threshold,
    time::UnixMillis,
};

threshold! {
    /// The most bytes of values that one group of reads returns. A single value always fits.
    const MAX_READ_BYTES = MAX_BATCH_BYTES, at least 1;
}

/// A checked operation.
#[derive(Debug)]
pub(super) enum Operation {
    /// A read or a write.
    Request(Request),
    Batch(Batch),
    /// An invalid operation. Its answer is this error.
    Invalid(Error),
}

impl Operation {
    /// Checks an operation, and returns it with its method for the metrics.
    pub(super) fn new(message: Option<Message>) -> (Method, Self) {
        let write = |write: Result<Write>| write.map(Request::Write).map(Self::Request);
        let (method, operation) = match message {
            Some(Message::Get(request)) => {
                (Method::Get, request.convert().map(Request::read).map(Self::Request))
            }
            Some(Message::Set(request)) => (Method::Set, write(request.convert())),
            Some(Message::Delete(request)) => (Method::Delete, write(request.convert())),
            Some(Message::Increment(request)) => (Method::Increment, write(request.convert())),
            Some(Message::Touch(request)) => (Method::Touch, write(request.convert())),
            Some(Message::Edit(request)) => (Method::Edit, write(request.convert())),
            Some(Message::Take(request)) => (Method::Take, write(request.convert())),
            Some(Message::Move(request)) => (Method::Move, write(request.convert())),
            Some(Message::Look(request)) => {
                (Method::Look, request.convert().map(Request::read).map(Self::Request))
            }
            Some(Message::Txn(request)) => (Method::Txn, write(request.convert())),
            Some(Message::Batch(request)) => (Method::Batch, request.try_into().map(Self::Batch)),
            None => {
                let error = "the request is empty; give one of get, set, delete, increment, touch, \
                             edit, take, look, move, txn, batch";
                (Method::Unknown, Err(Error::Invalid(error.into())))
            }
        };
        (method, operation.unwrap_or_else(Self::Invalid))
    }

    /// The number of operations, including those of a batch or a transaction.
    pub(super) fn count(&self) -> usize {
        match self {
            Self::Request(Request::Write(write)) => write.operation.count(),
            Self::Batch(batch) => batch.operations,
            Self::Request(Request::Read(_)) | Self::Invalid(_) => 1,
        }
    }

    /// The bytes of keys and values.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Request(Request::Read(request)) => request.read.key_bytes(),
            Self::Request(Request::Write(write)) => write.operation.payload_bytes(),
            Self::Batch(batch) => batch.bytes,
            Self::Invalid(_) => 0,
        }
    }
}

/// The result of a group or a batch.
pub(super) struct RunDone {
    /// The answers to its first operations, in order. These are all, unless some are deferred.
    pub(super) answers: Vec<Answer>,
    /// The other operations, whose answers would be too large. They must run before any later ones.
    pub(super) deferred: VecDeque<RequestBatch>,
    /// The revision after its writes; 0 if it had none.
    pub(super) written: u64,
}

/// The response to one operation, without its id.
pub(super) struct Answer {
    pub(super) result: Lazy<Wire>,
    /// The memory that its values take.
    pub(super) value_bytes: usize,
}

impl RunDone {
    /// The same error for `count` operations.
    pub(super) fn failed(api: &Api, error: &Error, count: usize) -> Self {
        api.frontend.count_refusal(error);
        let answer = || Answer { result: Lazy::Ready(failure(error)), value_bytes: 0 };
        let answers = std::iter::repeat_with(answer).take(count).collect();
        Self { answers, deferred: VecDeque::new(), written: 0 }
    }
}

/// Runs a group.
pub(super) async fn run_group(api: Arc<Api>, mut group: RequestBatch, ctx: Ctx) -> RunDone {
    if !ctx.takes_large_values {
        group.limit_takes(MAX_TXN_ANSWER_BYTES);
    }
    let (count, is_write) = (group.results(), group.is_write());
    let mut bytes_left = MAX_READ_BYTES.get();
    let (overflow, work) = (Overflow::Defer, &mut WorkQuota::new(&api.admission.work));
    let done = api.frontend.execute_in_turn(group, &mut bytes_left, overflow, work, ctx).await;
    let mut done = match done {
        Ok(done) => done,
        Err(error) => return RunDone::failed(&api, &error, count),
    };
    MAX_READ_BYTES.note_if(|| !is_write && !done.deferred.is_empty());
    let results = std::mem::take(&mut done.results);
    let answer = |(place, Completed { outcome, ttl_clock })| {
        let value_bytes = outcome.as_ref().map_or(0, Outcome::memory_bytes);
        let header = api.header(done.revision_at(place), done.clock);
        let outcome = outcome.and_then(|outcome| {
            let is_read = !is_write || matches!(outcome, Outcome::Got(_));
            let check = if is_read { large_values::check_read } else { large_values::check_write };
            check(outcome.value_bytes(), ctx).map(|()| outcome)
        });
        let result = Lazy::new(joined_bytes(outcome.iter()), move || {
            let result = outcome.and_then(|outcome| result(header, outcome, ttl_clock));
            result.unwrap_or_else(|error| failure(&error))
        });
        Answer { result, value_bytes }
    };
    RunDone {
        answers: results.into_iter().enumerate().map(answer).collect(),
        deferred: done.deferred,
        written: if is_write { done.revision } else { 0 },
    }
}

/// Runs a batch. It has one answer, with the results of all its operations.
pub(super) async fn run_batch(api: Arc<Api>, batch: Batch, ctx: Ctx) -> RunDone {
    let done = match api.run_batch(batch, ctx).await {
        Ok(done) => done,
        Err(error) => return RunDone::failed(&api, &error, 1),
    };
    let outcomes = done.results.iter().filter_map(|completed| completed.outcome.as_ref().ok());
    let value_bytes = outcomes.map(Outcome::memory_bytes).sum();
    let written = done.revision;
    let result = api.batch_response(done).map(Wire::Batch);
    RunDone { answers: vec![Answer { result, value_bytes }], deferred: VecDeque::new(), written }
}

fn failure(error: &Error) -> Wire {
    Wire::Error(errors::in_pipeline(error))
}

/// The message for an outcome.
fn result(
    header: Option<pb::ResponseHeader>,
    outcome: Outcome,
    ttl_clock: UnixMillis,
) -> Result<Wire> {
    if let Outcome::Txn { .. } = outcome {
        return convert::txn_response(header, typed(outcome)?, None, ttl_clock).map(Wire::Txn);
    }
    Ok(match typed(outcome)? {
        KeyOutcome::Get(found) => Wire::Get(convert::get_response(header, found, ttl_clock)?),
        KeyOutcome::Set(done) => Wire::Set(convert::set_response(header, done, ttl_clock)),
        KeyOutcome::Delete(done) => Wire::Delete(convert::delete_response(header, done, ttl_clock)),
        KeyOutcome::Increment(done) => {
            Wire::Increment(convert::increment_response(header, done, ttl_clock))
        }
        KeyOutcome::Touch(done) => Wire::Touch(convert::touch_response(header, done, ttl_clock)),
        KeyOutcome::Elements(done) => {
            Wire::Elements(convert::elements_response(header, done, ttl_clock))
        }
    })
}
