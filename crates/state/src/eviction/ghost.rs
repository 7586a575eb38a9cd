//! Fingerprints of recently evicted keys, which recognise a key that returns soon after its
//! eviction.
//!
//! SIEVE gives a new key one round of the hand before it may be evicted. A key that returns soon
//! deserves more, so it starts with a mark. The table has buckets of [`SLOTS`] fingerprints with 16
//! bits, newest first, and about as many slots as the keyspace has keys: two bytes per key. A
//! collision only lowers the hit ratio.
//!
//! # Invariants
//! 1. Empty slots (0) come last in their bucket.
//! 2. The table is replicated state: hashes and all operations give the same result on every node.
//!
//! The table is split into chunks that are copied on write. With ten million keys, a freeze copies
//! a few thousand pointers.

use std::sync::Arc;

use crate::{
    DecodeError,
    codec::wire::{Reader, Writer},
};

/// Fingerprints per bucket.
const SLOTS: usize = 8;
/// Buckets per chunk: 16 KiB of fingerprints.
const CHUNK_BUCKETS: usize = 1024;
/// The most buckets, enough for two billion keys. Larger keyspaces share them.
const MAX_BUCKETS: u64 = 1 << 28;

type Chunk = [[u16; SLOTS]; CHUNK_BUCKETS];

/// The table. It is empty until the first eviction.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ghost {
    /// `None` for a chunk without fingerprints.
    chunks: Vec<Option<Arc<Chunk>>>,
    buckets: u64,
}

impl Ghost {
    /// Remembers the hash of an evicted key. `resident` is the number of keys in the keyspace: when
    /// it has changed by more than a quarter, the table is resized and loses its content.
    pub(crate) fn put(&mut self, hash: u64, resident: u64) {
        let wanted = (resident / SLOTS as u64).clamp(1, MAX_BUCKETS);
        if self.buckets == 0 || wanted.abs_diff(self.buckets) > self.buckets / 4 {
            self.resize(wanted);
        }
        let (chunk, bucket) = self.place(hash);
        let chunk = self.chunks[chunk].get_or_insert_with(|| Arc::new([[0; SLOTS]; CHUNK_BUCKETS]));
        let slots = &mut Arc::make_mut(chunk)[bucket];
        slots.copy_within(0..SLOTS - 1, 1);
        slots[0] = fingerprint(hash);
    }

    /// Whether a key with this hash was evicted recently. Forgets the fingerprint.
    pub(crate) fn take(&mut self, hash: u64) -> bool {
        if self.buckets == 0 {
            return false;
        }
        let (chunk, bucket) = self.place(hash);
        let Some(chunk) = &mut self.chunks[chunk] else { return false };
        let Some(at) = chunk[bucket].iter().position(|slot| *slot == fingerprint(hash)) else {
            return false;
        };
        let slots = &mut Arc::make_mut(chunk)[bucket];
        slots.copy_within(at + 1..SLOTS, at);
        slots[SLOTS - 1] = 0;
        true
    }

    fn resize(&mut self, buckets: u64) {
        self.buckets = buckets;
        self.chunks = vec![None; (buckets as usize).div_ceil(CHUNK_BUCKETS)];
    }

    /// The index of the hash's chunk, and of its bucket in that chunk.
    fn place(&self, hash: u64) -> (usize, usize) {
        let bucket = (((hash & 0xffff_ffff) * self.buckets) >> 32) as usize;
        (bucket / CHUNK_BUCKETS, bucket % CHUNK_BUCKETS)
    }

    pub(crate) fn buckets(&self) -> u64 {
        self.buckets
    }

    /// Number of chunks, including empty ones. Each is one section of the snapshot.
    pub(crate) fn chunks(&self) -> usize {
        self.chunks.len()
    }

    /// Writes the fingerprints of one chunk; nothing if it has none.
    pub(crate) fn encode_chunk(&self, chunk: usize, out: &mut Writer) {
        for slot in self.chunks[chunk].iter().flat_map(|chunk| chunk.as_flattened()) {
            out.raw(&slot.to_le_bytes());
        }
    }

    /// Creates a table without chunks for [`Self::decode_chunk`]; `None` if there are too many
    /// buckets.
    pub(crate) fn begin(buckets: u64) -> Option<Self> {
        (buckets <= MAX_BUCKETS).then(|| Self { chunks: Vec::new(), buckets })
    }

    /// Whether the table has all its chunks. It cannot be used before.
    pub(crate) fn is_complete(&self) -> bool {
        self.chunks.len() == (self.buckets as usize).div_ceil(CHUNK_BUCKETS)
    }

    /// Reads the next chunk up to the end of `reader`.
    pub(crate) fn decode_chunk(
        &mut self,
        chunk: usize,
        reader: &mut Reader,
    ) -> Result<(), DecodeError> {
        if self.is_complete() {
            return Err(reader.inconsistent("it has more chunks than its keyspace announced"));
        }
        if chunk != self.chunks.len() {
            return Err(reader.inconsistent("a chunk before it is missing"));
        }
        if reader.left() == 0 {
            self.chunks.push(None);
            return Ok(());
        }
        let mut slots = Box::new([[0; SLOTS]; CHUNK_BUCKETS]);
        for slot in slots.as_flattened_mut() {
            *slot = u16::from_le_bytes(reader.array()?);
        }
        self.chunks.push(Some(Arc::from(slots)));
        Ok(())
    }
}

/// Never 0, which marks an empty slot.
fn fingerprint(hash: u64) -> u16 {
    ((hash >> 48) as u16).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(number: u64) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes())
    }

    #[test]
    fn a_recent_eviction_is_recognised_once() {
        let mut ghost = Ghost::default();
        assert!(!ghost.take(hash(1)));
        for number in 0..1000 {
            ghost.put(hash(number), 10_000);
        }
        let known = (0..1000).filter(|number| ghost.take(hash(*number))).count();
        assert!(known > 990, "{known} of 1000 in a table for 10,000");
        assert!((0..1000).filter(|number| ghost.take(hash(*number))).count() < 10);
    }

    #[test]
    fn a_full_table_forgets_the_oldest_evictions() {
        let mut ghost = Ghost::default();
        for number in 0..10_000 {
            ghost.put(hash(number), 1000);
        }
        assert!((0..5000).filter(|number| ghost.take(hash(*number))).count() < 50);
        assert!((9900..10_000).filter(|number| ghost.take(hash(*number))).count() > 90);
    }

    #[test]
    fn a_frozen_copy_does_not_change() {
        let mut ghost = Ghost::default();
        ghost.put(hash(1), 100);
        let mut frozen = ghost.clone();
        assert!(ghost.take(hash(1)));
        assert!(!ghost.take(hash(1)) && frozen.take(hash(1)));
    }

    #[test]
    fn the_table_grows_and_shrinks_with_the_keyspace() {
        let mut ghost = Ghost::default();
        ghost.put(hash(1), 80_000);
        assert_eq!(ghost.buckets(), 10_000);
        ghost.put(hash(2), 90_000);
        assert_eq!(ghost.buckets(), 10_000);
        assert!(ghost.take(hash(1)));
        ghost.put(hash(3), 8000);
        assert_eq!((ghost.buckets(), ghost.chunks()), (1000, 1));
    }
}
