//! Converts replies, errors and read consistency levels to and from the messages between shards.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::unreadable;
use crate::{
    error::{Error, Result},
    proto::link::{Failure, Freshness, Reply},
    service::Consistency,
    state::{
        Applied, Outcome,
        codec::{decode_applied, encode_applied},
    },
    time::UnixMillis,
};

pub(crate) fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M> {
    M::decode(bytes).map_err(unreadable)
}

pub(crate) fn encode_outcome(outcome: Outcome) -> Bytes {
    encode_applied(&Applied { revision: 0, clock: UnixMillis(0), outcome })
}

pub(crate) fn decode_outcome(bytes: Bytes) -> Result<Outcome> {
    Ok(decode_applied(bytes).map_err(unreadable)?.outcome)
}

/// The reply to a call.
pub(crate) fn reply(id: u64, result: Result<Bytes>) -> Reply {
    let error = match result {
        Ok(answer) => return Reply { id, answer, ..Reply::default() },
        Err(error) => error,
    };
    let mut failure = Failure { reason: error.reason().to_owned(), ..Failure::default() };
    match error {
        Error::Rejected(rejection) => {
            failure.rejection = encode_outcome(Outcome::Rejected(rejection))
        }
        Error::PageExpired { revision } | Error::Compacted { oldest: revision } => {
            failure.revision = revision;
        }
        Error::Unavailable(text)
        | Error::Starting(text)
        | Error::DeadlineExceeded(text)
        | Error::OutcomeUnknown(text)
        | Error::Invalid(text)
        | Error::Unauthenticated(text)
        | Error::PermissionDenied(text)
        | Error::Unimplemented(text)
        | Error::ResourceExhausted(text) => failure.text = text,
        Error::NotLeader { .. }
        | Error::ForeignPosition(_)
        | Error::Storage(_)
        | Error::Shutdown => {
            failure.text = error.to_string();
        }
    }
    Reply { id, failure: Some(failure), ..Reply::default() }
}

/// The refusal of a misdirected call. `owner` names this node's shard or installation.
pub(crate) fn misdirected_reply(id: u64, owner: &str) -> Reply {
    let text = format!("the node belongs to {owner}; correct the setting `shards`");
    let refusal = reply(id, Err(Error::Unavailable(text)));
    let failure = refusal.failure.map(|failure| Failure { misdirected: true, ..failure });
    Reply { failure, ..refusal }
}

/// What a reply says. All errors that concern only the called node become `Unavailable`.
pub(crate) fn result_of(reply: Reply) -> Result<Bytes> {
    let Some(Failure { reason, text, rejection, revision, .. }) = reply.failure else {
        return Ok(reply.answer);
    };
    if !rejection.is_empty() {
        return Err(match decode_outcome(rejection)? {
            Outcome::Rejected(rejection) => rejection.into(),
            _ => unreadable("an outcome is no rejection"),
        });
    }
    Err(match reason.as_str() {
        "UNAVAILABLE" | "NOT_LEADER" | "SHUTDOWN" => Error::Unavailable(text),
        "DEADLINE_EXCEEDED" => Error::DeadlineExceeded(text),
        "INVALID" => Error::Invalid(text),
        "UNAUTHENTICATED" => Error::Unauthenticated(text),
        "PERMISSION_DENIED" => Error::PermissionDenied(text),
        "UNIMPLEMENTED" => Error::Unimplemented(text),
        "RESOURCE_EXHAUSTED" => Error::ResourceExhausted(text),
        "PAGE_EXPIRED" => Error::PageExpired { revision },
        "COMPACTED" => Error::Compacted { oldest: revision },
        // Also what only a later release knows.
        _ => Error::OutcomeUnknown(text),
    })
}

/// A consistency, for another shard.
pub fn freshness(consistency: Consistency) -> Option<Freshness> {
    Some(match consistency {
        Consistency::Linearizable => return None,
        Consistency::Lease => Freshness { level: 1, ..Freshness::default() },
        Consistency::Local { min_revision, max_staleness } => {
            let max_staleness_ms = max_staleness.map(|most| most.as_millis() as u64);
            Freshness { level: 2, min_revision, max_staleness_ms }
        }
    })
}

/// The consistency that another shard asks for.
pub fn consistency_of(freshness: Option<Freshness>) -> Consistency {
    match freshness {
        Some(Freshness { level: 1, .. }) => Consistency::Lease,
        Some(Freshness { level: 2, min_revision, max_staleness_ms }) => {
            let max_staleness = max_staleness_ms.map(Duration::from_millis);
            Consistency::Local { min_revision, max_staleness }
        }
        _ => Consistency::Linearizable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Rejection;

    #[test]
    fn a_misdirected_call_is_marked_and_was_not_applied() {
        let text = "the node belongs to shard 2; correct the setting `shards`";
        let (refusal, error) = (misdirected_reply(1, "shard 2"), Error::Unavailable(text.into()));
        assert_eq!(result_of(refusal.clone()), Err(error.clone()));
        assert!(refusal.failure.unwrap().misdirected);
        assert!(!reply(1, Err(error)).failure.unwrap().misdirected);
    }

    #[test]
    fn an_error_says_on_the_other_side_whether_the_write_was_applied() {
        let text = || "why".to_owned();
        let same = [
            Error::Unavailable(text()),
            Error::DeadlineExceeded(text()),
            Error::OutcomeUnknown(text()),
            Error::Invalid(text()),
            Error::Unauthenticated(text()),
            Error::PermissionDenied(text()),
            Error::Unimplemented(text()),
            Error::ResourceExhausted(text()),
            Error::PageExpired { revision: 5 },
            Error::Compacted { oldest: 6 },
            Rejection::Elsewhere { shard: 3 }.into(),
            Rejection::NoRoom { needed: 1, cap: 2 }.into(),
        ];
        for error in same {
            assert_eq!(result_of(reply(1, Err(error.clone()))), Err(error));
        }
        let of_node = [Error::NotLeader { leader: None }, Error::Shutdown, Error::Starting(text())];
        for error in of_node.into_iter().chain([Error::Storage(text())]) {
            let arrived = result_of(reply(1, Err(error.clone()))).unwrap_err();
            assert_eq!(arrived.applied(), error.applied(), "{error}");
        }
    }
}
