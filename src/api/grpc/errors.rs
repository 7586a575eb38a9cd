//! Translates an [`Error`] into a gRPC status.
//!
//! A status has a code, a text, and google.rpc details: always ErrorInfo, and RetryInfo if waiting
//! helps. `cache.proto` documents the codes.

use std::{collections::HashMap, time::Duration};

use hyper::Response;
use tonic::{Code, Status, body::Body, metadata::MetadataValue};

use super::MAX_REQUEST_BYTES;
use crate::{
    error::{Error, NodeRef, Rejection},
    proto::{Details, v1 as pb},
    service::ClusterView,
};

/// The gRPC code of an error.
pub(super) fn code(error: &Error) -> Code {
    match error {
        Error::NotLeader { .. } | Error::Unavailable(_) | Error::Starting(_) | Error::Shutdown => {
            Code::Unavailable
        }
        Error::DeadlineExceeded(_) => Code::DeadlineExceeded,
        Error::OutcomeUnknown(_) => Code::Unknown,
        Error::Invalid(_) => Code::InvalidArgument,
        Error::Unauthenticated(_) => Code::Unauthenticated,
        Error::PermissionDenied(_) => Code::PermissionDenied,
        Error::Unimplemented(_) => Code::Unimplemented,
        Error::ResourceExhausted(_) => Code::ResourceExhausted,
        Error::Rejected(rejection) => code_of_rejection(rejection),
        Error::PageExpired { .. } => Code::Aborted,
        Error::Compacted { .. } | Error::ForeignPosition(_) => Code::OutOfRange,
        Error::Storage(_) => Code::Internal,
    }
}

fn code_of_rejection(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::NotOpen
        | Rejection::TooLate
        | Rejection::Elsewhere { .. }
        | Rejection::Apart { .. }
        | Rejection::Frozen
        | Rejection::AwaitingShards
        | Rejection::OutOfStep
        | Rejection::EntryFull => Code::Unavailable,
        Rejection::TooCostly { .. } | Rejection::WriteTooLarge { .. } => Code::InvalidArgument,
        Rejection::NoKeyspace => Code::NotFound,
        Rejection::KeyspaceExists => Code::AlreadyExists,
        Rejection::SessionExists | Rejection::SessionExpired => Code::Aborted,
        Rejection::NoRoom { .. } | Rejection::TooMany { .. } => Code::ResourceExhausted,
        Rejection::ConditionFailed { .. }
        | Rejection::CrossSlot(_)
        | Rejection::NotANumber
        | Rejection::OutOfRange
        | Rejection::WrongType
        | Rejection::HashTooLarge
        | Rejection::CapsTooLarge { .. }
        | Rejection::CapBelowUsage { .. }
        | Rejection::SequenceExpired
        | Rejection::Held
        | Rejection::NotHeld
        | Rejection::AnswerTooLarge { .. } => Code::FailedPrecondition,
        Rejection::Txn { rejection, .. } => code_of_rejection(rejection),
    }
}

/// When to retry; `None` if the same request would fail again.
fn retry_after(error: &Error) -> Option<Duration> {
    if !error.is_retryable() {
        return None;
    }
    Some(match error {
        // Another node can serve the request at once.
        Error::NotLeader { leader: Some(_) } | Error::Shutdown => Duration::ZERO,
        // An election takes about this long, and an overloaded node needs a pause.
        _ => Duration::from_millis(250),
    })
}

/// The leader, if knowing it helps the caller.
fn leader(error: &Error, cluster: &dyn ClusterView) -> Option<NodeRef> {
    match error {
        Error::NotLeader { leader: Some(leader) } => Some(leader.clone()),
        Error::NotLeader { leader: None }
        | Error::Unavailable(_)
        | Error::Starting(_)
        | Error::Shutdown
        | Error::DeadlineExceeded(_)
        | Error::OutcomeUnknown(_)
        | Error::Rejected(Rejection::NotOpen) => cluster.leader(),
        // A stranger learns nothing about the cluster.
        Error::Unauthenticated(_)
        | Error::PermissionDenied(_)
        | Error::Invalid(_)
        | Error::Unimplemented(_)
        | Error::ResourceExhausted(_)
        | Error::Rejected(_)
        | Error::PageExpired { .. }
        | Error::ForeignPosition(_)
        | Error::Compacted { .. }
        | Error::Storage(_) => None,
    }
}

/// The status for an error.
pub(super) fn status(error: &Error, cluster: &dyn ClusterView) -> Status {
    let mut metadata = HashMap::from([("applied".to_owned(), applied(error).to_owned())]);
    if let Some(leader) = leader(error, cluster) {
        metadata.insert("leader".to_owned(), leader.id.to_string());
        metadata.insert("leader_name".to_owned(), leader.name);
        let member = cluster.members().into_iter().find(|member| member.node.id == leader.id);
        if let Some(address) =
            member.map(|m| m.client_address).filter(|address| !address.is_empty())
        {
            metadata.insert("leader_address".to_owned(), address);
        }
    }
    let details =
        Details { reason: error.reason().to_owned(), metadata, retry_after: retry_after(error) };
    let mut status = details.status(code(error), message(error));
    if status.code() == Code::Unimplemented {
        // A client whose compressed request is refused learns from this header what to send. The
        // gRPC specification requires it.
        let encodings = MetadataValue::from_static("gzip,identity");
        status.metadata_mut().insert("grpc-accept-encoding", encodings);
    }
    status
}

/// The error of one operation in a batch.
pub(super) fn in_batch(error: &Error) -> pb::BatchError {
    let applied = match error {
        // The text of a rejection says so already.
        Error::Rejected(_) => "",
        error if error.applied() == Some(false) => "; this operation was not applied",
        _ => "; this operation may have been applied",
    };
    pb::BatchError {
        code: code(error).into(),
        reason: error.reason().to_owned(),
        message: message(error) + applied,
    }
}

/// The error of one operation in a pipeline.
pub(super) fn in_pipeline(error: &Error) -> pb::PipelineError {
    pb::PipelineError {
        code: code(error).into(),
        reason: error.reason().to_owned(),
        message: message(error),
        applied: applied(error).to_owned(),
    }
}

/// The text of an error, with the advice that applies only to gRPC clients.
fn message(error: &Error) -> String {
    match error {
        Error::Rejected(Rejection::AnswerTooLarge { .. }) => {
            format!("{error}; read a large value with its own Get, Look or Take, without a session")
        }
        Error::Rejected(Rejection::NoKeyspace) => {
            format!("{error} (for the Redis database 0, use \"default\")")
        }
        _ => error.to_string(),
    }
}

fn applied(error: &Error) -> &'static str {
    match error.applied() {
        Some(false) => "NO",
        Some(true) => "YES",
        None => "UNKNOWN",
    }
}

/// The error for a request that exceeds [`MAX_REQUEST_BYTES`].
pub(super) fn too_long() -> Error {
    Error::Invalid(format!(
        "the request is longer than the limit of {MAX_REQUEST_BYTES} bytes; split it"
    ))
}

/// The error for a request that cannot be decoded.
pub(super) fn unreadable(why: &str) -> Error {
    Error::Invalid(format!(
        "the request cannot be read: {why}; send a message as defined by larder/v1's protos"
    ))
}

/// Translates a response that the gRPC library made. Responses of Larder have details.
pub(super) fn of_library(response: &Response<Body>) -> Option<Error> {
    if response.headers().contains_key("grpc-status-details-bin") {
        return None;
    }
    of_library_status(&Status::from_header_map(response.headers())?)
}

/// Translates a status that the gRPC library made.
fn of_library_status(status: &Status) -> Option<Error> {
    match status.code() {
        Code::OutOfRange => Some(too_long()),
        // The library's code for a message that it cannot decode. Larder's own have details.
        Code::Internal => Some(unreadable(status.message())),
        Code::Unimplemented => Some(Error::Unimplemented(status.message().to_owned())),
        Code::ResourceExhausted if status.message().starts_with("Error decompressing") => {
            Some(too_long())
        }
        _ => None,
    }
}
