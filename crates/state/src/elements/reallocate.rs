//! Moves the elements of a large collection to new allocations, for `keyspace::defragment`.

use super::{Element, Elements};
use crate::keyspace::Moved;

impl Elements {
    /// Moves the member, or the run of a list, with the index `at`, and adds its old allocation to
    /// `moved`. Returns `false` past the end.
    pub(crate) fn reallocate(&mut self, at: usize, moved: &mut Moved) -> bool {
        if self.value_type.is_list() {
            return self.list.reallocate(at).map(|(old, bytes)| moved.add(old, bytes)).is_some();
        }
        let Some(old) = self.items.get(at).cloned() else { return false };
        let new = match old.large() {
            Some(field) => field.reallocated(),
            None => Element::with_hash(old.hash(), old.bytes(), old.score()),
        };
        if !self.expiring.is_empty() {
            self.expiring.remove(&old);
            self.expiring.add(&new);
        }
        match self.value_type.has_scores() {
            true => self.put_scored(Ok(at), new),
            false => self.items.replace(at, new),
        }
        let bytes = old.bytes().len();
        moved.add(old, bytes);
        true
    }
}
