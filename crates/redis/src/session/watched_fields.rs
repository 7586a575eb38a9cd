//! What a client reads of the hashes that it watches.
//!
//! Celery keeps all jobs of its workers in one hash, and watches it to put back a single one. If
//! EXEC failed whenever the hash changed, it would never succeed while other workers are busy. So
//! if the client has only read some fields, EXEC compares these fields, not the version of the key.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    service::Completed,
    state::{
        CollectionQuery, Compare, MAX_VALUE_BYTES, Outcome, Test, TxnOperation, Wanted,
        bytes_of_fields,
    },
    values::operations::Operations,
};

/// The most fields that are recorded for one client. Beyond that, EXEC compares the versions of the
/// further hashes.
const MAX_FIELDS: usize = 1000;
/// The most bytes of the recorded fields, with the same effect as [`MAX_FIELDS`].
const MAX_RECORDED_BYTES: usize = MAX_VALUE_BYTES;

/// What a key or a field takes besides its bytes.
const FIELD_BYTES: usize = 128;

/// The names of fields, each with the value that the client has read; `None` for a missing field.
type ReadFields = Vec<(Bytes, Option<Bytes>)>;

/// What a client has read of its watched keys.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatchedFields(Arc<Mutex<FieldReads>>);

#[derive(Debug, Default)]
struct FieldReads {
    /// The watched keys that the client has used, with the fields that it has read. `None` if EXEC
    /// must compare the key's version, because the client has used the key in another way.
    keys: BTreeMap<Bytes, Option<ReadFields>>,
    /// How many fields were noted, and their bytes.
    size: (usize, usize),
}

impl WatchedFields {
    /// Records what operations outside of a transaction read of the watched keys. Returns the
    /// operations with an `answer` that also records the values of the fields.
    pub(crate) fn follow(&self, watched: &[Compare], mut operations: Operations) -> Operations {
        let is_watched = |key: &Bytes| watched.iter().any(|one| one.key == *key);
        let mut reads = Vec::new();
        for one in &operations.list {
            reads.push(match one {
                TxnOperation::Query(key, CollectionQuery { wanted: Wanted::Fields(names), .. })
                    if is_watched(key) =>
                {
                    Some((key.clone(), names.clone()))
                }
                one => {
                    one.keys().filter(|key| is_watched(key)).for_each(|key| self.record(key, None));
                    None
                }
            });
        }
        if reads.iter().all(Option::is_none) {
            return operations;
        }
        let (noted, answer) = (self.clone(), operations.answer);
        operations.answer = Box::new(move |outcomes| {
            answer(&mut reads.into_iter().zip(outcomes).map(|(read, done)| {
                if let Some((key, names)) = read {
                    noted.record(&key, found(names, &done));
                }
                done
            }))
        });
        operations
    }

    /// Makes EXEC compare the versions of all watched keys.
    pub(crate) fn need_versions(&self, watched: &[Compare]) {
        watched.iter().for_each(|one| self.record(&one.key, None));
    }

    /// The memory that the notes take.
    pub(crate) fn kept_bytes(&self) -> usize {
        let FieldReads { keys, size: (count, bytes) } = &*self.0.lock();
        let of_keys = keys.keys().map(|key| FIELD_BYTES + key.len()).sum::<usize>();
        of_keys + count * FIELD_BYTES + bytes
    }

    /// Drops the recorded fields to free memory. EXEC then compares the versions of their hashes.
    pub(crate) fn forget(&self) {
        let FieldReads { keys, size } = &mut *self.0.lock();
        keys.values_mut().for_each(|fields| *fields = None);
        *size = (0, 0);
    }

    /// Adds fields to the record of `key`. `None` makes EXEC compare the key's version.
    fn record(&self, key: &Bytes, fields: Option<ReadFields>) {
        let FieldReads { keys, size } = &mut *self.0.lock();
        let known = keys.entry(Bytes::copy_from_slice(key)).or_insert_with(|| Some(Vec::new()));
        let (Some(all), Some(fields)) = (&mut *known, fields) else {
            *known = None;
            return;
        };
        *size = (size.0 + fields.len(), size.1 + bytes_of_fields(&fields));
        if size.0 > MAX_FIELDS || size.1 > MAX_RECORDED_BYTES {
            *known = None;
        } else {
            all.extend(fields);
        }
    }

    /// The conditions of EXEC. A key's recorded fields replace its version if all recorded fields
    /// fit into `room` bytes.
    pub(crate) fn conditions(&self, watched: Vec<Compare>, room: usize) -> Vec<Compare> {
        let FieldReads { keys, size } = &mut *self.0.lock();
        let condition = |one: Compare| {
            let fields = keys.remove(&one.key).flatten().filter(|_| size.1 <= room);
            match fields {
                Some(fields) => Compare { key: one.key, test: Test::Fields(fields) },
                None => one,
            }
        };
        watched.into_iter().map(condition).collect()
    }
}

/// Pairs the `names` of a read with their values. Copies both, so that they keep neither the hash
/// nor the request in memory.
fn found(names: Vec<Bytes>, done: &Completed) -> Option<ReadFields> {
    let Ok(Outcome::Collection(result)) = &done.outcome else { return None };
    // `numbers` has an item for each name, but `elements` only for the fields that exist.
    let mut values = result.elements.iter().map(|(value, _)| Bytes::copy_from_slice(value));
    let value = |exists: &Option<i64>| exists.and_then(|_| values.next());
    let names = names.iter().map(|name| Bytes::copy_from_slice(name));
    Some(names.zip(result.numbers.iter().map(value)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of three watched keys EXEC compares by their fields, after each was read.
    fn compared(bytes: usize, room: usize) -> Vec<bool> {
        let read = WatchedFields::default();
        let test = Test::Exists(true);
        let watched = ["a", "b", "c"].map(|key| Compare { key: key.into(), test: test.clone() });
        for one in &watched {
            read.record(&one.key, Some(vec![("field".into(), Some(vec![0; bytes].into()))]));
        }
        let conditions = read.conditions(watched.into(), room);
        conditions.iter().map(|one| matches!(one.test, Test::Fields(_))).collect()
    }

    #[test]
    fn all_keys_of_a_client_share_one_limit() {
        assert_eq!(compared(1, 100), [true; 3]);
        assert_eq!(compared(1, 10), [false; 3], "the transaction would be too large");
        assert_eq!(compared(MAX_RECORDED_BYTES / 2, usize::MAX), [true, false, false]);
    }
}
