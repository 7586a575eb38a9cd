//! How a node's memory limit is divided.
//!
//! The kernel kills a process that exceeds its limit. What a node cannot give back has a share,
//! which its owner enforces in bytes:
//!
//! | share | use |
//! |---|---|
//! | `PROGRAM_BYTES` | code, threads, openraft's tables, messages in flight, and connections with [`MemoryBudget::clients`] |
//! | five times [`MemoryBudget::buffer`] | the newest log entries; entries waiting for the disk; writes waiting to be proposed; large requests; large answers |
//! | [`MemoryBudget::state`] | the data, the history of changes, sessions, locks, and the allocator's rounding |
//! | the rest | nothing |
//!
//! The state's parts share their memory. The data may take seven eighths of it, and less if the
//! others need more than the last eighth: see [`MemoryBudget::usable`].
//!
//! The rest, and whatever the shares leave unused, is the reserve of [`crate::memory`]: for what
//! snapshots, backups, moves and scans retain, and for one long request.
//!
//! `tests/cache/memory.rs` and `tests/host` verify that processes stay within their limit.

use crate::state::{HISTORY_PART, LimitsInfo, MAX_HISTORY_BYTES, PACKED_LEVEL, SESSIONS_PART};

const MIB: u64 = 1 << 20;
/// Memory that a node needs regardless of its limit and its data.
const PROGRAM_BYTES: u64 = 96 * MIB;
/// The bounds of one buffer. The minimum fits a full batch and the next one; beyond the maximum, a
/// disk or network gets no faster.
const BUFFER_BYTES: (u64, u64) = (8 * MIB, 64 * MIB);
/// The number of buffers.
const BUFFERS: u64 = 5;
/// The least for what clients keep: two of the largest transactions of Redis clients.
const LEAST_CLIENTS_BYTES: u64 = 16 * MIB;
/// Scan views may use the limit divided by this.
const SCAN_VIEWS_PART: u64 = 16;
/// A request may use the limit divided by this.
const WORK_PART: u64 = 3;
/// This part of the limit above 256 MiB has no owner, and twice as much above 4 GiB, where the
/// buffers no longer grow. What snapshots retain grows with the data, like the allocator's tables.
const REST_PART: u64 = 16;
/// The usable memory changes in steps of this part, so that not every write moves it.
const STEP_PART: u64 = 256;

/// The shares of a node with a memory limit, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    limit: u64,
    /// The limit of each buffer that fills under load.
    pub buffer: u64,
    /// The limit for what clients keep as long as they are connected.
    pub clients: u64,
    /// The most of the reserve that scan views may retain.
    pub scan_views: u64,
    /// The most of the reserve that one request may allocate.
    pub work: u64,
    /// The memory of the replicated state.
    pub state: u64,
    /// The most that entries may count.
    pub entries: u64,
}

impl MemoryBudget {
    /// Divides a memory limit.
    pub fn of(limit: u64) -> Self {
        let buffer = (limit / 64).clamp(BUFFER_BYTES.0, BUFFER_BYTES.1);
        let rest = [256 * MIB, 4096 * MIB].map(|from| limit.saturating_sub(from) / REST_PART);
        let rest: u64 = rest.iter().sum();
        let state = limit.saturating_sub(PROGRAM_BYTES + BUFFERS * buffer + rest);
        // Below 147 MiB the minimum for entries assumes that the buffers are not full.
        let entries = (state - state / 8).max(limit / 16);
        Self {
            limit,
            buffer,
            clients: LEAST_CLIENTS_BYTES.max(buffer / 2),
            scan_views: limit / SCAN_VIEWS_PART,
            work: limit / WORK_PART,
            state: state.max(entries + entries / 7),
            entries,
        }
    }

    /// The most that entries may count in a state with this feature level and this usage.
    pub fn usable(&self, feature_level: u32, usage: &LimitsInfo) -> u64 {
        if feature_level < PACKED_LEVEL {
            return self.entries_of_release_0_3();
        }
        let history = (self.entries / HISTORY_PART).min(MAX_HISTORY_BYTES);
        let rounding = usage.allocated_bytes.saturating_sub(usage.bytes);
        let others = history + rounding + usage.session_bytes + usage.claims_bytes;
        let excess = others.saturating_sub(self.state - self.entries);
        let step = self.step();
        let lowered = self.entries.saturating_sub(excess.next_multiple_of(step));
        let usable = lowered.max(self.entries_of_release_0_3());
        // It rises again only by several steps, or it would change with each write.
        let is_near = (usable.saturating_sub(2 * step)..usable).contains(&usage.budget);
        if is_near && usable < self.entries { usage.budget } else { usable }
    }

    /// The usable memory changes in multiples of this.
    pub(super) fn step(&self) -> u64 {
        (self.entries / STEP_PART).max(1)
    }

    /// Nodes of release 0.3 need the data twice, and a cluster can roll back to it.
    fn entries_of_release_0_3(&self) -> u64 {
        let rest = self.limit.saturating_sub(128 * MIB + BUFFERS * self.buffer + self.scan_views);
        let parts = 2 * HISTORY_PART + HISTORY_PART / SESSIONS_PART + 1;
        (rest / parts * HISTORY_PART).max(self.limit / 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Watermarks;

    fn usable(limit_mib: u64, level: u32, usage: LimitsInfo) -> u64 {
        MemoryBudget::of(limit_mib * MIB).usable(level, &usage)
    }

    #[test]
    fn a_full_state_and_two_full_buffers_leave_a_reserve() {
        for limit in (256..5000).chain([1 << 20]).map(|mib| mib * MIB) {
            let MemoryBudget { buffer, state, .. } = MemoryBudget::of(limit);
            assert!(PROGRAM_BYTES + BUFFERS * buffer + state <= limit, "{limit}");
            let idle = 52 * MIB;
            assert!(idle + state + 2 * buffer < Watermarks::of(limit).used, "{limit}");
        }
    }

    #[test]
    fn more_memory_never_means_less_for_entries() {
        let entries: Vec<_> = (0..=1024).map(|mib| MemoryBudget::of(mib * MIB).entries).collect();
        assert!(entries.is_sorted());
        assert_eq!([0, 128, 256, 512].map(|mib| entries[mib] / MIB), [0, 8, 105, 315]);
        assert!(MemoryBudget::of(u64::MAX).entries > u64::MAX / 3);
    }

    #[test]
    fn a_cluster_that_can_roll_back_has_the_usable_memory_of_release_0_3() {
        let mib = [256, 512, 4096].map(|limit| usable(limit, 3, LimitsInfo::default()) / MIB);
        assert_eq!(mib, [32, 142, 1550]);
    }

    #[test]
    fn an_upgrade_never_lowers_the_usable_memory() {
        for limit in 128..5000 {
            let bytes = usable(limit, 3, LimitsInfo::default());
            let (allocated_bytes, session_bytes) = (bytes + bytes / 4, bytes / SESSIONS_PART);
            let usage = LimitsInfo { bytes, allocated_bytes, session_bytes, ..Default::default() };
            assert!(usable(limit, PACKED_LEVEL, usage) >= bytes, "{limit} MiB");
        }
    }

    #[test]
    fn rounding_and_sessions_take_their_excess_from_the_data() {
        let with = |rounding: u64, sessions: u64, budget: u64| {
            let (bytes, session_bytes) = (300 * MIB, sessions * MIB);
            let allocated_bytes = bytes + rounding * MIB;
            let usage =
                LimitsInfo { bytes, allocated_bytes, session_bytes, budget, ..Default::default() };
            usable(512, PACKED_LEVEL, usage)
        };
        assert_eq!([with(0, 0, 0), with(15, 10, 0), with(0, 0, 314 * MIB)], [315 * MIB; 3]);
        let lowered = with(40, 35, 315 * MIB);
        assert_eq!(lowered / MIB, 264);
        assert_eq!(with(39, 35, lowered), lowered, "it does not follow each write");
        assert!(with(30, 35, lowered) > lowered && with(42, 35, lowered) < lowered);
    }
}
