//! Makes apply repeat the results of an optimistic transaction. The transaction runs twice: on a
//! snapshot (the *copy*), and then in apply, at a later clock.
//!
//! The copy decides all that depends on the clock. A deadline that has passed there becomes
//! [`PASSED`], and no other one passes while the transaction runs. A key whose new deadline comes
//! before the commit expires right after it. Running the transaction again at the later clock would
//! starve one whose deadline is nearer than a commit.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    CollectionResult, Condition, HashEdit, Operation, Outcome, TouchCondition, Ttl, TtlChange,
    TxnOperation, time::UnixMillis,
};

/// The deadline that removes a key or a field at once.
pub(crate) const PASSED: UnixMillis = UnixMillis(0);

/// The feature level from which the relative TTL of a hash field counts from the commit of its
/// transaction, as that of a key does.
const FIELD_TTL_LEVEL: u32 = 7;

/// The times that decide about the new TTL of a hash field.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TtlClocks {
    /// A relative TTL counts from here.
    pub(crate) now: UnixMillis,
    /// A deadline up to here has passed.
    pub(crate) passed_until: UnixMillis,
}

/// Replaces each deadline of an operation that is not after `now` by [`PASSED`]. Below
/// [`FIELD_TTL_LEVEL`], the relative TTLs of hash fields become absolute.
pub(super) fn resolve_deadlines(operation: &mut Operation, now: UnixMillis, level: u32) {
    let resolve = |at: &mut UnixMillis| *at = if *at <= now { PASSED } else { *at };
    match operation {
        Operation::Set { ttl: Ttl::At(at), .. }
        | Operation::Touch { change: TtlChange::At(at), .. } => resolve(at),
        Operation::EditHash { edit: HashEdit::Put(fields), .. } => {
            for (.., ttl) in fields {
                match ttl {
                    Ttl::At(at) => resolve(at),
                    Ttl::After(ms) if level < FIELD_TTL_LEVEL => {
                        *ttl = Ttl::At(UnixMillis(now.0.saturating_add_unsigned(*ms)))
                    }
                    Ttl::After(_) | Ttl::Never | Ttl::Keep => {}
                }
            }
        }
        _ => {}
    }
}

/// Strips a write that has succeeded on the copy for the log. The copy has decided its condition,
/// and nobody needs its previous value. Without both, apply can tell that the write will not fail.
pub(super) fn without_checks(mut operation: Operation) -> Operation {
    match &mut operation {
        Operation::Set { condition, return_previous, .. } => {
            if matches!(condition, Condition::IfAbsent | Condition::IfPresent) {
                *condition = Condition::None;
            }
            *return_previous = false;
        }
        Operation::Delete { return_previous, .. } => *return_previous = false,
        Operation::Touch { condition, return_value, .. } => {
            (*condition, *return_value) = (TouchCondition::None, false);
        }
        _ => {}
    }
    operation
}

/// A hash of the numbers that the writes of an optimistic transaction return. From feature level 6,
/// it is the transaction's only result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResultDigest(Option<u64>);

impl ResultDigest {
    pub(crate) fn add(&mut self, operation: &TxnOperation, outcome: &Outcome) {
        let mut add = |number: i64| {
            self.0 = Some(xxh3_64_with_seed(&number.to_le_bytes(), self.0.unwrap_or(0)));
        };
        let write =
            if let TxnOperation::Write(one) = operation { Some(one.unnamed()) } else { None };
        match (write, outcome) {
            // Overwrites may be merged for the log, so their results do not count.
            (Some(Operation::Overwrite { .. } | Operation::Patch { .. }), _) => {}
            (_, Outcome::Incremented { value, .. } | Outcome::HashEdited { result: value }) => {
                add(*value)
            }
            (_, Outcome::Deleted { existed, .. } | Outcome::Touched { existed, .. }) => {
                add((*existed).into())
            }
            (_, Outcome::Collection(result)) => {
                result.numbers.iter().flatten().copied().for_each(add)
            }
            _ => {}
        }
    }

    /// The results of a transaction with this digest.
    pub fn into_results(self) -> Vec<Outcome> {
        let result =
            |hash| CollectionResult { numbers: vec![Some(hash as i64)], elements: Vec::new() };
        self.0.map(result).map(Outcome::Collection).into_iter().collect()
    }
}
