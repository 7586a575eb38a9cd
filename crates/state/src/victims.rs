//! Which keys must go before the state accepts a large transaction, below feature level 6.
//!
//! Eviction gives up after it has met too many keys of the transaction itself. That can happen only
//! if the transaction writes more than [`SURELY_SPARED`] keys.

use bytes::Bytes;

use super::{
    Compare, ENTRY_OVERHEAD_BYTES, MAX_BATCH_BYTES, Test, Txn, View, apply::Shared,
    keyspace::SURELY_SPARED,
};
use crate::error::Rejection;

impl View {
    /// The keys that must be deleted before this transaction, as conditions that they are
    /// unchanged. Empty if the transaction needs no help, or nothing helps.
    pub fn victims_of(mut self, txn: &Txn) -> Vec<Compare> {
        let Some(cap) = self.keyspace.effective_cap else { return Vec::new() };
        let (writes, before) = (txn.then.len().max(txn.otherwise.len()), self.keyspace.bytes());
        let most_added =
            txn.payload_bytes().max(MAX_BATCH_BYTES) as u64 + writes as u64 * ENTRY_OVERHEAD_BYTES;
        if writes <= SURELY_SPARED || before + most_added <= cap {
            return Vec::new();
        }
        let run = |view: &mut Self| view.change(Shared::No, |change| change.transact(txn)).0;
        if !matches!(run(&mut self), Err(Rejection::NoRoom { .. })) {
            return Vec::new();
        }
        // Without the cap the transaction succeeds. Evict on the copy until it would fit.
        self.keyspace.effective_cap = None;
        if run(&mut self).is_err() {
            return Vec::new();
        }
        let most = cap.max(before);
        let Self { keyspace, revision, .. } = &mut self;
        let mut victims = Vec::new();
        while keyspace.bytes() > most {
            // Each try continues where the last one gave up.
            let mut tries = 0..writes / SURELY_SPARED + 2;
            let victim = tries.find_map(|_| keyspace.victim(|one| one.version() == *revision));
            let Some(victim) = victim else { return Vec::new() };
            keyspace.evict(&victim);
            let test = Test::unchanged(Some(&victim));
            victims.push(Compare { key: Bytes::copy_from_slice(victim.key()), test });
        }
        victims
    }
}
