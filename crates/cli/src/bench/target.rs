//! The interface to the measured system.

use std::{fmt, future::Future};

use async_trait::async_trait;
use bytes::Bytes;
use tonic::Code;

use super::{Operation, Other};

/// A key-value service. Each value is one sender on a connection, and a clone is another sender on
/// the same connection.
pub trait Target: Clone + Send + 'static {
    /// Writes a key. Returns once the write is as durable as the system makes it.
    ///
    /// # Errors
    /// The kind of error for the report.
    fn set(
        &mut self,
        key: Bytes,
        value: Bytes,
    ) -> impl Future<Output = Result<(), ErrorKind>> + Send;

    /// Reads a key. A missing key is [`ErrorKind::MISS`].
    ///
    /// # Errors
    /// The kind of error for the report.
    fn get(&mut self, key: Bytes) -> impl Future<Output = Result<(), ErrorKind>> + Send;

    /// Runs an [`Operation::Other`]. By default, this is not supported.
    ///
    /// # Errors
    /// The kind of error for the report.
    fn other(
        &mut self,
        _: Other,
        _key: Bytes,
        _value: Bytes,
    ) -> impl Future<Output = Result<(), ErrorKind>> + Send {
        async { Err(Code::Unimplemented.into()) }
    }

    /// Runs several operations in one request. A system without batches sends them concurrently.
    ///
    /// # Errors
    /// The error of one failed operation. The others may have succeeded. It is a miss only if none
    /// has failed: see [`ErrorKind::worse`].
    fn batch(
        &mut self,
        operations: Vec<Operation>,
    ) -> impl Future<Output = Result<(), ErrorKind>> + Send;

    /// Opens a stream for many operations in flight. By default, this is not supported.
    ///
    /// # Errors
    /// The kind of error for the report.
    fn pipe(&mut self) -> impl Future<Output = Result<Box<dyn Pipe>, ErrorKind>> + Send {
        async { Err(Code::Unimplemented.into()) }
    }
}

/// A stream of operations from one sender.
#[async_trait]
pub trait Pipe: Send {
    /// Whether a new stream would go to another node, because the leader changed. The harness then
    /// finishes the operations in flight and opens a new stream.
    fn is_left_behind(&self) -> bool {
        false
    }

    /// Sends operations. Their ids must ascend over all calls.
    ///
    /// # Errors
    /// The kind of error. The stream is then broken, and all unanswered operations have failed.
    fn send(&mut self, operations: Vec<(u64, Operation)>) -> Result<(), ErrorKind>;

    /// Waits for at least one answer and adds all that have arrived.
    ///
    /// # Errors
    /// As for [`Pipe::send`].
    async fn answers(
        &mut self,
        into: &mut Vec<(u64, Result<(), ErrorKind>)>,
    ) -> Result<(), ErrorKind>;
}

/// The name under which an error is counted: a gRPC code in snake case, or one of the constants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ErrorKind(pub &'static str);

impl ErrorKind {
    /// Not sent: the open loop's limit on operations in flight is reached.
    pub const OVERLOAD: Self = Self("overload");
    /// Not answered in time.
    pub const TIMEOUT: Self = Self("timeout");
    /// A read found no key, a list was empty, or a lock was acquired only after a wait. The report
    /// counts that as a success, except for a pop.
    pub const MISS: Self = Self("miss");
    /// A pop found no job, although its client has pushed one: the push failed, or was evicted.
    pub const EMPTY: Self = Self("empty");
    /// Another node of a Redis Cluster has the key.
    pub const MOVED: Self = Self("moved");
    /// An answer that does not match the request.
    pub const BAD_ANSWER: Self = Self("bad_answer");

    /// The result of two operations that count as one request.
    ///
    /// # Errors
    /// The first real error, or else a miss.
    pub fn worse(one: Result<(), Self>, other: Result<(), Self>) -> Result<(), Self> {
        if one == Err(Self::MISS) { other.and(one) } else { one.and(other) }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl From<Code> for ErrorKind {
    fn from(code: Code) -> Self {
        Self(match code {
            Code::Ok => "ok",
            Code::Cancelled => "cancelled",
            Code::Unknown => "unknown",
            Code::InvalidArgument => "invalid_argument",
            Code::DeadlineExceeded => "deadline_exceeded",
            Code::NotFound => "not_found",
            Code::AlreadyExists => "already_exists",
            Code::PermissionDenied => "permission_denied",
            Code::ResourceExhausted => "resource_exhausted",
            Code::FailedPrecondition => "failed_precondition",
            Code::Aborted => "aborted",
            Code::OutOfRange => "out_of_range",
            Code::Unimplemented => "unimplemented",
            Code::Internal => "internal",
            Code::Unavailable => "unavailable",
            Code::DataLoss => "data_loss",
            Code::Unauthenticated => "unauthenticated",
        })
    }
}
