//! Predicts whether a transaction can fail once it has begun, and so needs a rollback.
//!
//! A transaction that fails must leave no trace, so a copy of the keyspace is kept while it runs.
//! Each write then copies the nodes of the trees that it changes, which takes several times as long
//! as the write itself. But most transactions cannot fail: there is enough memory, and the keys
//! have the types that the operations need. A forecast finds this out before the first write. It
//! may only err in favour of the copy, so the state is the same with and without it.
//!
//! Each operation adds upper bounds to the forecast: of the keyspace's growth, of the response, and
//! of the bytes that the meter counts. `may_fail` then compares the sums with their limits.
//! Throughout, `found` is a key's record before the transaction, and `size` is its counted size.

use std::collections::HashMap; // lookup only: what the transaction has made of a key

use super::{Change, METERED_LEVEL, data::parse_number};
use crate::{
    CollectionQuery, Elements, Summary, TxnOperation, ValueType, Wanted, keyspace::Keyspace,
    map::Record,
};

/// The most counted overhead of one element.
pub(crate) const ELEMENT_BYTES: usize = 80;
/// The most overhead of one element or field in a response.
const ANSWERED_BYTES: u64 = 64;
/// A field of a packed hash has at least this many bytes.
pub(crate) const LEAST_FIELD_BYTES: u64 = 2;
/// The overhead of a stored field beyond the name and value in its request: lengths, a sum and a
/// deadline.
const FIELD_BYTES: usize = 64;
/// The most bytes of a packed collection as a tree.
const UNPACKED_BYTES: u64 = 16 * 1024;
/// A number below this limit cannot overflow in one transaction, if each increment is below
/// `SMALL_DELTA`.
const SMALL_NUMBER: u64 = 1 << 62;
/// The limit of a small increment.
const SMALL_DELTA: u64 = 1 << 40;

/// The effect of the operations so far on one key. A number is *small* below `SMALL_NUMBER`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyForecast {
    /// The key is as before, except for small increments.
    Same,
    /// The key was missing or was replaced. It is now missing, or has this type and only small
    /// numbers.
    Numbers(ValueType),
    /// The key has an unknown value of this type, or is missing.
    New(ValueType),
    /// The key was deleted.
    Nothing,
}

/// What is known of the operations of a transaction before it runs.
#[derive(Default)]
pub(crate) struct Forecast<'a> {
    /// Whether the bound of the response covers all cases. False below feature level 6: release 0.5
    /// misses some large responses, and then does not roll back. All members must do the same.
    pub(crate) is_complete: bool,
    kept: HashMap<&'a [u8], KeyForecast>, // lookup only: by the keys of operations
    /// The most counted bytes by which the keyspace grows.
    pub(crate) growth: u64,
    /// The most bytes of values that the operations return.
    pub(crate) answered: u64,
    /// Counted bytes of the largest collection that is edited.
    pub(crate) largest: u64,
    /// Whether the state may refuse an operation for another reason than its size.
    pub(crate) may_refuse: bool,
    /// Whether an operation has no bounds, so that the transaction always needs the copy.
    pub(crate) is_unbounded: bool,
    /// The most bytes that the meter counts as new, without copies of stored data.
    rebuilt: u64,
    /// How often the operations copy stored data.
    copies: u64,
    /// The bytes of those copies, by the sizes of their keys before the transaction.
    copied: u64,
}

impl<'a> Forecast<'a> {
    pub(super) fn at_level(feature_level: u32) -> Self {
        Self { is_complete: feature_level >= METERED_LEVEL, ..Self::default() }
    }

    /// Adds the next operation. `found` is what its first key has before the transaction.
    pub(super) fn add(&mut self, operation: &'a TxnOperation, found: Option<&Record>) {
        let size = found.map_or(0, |found| match found.summary() {
            Some(summary) => summary.counted,
            None => found.value_len() as u64,
        });
        match operation {
            TxnOperation::Get(key) => self.answer(key, size),
            TxnOperation::Query(key, query) => {
                let is_packed = found.is_some_and(|found| found.summary().is_none());
                // The most bytes of the response for each stored byte.
                let each = if is_packed { ANSWERED_BYTES / LEAST_FIELD_BYTES + 1 } else { 2 };
                self.may_refuse = true;
                let most = ((each * size).max(self.all_elements(key, found, size))
                    + query.payload_bytes() as u64
                    + ANSWERED_BYTES)
                    .saturating_mul(repeats(query));
                self.answer(key, most);
            }
            TxnOperation::Write(operation) => operation.forecast(self, found, size),
        }
    }

    /// The most bytes of a response with all elements that the key may have by now. 0 unless
    /// `is_complete`.
    pub(crate) fn all_elements(&self, key: &[u8], found: Option<&Record>, size: u64) -> u64 {
        let written = if self.kept.contains_key(key) { self.growth } else { 0 };
        let stored =
            found.and_then(Record::summary).map_or(size / LEAST_FIELD_BYTES, |all| all.count);
        let count = stored + written / LEAST_FIELD_BYTES;
        if self.is_complete { size + written + count * ANSWERED_BYTES } else { 0 }
    }

    /// Adds a result with two numbers, which also repeats `bytes` of the request.
    pub(crate) fn answer_numbers(&mut self, bytes: usize) {
        if self.is_complete {
            self.answered = self.answered.saturating_add((2 * size_of::<i64>() + bytes) as u64);
        }
    }

    /// Whether the key is missing or has this type by now, so that `WrongType` is impossible.
    pub(crate) fn suits(&self, key: &[u8], found: Option<&Record>, value_type: ValueType) -> bool {
        match self.kept.get(key).copied().unwrap_or(KeyForecast::Same) {
            KeyForecast::Same => found.is_none_or(|found| found.value_type().seen() == value_type),
            KeyForecast::Numbers(new) | KeyForecast::New(new) => new.seen() == value_type,
            KeyForecast::Nothing => true,
        }
    }

    /// Adds an increment of a key. Returns whether the key has the right type, and its numbers are
    /// small or from before the transaction. The caller must check that those in `found` are small.
    pub(crate) fn can_increment(
        &mut self,
        key: &'a [u8],
        found: Option<&Record>,
        value_type: ValueType,
    ) -> bool {
        let suits = self.suits(key, found, value_type);
        let kept = self.kept.entry(key).or_insert(KeyForecast::Same);
        if *kept == KeyForecast::Nothing || *kept == KeyForecast::Same && found.is_none() {
            *kept = KeyForecast::Numbers(value_type);
        }
        suits && !matches!(kept, KeyForecast::New(_))
    }

    /// Records an operation's effect on a key.
    pub(crate) fn keep(&mut self, key: &'a [u8], kept: KeyForecast) {
        self.kept.insert(key, kept);
    }

    /// Adds the growth by a key whose name and value have `payload` bytes.
    pub(crate) fn grow(&mut self, payload: usize) {
        self.growth += Keyspace::counted(payload);
    }

    /// Adds the growth by `count` elements with `payload` bytes in all, as if the collection were
    /// new.
    pub(crate) fn grow_elements(&mut self, key: &[u8], payload: usize, count: usize) {
        self.grow(key.len() + Summary::BYTES + payload + count * ELEMENT_BYTES);
        self.growth += Elements::LEAST_BYTES;
    }

    /// Adds the bytes of a new value, which the meter will count.
    pub(crate) fn create(&mut self, bytes: usize) {
        self.rebuilt += bytes as u64;
    }

    /// Adds the metered bytes of a write of `count` elements. The write may also pack the key's
    /// collection again, or turn it into a tree.
    pub(crate) fn create_elements(&mut self, found: Option<&Record>, payload: usize, count: usize) {
        self.create(2 * (payload + Summary::BYTES) + count * (ELEMENT_BYTES + FIELD_BYTES));
        let Some(found) = found else { return };
        match found.summary() {
            Some(summary) => self.rebuilt += (2 * summary.counted).min(UNPACKED_BYTES),
            None => self.create_hash(found.value_len()),
        }
    }

    /// Adds the metered bytes of a packed hash, which may become a tree.
    pub(crate) fn create_hash(&mut self, packed_bytes: usize) {
        self.create(packed_bytes * (1 + ELEMENT_BYTES / LEAST_FIELD_BYTES as usize));
    }

    /// Adds `times` copies of a stored value of `size` bytes.
    pub(crate) fn copy(&mut self, times: usize, size: u64) {
        self.copies += times as u64;
        self.copied = self.copied.saturating_add(size.saturating_mul(times as u64));
    }

    /// The most bytes that the meter counts as new.
    pub(super) fn created(&self) -> u64 {
        // A copy may also contain what the transaction itself has written.
        self.copied.saturating_add(self.rebuilt * (1 + self.copies.min(1)))
    }

    /// Adds a result that returns up to `bytes` of a key. If the transaction has written the key,
    /// the result may also contain all growth so far.
    pub(crate) fn answer(&mut self, key: &[u8], bytes: u64) {
        let written = if self.kept.contains_key(key) { self.growth } else { 0 };
        self.answered = self.answered.saturating_add(bytes).saturating_add(written);
    }

    /// Whether the transaction may fail, so that a copy is needed. In an `independent` transaction,
    /// a refused operation does not fail the others.
    pub(super) fn may_fail(&self, change: &Change<'_>, independent: bool) -> bool {
        let Self { growth, answered, largest, may_refuse, is_unbounded, .. } = self;
        let copied = self.copied.saturating_add(self.copies.saturating_mul(self.rebuilt));
        *is_unbounded
            || change.meter.check_with(self.created(), copied).is_err()
            || *answered > change.answer_limit as u64
            || !independent && *may_refuse
            || !independent && !change.has_large_hashes()
            || !change.has_room_to_grow(
                *growth,
                if independent && !self.is_complete { 0 } else { *largest },
            )
    }
}

/// How often an answer may contain an element.
fn repeats(query: &CollectionQuery) -> u64 {
    match &query.wanted {
        Wanted::Fields(names)
        | Wanted::Deadlines(names)
        | Wanted::Members(names)
        | Wanted::Scores(names) => names.len() as u64,
        Wanted::Random { count, repeats: true, .. } => *count,
        _ => 1,
    }
}

pub(crate) fn is_small_number(number: &[u8]) -> bool {
    parse_number(number).is_some_and(is_small)
}

pub(crate) fn is_small(number: i64) -> bool {
    number.unsigned_abs() < SMALL_NUMBER
}

pub(crate) fn is_small_delta(delta: i64) -> bool {
    delta.unsigned_abs() < SMALL_DELTA
}
