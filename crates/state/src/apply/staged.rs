//! The operations of transactions that are too large for one log entry, below feature level 5.
//!
//! The operations arrive in several entries ([`Operation::Stage`](crate::Operation::Stage)), and
//! change nothing yet. The last entry has the conditions of the transaction, and then all
//! operations take effect at once. If that entry never comes, the operations time out.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use crate::{error::Rejection, time::UnixMillis};

/// How long staged operations wait for their next entry. All nodes must use the same value.
const TIMEOUT_MS: i64 = 10_000;
/// Counted bytes of an operation besides its own.
const OPERATION_BYTES: u64 = 64;

/// Staged operations by the id of their transaction. A clone is a cheap, frozen copy.
#[derive(Debug, Clone, Default)]
pub(crate) struct Staged {
    parts: BTreeMap<u64, StagedPart>,
    bytes: u64,
}

/// The encoded operations of one transaction, and the time at which they are dropped.
#[derive(Debug, Clone, Default)]
struct StagedPart {
    deadline: UnixMillis,
    operations: Arc<Vec<Bytes>>,
}

fn counted(operations: &[Bytes]) -> u64 {
    operations.iter().map(|one| one.len() as u64 + OPERATION_BYTES).sum()
}

impl Staged {
    /// Counted bytes of all operations.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds encoded operations to a transaction, and renews its timeout. All staged operations
    /// together may have `limit` bytes.
    pub(crate) fn add(
        &mut self,
        id: u64,
        operations: Vec<Bytes>,
        clock: UnixMillis,
        limit: u64,
    ) -> Result<(), Rejection> {
        let needed = self.bytes + counted(&operations);
        if needed > limit {
            return Err(Rejection::NoRoom { needed, cap: limit });
        }
        let deadline = UnixMillis(clock.0.saturating_add(TIMEOUT_MS));
        self.restore(id, deadline, operations);
        Ok(())
    }

    /// Adds operations from a snapshot.
    pub(crate) fn restore(&mut self, id: u64, deadline: UnixMillis, operations: Vec<Bytes>) {
        self.bytes += counted(&operations);
        let part = self.parts.entry(id).or_default();
        part.deadline = deadline;
        Arc::make_mut(&mut part.operations).extend(operations);
    }

    /// Takes the operations of a transaction; `None` if there are none.
    pub(crate) fn take(&mut self, id: u64) -> Option<Arc<Vec<Bytes>>> {
        let part = self.parts.remove(&id)?;
        self.bytes -= counted(&part.operations);
        Some(part.operations)
    }

    /// Whether a staged transaction has timed out.
    pub(crate) fn is_due(&self, now: UnixMillis) -> bool {
        self.parts.values().any(|part| part.deadline <= now)
    }

    /// Drops the transactions that have timed out.
    pub(crate) fn expire(&mut self, now: UnixMillis) {
        let due = self.parts.iter().filter(|(_, part)| part.deadline <= now);
        let due: Vec<u64> = due.map(|(id, _)| *id).collect();
        due.into_iter().for_each(|id| drop(self.take(id)));
    }

    /// All operations with the id and the deadline of their transaction.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, UnixMillis, &Bytes)> {
        self.parts.iter().flat_map(|(id, part)| {
            part.operations.iter().map(|operation| (*id, part.deadline, operation))
        })
    }
}
