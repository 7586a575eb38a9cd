//! Limits the writes that copy large values and return them, such as `GETEX`.
//!
//! A new TTL copies the value, and the outcome keeps that copy after the next write has replaced
//! it. The requests are tiny, so one log entry could make a thousand such copies. Each of these
//! writes therefore reserves its bytes first, and keeps them until its reply is sent.

use std::{mem::take, sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::timeout,
};

use crate::{
    error::{Error, Result},
    raft::wait_for_memory,
    service::ResponsePermit,
    state::{Command, Machine, Operation, Outcome, TxnOperation},
};

const BUDGET_BYTES: usize = 8 * 1024 * 1024;
/// A client that does not read must not stop others. By this time, the node has measured the
/// memory of its reply.
const LONGEST_HOLD: Duration = Duration::from_millis(500);

pub(super) struct CopyBudget(Arc<Semaphore>);

/// A part of the budget.
pub(super) struct Reservation {
    _permit: Option<OwnedSemaphorePermit>,
}

impl Default for CopyBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BUDGET_BYTES)))
    }
}

impl CopyBudget {
    /// Waits until a write may copy so many bytes.
    pub(super) async fn reserve(&self, bytes: usize, patience: Duration) -> Result<Reservation> {
        let reserve = async {
            let permit = Arc::clone(&self.0).acquire_many_owned(bytes.min(BUDGET_BYTES) as u32);
            // The semaphore is never closed.
            let reservation = Reservation { _permit: permit.await.ok() };
            wait_for_memory(bytes.min(BUDGET_BYTES) as u64).await;
            reservation
        };
        timeout(patience, reserve).await.map_err(|_| {
            Error::ResourceExhausted(
                "too many writes change the TTL of a large value and return it; nothing was \
                 applied; try again, or read the value with a separate command"
                    .into(),
            )
        })
    }
}

impl Reservation {
    /// Lasts until the large values of the outcome are dropped.
    pub(super) fn keep_for(self, outcome: &mut Outcome) {
        let (in_use, mut dropped) = mpsc::channel(1);
        attach(outcome, &in_use);
        tokio::spawn(async move {
            let _ = timeout(LONGEST_HOLD, dropped.recv()).await;
            drop(self);
        });
    }
}

fn attach(outcome: &mut Outcome, in_use: &mpsc::Sender<()>) {
    match outcome {
        Outcome::Batch(all) | Outcome::Txn { results: all, .. } => {
            all.iter_mut().for_each(|one| attach(one, in_use));
        }
        Outcome::Got(Some(found))
        | Outcome::Touched { value: Some(found), .. }
        | Outcome::Set { previous: Some(found), .. }
        | Outcome::Deleted { previous: Some(found), .. }
            if ResponsePermit::is_needed(found.value.len()) =>
        {
            found.value = ResponsePermit::hold_all(in_use.clone(), take(&mut found.value));
        }
        _ => {}
    }
}

/// The bytes of the values whose TTL a command changes.
pub(super) fn copied_bytes(state: &Machine, command: &Command) -> usize {
    fn of(operation: &Operation, length: &impl Fn(&[u8]) -> usize) -> usize {
        let written = |one: &TxnOperation| match one {
            TxnOperation::Write(operation) => of(operation, length),
            TxnOperation::Get(_) | TxnOperation::Query(..) => 0,
        };
        match operation {
            Operation::Touch { key, .. } => length(key),
            Operation::Batch(all) => all.iter().map(|one| of(one, length)).sum(),
            Operation::Txn(txn) => txn.then.iter().chain(&txn.otherwise).map(written).sum(),
            _ => 0,
        }
    }
    of(&command.operation, &|key| state.value_len(command.keyspace, key))
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::state::{ValueType, Versioned};

    #[tokio::test(start_paused = true)]
    async fn a_reservation_lasts_as_long_as_its_reply_but_not_for_long() {
        let budget = CopyBudget::default();
        for (is_sent, waits) in [(true, Duration::ZERO), (false, LONGEST_HOLD)] {
            let reserved = budget.reserve(2 * BUDGET_BYTES, LONGEST_HOLD).await.unwrap();
            let refused = budget.reserve(1, LONGEST_HOLD).await.err();
            assert!(matches!(refused, Some(Error::ResourceExhausted(_))), "{refused:?}");
            let (value, value_type) = (vec![0; 100_000].into(), ValueType::String);
            let found = Versioned { value, value_type, version: 1, deadline: None };
            let mut outcome = Outcome::Batch(vec![Outcome::Got(Some(found))]);
            reserved.keep_for(&mut outcome);
            let (_unsent, begun) = (Some(outcome).filter(|_| !is_sent), Instant::now());
            budget.reserve(1, 2 * LONGEST_HOLD).await.unwrap();
            assert_eq!(begun.elapsed(), waits);
        }
    }
}
