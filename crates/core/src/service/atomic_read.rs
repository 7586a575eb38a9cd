//! The reads that must see one state: those of one command or transaction.
//!
//! A group of requests (`RequestBatch`) may be cut between any two requests: to defer the rest at a
//! size limit, or to divide it among shards. An [`AtomicRead`] is one request with one result,
//! however many keys it has, so it is never cut.

use std::{collections::HashMap, iter::repeat_n, sync::Arc};

use bytes::Bytes;

use crate::{
    error::Error,
    planted::{self, Bug},
    service::{Completed, ValuePart, only},
    state::{CollectionQuery, Outcome, PartitionSet, TxnOperation, partition, slot},
};

/// A key, a query for the elements of its collection, and the part of its value to return if there
/// is no query.
pub(crate) type KeyRead = (Bytes, Option<CollectionQuery>, ValuePart);

/// Reads of one or more keys at one state. The outcome for several keys is an [`Outcome::Txn`].
#[derive(Debug, Clone)]
pub struct AtomicRead(Keys);

#[derive(Debug, Clone)]
enum Keys {
    /// A plain GET allocates nothing.
    One(KeyRead),
    Several(Arc<[KeyRead]>),
}

impl From<KeyRead> for AtomicRead {
    fn from(read: KeyRead) -> Self {
        Self(Keys::One(read))
    }
}

impl AtomicRead {
    /// `None` without any key.
    pub(crate) fn new(mut keys: Vec<KeyRead>) -> Option<Self> {
        match keys.len() {
            0 | 1 => keys.pop().map(Self::from),
            _ => Some(Self(Keys::Several(keys.into()))),
        }
    }

    /// `None` if there is no operation, or one of them writes.
    pub fn of_operations(operations: &[TxnOperation], part: ValuePart) -> Option<Self> {
        let read = |operation: &TxnOperation| match operation {
            TxnOperation::Get(key) => Some((key.clone(), None, part)),
            TxnOperation::Query(key, look) => Some((key.clone(), Some(look.clone()), part)),
            TxnOperation::Write(_) => None,
        };
        Self::new(operations.iter().map(read).collect::<Option<_>>()?)
    }

    /// Never empty.
    pub fn keys(&self) -> &[KeyRead] {
        match &self.0 {
            Keys::One(read) => std::slice::from_ref(read),
            Keys::Several(reads) => reads,
        }
    }

    /// The bytes of all its keys together.
    pub fn key_bytes(&self) -> usize {
        self.keys().iter().map(|(key, ..)| key.len()).sum()
    }

    pub(crate) fn partitions(&self) -> PartitionSet {
        self.keys().iter().map(|(key, ..)| partition(key)).collect()
    }

    /// The same reads as operations of a transaction.
    pub(crate) fn operations(&self) -> impl Iterator<Item = TxnOperation> {
        self.keys().iter().cloned().map(|(key, look, _)| match look {
            Some(look) => TxnOperation::Query(key, look),
            None => TxnOperation::Get(key),
        })
    }

    /// One read for each hash slot, because a spread keyspace has no state across slots.
    pub fn by_slot(&self) -> (Vec<Self>, SlotOrder) {
        let (mut indexes, mut slots) = (HashMap::new(), Vec::<Vec<KeyRead>>::new());
        let index_of = |read: &KeyRead| {
            if planted::has(Bug::TornSlots) {
                indexes.clear();
            }
            let index = *indexes.entry(slot(&read.0)).or_insert_with(|| {
                slots.push(Vec::with_capacity(1));
                slots.len() - 1
            });
            slots[index].push(read.clone());
            index
        };
        let indexes = self.keys().iter().map(index_of).collect();
        let order = SlotOrder { indexes, counts: slots.iter().map(Vec::len).collect() };
        (slots.into_iter().filter_map(Self::new).collect(), order)
    }
}

/// Where [`AtomicRead::by_slot`] has put each key.
pub struct SlotOrder {
    /// For each key, the index of its read.
    indexes: Vec<usize>,
    /// For each read, the number of its keys.
    counts: Vec<usize>,
}

impl SlotOrder {
    /// Turns the results of the slots into those of the keys, in their original order.
    pub fn restore(
        self,
        results: impl Iterator<Item = Completed>,
    ) -> impl Iterator<Item = Completed> {
        let mut slots: Vec<_> =
            results.zip(self.counts).map(|(result, count)| result.into_keys(count)).collect();
        self.indexes.into_iter().map_while(move |index| slots.get_mut(index)?.next())
    }
}

impl Completed {
    /// Turns the result of an [`AtomicRead`] into one for each of its `count` keys.
    pub fn into_keys(self, count: usize) -> impl Iterator<Item = Self> {
        let Self { outcome, ttl_clock } = self;
        let (several, same) = match outcome {
            Ok(Outcome::Txn { results, .. }) => (results, None),
            same => (Vec::new(), Some(repeat_n(same, count))),
        };
        let several = several.into_iter().map(|outcome| match outcome {
            Outcome::Rejected(rejection) => Err(rejection.into()),
            outcome => Ok(outcome),
        });
        several.chain(same.into_iter().flatten()).map(move |outcome| Self { outcome, ttl_clock })
    }

    /// The reverse of [`Self::into_keys`]. Any error but a rejection is that of the whole read.
    pub(crate) fn of_keys(keys: Vec<Self>) -> Self {
        if keys.len() < 2 {
            return only(keys).unwrap_or_else(Self::failed);
        }
        let ttl_clock = keys.iter().map(|key| key.ttl_clock).max().unwrap_or_default();
        let results = keys.into_iter().map(|key| match key.outcome {
            Err(Error::Rejected(rejection)) => Ok(Outcome::Rejected(rejection)),
            outcome => outcome,
        });
        let results: Result<_, _> = results.collect();
        Self {
            outcome: results.map(|results| Outcome::Txn { succeeded: true, results }),
            ttl_clock,
        }
    }
}
