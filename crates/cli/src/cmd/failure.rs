//! The errors of commands, grouped by exit code.

use std::io;

use tonic::Code;

use crate::{
    client::{Applied, ClientError},
    error::Error,
};

/// The result of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Success, also if the reader of the output went away.
    Done,
    /// An error.
    Error,
    /// Wrong usage.
    Usage,
    /// Not found, or a condition does not hold.
    Unmet,
    /// What another command returned.
    Of(u8),
}

impl Exit {
    /// The exit code.
    pub fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Error => 1,
            Self::Usage => 2,
            Self::Unmet => 3,
            Self::Of(code) => code,
        }
    }
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An argument or a setting is invalid.
    #[error("{0}")]
    Usage(String),
    /// A key, a keyspace or another named object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// A condition is not met: the compares of `txn`, the rate or the free memory of `bench`, or
    /// the completeness of `import` or `restore`.
    #[error("{message}")]
    Unmet {
        /// What is not met, and what was done instead.
        message: String,
        /// Whether the command changed anything.
        applied: Applied,
    },
    /// The input is invalid.
    #[error("{0}")]
    Input(String),
    /// The request to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A request to the cluster failed, and the command has its own message for that.
    #[error("{message}")]
    Stopped {
        /// The request's error, which gives the code and the reason.
        cause: ClientError,
        /// The error and what to do about it.
        message: String,
    },
    /// The server from which `import` copies keys failed or is unsuitable.
    #[error("{0}")]
    Source(String),
    /// A health check failed.
    #[error("{0}")]
    Unhealthy(String),
    /// The node could not start or continue.
    #[error(transparent)]
    Node(#[from] Error),
    /// A file or stream failed.
    #[error("{what}: {error}")]
    Io {
        /// The operation that failed.
        what: String,
        /// The cause.
        error: io::Error,
    },
    /// The command that `lock` ran has failed, with this exit code. It has said why.
    #[error("the command ended with exit code {0}")]
    Command(u8),
    /// The reader of standard output went away, as `head` does. This is not an error.
    #[error("standard output was closed")]
    Closed,
}

impl Failure {
    /// A hint about credentials, to append to the message; empty if there is none. The node and the
    /// client library do not know this command's flags.
    pub(crate) fn advice(&self) -> &'static str {
        let (Self::Client(error) | Self::Stopped { cause: error, .. }) = self else { return "" };
        match error.code() {
            Code::Unauthenticated => {
                "; this command takes the token of --keys-dir, or that of LARDER_TOKEN"
            }
            Code::Unavailable if error.to_string().contains("invalid peer certificate") => {
                "; perhaps the credentials in --keys-dir belong to another cluster"
            }
            _ => "",
        }
    }

    /// Converts an error from writing to standard output.
    pub fn stdout(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::Closed;
        }
        Self::Io { what: "cannot write to standard output".into(), error }
    }

    /// The result of the process.
    pub fn exit(&self) -> Exit {
        match self {
            Self::Usage(_) | Self::Node(Error::Invalid(_)) => Exit::Usage,
            Self::NotFound(_) | Self::Unmet { .. } => Exit::Unmet,
            Self::Client(error) if error.is_condition_failed() || error.is_held() => Exit::Unmet,
            Self::Input(_)
            | Self::Client(_)
            | Self::Stopped { .. }
            | Self::Source(_)
            | Self::Unhealthy(_)
            | Self::Node(_)
            | Self::Io { .. } => Exit::Error,
            Self::Command(code) => Exit::Of(*code),
            Self::Closed => Exit::Done,
        }
    }

    /// The name of the matching gRPC code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Usage(_) | Self::Input(_) | Self::Node(Error::Invalid(_)) => "INVALID_ARGUMENT",
            Self::NotFound(_) => "NOT_FOUND",
            Self::Unmet { .. } => "FAILED_PRECONDITION",
            Self::Client(error) | Self::Stopped { cause: error, .. } => code_name(error.code()),
            Self::Source(_) | Self::Unhealthy(_) => "UNAVAILABLE",
            Self::Node(_) | Self::Io { .. } | Self::Command(_) | Self::Closed => "INTERNAL",
        }
    }

    /// The reason as a constant, for example `NOT_FOUND`.
    pub fn reason(&self) -> &str {
        match self {
            Self::Usage(_) => "USAGE",
            Self::NotFound(_) => "NOT_FOUND",
            Self::Unmet { .. } => "CONDITION_FAILED",
            Self::Input(_) => "INPUT",
            Self::Client(error) | Self::Stopped { cause: error, .. } => error.reason(),
            Self::Source(_) => "SOURCE",
            Self::Unhealthy(_) => "UNHEALTHY",
            Self::Node(error) => error.reason(),
            Self::Command(_) => "COMMAND",
            Self::Io { .. } | Self::Closed => "IO",
        }
    }

    /// Whether a write was applied: NO, YES or UNKNOWN.
    pub fn applied(&self) -> &'static str {
        match self {
            Self::Client(error) | Self::Stopped { cause: error, .. } => error.applied().as_str(),
            Self::Unmet { applied, .. } => applied.as_str(),
            // Some keys may have been copied before.
            Self::Source(_) => "UNKNOWN",
            _ => "NO",
        }
    }
}

/// The name of a gRPC code, as the gRPC documentation writes it.
pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
