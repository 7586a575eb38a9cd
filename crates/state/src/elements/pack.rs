//! Serializes the elements of a collection: as one value for a write that replaces the collection,
//! and in parts for snapshots and backups. A *place* is the index of an element.
//!
//! The value begins with its type (one byte). Each element follows: its score if it has one (8
//! bytes, the sortable integer in little-endian), its length as a varint, and its bytes. Snapshots
//! have elements in the same form.

use std::{borrow::Cow, ops::Range};

use bytes::Bytes;

use super::{Elements, End, Score, packed};
use crate::{
    DecodeError, Field, ValueType,
    codec::wire::{Reader, Writer},
    time::UnixMillis,
};

impl Elements {
    /// The end of a part that begins at the place `from`. The part has about `bytes` bytes, and at
    /// least one element. Each element counts 10 extra bytes for its score and its length.
    pub(crate) fn end_of_part(&self, from: usize, bytes: usize) -> usize {
        let mut left = bytes;
        let fits = |element: &&[u8]| {
            let had_room = left > 0;
            left = left.saturating_sub(self.whole_len(element) + 10);
            had_room
        };
        from + self.range(from..self.len()).take_while(fits).count().max(1)
    }

    /// Writes the elements at some places, in the order that users see.
    pub(crate) fn put_part(&self, places: Range<usize>, out: &mut Writer) {
        for (element, score) in self.scored(places) {
            put_one(out, self.value_type, element, self.deadline_apart(element), score);
        }
    }

    /// Reads one element that [`Self::put_part`] wrote, and adds it.
    pub(crate) fn take_one(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        let score = get_score(reader, self.value_type)?;
        self.insert(reader.skip_bytes()?, score);
        Ok(())
    }

    pub(super) fn insert(&mut self, element: &[u8], score: Score) {
        match self.value_type {
            ValueType::SortedSet => self.set_score(element, score),
            ValueType::LargeHash => self.put_field(element, Some(score)),
            ValueType::List | ValueType::Stream => self.push(element, End::Last),
            _ => self.add(element),
        }
    }

    /// Packs at least one element from the place `from` on, up to about `bytes` bytes. Returns
    /// them, and the place of the next element. Shifts the deadlines of fields by `later_ms`.
    pub fn pack_part(&self, from: usize, bytes: usize, later_ms: i64) -> (Bytes, usize) {
        let end = self.end_of_part(from, bytes);
        let mut out = Writer::with_capacity(bytes.min(1024));
        out.u8(self.value_type as u8);
        if self.has_deadlines() {
            for (element, score) in self.scored(from..end) {
                let apart = self.deadline_apart(element);
                let apart = apart.map(|at| UnixMillis(at.0.saturating_add(later_ms)));
                put_one(&mut out, self.value_type, &later(element, later_ms), apart, score);
            }
        } else {
            self.put_part(from..end, &mut out);
        }
        (out.finish(), end)
    }

    /// Packs elements of a type. In a set, the scores have no effect.
    pub fn pack_all<'a>(
        value_type: ValueType,
        elements: impl IntoIterator<Item = (&'a [u8], Score)>,
    ) -> Bytes {
        Self::pack_with_capacity(value_type, elements, 0)
    }

    /// As [`Self::pack_all`], into a buffer that has `capacity` bytes from the start.
    pub fn pack_with_capacity<'a>(
        value_type: ValueType,
        elements: impl IntoIterator<Item = (&'a [u8], Score)>,
        capacity: usize,
    ) -> Bytes {
        let mut out = Writer::with_capacity(capacity);
        out.u8(value_type as u8);
        for (element, score) in elements {
            put_one(&mut out, value_type, element, None, score);
        }
        out.finish()
    }

    /// The most bytes that an element takes in a packed value, with the value's type.
    pub fn packed_bytes(value_type: ValueType, element: &[u8]) -> usize {
        let length_bytes = 1 + element.len().max(1).ilog2() as usize / 7;
        1 + 8 * usize::from(value_type.has_scores()) + length_bytes + element.len()
    }

    /// Checks a packed value, and returns its type and its elements, of which there is at least
    /// one. Allocates nothing: a vector of tiny elements would take many times their bytes.
    ///
    /// # Errors
    /// If the value is not their packed form.
    pub fn list(
        value: Bytes,
    ) -> Result<(ValueType, impl ExactSizeIterator<Item = (Bytes, Score)>), DecodeError> {
        let mut reader = Reader::new("collection", value.clone());
        let value_type = reader.u8()?;
        let Some(value_type) = ValueType::of_elements(value_type) else {
            return Err(reader.unknown("type", value_type.into()));
        };
        let mut count = 0_usize;
        while reader.left() > 0 {
            get_score(&mut reader, value_type)?;
            let element = reader.skip_bytes()?;
            if value_type == ValueType::LargeHash && Field::of_element(element).is_none() {
                return Err(reader.inconsistent("a field is damaged"));
            }
            count += 1;
        }
        if count == 0 {
            return Err(reader.inconsistent("it has no elements"));
        }
        let mut reader = Reader::new("collection", value.slice(1..));
        let next = move |_| get_one(&mut reader, value_type).expect("each element was just read");
        Ok((value_type, (0..count).map(next)))
    }

    /// Builds the collection from the value of a write. Of equal members, the last one counts. In
    /// such a value, the deadlines of fields are TTLs, which count from `now`.
    ///
    /// # Errors
    /// As [`Self::list`].
    pub fn unpack(value: &Bytes, now: UnixMillis) -> Result<Self, DecodeError> {
        let (value_type, list) = Self::list(value.clone())?;
        if matches!(value_type, ValueType::Set | ValueType::SortedSet) {
            let mut rest = &value[1..];
            let members = std::iter::from_fn(|| packed::take(&mut rest, value_type.has_scores()));
            return Ok(Self::of_members(value_type, list.len(), members));
        }
        let mut elements = Self::new(value_type);
        for (element, score) in list {
            match value_type {
                ValueType::LargeHash => elements.insert(&later(&element, now.0), score),
                _ => elements.insert(&element, score),
            }
        }
        Ok(elements)
    }
}

/// The element of a hash with its deadline, if any, shifted by `ms`.
pub(super) fn later(element: &[u8], ms: i64) -> Cow<'_, [u8]> {
    match Field::of_element(element) {
        Some((field, Some(deadline))) => {
            let deadline = UnixMillis(deadline.0.saturating_add(ms));
            Field::to_element(field.name, field.value, Some(deadline)).into()
        }
        _ => element.into(),
    }
}

fn put_one(
    out: &mut Writer,
    value_type: ValueType,
    element: &[u8],
    deadline_apart: Option<UnixMillis>,
    score: Score,
) {
    if value_type.has_scores() {
        out.u64_le(score.sortable() as u64);
    }
    match deadline_apart {
        Some(at) => out.joined(element, &at.0.to_le_bytes()),
        None => out.bytes(element),
    }
}

fn get_one(reader: &mut Reader, value_type: ValueType) -> Result<(Bytes, Score), DecodeError> {
    let score = get_score(reader, value_type)?;
    Ok((reader.bytes()?, score))
}

fn get_score(reader: &mut Reader, value_type: ValueType) -> Result<Score, DecodeError> {
    if !value_type.has_scores() {
        return Ok(Score::default());
    }
    let score = Score::from_sortable(reader.u64_le()? as i64);
    score.ok_or_else(|| reader.inconsistent("a score is no number"))
}
