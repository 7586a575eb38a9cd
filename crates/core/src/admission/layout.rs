//! The four parts of a node's memory limit, which add up to 97 % of it.
//!
//! Only the data are held to their part by a count. The [`pool`](super::pool) measures what is
//! free, so it also gets whatever the other parts leave unused.

const MIB: u64 = 1 << 20;
/// The code, the threads, and the tables of the allocator and of openraft.
const PROCESS_BYTES: u64 = 48 * MIB;
/// What Raft takes without asking: an append as it arrives, its entry, and its new values.
pub(super) const UNASKED_BYTES: u64 = 16 * MIB;
/// The connections of eight other members. Their writes need grants, and they share the log's
/// entries, so they take nothing else.
const MEMBERS_BYTES: u64 = 8 * MIB;

/// The parts of a memory limit, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// An empty node.
    pub process: u64,
    /// The replicated state. [`memory_budget`](super::memory_budget) divides it.
    pub data: u64,
    /// What Raft and apply need to make progress, and the newest entries of the log.
    pub raft: u64,
    /// The least that is left for everything else, also on a full node.
    pub pool: u64,
}

impl Layout {
    /// Divides a memory limit.
    pub fn of(limit: u64) -> Self {
        // What snapshots retain grows with the data, also where the queues no longer grow.
        let growing: u64 = [256, 4096].iter().map(|mib| limit.saturating_sub(mib * MIB) / 16).sum();
        let queue = queue_bytes(Some(limit)) as u64;
        let data = limit.saturating_sub(96 * MIB + 5 * queue + growing);
        let (process, raft) = (PROCESS_BYTES, queue + UNASKED_BYTES + MEMBERS_BYTES);
        Self { process, data, raft, pool: Self::sum(limit).saturating_sub(process + data + raft) }
    }

    /// What the parts of a limit add up to.
    pub(super) fn sum(limit: u64) -> u64 {
        limit / 100 * 97
    }
}

/// The size of each queue that fills under load. The minimum fits a full batch and the next one.
/// Beyond the maximum, a disk or network gets no faster.
pub fn queue_bytes(limit: Option<u64>) -> usize {
    (limit.unwrap_or(u64::MAX) / 64).clamp(8 * MIB, 64 * MIB) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::ValueLimit;

    fn limits() -> impl Iterator<Item = u64> {
        (256..5000).chain([1 << 16, 1 << 20]).map(|mib| mib * MIB)
    }

    /// A node has one largest write three times: as its request, its pieces and its values.
    #[test]
    fn the_parts_add_up_and_the_pool_holds_the_largest_write() {
        for limit in limits() {
            let Layout { process, data, raft, pool } = Layout::of(limit);
            assert!(process + data + raft + pool <= limit * 97 / 100, "{limit}");
            let values = ValueLimit::of_memory(limit);
            assert!(3 * values.write_bytes() as u64 <= pool, "{limit}");
            assert!(values.write_bytes() as u64 + values.allowance() <= pool, "{limit}");
        }
    }

    /// With less, an upgrade would evict keys.
    #[test]
    fn the_data_have_as_much_as_in_release_0_7() {
        let data = [256, 512, 1024, 4096, 16_384].map(|mib| Layout::of(mib * MIB).data / MIB);
        assert_eq!(data, [120, 360, 800, 3440, 14_192]);
    }
}
