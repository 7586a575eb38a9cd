//! The *foreign* memory: what the cgroup counts besides this process's own pages. That is socket
//! queues, kernel tables, files in RAM, and other processes.

use std::{fs, path::PathBuf};

/// The lines of `memory.stat` that the kernel cannot reclaim without swap. See
/// admin-guide/cgroup-v2.rst in the kernel's documentation.
const UNRECLAIMABLE_V2: &[&str] =
    &["anon", "shmem", "kernel_stack", "pagetables", "percpu", "vmalloc", "slab_unreclaimable"];
/// cgroup v1 has only one figure for kernel memory, which includes caches. So that is left out.
const UNRECLAIMABLE_V1: &[&str] = &["total_rss", "total_shmem"];
/// The queues of sockets. Only cgroup v2 charges them.
const SOCKETS: &str = "sock";

/// The control group whose memory limit this process would reach first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cgroup {
    /// Its limit in bytes.
    pub limit: u64,
    /// Its directory.
    pub path: PathBuf,
}

/// What a cgroup counts besides the anonymous memory of this process, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Foreign {
    /// Memory that the kernel cannot reclaim, without the socket queues.
    others: u64,
    /// The socket queues; 0 in cgroup v1.
    sockets: u64,
    /// By how much the cgroup's limit exceeds that of the process. Foreign memory fills this first.
    slack: u64,
}

impl Cgroup {
    /// Reads `memory.stat`. `limit` is the memory limit of this process, and `own` its anonymous
    /// memory.
    pub(super) fn foreign(&self, limit: u64, own: u64) -> Foreign {
        let stat = fs::read_to_string(self.path.join("memory.stat")).unwrap_or_default();
        Foreign::of(&stat, own, self.limit.saturating_sub(limit))
    }
}

impl Foreign {
    fn of(stat: &str, own: u64, slack: u64) -> Self {
        let sum = |names: &[&str]| -> u64 {
            let lines = stat.lines().filter_map(|line| line.split_once(' '));
            let wanted = lines.filter(|(name, _)| names.contains(name));
            wanted.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
        };
        let all = sum(UNRECLAIMABLE_V1).max(sum(UNRECLAIMABLE_V2));
        Self { others: all.saturating_sub(own), sockets: sum(&[SOCKETS]), slack }
    }

    /// The foreign bytes that count towards the limit of the process. Sockets count once: by the
    /// process's estimate `own_sockets` or by the cgroup's figure, whichever gives the higher sum.
    pub(super) fn bytes(self, own_sockets: u64) -> u64 {
        let Self { others, sockets, slack } = self;
        (own_sockets + others.saturating_sub(slack)).max((others + sockets).saturating_sub(slack))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str =
        "cache 900\nrss 100\nshmem 30\ntotal_cache 900\ntotal_rss 120\ntotal_shmem 30\n";
    const V2: &str = "anon 120\nfile 900\nkernel 700\nkernel_stack 2\npagetables 3\nsock 40\n\
                      shmem 20\nanon_thp 60\nslab_reclaimable 690\nslab_unreclaimable 5\n";

    #[test]
    fn reclaimable_memory_does_not_count() {
        assert_eq!([V1, V2, ""].map(|stat| Foreign::of(stat, 100, 0).bytes(0)), [50, 90, 0]);
    }

    #[test]
    fn sockets_count_once() {
        let with_estimate = |stat| [10, 70].map(|own| Foreign::of(stat, 100, 0).bytes(own));
        assert_eq!([V1, V2].map(with_estimate), [[60, 120], [90, 120]]);
    }

    #[test]
    fn others_in_a_larger_group_take_its_slack_first() {
        assert_eq!([60, 1000].map(|slack| Foreign::of(V2, 100, slack).bytes(10)), [30, 10]);
    }
}
