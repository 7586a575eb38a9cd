//! Hashes that are too large for one value.
//!
//! Each field is an element with the bytes that it has in a packed hash, so packing the hash again
//! only concatenates the elements. A field's deadline follows these bytes, except in a
//! [`LargeField`]. Each new field gets the next score, so `by_score` keeps the order of insertion.

use crate::optimistic_txn::repeatable::TtlClocks;
use std::cmp::Ordering;

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Element, Elements, Score, element_bytes,
    expiring::Expiring,
    large_field::{LARGE_FIELD_BYTES, LargeField},
};
use crate::{
    Field, Fields, HashEdit, MAX_VALUE_BYTES, Ttl, ValueType, apply::parse_number,
    error::Rejection, time::UnixMillis,
};

/// The upper half of a field's hash is that of its name, the lower half that of all its bytes. So
/// the digest of the elements shows a changed value, too.
const NAME_BITS: u64 = 0xffff_ffff_0000_0000;

pub(super) fn field_hash(packed: &[u8], of_all_bytes: u64) -> u64 {
    xxh3_64(name(packed)) & NAME_BITS | of_all_bytes & !NAME_BITS
}

impl Element {
    fn field(bytes: &[u8], score: Score) -> Self {
        if bytes.len() >= LARGE_FIELD_BYTES
            && let Some((field, deadline)) = Field::of_element(bytes)
            && field.packed().len() >= LARGE_FIELD_BYTES
        {
            return LargeField::element(field.packed(), deadline, score);
        }
        Self::with_hash(field_hash(bytes, xxh3_64(bytes)), bytes, score)
    }

    /// The field of a hash, and its deadline.
    pub(super) fn as_field(&self) -> Option<(Field<'_>, Option<UnixMillis>)> {
        let (field, deadline) = Field::of_element(self.bytes())?;
        Some((field, deadline.or(self.deadline_apart())))
    }

    /// The hash by which a scan finds the member.
    pub(super) fn scanned_hash(&self, value_type: ValueType) -> u64 {
        if value_type == ValueType::LargeHash { self.hash() & NAME_BITS } else { self.hash() }
    }
}

pub(super) fn name(packed: &[u8]) -> &[u8] {
    Fields::new(packed).next().map_or(b"", |field| field.name)
}

/// The order of the fields in `items`.
pub(super) fn by_name(one: &Element, next: &Element) -> Ordering {
    let place = |one: &Element| one.hash() & NAME_BITS;
    place(one).cmp(&place(next)).then_with(|| name(one.bytes()).cmp(name(next.bytes())))
}

impl Elements {
    /// The place in `items` of the field with this name, or where it belongs.
    pub(super) fn field_place(&self, hash: u64, wanted: &[u8]) -> Result<usize, usize> {
        let hash = hash & NAME_BITS;
        let order = |one: &Element| (one.order & NAME_BITS).cmp(&hash);
        self.items.search(|one| order(one).then_with(|| name(one.bytes()).cmp(wanted)))
    }

    /// The fields of a packed hash.
    pub(crate) fn of_hash(packed: &[u8]) -> Self {
        let mut elements = Self::new(ValueType::LargeHash);
        Fields::new(packed).for_each(|field| elements.put_field(field.packed(), None));
        elements
    }

    /// All fields of a hash as one value, without their deadlines; `None` above 1 MiB.
    pub fn pack_hash(&self) -> Option<Bytes> {
        let bytes = self.items.sum().bytes as usize;
        if bytes > MAX_VALUE_BYTES {
            return None;
        }
        let mut packed = BytesMut::with_capacity(bytes);
        for (field, _) in self.by_score.iter().filter_map(|one| Field::of_element(one.bytes())) {
            packed.extend_from_slice(field.packed());
        }
        Some(packed.freeze())
    }

    pub(super) fn named(&self, name: &[u8]) -> Option<&Element> {
        self.items.get(self.member(name).ok()?)
    }

    /// The value of a field.
    pub fn field(&self, name: &[u8]) -> Option<&[u8]> {
        Fields::new(self.named(name)?.bytes()).next().map(|field| field.value)
    }

    /// The deadline of a field, if it has one; `None` if there is no such field.
    pub fn field_deadline(&self, name: &[u8]) -> Option<Option<UnixMillis>> {
        self.named(name)?.as_field().map(|(_, deadline)| deadline)
    }

    /// Stores a field, given as its packed bytes and its deadline, if any. Without a `score`, an
    /// existing field keeps its position, and a new field comes last.
    pub(super) fn put_field(&mut self, field: &[u8], score: Option<Score>) {
        let place = self.member(name(field));
        let before = place.ok().and_then(|at| self.items.get(at));
        let next = || {
            let last = self.by_score.len().checked_sub(1).and_then(|last| self.by_score.get(last));
            last.map_or(Score::default(), |last| last.score().next())
        };
        let score = score.or(before.map(Element::score)).unwrap_or_else(next);
        self.put_element(place, Element::field(field, score));
    }

    fn put_element(&mut self, place: Result<usize, usize>, field: Element) {
        if self.has_deadlines()
            && let Some(before) = place.ok().and_then(|at| self.items.get(at))
        {
            self.expiring.remove(before);
        }
        self.expiring.add(&field);
        self.put_scored(place, field);
    }

    /// Sets the TTL of a field, and its value if one is given. A deadline that has passed removes
    /// the field. Returns whether a value was given for a missing field.
    fn put(&mut self, name: &[u8], value: Option<&[u8]>, ttl: Ttl, clocks: TtlClocks) -> bool {
        let present = self.named(name).cloned();
        let before = present.as_ref().and_then(Element::as_field);
        // A large field that only gets a new deadline shares its bytes with the old element.
        let kept = present.as_ref().and_then(Element::large).filter(|_| value.is_none());
        let Some(value) = value.or(before.map(|(field, _)| field.value)) else { return false };
        let deadline = match ttl {
            Ttl::Never => None,
            Ttl::After(ms) => Some(UnixMillis(clocks.now.0.saturating_add_unsigned(ms))),
            Ttl::At(at) => Some(at),
            Ttl::Keep => before.and_then(|(_, deadline)| deadline),
        };
        if deadline.is_some_and(|deadline| deadline <= clocks.passed_until) {
            self.remove_member(name);
        } else if let Some(large) = kept {
            if large.deadline != deadline {
                self.put_element(self.member(name), large.with_deadline(deadline));
            }
        } else if before.map(|(field, at)| (field.value, at)) != Some((value, deadline)) {
            self.put_field(&Field::to_element(name, value, deadline), None);
        }
        before.is_none()
    }
}

impl HashEdit {
    /// By how many counted bytes a large hash grows at most.
    pub(crate) fn growth(&self, before: &Elements) -> u64 {
        let longest = i64::MIN.to_string();
        let set = |name: &[u8], value: &[u8]| {
            let field = Fields::packed_len(name, value) as u64;
            match before.named(name) {
                Some(present) => field.saturating_sub(present.whole_len() as u64),
                None => field + element_bytes(ValueType::LargeHash),
            }
        };
        match self {
            Self::Set { fields, .. } => fields.iter().map(|(name, value)| set(name, value)).sum(),
            Self::Increment { field, .. } => set(field, longest.as_bytes()),
            Self::Put(fields) => {
                let of_first = Expiring::growth(true) - Expiring::growth(false);
                let first = if before.has_deadlines() { 0 } else { of_first };
                let put = |(name, value, _): &(Bytes, Option<Bytes>, Ttl)| {
                    let value = value.as_ref().map_or(0, |value| set(name, value));
                    value + Expiring::growth(false)
                };
                first + fields.iter().map(put).sum::<u64>()
            }
            Self::Delete(_) => 0,
        }
    }

    /// Changes a large hash, as [`Self::apply`] changes a packed one. The caller has checked
    /// `if_absent`. If it fails, the hash is as before. A field that is set loses its deadline, and
    /// one that is incremented keeps it.
    ///
    /// # Errors
    /// `NotANumber` or `OutOfRange`.
    pub(crate) fn apply_to(
        &self,
        hash: &mut Elements,
        clocks: TtlClocks,
    ) -> Result<i64, Rejection> {
        let count = hash.len() as i64;
        let set = |hash: &mut Elements, name: &[u8], value: &[u8]| {
            hash.put_field(&Fields::pack([(name, value)]), None);
        };
        match self {
            Self::Set { fields, .. } => {
                fields.iter().for_each(|(name, value)| set(hash, name, value));
                Ok(hash.len() as i64 - count)
            }
            Self::Delete(names) => {
                names.iter().for_each(|name| hash.remove_member(name));
                Ok(count - hash.len() as i64)
            }
            Self::Increment { field, delta } => {
                let before = hash.field(field).map_or(Some(0), parse_number);
                let before = before.ok_or(Rejection::NotANumber)?;
                let sum = before.checked_add(*delta).ok_or(Rejection::OutOfRange)?;
                let deadline = hash.field_deadline(field).flatten();
                let sum_text = sum.to_string();
                hash.put_field(&Field::to_element(field, sum_text.as_bytes(), deadline), None);
                Ok(sum)
            }
            Self::Put(fields) => {
                let mut new = 0;
                for (name, value, ttl) in fields {
                    new += i64::from(hash.put(name, value.as_deref(), *ttl, clocks));
                }
                Ok(new)
            }
        }
    }
}
