//! The operations that a command asks of the service, and how their outcomes become its reply.

use bytes::Bytes;

use crate::{
    error::{Error, Rejection},
    protocol::{errors::WRONG_TYPE, reply::Reply},
    service::{
        CheckedTxn, Completed, ValuePart,
        outcomes::{TypedOutcome, typed},
        wrong_outcome,
    },
    state::{
        Compare, Condition, MAX_TXN_OPERATIONS, Operation, Outcome, PagedBytes, Ttl, TxnOperation,
        ValueType, Versioned, validate_key,
    },
    time::UnixMillis,
};

/// Operations of the service. Neighbouring commands share log entries and queries.
pub(crate) struct Operations {
    pub(crate) list: Vec<TxnOperation>,
    /// If it is set, the operations are one transaction.
    pub(crate) transaction: Option<Transaction>,
    /// How much of their values the reads need.
    pub(crate) part: ValuePart,
    pub(crate) answer: Answer,
}

impl Operations {
    /// Whether applying the operations from the log may hit a limit that a run on a snapshot does
    /// not have. True for a transaction that is not split, and for a pop of several elements.
    pub(crate) fn may_exceed_log(&self) -> bool {
        match (&self.transaction, &self.list[..]) {
            (Some(transaction), _) => !transaction.splits,
            (None, [TxnOperation::Write(Operation::Take { take, .. })]) => take.count > 1,
            (None, _) => false,
        }
    }

    /// Whether the log's limit on list searches may refuse the operations: they have several
    /// searches, and are at most `MAX_TXN_OPERATIONS`.
    pub(crate) fn has_limited_searches(&self) -> bool {
        self.list.len() <= MAX_TXN_OPERATIONS
            && self.list.iter().filter(|one| one.is_search()).nth(1).is_some()
    }

    /// Whether it is one operation, or none.
    pub(crate) fn is_single(&self) -> bool {
        self.list.len() < 2 && self.transaction.is_none()
    }
}

/// How a transaction runs.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    /// The conditions of the transaction. If one fails, there are no outcomes.
    pub(crate) compares: Vec<Compare>,
    /// Whether the other operations still take effect if one is rejected, as in EXEC.
    pub(crate) independent: bool,
    /// Whether a spread keyspace that requires keys of one slot splits it into a transaction for
    /// each slot.
    pub(crate) splits: bool,
}

/// Makes a reply of the outcomes, which come in the order of the operations.
pub(crate) type Answer = Box<dyn FnOnce(Outcomes<'_>) -> Result<Reply, Reply> + Send>;

pub(crate) type Outcomes<'a> = &'a mut dyn Iterator<Item = Completed>;

/// The value of a string that was read.
pub(crate) fn string(found: Option<Versioned>) -> Result<Option<PagedBytes>, Reply> {
    match found {
        Some(found) if found.value_type != ValueType::String => Err(Reply::error(WRONG_TYPE)),
        found => Ok(found.map(|found| found.value)),
    }
}

/// The next outcome, with the clock against which its TTLs count. A failed condition is an outcome
/// too, and not an error.
pub(crate) fn next(outcomes: Outcomes<'_>) -> Result<(Outcome, UnixMillis), Reply> {
    let Completed { outcome, ttl_clock } = outcomes.next().ok_or_else(|| wrong_outcome(None))?;
    match outcome {
        Ok(outcome) => Ok((outcome, ttl_clock)),
        Err(Error::Rejected(rejection @ Rejection::ConditionFailed { .. })) => {
            Ok((Outcome::Rejected(rejection), ttl_clock))
        }
        Err(error) => Err(error.into()),
    }
}

/// The same for an operation without a condition, whose outcome has the type `T`.
pub(crate) fn next_typed<T: TypedOutcome>(
    outcomes: Outcomes<'_>,
) -> Result<(T, UnixMillis), Reply> {
    let (outcome, ttl_clock) = next(outcomes)?;
    Ok((typed(outcome)?, ttl_clock))
}

/// Writes as part of a transaction. A refusal of the operation fails the transaction.
pub(crate) fn write(txn: &mut CheckedTxn<'_>, operation: Operation) -> Result<(), Reply> {
    Ok(txn.write(operation).map(drop)?)
}

/// A Set without a condition.
pub(crate) fn plain_set(key: &Bytes, value: Bytes, ttl: Ttl) -> Result<Operation, Reply> {
    validate_key(key)?;
    let (key, value_type, condition) = (key.clone(), ValueType::String, Condition::None);
    Ok(Operation::Set { key, value, value_type, condition, ttl, return_previous: false })
}
