//! A key, its value and their metadata behind a thin pointer.
//!
//! A record takes 8 bytes for the reference count, 16 for the header, 8 for the length, 8 for a
//! deadline if it has one, and the key and the value. With a key of 20 bytes and a value of 100,
//! that is 152 bytes, which the allocator rounds up to 160. The elements of a small collection
//! follow its summary.
//!
//! A value of some kilobytes or more is [shared](is_shared): it is stored apart, so a record with
//! another key, deadline or version does not copy it. A shared string is divided into [`Pages`].
//!
//! The overhead of those allocations is not counted towards the max memory, because counting it
//! would evict keys at an upgrade. It comes from the node's reserve of memory.

use std::{borrow::Cow, fmt, num::NonZeroU64, ops::Range};

use bytes::Bytes;
use triomphe::ThinArc;

use super::{
    PAGE_BYTES, PagedBytes, Pages,
    paged_bytes::{cut, read},
};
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
    Shared(Pages),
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
    Shared(Pages),
}

impl<'a> Content<'a> {
    /// The content of a record of this [kind](Record::kind), which is not `PACKED_BITS`.
    fn copy_of(key: &[u8], value: &'a [u8], kind: u64) -> Self {
        match kind {
            _ if !is_shared(key, value.len()) => Self::Inline([value, b""]),
            0 => Self::Shared(Pages::new(value)),
            _ => Self::Shared(Pages::undivided(value)),
        }
    }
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
        let kind = match value_type {
            ValueType::String => 0,
            ValueType::Hash => HASH_BIT,
            _ => ELEMENTS_BIT,
        };
        Self::assemble(key, Content::copy_of(key, value, kind), kind, version, deadline, order)
    }

    /// The same for a string, whose pages the record takes over if its value is shared.
    pub(crate) fn of_pages(
        key: &[u8],
        value: Pages,
        version: u64,
        deadline: Option<i64>,
        order: u64,
    ) -> Self {
        if is_shared(key, value.len()) {
            return Self::assemble(key, Content::Shared(value), 0, version, deadline, order);
        }
        Self::new(key, &read(&value, 0..value.len()), ValueType::String, version, deadline, order)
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

    fn shared(&self) -> Option<&Pages> {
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

    /// The value. That of a collection is its summary, in both forms. A string of several pages is
    /// copied: prefer [`Self::value_len`], [`Self::read`] and [`Self::to_paged`].
    pub(crate) fn value(&self) -> Cow<'_, [u8]> {
        self.read(0..usize::MAX)
    }

    /// The existing bytes of a range of the value. They are copied if they are in several pages.
    pub(crate) fn read(&self, range: Range<usize>) -> Cow<'_, [u8]> {
        let range = cut(range, self.value_len());
        match self.shared() {
            Some(pages) => read(pages, range),
            None => self.inline()[range].into(),
        }
    }

    pub(crate) fn value_len(&self) -> usize {
        if self.kind() == PACKED_BITS { Summary::BYTES } else { self.stored_len() }
    }

    /// The packed elements of a small collection.
    pub(crate) fn packed(&self) -> Option<&[u8]> {
        (self.kind() == PACKED_BITS).then(|| &self.inline()[Summary::BYTES..])
    }

    /// Whether the key has elements outside of its record.
    pub(crate) fn has_tree(&self) -> bool {
        self.kind() == ELEMENTS_BIT
    }

    /// Bytes of the key, the value and the packed elements.
    pub(crate) fn own_bytes(&self) -> usize {
        self.key().len() + self.stored_len()
    }

    /// Bytes of the value and the packed elements that a new deadline copies.
    pub(crate) fn inline_bytes(&self) -> usize {
        self.inline().len()
    }

    /// The bytes of the value whose memory a `later` record of the key shares.
    pub(crate) fn shared_bytes(&self, later: &Self) -> usize {
        self.shared().zip(later.shared()).map_or(0, |(own, later)| own.shared_bytes(later))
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
        Self::new(self.key(), &self.value(), self.value_type(), version, deadline, self.order())
    }

    /// A copy of this record in new allocations, and their bytes; `None` if these exceed `most`. Of
    /// a larger string it copies only the last page, which may be a small allocation.
    pub(crate) fn reallocated(&self, most: usize) -> Option<(Self, usize)> {
        let is_paged = self.shared().is_some_and(|value| value.as_page().is_none());
        let only_last = is_paged && self.requested_bytes() > most;
        let kept = if only_last { (self.value_len() - 1) / PAGE_BYTES * PAGE_BYTES } else { 0 };
        let bytes = Some(self.requested_bytes() - kept).filter(|bytes| *bytes <= most)?;
        let head = match self.shared() {
            Some(value) => Head::Shared(value.reallocated(only_last)),
            None => self.0.header.header.clone(),
        };
        Some((Self(ThinArc::from_header_and_slice(head, &self.0.slice)), bytes))
    }

    /// The value and the packed elements; nothing if the value is shared.
    fn inline(&self) -> &[u8] {
        match &self.0.header.header {
            Head::Inline(metadata) => &self.0.slice[metadata.key_end()..],
            Head::Shared(_) => b"",
        }
    }

    /// Bytes of the value and the packed elements.
    fn stored_len(&self) -> usize {
        self.shared().map_or_else(|| self.inline().len(), Pages::len)
    }

    /// The value, unless it has several pages.
    fn contiguous(&self) -> Option<&[u8]> {
        self.shared().map_or_else(|| Some(&self.inline()[..self.value_len()]), Pages::as_page)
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
        Summary::decode(self.contiguous()?)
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

    /// The value, which shares the record's memory. This allocates at most 40 bytes and copies
    /// nothing. Measured from 16 bytes to 64 KiB, it is always faster than a copy and takes half
    /// the time up to 1 KiB.
    pub(crate) fn to_paged(&self) -> PagedBytes {
        match self.shared() {
            Some(pages) if pages.as_page().is_none() => PagedBytes::of_pages(pages.clone()),
            _ if self.value_len() == 0 => PagedBytes::default(),
            _ => Bytes::from_owner(Value(self.clone())).into(),
        }
    }

    /// The value as contiguous bytes. Only a string of several pages is copied.
    pub(crate) fn to_bytes(&self) -> Bytes {
        self.to_paged().into_bytes()
    }

    /// The value of a string, to be edited.
    pub(crate) fn to_pages(&self) -> Pages {
        debug_assert_eq!(self.kind(), 0, "only a string has pages");
        self.shared().cloned().unwrap_or_else(|| Pages::new(self.inline()))
    }

    /// The same value with another version and deadline.
    pub(crate) fn with_deadline(&self, version: u64, deadline: Option<i64>) -> Self {
        self.rebuilt(self.key(), version, deadline, self.order())
    }

    /// The same value and deadline under another key.
    pub(crate) fn with_key(&self, key: &[u8], version: u64, order: u64) -> Self {
        self.rebuilt(key, version, self.deadline(), order)
    }

    fn rebuilt(&self, key: &[u8], version: u64, deadline: Option<i64>, order: u64) -> Self {
        let (kind, mut joined) = (self.kind(), None);
        let content = match self.shared() {
            Some(value) if is_shared(key, value.len()) => Content::Shared(value.clone()),
            Some(_) => Content::Inline([joined.insert(self.value()), b""]),
            None if kind == PACKED_BITS => Content::Inline([self.inline(), b""]),
            None => Content::copy_of(key, self.inline(), kind),
        };
        Self::assemble(key, content, kind, version, deadline, order)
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
                && self.value() == other.value()
                && self.packed() == other.packed()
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
            .field("value_bytes", &self.value_len())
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
        self.0.contiguous().expect("a value of several pages has another owner")
    }
}
