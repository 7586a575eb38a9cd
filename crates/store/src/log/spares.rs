//! Spare files for the next segments: purged segments, and new files filled with zeros.
//!
//! Syncing a file whose blocks are already written needs no commit of the filesystem's journal,
//! which halves the time. So purged segments are reused, and a thread fills new files with zeros in
//! advance. If the writer is faster than that thread, it gets an empty file.
//!
//! One spare is kept even on a nearly full disk. It holds the entries of elections and membership
//! changes that must still be written. If no spare can be created, the node refuses writes as on a
//! full disk. But if the cause is a broken disk, the log goes on until one of its own writes fails,
//! which ends the node.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use tokio::time::Instant;

use super::segment::HEADER_BYTES;
use crate::{
    disk_work::DiskWork,
    error::StoreError,
    files::{self, SyncTarget, Syncer},
    steady::SteadyFile,
    throttle::Throttle,
};

/// How many zeros are written at a time: one page. After larger writes, the kernel would keep the
/// file in larger units and count a whole unit as written for each small entry.
const ZEROS: usize = 4096;
/// How many spares are kept while the disk has room. Under load, a snapshot releases as many
/// segments as are filled until the next snapshot.
const MAX_SPARES: usize = 16;
/// If the writer fills a segment in less time, the next spare is filled without throttling.
const QUICK: Duration = Duration::from_secs(1);
/// The delay after a failed attempt to create a file.
const RETRY: Duration = Duration::from_secs(1);

/// The file of a segment, used or spare.
#[derive(Debug, Clone)]
pub(super) struct SegmentFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<File>,
}

impl SegmentFile {
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        Ok(Self { path, file: Arc::new(file) })
    }

    /// The first `count` bytes, or the whole file if it is shorter.
    pub(super) fn start(&self, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        let read = files::read_up_to(&self.file, &mut bytes, 0)?;
        bytes.truncate(read);
        Ok(bytes)
    }

    /// Erases the header durably, so that no start finds entries in the file.
    pub(super) fn erase(&self, syncer: &dyn Syncer) -> io::Result<()> {
        self.file.write_all_at(&[0; HEADER_BYTES], 0)?;
        syncer.sync(&self.file, SyncTarget::Log)
    }

    /// The size of the file, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |meta| meta.len())
    }
}

/// The spare files of a log.
pub(super) struct Spares {
    dir: PathBuf,
    /// The size of a new file.
    segment_bytes: u64,
    work: DiskWork,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    ready: Vec<SegmentFile>,
    /// The number in the next file's name.
    next_name: u64,
    /// Why the last attempt to create a file failed.
    failure: Option<io::Error>,
    /// The disk is nearly full, so one spare is enough.
    is_disk_low: bool,
    stopped: bool,
    /// When the writer took its last file.
    taken_at: Option<Instant>,
    /// Whether the writer's previous segment lasted at least `QUICK`, so that filling the next
    /// spare may be throttled.
    has_time: bool,
}

impl Spares {
    /// Creates an empty set of spares for the log in `dir`. All existing files have numbers below
    /// `next_name`.
    pub(super) fn new(dir: &Path, segment_bytes: u64, next_name: u64, work: DiskWork) -> Self {
        let state = State { next_name, ..State::default() };
        let dir = dir.to_owned();
        Self { dir, segment_bytes, work, state: Mutex::new(state), changed: Condvar::new() }
    }

    /// Returns a file for the next segment. Its name is durable.
    pub(super) fn take(&self) -> io::Result<SegmentFile> {
        let ready = {
            let mut state = self.state.lock();
            let before = state.taken_at.replace(Instant::now());
            state.has_time = before.is_some_and(|before| before.elapsed() >= QUICK);
            state.ready.pop()
        };
        self.changed.notify_all();
        ready.map_or_else(|| self.create(), Ok)
    }

    /// Adds the file of a released segment.
    pub(super) fn put(&self, file: SegmentFile) {
        self.state.lock().ready.push(file);
        self.changed.notify_all();
    }

    /// False if there is no spare and creating one has failed, unless the disk is broken.
    pub(super) fn ok(&self) -> bool {
        let state = self.state.lock();
        !state.ready.is_empty() || state.failure.as_ref().is_none_or(is_broken)
    }

    /// Sets whether to keep only one spare because the disk is nearly full.
    pub(super) fn set_disk_low(&self, is_disk_low: bool) {
        let mut state = self.state.lock();
        if state.is_disk_low != is_disk_low {
            state.is_disk_low = is_disk_low;
            self.changed.notify_all();
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        let ready = self.state.lock().ready.clone();
        ready.iter().map(SegmentFile::bytes).sum()
    }

    /// The approximate size of all spares but one, which a nearly full disk would free. Makes no
    /// system call.
    pub(super) fn surplus_bytes(&self) -> u64 {
        self.state.lock().ready.len().saturating_sub(1) as u64 * self.segment_bytes
    }

    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Keeps the right number of spares until [`Spares::stop`].
    pub(super) fn run(&self) {
        let mut state = self.state.lock();
        while !state.stopped {
            let keep = if state.is_disk_low { 1 } else { MAX_SPARES };
            if state.ready.is_empty() {
                drop(state);
                let filled = self.create().and_then(|file| self.fill(file));
                state = self.state.lock();
                match filled {
                    Ok(file) => {
                        state.ready.push(file);
                        state.failure = None;
                    }
                    Err(error) => {
                        if state.failure.is_none() {
                            tracing::warn!(%error,
                                "cannot create a file for the next segment of the log");
                        }
                        state.failure = Some(error);
                        self.changed.wait_for(&mut state, RETRY);
                    }
                }
            } else if state.ready.len() > keep {
                // Remove the oldest spare. Newer ones are more likely in the page cache.
                let surplus = state.ready.remove(0);
                drop(state);
                let mut throttle = Throttle::begin();
                if let Err(error) = fs::remove_file(&surplus.path) {
                    tracing::warn!(%error, path = %surplus.path.display(),
                        "cannot remove a spare file of the log");
                }
                // Closing it frees its pages and blocks.
                drop(surplus);
                // Urgent on a nearly full disk.
                throttle.rest(|| keep < MAX_SPARES);
                state = self.state.lock();
            } else {
                self.changed.wait(&mut state);
            }
        }
    }

    /// Creates an empty file with a durable name.
    fn create(&self) -> io::Result<SegmentFile> {
        let name = {
            let mut state = self.state.lock();
            state.next_name += 1;
            state.next_name - 1
        };
        let path = self.dir.join(format!("{name:08}"));
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        files::sync_dir(&self.dir)?;
        Ok(SegmentFile { path, file: Arc::new(file) })
    }

    /// Fills a file with zeros, or removes it on an error.
    fn fill(&self, file: SegmentFile) -> io::Result<SegmentFile> {
        let zeros = [0; ZEROS];
        let write = || {
            let out = SteadyFile::new(file.file.try_clone()?);
            let mut out = out.announce_to(Some(self.work.clone()));
            let (mut left, mut throttle) = (self.segment_bytes, Throttle::begin());
            while left > 0 && !self.state.lock().stopped {
                let now = left.min(ZEROS as u64);
                out.write_all(&zeros[..now as usize])?;
                left -= now;
                throttle.rest(|| {
                    let state = self.state.lock();
                    !state.has_time || state.is_disk_low
                });
            }
            out.finish()
        };
        match write() {
            Ok(()) => Ok(file),
            Err(error) => {
                let _ = fs::remove_file(&file.path);
                Err(error)
            }
        }
    }
}

/// Whether the error is one of a broken disk, which free space would not repair.
fn is_broken(error: &io::Error) -> bool {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(StoreError::Io { source, .. }) => is_broken(source),
        _ => matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::ROFS)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SystemClock;

    #[test]
    fn a_broken_disk_is_not_a_full_one() {
        let dir = Path::new("unused");
        let spares = Spares::new(dir, 4096, 1, DiskWork::new(Arc::new(SystemClock::new())));
        let kinds = [(Errno::IO, true), (Errno::ROFS, true), (Errno::NOSPC, false)];
        for (errno, is_ok) in kinds {
            let of_directory = StoreError::io("sync the directory", dir)(errno.into());
            for error in [errno.into(), of_directory.into()] {
                spares.state.lock().failure = Some(error);
                assert_eq!(spares.ok(), is_ok, "{errno}");
            }
        }
    }
}
