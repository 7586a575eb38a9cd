//! Whether the keys of a dry run would fit.
//!
//! Every key counts as a new one. Databases without a max memory of their own share that of
//! "default", and a spread keyspace needs enough memory on each shard.

use std::collections::BTreeMap;

use crate::{
    admission::memory_budget::MemoryBudget,
    client::Limits,
    cmd::transfer::capacity::{Capacity, Share},
    state::{DEFAULT_KEYSPACE_NAME, LimitsInfo, ValueSize},
};

/// An upper bound of the memory that the import's own session takes in the cluster.
const SESSION_BYTES: u64 = 256 * 1024;

/// Sums up the memory that the keys of all databases so far would take.
pub(super) struct Forecast {
    limits: Limits,
    /// The capacity of the current keyspace, to which `add` counts keys.
    capacity: Capacity,
    /// The counted bytes of all keys so far: by the keyspace whose max memory applies, then by
    /// shard.
    planned: BTreeMap<String, BTreeMap<u32, u64>>,
    /// The counted bytes and the allocated bytes of all keys so far, by shard.
    usage: BTreeMap<u32, (u64, u64)>,
}

impl Forecast {
    pub(super) fn new(limits: Limits) -> Self {
        let (capacity, planned, usage) = Default::default();
        Self { limits, capacity, planned, usage }
    }

    /// Makes this keyspace the current one. Returns the bytes that the earlier keys leave free
    /// there; `None` if it has no max memory.
    pub(super) fn enter(&mut self, capacity: Capacity) -> Option<u64> {
        self.capacity = capacity;
        let left = |share| self.free(share).saturating_sub(self.needed(share));
        self.capacity.shares.iter().map(left).reduce(|sum, bytes| sum + bytes)
    }

    /// Counts a key.
    ///
    /// # Errors
    /// Why the key would not fit even if the keyspace were empty.
    pub(super) fn add(&mut self, key: &[u8], size: ValueSize, expires: bool) -> Result<(), String> {
        self.capacity.check(key, size)?;
        let Some(shard) = self.capacity.share(key).map(|share| share.shard) else { return Ok(()) };
        let counted = size.counted(key);
        let planned = self.planned.entry(self.capacity.owner.clone()).or_default();
        *planned.entry(shard).or_default() += counted;
        let usage = self.usage.entry(shard).or_default();
        *usage = (usage.0 + counted, usage.1 + size.allocated(key, expires));
        Ok(())
    }

    /// What the keyspace lacks, and what to do; `None` if all keys so far fit.
    pub(super) fn shortage(&self) -> Option<String> {
        let Capacity { owner, shares, .. } = &self.capacity;
        let share = shares.iter().find(|share| self.needed(share) > self.free(share))?;
        let shard =
            if shares.len() > 1 { format!(" on shard {}", share.shard) } else { String::new() };
        Some(format!(
            "the keyspace {owner} has {} bytes free{shard}, and the keys that share its max memory \
             need {}; raise that first: larder limits set, or larder keyspace set",
            self.free(share),
            self.needed(share)
        ))
    }

    /// The counted bytes so far that fall under the current keyspace's max memory on this shard.
    fn needed(&self, share: &Share) -> u64 {
        let planned = self.planned.get(&self.capacity.owner);
        planned.and_then(|planned| planned.get(&share.shard)).copied().unwrap_or(0)
    }

    /// The free bytes of the current keyspace on this shard. The allocator's rounding of the new
    /// keys may lower the usable memory, and "default" then loses the difference.
    fn free(&self, share: &Share) -> u64 {
        let memory = |name: &str| {
            let part = self.limits.memory.iter().find(|(part, _)| part == name);
            part.map_or(0, |(_, bytes)| *bytes)
        };
        if self.capacity.owner != DEFAULT_KEYSPACE_NAME || memory("limit") == 0 {
            return share.free;
        }
        let (bytes, allocated) = self.usage.get(&share.shard).copied().unwrap_or_default();
        let usage = LimitsInfo {
            bytes,
            allocated_bytes: allocated + memory("rounding"),
            session_bytes: self.limits.session_bytes + SESSION_BYTES,
            ..LimitsInfo::default()
        };
        let usable = MemoryBudget::of(memory("limit")).usable(&usage);
        share.free.saturating_sub(self.limits.effective_cap_bytes.saturating_sub(usable))
    }
}
