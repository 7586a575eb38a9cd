//! Commands whose writes are not atomic, but take several *steps*: MSET in a spread keyspace, or
//! DEL of many keys.
//!
//! `by_slot` splits such a command by hash slot, and `in_steps` reports a partial failure. Both
//! wrap the command's `Answer`, the closure that turns outcomes into its reply.

use std::collections::BTreeMap;

use crate::{
    error::Error,
    service::{
        Completed,
        outcomes::{CommitOutcome, typed},
    },
    state::{Operation, Outcome, Txn, TxnOperation, slot},
    values::operations::Answer,
};

/// Groups the operations into one transaction for each hash slot. `answer` still gets one outcome
/// for each operation, in the original order. Unless `independent`, any error fails the command.
pub(super) fn by_slot(
    list: Vec<TxnOperation>,
    independent: bool,
    answer: Answer,
) -> (Vec<TxnOperation>, Answer) {
    let mut slots: BTreeMap<u16, (Vec<usize>, Vec<TxnOperation>)> = BTreeMap::new();
    for (place, operation) in list.into_iter().enumerate() {
        let of_key = operation.keys().next().map_or(0, |key| slot(key));
        let (places, operations) = slots.entry(of_key).or_default();
        places.push(place);
        operations.push(operation);
    }
    let (places, slots): (Vec<_>, Vec<_>) = slots.into_values().unzip();
    let as_one = |then: Vec<TxnOperation>| match <[_; 1]>::try_from(then) {
        Ok([only]) => only,
        Err(then) => {
            TxnOperation::Write(Operation::Txn(Txn { then, independent, ..Txn::default() }))
        }
    };
    let answer: Answer = Box::new(move |outcomes| {
        let mut all = Vec::new();
        for (places, Completed { outcome, ttl_clock }) in places.into_iter().zip(outcomes) {
            let results = match outcome {
                Err(error) if !independent => return Err(error.into()),
                Err(error) => vec![Err(error); places.len()],
                Ok(only) if places.len() == 1 => vec![Ok(only)],
                Ok(all) => typed::<CommitOutcome>(all)?.results.into_iter().map(accepted).collect(),
            };
            let results = results.into_iter().map(|outcome| Completed { outcome, ttl_clock });
            all.extend(places.into_iter().zip(results));
        }
        all.sort_by_key(|(place, _)| *place);
        answer(&mut all.into_iter().map(|(_, one)| one))
    });
    (slots.into_iter().map(as_one).collect(), answer)
}

/// Turns a rejection within a transaction into an error.
pub(super) fn accepted(outcome: Outcome) -> Result<Outcome, Error> {
    match outcome {
        Outcome::Rejected(rejection) => Err(rejection.into()),
        outcome => Ok(outcome),
    }
}

/// Once a step may have been applied, reports an unknown outcome in place of an error that claims
/// that the command had no effect. If the steps are `independent`, `answer` gets the errors of
/// single steps, but a transient or aborting error still fails the whole command.
pub(super) fn in_steps(independent: bool, answer: Answer) -> Answer {
    Box::new(move |outcomes| {
        let all: Vec<_> = outcomes.collect();
        let errors = || all.iter().filter_map(|one| one.outcome.as_ref().err());
        let has_effect =
            errors().filter(|error| error.applied() == Some(false)).count() < all.len();
        let is_of_step = |error: &Error| match error {
            Error::Rejected(rejection) => !rejection.is_transient(),
            other => !other.aborts(),
        };
        match errors().find(|error| !(independent && is_of_step(error))) {
            Some(error) if has_effect && error.applied().is_some() => {
                let why = format!("only some keys have been written; the others got this: {error}");
                Err(Error::OutcomeUnknown(why).into())
            }
            Some(error) => Err(error.clone().into()),
            None => answer(&mut all.into_iter()),
        }
    })
}
