//! Protects members of release 0.5 from commands that they cannot apply safely, below feature level
//! 6.
//!
//! Such a member copies a value when it gets a new TTL or key, and does not meter the memory of a
//! write. Its eviction also gives up among the many keys of a large transaction. So before it
//! proposes a command, this node refuses one that would copy too much, limits the copies in flight,
//! and deletes the keys that eviction would have to remove.

use std::collections::BTreeMap;

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout},
};

use super::replicated::{Encoded, ReplicatedCache};
use crate::{
    admission::ResponsePermit,
    context::WriteDeadline,
    error::{Error, Result},
    memory,
    state::{
        Command, Cost, Found, MAX_BATCH_OPERATIONS, Machine, Operation, Outcome, Query, Txn,
        TxnOperation, codec::encode_command,
    },
};

/// The most bytes of values that a transaction copies.
const MAX_COPIED_BYTES: usize = 256 * 1024 * 1024;
/// The most bytes that the writes in flight copy and return.
const RETURNED_BYTES: usize = 8 * 1024 * 1024;
/// How many times `evict_for` looks for keys to delete. Other clients write meanwhile.
const ATTEMPTS: usize = 3;

/// Limits the writes in flight that copy a large value and return it, such as `GETEX`. The outcomes
/// of an entry keep all these copies.
pub(super) struct ReturnedCopies(Semaphore);

impl Default for ReturnedCopies {
    fn default() -> Self {
        Self(Semaphore::new(RETURNED_BYTES))
    }
}

/// What a member of release 0.5 copies for a command.
#[derive(Default)]
struct Copies<'a> {
    /// The sum of all copies.
    bytes: usize,
    /// For each key: the length of its value after the operations so far, and its longest copy.
    keys: BTreeMap<&'a [u8], (usize, usize)>,
}

impl<'a> Copies<'a> {
    /// Counts the copies that an operation makes.
    fn add(&mut self, state: &Machine, keyspace: u32, operation: &'a Operation) {
        let (from, to) = match operation {
            Operation::Batch(all) => {
                return all.iter().for_each(|part| self.add(state, keyspace, part));
            }
            Operation::Txn(txn) => {
                for part in txn.then.iter().chain(&txn.otherwise) {
                    if let TxnOperation::Write(part) = part {
                        self.add(state, keyspace, part);
                    }
                }
                return;
            }
            Operation::Set { key, value, .. } if ResponsePermit::is_needed(value.len()) => {
                self.keys.entry(key).or_default().0 = value.len();
                return;
            }
            Operation::Touch { key, .. } => (key, key),
            Operation::Transfer { from, to, .. } => (from, to),
            _ => return,
        };
        let known = self.keys.get(&from[..]).map(|(length, _)| *length);
        let length = known.unwrap_or_else(|| state.value_len(keyspace, from));
        self.bytes += length;
        let target = self.keys.entry(to).or_default();
        *target = (length, target.1.max(length));
    }

    /// Refuses a transaction that takes too long, or whose copies do not fit beside the old values.
    /// The other members have about as much free memory as this node.
    fn check(&self) -> Result<()> {
        let kept: usize = self.keys.values().map(|(_, copy)| copy).sum();
        let limit = match self.bytes > MAX_COPIED_BYTES {
            true => format!("the limit is {MAX_COPIED_BYTES}"),
            false if kept <= 2 * RETURNED_BYTES || memory::has_room_for(kept as u64) => {
                return Ok(());
            }
            false => "less memory is free".into(),
        };
        Err(Error::Invalid(format!(
            "the transaction would copy {} bytes of values on nodes of release 0.5, and {limit}; \
             run `larder upgrade finish` once all nodes run this release, or split it",
            self.bytes
        )))
    }
}

impl ReplicatedCache {
    /// Prepares a command for members of release 0.5. The permit must last until it is applied.
    pub(super) async fn guard_release_0_5(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<Option<SemaphorePermit<'_>>> {
        let mut copies = Copies::default();
        copies.add(&self.state(), command.keyspace, &command.operation);
        if let Operation::Txn(txn) = &command.operation {
            copies.check()?;
            if txn.then.len().max(txn.otherwise.len()) > MAX_BATCH_OPERATIONS {
                self.evict_for(command.keyspace, txn, deadline).await;
            }
        }
        if command.operation.answer_limit() == 0 || !ResponsePermit::is_needed(copies.bytes) {
            return Ok(None);
        }
        let permit = self.returned_copies.0.acquire_many(copies.bytes.min(RETURNED_BYTES) as u32);
        // The semaphore is never closed.
        timeout((deadline - Instant::now()) / 2, permit).await.map(Result::ok).map_err(|_| {
            Error::ResourceExhausted(
                "too many writes change the TTL of a large value and return it; nothing was \
                 applied; try again, or read the value with a separate command"
                    .into(),
            )
        })
    }

    /// Deletes the keys that the state would have to evict for a transaction, unless they change
    /// meanwhile. If this fails, the state rejects the transaction with the reason.
    async fn evict_for(&self, keyspace: u32, txn: &Txn, deadline: Instant) {
        for _ in 0..ATTEMPTS {
            let found = self.state().read(&Query::Partitions { keyspace, partitions: None }).found;
            let Found::View(view) = found else { return };
            let victims = view.victims_of(txn);
            if victims.is_empty() {
                return;
            }
            for unchanged in victims.chunks(MAX_BATCH_OPERATIONS) {
                let delete =
                    |key| Operation::Delete { key, if_version: None, return_previous: false };
                let keys = unchanged.iter().map(|compare| compare.key.clone());
                let operation = Operation::Txn(Txn {
                    compares: unchanged.to_vec(),
                    then: keys.map(delete).map(TxnOperation::Write).collect(),
                    ..Txn::default()
                });
                let command = Command { keyspace, ..Command::new(operation) };
                let command = Encoded {
                    bytes: encode_command(&command),
                    cost: Cost::of(&command, || self.state()),
                    answer_bytes: MAX_BATCH_OPERATIONS,
                    is_optimistic: false,
                    is_in_order: false,
                };
                match self.write_once(&command, WriteDeadline::at(deadline)).await {
                    Ok(applied) if matches!(applied.outcome, Outcome::Txn { .. }) => {}
                    _ => return,
                }
            }
        }
    }
}
