//! Chooses the keys to delete so that a large transaction fits its keyspace's max memory. Only
//! needed below feature level 6.
//!
//! Eviction skips the keys that the transaction writes, and may give up after [`SURELY_SPARED`] of
//! them. The state then rejects the transaction, although other keys could be evicted. So the node
//! first runs the transaction on a view, evicts there, and deletes these *victims* with separate
//! commands.

use bytes::Bytes;

use crate::{
    Compare, ENTRY_OVERHEAD_BYTES, MAX_BATCH_BYTES, Test, Txn, View, apply::Shared,
    error::Rejection, keyspace::SURELY_SPARED,
};

impl View {
    /// The keys that must be deleted before `txn`, each as a condition that the key is unchanged.
    /// Empty if `txn` fits without deletions, or if deletions would not make it succeed.
    pub fn victims_of(mut self, txn: &Txn) -> Vec<Compare> {
        let Some(cap) = self.keyspace.effective_cap else { return Vec::new() };
        let (writes, before) = (txn.then.len().max(txn.otherwise.len()), self.keyspace.bytes());
        let most_added =
            txn.payload_bytes().max(MAX_BATCH_BYTES) as u64 + writes as u64 * ENTRY_OVERHEAD_BYTES;
        if writes <= SURELY_SPARED || before + most_added <= cap {
            return Vec::new();
        }
        // Applies the transaction to this view, which is a private copy.
        let run = |view: &mut Self| view.change(Shared::No, |change| change.transact(txn)).0;
        if !matches!(run(&mut self), Err(Rejection::NoRoom { .. })) {
            return Vec::new();
        }
        // Without the cap the transaction succeeds. Evict on the copy until it would fit.
        self.keyspace.effective_cap = None;
        if run(&mut self).is_err() {
            return Vec::new();
        }
        // A keyspace that was already above its cap only must not grow.
        let most = cap.max(before);
        let Self { keyspace, revision, .. } = &mut self;
        let mut victims = Vec::new();
        while keyspace.bytes() > most {
            // Each try continues where the last one gave up.
            let mut tries = 0..writes / SURELY_SPARED + 2;
            // The keys that the transaction wrote have the newest revision, and are spared.
            let victim = tries.find_map(|_| keyspace.victim(|one| one.version() == *revision));
            let Some(victim) = victim else { return Vec::new() };
            keyspace.evict(&victim);
            let test = Test::unchanged(Some(&victim));
            victims.push(Compare { key: Bytes::copy_from_slice(victim.key()), test });
        }
        victims
    }
}
