//! A key, its value and their metadata behind a thin pointer.
//!
//! A record takes 8 bytes for the reference count, 16 for the header, 8 for the length, 8 for a
//! deadline if it has one, and the key and the value. With a key of 20 bytes and a value of 100,
//! that is 152 bytes, which the allocator rounds up to 160. The elements of a small collection
//! follow its summary.
//!
//! A value of some kilobytes or more is [shared](is_shared): it has an allocation of its own, so a
//! record with another key, deadline or version does not copy it.
//!
//! The overhead of that allocation is not counted towards the max memory, because counting it would
//! evict keys at an upgrade. It comes from the node's reserve of memory.

use std::{borrow::Cow, fmt, num::NonZeroU64};

use bytes::Bytes;
use triomphe::{Arc, ThinArc};

use crate::{Summary, ValueType};

// The bits of `Metadata::packed`.
const KEY_BITS: u32 = 13;
const KEY_MASK: u64 = (1 << KEY_BITS) - 1;
const DEADLINE_BIT: u64 = 1 << KEY_BITS;
const HASH_BIT: u64 = DEADLINE_BIT << 1;
const ORDER_SHIFT: u32 = KEY_BITS + 2;
const ORDER_BITS: u32 = 48;
/// The value is a [`Summary`].
const ELEMENTS_BIT: u64 = 1 << 63;
/// Both bits together: the value is a summary, and the packed elements follow it.
const PACKED_BITS: u64 = ELEMENTS_BIT | HASH_BIT;
const DEADLINE_BYTES: usize = size_of::<i64>();

/// Records up to this many bytes are assembled on the stack.
const ON_STACK: usize = 512;

/// A key with its value and metadata. Records are immutable and shared: a clone only counts a
/// reference.
#[derive(Clone)]
pub(crate) struct Record(ThinArc<Head, u8>);

/// The header of a record's allocation. Its variant says what the bytes after it are.
#[derive(Clone)]
enum Head {
    /// The bytes are the deadline, the key and the value.
    Inline(Metadata),
    /// The bytes are the metadata, the deadline and the key.
    Shared(Arc<Vec<u8>>),
}

// Small records must not pay for the second form.
const _: () = assert!(size_of::<Head>() == Metadata::BYTES);

#[derive(Clone, Copy)]
struct Metadata {
    version: u64,
    /// From the lowest bit: 13 bits for the key's length plus 1, one for "has a deadline", one for
    /// "is a hash", 48 for the order, one for "has elements". See also [`PACKED_BITS`].
    packed: NonZeroU64,
}

impl Metadata {
    const BYTES: usize = size_of::<u128>();

    fn to_bytes(self) -> [u8; Self::BYTES] {
        (u128::from(self.version) << 64 | u128::from(self.packed.get())).to_ne_bytes()
    }

    /// Splits the bytes of a record with a shared value.
    #[cold]
    fn split(bytes: &[u8]) -> (Self, &[u8]) {
        let (own, rest) = bytes.split_first_chunk().expect("the record begins with its metadata");
        let both = u128::from_ne_bytes(*own);
        let packed = NonZeroU64::new(both as u64).expect("the key's length counts from 1");
        (Self { version: (both >> 64) as u64, packed }, rest)
    }

    fn key_start(self) -> usize {
        if self.packed.get() & DEADLINE_BIT == 0 { 0 } else { DEADLINE_BYTES }
    }

    fn key_end(self) -> usize {
        self.key_start() + (self.packed.get() & KEY_MASK) as usize - 1
    }
}

/// What a new record stores after its key.
enum Content<'a> {
    /// A value and packed elements.
    Inline([&'a [u8]; 2]),
    Shared(Arc<Vec<u8>>),
}

/// Whether a value gets its own allocation. The second allocation then adds at most about 4 %. The
/// meter counts copies of the other values, so a change needs a new feature level.
fn is_shared(key: &[u8], value_bytes: usize) -> bool {
    value_bytes >= 2048 + 24 * key.len()
}

impl Record {
    /// Creates a record with copies of the key and the value.
    ///
    /// # Panics
    /// If the key is longer than 8,190 bytes or the order has more than 48 bits. Earlier limits
    /// prevent both.
    pub(crate) fn new(
        key: &[u8],
        value: &[u8],
        value_type: ValueType,
        version: u64,
        deadline: Option<i64>,
        order: u64,
    ) -> Self {
        Self::of_value(key, value.into(), value_type, version, deadline, order)
    }

    /// The same, but a shared value takes over an owned buffer.
    pub(crate) fn of_value(
        key: &[u8],
        value: Cow<'_, [u8]>,
        value_type: ValueType,
        version: u64,
        deadline: Option<i64>,
        order: u64,
    ) -> Self {
        let kind = match value_type {
            ValueType::String => 0,
            ValueType::Hash => HASH_BIT,
            _ => ELEMENTS_BIT,
        };
        let content = match is_shared(key, value.len()) {
            true => Content::Shared(Arc::new(value.into_owned())),
            false => Content::Inline([&value, b""]),
        };
        Self::assemble(key, content, kind, version, deadline, order)
    }

    /// The same for a small collection, with its packed elements.
    pub(crate) fn with_elements(
        key: &[u8],
        summary: &Summary,
        elements: &[u8],
        version: u64,
        deadline: Option<i64>,
        order: u64,
    ) -> Self {
        debug_assert!(summary.is_small(), "only a small collection is packed");
        let buffer = &mut Summary::buffer();
        let content = Content::Inline([summary.encode(buffer), elements]);
        Self::assemble(key, content, PACKED_BITS, version, deadline, order)
    }

    fn assemble(
        key: &[u8],
        content: Content<'_>,
        kind: u64,
        version: u64,
        deadline: Option<i64>,
        order: u64,
    ) -> Self {
        assert!(
            (key.len() as u64) < KEY_MASK,
            "the key has {} bytes, more than a record can hold",
            key.len()
        );
        assert!(order < 1 << ORDER_BITS, "the order {order} has more than {ORDER_BITS} bits");
        let expires = if deadline.is_some() { DEADLINE_BIT } else { 0 };
        let length = NonZeroU64::MIN.saturating_add(key.len() as u64);
        let metadata = Metadata { version, packed: length | expires | kind | order << ORDER_SHIFT };
        let deadline = deadline.map(i64::to_ne_bytes);
        let deadline = deadline.as_ref().map_or(&[][..], |bytes| bytes);
        match content {
            Content::Inline([value, elements]) => {
                Self::join(Head::Inline(metadata), [deadline, key, value, elements])
            }
            Content::Shared(value) => {
                Self::join(Head::Shared(value), [&metadata.to_bytes(), deadline, key])
            }
        }
    }

    fn join<const N: usize>(head: Head, parts: [&[u8]; N]) -> Self {
        if parts.iter().map(|part| part.len()).sum::<usize>() > ON_STACK {
            return Self(ThinArc::from_header_and_slice(head, &parts.concat()));
        }
        let (mut buffer, mut end) = ([0; ON_STACK], 0);
        for part in parts {
            buffer[end..end + part.len()].copy_from_slice(part);
            end += part.len();
        }
        Self(ThinArc::from_header_and_slice(head, &buffer[..end]))
    }

    /// The metadata, and the bytes from the deadline on.
    #[inline]
    fn parts(&self) -> (Metadata, &[u8]) {
        match &self.0.header.header {
            Head::Inline(metadata) => (*metadata, &self.0.slice),
            Head::Shared(_) => Metadata::split(&self.0.slice),
        }
    }

    fn shared(&self) -> Option<&Arc<Vec<u8>>> {
        match &self.0.header.header {
            Head::Inline(_) => None,
            Head::Shared(value) => Some(value),
        }
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        let (metadata, bytes) = self.parts();
        &bytes[metadata.key_start()..metadata.key_end()]
    }

    /// The value. That of a collection is its summary, in both forms.
    pub(crate) fn value(&self) -> &[u8] {
        let stored = self.stored();
        if self.kind() == PACKED_BITS { &stored[..Summary::BYTES] } else { stored }
    }

    /// The packed elements of a small collection.
    pub(crate) fn packed(&self) -> Option<&[u8]> {
        (self.kind() == PACKED_BITS).then(|| &self.stored()[Summary::BYTES..])
    }

    /// Whether the key has elements outside of its record.
    pub(crate) fn has_tree(&self) -> bool {
        self.kind() == ELEMENTS_BIT
    }

    /// Bytes of the key, the value and the packed elements.
    pub(crate) fn own_bytes(&self) -> usize {
        self.key().len() + self.stored().len()
    }

    /// Bytes of the value and the packed elements that a new deadline copies.
    pub(crate) fn inline_bytes(&self) -> usize {
        if self.shared().is_some() { 0 } else { self.stored().len() }
    }

    /// Whether both records have the same allocation as their value.
    pub(crate) fn shares_value_with(&self, other: &Self) -> bool {
        self.shared().zip(other.shared()).is_some_and(|(own, other)| Arc::ptr_eq(own, other))
    }

    /// The size that the record would have as one allocation, also if its value is shared. The
    /// usable memory depends on this, so it must agree with members of release 0.5, which share no
    /// values.
    pub(crate) fn requested_bytes(&self) -> usize {
        Self::requested_for(self.own_bytes(), self.parts().0.key_start() > 0)
    }

    /// The same for a record with these [own bytes](Self::own_bytes).
    pub(crate) fn requested_for(own_bytes: usize, expires: bool) -> usize {
        let deadline = if expires { DEADLINE_BYTES } else { 0 };
        2 * size_of::<usize>() + size_of::<Head>() + deadline + own_bytes
    }

    /// This record without its packed elements.
    pub(crate) fn without_elements(self) -> Self {
        if self.kind() != PACKED_BITS {
            return self;
        }
        let (version, deadline) = (self.version(), self.deadline());
        Self::new(self.key(), self.value(), self.value_type(), version, deadline, self.order())
    }

    /// A copy of this record in a new allocation.
    pub(crate) fn reallocated(&self) -> Self {
        let head = match self.shared() {
            Some(value) => Head::Shared(Arc::new(value.to_vec())),
            None => self.0.header.header.clone(),
        };
        Self(ThinArc::from_header_and_slice(head, &self.0.slice))
    }

    /// The value, and the packed elements if there are any.
    fn stored(&self) -> &[u8] {
        match &self.0.header.header {
            Head::Inline(metadata) => &self.0.slice[metadata.key_end()..],
            Head::Shared(value) => value,
        }
    }

    /// 0 for a string, `HASH_BIT` for a packed hash, `ELEMENTS_BIT` for a collection with a
    /// separate tree, and `PACKED_BITS` for a small collection.
    fn kind(&self) -> u64 {
        self.parts().0.packed.get() & PACKED_BITS
    }

    pub(crate) fn value_type(&self) -> ValueType {
        match self.kind() {
            0 => ValueType::String,
            HASH_BIT => ValueType::Hash,
            _ => self.summary().map_or(ValueType::String, |summary| summary.value_type),
        }
    }

    /// What the record says of the key's elements; `None` for a string or a hash.
    pub(crate) fn summary(&self) -> Option<Summary> {
        if self.kind() & ELEMENTS_BIT == 0 {
            return None;
        }
        Summary::decode(self.value())
    }

    /// The revision at which the value changed last.
    pub(crate) fn version(&self) -> u64 {
        self.parts().0.version
    }

    /// When the key expires, in milliseconds of the replicated clock; `None` if never.
    pub(crate) fn deadline(&self) -> Option<i64> {
        let (metadata, bytes) = self.parts();
        Some(i64::from_ne_bytes(bytes[..metadata.key_start()].try_into().ok()?))
    }

    /// The key's number in the [`OrderQueue`](super::OrderQueue). Older keys have lower numbers.
    pub(crate) fn order(&self) -> u64 {
        (self.parts().0.packed.get() & !ELEMENTS_BIT) >> ORDER_SHIFT
    }

    /// The value as `Bytes` that share the record. This allocates 40 bytes and copies nothing.
    /// Measured from 16 bytes to 64 KiB, it is always faster than a copy and takes half the time up
    /// to 1 KiB.
    pub(crate) fn to_bytes(&self) -> Bytes {
        if self.value().is_empty() { Bytes::new() } else { Bytes::from_owner(Value(self.clone())) }
    }

    /// The same value with another version and deadline.
    pub(crate) fn with_deadline(&self, version: u64, deadline: Option<i64>) -> Self {
        let (key, order) = (self.key(), self.order());
        Self::assemble(key, self.content_for(key), self.kind(), version, deadline, order)
    }

    /// The same value and deadline under another key.
    pub(crate) fn with_key(&self, key: &[u8], version: u64, order: u64) -> Self {
        Self::assemble(key, self.content_for(key), self.kind(), version, self.deadline(), order)
    }

    /// The bytes of the value. They are copied unless this is the last owner of a shared value.
    pub(crate) fn into_value(self) -> Vec<u8> {
        let Some(value) = self.shared().cloned() else { return self.value().to_vec() };
        drop(self);
        Arc::unwrap_or_clone(value)
    }

    fn content_for(&self, key: &[u8]) -> Content<'_> {
        let stored = self.stored();
        if self.kind() == PACKED_BITS || !is_shared(key, stored.len()) {
            return Content::Inline([stored, b""]);
        }
        Content::Shared(self.shared().map_or_else(|| Arc::new(stored.to_vec()), Arc::clone))
    }

    /// Loads the header and the key into the CPU's cache.
    pub(crate) fn touch(&self) {
        std::hint::black_box(self.key().last().copied());
    }

    /// Whether both are the same allocation.
    pub(crate) fn is(&self, other: &Self) -> bool {
        std::ptr::eq(self.0.heap_ptr(), other.0.heap_ptr())
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        self.is(other)
            || self.key() == other.key()
                && self.stored() == other.stored()
                && self.value_type() == other.value_type()
                && self.version() == other.version()
                && self.deadline() == other.deadline()
                && self.order() == other.order()
    }
}

impl Eq for Record {}

impl fmt::Debug for Record {
    /// Omits the key and the value, which are the user's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("key_bytes", &self.key().len())
            .field("value_bytes", &self.value().len())
            .field("version", &self.version())
            .field("deadline", &self.deadline())
            .field("order", &self.order())
            .finish()
    }
}

/// A record as the owner of its value, for [`Bytes::from_owner`].
struct Value(Record);

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}
