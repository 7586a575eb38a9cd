//! The value limit: the largest size of a new value. The limits on a whole write derive from it:
//! its bytes, its number of keys, and the bytes that it may create during apply.
//!
//! Every node holds several copies of a write while it applies it. So the limit follows the memory
//! of the smallest member, and is part of the replicated state. Only the node that receives a write
//! checks it. Apply takes any value up to [`LARGEST_VALUE_BYTES`], so a lower limit loses nothing.

use crate::{
    MAX_BATCH_BYTES, MAX_KEY_BYTES, MAX_STAGED_BYTES, MAX_STAGED_OPERATIONS, MAX_VALUE_BYTES,
    ONE_ELEMENT_BYTES,
    error::{Error, Result},
};

/// The feature level that has values above [`MAX_VALUE_BYTES`], and commands in pieces.
pub const LARGE_VALUES_LEVEL: u32 = 5;
/// The memory of a returned element besides its bytes: in the outcome, and in the reply.
pub const ANSWERED_ELEMENT_BYTES: usize = 128;
/// The longest value of any cluster, in bytes.
pub const LARGEST_VALUE_BYTES: usize = 64 * MIB;
/// The longest element. The name of a field, or the id of a stream's entry, comes on top.
pub const LARGEST_ELEMENT_BYTES: usize = LARGEST_VALUE_BYTES + MAX_KEY_BYTES;

const MIB: usize = 1024 * 1024;
/// The value limit is a node's memory limit divided by this.
const MEMORY_DIVISOR: u64 = 64;
/// The bytes that a write may have in addition to two values of the largest size.
const WRITE_MARGIN_BYTES: usize = 64 * 1024;
/// The bytes of the value limit that allow a transaction one write.
const BYTES_PER_WRITE: usize = 40;
/// The most writes of a transaction at any value limit.
const MAX_WRITES: usize = 400_000;
/// The keys that a transaction may read for each write that it is allowed.
const READS_PER_WRITE: usize = 4;

/// The most bytes of a new value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ValueLimit(usize);

impl Default for ValueLimit {
    fn default() -> Self {
        Self::LEAST
    }
}

impl ValueLimit {
    /// The limit below [`LARGE_VALUES_LEVEL`].
    pub const LEAST: Self = Self(MAX_VALUE_BYTES);
    /// The limit of the largest nodes.
    pub const MOST: Self = Self(LARGEST_VALUE_BYTES);

    /// The valid limit that is nearest to `bytes`.
    pub fn new(bytes: u64) -> Self {
        Self(bytes.clamp(MAX_VALUE_BYTES as u64, LARGEST_VALUE_BYTES as u64) as usize)
    }

    /// The value limit for a node with a memory limit of `bytes`. 0 means no memory limit.
    pub fn of_memory(bytes: u64) -> Self {
        if bytes == 0 { Self::MOST } else { Self::new(bytes / MEMORY_DIVISOR) }
    }

    /// The most bytes of a value.
    pub const fn bytes(self) -> usize {
        self.0
    }

    /// Whether the cluster takes large values, and large transactions as one command.
    pub fn allows_large(self) -> bool {
        self > Self::LEAST
    }

    /// The most bytes of keys and values in one write.
    pub const fn write_bytes(self) -> usize {
        let bytes = 2 * self.0 + WRITE_MARGIN_BYTES;
        if self.0 > MAX_VALUE_BYTES && bytes > MAX_BATCH_BYTES { bytes } else { MAX_BATCH_BYTES }
    }

    /// The most bytes of keys and values in an optimistic transaction.
    pub fn txn_bytes(self) -> usize {
        if self.allows_large() { self.write_bytes() } else { MAX_STAGED_BYTES }
    }

    /// The most bytes of values that a write may create while it is applied: 1/16 of the memory
    /// limit, which a full node has free.
    pub fn allowance(self) -> u64 {
        2 * self.txn_bytes() as u64
    }

    /// The most elements that a transaction returns. With their objects in a reply, they take about
    /// the allowance.
    pub fn answered_elements(self) -> usize {
        self.allowance() as usize / ANSWERED_ELEMENT_BYTES
    }

    /// The most keys that a command or a transaction writes.
    pub fn txn_writes(self) -> usize {
        (self.0 / BYTES_PER_WRITE).clamp(MAX_STAGED_OPERATIONS, MAX_WRITES)
    }

    /// The most elements that one command names: as many as the longest MSET has arguments.
    pub fn elements(self) -> usize {
        2 * self.txn_writes()
    }

    /// The most keys that a transaction depends on.
    pub fn txn_reads(self) -> usize {
        READS_PER_WRITE * self.txn_writes()
    }

    /// The most bytes of a message between nodes: the largest write, a hash for each key that it
    /// reads, and 32 bytes of overhead for each key that it writes.
    pub fn message_bytes(self) -> usize {
        self.write_bytes() + self.txn_reads() * size_of::<u64>() + self.txn_writes() * 32
    }

    /// Checks the longest string and the longest element of a write.
    ///
    /// # Errors
    /// `Invalid`, which names the memory limit that would allow the value, if any does.
    pub fn check(self, Longest { value, element }: Longest) -> Result<()> {
        // An element includes the name of its field, or the id of its stream entry.
        let for_name = if self.allows_large() { MAX_KEY_BYTES } else { 0 };
        if value > self.0 {
            Err(self.exceeded_by("the value", value))
        } else if element > self.0 + for_name {
            Err(self.exceeded_by("an element", element))
        } else {
            Ok(())
        }
    }

    /// The error for something that has too many bytes.
    pub fn exceeded_by(self, what: &str, bytes: usize) -> Error {
        let memory = (bytes.min(LARGEST_VALUE_BYTES) as u64 * MEMORY_DIVISOR).div_ceil(MIB as u64);
        let remedy = match self {
            Self::MOST => String::new(),
            // A request is a little longer than its value.
            _ if bytes > LARGEST_VALUE_BYTES + WRITE_MARGIN_BYTES => String::new(),
            Self::LEAST => format!(
                ", or finish the upgrade to feature level {LARGE_VALUES_LEVEL} on nodes with a \
                 memory limit of at least {memory}Mi"
            ),
            _ => format!(", or give every node a memory limit of at least {memory}Mi"),
        };
        Error::Invalid(format!(
            "{what} has {bytes} bytes and the limit is {}; split it over several keys{remedy}",
            self.0
        ))
    }
}

/// The bytes of the longest string and of the longest element in a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Longest {
    /// The bytes of the longest string.
    pub value: usize,
    /// The bytes of the longest element, or of the longest field with its name.
    pub element: usize,
}

impl Longest {
    /// For a write of one string.
    pub fn value(value: usize) -> Self {
        Self { value, element: 0 }
    }

    /// For a write of one element.
    pub fn element(element: usize) -> Self {
        Self { value: 0, element }
    }

    /// The longest of several writes.
    pub(crate) fn of(all: impl Iterator<Item = Self>) -> Self {
        all.fold(Self::default(), |most, one| Self {
            value: most.value.max(one.value),
            element: most.element.max(one.element),
        })
    }

    /// Whether the string or the element needs [`LARGE_VALUES_LEVEL`].
    pub fn is_large(self) -> bool {
        self.value.max(self.element) > MAX_VALUE_BYTES
    }
}

/// The greatest of `lengths` if it is that of a large value, otherwise 0. A reply may exceed its
/// size limit by one large value. No state below [`LARGE_VALUES_LEVEL`] has one.
pub(crate) fn one_large(lengths: impl Iterator<Item = usize>) -> usize {
    lengths.filter(|bytes| *bytes > ONE_ELEMENT_BYTES).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_memory() {
        let of_mib = |mib: u64| ValueLimit::of_memory(mib << 20).bytes() / MIB;
        assert_eq!([0, 32, 128, 512, 4096, 65_536].map(of_mib), [64, 1, 2, 8, 64, 64]);
    }

    #[test]
    fn the_memory_that_an_error_names_is_enough() {
        for bytes in [8 * MIB + 1, 50_000_000, LARGEST_VALUE_BYTES] {
            let refused = ValueLimit::of_memory(512 << 20).check(Longest::value(bytes));
            let text = refused.unwrap_err().to_string();
            let mib: u64 = text.rsplit(' ').next().unwrap().trim_end_matches("Mi").parse().unwrap();
            assert!(ValueLimit::of_memory(mib << 20).bytes() >= bytes, "{text}");
            assert!(ValueLimit::of_memory((mib - 1) << 20).bytes() < bytes, "{text}");
        }
    }
}
