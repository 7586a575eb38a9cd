//! Guards for a pop from several keys, such as `BLPOP a b`.
//!
//! The client chooses the first key with elements from a read that may be stale. So the log entry
//! of the pop has a *guard* for each skipped key, which fails if that key may have gained elements.

use bytes::Bytes;

use crate::{
    error::Rejection,
    planted::{self, Bug},
    state::{
        CollectionQuery, Compare, Operation, Outcome, Relation, Span, Test, Txn, TxnOperation,
        ValueType, Versioned, Wanted,
    },
    threshold,
};

threshold! {
    /// The most guards of a pop. This many keys of the maximum length fit into one log entry.
    pub(super) const MAX_GUARDED_KEYS = 1000, at least 1;
}

/// The conditions under which a pop is applied.
#[derive(Default)]
pub(super) struct Guards {
    compares: Vec<Compare>,
    /// No compare tests the type of a collection, but a query of the wrong type fails the entry.
    queries: Vec<TxnOperation>,
}

impl Guards {
    /// Adds the guard for a key that a pop of the type `wanted` skips. `read` is the key as it was
    /// read. A key of another type only has to keep its type: if busy, it would fail a version
    /// test.
    pub(super) fn skip(&mut self, key: &Bytes, read: Option<&Versioned>, wanted: ValueType) {
        let test = match read {
            None if planted::has(Bug::UnguardedPop) => return,
            None => Test::Exists(false),
            Some(read) if read.value_type == wanted => {
                Test::Version(Relation::Less, read.version.saturating_add(1))
            }
            // Tests "is still a string": any string differs from a random value, and every test of
            // the value fails for a collection.
            Some(read) if read.value_type == ValueType::String => {
                Test::Value(Relation::NotEqual, rand::random::<[u8; 16]>().to_vec().into())
            }
            Some(read) => {
                let (value_type, wanted) = (read.value_type.seen(), Wanted::Count(Span::ALL));
                let query = CollectionQuery { value_type, wanted };
                self.queries.push(TxnOperation::Query(key.clone(), query));
                return;
            }
        };
        self.compares.push(Compare { key: key.clone(), test });
    }

    /// Makes an operation depend on the guards.
    pub(super) fn around(&self, operation: Operation) -> Operation {
        if self.compares.is_empty() && self.queries.is_empty() {
            return operation;
        }
        let (compares, mut then) = (self.compares.clone(), self.queries.clone());
        let independent = then.is_empty();
        then.push(TxnOperation::Write(operation));
        Operation::Txn(Txn { compares, then, independent, ..Txn::default() })
    }

    /// Extracts the operation's outcome from that of `around`; `None` if a guard has failed.
    pub(super) fn outcome(&self, outcome: Outcome) -> Option<Outcome> {
        match outcome {
            Outcome::Txn { mut results, .. } => results.pop(),
            Outcome::Rejected(Rejection::Txn { index, rejection }) => {
                (index as usize == self.queries.len()).then_some(Outcome::Rejected(*rejection))
            }
            outcome => Some(outcome),
        }
    }
}
