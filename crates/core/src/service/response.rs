//! Results that all layers of the service share, and the errors for a result of the wrong kind.

use std::collections::BTreeMap;

use crate::{
    error::{Error, Result},
    observe::ReadCount,
    state::{Applied, Elements, KeyChange, Outcome, Position, SessionId},
    time::UnixMillis,
};

/// The result of one request.
#[derive(Debug)]
pub struct Completed {
    /// The outcome. A read's is [`Outcome::Got`], or [`Outcome::Txn`] for several keys.
    pub outcome: Result<Outcome>,
    /// The time from which remaining TTLs in the outcome count.
    pub ttl_clock: UnixMillis,
}

/// Changes, in order.
#[derive(Debug)]
pub struct Changes {
    /// The changes; empty if only the position has moved.
    pub changes: Vec<KeyChange>,
    /// The fields of large hashes, by the places of their changes. Only the latest change of a key
    /// has them.
    pub hashes: BTreeMap<usize, Elements>,
    /// The position after them.
    pub position: Position,
    /// The state's revision.
    pub revision: u64,
    /// The replicated clock.
    pub clock: UnixMillis,
    /// Whether they were made on another shard than this node's.
    pub is_remote: bool,
}

/// The hits and misses of all members, each since its start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadCounts {
    /// By the number of the keyspace.
    pub counts: BTreeMap<u32, ReadCount>,
    /// The names of the members that did not answer.
    pub unanswered: Vec<String>,
}

impl ReadCounts {
    /// The counts of one keyspace.
    pub fn of(&self, keyspace: u32) -> ReadCount {
        self.counts.get(&keyspace).copied().unwrap_or_default()
    }

    /// Adds the counts of one member.
    pub fn add(&mut self, counts: impl IntoIterator<Item = (u32, ReadCount)>) {
        for (keyspace, count) in counts {
            let sum = self.counts.entry(keyspace).or_default();
            sum.hits = sum.hits.saturating_add(count.hits);
            sum.misses = sum.misses.saturating_add(count.misses);
            sum.cross_slot = sum.cross_slot.saturating_add(count.cross_slot);
        }
    }
}

/// Turns a rejection into an error.
pub(crate) fn accepted(applied: Applied) -> Result<Applied> {
    match applied.outcome {
        Outcome::Rejected(rejection) => Err(rejection.into()),
        _ => Ok(applied),
    }
}

/// The result of a batch of one request, from a callee that returns a result for each.
///
/// # Errors
/// If the callee has returned none.
pub fn only<T>(results: Vec<T>) -> Result<T> {
    results.into_iter().next().ok_or_else(wrong_answer)
}

/// The error for an answer that does not match its query. The cache broke its contract.
pub fn wrong_answer() -> Error {
    Error::Unavailable("the answer does not match the query; this is a bug in Larder".to_owned())
}

/// The error for an outcome that does not match its operation.
///
/// In a session, the client has used one sequence number for two operations. Otherwise the cache
/// broke its contract.
pub fn wrong_outcome(session: Option<SessionId>) -> Error {
    match session {
        Some(id) => Error::Invalid(format!(
            "sequence {} of the session was already used for another operation, which was \
             applied; this one was not applied; use a new sequence for each write",
            id.sequence
        )),
        None => Error::OutcomeUnknown(
            "the outcome does not match the operation; this is a bug in Larder".to_owned(),
        ),
    }
}
