//! The bytes of keys: as the state counts them, and as the allocator does.

use larder_base::memory::allocator_page_bytes;

use super::ENTRY_OVERHEAD_BYTES;
use crate::{Summary, map::Record};

/// About what a key takes in the map, the eviction queue and the ghost table.
const INDEX_BYTES: u64 = 32;
/// About what a key takes in the index of deadlines.
const DEADLINE_INDEX_BYTES: u64 = 12;
/// What an element of a tree requests from the allocator besides its own bytes.
const ELEMENT_HEAD_BYTES: u64 = 32;
/// The allocator's rounding that the counted bytes of an element already include.
const COUNTED_ROUNDING_BYTES: u64 = 16;
/// The unused capacity of a tree's leaves, for each place of an element.
const SPARE_PLACE_BYTES: u64 = 12;
/// What a large collection and the roots of its trees take beyond their counted bytes.
const TREE_BYTES: u64 = 224;

/// The bytes of some keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// Their counted bytes if all collections were trees, as they count up to feature level 3.
    pub(super) as_trees: u64,
    /// See [`Summary::saved`].
    pub(super) saved: u64,
    /// About the memory that they really take. No rule of the state depends on it.
    pub(super) allocated: u64,
}

impl Usage {
    pub(super) fn of(record: &Record) -> Self {
        let summary = record.summary();
        let tree = summary.filter(|_| record.has_tree());
        let expires = record.deadline().is_some();
        let allocated = allocated(record.key(), record.requested_bytes(), expires, tree);
        Self { allocated, ..Self::counted(record.key().len() + record.value_len(), summary) }
    }

    /// Only the counted bytes of a key. Its name and its record's value have `own` bytes.
    pub(super) fn counted(own: usize, summary: Option<Summary>) -> Self {
        Self {
            as_trees: ENTRY_OVERHEAD_BYTES + own as u64 + summary.map_or(0, |all| all.counted),
            saved: summary.map_or(0, |summary| summary.saved()),
            allocated: 0,
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.as_trees += other.as_trees;
        self.saved += other.saved;
        self.allocated += other.allocated;
    }

    pub(super) fn subtract(&mut self, other: Self) {
        self.as_trees -= other.as_trees;
        self.saved -= other.saved;
        self.allocated -= other.allocated;
    }
}

/// About the memory of a key whose record requests this many bytes.
pub(super) fn allocated(key: &[u8], requested: usize, expires: bool, tree: Option<Summary>) -> u64 {
    let indexes = INDEX_BYTES + if expires { DEADLINE_INDEX_BYTES } else { 0 };
    size_class(requested as u64) + indexes + tree.map_or(0, |tree| allocated_by_tree(key, tree))
}

/// Estimates the memory of a large collection. Assumes that all elements have the average size,
/// because the summary has only totals.
fn allocated_by_tree(key: &[u8], summary: Summary) -> u64 {
    // A list packs its elements into runs, which need few places.
    let places = match summary.value_type {
        kind if kind.is_list() => 0,
        kind => 1 + u64::from(kind.has_scores()),
    };
    let beyond_counted = |bytes: u64| {
        let requested = ELEMENT_HEAD_BYTES + bytes.checked_div(summary.count).unwrap_or(0);
        let unused = size_class(requested) - requested + places * SPARE_PLACE_BYTES;
        summary.count * unused.saturating_sub(COUNTED_ROUNDING_BYTES)
    };
    let [least, most] = summary.element_bytes_range();
    // The index of field deadlines has a record of its own, with a copy of the key.
    let first_field = summary.soonest.map_or(0, |_| {
        size_class(Record::requested_for(key.len(), true) as u64) + DEADLINE_INDEX_BYTES
    });
    summary.counted + TREE_BYTES + beyond_counted(least).max(beyond_counted(most)) + first_field
}

/// The memory that jemalloc gives for a request: four sizes for each doubling, in steps of at least
/// 16 bytes and at most one of its pages.
fn size_class(bytes: u64) -> u64 {
    let step = (bytes.next_power_of_two() / 8).clamp(16, allocator_page_bytes());
    (bytes + step - 1) & !(step - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_classes_are_those_of_the_allocator() {
        let allocated = tikv_jemalloc_ctl::thread::allocatedp::read().unwrap();
        for bytes in (33..20_000).step_by(7).chain([100_000, 1 << 20, (1 << 20) + 50]) {
            let before = allocated.get();
            let _buffer = std::hint::black_box(Vec::<u8>::with_capacity(bytes));
            assert_eq!(allocated.get() - before, size_class(bytes as u64), "{bytes}");
        }
    }
}
