//! The index of the fields of a hash that have a TTL, by deadline.
//!
//! An expired field stays visible until apply removes it (`eviction`). So reads need not compare
//! deadlines.

use super::{Element, Elements, hash::by_name};
use crate::{map::Sequence, time::UnixMillis};

/// Counted bytes of a field's entry in the index. This is replicated state: a change needs a new
/// feature level.
const PLACE_BYTES: u64 = 24;
/// Counted bytes of the index itself, once for each hash. This is replicated state, too.
const HASH_BYTES: u64 = 192;
/// What a deadline adds to a field and to the summary of its hash.
const DEADLINE_BYTES: u64 = 8;

/// The fields by deadline. Most collections have none.
#[derive(Clone, Default)]
pub(super) struct Expiring(Option<Box<Sequence<Element>>>);

impl Element {
    /// When the field of a hash expires.
    fn deadline(&self) -> Option<UnixMillis> {
        self.as_field()?.1
    }

    /// The same field for the sequence by deadline.
    fn by_deadline(&self) -> Option<Self> {
        Some(Self { order: order(self.deadline()?), shared: self.shared.clone() })
    }
}

/// A number with the same order as the deadline.
fn order(deadline: UnixMillis) -> u64 {
    deadline.0 as u64 ^ 1 << 63
}

impl Expiring {
    /// The most counted bytes that a deadline adds. `is_first`: no other field of the hash has one.
    pub(super) const fn growth(is_first: bool) -> u64 {
        PLACE_BYTES + DEADLINE_BYTES + if is_first { HASH_BYTES + DEADLINE_BYTES } else { 0 }
    }

    fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |all| all.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn counted(&self) -> u64 {
        Self::counted_for(self.len() as u64)
    }

    /// The counted bytes of an index of so many fields.
    pub(super) fn counted_for(fields: u64) -> u64 {
        if fields == 0 { 0 } else { HASH_BYTES + PLACE_BYTES * fields }
    }

    pub(super) fn soonest(&self) -> Option<UnixMillis> {
        self.0.as_ref()?.get(0)?.deadline()
    }

    /// How many fields have expired.
    fn due(&self, clock: UnixMillis) -> usize {
        self.0.as_ref().map_or(0, |all| all.partition_point(|one| one.order <= order(clock)))
    }

    pub(super) fn add(&mut self, field: &Element) {
        let Some(field) = field.by_deadline() else { return };
        let all = self.0.get_or_insert_default();
        if let Err(at) = all.search(|one| one.compare(&field)) {
            all.insert(at, field);
        }
    }

    pub(super) fn remove(&mut self, field: &Element) {
        if let Some(all) = &mut self.0
            && let Some(field) = field.by_deadline()
            && let Ok(at) = all.search(|one| one.compare(&field))
        {
            all.remove(at);
            self.free_if_empty();
        }
    }

    /// Removes the first fields.
    fn take_first(&mut self, count: usize) -> Vec<Element> {
        let Some(all) = &mut self.0 else { return Vec::new() };
        let first = all.range(0..count).cloned().collect();
        all.remove_range(0..count);
        self.free_if_empty();
        first
    }

    /// Frees the index if it is empty.
    fn free_if_empty(&mut self) {
        self.0.take_if(|all| all.len() == 0);
    }

    pub(super) fn take_copied(&mut self) -> usize {
        self.0.as_mut().map_or(0, |all| all.take_copied())
    }

    pub(super) fn into_sequence(self) -> Sequence<Element> {
        self.0.map_or_else(Sequence::default, |all| *all)
    }

    /// Panics unless these are the fields with a deadline, in order.
    pub(super) fn check_invariants(&self, fields: Option<&Sequence<Element>>) {
        assert!(self.0.as_ref().is_none_or(|all| all.len() > 0), "an empty sequence is kept");
        let all = || self.0.iter().flat_map(|all| all.iter());
        self.0.iter().for_each(|all| all.check_invariants());
        assert!(
            all().is_sorted_by(|one, next| one.compare(next).is_lt()),
            "deadlines out of order"
        );
        assert!(all().all(|one| one.deadline().map(order) == Some(one.order)), "a wrong deadline");
        let count =
            fields.iter().flat_map(|all| all.iter()).filter(|one| one.deadline().is_some()).count();
        assert_eq!(count, self.len(), "a field has no place by its deadline");
    }
}

impl Elements {
    /// Whether a field has a time to live. Such a hash has no form as one value.
    pub fn has_deadlines(&self) -> bool {
        !self.expiring.is_empty()
    }

    /// How many fields have expired.
    pub(crate) fn expired(&self, clock: UnixMillis) -> usize {
        self.expiring.due(clock)
    }

    /// Removes the first fields to expire.
    pub(crate) fn remove_soonest(&mut self, count: usize) {
        let mut gone = self.expiring.take_first(count);
        gone.sort_unstable_by(by_name);
        self.items.remove_all(&gone, by_name);
        let mut gone: Vec<_> = gone.iter().map(Element::by_score).collect();
        gone.sort_unstable_by(Element::compare);
        self.by_score.remove_all(&gone, Element::compare);
    }
}
