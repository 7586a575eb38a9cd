//! Keeps reads of hashes compatible with nodes of an older release.
//!
//! Below [`FIELDS_LEVEL`], a query of a hash must not enter the log. So it becomes a `Get` of the
//! whole hash, and this node answers the query from the value.

use super::operations::Operations;
use crate::{
    error::{Rejection, Result},
    service::{
        Completed,
        outcomes::{GetOutcome, typed},
    },
    state::{CollectionQuery, MAX_TXN_ANSWER_BYTES, Outcome, TxnOperation, ValueType, Versioned},
};

/// The feature level from which the log may have reads of single fields.
pub(crate) const FIELDS_LEVEL: u32 = 2;

impl Operations {
    /// Replaces each query of a hash with a `Get`, if the cluster's feature `level` requires it.
    pub(crate) fn for_level(mut self, level: impl Fn() -> u32) -> Self {
        let looks_at_hashes = self.list.iter().any(|one| hash_query(one).is_some());
        if !looks_at_hashes || level() >= FIELDS_LEVEL {
            return self;
        }
        let mut looks = Vec::with_capacity(self.list.len());
        for one in &mut self.list {
            let query = hash_query(one).cloned();
            let key = one.keys().next().cloned();
            if let Some(key) = key.filter(|_| query.is_some()) {
                *one = TxnOperation::Get(key);
            }
            looks.push(query);
        }
        let answer = self.answer;
        self.answer = Box::new(move |outcomes| {
            answer(&mut looks.into_iter().zip(outcomes).map(|(query, done)| {
                let Completed { outcome, ttl_clock } = done;
                let outcome = match (query, outcome) {
                    (Some(query), Ok(outcome)) => answer_from_value(&query, outcome),
                    (_, outcome) => outcome,
                };
                Completed { outcome, ttl_clock }
            }))
        });
        self
    }
}

/// The query of an operation, if it reads a hash.
fn hash_query(operation: &TxnOperation) -> Option<&CollectionQuery> {
    match operation {
        TxnOperation::Query(_, query) if query.value_type == ValueType::Hash => Some(query),
        _ => None,
    }
}

/// Answers `query` from the outcome of the `Get` that replaced it.
fn answer_from_value(query: &CollectionQuery, outcome: Outcome) -> Result<Outcome> {
    let GetOutcome(found) = typed(outcome)?;
    let result = match found {
        Some(Versioned { value, value_type: ValueType::Hash, .. }) => {
            query.answer_packed(&value, MAX_TXN_ANSWER_BYTES)
        }
        None => query.answer(None, MAX_TXN_ANSWER_BYTES),
        Some(_) => Err(Rejection::WrongType),
    };
    Ok(Outcome::Collection(result?))
}
