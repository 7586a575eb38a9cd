//! What operations on collections have in common: reading and writing the elements of a key.
//!
//! A small collection is *packed* into the key's record, and a large one is a *tree* beside it. Its
//! `Summary` has the count, the size and the hash of the elements.

use bytes::Bytes;

use super::{Change, ELEMENT_BYTES, Shared, Visit, data::check_type};
use crate::{
    Cause, CollectionQuery, CollectionResult, Elements, Event, Fields, Outcome, Summary, ValueType,
    Wanted, error::Rejection, map::Record, time::UnixMillis,
};

impl Change<'_> {
    /// Removes up to `most` expired fields from the hash with the earliest expired field, and
    /// returns their number. If all its fields have expired, removes the key and returns 1.
    pub(crate) fn expire_fields(&mut self, most: usize) -> usize {
        let due = self.keyspace.first_due_field(self.clock);
        let hash = due.and_then(|due| self.keyspace.get(due.key())).cloned();
        let Some((hash, fields)) =
            hash.and_then(|hash| Some((hash.clone(), self.keyspace.tree(&hash)?)))
        else {
            return 0;
        };
        let expired = fields.expired(self.clock);
        if expired == fields.len() {
            self.expire(&hash);
            self.name_change(Event::HExpired);
            return 1;
        }
        let count = expired.min(most);
        let key = hash.key().to_vec();
        let removed =
            self.change_elements(&key, ValueType::LargeHash, Some(hash), false, |fields| {
                fields.remove_soonest(count);
                Ok(CollectionResult::default())
            });
        debug_assert!(removed.is_ok(), "no limit applies to what has expired");
        self.name_change(Event::HExpired);
        count
    }

    /// Counted bytes of a key, with its elements; 0 for a missing key.
    pub(crate) fn bytes_of(&self, record: Option<&Record>) -> u64 {
        record.map_or(0, |record| self.keyspace.bytes_of(record))
    }

    /// Makes room for elements that replace whatever a key has.
    pub(crate) fn make_room_for(
        &mut self,
        key: &[u8],
        elements: &Elements,
        current: Option<&Record>,
    ) -> Result<(), Rejection> {
        let needed = self.keyspace.bytes_with(key, &elements.summary());
        let gone = self.bytes_of(current);
        self.make_room_to_grow(needed.saturating_sub(gone), gone, current)
    }

    /// Reads elements of a collection, inside a transaction.
    pub(crate) fn query(
        &mut self,
        key: &Bytes,
        query: &CollectionQuery,
    ) -> Result<Outcome, Rejection> {
        let current = self.current(key);
        check_type(query.value_type, current.as_ref())?;
        let current = current.as_ref();
        let result = match current.filter(|record| record.value_type() == ValueType::Hash) {
            Some(hash) => query.answer_packed(&hash.to_bytes(), self.answer_limit),
            None => {
                let elements = current.and_then(|record| self.keyspace.elements(record));
                query.answer_at(self.feature_level, elements.as_deref(), self.answer_limit)
            }
        };
        if let Wanted::Find { .. } = query.wanted {
            let stored = current.and_then(Record::summary).map_or(0, |list| list.count);
            self.meter.visit(Visit::Compare, stored as usize);
        }
        self.meter.visit(Visit::Answer, result.as_ref().map_or(0, |found| found.elements.len()));
        result.map(Outcome::Collection)
    }

    /// Writes a key with packed elements, which replace whatever it had.
    pub(crate) fn put_packed(
        &mut self,
        key: &[u8],
        value: &Bytes,
        deadline: Option<UnixMillis>,
        current: Option<&Record>,
    ) -> Result<u64, Rejection> {
        // A malformed value is refused before it enters the log.
        let elements = Elements::unpack(value, self.ttl_clock).map_err(|_| Rejection::WrongType)?;
        self.make_room_for(key, &elements, current)?;
        self.meter.count_value(key, value.len());
        Ok(self.write_elements(key, elements, deadline))
    }

    /// Stores a collection under a key, and returns the revision. The caller must have made room.
    pub(crate) fn write_elements(
        &mut self,
        key: &[u8],
        elements: Elements,
        deadline: Option<UnixMillis>,
    ) -> u64 {
        self.claims.end_fill(self.id, key);
        let revision = self.take_revision();
        let summary = elements.summary();
        let value = &mut Summary::buffer();
        self.hash.set(key, summary.encode(value), summary.value_type, deadline, revision);
        let (before, after) = self.keyspace.put_elements(key, elements, revision, deadline);
        if self.meter.is_in_txn() {
            self.meter.count_value(key, rebuilt_bytes(before.as_ref(), &after, &summary));
        }
        self.note(Cause::Set, before, Some(after));
        revision
    }

    /// Meters the bytes that an edit adds to a tree. [`Self::write_elements`] meters a collection
    /// that is not a tree yet.
    pub(crate) fn count_elements(&mut self, current: Option<&Record>, bytes: usize) {
        if current.is_some_and(Record::has_tree) {
            self.meter.count_elements(bytes);
        }
    }

    /// Edits the elements of a key by `change`, and removes the key if none remain. An edit that
    /// leaves the summary as it was is no write, unless it succeeds and `reorders` is set: the
    /// summary may not show a new order.
    pub(crate) fn change_elements(
        &mut self,
        key: &[u8],
        value_type: ValueType,
        current: Option<Record>,
        reorders: bool,
        change: impl FnOnce(&mut Elements) -> Result<CollectionResult, Rejection>,
    ) -> Result<Outcome, Rejection> {
        let taken = current.as_ref().and_then(|record| self.keyspace.take_elements(record));
        let mut elements = taken.unwrap_or_else(|| Elements::new(value_type));
        let before = elements.summary();
        let result = change(&mut elements);
        // Large parts that the edit has removed are freed in the background.
        self.keyspace.free_cut(&mut elements);
        let is_same = before == elements.summary() && !(reorders && result.is_ok());
        match current {
            None if is_same => {}
            Some(record) if is_same => self.keyspace.return_elements(&record, elements),
            _ if elements.is_empty() => {
                self.keyspace.note_released(before.counted);
                self.delete(key, true);
            }
            record => {
                let deadline = record.as_ref().and_then(Record::deadline).map(UnixMillis);
                self.write_elements(key, elements, deadline);
            }
        }
        result.map(Outcome::Collection)
    }

    /// All changes of `run` share a revision.
    pub(crate) fn at_one_revision<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> T {
        let is_alone = self.shared == Shared::No;
        if is_alone {
            self.shared = Shared::Coming;
        }
        let done = run(self);
        if is_alone {
            self.shared = Shared::No;
        }
        done
    }
}

/// The bytes that a write of elements builds anew: a packed collection, or the tree that it has
/// become. An existing tree changes in place.
fn rebuilt_bytes(before: Option<&Record>, after: &Record, summary: &Summary) -> usize {
    if !after.has_tree() || before.is_some_and(Record::has_tree) {
        return after.inline_bytes();
    }
    let unpacked = before.map_or(0, |before| match before.value_type() {
        ValueType::Hash => Fields::new(&before.value()).count(),
        _ => before.summary().map_or(0, |packed| packed.count as usize),
    });
    summary.bytes().unwrap_or(0) as usize + unpacked * ELEMENT_BYTES
}
