//! Batches: independent operations that take effect one after another.
//!
//! A batch holds operations on keys, and small transactions. Each has its own outcome, and a
//! rejected one does not undo the others.

use super::{
    Group,
    txn::{HASHED_READS_FORM, LEAST_OPERATION_BYTES},
};
use crate::{
    Command, Longest, MAX_BATCH_BYTES, MAX_BATCH_OPERATIONS, MAX_VALUE_BYTES, Operation, Outcome,
    Touched,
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

/// From this feature level on, a batch outside of a session *stops* before an
/// [open-ended](Operation::is_open_ended) operation, once its entry is full or it has returned
/// `STOP_BYTES`. The operations from there on get `EntryFull`, and the caller sends them again.
pub const STOPPING_LEVEL: u32 = 8;
/// The bytes of returned values beyond which a batch stops.
const STOP_BYTES: usize = MAX_VALUE_BYTES;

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
        let all: usize = self.operations.iter().map(Operation::answer_limit).sum();
        all.min(STOP_BYTES + MAX_BATCH_BYTES)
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
        for operation in operations {
            let may_join = matches!(operation, Operation::Txn(txn) if txn.may_join());
            if !operation.is_plain() && !may_join {
                return Err(Error::Invalid(
                    "a batch may contain only operations on keys; send others as separate commands"
                        .into(),
                ));
            }
            operation.check(command)?;
        }
        validate_payload("batch", self.payload_bytes(), self.longest())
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
        let (mut stopped, mut answered) = (None, 0);
        let may_stop = change.feature_level >= STOPPING_LEVEL && !change.is_in_session();
        let outcomes = self.operations.iter().enumerate().map(|(index, operation)| {
            let is_full = answered > STOP_BYTES || change.meter.is_entry_full();
            if is_full && may_stop && index > 0 && operation.is_open_ended() {
                stopped.get_or_insert(Rejection::EntryFull);
            }
            // A key that the next operation creates again is a new one, and young.
            change.keyspace.release_orders();
            let done = match &stopped {
                None => match operation {
                    Operation::Txn(txn) => change.transact(txn),
                    plain => change.operate(plain),
                },
                Some(rejection) => Err(Rejection::clone(rejection)),
            };
            answered += done.as_ref().map_or(0, Outcome::value_bytes);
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
