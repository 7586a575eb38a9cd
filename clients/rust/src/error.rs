//! Client errors, grouped by what the caller does next, and what a gRPC status proves.
//!
//! The main question is whether a write may have been applied. Only two things prove that it was
//! not:
//! * No node took the request ([`never_taken`]): the error's causes say that it was not sent, or a
//!   GOAWAY says that it came too late.
//! * A Larder node says so (`applied` = NO in its ErrorInfo).
//!
//! Everything else is unknown: a reset stream, a closed connection, a deadline, a proxy's
//! UNAVAILABLE.

use std::{error::Error as _, fmt, time::Duration};

use h2::Reason;
use tonic::{Code, ConnectError, Status, TimeoutExpired};

use crate::details::Details;

/// Whether a write that failed was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Applied {
    /// Certainly not.
    No,
    /// Certainly.
    Yes,
    /// It may have been applied, or may still be.
    Unknown,
}

impl Applied {
    /// NO, YES or UNKNOWN, as in ErrorInfo.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::No => "NO",
            Self::Yes => "YES",
            Self::Unknown => "UNKNOWN",
        }
    }

    pub(super) fn parse(text: Option<&str>) -> Self {
        match text {
            Some("NO") => Self::No,
            Some("YES") => Self::Yes,
            _ => Self::Unknown,
        }
    }
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error that a Larder node returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The gRPC code.
    pub code: Code,
    /// The ErrorInfo reason, for example `CONDITION_FAILED`.
    pub reason: String,
    /// Whether the write was applied.
    pub applied: Applied,
    /// What failed and what to do.
    pub message: String,
    /// The leader, if the node knows it and the client can use it.
    pub leader: Option<LeaderHint>,
    /// How long to wait before a retry, if the node says so.
    pub retry_after: Option<Duration>,
}

/// The leader, as reported in an error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderHint {
    /// The leader's Raft id.
    pub id: u64,
    /// Its name; empty if unknown.
    pub name: String,
    /// `host:port` for clients, if known.
    pub address: Option<String>,
}

/// Why a call failed, grouped by what the caller does next.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// An argument is invalid. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// No endpoint could be reached or took the request. Nothing was applied.
    #[error("{0}")]
    Unreachable(String),
    /// The deadline passed. The request only reads, or certainly was not applied.
    #[error("{0}")]
    DeadlineExceeded(String),
    /// A write was sent and its outcome is unknown: it may be applied now or later.
    ///
    /// The client does not retry it. Only writes of
    /// [`Client::exactly_once`](super::Client::exactly_once) are retried, and they return this
    /// error if the outcome is still unknown at the deadline.
    #[error("the outcome of the write is unknown: {0}; read the key before writing again")]
    OutcomeUnknown(String),
    /// A read was interrupted on every endpoint that was tried.
    #[error("{0}")]
    Broken(String),
    /// A node rejected the request.
    #[error("{}", .0.message)]
    Refused(Box<Refusal>),
    /// A node returned an invalid answer.
    #[error("{0}")]
    BadAnswer(String),
}

impl ClientError {
    /// The matching gRPC code.
    pub fn code(&self) -> Code {
        match self {
            Self::Invalid(_) => Code::InvalidArgument,
            Self::Unreachable(_) | Self::Broken(_) => Code::Unavailable,
            Self::DeadlineExceeded(_) => Code::DeadlineExceeded,
            Self::OutcomeUnknown(_) => Code::Unknown,
            Self::Refused(refusal) => refusal.code,
            Self::BadAnswer(_) => Code::Internal,
        }
    }

    /// The reason as a constant, for example `UNREACHABLE`. If a node rejected the request, its own
    /// reason.
    pub fn reason(&self) -> &str {
        match self {
            Self::Invalid(_) => "INVALID",
            Self::Unreachable(_) => "UNREACHABLE",
            Self::DeadlineExceeded(_) => "DEADLINE_EXCEEDED",
            Self::OutcomeUnknown(_) => "OUTCOME_UNKNOWN",
            Self::Broken(_) => "BROKEN",
            Self::Refused(refusal) => &refusal.reason,
            Self::BadAnswer(_) => "BAD_ANSWER",
        }
    }

    /// Whether the write was applied. Always [`Applied::No`] for a read.
    pub fn applied(&self) -> Applied {
        match self {
            Self::Invalid(_)
            | Self::Unreachable(_)
            | Self::DeadlineExceeded(_)
            | Self::Broken(_) => Applied::No,
            Self::OutcomeUnknown(_) | Self::BadAnswer(_) => Applied::Unknown,
            Self::Refused(refusal) => refusal.applied,
        }
    }

    /// An unknown outcome reported by a node, without repeating that it is unknown.
    pub(super) fn outcome_unknown(message: &str) -> Self {
        Self::OutcomeUnknown(what_is_known(message).to_owned())
    }

    /// Names the keyspace that does not exist. A node's error does not, because it also serves
    /// clients that select a keyspace by number.
    pub(super) fn naming(mut self, keyspace: &str) -> Self {
        if let Self::Refused(refusal) = &mut self
            && refusal.reason == "NO_KEYSPACE"
            && !keyspace.is_empty()
        {
            let advice = match keyspace {
                "0" => "the Redis database 0 is the keyspace \"default\", so use that name",
                _ => "create it first, or use another",
            };
            refusal.message = format!("there is no keyspace {keyspace:?}; {advice}");
        }
        self
    }

    /// Whether the write may have been applied. Read the key before writing again.
    pub fn is_outcome_unknown(&self) -> bool {
        self.applied() == Applied::Unknown
    }

    /// Whether the write's condition did not hold.
    pub fn is_condition_failed(&self) -> bool {
        self.reason() == "CONDITION_FAILED"
    }

    /// Whether the key has a value of another type.
    pub fn is_wrong_type(&self) -> bool {
        self.reason() == "WRONG_TYPE"
    }

    /// Whether the key has a hash that does not fit into one value.
    pub fn is_hash_too_large(&self) -> bool {
        self.reason() == "HASH_TOO_LARGE"
    }

    /// Whether another client holds the lock.
    pub fn is_held(&self) -> bool {
        self.reason() == "HELD"
    }

    /// Whether the lock is lost, or the right to fill a key has ended.
    pub fn is_not_held(&self) -> bool {
        self.reason() == "NOT_HELD"
    }

    /// Whether the value to increment is not a number.
    pub fn is_not_a_number(&self) -> bool {
        self.reason() == "NOT_A_NUMBER"
    }

    /// Whether the sum is outside the range of a signed 64-bit integer.
    pub fn is_out_of_range(&self) -> bool {
        self.reason() == "OUT_OF_RANGE"
    }

    /// Whether the keyspace is at its cap and its policy could not evict enough. The client does
    /// not retry: delete keys or raise the cap.
    pub fn is_no_room(&self) -> bool {
        self.reason() == "NO_ROOM"
    }

    /// Whether the keyspace does not exist.
    pub fn is_no_keyspace(&self) -> bool {
        self.reason() == "NO_KEYSPACE"
    }

    /// Whether the keyspace already exists.
    pub fn is_keyspace_exists(&self) -> bool {
        self.reason() == "KEYSPACE_EXISTS"
    }

    /// Whether the new cap is below the current usage. Allow eviction or choose a higher cap.
    pub fn is_cap_below_usage(&self) -> bool {
        self.reason() == "CAP_BELOW_USAGE"
    }

    /// Whether the caps of all keyspaces together would exceed the total.
    pub fn is_caps_too_large(&self) -> bool {
        self.reason() == "CAPS_TOO_LARGE"
    }

    /// Whether the limit on sessions, kept outcomes or keyspaces is reached.
    pub fn is_too_many(&self) -> bool {
        self.reason() == "TOO_MANY"
    }

    /// Whether the session is gone. [`Client::exactly_once`](super::Client::exactly_once) opens a
    /// new one where that is safe.
    pub fn is_session_expired(&self) -> bool {
        self.reason() == "SESSION_EXPIRED"
    }

    /// Whether the snapshot behind a page token is gone. Restart the scan.
    pub fn is_page_expired(&self) -> bool {
        self.reason() == "PAGE_EXPIRED"
    }

    /// Whether the cluster no longer keeps the changes that a watch asks for. Watch again with the
    /// present entries first.
    pub fn is_compacted(&self) -> bool {
        self.reason() == "COMPACTED"
    }

    /// Whether the keyspace is spread, and the request needs keys of several hash slots at once.
    pub fn is_cross_slot(&self) -> bool {
        self.reason() == "CROSS_SLOT"
    }

    /// Whether a transaction's answer would exceed its size limit.
    pub fn is_answer_too_large(&self) -> bool {
        self.reason() == "ANSWER_TOO_LARGE"
    }

    /// Whether the request can never succeed as written.
    pub fn is_invalid(&self) -> bool {
        matches!(self.code(), Code::InvalidArgument | Code::Unimplemented)
    }

    /// Whether no node could serve the request in time. Nothing was applied, and a retry may
    /// succeed.
    pub fn is_unavailable(&self) -> bool {
        self.applied() == Applied::No
            && matches!(
                self.code(),
                Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded
            )
            && !self.is_no_room()
            && !self.is_too_many()
    }

    /// Whether another process has not loaded a key within
    /// [`FillOptions::max_wait`](super::FillOptions::max_wait).
    pub fn is_max_wait(&self) -> bool {
        self.reason() == "MAX_WAIT"
    }

    /// Whether the deadline passed and nothing was applied.
    pub fn is_deadline_exceeded(&self) -> bool {
        self.code() == Code::DeadlineExceeded
    }
}

/// What the status of one attempt proves.
#[derive(Debug)]
pub(super) enum Failure {
    /// No node took the request.
    NotSent(String),
    /// A Larder node answered, or a gRPC server that does not know the method.
    Answered(Refusal),
    /// The deadline passed after the request was sent.
    TimedOut,
    /// The request was sent, and no answer from Larder arrived.
    Broken(String),
}

/// Whether a status proves that no node took the request, so that any request can be retried:
/// * No connection could be made. The transport returns [`ConnectError`] instead of sending the
///   request.
/// * The connection ended while the request was waiting to be sent.
/// * The node closed the connection with a GOAWAY that excludes this request (RFC 9113, 6.8 and
///   8.7). A request that the node took never gets this error: it is answered, or the connection
///   breaks.
///
/// For callers of the generated code; [`Client`](super::Client) already does this.
pub fn never_taken(status: &Status) -> bool {
    causes(status).any(says_never_taken)
}

fn says_never_taken(error: &(dyn std::error::Error + 'static)) -> bool {
    let closing =
        |e: &h2::Error| e.is_go_away() && e.is_remote() && e.reason() == Some(Reason::NO_ERROR);
    error.is::<ConnectError>()
        || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
        || error.downcast_ref().is_some_and(closing)
}

/// The causes of a status, the nearest first.
fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

/// Works out what a status proves.
pub(super) fn classify(status: &Status) -> Failure {
    for error in causes(status) {
        if says_never_taken(error) {
            return Failure::NotSent(chain(status.message(), error));
        }
        if error.is::<TimeoutExpired>() {
            return Failure::TimedOut;
        }
    }
    if let Some(Details { reason, mut metadata, retry_after }) = Details::of(status) {
        return Failure::Answered(Refusal {
            code: status.code(),
            reason,
            applied: Applied::parse(metadata.get("applied").map(String::as_str)),
            message: status.message().to_owned(),
            leader: metadata.get("leader").and_then(|id| id.parse().ok()).map(|id| LeaderHint {
                id,
                name: metadata.remove("leader_name").unwrap_or_default(),
                address: metadata.remove("leader_address"),
            }),
            retry_after,
        });
    }
    // A server without the method did nothing. The transport never produces this code.
    if status.code() == Code::Unimplemented && status.source().is_none() {
        return Failure::Answered(Refusal {
            code: Code::Unimplemented,
            reason: "UNIMPLEMENTED".to_owned(),
            applied: Applied::No,
            message: format!(
                "this server does not have the method ({}); check that the endpoint is the client \
                 port of a Larder node",
                status.message()
            ),
            leader: None,
            retry_after: None,
        });
    }
    let mut text = status.message().to_owned();
    if let Some(cause) = status.source() {
        text = chain(&text, cause);
    }
    Failure::Broken(format!("{text} ({:?})", status.code()))
}

/// Joins an error with its causes, without repetition.
pub(super) fn chain(first: &str, error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = first.to_owned();
    let mut cause = Some(error);
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) && more != "transport error" {
            if text.is_empty() || text == "transport error" {
                text = more;
            } else {
                text = format!("{text}: {more}");
            }
        }
        cause = error.source();
    }
    text
}

/// A node's message without the phrases that [`ClientError::OutcomeUnknown`] adds itself.
pub(super) fn what_is_known(message: &str) -> &str {
    let known = message.strip_prefix("the outcome of the write is unknown: ").unwrap_or(message);
    known.strip_suffix("; read the key before writing again").unwrap_or(known)
}

/// Whether a stream may be opened again after this error, which has ended it if it `was_open`.
pub(super) fn may_resume(error: &ClientError, was_open: bool) -> bool {
    match error {
        // The token was rotated. Opening the stream again reads the new one.
        ClientError::Refused(refusal) if refusal.code == Code::Unauthenticated => was_open,
        ClientError::Refused(refusal) => {
            matches!(
                refusal.code,
                Code::Unavailable
                    | Code::Unknown
                    | Code::Cancelled
                    | Code::Internal
                    | Code::ResourceExhausted
            )
        }
        ClientError::Invalid(_) => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use hyper::client::conn::http2;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tonic::body::Body;
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;

    fn with_info(code: Code, domain: &str, metadata: &[(&str, &str)]) -> Status {
        let metadata: HashMap<_, _> =
            metadata.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let mut details = ErrorDetails::new();
        details.set_error_info("NOT_LEADER", domain, metadata);
        details.set_retry_info(Some(Duration::from_millis(250)));
        Status::with_error_details(code, "this node is not the leader", details)
    }

    #[test]
    fn reads_the_details_of_a_nodes_error() {
        let status = with_info(
            Code::Unavailable,
            "larder",
            &[("applied", "NO"), ("leader", "77"), ("leader_name", "2"), ("leader_address", "h:1")],
        );
        let Failure::Answered(refusal) = classify(&status) else { panic!("{status:?}") };
        assert_eq!(refusal.applied, Applied::No);
        assert_eq!(refusal.reason, "NOT_LEADER");
        assert_eq!(refusal.retry_after, Some(Duration::from_millis(250)));
        assert_eq!(
            refusal.leader,
            Some(LeaderHint { id: 77, name: "2".into(), address: Some("h:1".into()) })
        );
    }

    #[test]
    fn an_error_without_proof_means_an_unknown_outcome() {
        let silent = with_info(Code::Unavailable, "larder", &[]);
        let Failure::Answered(refusal) = classify(&silent) else { panic!("{silent:?}") };
        assert_eq!(refusal.applied, Applied::Unknown);
        for status in [
            with_info(Code::Unavailable, "proxy.example", &[("applied", "NO")]),
            Status::unavailable("no healthy upstream"),
            Status::internal("stream reset"),
            Status::cancelled("gone"),
        ] {
            assert!(matches!(classify(&status), Failure::Broken(_)), "{status:?}");
        }
    }

    #[test]
    fn only_a_connect_error_proves_that_nothing_was_sent() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let status = Status::from_error(Box::new(ConnectError(Box::new(refused))));
        assert!(matches!(classify(&status), Failure::NotSent(_)), "{status:?}");
        let broken = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        let status = Status::from_error(Box::new(broken));
        assert!(matches!(classify(&status), Failure::Broken(_)), "{status:?}");
        let late = Status::from_error(Box::new(TimeoutExpired(())));
        assert!(matches!(classify(&late), Failure::TimedOut), "{late:?}");
    }

    /// Sends a request over a connection that `end` closes. The request is the first one, so its
    /// stream id is 1.
    async fn request(end: impl AsyncFnOnce(DuplexStream)) -> Status {
        let (ours, theirs) = duplex(1 << 16);
        let (mut sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(ours)).await.unwrap();
        let connection = tokio::spawn(connection);
        let answer =
            sender.send_request(hyper::Request::post("http://node/").body(Body::empty()).unwrap());
        let (answer, ()) = tokio::join!(answer, end(theirs));
        let _ = connection.await;
        Status::from_error(Box::new(answer.unwrap_err()))
    }

    /// Waits for the request, answers with a GOAWAY for `last_taken`, and closes.
    async fn go_away(mut node: DuplexStream, last_taken: u8) {
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        node.write_all(&settings).await.unwrap();
        let mut preface = [0; 24];
        node.read_exact(&mut preface).await.unwrap();
        let mut head = [0; 9];
        while head[3] != 1 {
            node.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
            node.read_exact(&mut payload).await.unwrap();
        }
        let goaway = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last_taken, 0, 0, 0, 0];
        node.write_all(&goaway).await.unwrap();
    }

    #[tokio::test]
    async fn a_goaway_proves_which_requests_were_taken() {
        let behind = request(async |node| go_away(node, 0).await).await;
        assert!(matches!(classify(&behind), Failure::NotSent(_)), "{behind:?}");
        assert!(never_taken(&behind));
        let taken = request(async |node| go_away(node, 1).await).await;
        assert!(matches!(classify(&taken), Failure::Broken(_)), "{taken:?}");
        assert!(!never_taken(&taken));
    }

    #[tokio::test]
    async fn a_request_still_queued_when_the_connection_ends_was_not_sent() {
        let (ours, theirs) = duplex(1 << 16);
        let (mut sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(ours)).await.unwrap();
        let answer =
            sender.send_request(hyper::Request::post("http://node/").body(Body::empty()).unwrap());
        drop((connection, theirs));
        let status = Status::from_error(Box::new(answer.await.unwrap_err()));
        assert!(matches!(classify(&status), Failure::NotSent(_)), "{status:?}");
    }
}
