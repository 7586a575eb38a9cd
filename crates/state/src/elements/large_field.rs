//! Large fields of hashes, which keep their deadline apart from their bytes.
//!
//! So a new deadline neither copies nor reads the value. Counted sizes, digests and all formats
//! still use the *whole* form, as a small field stores it: the packed field, then its deadline.

use std::borrow::Cow;

use bytes::Bytes;
use triomphe::{Arc, ThinArc};
use xxhash_rust::xxh3::Xxh3Default;

use super::{Element, Elements, Head, Score, hash, pack::later};
use crate::time::UnixMillis;

/// A packed field is large from this size on. Its further allocations then add at most 4 %. The
/// meter counts copies of the other fields, so a change needs a new feature level.
pub(super) const LARGE_FIELD_BYTES: usize = 16 * 1024;

/// The head of a large field's element.
pub(super) struct LargeField {
    pub(super) hash: u64,
    pub(super) score: Score,
    pub(super) deadline: Option<UnixMillis>,
    content: Arc<Content>,
}

/// The bytes of a field. Its elements with different deadlines share them.
#[derive(Clone)]
struct Content {
    packed: Vec<u8>,
    /// The hasher's state after `packed`, so that a new deadline hashes only 8 more bytes.
    hasher: Xxh3Default,
}

impl LargeField {
    pub(super) fn element(packed: &[u8], deadline: Option<UnixMillis>, score: Score) -> Element {
        let mut hasher = Xxh3Default::new();
        hasher.update(packed);
        Self::of(Arc::new(Content { packed: packed.to_vec(), hasher }), deadline, score)
    }

    fn of(content: Arc<Content>, deadline: Option<UnixMillis>, score: Score) -> Element {
        let mut hasher = content.hasher.clone();
        deadline.iter().for_each(|at| hasher.update(&at.0.to_le_bytes()));
        let hash = hash::field_hash(&content.packed, hasher.digest());
        let head = Head::Large(Box::new(Self { hash, score, deadline, content }));
        Element { order: hash, shared: ThinArc::from_header_and_slice(head, &[]) }
    }

    pub(super) fn packed(&self) -> &[u8] {
        &self.content.packed
    }

    pub(super) fn with_deadline(&self, deadline: Option<UnixMillis>) -> Element {
        Self::of(self.content.clone(), deadline, self.score)
    }

    pub(super) fn reallocated(&self) -> Element {
        Self::of(Arc::new(Content::clone(&self.content)), self.deadline, self.score)
    }
}

impl Element {
    pub(super) fn large(&self) -> Option<&LargeField> {
        match &self.shared.header.header {
            Head::Inline { .. } => None,
            Head::Large(field) => Some(field),
        }
    }

    /// The deadline of a large field, which `bytes` excludes. `None` for other elements.
    pub(super) fn deadline_apart(&self) -> Option<UnixMillis> {
        self.large()?.deadline
    }

    /// The length of the element's whole form.
    pub(super) fn whole_len(&self) -> usize {
        self.bytes().len() + self.deadline_apart().map_or(0, |at| size_of_val(&at.0))
    }
}

impl Elements {
    /// The deadline that `element` excludes, if it is the bytes of a large field of this hash.
    pub(super) fn deadline_apart(&self, element: &[u8]) -> Option<UnixMillis> {
        if element.len() < LARGE_FIELD_BYTES || !self.has_deadlines() {
            return None;
        }
        self.named(hash::name(element))?.deadline_apart()
    }

    /// The length of [`Self::whole`].
    pub(super) fn whole_len(&self, element: &[u8]) -> usize {
        element.len() + self.deadline_apart(element).map_or(0, |at| size_of_val(&at.0))
    }

    /// The whole form of an element of this collection, with its deadline shifted by `later_ms`.
    pub(super) fn whole<'a>(&self, element: &'a [u8], later_ms: i64) -> Cow<'a, [u8]> {
        match self.deadline_apart(element) {
            Some(at) => [element, &at.0.saturating_add(later_ms).to_le_bytes()].concat().into(),
            None if self.has_deadlines() && later_ms != 0 => later(element, later_ms),
            None => element.into(),
        }
    }

    /// Converts elements of this collection to their whole form. That copies large fields.
    pub(super) fn make_whole(&self, elements: &mut [(Bytes, Score)]) {
        for (element, _) in elements {
            if let Cow::Owned(whole) = self.whole(element, 0) {
                *element = whole.into();
            }
        }
    }

    /// The bytes of a field's value that a new deadline copies.
    pub(crate) fn inline_bytes(&self, name: &[u8]) -> usize {
        let small = self.named(name).filter(|field| field.large().is_none());
        small.and_then(Element::as_field).map_or(0, |(field, _)| field.value.len())
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::{
        CollectionQuery, Field, Fields, HashEdit, Ttl, ValueType, Wanted, codec::wire::Writer,
        keyspace::Moved, map::Item,
    };

    #[test]
    fn a_new_deadline_shares_a_large_field_and_changes_no_format() {
        for length in (LARGE_FIELD_BYTES - 16..LARGE_FIELD_BYTES + 4).chain([225_000]) {
            let value = Vec::from_iter((0..length).map(|at| (at % 251) as u8));
            let packed = Fields::pack([(&b"f"[..], &value[..])]);
            let (is_large, score) = (packed.len() >= LARGE_FIELD_BYTES, Score::default());
            let mut hash = Elements::of_hash(&packed);
            for deadline in [Some(UnixMillis(7)), Some(UnixMillis(9)), None] {
                let (before, ttl) = (hash.clone(), deadline.map_or(Ttl::Never, Ttl::At));
                let edit = HashEdit::Put(vec![("f".into(), None, ttl)]);
                edit.apply_to(&mut hash, Default::default()).unwrap();
                let address = |hash: &Elements| hash.field(b"f").unwrap().as_ptr();
                assert_eq!(address(&hash) == address(&before), is_large);
                hash.reallocate(0, &mut Moved::default());
                hash.check_invariants();
                assert_eq!(hash.field_deadline(b"f"), Some(deadline));

                let whole = Bytes::from(Field::to_element(b"f", &value, deadline));
                let digest = hash::field_hash(&whole, xxh3_64(&whole));
                assert_eq!(hash.sum(), Element::with_hash(digest, &whole, score).sum());
                assert!(hash.part(0, 0, 0) == [(whole.clone(), score)]);
                let mut section = Writer::default();
                hash.put_part(0..1, &mut section);
                let all = Elements::pack_all(ValueType::LargeHash, [(&whole[..], score)]);
                assert!(section.finish() == all[1..]);
                let restored = Elements::unpack(&hash.pack_part(0, 1, -5).0, UnixMillis(5));
                assert_eq!(restored.unwrap().summary(), hash.summary());

                let mut moved = before.clone();
                let mut apply = |edit| {
                    moved.apply_edit(&edit);
                    Ok::<_, ()>(())
                };
                hash.edits_since(&before, 0, &mut apply).unwrap();
                assert_eq!(moved.summary(), hash.summary());

                let wanted = Wanted::Scan { from: 0, count: 1 };
                let query = CollectionQuery { value_type: ValueType::Hash, wanted };
                let at = |level| query.answer_at(level, Some(&hash), 1 << 20).unwrap().elements;
                assert!(at(5)[0].0 == whole, "members of release 0.5 have this outcome");
                assert_eq!(at(6)[0].0.as_ptr(), hash.at(0).unwrap().as_ptr());
            }
        }
    }
}
