//! The meter: bounds the bytes of values that a write creates while it is applied, and the stored
//! elements that an entry visits.
//!
//! A tiny write can rebuild a large value, and a follower cannot refuse a committed entry. So the
//! places that create values count their bytes, and three limits follow the
//! [allowance](crate::ValueLimit::allowance):
//!
//! | limit | bounds | beyond it |
//! |---|---|---|
//! | new bytes of a write, once for each key | the memory of a rollback | `TooCostly` |
//! | bytes of a command's large copies, each time | the time for copying and hashing | `TooCostly` |
//! | both, and the returned values, of an entry | the same for many commands | `EntryFull` |
//!
//! From [`STOPPING_LEVEL`] on, an entry is also full once its [visits](Visit) have taken
//! [`LONG_STEPS`], and a transaction returns only a limited
//! [number of elements](ValueLimit::answered_elements): tiny ones take far more than their bytes.
//!
//! The counts depend only on keys and values, never on reference counts, the shape of a tree or the
//! allocator. So all nodes agree. Every rule here is replicated state: a change needs a new feature
//! level.
//!
//! A *command* is one item of a log entry. A *write* is a transaction, or an operation outside of
//! one.
//!
//! COPY and RENAME add only the source's name and version to the state hash, which already covers
//! the value. So apply hashes only what it creates, and needs no limit on hashing.
//!
//! A full entry postpones its other commands, and the leader proposes these again. Rejecting them
//! would make a result depend on the neighbours in an entry.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    ANSWERED_ELEMENT_BYTES, STOPPING_LEVEL, ValueLimit, elements::MAX_RUN_BYTES, error::Rejection,
    map::Record,
};

/// From this feature level on, apply is metered, and all members share large values.
pub const METERED_LEVEL: u32 = 6;

/// The large copies of a command may total this multiple of the allowance.
const COPIES: u64 = 8;
/// A copy is large from this size on. The limit on operations bounds the time of smaller copies.
const LARGE_COPY_BYTES: u64 = 16 * 1024;
/// What a member takes in the index of its tree.
const INDEX_BYTES: usize = 16;
/// An entry is full once it has spent more than the allowance divided by this.
const ENTRY_PART: u64 = 2;

/// So many [steps](crate::Cost::steps) count as long work.
pub const LONG_STEPS: usize = 8 * 1024;

/// What an operation does with a stored element. The number is its time, in comparisons.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Visit {
    /// Compares it with a given one.
    Compare = 1,
    /// Returns it, beside its neighbours.
    Answer = 4,
    /// Finds it in a tree, to remove it or by its name.
    Seek = 16,
}

impl Visit {
    /// The comparisons that take as long as a step.
    pub(crate) const STEP: usize = 64;

    /// The time for this many elements.
    pub(crate) fn of(self, elements: usize) -> usize {
        elements.saturating_mul(self as usize)
    }
}

/// The counts of the present entry, command and write. Nothing outlasts an entry.
#[derive(Debug, Clone, Default)]
pub(crate) struct Meter {
    /// `None` below [`METERED_LEVEL`].
    allowance: Option<u64>,
    /// The bytes that the entry has created, copied and returned.
    spent: u64,
    /// The time of the entry's visits. `None` below [`STOPPING_LEVEL`].
    visits: Option<usize>,
    /// The most elements that a transaction returns. `None` below [`STOPPING_LEVEL`].
    most_answered: Option<usize>,
    /// The bytes of the command's large copies.
    copied: u64,
    write: WriteCount,
}

/// The new bytes of a transaction, or of an operation outside of one.
#[derive(Debug, Clone, Default)]
struct WriteCount {
    /// The bytes of the transaction itself; `None` outside of one.
    txn_bytes: Option<u64>,
    /// The new bytes so far.
    created: u64,
    /// The bytes counted for each value or part, so that a rewrite does not count them again.
    by_target: BTreeMap<MeterKey, u64>,
}

/// Identifies a value or a part of one, whose versions replace each other. It has the hash of the
/// key, and then 0 for the whole value, the hash of a field's name, or the number of a list's run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MeterKey(u64, u64);

impl MeterKey {
    pub(crate) fn value(key: &[u8]) -> Self {
        Self(xxh3_64(key), 0)
    }

    pub(crate) fn field(key: &[u8], name: &[u8]) -> Self {
        Self(xxh3_64(key), xxh3_64_with_seed(name, 1))
    }
}

impl Meter {
    pub(crate) fn begin_command(&mut self, feature_level: u32, limit: ValueLimit) {
        self.allowance = (feature_level >= METERED_LEVEL).then(|| limit.allowance());
        self.visits = self.visits.or((feature_level >= STOPPING_LEVEL).then_some(0));
        self.most_answered = (feature_level >= STOPPING_LEVEL).then(|| limit.answered_elements());
        self.copied = 0;
    }

    /// # Errors
    /// `AnswerTooLarge` if a transaction may not return so many elements.
    pub(super) fn check_answer(&self, elements: usize) -> Result<(), Rejection> {
        let exceeded = self.most_answered.filter(|most| elements > *most);
        let limit = exceeded.map(|most| (most * ANSWERED_ELEMENT_BYTES) as u64);
        limit.map_or(Ok(()), |limit| Err(Rejection::AnswerTooLarge { limit }))
    }

    /// Counts visits of stored elements, which the request does not carry.
    pub(crate) fn visit(&mut self, visit: Visit, elements: usize) {
        self.visits = self.visits.map(|visits| visits.saturating_add(visit.of(elements)));
    }

    /// Counts the values that the command returns. They stay in memory until the entry ends.
    pub(crate) fn end_command(&mut self, returned_bytes: usize) {
        self.spent += returned_bytes as u64;
    }

    /// Whether further commands must wait for the next entry.
    pub(crate) fn is_entry_full(&self) -> bool {
        self.allowance.is_some_and(|allowance| self.spent > allowance / ENTRY_PART)
            || self.visits > Some(LONG_STEPS * Visit::STEP)
    }

    pub(super) fn begin_txn(&mut self, payload_bytes: usize) {
        self.write.txn_bytes = Some(payload_bytes as u64);
    }

    /// Returns the new bytes of the transaction.
    pub(super) fn end_txn(&mut self) -> u64 {
        std::mem::take(&mut self.write).created
    }

    /// Outside of a transaction, each operation is a write of its own, so its count is reset.
    pub(crate) fn end_operation(&mut self) {
        if !self.is_in_txn() && !self.write.by_target.is_empty() {
            self.write = WriteCount::default();
        }
    }

    pub(crate) fn is_in_txn(&self) -> bool {
        self.write.txn_bytes.is_some()
    }

    /// Counts a key's new value, which is small or came with the request. Only a transaction can
    /// create too many such values, so only it counts them, and calls [`Self::check`].
    pub(crate) fn count_value(&mut self, key: &[u8], bytes: usize) {
        if self.is_in_txn() && bytes > 0 {
            self.count(MeterKey::value(key), bytes as u64, bytes as u64);
        }
    }

    /// In a transaction, counts the bytes of new elements of a tree.
    pub(crate) fn count_elements(&mut self, bytes: usize) {
        if self.is_in_txn() {
            self.write.created += bytes as u64;
            self.spent += bytes as u64;
        }
    }

    /// In a transaction, counts the index of a copied tree, because one later edit may rebuild the
    /// whole index. The count is at most half the allowance, so a single copy always fits.
    pub(crate) fn count_index(&mut self, key: &[u8], members: usize) {
        let most = self.allowance.map_or(0, |allowance| allowance as usize / 2);
        self.count_value(key, (members * INDEX_BYTES).min(most));
    }

    /// In a transaction, counts the *run* (a packed chunk of a list's elements) that an edit
    /// rebuilds. `index` is the edited position, or `None` for an end of the list.
    pub(crate) fn count_run(&mut self, list: Option<&Record>, index: Option<i64>) {
        let list = list.filter(|list| self.is_in_txn() && list.has_tree());
        let Some((list, summary)) = list.and_then(|list| Some((list, list.summary()?))) else {
            return;
        };
        if summary.value_type.is_list() {
            let run = MAX_RUN_BYTES as u64;
            // Estimate the elements in one run, and from that the run's number. Both ends share 1.
            let in_run = 1 + run * summary.count / (1 + summary.bytes().unwrap_or(0));
            let nth = index.map_or(1, |index| 2 + index.unsigned_abs() / in_run);
            self.count(MeterKey(xxh3_64(list.key()), nth), run, run);
        }
    }

    /// Counts a copy of stored data before it is made. `whole_bytes` is the size of the target.
    ///
    /// # Errors
    /// `TooCostly`, and the copy must not be made.
    pub(crate) fn count_copy(
        &mut self,
        target: MeterKey,
        bytes: u64,
        whole_bytes: u64,
    ) -> Result<(), Rejection> {
        let copied = if bytes < LARGE_COPY_BYTES { 0 } else { bytes };
        let created = self.count(target, bytes, whole_bytes);
        self.check_with(0, copied)?;
        self.copied += copied;
        self.spent += copied.saturating_sub(created);
        Ok(())
    }

    /// Counts `bytes` for a target, but in total no more than its size `whole_bytes`. Returns the
    /// bytes that were added.
    fn count(&mut self, target: MeterKey, bytes: u64, whole_bytes: u64) -> u64 {
        let counted = self.write.by_target.entry(target).or_default();
        let more = bytes.min(whole_bytes.saturating_sub(*counted));
        *counted += more;
        self.write.created += more;
        self.spent += more;
        more
    }

    /// Forgets what was counted for a key whose value another key now shares. The key's next
    /// version frees nothing, so it must count again.
    pub(crate) fn forget(&mut self, key: &[u8]) {
        let first @ MeterKey(hash, _) = MeterKey::value(key);
        let all = &mut self.write.by_target;
        while let Some((&target, _)) = all.range(first..=MeterKey(hash, u64::MAX)).next() {
            all.remove(&target);
        }
    }

    /// # Errors
    /// `TooCostly` if the write has created too many bytes.
    pub(super) fn check(&self) -> Result<(), Rejection> {
        self.check_with(0, 0)
    }

    /// Checks the limits as if the write had created and copied these further bytes.
    pub(super) fn check_with(&self, created: u64, copied: u64) -> Result<(), Rejection> {
        let Some(allowance) = self.allowance else { return Ok(()) };
        // The value limit may have fallen since a node admitted the transaction.
        let limit = allowance.max(2 * self.write.txn_bytes.unwrap_or(0));
        if self.write.created.saturating_add(created) > limit {
            return Err(Rejection::TooCostly { limit });
        }
        match self.copied.saturating_add(copied) > COPIES * allowance {
            true => Err(Rejection::TooCostly { limit: COPIES * allowance }),
            false => Ok(()),
        }
    }
}
