//! Free space on the disk: refuses writes before the disk is full, and keeps a small reserve.
//!
//! The disk is the filesystem of the data directory, or the part of it that Larder may use
//! ([`DiskLimit`]). Kubernetes ends a pod that uses more than its volume's `sizeLimit`, although
//! the filesystem has room.
//!
//! A write that fails with "no space left" would stop the node. So [`SpaceWatch`] checks the free
//! space several times a second, and compares it with a threshold, the *watermark*:
//!
//! - Below the watermark, the node refuses writes, but still serves reads, votes and applies
//!   entries. Writes resume at 9/8 of the watermark.
//! - From twice the watermark on, the space is *ample*: optional files, such as further spare
//!   segments, may use it.
//!
//! Only a snapshot turns deleted data into free space. So the space for the next snapshot never
//! counts as free, and writes stop while a snapshot still fits.
//!
//! The reserve is a small file with allocated blocks. It is deleted when less than its size is
//! free, so that small files such as the identity and the vote can still be written. It is created
//! again when space allows.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use rustix::fs::FallocateFlags;

use super::{layout, snapshot};

/// The bytes that a data directory may take, or `None` for all of its filesystem.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskLimit(pub Option<u64>);

impl DiskLimit {
    /// The size of the disk, in bytes.
    ///
    /// # Errors
    /// The filesystem cannot be queried.
    pub fn total_bytes(self, dir: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(dir)?;
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);
        Ok(self.0.map_or(total, |limit| limit.min(total)))
    }

    /// The bytes that the data directory `dir` can still take.
    ///
    /// # Errors
    /// The filesystem or the directory cannot be queried.
    pub fn free_bytes(self, dir: &Path) -> io::Result<u64> {
        let free = free_bytes(dir)?;
        match self.0 {
            Some(limit) => Ok(free.min(limit.saturating_sub(used_bytes(dir)?))),
            None => Ok(free),
        }
    }

    /// A probe for [`SpaceWatch`] that applies this limit.
    pub fn probe(self) -> SpaceProbe {
        Arc::new(move |dir| self.free_bytes(dir))
    }
}

/// The bytes on disk of a directory and everything in it, as the kubelet counts them.
fn used_bytes(dir: &Path) -> io::Result<u64> {
    /// The unit of `st_blocks`, whatever the filesystem's block size is.
    const BLOCK: u64 = 512;
    let mut used = fs::symlink_metadata(dir)?.blocks().saturating_mul(BLOCK);
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let bytes = match entry.metadata() {
            Ok(about) if about.is_dir() => used_bytes(&entry.path()),
            about => about.map(|about| about.blocks().saturating_mul(BLOCK)),
        };
        used = used.saturating_add(match bytes {
            // It was removed meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            bytes => bytes?,
        });
    }
    Ok(used)
}

/// When to refuse writes, and how much space to reserve, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpacePolicy {
    /// Writes are refused below this much free space.
    pub watermark: u64,
    /// The size of the reserve file; 0 for none.
    pub reserve: u64,
}

impl SpacePolicy {
    /// The default for a disk of `total` bytes. The watermark is 5 % of it, between 16 MiB and 256
    /// MiB. The reserve is 1 MiB.
    pub fn for_disk(total: u64) -> Self {
        Self { watermark: (total / 20).clamp(16 << 20, 256 << 20), reserve: 1 << 20 }
    }
}

/// The bytes that an unprivileged user can still write to the filesystem of `dir`.
///
/// # Errors
/// The filesystem cannot be queried.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns the free bytes for [`SpaceWatch`]. Tests replace it.
pub type SpaceProbe = Arc<dyn Fn(&Path) -> io::Result<u64> + Send + Sync>;

/// A snapshot of up to this size fits into the reserve, and may exceed a [`DiskLimit`].
const TINY_SNAPSHOT_BYTES: u64 = 256 * 1024;

/// Watches the free space of a data directory.
pub struct SpaceWatch {
    dir: PathBuf,
    policy: SpacePolicy,
    probe: SpaceProbe,
    /// Whether the last check found enough space for writes.
    ok: AtomicBool,
    /// Whether the last check found ample space.
    ample: AtomicBool,
    /// The expected size of the snapshot that is being written, in bytes; 0 for none.
    expected: AtomicU64,
    /// The size that a snapshot of the present state would have.
    next_snapshot: AtomicU64,
    /// The free bytes at the last check, minus `pending`.
    unclaimed: AtomicU64,
    /// The free bytes at the last check, minus `reserved`.
    free: AtomicU64,
    /// The free bytes at the last check.
    unused: AtomicU64,
    /// The size of the snapshots at the last check.
    snapshots: AtomicU64,
}

impl SpaceWatch {
    /// Creates a watch and makes the first check.
    pub fn new(dir: &Path, policy: SpacePolicy, probe: SpaceProbe) -> Self {
        let (ok, ample) = (AtomicBool::new(true), AtomicBool::new(true));
        let watch = Self {
            dir: dir.to_owned(),
            policy,
            probe,
            ok,
            ample,
            expected: AtomicU64::new(0),
            next_snapshot: AtomicU64::new(0),
            unclaimed: AtomicU64::new(u64::MAX),
            free: AtomicU64::new(u64::MAX),
            unused: AtomicU64::new(0),
            snapshots: AtomicU64::new(0),
        };
        watch.check();
        watch
    }

    /// The bytes that the snapshot in progress will still take.
    fn pending(&self) -> u64 {
        match self.expected.load(Relaxed) {
            0 => 0,
            expected => expected.saturating_sub(snapshot::unfinished_bytes(&self.dir)),
        }
    }

    /// Keeps space for a snapshot of about `bytes` that is being written; 0 when it is finished.
    /// Otherwise writes could take the space that the snapshot needs later.
    pub fn expect_snapshot(&self, bytes: u64) {
        self.expected.store(bytes, Relaxed);
    }

    /// Keeps space for a snapshot of the present state, which has about `bytes`.
    pub fn reserve_for_snapshot(&self, bytes: u64) {
        self.next_snapshot.store(bytes, Relaxed);
    }

    /// The bytes kept for snapshots: the larger of the one in progress and the next one, minus the
    /// bytes already written.
    fn reserved(&self) -> u64 {
        let bytes = self.expected.load(Relaxed).max(self.next_snapshot.load(Relaxed));
        bytes.saturating_sub(snapshot::unfinished_bytes(&self.dir))
    }

    /// Whether the free space is above the watermark, counting the space kept for the next snapshot
    /// as free.
    pub fn is_above_watermark(&self) -> bool {
        self.unclaimed.load(Relaxed) >= self.policy.watermark
    }

    /// Whether the log may grow by entries that remove data. These may use the space of the next
    /// snapshot, and three quarters of the watermark.
    pub fn allows_removals(&self) -> bool {
        self.unclaimed.load(Relaxed) >= self.policy.watermark / 4
    }

    /// The free bytes above 5/4 of the watermark, as of the last check.
    pub fn headroom(&self) -> u64 {
        self.free.load(Relaxed).saturating_sub(self.policy.watermark / 4 * 5)
    }

    /// The free bytes, as of the last check.
    pub fn unused_bytes(&self) -> u64 {
        self.unused.load(Relaxed)
    }

    /// The size of the snapshots, as of the last check.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshots.load(Relaxed)
    }

    /// Whether a snapshot of `bytes` fits with a smaller margin than [`Self::fits`] needs. For a
    /// node that refuses writes, where only a snapshot can free space.
    pub fn barely_fits(&self, bytes: u64) -> bool {
        if bytes <= TINY_SNAPSHOT_BYTES {
            return free_bytes(&self.dir).is_ok_and(|free| free >= 2 * TINY_SNAPSHOT_BYTES);
        }
        self.leaves(bytes.min(self.policy.watermark / 4), bytes)
    }

    /// Whether the last check found ample space. Otherwise optional files must be deleted, before
    /// writes are refused.
    pub fn is_ample(&self) -> bool {
        self.ample.load(Relaxed)
    }

    /// Whether the last check found room for writes.
    pub fn ok(&self) -> bool {
        self.ok.load(Relaxed)
    }

    /// Whether a snapshot of `bytes` may be written now. Half the watermark must stay free.
    /// Snapshots are allowed even while writes are refused, because they allow the log to be
    /// purged.
    pub fn fits(&self, bytes: u64) -> bool {
        self.leaves(self.policy.watermark / 2, bytes)
    }

    /// Whether the space would be ample after writing a snapshot of `bytes`.
    pub fn is_ample_after(&self, bytes: u64) -> bool {
        self.leaves(2 * self.policy.watermark, bytes)
    }

    /// Whether the space would be ample after writing both a file of `bytes` and the next snapshot.
    pub fn is_ample_beside(&self, bytes: u64) -> bool {
        self.is_ample_after(bytes.saturating_add(self.reserved().saturating_sub(self.pending())))
    }

    /// Whether `least` bytes stay free after writing `bytes`.
    fn leaves(&self, least: u64, bytes: u64) -> bool {
        let needed = bytes.saturating_add(least).saturating_add(self.pending());
        // Do not block snapshots because the filesystem cannot be queried.
        (self.probe)(&self.dir).map_or(true, |free| free >= needed)
    }

    /// Checks the free space, and removes or creates the reserve. Called several times a second.
    pub fn check(&self) {
        // A failed query says nothing about the free space. If the disk is broken, the next sync
        // fails.
        let Ok(unused) = (self.probe)(&self.dir) else { return };
        let free = unused.saturating_sub(self.reserved());
        self.free.store(free, Relaxed);
        self.unused.store(unused, Relaxed);
        self.snapshots.store(snapshot::all_bytes(&self.dir), Relaxed);
        self.unclaimed.store(unused.saturating_sub(self.pending()), Relaxed);
        let SpacePolicy { watermark, reserve } = self.policy;
        self.ample.store(free >= 2 * watermark, Relaxed);
        let was_ok = self.ok();
        let resume_at = watermark.saturating_add(watermark / 8);
        let is_ok = free >= if was_ok { watermark } else { resume_at };
        if is_ok != was_ok {
            self.ok.store(is_ok, Relaxed);
            if is_ok {
                tracing::info!(
                    free,
                    watermark,
                    "the disk has enough free space again; accepting writes"
                );
            } else {
                tracing::error!(free, watermark, dir = %self.dir.display(),
                    "too little disk space; refusing writes until space is freed");
            }
        }
        let path = layout::reserve(&self.dir);
        if unused < reserve {
            // Ignore errors: the reserve may already be gone.
            let _ = fs::remove_file(&path);
        } else if reserve > 0
            && free >= resume_at.saturating_add(reserve)
            && !path.exists()
            && let Err(error) = make_reserve(&path, reserve)
        {
            tracing::warn!(%error, "cannot create the reserve file");
            let _ = fs::remove_file(&path);
        }
    }
}

/// Deletes the reserve if less than its size is free. A start calls this first, because it writes
/// the identity and opens the log before the space is watched, and the disk may have filled up
/// since.
pub(super) fn make_room(dir: &Path) {
    let path = layout::reserve(dir);
    if let (Ok(free), Ok(reserve)) = (free_bytes(dir), fs::metadata(&path))
        && free < reserve.len()
    {
        tracing::warn!(
            free,
            reserve = reserve.len(),
            "the disk is nearly full; deleting the reserve file"
        );
        let _ = fs::remove_file(&path);
    }
}

/// Creates a file with allocated blocks.
fn make_reserve(path: &Path, size: u64) -> io::Result<()> {
    let mut file = File::create(path)?;
    match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, size) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
            let zeros = vec![0; 64 * 1024];
            let mut left = size;
            while left > 0 {
                let now = left.min(zeros.len() as u64);
                file.write_all(&zeros[..now as usize])?;
                left -= now;
            }
            Ok(())
        }
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[test]
    fn writes_stop_below_the_watermark_and_resume_above_it() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(10_000));
        let probe: SpaceProbe = {
            let free = free.clone();
            Arc::new(move |_| Ok(free.load(Relaxed)))
        };
        let watch =
            SpaceWatch::new(dir.path(), SpacePolicy { watermark: 800, reserve: 100 }, probe);
        let reserve = layout::reserve(dir.path());
        let look = |bytes| {
            free.store(bytes, Relaxed);
            watch.check();
            (watch.ok(), reserve.exists())
        };
        assert_eq!(look(10_000), (true, true));
        assert_eq!(look(800), (true, true));
        assert_eq!(look(799), (false, true));
        assert_eq!(look(99), (false, false), "the reserve is deleted");
        assert_eq!(look(850), (false, false), "writes resume only above the watermark");
        assert_eq!(look(900), (true, false));
        assert_eq!(look(1_000), (true, true), "the reserve is created again");
        assert_eq!(fs::metadata(&reserve).unwrap().len(), 100);
    }

    #[test]
    fn snapshots_may_use_half_of_the_watermark() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(700));
        let probe: SpaceProbe = {
            let free = free.clone();
            Arc::new(move |_| Ok(free.load(Relaxed)))
        };
        let watch = SpaceWatch::new(dir.path(), SpacePolicy { watermark: 800, reserve: 0 }, probe);
        assert!(!watch.ok(), "writes are refused");
        assert_eq!([299, 300, 301].map(|bytes| watch.fits(bytes)), [true, true, false]);
        assert!(!watch.fits(u64::MAX));
        // On a small volume, a snapshot that fits is allowed.
        free.store(60 << 20, Relaxed);
        assert!(watch.fits(20 << 20));
    }

    #[test]
    fn a_snapshot_in_progress_keeps_the_space_that_it_still_needs() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(2_000));
        let probe: SpaceProbe = {
            let free = free.clone();
            Arc::new(move |_| Ok(free.load(Relaxed)))
        };
        let watch = SpaceWatch::new(dir.path(), SpacePolicy { watermark: 800, reserve: 0 }, probe);
        let is_ok = || {
            watch.check();
            watch.ok()
        };
        assert!(is_ok() && watch.fits(1_500));
        watch.expect_snapshot(1_500);
        assert!(!is_ok(), "writes would take its space");
        let snapshots = layout::snapshots(dir.path());
        fs::create_dir(&snapshots).unwrap();
        fs::write(snapshots.join("1.snap.0.tmp"), vec![0; 1_500]).unwrap();
        free.store(1_000, Relaxed);
        assert!(is_ok(), "it is written");
        watch.expect_snapshot(0);
        assert!(is_ok());
    }

    #[test]
    fn a_limit_counts_like_the_size_of_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let none = DiskLimit(None);
        assert_eq!(
            none.total_bytes(dir).unwrap(),
            DiskLimit(Some(u64::MAX)).total_bytes(dir).unwrap()
        );
        let limit = DiskLimit(Some(1 << 20));
        assert_eq!(limit.total_bytes(dir).unwrap(), 1 << 20);
        let before = limit.free_bytes(dir).unwrap();
        assert!(before <= 1 << 20);
        fs::create_dir_all(dir.join("log/inner")).unwrap();
        let mut file = File::create(dir.join("log/inner/file")).unwrap();
        file.write_all(&[1; 300_000]).unwrap();
        file.sync_all().unwrap();
        let taken = before - limit.free_bytes(dir).unwrap();
        assert!((300_000..400_000).contains(&taken), "{taken}");
        assert_eq!(DiskLimit(Some(100)).free_bytes(dir).unwrap(), 0);
    }

    #[test]
    fn the_default_policy_depends_on_the_size_of_the_disk() {
        let watermark = |total| SpacePolicy::for_disk(total).watermark;
        assert_eq!(
            [1 << 20, 1 << 30, 1 << 40].map(watermark),
            [16 << 20, (1 << 30) / 20, 256 << 20]
        );
    }
}
