//! Batches: independent operations that take effect one after another.
//!
//! A batch holds operations on keys, and small transactions. Each has its own outcome, and a
//! rejected one does not undo the others.

use super::{
    Group,
    txn::{HASHED_READS_FORM, LEAST_OPERATION_BYTES, TXN_COST},
};
use crate::{
    Command, Longest, MAX_BATCH_BYTES, MAX_BATCH_OPERATIONS, MAX_BATCH_PREVIOUS, Operation,
    Outcome, Touched,
    apply::Change,
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::{
        operation::{Row, get_on_keys, row},
        write_size::validate_payload,
    },
    error::{Error, Rejection, Result},
};

impl<'a> Group<'a> for row::Batch<'a> {
    fn form(&self) -> usize {
        0
    }

    fn level(&self) -> u32 {
        let level = |one: &Operation| match one {
            // Batches hold transactions from feature level 3 on.
            Operation::Txn(_) => 3,
            one => one.level(),
        };
        self.operations.iter().map(level).max().unwrap_or(1)
    }

    fn count(&self) -> usize {
        self.operations.len()
    }

    fn payload_bytes(&self) -> usize {
        self.operations.iter().map(Operation::payload_bytes).sum()
    }

    fn longest(&self) -> Longest {
        Longest::of(self.operations.iter().map(Operation::longest))
    }

    fn answer_limit(&self) -> usize {
        self.operations.iter().map(Operation::answer_limit).sum()
    }

    fn elements_cost(&self) -> usize {
        let of_one = |operation: &Operation| match operation {
            Operation::Txn(txn) => TXN_COST * txn.count(),
            _ => 0,
        };
        self.operations.iter().map(|one| one.elements_cost() + of_one(one)).sum()
    }

    fn edits_hashes(&self) -> bool {
        self.operations.iter().any(Operation::edits_hashes)
    }

    fn touches(&self, visit: &mut impl FnMut(Touched<'a>)) {
        for operation in self.operations {
            // Batches do not nest, so this is not deep.
            operation.touches(visit);
        }
    }

    fn check(&self, command: &Command) -> Result<()> {
        let operations = self.operations;
        if command.session.is_some() {
            check_batch_in_session(operations)?;
        }
        if operations.is_empty() || operations.len() > MAX_BATCH_OPERATIONS {
            return Err(Error::Invalid(format!(
                "the batch has {} operations and the limit is 1 to {MAX_BATCH_OPERATIONS}; split \
                 it",
                operations.len()
            )));
        }
        let (mut bytes, mut answered) = (0, 0);
        for operation in operations {
            let may_join = matches!(operation, Operation::Txn(txn) if txn.may_join());
            if !operation.is_plain() && !may_join {
                return Err(Error::Invalid(
                    "a batch may contain only operations on keys; send others as separate commands"
                        .into(),
                ));
            }
            operation.check(command)?;
            bytes += operation.payload_bytes();
            answered += operation.answer_limit();
        }
        validate_payload("batch", bytes, self.longest())?;
        if answered > MAX_BATCH_BYTES {
            return Err(Error::Invalid(format!(
                "the operations of the batch may return {answered} bytes of values, and the limit \
                 is {MAX_BATCH_BYTES}, as for {MAX_BATCH_PREVIOUS} previous values; split it"
            )));
        }
        Ok(())
    }

    fn put(&self, out: &mut Writer) {
        out.varint(self.operations.len() as u64);
        self.operations.iter().for_each(|operation| operation.put(out));
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        let count = reader.count(LEAST_OPERATION_BYTES)?;
        // Operations are larger in memory than encoded, so limit what the count may allocate.
        let mut operations = Vec::with_capacity(count.min(MAX_BATCH_OPERATIONS));
        for _ in 0..count {
            let number = reader.u8()?;
            // A transaction with a hashed read set cannot be part of a batch.
            operations.push(match row::Txn::NUMBERS[..HASHED_READS_FORM].contains(&number) {
                true => row::Txn::get(reader, row::Txn::form_of(number))?,
                false => get_on_keys(reader, number)?,
            });
        }
        Ok(Operation::Batch(operations))
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        // Callers check the outcome of each operation instead.
        |_| false
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        // After an `AnswerTooLarge`, all later operations get that rejection too. So they keep
        // their order when the caller sends the operation again with a higher limit.
        let mut stopped = None;
        let outcomes = self.operations.iter().map(|operation| {
            // A lock that is taken again is a new key, and young. Its client has found it missing.
            if let Operation::Set { condition: crate::Condition::IfAbsent, .. } = operation {
                change.keyspace.release_orders();
            }
            let done = match &stopped {
                None => match operation {
                    Operation::Txn(txn) => change.transact(txn),
                    plain => change.operate(plain),
                },
                Some(rejection) => Err(Rejection::clone(rejection)),
            };
            done.unwrap_or_else(|rejection| {
                if let Rejection::AnswerTooLarge { .. } = rejection {
                    stopped = Some(rejection.clone());
                }
                Outcome::Rejected(rejection)
            })
        });
        Ok(Outcome::Batch(outcomes.collect()))
    }
}

fn check_batch_in_session(operations: &[Operation]) -> Result<()> {
    if operations.iter().any(|one| matches!(one, Operation::Txn(_))) {
        return Err(Error::Invalid(
            "a batch with transactions cannot have a session; send each of them alone".into(),
        ));
    }
    let previous = operations.iter().filter(|operation| operation.returns_value()).count();
    if previous > 1 {
        return Err(Error::Invalid(format!(
            "{previous} operations of the batch return a value and in a session at most 1 may, \
             because the session keeps the outcome; split it"
        )));
    }
    operations.iter().try_for_each(Operation::check_in_session)
}
