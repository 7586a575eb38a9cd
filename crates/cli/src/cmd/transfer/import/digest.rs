//! A digest of a collection that is read in pages, by which two readings are compared.

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::streams;
use crate::client::{Element, ElementsType};

/// Equal collections have equal digests, however they are divided into pages. Only lists and
/// streams have an order. The TTLs of fields are left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Digest {
    kind: ElementsType,
    /// The sum of the hashes of all elements.
    sum: u128,
    elements: u64,
    stream: streams::Counters,
}

impl Digest {
    pub(super) fn new(kind: ElementsType) -> Self {
        Self { kind, sum: 0, elements: 0, stream: streams::Counters::default() }
    }

    pub(super) fn add(&mut self, element: &Element) {
        let (value, seed) = match self.kind {
            ElementsType::Set => (element.value.clone(), 0),
            ElementsType::Hash => (element.value.clone(), xxh3_64(&element.name)),
            // The sum turns -0 into 0.
            ElementsType::SortedSet => (element.value.clone(), (element.score + 0.0).to_bits()),
            ElementsType::List => (element.value.clone(), self.elements),
            ElementsType::Stream => {
                self.stream.add(&element.value);
                let Some(value) = streams::without_times(&element.value) else { return };
                (value, self.elements)
            }
        };
        let mut hash = Xxh3::new();
        hash.update(&seed.to_le_bytes());
        hash.update(&value);
        self.sum = self.sum.wrapping_add(hash.digest128());
        self.elements += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(kind: ElementsType, elements: [Element; 2]) -> Digest {
        let mut digest = Digest::new(kind);
        elements.iter().for_each(|one| digest.add(one));
        digest
    }

    #[test]
    fn only_lists_have_an_order_and_each_value_belongs_to_its_name() {
        let plain = |kind, values: [&'static str; 2]| of(kind, values.map(Element::new));
        let (set, list) = (ElementsType::Set, ElementsType::List);
        assert_eq!(plain(set, ["a", "b"]), plain(set, ["b", "a"]));
        assert_ne!(plain(list, ["a", "b"]), plain(list, ["b", "a"]));
        let hash = |a, b| of(ElementsType::Hash, [Element::field("a", a), Element::field("b", b)]);
        assert_ne!(hash("1", "2"), hash("2", "1"));
        let scores =
            |a, b| of(ElementsType::SortedSet, [Element::scored("a", a), Element::scored("b", b)]);
        assert_ne!(scores(1.0, 2.0), scores(2.0, 1.0));
    }
}
