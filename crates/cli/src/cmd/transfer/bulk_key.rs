//! A key that `Bulk` writes, and its two sizes: the *counted* bytes, which count against the
//! keyspace's max memory, and the memory that it takes in this process.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    client::{AnyValue, Element, ElementsType, Hash, Operation, SetOptions},
    state::{Longest, MAX_HASH_FIELDS, MAX_VALUE_BYTES, ValueSize, ValueType},
};

/// What an element takes in the memory of this process, besides its bytes.
pub(crate) const ELEMENT_OVERHEAD_BYTES: usize = 80;
/// The most elements in a request.
const MAX_ELEMENTS: usize = 32 * 1024;
/// The most [memory](memory_bytes) of the elements in a request.
const MAX_ELEMENTS_BYTES: usize = 3 * 1024 * 1024;

/// A key to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BulkKey {
    /// The key.
    pub(crate) key: Bytes,
    /// Its value.
    pub(crate) value: AnyValue,
    /// When it expires.
    pub(crate) expiry: Expiry,
}

/// When a key expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// The key has no TTL.
    Never,
    /// At this moment. If that has passed, the key is written only to replace another value.
    At(Instant),
    /// This long after the write.
    After(Duration),
}

impl Expiry {
    /// The TTL of a key that is written now.
    pub(crate) fn ttl(self, now: Instant) -> Option<Duration> {
        match self {
            Self::Never => None,
            Self::At(at) => Some(at.saturating_duration_since(now)),
            Self::After(ttl) => Some(ttl),
        }
    }
}

/// The size from which a value's counted bytes follow, once the value is [`fitting`] and written.
pub(crate) fn size(value: &AnyValue) -> ValueSize {
    match value {
        AnyValue::String(value) => ValueSize::of_string(value.len()),
        AnyValue::Hash(hash) => packed_size(hash).unwrap_or_else(|| {
            let mut size = empty_size(ElementsType::Hash);
            hash.iter().for_each(|(name, value)| size.add_field(name, value, false));
            size
        }),
        AnyValue::Elements(kind, elements) => grown(empty_size(*kind), *kind, elements),
    }
}

/// The size of a collection without elements.
pub(super) fn empty_size(kind: ElementsType) -> ValueSize {
    ValueSize::of_collection(match kind {
        ElementsType::Set => ValueType::Set,
        ElementsType::SortedSet => ValueType::SortedSet,
        ElementsType::List => ValueType::List,
        ElementsType::Hash => ValueType::LargeHash,
        ElementsType::Stream => ValueType::Stream,
    })
}

/// The size of a collection with these further elements.
pub(super) fn grown(mut size: ValueSize, kind: ElementsType, elements: &[Element]) -> ValueSize {
    for one in elements {
        match kind {
            ElementsType::Hash => size.add_field(&one.name, &one.value, one.score > 0.0),
            _ => size.add_element(one.value.len()),
        }
    }
    size
}

/// The size of a hash that is packed into one value; `None` if it is too large for that.
fn packed_size(hash: &Hash) -> Option<ValueSize> {
    let size = ValueSize::of_hash(hash.iter().map(|(name, value)| (&name[..], &value[..])));
    (hash.len() <= MAX_HASH_FIELDS && size.length()? <= MAX_VALUE_BYTES).then_some(size)
}

/// Converts a hash that is too large to be packed into one value to a collection of elements.
/// Returns any other value unchanged.
pub(crate) fn fitting(value: AnyValue) -> AnyValue {
    match value {
        AnyValue::Hash(ref hash) if packed_size(hash).is_none() => fields_as_elements(value),
        value => value,
    }
}

/// Converts a hash to a collection of elements. Returns any other value unchanged.
pub(super) fn fields_as_elements(value: AnyValue) -> AnyValue {
    match value {
        AnyValue::Hash(hash) => {
            let field = |(name, value)| Element::field(name, value);
            AnyValue::Elements(ElementsType::Hash, hash.into_iter().map(field).collect())
        }
        value => value,
    }
}

/// About the memory that a value takes in this process.
pub(crate) fn memory_bytes(value: &AnyValue) -> usize {
    match value {
        AnyValue::String(value) => value.len(),
        AnyValue::Hash(hash) => {
            hash.iter().map(|(name, value)| name.len() + value.len() + ELEMENT_OVERHEAD_BYTES).sum()
        }
        AnyValue::Elements(_, elements) => elements.iter().map(element_bytes).sum(),
    }
}

/// About the memory that an element takes in this process.
pub(super) fn element_bytes(element: &Element) -> usize {
    element.name.len() + element.value.len() + ELEMENT_OVERHEAD_BYTES
}

/// The longest string or element of a value.
pub(crate) fn longest(value: &AnyValue) -> Longest {
    let element = match value {
        AnyValue::String(value) => return Longest::value(value.len()),
        AnyValue::Hash(hash) => hash.iter().map(|(name, value)| name.len() + value.len()).max(),
        AnyValue::Elements(_, all) => all.iter().map(|one| one.name.len() + one.value.len()).max(),
    };
    Longest::element(element.unwrap_or(0))
}

/// Whether a collection needs several requests. `continues` says that it has further elements.
pub(super) fn is_large(value: &AnyValue, continues: bool) -> bool {
    let AnyValue::Elements(_, all) = value else { return false };
    (all.len() > 1 || continues)
        && (all.len() > MAX_ELEMENTS || memory_bytes(value) > MAX_ELEMENTS_BYTES)
}

/// The operation that writes a value.
pub(super) fn set(key: Bytes, value: AnyValue, options: SetOptions) -> Operation {
    match value {
        AnyValue::String(value) => Operation::Set { key, value, options },
        AnyValue::Hash(hash) => Operation::SetHash { key, hash, options },
        AnyValue::Elements(kind, elements) => {
            Operation::SetElements { key, kind, elements, options }
        }
    }
}
