//! Moves all records and elements to new allocations, slice by slice.
//!
//! The allocator returns a page to the system only when all that is in it was freed. After many
//! small keys were deleted, each page may still have one of them. New allocations fill the gaps in
//! the oldest pages first, so copying everything empties the others. The replicated state does not
//! change, and each node does this on its own.

use super::{Keyspace, TreeGroup, Trees};
use crate::{Garbage, Machine, ValueType, machine::garbage::Dismantle};

/// A slice ends after this many bytes.
const SLICE_BYTES: usize = 256 * 1024;
/// Each visited allocation counts this many extra bytes towards the slice.
const STEP_BYTES: usize = 1024;
/// An allocation of more than this many pages of the allocator shares none, and is not moved.
const MAX_SHARED_PAGES: usize = 4;

/// The cursor of a pass. A pass visits each keyspace, each of its partitions, and their keys in the
/// order of the eviction queue.
#[derive(Debug, Clone, Copy)]
pub struct Defragmentation {
    page_bytes: usize,
    keyspace: u32,
    /// The current partition; `None` for the undivided keys.
    trees: TreeGroup,
    /// The order (number in the eviction queue) at which to continue.
    order: u64,
    /// The index of the next element, if that key is a large collection.
    place: usize,
    /// The history shares the records from this version on, and does not count them. A copy would
    /// take their memory twice.
    in_history: u64,
}

impl Defragmentation {
    /// Begins a pass for an allocator with this page size.
    pub fn new(page_bytes: usize) -> Self {
        Self { page_bytes, keyspace: 0, trees: None, order: 0, place: 0, in_history: 0 }
    }

    fn begin_keyspace(&mut self, keyspace: u32) {
        *self = Self { keyspace, ..Self::new(self.page_bytes) };
    }
}

/// The old allocations of a slice.
#[derive(Default)]
pub(crate) struct Moved {
    old: Vec<Box<dyn Send + Sync>>,
    bytes: usize,
    steps: usize,
}

impl Moved {
    pub(crate) fn add(&mut self, old: impl Send + Sync + 'static, bytes: usize) {
        self.old.push(Box::new(old));
        self.bytes += bytes;
        self.steps += 1;
    }

    fn is_full(&self) -> bool {
        self.bytes + self.steps * STEP_BYTES >= SLICE_BYTES
    }
}

impl Dismantle for Moved {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        drop(self);
        rest();
    }
}

impl Machine {
    /// Moves the next slice, and returns the old allocations; `None` at the end of the pass.
    /// Another thread must free them: this thread would reuse them for the next slice.
    pub fn defragment(&mut self, pass: &mut Defragmentation) -> Option<Garbage> {
        let (id, keyspace) = self.keyspaces.range_mut(pass.keyspace..).next()?;
        if *id != pass.keyspace {
            pass.begin_keyspace(*id);
        }
        let mut moved = Moved::default();
        pass.in_history = self.history.floor().revision;
        if keyspace.defragment(pass, &mut moved).is_none() {
            pass.begin_keyspace(id.saturating_add(1));
        }
        let mut garbage = Garbage::default();
        garbage.add(moved.bytes as u64, moved);
        Some(garbage)
    }
}

impl Keyspace {
    /// Fills the slice from one partition after another. Returns `None` after the last key.
    fn defragment(&mut self, pass: &mut Defragmentation, moved: &mut Moved) -> Option<()> {
        while self.trees(pass.trees).is_none()
            || self.edit(pass.trees, |trees| trees.defragment(pass, moved)).is_none()
        {
            let next = pass.trees.map_or(Some(0), |number| number.checked_add(1));
            let trees = Some(next.filter(|_| self.is_divided())?);
            *pass = Defragmentation { trees, order: 0, place: 0, ..*pass };
        }
        Some(())
    }
}

impl Trees {
    /// Moves keys until the slice is full. Returns `None` after the last key of these trees.
    fn defragment(&mut self, pass: &mut Defragmentation, moved: &mut Moved) -> Option<()> {
        while !moved.is_full() {
            let queues = [&self.lasting, &self.expiring];
            let next = queues.into_iter().filter_map(|one| one.records.onwards(pass.order).next());
            let record = next.min_by_key(|record| record.order())?.clone();
            if record.has_tree()
                && let Some(tree) = self.collections.get_mut(record.order())
            {
                let before = moved.bytes;
                while !moved.is_full() && tree.reallocate(pass.place, moved) {
                    pass.place += 1;
                }
                self.released += tree.take_copied() + (moved.bytes - before) as u64;
                if moved.is_full() {
                    break;
                }
            }
            (pass.order, pass.place) = (record.order() + 1, 0);
            // Watches recognize the latest change of a large hash by the address of its record.
            let is_shared =
                record.value_type() == ValueType::LargeHash || record.version() >= pass.in_history;
            if !is_shared
                && let Some((new, bytes)) = record.reallocated(MAX_SHARED_PAGES * pass.page_bytes)
            {
                moved.add(self.replace(new, 0), bytes);
            } else {
                moved.steps += 1;
            }
        }
        Some(())
    }
}
