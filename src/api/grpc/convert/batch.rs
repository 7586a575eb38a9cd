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
        TxnOperation,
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
        // A session keeps one outcome, so its operations become one write.
        let mut requests = Vec::with_capacity(if session.is_some() { 1 } else { count });
        let mut writes = Vec::with_capacity(if session.is_some() { count } else { 0 });
        let mut first_keyspace = None;
        let (mut bytes, mut returning, mut has_large_value) = (0, 0, false);
        for (i, operation) in request.operations.into_iter().enumerate() {
            let place = |end| format!("operation {i} of the batch (counted from 0){end}");
            let (keyspace, operation) = batch_operation(operation, "batch")
                .map_err(|error| prefixed(error, &place(": ")))?;
            bytes += operation.payload_bytes();
            has_large_value |= operation.longest().is_large();
            if let TxnOperation::Write(write) = &operation {
                returning += usize::from(write.returns_value());
            }
            if session.is_none() {
                requests.push(Request::new(keyspace, operation, ValuePart::Whole, consistency));
            } else {
                let first = first_keyspace.get_or_insert_with(|| keyspace.clone());
                let write = session_write(operation, keyspace == *first);
                writes.push(write.map_err(|error| prefixed(error, &place(" ")))?);
            }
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
        if let Some(keyspace) = first_keyspace {
            if returning > 1 {
                return Err(Error::Invalid(format!(
                    "{returning} operations of the batch ask for a value, and in a session at most \
                     1 may, because the session keeps the outcome; split it"
                )));
            }
            let operation = Operation::Batch(writes);
            requests.push(Request::Write(Write { keyspace, session, operation }));
        }
        Ok(Self { requests, operations: count, bytes })
    }
}

/// Checks an operation of a batch in a session.
fn session_write(operation: TxnOperation, has_first_keyspace: bool) -> Result<Operation> {
    let TxnOperation::Write(mut operation) = operation else {
        let why = "is a get, but in a session a batch may only write; send reads in another batch";
        return Err(Error::Invalid(why.into()));
    };
    if !has_first_keyspace {
        return Err(Error::Invalid(
            "is in another keyspace than the first, but in a session a batch writes to one \
             keyspace; split it"
                .into(),
        ));
    }
    if let Operation::Take { take, .. } = &mut operation {
        // The session keeps the elements, so the limit is lower.
        take.most_bytes = ONE_ELEMENT_BYTES as u64;
    }
    Ok(operation)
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
    if !are_reads.contains(&true) {
        return results;
    }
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
