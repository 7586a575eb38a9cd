//! The elements of all collections of a keyspace that are too large for their records.
//!
//! They are indexed by the *order* of their key: its number in the eviction queue, which does not
//! change while the key exists.

use crate::{
    elements::Elements,
    machine::garbage::Dismantle,
    map::{Item, Sequence, Sum},
};

/// Collections, sorted by the order of their keys. A clone is a cheap, frozen copy.
#[derive(Clone, Default)]
pub(crate) struct Collections(Sequence<Collection>);

#[derive(Clone)]
struct Collection {
    order: u64,
    elements: Elements,
}

impl Item for Collection {
    fn sum(&self) -> Sum {
        Sum { count: 1, items: 1, ..Sum::default() }
    }

    fn landmark(&self) -> Self {
        Self { order: self.order, elements: Elements::new(self.elements.value_type()) }
    }
}

impl Dismantle for Collections {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        self.0.dismantle(&mut |all| {
            all.into_iter().for_each(|one| Box::new(one.elements).dismantle(rest));
        });
    }
}

impl std::fmt::Debug for Collections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Collections").field("len", &self.0.len()).finish()
    }
}

impl Collections {
    /// The index of the collection with this order, or where it belongs.
    fn place(&self, order: u64) -> Result<usize, usize> {
        self.0.search(|one| one.order.cmp(&order))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, order: u64) -> Option<&Elements> {
        self.0.get(self.place(order).ok()?).map(|one| &one.elements)
    }

    pub(crate) fn get_mut(&mut self, order: u64) -> Option<&mut Elements> {
        let place = self.place(order).ok()?;
        self.0.get_mut(place).map(|one| &mut one.elements)
    }

    /// Stores the elements of a key, and returns its previous elements.
    pub(crate) fn put(&mut self, order: u64, elements: Elements) -> Option<Elements> {
        match self.place(order) {
            Ok(at) => self.0.get_mut(at).map(|one| std::mem::replace(&mut one.elements, elements)),
            Err(at) => {
                self.0.insert(at, Collection { order, elements });
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, order: u64) -> Option<Elements> {
        let place = self.place(order).ok()?;
        self.0.remove(place).map(|one| one.elements)
    }

    /// Removes the first collection.
    pub(crate) fn pop_first(&mut self) -> Option<(u64, Elements)> {
        self.0.remove(0).map(|one| (one.order, one.elements))
    }

    /// See [`Sequence::take_copied`].
    pub(crate) fn take_copied(&mut self) -> usize {
        self.0.take_copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Elements)> {
        self.0.iter().map(|one| (one.order, &one.elements))
    }
}
