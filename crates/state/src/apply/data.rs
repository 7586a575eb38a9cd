//! What operations on keys have in common: reading, writing and removing the record of a key.
//!
//! The writes also update the state hash, the meter and the history of watches. Setting or deleting
//! a key ends its fill lease, so that a client that is loading the key cannot overwrite the change.

use super::{Change, METERED_LEVEL, Pass, Shared};
use crate::{
    Cause, Elements, MAX_VALUE_BYTES, ValueType,
    error::Rejection,
    keyspace::is_live,
    map::Record,
    optimistic_txn::repeatable::PASSED,
    planted::{self, Bug},
    time::UnixMillis,
};

/// Length of the longest signed 64-bit number in decimal text.
const MAX_NUMBER_BYTES: usize = "-9223372036854775808".len();

impl Change<'_> {
    /// The key's record. Removes the key if it has expired, except in the second run of an
    /// optimistic transaction, during which no deadline passes.
    pub(crate) fn current(&mut self, key: &[u8]) -> Option<Record> {
        let record = self.keyspace.get(key)?.clone();
        if is_live(&record, self.clock) || self.pass == Pass::Second {
            return Some(record);
        }
        self.expire(&record);
        None
    }

    /// Checks that an operation may return this value: it is a string, and not too large. A write
    /// in a session has a low `answer_limit`, because the session stores its outcome.
    pub(crate) fn check_returned(&self, found: Option<&Record>) -> Result<(), Rejection> {
        check_type(ValueType::String, found)?;
        let is_large = found.is_some_and(|found| found.value_len() > MAX_VALUE_BYTES);
        if is_large && self.answer_limit <= MAX_VALUE_BYTES {
            return Err(Rejection::AnswerTooLarge { limit: self.answer_limit as u64 });
        }
        Ok(())
    }

    /// The deadline for a TTL of `ms` milliseconds.
    pub(crate) fn after(&self, ms: u64) -> UnixMillis {
        let ms = if planted::has(Bug::LateExpiry) { ms.saturating_add(500) } else { ms };
        UnixMillis(self.ttl_clock.0.saturating_add_unsigned(ms))
    }

    pub(crate) fn has_passed(&self, deadline: Option<UnixMillis>) -> bool {
        deadline.is_some_and(|deadline| deadline <= self.passed_until())
    }

    /// New deadlines up to this time count as passed, so the write removes the key or field. An
    /// optimistic transaction has replaced its passed deadlines by `PASSED` beforehand.
    pub(crate) fn passed_until(&self) -> UnixMillis {
        if self.pass == Pass::Only { self.ttl_clock } else { PASSED }
    }

    /// Removes a key if it exists, and returns the revision.
    pub(crate) fn delete(&mut self, key: &[u8], exists: bool) -> u64 {
        self.claims.end_fill(self.id, key);
        if exists {
            let revision = self.take_revision();
            self.keyspace.reserve_order(key);
            let before = self.keyspace.remove(key);
            self.hash.removed(key, revision);
            self.note(Cause::Deleted, before, None);
        }
        *self.revision
    }

    /// Sets a key whose record is `current`, and evicts for it if necessary. Returns the revision.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        value_type: ValueType,
        deadline: Option<UnixMillis>,
        current: Option<&Record>,
    ) -> Result<u64, Rejection> {
        // A transaction makes room after its last operation.
        if self.shared == Shared::No {
            self.make_room(key.len() + value.len(), current)?;
        }
        self.claims.end_fill(self.id, key);
        let revision = self.take_revision();
        self.hash.set(key, value, value_type, deadline, revision);
        self.meter.count_value(key, value.len());
        let (before, after) = self.keyspace.put(key, value, value_type, revision, deadline);
        self.note(Cause::Set, before, Some(after));
        Ok(revision)
    }

    /// Gives `key` the value, the deadline and the tree of `source`, as `COPY` and `RENAME` do. The
    /// caller must have made room.
    pub(crate) fn share(&mut self, key: &[u8], source: &Record, tree: Option<Elements>) {
        self.claims.end_fill(self.id, key);
        let (revision, deadline) = (self.take_revision(), source.deadline().map(UnixMillis));
        match self.feature_level {
            METERED_LEVEL.. => self.hash.shared(key, source, revision),
            _ => self.hash.set(key, &source.value(), source.value_type(), deadline, revision),
        }
        let (before, after) = self.keyspace.put_shared(key, source, tree, revision);
        self.meter.forget(source.key());
        // A shorter key gives the value an allocation of its own.
        self.meter.count_value(key, after.inline_bytes().max(source.inline_bytes()));
        self.note(Cause::Set, before, Some(after));
    }

    /// Changes the deadline of a key.
    pub(crate) fn retime(&mut self, current: &Record, deadline: Option<UnixMillis>) {
        let revision = self.take_revision();
        self.hash.retimed(current.key(), deadline, revision);
        let after = self.keyspace.retime(current, deadline);
        self.meter.count_value(current.key(), after.inline_bytes());
        self.note(Cause::Touched, Some(current.clone()), Some(after));
    }
}

/// Fails with `WrongType` if the key exists with another type. Both forms of a hash count as
/// `Hash`.
pub(crate) fn check_type(expected: ValueType, current: Option<&Record>) -> Result<(), Rejection> {
    match current {
        Some(record) if record.value_type().seen() != expected => Err(Rejection::WrongType),
        _ => Ok(()),
    }
}

impl Record {
    /// The value as [a number](parse_number). Reads only the beginning of a large one.
    pub(crate) fn number(&self) -> Option<i64> {
        parse_number(&self.read(0..MAX_NUMBER_BYTES + 1))
    }
}

/// Parses a signed 64-bit number in the form that Increment writes: an optional `-`, then digits
/// without leading zeros. `+`, `-0` and spaces are not allowed.
pub(crate) fn parse_number(text: &[u8]) -> Option<i64> {
    if text.len() > MAX_NUMBER_BYTES {
        return None;
    }
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let canonical = match digits {
        [] => false,
        [b'0', rest @ ..] => rest.is_empty() && digits.len() == text.len(),
        digits => digits.iter().all(u8::is_ascii_digit),
    };
    if !canonical {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}
