//! Evicts keys before a transaction that writes many.
//!
//! Eviction finds a victim only while a transaction writes few keys, and this rule is replicated.
//! So the node that received a larger transaction first deletes the keys that would be evicted. It
//! proposes these deletions like any other write.

use tokio::time::Instant;

use crate::{
    service::{ReplicatedCache, replication::replicated::Encoded},
    state::{
        Command, Found, MAX_BATCH_OPERATIONS, Operation, Outcome, Query, Txn, TxnOperation,
        codec::encode_command,
    },
};

/// How often to try, because other clients write meanwhile.
const ATTEMPTS: usize = 3;

impl ReplicatedCache {
    /// Deletes the keys that the state would have to evict for a transaction. Without success the
    /// state refuses the transaction, which says why.
    pub(crate) async fn evict_for(&self, keyspace: u32, txn: &Txn, deadline: Instant) {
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
                let bytes = encode_command(&Command { keyspace, ..Command::new(operation) });
                let answer_bytes = MAX_BATCH_OPERATIONS;
                let command = Encoded { bytes, answer_bytes, is_draft: false, is_in_order: false };
                match self.write_once(&command, deadline).await {
                    Ok(applied) if matches!(applied.outcome, Outcome::Txn { .. }) => {}
                    _ => return,
                }
            }
        }
    }
}
