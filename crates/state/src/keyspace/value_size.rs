//! The size of a value before it is written, for the tools that must know whether it fits.

use super::usage::{Usage, allocated};
use crate::{Fields, Summary, ValueType, map::Record};

/// What decides how many bytes a value counts. The members of a collection must differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValueSize {
    /// The length of the record's value.
    stored: usize,
    elements: Option<Summary>,
}

impl ValueSize {
    /// A string of this length.
    pub fn of_string(length: usize) -> Self {
        Self { stored: length, elements: None }
    }

    /// A hash whose fields are packed into one value.
    pub fn of_hash<'a>(fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        Self::of_string(fields.map(|(name, value)| Fields::packed_len(name, value)).sum())
    }

    /// A collection without elements so far.
    pub fn of_collection(value_type: ValueType) -> Self {
        Self { stored: Summary::BYTES, elements: Some(Summary::empty(value_type)) }
    }

    /// Adds an element of this length to a collection.
    pub fn add_element(&mut self, length: usize) {
        self.elements = self.elements.map(|all| all.plus(1, length as u64));
    }

    /// Adds a field to a hash that is a collection.
    pub fn add_field(&mut self, name: &[u8], value: &[u8], expires: bool) {
        self.add_element(Fields::packed_len(name, value));
        if expires {
            self.elements = self.elements.map(Summary::plus_deadline);
        }
    }

    /// The length of a string or of a packed hash; `None` for a collection.
    pub fn length(&self) -> Option<usize> {
        self.elements.is_none().then_some(self.stored)
    }

    /// The bytes that a key with this value counts towards the cap of its keyspace.
    pub fn counted(&self, key: &[u8]) -> u64 {
        let usage = Usage::counted(key.len() + self.stored, self.elements);
        usage.as_trees - usage.saved
    }

    /// About the memory that the key really takes, with the allocator's rounding.
    pub fn allocated(&self, key: &[u8], expires: bool) -> u64 {
        let packed = self.elements.filter(Summary::is_small);
        let packed = packed.map_or(0, |all| Summary::BYTES as u64 + all.counted - all.saved());
        let requested = Record::requested_for(key.len() + self.stored + packed as usize, expires);
        allocated(key, requested, expires, self.elements.filter(|all| !all.is_small()))
    }
}
