//! The summary of a collection: its type, count, counted bytes and digest. The key's record stores
//! the summary as its value. *Counted bytes* are the size that counts towards max memory.

use xxhash_rust::xxh3::xxh3_64;

use super::{
    expiring::Expiring,
    packed::{self, MAX_BYTES, MAX_COUNT},
};
use crate::{ValueType, map::Sum, time::UnixMillis};

/// Counted bytes of an element besides its own: about what its header, its places in the sequences,
/// and the allocator's rounding take. This is replicated state: a change needs a new feature level.
const ELEMENT_BYTES: u64 = 64;
/// The same for an element that has a score, and so two places.
const SORTED_MEMBER_BYTES: u64 = 80;
/// Counted bytes of a collection besides its elements and its entry. This is replicated state, too.
pub(super) const COLLECTION_BYTES: u64 = 160;

/// Counted bytes of an element in a tree, besides its own.
pub(super) fn element_bytes(value_type: ValueType) -> u64 {
    if value_type.has_scores() { SORTED_MEMBER_BYTES } else { ELEMENT_BYTES }
}

/// The totals of a collection's elements, which the key's record stores as its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// The type of the value.
    pub value_type: ValueType,
    /// The number of elements.
    pub count: u64,
    /// Their counted bytes as a tree. See [`Self::saved`].
    pub counted: u64,
    /// Nodes with the same elements have the same digest.
    pub digest: u64,
    /// When the first field of a hash expires; `None` if none does.
    pub soonest: Option<UnixMillis>,
}

impl Summary {
    /// The length of its encoding without a deadline.
    pub const BYTES: usize = 25;
    const MOST_BYTES: usize = Self::BYTES + 8;

    /// Room for [`Self::encode`].
    pub fn buffer() -> [u8; Self::MOST_BYTES] {
        [0; Self::MOST_BYTES]
    }

    /// The value of the record. Only a hash whose fields expire has the last 8 bytes.
    pub fn encode<'a>(&self, buffer: &'a mut [u8; Self::MOST_BYTES]) -> &'a [u8] {
        let soonest = self.soonest.map_or(0, |at| at.0 as u64);
        buffer[0] = self.value_type as u8;
        let numbers = [self.count, self.counted, self.digest, soonest];
        for (part, number) in buffer[1..].as_chunks_mut().0.iter_mut().zip(numbers) {
            *part = number.to_le_bytes();
        }
        if self.soonest.is_some() { buffer } else { &buffer[..Self::BYTES] }
    }

    /// Decodes a record's value; `None` if the value is not a summary.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let number = |at: usize| value.get(at..)?.first_chunk().copied().map(u64::from_le_bytes);
        let soonest = match value.len() {
            Self::BYTES => None,
            Self::MOST_BYTES => Some(UnixMillis(number(25)? as i64)),
            _ => return None,
        };
        let value_type = ValueType::of_elements(value[0])?;
        let (count, counted, digest) = (number(1)?, number(9)?, number(17)?);
        Some(Self { value_type, count, counted, digest, soonest })
    }
}

impl Summary {
    /// The summary of a missing key.
    pub(crate) fn empty(value_type: ValueType) -> Self {
        Self::of(value_type, Sum::default())
    }

    /// The summary of elements without deadlines.
    pub(super) fn of(value_type: ValueType, Sum { count, bytes, digest, .. }: Sum) -> Self {
        let count = count as u64;
        let counted = bytes + COLLECTION_BYTES + count * element_bytes(value_type);
        Self { value_type, count, counted, digest, soonest: None }
    }

    /// Computes the summary of the packed elements of a record. Returns `None` if they are damaged,
    /// unsorted, duplicated or not small.
    pub(crate) fn of_packed(value_type: ValueType, mut rest: &[u8]) -> Option<Self> {
        let (has_scores, mut sum, mut places) = (value_type.has_scores(), Sum::default(), vec![]);
        while !rest.is_empty() {
            let (element, score) = packed::take(&mut rest, has_scores)?;
            sum.add(packed::sum_of(element, score));
            if !value_type.is_list() {
                places.push((packed::order(element, score, has_scores), element));
            }
        }
        let is_sorted = places.is_sorted_by(|one, next| one < next);
        if has_scores {
            // A name may not come twice, not even with two scores.
            places.iter_mut().for_each(|(order, name)| *order = xxh3_64(name));
            places.sort_unstable();
        }
        let is_valid = is_sorted && places.is_sorted_by(|one, next| one < next);
        Some(Self::of(value_type, sum)).filter(|summary| is_valid && summary.is_small())
    }

    /// The summary after adding `count` elements with `bytes` bytes in total. The digest stays.
    pub(crate) fn plus(self, count: u64, bytes: u64) -> Self {
        let counted = self.counted + bytes + count * element_bytes(self.value_type);
        Self { count: self.count + count, counted, ..self }
    }

    /// The summary after one more field gets a TTL. The growth of the summary's encoding counts,
    /// too.
    pub(crate) fn plus_deadline(self) -> Self {
        let counted = self.counted + Expiring::growth(self.soonest.is_none());
        Self { counted, soonest: self.soonest.or(Some(UnixMillis(0))), ..self }
    }

    /// The summary after removing one element of `bytes` bytes. The digest stays.
    pub(crate) fn minus_one(self, bytes: u64) -> Self {
        let counted = self.counted - bytes - element_bytes(self.value_type);
        Self { count: self.count - 1, counted, ..self }
    }

    /// The bytes of the elements themselves; `None` if the summary is damaged.
    pub(crate) fn bytes(&self) -> Option<u64> {
        let overhead = self.count.checked_mul(element_bytes(self.value_type))?;
        self.counted.checked_sub(overhead)?.checked_sub(COLLECTION_BYTES)
    }

    /// The least and the most bytes that the elements can have. [`Self::bytes`] includes the index
    /// of a hash's deadlines, and the summary does not say how many fields are in it.
    pub(crate) fn element_bytes_range(&self) -> [u64; 2] {
        let indexed = self.soonest.map_or([0, 0], |_| [self.count, 1]);
        indexed
            .map(|fields| self.bytes().unwrap_or(0).saturating_sub(Expiring::counted_for(fields)))
    }

    pub(super) fn sum(&self) -> Sum {
        let (count, bytes) = (self.count as usize, self.bytes().unwrap_or(0));
        Sum { count, items: count, bytes, digest: self.digest }
    }

    /// Whether the elements are packed into the record. That depends on nothing but the summary.
    pub fn is_small(&self) -> bool {
        self.value_type != ValueType::LargeHash
            && self.soonest.is_none()
            && (1..=MAX_COUNT).contains(&self.count)
            && self.bytes().is_some_and(|bytes| bytes <= MAX_BYTES)
    }

    /// How many bytes the key counts less from feature level 4 on, because its elements are packed.
    /// Such an element counts its own bytes, one for its length, and eight for a score.
    pub fn saved(&self) -> u64 {
        if !self.is_small() {
            return 0;
        }
        let packed = if self.value_type.has_scores() { 9 } else { 1 };
        let of_elements = self.count * (element_bytes(self.value_type) - packed);
        Self::BYTES as u64 + COLLECTION_BYTES + of_elements
    }
}
