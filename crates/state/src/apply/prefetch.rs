//! Loads the records of many keys into the CPU's cache before they are used.
//!
//! In a large keyspace each record is a cache miss, and a write cannot begin before the previous
//! one has ended. Loads that depend on nothing overlap, so a pass that only touches the records
//! takes about one miss for a dozen of them. Nothing here changes a result.

use crate::{Command, Machine, Operation, TxnOperation, keyspace::Keyspace, map::Record};

/// So many records are looked up, and then touched.
const GROUP: usize = 32;
/// With fewer keys, the second lookup costs more than the overlap saves.
const LEAST_KEYS: usize = 4;
/// Further records would push the first ones out of the cache.
pub(crate) const MOST_RECORDS: usize = 4 * 1024;

/// Collects the probable records of keys, and touches them in groups.
#[derive(Default)]
struct Prefetch<'a> {
    group: [Option<&'a Record>; GROUP],
    count: usize,
}

impl<'a> Prefetch<'a> {
    fn add(&mut self, keyspace: &'a Keyspace, key: &[u8]) {
        if self.count < MOST_RECORDS {
            self.group[self.count % GROUP] = keyspace.guess(key);
            self.count += 1;
            if self.count.is_multiple_of(GROUP) {
                self.touch();
            }
        }
    }

    fn add_operation(&mut self, keyspace: &'a Keyspace, operation: &Operation) {
        match operation {
            Operation::Batch(all) => all.iter().for_each(|one| self.add_operation(keyspace, one)),
            Operation::Txn(txn) => {
                let keys = txn.then.iter().take(MOST_RECORDS).flat_map(TxnOperation::keys);
                keys.for_each(|key| self.add(keyspace, key));
            }
            plain => plain.key().into_iter().for_each(|key| self.add(keyspace, key)),
        }
    }

    fn touch(&mut self) {
        self.group.iter_mut().filter_map(Option::take).for_each(Record::touch);
    }
}

impl Keyspace {
    /// Prepares for reads of these keys.
    pub(crate) fn prefetch(&self, keys: &[bytes::Bytes]) {
        if keys.len() >= LEAST_KEYS {
            let mut prefetch = Prefetch::default();
            keys.iter().for_each(|key| prefetch.add(self, key));
            prefetch.touch();
        }
    }
}

impl Machine {
    /// Prepares for the commands of an entry.
    pub(crate) fn prefetch(&self, commands: &[Command]) {
        if commands.iter().map(|command| command.operation.count()).sum::<usize>() < LEAST_KEYS {
            return;
        }
        let mut prefetch = Prefetch::default();
        for command in commands {
            if let Some(keyspace) = self.keyspaces.get(&command.keyspace) {
                prefetch.add_operation(keyspace, &command.operation);
            }
        }
        prefetch.touch();
    }
}
