//! Keys that one command of a batch removes, and a later one creates again.
//!
//! A key that a transaction removes and writes again keeps its age, so that no scan misses it. But
//! a batch is many commands in one transaction, and a lock that they hand over must be young. So a
//! deletion with [`Event::Renewed`] precedes the write that creates such a key.

use bytes::Bytes;

use super::OptimisticTxn;
use crate::{Event, Operation, Outcome, TxnOperation};

impl OptimisticTxn {
    /// Notes the keys that the present command has removed.
    pub(super) fn note_removed(&mut self) {
        for record in self.view.keyspace.release_orders().iter().flat_map(|all| all.iter()) {
            if self.view.keyspace.get(record.key()).is_none() {
                self.removed.insert(Bytes::copy_from_slice(record.key()));
            }
        }
    }

    /// The most deletions that [`Self::renew`] logs for a write, and their bytes.
    pub(super) fn renewals(&self, write: &Operation) -> (usize, usize) {
        let removed = write.keys().filter(|key| self.removed.contains(*key));
        removed.fold((0, 0), |(count, bytes), key| (count + 1, bytes + key.len()))
    }

    /// Logs which keys of a write are new ones. The write has run on `view`, and is logged next.
    pub(super) fn renew(&mut self, write: &Operation) {
        for key in write.keys() {
            if self.removed.contains(key) && self.view.keyspace.get(key).is_some() {
                self.removed.remove(key);
                let key = key.clone();
                let delete = Operation::Delete { key, if_version: None, return_previous: false };
                let delete = delete.named(Some(Event::Renewed));
                self.whole.iter_mut().for_each(|whole| drop(whole.operate(&delete)));
                let delete = TxnOperation::Write(delete);
                self.digest.add(&delete, &Outcome::Deleted { existed: false, previous: None });
                self.write_set.push(delete);
            }
        }
    }

    /// Follows a rollback of these writes.
    pub(super) fn restore_removed(&mut self, undone: &[TxnOperation]) {
        let renewed = undone.iter().filter_map(TxnOperation::write);
        let renewed =
            renewed.filter(|one| matches!(one, Operation::Named { event: Event::Renewed, .. }));
        self.removed.extend(renewed.flat_map(Operation::keys).cloned());
        // `view` also lacks a key whose blind write is undone.
        let (used, keys) = (&self.read_set, &self.view.keyspace);
        self.removed.retain(|key| used.contains_key(key) && keys.get(key).is_none());
    }
}
