//! The records of a keyspace by key.

use std::ops::Bound;

use xxhash_rust::xxh3::xxh3_64;

use super::{
    LEAF_MAX, Record,
    separators::{ByteSeparators, common},
    shared::pairs,
    tree::{Cursor, Leaf, Range, Tree},
};
use crate::machine::garbage::Dismantle;

/// Records in bytewise order of their keys. A clone is a cheap, frozen copy.
#[derive(Clone, Default, Debug)]
pub(crate) struct RecordMap(Tree<RecordLeaf>);

/// Records by key, with two small indexes. In a large map, each look at a record is a cache miss,
/// and the indexes avoid most of them:
/// - `fingerprints` holds one byte of each key's hash. A search for an existing key compares these
///   adjacent bytes and then usually looks at only one record.
/// - `heads` holds two bytes of each key, those after the common prefix. A search for a position
///   compares these and then usually looks at only the two neighbouring records.
#[derive(Clone)]
struct RecordLeaf {
    fingerprints: [u8; LEAF_MAX],
    heads: [u16; LEAF_MAX],
    /// The heads start at this offset in each key. All keys share at least this many first bytes.
    prefix: u16,
    len: usize,
    /// The first `len` slots are occupied.
    records: [Option<Record>; LEAF_MAX],
}

impl Default for RecordLeaf {
    fn default() -> Self {
        Self {
            fingerprints: [0; LEAF_MAX],
            heads: [0; LEAF_MAX],
            prefix: 0,
            len: 0,
            records: [const { None }; LEAF_MAX],
        }
    }
}

/// One byte of a key's hash. It is never stored or sent, so the hash function may change. Equal
/// fingerprints only slow a search down.
fn fingerprint(key: &[u8]) -> u8 {
    xxh3_64(key) as u8
}

/// Two bytes of a key as a number with the same order. Shorter keys are padded with zeros.
fn head(key: &[u8], prefix: u16) -> u16 {
    let byte = |at: usize| key.get(usize::from(prefix) + at).copied().unwrap_or(0);
    u16::from_be_bytes([byte(0), byte(1)])
}

impl Dismantle for RecordMap {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        self.0.dismantle(rest);
    }
}

impl RecordMap {
    pub(crate) fn len(&self) -> usize {
        self.0.len
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Record> {
        let fingerprint = fingerprint(key);
        let leaf = self.0.leaf(key);
        leaf.find(key, fingerprint).map(|at| leaf.at(at))
    }

    /// The first record with the key's fingerprint in its leaf, which is usually the key's own.
    pub(crate) fn guess(&self, key: &[u8]) -> Option<&Record> {
        let leaf = self.0.leaf(key);
        leaf.find_by(fingerprint(key), |_| true).map(|at| leaf.at(at))
    }

    /// A key's record, to replace it by one with the same key. Copies shared nodes also if the key
    /// is missing, so the caller should then insert it.
    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut Record> {
        let leaf = self.0.leaf_mut(key);
        leaf.find(key, fingerprint(key)).and_then(|at| leaf.records[at].as_mut())
    }

    /// Inserts a record and returns the previous one with the same key.
    pub(crate) fn insert(&mut self, record: Record) -> Option<Record> {
        let again = record.clone();
        let key = again.key();
        let fingerprint = fingerprint(key);
        self.0.insert(key, |leaf| match leaf.find(key, fingerprint) {
            Some(at) => (leaf.records[at].replace(record), None),
            None => (None, leaf.add(record, fingerprint)),
        })
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Record> {
        // Look first: a miss must not copy shared nodes.
        let fingerprint = fingerprint(key);
        let at = self.0.leaf(key).find(key, fingerprint)?;
        self.0.remove(key, |leaf| leaf.take(at))
    }

    /// Records with keys between two bounds, in key order. Empty if the bounds are reversed.
    pub(crate) fn range(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Records<'_> {
        if let (
            Bound::Included(low) | Bound::Excluded(low),
            Bound::Included(high) | Bound::Excluded(high),
        ) = (start, end)
            && low > high
        {
            return Records(None);
        }
        let front = match start {
            Bound::Unbounded => self.0.end(false),
            Bound::Included(key) => self.seek(key, false),
            Bound::Excluded(key) => self.seek(key, true),
        };
        let back = match end {
            Bound::Unbounded => self.0.end(true),
            Bound::Included(key) => self.seek(key, true),
            Bound::Excluded(key) => self.seek(key, false),
        };
        Records(Some(Range::new(front, back)))
    }

    /// Any record, each with the same probability. `random` returns a number below its argument.
    pub(crate) fn any(&self, random: impl FnMut(usize) -> usize) -> Option<&Record> {
        self.0.any(random).map(|(leaf, at)| leaf.at(at))
    }

    pub(crate) fn iter(&self) -> Records<'_> {
        Records(Some(self.0.iter()))
    }

    /// All records in key order. See [`Tree::into_leaves`].
    pub(crate) fn into_records(self) -> impl Iterator<Item = Record> {
        self.0
            .into_leaves()
            .flat_map(|node| (0..LEAF_MAX).map_while(move |at| node.as_leaf()?.get(at).cloned()))
    }

    /// The records that differ from those of an earlier copy, in key order: the old and the new
    /// one.
    pub(crate) fn changes_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (Option<&'a Record>, Option<&'a Record>)> {
        let [old, new] = earlier.0.own_leaves(&self.0).map(|all| all.flat_map(RecordLeaf::iter));
        // The same pointer needs no look at the record.
        let order = |old: &&Record, new: &&Record| match old.is(new) {
            true => std::cmp::Ordering::Equal,
            false => old.key().cmp(new.key()),
        };
        pairs(old, new, order).filter(|pair| !matches!(pair, (Some(old), Some(new)) if old.is(new)))
    }

    #[cfg(test)]
    pub(super) fn is(&self, other: &Self) -> bool {
        triomphe::Arc::ptr_eq(&self.0.root, &other.0.root)
    }

    #[cfg(test)]
    pub(super) fn leaves(&self) -> usize {
        self.0.iter().filter(|(_, at)| *at == 0).count()
    }

    pub(crate) fn take_copied(&mut self) -> usize {
        self.0.take_copied()
    }

    pub(crate) fn check_invariants(&self) {
        self.0.check_invariants();
    }

    /// The position before or after a key.
    fn seek(&self, key: &[u8], after: bool) -> Cursor<'_, RecordLeaf> {
        self.0.seek(key, |leaf| {
            let at = leaf.place(key);
            // If the key exists, it is the record at this position.
            at + usize::from(after && leaf.get(at).is_some_and(|record| record.key() == key))
        })
    }
}

pub(crate) struct Records<'a>(Option<Range<'a, RecordLeaf>>);

impl<'a> Iterator for Records<'a> {
    type Item = &'a Record;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.as_mut()?.next().map(|(leaf, at)| leaf.at(at))
    }
}

impl DoubleEndedIterator for Records<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.as_mut()?.next_back().map(|(leaf, at)| leaf.at(at))
    }
}

const LOW_BITS: u64 = u64::from_ne_bytes([1; 8]);
const HIGH_BITS: u64 = LOW_BITS << 7;

impl RecordLeaf {
    fn at(&self, at: usize) -> &Record {
        self.records[at].as_ref().expect("a leaf's records have no gap")
    }

    fn get(&self, at: usize) -> Option<&Record> {
        self.records.get(at)?.as_ref()
    }

    fn iter(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().map_while(Option::as_ref)
    }

    fn find(&self, key: &[u8], fingerprint: u8) -> Option<usize> {
        self.find_by(fingerprint, |record| record.key() == key)
    }

    /// The position of the first record that may have this fingerprint, and is wanted.
    fn find_by(&self, fingerprint: u8, is_wanted: impl Fn(&Record) -> bool) -> Option<usize> {
        let pattern = LOW_BITS * u64::from(fingerprint);
        let (words, _) = self.fingerprints.as_chunks::<8>();
        for (number, word) in words[..self.len.div_ceil(8)].iter().enumerate() {
            // Sets the high bit of each equal byte. Some later bytes may be false positives, so
            // compare the key.
            let differ = u64::from_le_bytes(*word) ^ pattern;
            let mut equal = differ.wrapping_sub(LOW_BITS) & !differ & HIGH_BITS;
            while equal != 0 {
                let at = number * 8 + equal.trailing_zeros() as usize / 8;
                if self.get(at).is_some_and(&is_wanted) {
                    return Some(at);
                }
                equal &= equal - 1;
            }
        }
        None
    }

    /// The number of records before a key.
    fn place(&self, key: &[u8]) -> usize {
        let before = |slot: &Option<Record>| slot.as_ref().is_some_and(|record| record.key() < key);
        let heads = &self.heads[..self.len];
        let head = head(key, self.prefix);
        let low = heads.partition_point(|here| *here < head);
        let high = low + heads[low..].partition_point(|here| *here == head);
        let at = low + self.records[low..high].partition_point(before);
        // The heads are only reliable for keys with the leaf's common prefix. So check the result
        // against its neighbours, and search the records themselves if it is wrong.
        let right = (at == 0 || before(&self.records[at - 1]))
            && (at == self.len || !before(&self.records[at]));
        if right { at } else { self.records[..self.len].partition_point(before) }
    }

    /// Recomputes the heads after the first or the last key changed.
    fn refresh(&mut self) {
        if self.len == 0 {
            return;
        }
        let (first, last) = (self.at(0), self.at(self.len - 1));
        // A single key says nothing about the common prefix with later keys.
        self.prefix = if self.len == 1 { 0 } else { common(first.key(), last.key()) as u16 };
        for (head_here, record) in
            self.heads.iter_mut().zip(self.records.iter().map_while(Option::as_ref))
        {
            *head_here = head(record.key(), self.prefix);
        }
    }

    /// Adds a record with a new key. If the leaf was full, returns its new right neighbour: half of
    /// the records, or only the new record if it comes last.
    fn add(&mut self, record: Record, fingerprint: u8) -> Option<Self> {
        let at = self.place(record.key());
        if self.len < LEAF_MAX {
            self.put(at, record, fingerprint);
            return None;
        }
        let mut right = Self::default();
        if at == LEAF_MAX {
            right.put(0, record, fingerprint);
            return Some(right);
        }
        right = self.split_off(LEAF_MAX / 2);
        match at.checked_sub(self.len) {
            Some(at) if at > 0 => right.put(at, record, fingerprint),
            _ => self.put(at, record, fingerprint),
        }
        Some(right)
    }

    fn put(&mut self, at: usize, record: Record, fingerprint: u8) {
        let len = self.len;
        self.fingerprints.copy_within(at..len, at + 1);
        self.fingerprints[at] = fingerprint;
        self.heads.copy_within(at..len, at + 1);
        self.heads[at] = head(record.key(), self.prefix);
        self.records[at..=len].rotate_right(1);
        self.records[at] = Some(record);
        self.len += 1;
        // A key between two others shares their common prefix. The second key of a leaf defines it.
        if at == 0 || at == len {
            let prefix = common(self.at(0).key(), self.at(len).key());
            if len == 1 || prefix < usize::from(self.prefix) {
                self.refresh();
            }
        }
    }

    fn take(&mut self, at: usize) -> Option<Record> {
        self.fingerprints.copy_within(at + 1..self.len, at);
        self.heads.copy_within(at + 1..self.len, at);
        let record = self.records[at].take();
        self.records[at..self.len].rotate_left(1);
        self.len -= 1;
        record
    }
}

impl Leaf for RecordLeaf {
    type Separators = ByteSeparators;

    fn len(&self) -> usize {
        self.len
    }

    fn split_off(&mut self, at: usize) -> Self {
        let mut right = Self::default();
        right.fingerprints[..self.len - at].copy_from_slice(&self.fingerprints[at..self.len]);
        for (left, right) in self.records[at..self.len].iter_mut().zip(&mut right.records) {
            *right = left.take();
        }
        right.len = self.len - at;
        self.len = at;
        self.refresh();
        right.refresh();
        right
    }

    fn append(&mut self, mut right: Self) {
        let (from, more) = (self.len, right.len);
        self.fingerprints[from..from + more].copy_from_slice(&right.fingerprints[..more]);
        for (left, right) in self.records[from..from + more].iter_mut().zip(&mut right.records) {
            *left = right.take();
        }
        self.len += more;
        self.refresh();
    }

    /// The shortest possible separator, which is cheap to store and to compare.
    fn between(&self, right: &Self) -> Vec<u8> {
        let (left, right) = (self.at(self.len - 1), right.at(0));
        right.key()[..=common(left.key(), right.key())].to_vec()
    }

    fn check(&self, low: Option<&[u8]>, high: Option<&[u8]>) {
        let records: Vec<_> = self.iter().collect();
        assert!(records.is_sorted_by(|a, b| a.key() < b.key()), "a leaf's keys are not in order");
        let within =
            |key: &[u8]| low.is_none_or(|low| low <= key) && high.is_none_or(|high| key < high);
        assert!(
            records.iter().all(|record| within(record.key())),
            "a key is outside its leaf's bounds"
        );
        let fingerprints = records.iter().map(|record| fingerprint(record.key()));
        assert!(
            fingerprints.eq(self.fingerprints[..records.len()].iter().copied()),
            "a leaf has wrong fingerprints"
        );
        let heads = records.iter().map(|record| head(record.key(), self.prefix));
        assert!(heads.eq(self.heads[..records.len()].iter().copied()), "a leaf has wrong heads");
        if let [first, .., last] = &records[..] {
            assert!(
                usize::from(self.prefix) <= common(first.key(), last.key()),
                "a leaf's keys do not share its prefix"
            );
        }
        assert_eq!(records.len(), self.len, "a leaf's records have a gap or a wrong count");
    }
}
