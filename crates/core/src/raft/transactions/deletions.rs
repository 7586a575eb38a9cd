//! Notices when a client deletes a key from which a pop is in progress, so that the popped elements
//! do not go back.
//!
//! The state cannot tell that afterwards: a deleted list looks like a drained one, and deleting a
//! missing key changes nothing. So the node looks at the commands that it applies, or forwards to
//! another shard. It remembers a deletion only while a pop watches the key.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::state::{Applied, Command, Operation, Outcome, PartitionSet, TxnOperation, partition};

/// The most keys of one pop that are watched. Each takes memory, and time under a lock of apply.
const MAX_KEYS: usize = 1024;
/// The capacity that the table of watched keys keeps while it is empty.
const IDLE_CAPACITY: usize = 64;

/// The watched keys of a node, in all keyspaces.
#[derive(Debug, Default)]
pub struct Deletions(Mutex<HashMap<Bytes, WatchedKey>>);

#[derive(Debug, Default)]
struct WatchedKey {
    watches: usize,
    /// By keyspace: the pops up to this revision precede a deletion.
    deleted: HashMap<u32, u64>,
}

/// The deletion of a watched key in a command that is about to be applied.
#[derive(Debug)]
pub struct PendingDeletion {
    /// The index of the command in its entry.
    index: usize,
    keyspace: u32,
    key: Bytes,
    /// In a transaction, whether its conditions must hold or fail.
    branch: Option<bool>,
    sequel: Sequel,
}

/// What a command does with a key after it has deleted the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sequel {
    Nothing,
    Fills,
    FillsAndPops,
}

impl Deletions {
    /// The deletions of watched keys among some commands.
    pub fn among(&self, commands: &[Command]) -> Vec<PendingDeletion> {
        let (watched, mut found) = (self.0.lock(), Vec::new());
        if watched.is_empty() {
            return found;
        }
        for (index, Command { keyspace, operation, .. }) in commands.iter().enumerate() {
            let mut add = |branch, writes: &mut dyn Iterator<Item = &Operation>| {
                found.extend(deleted_by(writes, &watched).into_iter().map(|(key, sequel)| {
                    PendingDeletion { index, keyspace: *keyspace, key, branch, sequel }
                }));
            };
            match operation {
                Operation::Batch(all) => add(None, &mut all.iter()),
                Operation::Txn(txn) => {
                    add(Some(true), &mut txn.then.iter().filter_map(write_of));
                    add(Some(false), &mut txn.otherwise.iter().filter_map(write_of));
                }
                single => add(None, &mut std::iter::once(single)),
            }
        }
        found
    }

    /// Records the deletions that have taken effect. `outcomes` has one element for each command.
    pub fn applied(&self, pending: Vec<PendingDeletion>, outcomes: &[Applied]) {
        for PendingDeletion { index, keyspace, key, branch, sequel } in pending {
            let Some(Applied { revision, outcome, .. }) = outcomes.get(index) else { continue };
            let has_effect = match outcome {
                Outcome::Txn { succeeded, .. } => branch == Some(*succeeded),
                other => !matches!(other, Outcome::Rejected(_)),
            };
            if let Some(watched) = self.0.lock().get_mut(&key).filter(|_| has_effect) {
                // The pops of a command know only its last revision. If one of them follows the
                // deletion, all go back.
                let revision = revision.saturating_sub((sequel == Sequel::FillsAndPops).into());
                let last = watched.deleted.entry(keyspace).or_default();
                *last = revision.max(*last);
            }
        }
    }
}

fn write_of(step: &TxnOperation) -> Option<&Operation> {
    if let TxnOperation::Write(write) = step { Some(write) } else { None }
}

/// The watched keys that some writes delete.
fn deleted_by(
    writes: &mut dyn Iterator<Item = &Operation>,
    watched: &HashMap<Bytes, WatchedKey>,
) -> Vec<(Bytes, Sequel)> {
    let mut deleted = HashMap::new();
    for write in writes {
        // Only the first slice of a flush counts: later ones spare keys that were written since.
        let (partitions, prefix) = match write {
            Operation::DeleteSlice { prefix, up_to: 0, .. } => (PartitionSet::ALL, prefix),
            Operation::DeleteSliceOf { partitions, prefix, up_to: 0, .. } => (*partitions, prefix),
            Operation::Delete { key, if_version: None, .. } => {
                deleted.extend(watched.get_key_value(key).map(|(key, _)| (key, Sequel::Nothing)));
                continue;
            }
            _ => {
                for key in write.keys() {
                    let Some(sequel) = deleted.get_mut(key) else { continue };
                    *sequel = match (*sequel, matches!(write, Operation::Take { .. })) {
                        (Sequel::Nothing, false) => Sequel::Fills,
                        (Sequel::Fills, true) => Sequel::FillsAndPops,
                        (same, _) => same,
                    };
                }
                continue;
            }
        };
        let is_flushed = |key: &&Bytes| key.starts_with(prefix) && partitions.has(partition(key));
        deleted.extend(watched.keys().filter(is_flushed).map(|key| (key, Sequel::Nothing)));
    }
    deleted.into_iter().map(|(key, sequel)| (key.clone(), sequel)).collect()
}

/// Watches the keys of some pops, until it is dropped.
#[derive(Debug)]
pub struct DeletionWatch {
    all: Arc<Deletions>,
    keys: Mutex<HashSet<Bytes>>,
}

impl DeletionWatch {
    /// A watch without keys.
    pub fn new(all: Arc<Deletions>) -> Self {
        Self { all, keys: Mutex::default() }
    }

    /// Adds the keys of a pop, before it is sent.
    pub fn add(&self, of_pop: &[Bytes]) {
        let mut keys = self.keys.lock();
        for key in of_pop.iter().take(MAX_KEYS) {
            if !keys.contains(key) {
                // The key may share a connection's read buffer.
                let key = Bytes::copy_from_slice(key);
                self.all.0.lock().entry(key.clone()).or_default().watches += 1;
                keys.insert(key);
            }
        }
    }

    /// Whether this node has seen a deletion of the key after the pop at `revision`.
    pub fn is_deleted_after(&self, keyspace: u32, key: &[u8], revision: u64) -> bool {
        let all = self.all.0.lock();
        all.get(key).and_then(|key| key.deleted.get(&keyspace)).is_some_and(|at| *at >= revision)
    }
}

impl Drop for DeletionWatch {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        for key in self.keys.get_mut().drain() {
            match all.get_mut(&key) {
                Some(WatchedKey { watches: watches @ 2.., .. }) => *watches -= 1,
                _ => drop(all.remove(&key)),
            }
        }
        if all.is_empty() {
            all.shrink_to(IDLE_CAPACITY);
        }
    }
}
