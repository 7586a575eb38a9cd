//! Merges the writes of a large string. A script may set thousands of bits in a bitmap, and every
//! node would copy a page for each, and keep each version of the bitmap in its history of changes.

use std::collections::BTreeMap;

use super::{MANY_COPIED_BYTES, OptimisticTxn};
use crate::{
    Condition, METERED_LEVEL, Operation, StringPart, TouchCondition, Ttl, TtlChange, TxnOperation,
    ValueType, Versioned, keyspace::versioned, operations::PAGES_LEVEL,
};

impl OptimisticTxn {
    /// Ends one command of a batch. Its writes are not merged with those of later commands, which
    /// would lose their keyspace events. Below `PAGES_LEVEL`, the meter needs that merge.
    pub fn end_command(&mut self) {
        self.note_removed();
        if self.view.feature_level >= PAGES_LEVEL {
            self.merge_writes();
            self.versions.clear();
            self.settled_writes = self.write_set.len();
        }
    }

    /// Shortens the write set, if its versions of large strings have [`MANY_COPIED_BYTES`] or more.
    pub(super) fn merge_writes(&mut self) {
        if self.view.feature_level < METERED_LEVEL {
            self.merge_into_results();
        } else if self.versions.values().sum::<usize>() >= MANY_COPIED_BYTES {
            self.merge_into_patches();
        }
    }

    /// Joins the overwrites of each large string into one Patch. Any other write of the key's value
    /// ends the patch.
    fn merge_into_patches(&mut self) {
        // For each key, the index in `write_set` of the patch that takes its next overwrite.
        let mut open = BTreeMap::new();
        for write in self.write_set.split_off(self.settled_writes) {
            if let TxnOperation::Write(whole) = &write
                && let Operation::Overwrite { key, at, part } = whole.unnamed()
                && self.versions.contains_key(key)
            {
                let index = *open.entry(key.clone()).or_insert(self.write_set.len());
                if index == self.write_set.len() {
                    // The patch has the event of its first part.
                    let event = match whole {
                        Operation::Named { event, .. } => Some(*event),
                        _ => None,
                    };
                    let patch = Operation::Patch { key: key.clone(), parts: Vec::new() };
                    self.write_set.push(TxnOperation::Write(patch.named(event)));
                }
                if let TxnOperation::Write(patch) = &mut self.write_set[index]
                    && let Operation::Patch { parts, .. } = patch.unnamed_mut()
                {
                    parts.push(StringPart { at: *at, bytes: part.clone() });
                }
                continue;
            }
            if !self.keeps_value(&write) {
                write.keys().for_each(|key| _ = open.remove(key));
            }
            self.write_set.push(write);
        }
    }

    /// Whether a write only changes a TTL. A deadline in the past deletes the key.
    fn keeps_value(&self, write: &TxnOperation) -> bool {
        let TxnOperation::Write(Operation::Touch { change, .. }) = write else { return false };
        match change {
            TtlChange::Set(_) | TtlChange::Remove => true,
            TtlChange::At(at) => *at > self.clock(),
            TtlChange::Extend(_) => false,
        }
    }

    /// Replaces all writes of a large string by one write of its final state. Below `METERED_LEVEL`
    /// there is no Patch, and a new TTL copies the value too.
    fn merge_into_results(&mut self) {
        for (key, _) in std::mem::take(&mut self.versions)
            .into_iter()
            .filter(|(_, copied)| *copied >= MANY_COPIED_BYTES)
        {
            let is_own = |one: &TxnOperation| one.keys().any(|own| *own == key);
            let is_shared = |one: &TxnOperation| is_own(one) && one.keys().count() > 1;
            let found = self.view.keyspace.live(&key, self.view.clock).map(versioned);
            let length = found.as_ref().map_or(0, |found| found.value.len());
            let bytes = self.written_bytes + length;
            // Keep the writes if the result is no string or exceeds a limit, or if one of them
            // involves a second key.
            if found.as_ref().is_some_and(|found| found.value_type != ValueType::String)
                || bytes > self.write_limits().1
                || length > self.view.value_limit.bytes()
                || self.view.feature_level < 3
                || self.write_set.iter().any(is_shared)
            {
                continue;
            }
            let is_touch =
                |one: &TxnOperation| matches!(one, TxnOperation::Write(Operation::Touch { .. }));
            let own: Vec<_> = self.write_set.extract_if(.., |one| is_own(one)).collect();
            let deadline = found.as_ref().and_then(|found| found.deadline);
            let merged = match found {
                None => Operation::Delete { key, if_version: None, return_previous: false },
                // A change of the TTL keeps the version.
                Some(_) if own.iter().all(is_touch) => {
                    let change = deadline.map_or(TtlChange::Remove, TtlChange::At);
                    let condition = TouchCondition::None;
                    Operation::Touch { key, change, condition, return_value: false }
                }
                Some(Versioned { value, value_type, .. }) => {
                    self.written_bytes = bytes;
                    let (ttl, condition) = (deadline.map_or(Ttl::Never, Ttl::At), Condition::None);
                    Operation::Set {
                        key,
                        value: value.into_bytes(),
                        value_type,
                        condition,
                        ttl,
                        return_previous: false,
                    }
                }
            };
            // A failed attempt may have rolled back all writes of the key.
            self.write_set.extend((!own.is_empty()).then_some(TxnOperation::Write(merged)));
        }
    }
}
