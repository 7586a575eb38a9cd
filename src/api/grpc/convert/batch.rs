//! Converts a Batch message into requests of the service, and their outcomes into its results.
//!
//! All operations are checked before any is executed. Transactions have the same operations and
//! results, so `txn` uses this module too.

use prost::Message;

use super::{
    Convert, check_unset, consistency,
    elements::elements_response,
    get_response, prefixed, session,
    write::{delete_response, increment_response, set_response, touch_response},
};
use crate::{
    api::grpc::errors,
    error::{Error, Result},
    proto::v1::{self as pb, batch_operation::Operation as Wire},
    service::{
        Completed, KeyspaceName, Read, Request, ValuePart, Write,
        outcomes::{KeyOutcome, typed},
        too_many_values,
    },
    state::{
        MAX_BATCH_BYTES, MAX_BATCH_OPERATIONS, MAX_BATCH_PREVIOUS, ONE_ELEMENT_BYTES, Operation,
        SessionId, TxnOperation,
    },
    time::UnixMillis,
};

/// A checked batch.
#[derive(Debug)]
pub(in crate::api::grpc) struct Batch {
    /// The operations. In a session they are a single write.
    pub(in crate::api::grpc) requests: Vec<Request>,
    /// The number of operations in the message.
    pub(in crate::api::grpc) operations: usize,
    /// Bytes of keys and values.
    pub(in crate::api::grpc) bytes: usize,
}

impl TryFrom<pb::BatchRequest> for Batch {
    type Error = Error;

    fn try_from(request: pb::BatchRequest) -> Result<Self> {
        let count = request.operations.len();
        if !(1..=MAX_BATCH_OPERATIONS).contains(&count) {
            return Err(Error::Invalid(format!(
                "the batch has {count} operations; send 1 to {MAX_BATCH_OPERATIONS}"
            )));
        }
        let consistency = consistency(request.read)?;
        let session = session(request.session)?;
        let mut operations = Vec::with_capacity(count);
        let (mut bytes, mut returning, mut has_large_value) = (0, 0, false);
        for (i, operation) in request.operations.into_iter().enumerate() {
            let operation = batch_operation(operation, "batch").map_err(|error| {
                prefixed(error, &format!("operation {i} of the batch (counted from 0): "))
            })?;
            bytes += operation.1.payload_bytes();
            has_large_value |= operation.1.longest().is_large();
            if let TxnOperation::Write(write) = &operation.1 {
                returning += usize::from(write.returns_value());
            }
            operations.push(operation);
        }
        // A batch with a large value is limited only by the size of a request.
        if bytes > MAX_BATCH_BYTES && !has_large_value {
            return Err(Error::Invalid(format!(
                "the keys and values of the batch have {bytes} bytes and the limit is \
                 {MAX_BATCH_BYTES}; split it"
            )));
        }
        if returning > MAX_BATCH_PREVIOUS {
            return Err(Error::Invalid(format!(
                "{returning} writes of the batch ask for a value (such as the previous one) and at \
                 most {MAX_BATCH_PREVIOUS} may; split it"
            )));
        }
        let requests = match session {
            Some(session) => vec![Request::Write(session_write(operations, session, returning)?)],
            None => operations
                .into_iter()
                .map(|(keyspace, operation)| {
                    Request::new(keyspace, operation, ValuePart::Whole, consistency)
                })
                .collect(),
        };
        Ok(Self { requests, operations: count, bytes })
    }
}

/// Turns the batch of a session into one write, whose outcome the session keeps. `returning` is the
/// number of its writes that return a value.
fn session_write(
    operations: Vec<(KeyspaceName, TxnOperation)>,
    session: SessionId,
    returning: usize,
) -> Result<Write> {
    let mut keyspace = None;
    let mut writes = Vec::with_capacity(operations.len());
    for (i, (name, operation)) in operations.into_iter().enumerate() {
        let TxnOperation::Write(mut operation) = operation else {
            return Err(Error::Invalid(format!(
                "operation {i} of the batch (counted from 0) is a get, but in a session a batch \
                 may only write; send reads in another batch"
            )));
        };
        if *keyspace.get_or_insert_with(|| name.clone()) != name {
            return Err(Error::Invalid(format!(
                "operation {i} of the batch (counted from 0) is in another keyspace than the \
                 first, but in a session a batch writes to one keyspace; split it"
            )));
        }
        if let Operation::Take { take, .. } = &mut operation {
            // The session keeps the elements, so the limit is lower.
            take.most_bytes = ONE_ELEMENT_BYTES as u64;
        }
        writes.push(operation);
    }
    if returning > 1 {
        return Err(Error::Invalid(format!(
            "{returning} operations of the batch ask for a value, and in a session at most 1 may, \
             because the session keeps the outcome; split it"
        )));
    }
    Ok(Write {
        keyspace: keyspace.unwrap_or_default(),
        session: Some(session),
        operation: Operation::Batch(writes),
    })
}

/// Reads one operation of a batch or a transaction, which is its `parent`. The parent has the read
/// options and the session for all its operations.
pub(super) fn batch_operation(
    operation: pb::BatchOperation,
    parent: &str,
) -> Result<(KeyspaceName, TxnOperation)> {
    let session_unset =
        |session: &Option<pb::Session>| check_unset(session.is_some(), "session", parent);
    let write = match operation.operation {
        Some(Wire::Get(request)) => {
            check_unset(request.read.is_some(), "read", parent)?;
            let Read { keyspace, key, .. } = request.convert()?;
            return Ok((keyspace, TxnOperation::Get(key)));
        }
        Some(Wire::Set(request)) => {
            session_unset(&request.session)?;
            request.convert()?
        }
        Some(Wire::Delete(request)) => {
            session_unset(&request.session)?;
            request.convert()?
        }
        Some(Wire::Increment(request)) => {
            session_unset(&request.session)?;
            request.convert()?
        }
        Some(Wire::Touch(request)) => {
            session_unset(&request.session)?;
            request.convert()?
        }
        Some(Wire::Edit(request)) => {
            session_unset(&request.session)?;
            request.convert()?
        }
        Some(Wire::Take(request)) => {
            session_unset(&request.session)?;
            request.convert()?
        }
        Some(Wire::Move(request)) => {
            session_unset(&request.session)?;
            request.convert()?
        }
        Some(Wire::Look(request)) => {
            check_unset(request.read.is_some(), "read", parent)?;
            let Read { keyspace, key, look, .. } = request.convert()?;
            let read = look.map(|look| TxnOperation::Query(key.clone(), look));
            return Ok((keyspace, read.unwrap_or(TxnOperation::Get(key))));
        }
        None => {
            return Err(Error::Invalid(
                "it is empty; set one of get, set, delete, increment, touch, edit, take, look, move"
                    .into(),
            ));
        }
    };
    Ok((write.keyspace, TxnOperation::Write(write.operation)))
}

/// The results of a batch. gRPC clients refuse a response above 4 MiB by default, and would lose
/// the values that the writes have removed. So errors replace the results of reads, from the last
/// to the first, until the response fits.
pub(in crate::api::grpc) fn batch_results(
    results: Vec<Completed>,
    are_reads: &[bool],
) -> Vec<pb::BatchResult> {
    /// Leaves room for the header, and for the frame of a pipeline.
    const MOST_BYTES: usize = MAX_BATCH_BYTES - 1024;
    // Protobuf adds a tag and a length to each result: up to 5 bytes.
    let size = |result: &pb::BatchResult| 5 + result.encoded_len();
    let mut results: Vec<_> = results.into_iter().map(batch_result).collect();
    let mut bytes: usize = results.iter().map(size).sum();
    for (result, _) in results.iter_mut().zip(are_reads).rev().filter(|(_, is_read)| **is_read) {
        if bytes <= MOST_BYTES {
            break;
        }
        let error = errors::in_batch(&too_many_values());
        let refused = pb::BatchResult { result: Some(pb::batch_result::Result::Error(error)) };
        if let Some(saved) = size(result).checked_sub(size(&refused)) {
            (*result, bytes) = (refused, bytes - saved);
        }
    }
    results
}

/// The result of one operation of a batch.
fn batch_result(completed: Completed) -> pb::BatchResult {
    let Completed { outcome, ttl_clock } = completed;
    let result = outcome.and_then(|outcome| operation_result(typed(outcome)?, ttl_clock));
    let result =
        result.unwrap_or_else(|error| pb::batch_result::Result::Error(errors::in_batch(&error)));
    pb::BatchResult { result: Some(result) }
}

/// The result of one operation of a batch or a transaction. Remaining TTLs count from `ttl_clock`.
pub(super) fn operation_result(
    outcome: KeyOutcome,
    ttl_clock: UnixMillis,
) -> Result<pb::batch_result::Result> {
    use pb::batch_result::Result as Wire;
    Ok(match outcome {
        KeyOutcome::Get(found) => Wire::Get(get_response(None, found, ttl_clock)?),
        KeyOutcome::Set(done) => Wire::Set(set_response(None, done, ttl_clock)),
        KeyOutcome::Delete(done) => Wire::Delete(delete_response(None, done, ttl_clock)),
        KeyOutcome::Increment(done) => Wire::Increment(increment_response(None, done, ttl_clock)),
        KeyOutcome::Touch(done) => Wire::Touch(touch_response(None, done, ttl_clock)),
        KeyOutcome::Elements(done) => Wire::Elements(elements_response(None, done, ttl_clock)),
    })
}
