//! Hides overdue keys and hash fields from an answer.
//!
//! The replicated clock stands still without a leader. A node then hides from its `local` reads
//! what must have expired since. Only answers change, never the state.

use bytes::Bytes;

use crate::{
    Answer, Elements, Found, Summary, Versioned, View, keyspace::is_live, map::Record,
    time::UnixMillis,
};

impl Answer {
    /// Whether a later clock could hide anything.
    pub fn may_be_overdue(&self) -> bool {
        matches!(self.found, Found::View(_) | Found::Claim { .. })
            || self.may_expire_by(UnixMillis(i64::MAX))
    }

    /// How many fields [`Self::hide_overdue`] visits at most.
    pub fn overdue_fields(&self, clock: UnixMillis) -> usize {
        let Found::Values { elements, .. } = &self.found else { return 0 };
        elements.values().map(|fields| fields.expired(clock)).sum()
    }

    /// Hides the keys and fields that expire by `clock`, if that is later than the answer's clock.
    pub fn hide_overdue(&mut self, clock: UnixMillis) {
        if clock <= self.clock {
            return;
        }
        self.clock = clock;
        let is_overdue = |value: &mut Versioned| value.deadline.is_some_and(|at| at <= clock);
        match &mut self.found {
            Found::Values { values, elements, .. } => {
                values.iter_mut().for_each(|value| drop(value.take_if(is_overdue)));
                elements.retain(|index, fields| hide_fields(&mut values[*index], fields, clock));
            }
            Found::Claim { value, .. } => drop(value.take_if(is_overdue)),
            Found::View(view) => {
                (view.clock, view.ttl_clock, view.hides_fields) = (clock, clock, true);
            }
            _ => {}
        }
    }
}

/// Removes the overdue fields of a key that was found. Returns whether the key still exists.
fn hide_fields(value: &mut Option<Versioned>, fields: &mut Elements, clock: UnixMillis) -> bool {
    match (fields.expired(clock), &mut *value) {
        (0, _) | (_, None) => {}
        (overdue, _) if overdue == fields.len() => *value = None,
        (overdue, Some(hash)) => {
            fields.remove_soonest(overdue);
            hash.value =
                Bytes::copy_from_slice(fields.summary().encode(&mut Summary::buffer())).into();
        }
    }
    value.is_some()
}

impl View {
    /// Whether the key of a record exists in this view.
    pub(crate) fn shows(&self, record: &Record) -> bool {
        is_live(record, self.clock)
            && self.overdue_fields(record).is_none_or(|(overdue, fields)| overdue < fields.len())
    }

    /// The elements of a record without its hidden fields; `None` if it has no such field.
    pub(crate) fn remaining_fields(&self, record: &Record) -> Option<Elements> {
        let (overdue, fields) = self.overdue_fields(record)?;
        let mut fields = fields.clone();
        fields.remove_soonest(overdue);
        Some(fields)
    }

    /// The hashes that are hidden only because all their fields are.
    pub(crate) fn emptied_hashes(&self) -> impl Iterator<Item = &Record> {
        let hashes = self.hides_fields.then(|| self.keyspace.with_expired_fields(self.clock));
        hashes.into_iter().flatten().filter(|hash| is_live(hash, self.clock) && !self.shows(hash))
    }

    /// How many fields of a hash are hidden, with all its fields; `None` if none is.
    fn overdue_fields(&self, record: &Record) -> Option<(usize, &Elements)> {
        let fields = self.hides_fields.then(|| self.keyspace.tree(record))??;
        Some((fields.expired(self.clock), fields)).filter(|(overdue, _)| *overdue > 0)
    }
}
