//! The details of a gRPC error, in the format that Google defines: a google.rpc.Status with an
//! ErrorInfo, and a RetryInfo if waiting helps. Nodes write them, and clients read them.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

/// The domain of every ErrorInfo of Larder.
const DOMAIN: &str = "larder";
const ERROR_INFO: &str = "type.googleapis.com/google.rpc.ErrorInfo";
const RETRY_INFO: &str = "type.googleapis.com/google.rpc.RetryInfo";

/// The details of an error.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Details {
    /// The reason as a constant, for example `CONDITION_FAILED`.
    pub reason: String,
    /// More about the error, by name.
    pub metadata: HashMap<String, String>,
    /// When to retry; `None` if the same request would fail again.
    pub retry_after: Option<Duration>,
}

impl Details {
    /// The details of a status. `None` if no node of Larder made it.
    pub fn of(status: &Status) -> Option<Self> {
        let details = RpcStatus::decode(status.details()).ok()?.details;
        let find =
            |kind: &str| details.iter().find(|one| one.type_url == kind).map(|one| &one.value[..]);
        let info =
            ErrorInfo::decode(find(ERROR_INFO)?).ok().filter(|info| info.domain == DOMAIN)?;
        let retry = find(RETRY_INFO).and_then(|value| RetryInfo::decode(value).ok());
        let delay = retry.and_then(|retry| retry.retry_delay).and_then(|delay| {
            Some(Duration::new(delay.seconds.try_into().ok()?, delay.nanos.try_into().ok()?))
        });
        Some(Self { reason: info.reason, metadata: info.metadata, retry_after: delay })
    }

    /// A status with these details.
    pub fn status(self, code: Code, message: String) -> Status {
        let retry = self.retry_after.map(|delay| {
            let delay = ProtoDuration {
                seconds: i64::try_from(delay.as_secs()).unwrap_or(i64::MAX),
                nanos: delay.subsec_nanos() as i32,
            };
            Any::new(RETRY_INFO, &RetryInfo { retry_delay: Some(delay) })
        });
        let (reason, metadata) = (self.reason, self.metadata);
        let info = Any::new(ERROR_INFO, &ErrorInfo { reason, domain: DOMAIN.to_owned(), metadata });
        let details = retry.into_iter().chain([info]).collect();
        let encoded = RpcStatus { code: code.into(), message: message.clone(), details };
        Status::with_details(code, message, encoded.encode_to_vec().into())
    }
}

/// google.rpc.Status.
#[derive(Clone, PartialEq, Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// google.protobuf.Any.
#[derive(Clone, PartialEq, Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

impl Any {
    fn new(kind: &str, message: &impl Message) -> Self {
        Self { type_url: kind.to_owned(), value: message.encode_to_vec().into() }
    }
}

/// google.rpc.ErrorInfo.
#[derive(Clone, PartialEq, Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(map = "string, string", tag = "3")]
    metadata: HashMap<String, String>,
}

/// google.rpc.RetryInfo.
#[derive(Clone, PartialEq, Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<ProtoDuration>,
}

/// google.protobuf.Duration.
#[derive(Clone, PartialEq, Message)]
struct ProtoDuration {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

#[cfg(test)]
mod tests {
    use tonic_types::StatusExt;

    use super::*;

    #[test]
    fn other_libraries_read_the_details() {
        let metadata = HashMap::from([("applied".to_owned(), "NO".to_owned())]);
        let retry_after = Some(Duration::from_millis(1250));
        let details = Details { reason: "NOT_LEADER".into(), metadata, retry_after };
        let status = details.clone().status(Code::Unavailable, "not now".into());
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "not now"));
        let read = status.get_error_details();
        let info = read.error_info().unwrap();
        assert_eq!((info.reason.as_str(), info.domain.as_str()), ("NOT_LEADER", "larder"));
        assert_eq!(info.metadata, details.metadata);
        assert_eq!(read.retry_info().unwrap().retry_delay, retry_after);
        assert_eq!(Details::of(&status), Some(details));
        assert_eq!(Details::of(&Status::unavailable("a proxy's")), None);
    }
}
