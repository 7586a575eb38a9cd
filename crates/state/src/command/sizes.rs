//! The sizes of the stored values in an outcome, for the limits of replies and of memory.

use crate::{
    CollectionResult, Fields, Outcome, ValueType, Versioned, command::value_limit::one_large,
    error::Rejection,
};

/// What a field of a hash takes in an answer besides its bytes.
const FIELD_BYTES: usize = 64;

impl Outcome {
    /// Whether the command has not run, and the leader proposes it again.
    pub fn is_postponed(&self) -> bool {
        matches!(self, Self::Rejected(Rejection::EntryFull))
    }

    /// Bytes of the values in the outcome.
    pub fn value_bytes(&self) -> usize {
        self.sum(|found| found.value.len(), CollectionResult::value_bytes)
    }

    /// The most memory that these values take in an answer.
    pub fn memory_bytes(&self) -> usize {
        self.sum(Versioned::memory_bytes, CollectionResult::value_bytes)
    }

    /// The memory that the outcome itself takes, with its lists of elements.
    pub fn heap_bytes(&self) -> usize {
        self.sum(|found| found.value.len(), CollectionResult::memory_bytes)
    }

    /// How many elements it returns.
    pub fn elements(&self) -> usize {
        self.sum(|_| 0, |picked| picked.elements.len())
    }

    /// The bytes of its largest value or element, if that is a large one.
    pub(crate) fn large_bytes(&self) -> usize {
        match self {
            Self::Collection(picked) => one_large(picked.elements.iter().map(|(one, _)| one.len())),
            other => one_large([other.value_bytes()].into_iter()),
        }
    }

    /// Adds up `bytes` of each value and `of_elements` of each result with elements, also within
    /// batches and transactions.
    fn sum(
        &self,
        bytes: fn(&Versioned) -> usize,
        of_elements: fn(&CollectionResult) -> usize,
    ) -> usize {
        match self {
            Self::Set { previous: found, .. }
            | Self::Deleted { previous: found, .. }
            | Self::Touched { value: found, .. }
            | Self::Got(found) => found.as_ref().map_or(0, bytes),
            Self::Collection(picked) => of_elements(picked),
            Self::Batch(outcomes) | Self::Txn { results: outcomes, .. } => {
                outcomes.iter().map(|outcome| outcome.sum(bytes, of_elements)).sum()
            }
            Self::Incremented { .. }
            | Self::HashEdited { .. }
            | Self::Claimed { .. }
            | Self::SliceDeleted { .. }
            | Self::SessionOpened { .. }
            | Self::KeyspaceCreated { .. }
            | Self::Done
            | Self::Opened
            | Self::BootRecorded { .. }
            | Self::Rejected(_) => 0,
        }
    }
}

impl Versioned {
    /// The most memory that the value takes in an answer. A protocol has an object for each field
    /// of a hash.
    pub fn memory_bytes(&self) -> usize {
        let fields = match self.value_type {
            ValueType::Hash => Fields::new(&self.value.contiguous()).count(),
            _ => 0,
        };
        self.value.len() + fields * FIELD_BYTES
    }
}
