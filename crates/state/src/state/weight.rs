//! Estimates what applying an entry costs, for those who would apply it a second time.

use super::{Command, Machine, Operation, Touched, TxnOperation, keyspace::Keyspace, map::Record};

/// What an operation costs besides the bytes of its values.
const OPERATION_BYTES: usize = 256;
/// A read of elements counts as at most so many bytes. Its answer has a limit of its own.
const READ_BYTES: u64 = 16 * 1024;

#[derive(Default)]
struct Weight {
    bytes: usize,
    /// The longest value so far. Any key may have it by the time of a later operation.
    longest: usize,
}

impl Machine {
    /// About how many bytes these commands write, copy and compare. `None` if one of them may
    /// change more than the keys that it names.
    pub fn weight(&self, commands: &[Command]) -> Option<usize> {
        let mut weight = Weight::default();
        for command in commands {
            weight.add(self.visible(command.keyspace)?, &command.operation)?;
        }
        Some(weight.bytes)
    }
}

impl Weight {
    fn add(&mut self, keyspace: &Keyspace, operation: &Operation) -> Option<()> {
        match operation {
            Operation::Batch(all) => all.iter().try_for_each(|one| self.add(keyspace, one)),
            Operation::Txn(txn) if txn.staged.is_some() => None,
            Operation::Txn(txn) => {
                txn.then.iter().chain(&txn.otherwise).try_for_each(|one| match one {
                    TxnOperation::Write(operation) => self.add(keyspace, operation),
                    TxnOperation::Get(key) | TxnOperation::Query(key, _) => {
                        let read = |record: &Record| match record.summary() {
                            Some(summary) => summary.counted.min(READ_BYTES) as usize,
                            None => record.value().len(),
                        };
                        self.bytes += OPERATION_BYTES + keyspace.get(key).map_or(0, read);
                        Some(())
                    }
                })
            }
            operation => self.add_one(keyspace, operation),
        }
    }

    fn add_one(&mut self, keyspace: &Keyspace, operation: &Operation) -> Option<()> {
        let mut is_bounded = true;
        operation.touches(&mut |touched| {
            is_bounded &= match touched {
                Touched::Data(extent, _) => extent.only_key().is_some(),
                Touched::Nothing => true,
                Touched::Across { .. } | Touched::SharedRoom | Touched::Everything => false,
            };
        });
        let zeros = if let Operation::Overwrite { at, .. } = operation { *at as usize } else { 0 };
        let written = operation.payload_bytes().checked_add(zeros)?;
        self.longest = self.longest.max(written);
        let mut bytes = written;
        if !matches!(operation, Operation::Set { .. } | Operation::Delete { .. }) {
            for record in operation.keys().filter_map(|key| keyspace.get(key)) {
                self.longest = self.longest.max(record.value().len());
                let searched = record.summary().filter(|_| operation.is_search());
                bytes += searched.map_or(0, |summary| summary.count as usize);
            }
            // It may copy the value.
            bytes += if matches!(operation, Operation::Edit { .. }) { 0 } else { self.longest };
        }
        self.bytes = self.bytes.checked_add(OPERATION_BYTES + bytes)?;
        is_bounded.then_some(())
    }
}
