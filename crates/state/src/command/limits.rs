//! Limits on commands and queries, checked before anything is proposed, so apply never meets a
//! larger one.
//!
//! Each error names the limit and the actual size and says what to do. Checks that depend on the
//! state, such as caps and dropped keyspaces, happen in apply.

use crate::{
    Command, LoggedAnswer, Longest, MAX_BATCH_BYTES, MAX_BATCH_OPERATIONS, MAX_KEY_BYTES,
    MAX_KEYSPACE_NAME_BYTES, MAX_TTL_MS, MAX_VALUE_BYTES, Operation, Query,
    RESTORED_METADATA_LEVEL, SessionId, ValueLimit, WriteNumber,
    error::{Error, Result},
    highest_level,
    planted::{self, Bug},
};

/// The most operations in a gRPC batch that may return a previous value. Their values together fit
/// into [`MAX_BATCH_BYTES`], so an answer is never larger than the largest request.
pub const MAX_BATCH_PREVIOUS: usize = MAX_BATCH_BYTES / MAX_VALUE_BYTES;
/// The most bytes of values that a transaction may return. In a session, which keeps outcomes, the
/// limit is [`MAX_VALUE_BYTES`].
pub const MAX_TXN_ANSWER_BYTES: usize = MAX_BATCH_BYTES - 64 * 1024;
/// A pop (`Take`) whose `most_bytes` is at least this may also return one large element. Its caller
/// must accept a reply of any size, or the element would be lost.
pub const ANY_ELEMENT_ROOM: usize = MAX_TXN_ANSWER_BYTES + 1;
/// The most keys in a query.
pub const MAX_QUERY_KEYS: usize = MAX_BATCH_OPERATIONS;

/// Checks a key's length.
///
/// # Errors
/// [`Error::Invalid`] if it is empty or longer than [`MAX_KEY_BYTES`].
pub fn validate_key(key: &[u8]) -> Result<()> {
    match key.len() {
        0 => Err(Error::Invalid(format!("the key is empty; a key has 1 to {MAX_KEY_BYTES} bytes"))),
        1..=MAX_KEY_BYTES => Ok(()),
        actual => Err(Error::Invalid(format!(
            "the key has {actual} bytes and the limit is {MAX_KEY_BYTES}; use a shorter key, such \
             as a hash"
        ))),
    }
}

/// Checks a value's length where the cluster's limit is not known.
///
/// # Errors
/// [`Error::Invalid`] if no cluster takes it.
pub fn validate_value(value: &[u8]) -> Result<()> {
    ValueLimit::MOST.check(Longest::value(value.len()))
}

/// Checks the name of a keyspace: 1 to [`MAX_KEYSPACE_NAME_BYTES`] of `a-z`, `0-9`, `-`, `_` and
/// `.`, starting with a letter or a digit.
///
/// # Errors
/// [`Error::Invalid`] for any other name.
pub fn validate_keyspace_name(name: &str) -> Result<()> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let fits = (1..=MAX_KEYSPACE_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| allowed(byte) || matches!(byte, b'-' | b'_' | b'.'))
        && name.bytes().next().is_some_and(allowed);
    if fits {
        return Ok(());
    }
    let shown: String = name.chars().take(2 * MAX_KEYSPACE_NAME_BYTES).collect();
    Err(Error::Invalid(format!(
        "{shown:?} is not a valid keyspace name; use 1 to {MAX_KEYSPACE_NAME_BYTES} of a-z, 0-9, \
         '-', '_' and '.', starting with a letter or a digit"
    )))
}

/// Checks a time to live in milliseconds.
///
/// # Errors
/// [`Error::Invalid`] if it is 0 or above [`MAX_TTL_MS`].
pub fn validate_ttl(ttl_ms: u64) -> Result<()> {
    match ttl_ms {
        0 => Err(Error::Invalid("the TTL is 0; give 1 ms or more, or delete the key".into())),
        1..=MAX_TTL_MS => Ok(()),
        actual => Err(Error::Invalid(format!(
            "the TTL is {actual} ms and the limit is {MAX_TTL_MS} (a hundred years); omit it for a \
             key that never expires"
        ))),
    }
}

/// Checks the time to live of a hash's field. HEXPIRE takes far longer ones than a key can get, and
/// the restore of a backup must take them again.
pub(crate) fn validate_field_ttl(ttl_ms: u64) -> Result<()> {
    validate_ttl(ttl_ms.min(MAX_TTL_MS))
}

impl Command {
    /// Checks all but the [size](crate::command::write_size) of the command.
    pub(crate) fn check_form(&self) -> Result<()> {
        if let Some(session) = &self.session {
            session.validate()?;
            if self.operation.is_leaders_own() {
                return Err(Error::Invalid(
                    "a command that only the leader proposes cannot have a session".into(),
                ));
            }
            self.operation.check_in_session()?;
        }
        self.operation.check(self)
    }

    /// The feature level that this command needs. Members with an older release cannot apply it.
    pub fn level(&self) -> u32 {
        if planted::has(Bug::NextLevel) && needs_planted_level(&self.operation) {
            return highest_level();
        }
        let numbered = self.number.map_or(1, |_| WriteNumber::LEVEL);
        let answered = if self.answers.is_empty() { 1 } else { LoggedAnswer::LEVEL };
        let restoring = if self.restored_metadata == 0 { 1 } else { RESTORED_METADATA_LEVEL };
        self.operation.level().max(numbered).max(answered).max(restoring)
    }
}

impl Query {
    /// Checks the query against the limits.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it has no key, too many keys or a key of an invalid length.
    pub fn validate(&self) -> Result<()> {
        match self {
            Self::Get { keys, .. } => {
                if keys.is_empty() || keys.len() > MAX_QUERY_KEYS {
                    return Err(Error::Invalid(format!(
                        "the read has {} keys and the limit is 1 to {MAX_QUERY_KEYS}; split it",
                        keys.len()
                    )));
                }
                keys.iter().try_for_each(|key| validate_key(key))
            }
            Self::Claim { name, .. } => validate_key(name),
            Self::Scan { .. }
            | Self::Partitions { .. }
            | Self::Changes { .. }
            | Self::Keyspaces
            | Self::Limits
            | Self::Sessions
            | Self::Claims
            | Self::Everything => Ok(()),
        }
    }
}

impl SessionId {
    /// Checks the sequence numbers.
    ///
    /// # Errors
    /// [`Error::Invalid`] unless 1 <= `first_unacknowledged` <= `sequence`.
    pub fn validate(&self) -> Result<()> {
        let Self { sequence, first_unacknowledged, .. } = *self;
        if sequence > 0 && first_unacknowledged > 0 && first_unacknowledged <= sequence {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "invalid sequence {sequence} with first unacknowledged {first_unacknowledged}: \
             sequences count from 1, and the first unacknowledged one is at most the write's own"
        )))
    }
}

/// Checks that an operation names elements, and none that is too long for any cluster.
pub(crate) fn validate_elements(count: usize, longest: usize) -> Result<()> {
    match count {
        0 => Err(Error::Invalid("the command names 0 fields or elements; name at least 1".into())),
        _ => ValueLimit::MOST.check(Longest::element(longest)),
    }
}

/// [`Bug::NextLevel`]: whether this is the one write that needs the level of a later release.
fn needs_planted_level(operation: &Operation) -> bool {
    matches!(operation, Operation::Set { key, .. } if key == "next-level")
}
