//! Operations on parts of a string: Overwrite and Patch. Each copies the pages that it changes.

use std::ops::Range;

use bytes::Bytes;

use super::{KeyFacts, OnKeys, Returned};
use crate::{
    Cause, CollectionResult, LARGEST_VALUE_BYTES, Longest, Operation, Outcome, Right, ValueLimit,
    ValueType,
    apply::{Change, Forecast, KeyForecast, MeterKey, Shared, check_type},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::operation::row,
    error::{Rejection, Result},
    map::{Pages, Record, changed_bytes},
};

/// From this feature level on, the meter counts only the changed pages of a string.
pub(crate) const PAGES_LEVEL: u32 = 8;

/// Smallest encoded part: its offset and its length.
const LEAST_PART_BYTES: u64 = 2;

/// New bytes of a string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StringPart {
    /// The first byte that is overwritten.
    pub at: u64,
    /// The new bytes.
    pub bytes: Bytes,
}

/// What differs between the two operations.
trait Overwrites<'a> {
    fn key(&self) -> &'a Bytes;

    /// The offset and the bytes of each part.
    fn parts(&self) -> impl Iterator<Item = (u64, &'a Bytes)>;

    fn encode(&self, out: &mut Writer);

    fn decode(reader: &mut Reader) -> Result<Operation, DecodeError>;
}

impl<'a> Overwrites<'a> for row::Overwrite<'a> {
    fn key(&self) -> &'a Bytes {
        self.key
    }

    fn parts(&self) -> impl Iterator<Item = (u64, &'a Bytes)> {
        std::iter::once((*self.at, self.part))
    }

    /// Offset, key, bytes.
    fn encode(&self, out: &mut Writer) {
        out.varint(*self.at);
        out.bytes(self.key);
        out.bytes(self.part);
    }

    fn decode(reader: &mut Reader) -> Result<Operation, DecodeError> {
        Ok(Operation::Overwrite {
            at: reader.varint()?,
            key: reader.bytes()?,
            part: reader.bytes()?,
        })
    }
}

impl<'a> Overwrites<'a> for row::Patch<'a> {
    fn key(&self) -> &'a Bytes {
        self.key
    }

    fn parts(&self) -> impl Iterator<Item = (u64, &'a Bytes)> {
        self.parts.iter().map(|part| (part.at, &part.bytes))
    }

    /// Key, count, each offset and bytes.
    fn encode(&self, out: &mut Writer) {
        out.bytes(self.key);
        out.varint(self.parts.len() as u64);
        for StringPart { at, bytes } in self.parts {
            out.varint(*at);
            out.bytes(bytes);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Operation, DecodeError> {
        let (key, count) = (reader.bytes()?, reader.count(LEAST_PART_BYTES)?);
        let parts =
            (0..count).map(|_| Ok(StringPart { at: reader.varint()?, bytes: reader.bytes()? }));
        Ok(Operation::Patch { key, parts: parts.collect::<Result<_, DecodeError>>()? })
    }
}

impl<'a, T: Overwrites<'a>> OnKeys<'a> for T {
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts {
            key: Some((self.key(), Right::Write)),
            other: None,
            returned: Returned::Nothing,
            fills: None,
        }
    }

    fn value_bytes(&self) -> usize {
        self.parts().map(|(_, bytes)| bytes.len()).sum()
    }

    fn longest(&self) -> Longest {
        let ends = self.parts().map(|(at, bytes)| at.saturating_add(bytes.len() as u64));
        Longest::value(usize::try_from(ends.max().unwrap_or(0)).unwrap_or(usize::MAX))
    }

    fn check(&self) -> Result<()> {
        ValueLimit::MOST.check(self.longest())
    }

    fn put(&self, out: &mut Writer) {
        self.encode(out);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        Self::decode(reader)
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| matches!(outcome, Outcome::Collection(_))
    }

    fn forecast(&self, forecast: &mut Forecast<'a>, found: Option<&Record>, size: u64) {
        let (key, end) = (self.key(), self.longest().value);
        forecast.grow(key.len() + end);
        forecast.create(end);
        forecast.answer_numbers(0);
        forecast.copy(1, size);
        forecast.may_refuse |= !forecast.suits(key, found, ValueType::String);
        forecast.keep(key, KeyForecast::New(ValueType::String));
    }

    fn apply(&self, change: &mut Change<'_>) -> Result<Outcome, Rejection> {
        let key = self.key();
        let current = change.current(key);
        check_type(ValueType::String, current.as_ref())?;
        let old = current.as_ref().map_or(0, Record::value_len);
        let length = old.max(self.longest().value);
        let copied = match &current {
            Some(current) if current.counts_pages(change.feature_level) => {
                changed_bytes(old, self.parts().map(range))
            }
            _ => length,
        };
        change.meter.count_copy(MeterKey::value(key), copied as u64, length as u64)?;
        // A transaction makes room after its last operation.
        if change.shared == Shared::No {
            change.make_room(key.len() + length, current.as_ref())?;
        }
        change.claims.end_fill(change.id, key);
        let revision = change.take_revision();
        let mut value = current.as_ref().map_or_else(|| Pages::new(b""), Record::to_pages);
        for (at, bytes) in self.parts() {
            value.overwrite(at as usize, bytes);
            change.hash.overwritten(key, at as usize, bytes, revision);
        }
        let deadline = current.as_ref().and_then(Record::deadline);
        let (before, after) = change.keyspace.put_pages(key, value, revision, deadline);
        change.note(Cause::Set, before, Some(after));
        Ok(Outcome::Collection(CollectionResult::number(length)))
    }
}

/// The range of the string that a part overwrites. No valid part ends after the largest value.
fn range((at, bytes): (u64, &Bytes)) -> Range<usize> {
    let [start, end] = [at, at.saturating_add(bytes.len() as u64)];
    let cut = |at: u64| at.min(LARGEST_VALUE_BYTES as u64) as usize;
    cut(start)..cut(end)
}

impl Operation {
    /// The bytes of the pages that this operation changes in a string of `len` bytes.
    pub(crate) fn changed_bytes(&self, len: usize) -> usize {
        match self {
            Self::Overwrite { at, part, .. } => {
                changed_bytes(len, [range((*at, part))].into_iter())
            }
            Self::Patch { parts, .. } => {
                changed_bytes(len, parts.iter().map(|part| range((part.at, &part.bytes))))
            }
            _ => 0,
        }
    }
}

impl Record {
    /// Whether the meter counts only the changed pages of this value, and not all of it.
    pub(crate) fn counts_pages(&self, feature_level: u32) -> bool {
        feature_level >= PAGES_LEVEL && self.inline_bytes() == 0
    }
}
