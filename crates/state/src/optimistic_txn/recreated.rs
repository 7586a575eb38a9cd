//! Keys that one command of a batch removes, and a later one creates again.
//!
//! A key that a transaction removes and writes again keeps its age, so that no scan misses it. But
//! a batch is many commands in one transaction, and a lock that they hand over must be young. So a
//! deletion with [`Event::Renewed`] precedes the write that creates such a key.

use bytes::Bytes;

use super::OptimisticTxn;
use crate::{Event, Operation, Outcome, TxnOperation};

impl OptimisticTxn {
    /// Ends one command of a batch.
    pub fn end_command(&mut self) {
        for record in self.view.keyspace.release_orders().iter().flat_map(|all| all.iter()) {
            if self.view.keyspace.get(record.key()).is_none() {
                let writes = self.writes();
                self.removed.entry(Bytes::copy_from_slice(record.key())).or_insert(writes);
            }
        }
    }

    /// The keys of a write that an earlier command has removed, and that are still missing.
    pub(super) fn removed_among(&self, write: &Operation) -> Vec<Bytes> {
        let is_removed =
            |key: &&Bytes| self.removed.contains_key(*key) && self.view.keyspace.get(key).is_none();
        write.keys().filter(is_removed).cloned().collect()
    }

    /// Logs that these keys, as far as the next write creates them, are new ones.
    pub(super) fn renew(&mut self, removed: Vec<Bytes>) {
        for key in removed.into_iter().filter(|key| self.view.keyspace.get(key).is_some()) {
            let delete = Operation::Delete { key, if_version: None, return_previous: false };
            let write = TxnOperation::Write(delete.named(Some(Event::Renewed)));
            self.digest.add(&write, &Outcome::Deleted { existed: false, previous: None });
            self.write_set.push(write);
        }
    }
}
