//! [`SharedCopy`]: one copy of a keyspace, on which several transactions only read.
//!
//! The reads of a pipeline then share a read index, as plain reads do, even if each needs code of
//! its own, as `XINFO` and `SINTER` do.

use std::time::Duration;

use bytes::Bytes;

use super::{checked::CheckedTxn, reach::Reach};
use crate::{
    admission::WorkQuota,
    error::{Error, Rejection, Result},
    service::{
        Consistency, Ctx,
        frontend::Frontend,
        queries::{GetValues, ask},
        request::KeyspaceName,
    },
    state::{MAX_QUERY_KEYS, OptimisticTxn},
    time::UnixMillis,
};

/// A frozen copy of all that this shard serves of a keyspace. It keeps old values in memory, so
/// drop it before any wait.
pub struct SharedCopy<'a> {
    frontend: &'a Frontend,
    id: u32,
    optimistic: OptimisticTxn,
    ctx: Ctx,
}

impl Frontend {
    /// A copy with this consistency.
    ///
    /// # Errors
    /// As [`Frontend::read`].
    pub async fn shared_copy(
        &self,
        keyspace: &KeyspaceName,
        consistency: Consistency,
        ctx: Ctx,
    ) -> Result<SharedCopy<'_>> {
        self.admit_solo(keyspace, ctx).await?;
        let (id, view) = self.frozen(keyspace, None, consistency, ctx).await?;
        Ok(SharedCopy { frontend: self, id, optimistic: OptimisticTxn::new(view), ctx })
    }
}

impl SharedCopy<'_> {
    /// Runs a transaction as [`Frontend::read_solo`] does. `None` if it must run solo instead: it
    /// needs other partitions, writes after all, or is long work. The copy is then of no more use.
    ///
    /// # Errors
    /// Those that abort the transaction.
    pub fn read<T>(
        &mut self,
        reach: impl FnOnce() -> Reach,
        transaction: impl FnOnce(&mut CheckedTxn<'_>, UnixMillis) -> T,
        work: &mut WorkQuota,
    ) -> Option<Result<T>> {
        let Self { frontend, id, optimistic, ctx } = self;
        let spread = optimistic.spread().filter(|(_, has_slot_rule)| *has_slot_rule);
        let reach = spread.map_or(Reach::NoKeys, |_| reach());
        if spread.is_some_and(|(served, _)| !(reach.partitions() - served).is_empty()) {
            return None;
        }
        let done = frontend.run_on_copy(*id, &reach, optimistic, transaction, work, *ctx);
        // A read of a range must see one partition, and a plain read may use several hash slots.
        let is_misplaced = spread.is_some() && !optimistic.is_complete()
            || matches!(done, Err(Error::Rejected(Rejection::CrossSlot(_))));
        (!is_misplaced && !optimistic.needs_commit() && !work.must_wait()).then_some(done)
    }

    /// Drops the copy, and counts a read of each of these keys: for eviction, and as a hit or a
    /// miss. Only a query does that.
    pub async fn finish(self, keys: &[Bytes]) {
        let Self { frontend, id: keyspace, optimistic, ctx } = self;
        drop(optimistic);
        // Without a timeout, the query does not wait for a move.
        let at_once = Ctx { timeout: Duration::ZERO, ..ctx };
        for keys in keys.chunks(MAX_QUERY_KEYS) {
            let query = GetValues { keyspace, keys: keys.to_vec() };
            if let Ok(answer) = ask(&*frontend.cache, query, Consistency::LOCAL, at_once).await {
                let hits = answer.found.values.iter().flatten().count();
                frontend.metrics.reads.count(keyspace, hits as u64, (keys.len() - hits) as u64);
            }
        }
    }
}
