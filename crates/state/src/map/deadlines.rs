//! An index of the records with a deadline.

use super::{
    LEAF_MAX, Record, append, reserve_one,
    separators::{ByteSeparators, common},
    tree::{Leaf, Tree},
    trim,
};
use crate::machine::garbage::Dismantle;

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
    [&sortable(deadline(record))[..], &record.key()[..key_bytes]].concat()
}

/// Calls `search` with the whole [`place`] of a record, which for most keys fits on the stack.
fn with_place<T>(record: &Record, search: impl FnOnce(&[u8]) -> T) -> T {
    let (mut buffer, key) = ([0; 128], record.key());
    let Some(whole) = buffer.get_mut(..size_of::<i64>() + key.len()) else {
        return search(&place(record, key.len()));
    };
    let (first, rest) = whole.split_at_mut(size_of::<i64>());
    first.copy_from_slice(&sortable(deadline(record)));
    rest.copy_from_slice(key);
    search(whole)
}

fn sortable(deadline: i64) -> [u8; 8] {
    (deadline as u64 ^ 1 << 63).to_be_bytes()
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
        with_place(&record.clone(), |place| {
            self.0.insert(place, |leaf| match leaf.find(&record) {
                Ok(at) => (Some(std::mem::replace(&mut leaf.records[at], record)), None),
                Err(at) => (None, leaf.add(at, record)),
            })
        })
    }

    /// Replaces a record of the index by one with the same deadline and key.
    pub(crate) fn replace(&mut self, old: &Record, new: Record) {
        debug_assert_eq!(order(old), order(&new), "a record would be out of order");
        let leaf = with_place(old, |place| self.0.leaf_mut(place));
        let at = leaf.find(old).expect("the replaced record is in the index");
        leaf.records[at] = new;
    }

    /// Removes the record with the same deadline and key. Returns `false` if the index has none.
    pub(crate) fn remove(&mut self, record: &Record) -> bool {
        record.deadline().is_some()
            && with_place(record, |place| {
                // Look first: a miss must not copy shared nodes.
                let Ok(at) = self.0.leaf(place).find(record) else { return false };
                self.0.remove(place, |leaf| {
                    leaf.records.remove(at);
                    trim(&mut leaf.records);
                });
                true
            })
    }

    pub(crate) fn first(&self) -> Option<&Record> {
        self.0.first_leaf().records.first()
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
        // Each comparison is a cache miss. A record that is here is mostly the same allocation, and
        // a new one mostly has the latest deadline.
        if let Some(at) = self.records.iter().position(|here| here.is(record)) {
            return Ok(at);
        }
        let wanted = order(record);
        if self.records.last().is_none_or(|last| order(last) < wanted) {
            return Err(self.records.len());
        }
        self.records.binary_search_by(|here| order(here).cmp(&wanted))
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
