//! Moves the elements of a tree to new allocations. See `keyspace::defragment`.

use super::{Element, Elements};
use crate::keyspace::Moved;

impl Elements {
    /// Moves the element or the run at this place. Returns `false` if there is none.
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
