//! Converts errors of the Rust client into errors of the server.

use larder_base::error::{Error, NodeRef};
use tonic::Code;

use super::{Applied, ClientError, Refusal};

/// Programs use `?` on errors of `larder::client` in functions that return [`Error`].
impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Invalid(text) => Self::Invalid(text),
            ClientError::Unreachable(text) | ClientError::Broken(text) => Self::Unavailable(text),
            ClientError::DeadlineExceeded(text) => Self::DeadlineExceeded(text),
            ClientError::OutcomeUnknown(text) | ClientError::BadAnswer(text) => {
                Self::OutcomeUnknown(text)
            }
            ClientError::Refused(refusal) => (*refusal).into(),
        }
    }
}

/// A rejection becomes [`Error::Invalid`], because only its text has the numbers that belong to it.
impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        let text = refusal.message;
        match refusal.code {
            _ if refusal.applied != Applied::No => Self::OutcomeUnknown(text),
            Code::Unavailable if refusal.reason == "NOT_LEADER" => Self::NotLeader {
                leader: refusal.leader.map(|leader| NodeRef { id: leader.id, name: leader.name }),
            },
            Code::Unavailable => Self::Unavailable(text),
            Code::DeadlineExceeded => Self::DeadlineExceeded(text),
            Code::Unauthenticated => Self::Unauthenticated(text),
            Code::PermissionDenied => Self::PermissionDenied(text),
            Code::Unimplemented => Self::Unimplemented(text),
            // Without this time, the same request would fail again, as at the cap of a keyspace.
            Code::ResourceExhausted if refusal.retry_after.is_some() => {
                Self::ResourceExhausted(text)
            }
            _ => Self::Invalid(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::LeaderHint;

    #[test]
    fn an_error_of_the_client_says_the_same_as_an_error_of_the_server() {
        let text = || "why".to_owned();
        let refused = |code, reason: &str, applied, retry_after: Option<Duration>| {
            let leader = Some(LeaderHint { id: 77, name: "2".into(), address: None });
            let reason = reason.to_owned();
            let refusal = Refusal { code, reason, applied, message: text(), leader, retry_after };
            ClientError::Refused(Box::new(refusal))
        };
        let (no, now) = (Applied::No, Some(Duration::ZERO));
        let leader = Some(NodeRef { id: 77, name: "2".into() });
        for (error, expected) in [
            (ClientError::Invalid(text()), Error::Invalid(text())),
            (ClientError::Broken(text()), Error::Unavailable(text())),
            (ClientError::BadAnswer(text()), Error::OutcomeUnknown(text())),
            (refused(Code::Unavailable, "NOT_LEADER", no, now), Error::NotLeader { leader }),
            (refused(Code::Unavailable, "NOT_OPEN", no, now), Error::Unavailable(text())),
            (
                refused(Code::Internal, "STORAGE", Applied::Unknown, None),
                Error::OutcomeUnknown(text()),
            ),
            (
                refused(Code::ResourceExhausted, "RESOURCE_EXHAUSTED", no, now),
                Error::ResourceExhausted(text()),
            ),
            (refused(Code::ResourceExhausted, "NO_ROOM", no, None), Error::Invalid(text())),
        ] {
            assert_eq!(Error::from(error), expected);
        }
    }
}
