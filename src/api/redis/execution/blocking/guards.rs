//! The conditions with which the log checks that a pop passes no key that has elements for it.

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
    /// So many of the longest keys fit a log entry.
    pub(super) const MAX_GUARDED_KEYS = 1000, at least 1;
}

#[derive(Default)]
pub(super) struct Guards {
    compares: Vec<Compare>,
    /// No compare tests the type of a collection, but a query of the wrong type fails the entry.
    queries: Vec<TxnOperation>,
}

impl Guards {
    /// Adds a key that a pop of the type `wanted` skips, with what was read. A key of another type
    /// only has to keep its type: a busy one would fail every test of its version.
    pub(super) fn skip(&mut self, key: &Bytes, read: Option<&Versioned>, wanted: ValueType) {
        let test = match read {
            None if planted::has(Bug::UnguardedPop) => return,
            None => Test::Exists(false),
            Some(read) if read.value_type == wanted => {
                Test::Version(Relation::Less, read.version.saturating_add(1))
            }
            // Every test of the value fails for a collection, and no string has this value.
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

    /// The outcome of that operation; `None` if a guard has failed.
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
