//! How the [data's part](Layout::data) of a node's memory limit is divided.
//!
//! Keys and values (*entries* here) may take seven eighths of that part. The last eighth is for
//! the watch history, sessions, locks and the allocator's rounding. If these need more, the excess
//! lowers the limit for entries. The result is the *usable memory*: see [`MemoryBudget::usable`].

use crate::{
    admission::layout::Layout,
    state::{HISTORY_PART, LimitsInfo, MAX_HISTORY_BYTES, SESSIONS_PART},
};

const MIB: u64 = 1 << 20;
/// The usable memory changes in steps of 1/256 of `entries`, so that not every write moves it.
const STEP_PART: u64 = 256;

/// The state's memory on a node with a memory limit, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The memory limit of the node's process.
    limit: u64,
    /// The memory of the replicated state.
    pub state: u64,
    /// The most counted bytes of keys and values, before any excess is subtracted.
    pub entries: u64,
}

impl MemoryBudget {
    /// Divides a memory limit.
    pub fn of(limit: u64) -> Self {
        let state = Layout::of(limit).data;
        // Entries get at least 1/16 of the limit. This minimum applies below 147 MiB, and assumes
        // that the node's buffers are not full. The state then grows to 8/7 of it.
        let entries = (state - state / 8).max(limit / 16);
        Self { limit, state: state.max(entries + entries / 7), entries }
    }

    /// The usable memory: the most counted bytes of keys and values, with this usage.
    /// `usage.budget` is the usable memory so far.
    pub fn usable(&self, usage: &LimitsInfo) -> u64 {
        let history = (self.entries / HISTORY_PART).min(MAX_HISTORY_BYTES);
        let rounding = usage.allocated_bytes.saturating_sub(usage.bytes);
        let others = history + rounding + usage.session_bytes + usage.claims_bytes;
        let excess = others.saturating_sub(self.state - self.entries);
        let step = self.step();
        let lowered = self.entries.saturating_sub(excess.next_multiple_of(step));
        let usable = lowered.max(self.floor());
        // Hysteresis: keep the present value if it would rise by at most two steps, unless it
        // returns to the full `entries`. Otherwise it would change with each write.
        let is_near = (usable.saturating_sub(2 * step)..usable).contains(&usage.budget);
        if is_near && usable < self.entries { usage.budget } else { usable }
    }

    /// The usable memory changes in multiples of this.
    pub fn step(&self) -> u64 {
        (self.entries / STEP_PART).max(1)
    }

    /// The least usable memory: that of data from before feature level 4, so that opening them
    /// evicts nothing.
    fn floor(&self) -> u64 {
        let buffers = 5 * (self.limit / 64).clamp(8 * MIB, 64 * MIB);
        let rest = self.limit.saturating_sub(128 * MIB + buffers + self.limit / 16);
        // In units of the history's size: two copies of the data, the sessions, and the history.
        let parts = 2 * HISTORY_PART + HISTORY_PART / SESSIONS_PART + 1;
        (rest / parts * HISTORY_PART).max(self.limit / 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usable(limit_mib: u64, usage: LimitsInfo) -> u64 {
        MemoryBudget::of(limit_mib * MIB).usable(&usage)
    }

    #[test]
    fn more_memory_never_means_less_for_entries() {
        let entries: Vec<_> = (0..=1024).map(|mib| MemoryBudget::of(mib * MIB).entries).collect();
        assert!(entries.is_sorted());
        assert_eq!([0, 128, 256, 512].map(|mib| entries[mib] / MIB), [0, 8, 105, 315]);
        assert!(MemoryBudget::of(u64::MAX).entries > u64::MAX / 3);
    }

    #[test]
    fn the_floor_is_the_usable_memory_of_the_oldest_data() {
        let mib = [256, 512, 4096].map(|limit| MemoryBudget::of(limit * MIB).floor() / MIB);
        assert_eq!(mib, [32, 142, 1550]);
    }

    #[test]
    fn an_upgrade_never_lowers_the_usable_memory() {
        for limit in 128..5000 {
            let bytes = MemoryBudget::of(limit * MIB).floor();
            let (allocated_bytes, session_bytes) = (bytes + bytes / 4, bytes / SESSIONS_PART);
            let usage = LimitsInfo { bytes, allocated_bytes, session_bytes, ..Default::default() };
            assert!(usable(limit, usage) >= bytes, "{limit} MiB");
        }
    }

    #[test]
    fn rounding_and_sessions_take_their_excess_from_the_data() {
        let with = |rounding: u64, sessions: u64, budget: u64| {
            let (bytes, session_bytes) = (300 * MIB, sessions * MIB);
            let allocated_bytes = bytes + rounding * MIB;
            let usage =
                LimitsInfo { bytes, allocated_bytes, session_bytes, budget, ..Default::default() };
            usable(512, usage)
        };
        assert_eq!([with(0, 0, 0), with(15, 10, 0), with(0, 0, 314 * MIB)], [315 * MIB; 3]);
        let lowered = with(40, 35, 315 * MIB);
        assert_eq!(lowered / MIB, 264);
        assert_eq!(with(39, 35, lowered), lowered, "it does not follow each write");
        assert!(with(30, 35, lowered) > lowered && with(42, 35, lowered) < lowered);
    }
}
