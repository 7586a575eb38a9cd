//! An index of the records with a deadline.

use super::{
    LEAF_MAX, Record, append, reserve_one,
    separators::{ByteSeparators, common},
    tree::{Leaf, Tree},
    trim,
};
use crate::garbage::Dismantle;

/// Records ordered by deadline, then key. A clone is a cheap, frozen copy.
#[derive(Clone, Default, Debug)]
pub(crate) struct DeadlineIndex(Tree<DeadlineLeaf>);

#[derive(Clone, Default)]
struct DeadlineLeaf {
    records: Vec<Record>,
}

/// The search key of a record in the tree: its deadline and the first `key_bytes` of its key, as
/// bytes that sort like `order`. Separators need only a prefix of the key.
fn place(record: &Record, key_bytes: usize) -> Vec<u8> {
    let deadline = deadline(record) as u64 ^ 1 << 63;
    [&deadline.to_be_bytes()[..], &record.key()[..key_bytes]].concat()
}

fn deadline(record: &Record) -> i64 {
    record.deadline().expect("every record in the index has a deadline")
}

fn order(record: &Record) -> (i64, &[u8]) {
    (deadline(record), record.key())
}

impl Dismantle for DeadlineIndex {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        self.0.dismantle(rest);
    }
}

impl DeadlineIndex {
    pub(crate) fn len(&self) -> usize {
        self.0.len
    }

    /// Inserts a record and returns the previous one with the same deadline and key.
    ///
    /// # Panics
    /// If the record has no deadline.
    pub(crate) fn insert(&mut self, record: Record) -> Option<Record> {
        let place = place(&record, record.key().len());
        self.0.insert(&place, |leaf| match leaf.find(&record) {
            Ok(at) => (Some(std::mem::replace(&mut leaf.records[at], record)), None),
            Err(at) => (None, leaf.add(at, record)),
        })
    }

    /// Removes the record with the same deadline and key. Returns `false` if the index has none.
    pub(crate) fn remove(&mut self, record: &Record) -> bool {
        if record.deadline().is_none() {
            return false;
        }
        let place = place(record, record.key().len());
        // Look first: a miss must not copy shared nodes.
        let Ok(at) = self.0.leaf(&place).find(record) else {
            return false;
        };
        self.0.remove(&place, |leaf| {
            leaf.records.remove(at);
            trim(&mut leaf.records);
        });
        true
    }

    pub(crate) fn first(&self) -> Option<&Record> {
        self.iter().next()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.0.iter().map(|(leaf, at)| &leaf.records[at])
    }

    pub(crate) fn take_copied(&mut self) -> usize {
        self.0.take_copied()
    }

    pub(crate) fn check_invariants(&self) {
        self.0.check_invariants();
    }
}

impl DeadlineLeaf {
    fn find(&self, record: &Record) -> Result<usize, usize> {
        self.records.binary_search_by(|here| order(here).cmp(&order(record)))
    }

    /// Adds a record. If the leaf was full, returns its new right neighbour: half of the records,
    /// or only the new record if it comes last.
    fn add(&mut self, at: usize, record: Record) -> Option<Self> {
        if self.records.len() < LEAF_MAX {
            self.put(at, record);
            return None;
        }
        if at == LEAF_MAX {
            return Some(Self { records: vec![record] });
        }
        let mut right = self.split_off(LEAF_MAX / 2);
        match at.checked_sub(self.records.len()) {
            Some(at) if at > 0 => right.put(at, record),
            _ => self.put(at, record),
        }
        Some(right)
    }

    fn put(&mut self, at: usize, record: Record) {
        reserve_one(&mut self.records);
        self.records.insert(at, record);
    }
}

impl Leaf for DeadlineLeaf {
    type Separators = ByteSeparators;

    fn len(&self) -> usize {
        self.records.len()
    }

    fn split_off(&mut self, at: usize) -> Self {
        let records = self.records.split_off(at);
        trim(&mut self.records);
        Self { records }
    }

    fn append(&mut self, mut right: Self) {
        append(&mut self.records, &mut right.records);
    }

    /// The deadline alone if that is enough, else with the shortest prefix of the key.
    fn between(&self, right: &Self) -> Vec<u8> {
        let (left, right) = (&self.records[self.records.len() - 1], &right.records[0]);
        let same = deadline(left) == deadline(right);
        place(right, if same { common(left.key(), right.key()) + 1 } else { 0 })
    }

    fn check(&self, low: Option<&[u8]>, high: Option<&[u8]>) {
        let records = &self.records;
        assert!(
            records.is_sorted_by(|a, b| order(a) < order(b)),
            "a leaf's deadlines are not in order"
        );
        let within = |place: &[u8]| {
            low.is_none_or(|low| low <= place) && high.is_none_or(|high| place < high)
        };
        assert!(
            records.iter().all(|record| within(&place(record, record.key().len()))),
            "a deadline is outside its leaf's bounds"
        );
    }
}
