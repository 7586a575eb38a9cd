//! Measures the memory of this process.
//!
//! It combines three sources, and caches each reading briefly: the kernel's `/proc/self/statm`,
//! jemalloc's statistics, and the cgroup's `memory.stat`.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tikv_jemalloc_ctl::{Access, AsName, epoch, stats};
use tokio::time::Instant;

use super::cgroup::{Cgroup, Foreign};

/// For how long a reading of `statm` is cached. It takes some microseconds.
const KERNEL_AGE: Duration = Duration::from_millis(1);
/// For how long jemalloc's statistics are cached. Reading them takes some tens of microseconds.
const HEAP_AGE: Duration = Duration::from_millis(4);
/// For how long the cgroup's figures are cached. The kernel adds them up over all CPUs.
const GROUP_AGE: Duration = Duration::from_millis(200);

/// The size of jemalloc's pages. It is fixed when jemalloc is built, and may exceed the kernel's: a
/// build for arm64 has pages of 64 KiB.
pub fn allocator_page_bytes() -> u64 {
    static BYTES: LazyLock<usize> = LazyLock::new(|| {
        b"arenas.page\0".name().read().unwrap_or_else(|_| rustix::param::page_size())
    });
    *BYTES as u64
}

/// The memory of a process, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// All that is in RAM, with the queues of sockets, and with what else the control group cannot
    /// reclaim. The other figures are parts of it.
    pub resident: u64,
    /// The code, and the allocator's tables.
    pub program: u64,
    /// Free space in pages that also have allocations, and so cannot go back to the system.
    pub gaps: u64,
    /// Free pages, which go back to the system soon.
    pub spare: u64,
}

impl Usage {
    /// The resident memory that new allocations cannot reuse. The allocator's own count would be
    /// too high, because some large allocations are never touched.
    pub fn used(&self) -> u64 {
        self.resident.saturating_sub(self.gaps + self.spare)
    }
}

/// A cached reading, and when it was taken.
#[derive(Debug, Default)]
struct Recent<T>(Mutex<Option<(Instant, T)>>);

impl<T: Copy> Recent<T> {
    fn get(&self, most_age: Duration, read: impl FnOnce() -> T) -> T {
        let mut last = self.0.lock();
        last.take_if(|(at, _)| at.elapsed() > most_age);
        last.get_or_insert_with(|| (Instant::now(), read())).1
    }
}

/// The sources of measurements, and their cached readings.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// `/proc/self/statm`; `None` on a system without that file.
    statm: Option<File>,
    /// The resident bytes, and those of them that belong to files.
    kernel: Recent<Option<[u64; 2]>>,
    heap: Recent<Usage>,
    /// The control group, and the limit of this process.
    group: Option<(Cgroup, u64)>,
    foreign: Recent<Foreign>,
    /// This process's estimate of its socket queues: the sum of all `SocketCharge`s.
    pub(super) socket_bytes: AtomicU64,
}

impl Meter {
    pub(super) fn new() -> Self {
        Self { statm: File::open("/proc/self/statm").ok(), ..Self::default() }
    }

    /// The meter of a process with a limit.
    pub(super) fn with_limit(limit: u64, group: Option<Cgroup>) -> Self {
        Self { group: group.map(|group| (group, limit)), ..Self::new() }
    }

    pub(super) fn resident(&self) -> u64 {
        self.kernel().map_or_else(|| self.heap().resident, |[resident, _]| resident)
    }

    /// Forgets the cached reading of the kernel.
    pub(super) fn forget(&self) {
        *self.kernel.0.lock() = None;
    }

    pub(super) fn usage(&self) -> Usage {
        let heap = self.heap();
        let Some([resident, code]) = self.kernel() else { return heap };
        Usage { resident, program: code + heap.program, ..heap }
    }

    /// The resident bytes, with sockets and the cgroup's other memory, and the resident bytes that
    /// belong to files. They come from the second and third number of `statm`: see
    /// proc_pid_statm(5).
    fn kernel(&self) -> Option<[u64; 2]> {
        self.kernel.get(KERNEL_AGE, || {
            let mut text = [0; 128];
            let length = self.statm.as_ref()?.read_at(&mut text, 0).ok()?;
            let mut numbers = str::from_utf8(&text[..length]).ok()?.split(' ').skip(1);
            let pages: [u64; 2] = [numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?];
            let [resident, code] = pages.map(|pages| pages * rustix::param::page_size() as u64);
            let foreign = self.group.as_ref().map_or_else(Foreign::default, |(group, limit)| {
                self.foreign.get(GROUP_AGE, || group.foreign(*limit, resident.saturating_sub(code)))
            });
            Some([resident + foreign.bytes(self.socket_bytes.load(Relaxed)), code])
        })
    }

    /// The usage by jemalloc's statistics alone.
    fn heap(&self) -> Usage {
        self.heap.get(HEAP_AGE, || {
            // The allocator updates its statistics only on request.
            let _ = epoch::advance();
            let all = [
                stats::resident::read(),
                stats::metadata::read(),
                stats::active::read(),
                stats::allocated::read(),
            ];
            let [resident, program, active, allocated] = all.map(|bytes| bytes.unwrap_or(0) as u64);
            let spare = resident.saturating_sub(program + active);
            Usage { resident, program, gaps: active.saturating_sub(allocated), spare }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_allocations_leave_gaps() {
        let mut all: Vec<_> = (0..32 * 1024).map(|_| Some(vec![7_u8; 1024])).collect();
        all.iter_mut().step_by(2).for_each(|one| *one = None);
        let Usage { resident, gaps, .. } = Meter::new().usage();
        assert!(resident >= 32 << 20 && gaps >= 8 << 20, "{resident}, {gaps}");
        drop(std::hint::black_box(all));
    }
}
