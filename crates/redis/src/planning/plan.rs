//! The [`Plan`] of a command: its reads and writes, and how their outcomes become its reply.
//!
//! Most commands only translate: they plan [`Operations`] of the service from their arguments, and
//! make a reply of the outcomes. Those that must read before they write plan a [`ReadModifyWrite`],
//! which runs on a frozen copy of the keyspace.
//!
//! Handlers build their plans with the constructors here. Inside a script or another optimistic
//! transaction, [`Plan::run`] executes a plan of any kind.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    admission::quota,
    protocol::{
        errors::WRONG_TYPE,
        reply::{Reply, TOO_MANY_VALUES},
    },
    service::{CheckedTxn, Completed, Published, ValuePart, outcomes::GetOutcome, read_too_large},
    session::caller::{Caller, ReadModifyWrite},
    state::{
        LARGEST_VALUE_BYTES, Operation, Outcome, PAGE_BYTES, PagedBytes, TxnOperation, Versioned,
        validate_key,
    },
    time::UnixMillis,
    values::operations::{Answer, Operations, Outcomes, next, next_typed, string},
};

/// What a command does with data.
pub(crate) enum Plan {
    /// Operations that are known from the arguments alone.
    Operations(Operations),
    /// An optimistic transaction, whose writes depend on its reads.
    Optimistic(ReadModifyWrite),
    /// A Pub/Sub message.
    Publish(Published),
}

impl Plan {
    /// Whether it has operations, and they are no transaction.
    pub(crate) fn is_plain(&self) -> bool {
        matches!(self, Self::Operations(one) if !one.list.is_empty() && one.transaction.is_none())
    }

    /// Reads that see one state, or writes that take effect one by one.
    pub(crate) fn operations(
        list: Vec<TxnOperation>,
        answer: impl FnOnce(Outcomes<'_>) -> Result<Reply, Reply> + Send + 'static,
    ) -> Self {
        let (part, answer) = (ValuePart::Whole, Box::new(answer));
        Self::Operations(Operations { list, transaction: None, part, answer })
    }

    /// Reads keys. `reply` gets their values, and the clock against which their TTLs count.
    pub(crate) fn read_all(
        keys: &[Bytes],
        reply: impl FnOnce(Vec<Option<Versioned>>, UnixMillis) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        keys.iter().try_for_each(|key| validate_key(key))?;
        let (list, count) = (keys.iter().cloned().map(TxnOperation::Get).collect(), keys.len());
        Ok(Self::operations(list, move |outcomes| {
            let (mut values, mut now) = (Vec::with_capacity(count), UnixMillis::default());
            for _ in 0..count {
                let (GetOutcome(found), clock) = next_typed(outcomes)?;
                values.push(found);
                now = clock;
            }
            Ok(reply(values, now))
        }))
    }

    /// Reads a key.
    pub(crate) fn read(
        key: &Bytes,
        reply: impl FnOnce(Option<Versioned>, UnixMillis) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        validate_key(key)?;
        let list = vec![TxnOperation::Get(key.clone())];
        Ok(Self::operations(list, |outcomes| {
            let (GetOutcome(found), now) = next_typed(outcomes)?;
            Ok(reply(found, now))
        }))
    }

    /// As `read`, but only the key's metadata is needed: `reply` must not use the value.
    pub(crate) fn read_head(
        key: &Bytes,
        reply: impl FnOnce(Option<Versioned>, UnixMillis) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        Ok(Self::read(key, reply)?.needing(ValuePart::Nothing))
    }

    /// Reads a range of a string. `reply` gets the existing bytes of the range, and the string's
    /// length.
    pub(crate) fn read_bytes(
        key: &Bytes,
        bytes: Range<usize>,
        reply: impl FnOnce(PagedBytes, usize) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        validate_key(key)?;
        let [start, end] = [bytes.start, bytes.end].map(|at| at.min(LARGEST_VALUE_BYTES) as u32);
        let part = ValuePart::Bytes { start, end };
        let plan = Self::operations(vec![TxnOperation::Get(key.clone())], move |outcomes| {
            match next(outcomes)?.0 {
                Outcome::Collection(mut result) => {
                    let (bytes, _) = result.elements.pop().unwrap_or_default();
                    Ok(reply(bytes.into(), result.first().unwrap_or(0) as usize))
                }
                // The service may return the whole value.
                Outcome::Got(found) => {
                    let whole = string(found)?.unwrap_or_default();
                    Ok(reply(whole.slice(bytes), whole.len()))
                }
                _ => Err(Reply::error(WRONG_TYPE)),
            }
        });
        Ok(plan.needing(part))
    }

    /// As `read_bytes`, for a reply that does not contain the bytes. The service would copy a range
    /// of many pages, so it is asked for the whole string then.
    pub(crate) fn examine_bytes(
        key: &Bytes,
        bytes: Range<usize>,
        reply: impl FnOnce(PagedBytes, usize) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        let (is_long, plan) = (bytes.len() > PAGE_BYTES, Self::read_bytes(key, bytes, reply)?);
        Ok(if is_long { plan.needing(ValuePart::Whole) } else { plan })
    }

    /// Says that the reads need only a part of their values.
    pub(crate) fn needing(self, part: ValuePart) -> Self {
        let Self::Operations(operations) = self else { return self };
        Self::Operations(Operations { part, ..operations })
    }

    /// Reads a string. `reply` gets its value.
    pub(crate) fn read_string(
        key: &Bytes,
        reply: impl FnOnce(Option<PagedBytes>) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        Self::read(key, |found, _| string(found).map_or_else(|error| error, reply))
    }

    /// Writes a key. `reply` gets the outcome, which is a rejection if a condition did not hold.
    pub(crate) fn write(
        operation: Operation,
        reply: impl FnOnce(Outcome) -> Reply + Send + 'static,
    ) -> Result<Self, Reply> {
        if let Some(key) = operation.key() {
            validate_key(key)?;
        }
        let list = vec![TxnOperation::Write(operation)];
        Ok(Self::operations(list, |outcomes| Ok(reply(next(outcomes)?.0))))
    }

    /// Replaces the error text `from` with `to`. Affects only a plan of operations.
    pub(crate) fn with_error_text(self, from: &'static str, to: &'static str) -> Self {
        let Self::Operations(Operations { list, transaction, part, answer }) = self else {
            return self;
        };
        let answer: Answer = Box::new(move |outcomes| {
            answer(outcomes).map_err(|error| match error {
                Reply::Error(text) if text == from => Reply::error(to),
                error => error,
            })
        });
        Self::Operations(Operations { list, transaction, part, answer })
    }

    /// Plans an optimistic transaction. `keys` are only validated: the transaction may use others
    /// too.
    pub(crate) fn optimistic<const N: usize>(
        keys: [&Bytes; N],
        transaction: impl Fn(&mut CheckedTxn<'_>) -> Result<Reply, Reply> + Send + Sync + 'static,
    ) -> Result<Self, Reply> {
        keys.iter().try_for_each(|key| validate_key(key))?;
        Ok(Self::Optimistic(Box::new(move |txn, _| transaction(txn))))
    }

    /// Executes the plan inside `txn`, and returns the command's reply.
    pub(crate) fn run(self, txn: &mut CheckedTxn<'_>, caller: &mut Caller<'_>) -> Reply {
        // A checkpoint, so that the work of the previous command counts against the quota.
        if let Err(error) = quota::check() {
            return error.into();
        }
        let reply = match self {
            Self::Publish(published) => caller.publish(published, txn),
            Self::Optimistic(transaction) => {
                let before = caller.messages.len();
                // A command that fails midway changes nothing, and a script publishes nothing.
                let done = txn.attempt(|txn| transaction(txn, caller));
                done.inspect_err(|_| caller.messages.truncate(before))
            }
            Self::Operations(operations) => {
                let Operations { list, answer, .. } = operations.by_date(caller.date_ahead_ms);
                // All keys of an MSET are written, or none.
                let limit = txn.value_limit();
                if list.len() > 1
                    && let Err(error) = list.iter().try_for_each(|one| limit.check(one.longest()))
                {
                    return error.into();
                }
                let mut outcome = |operation| match operation {
                    TxnOperation::Get(key) => txn.get(&key).map(Outcome::Got),
                    TxnOperation::Query(key, look) => {
                        txn.query(&key, &look).map(Outcome::Collection)
                    }
                    TxnOperation::Write(operation) => txn.write(operation),
                };
                let ttl_clock = caller.now;
                let mut outcomes = Vec::with_capacity(list.len());
                for operation in list {
                    match outcome(operation) {
                        Err(error) if error.aborts() || quota::failure().is_some() => {
                            return error.into();
                        }
                        outcome => outcomes.push(Completed { outcome, ttl_clock }),
                    }
                }
                // `answer` has no quota checkpoints, so its work is counted in advance.
                let steps = outcomes.iter().map(Completed::items).sum();
                quota::step(steps)
                    .map_err(Reply::from)
                    .and_then(|()| answer(&mut outcomes.into_iter()))
            }
        };
        reply.unwrap_or_else(|error| match error {
            // A reply that is too large aborts the whole transaction.
            Reply::Error(text) if text == TOO_MANY_VALUES => txn.abort(read_too_large()).into(),
            error => error,
        })
    }
}
