//! Snapshot files: the state at a log position, as a sequence of opaque sections.
//!
//! # Flow
//!
//! - Writing: [`Snapshots::begin`], [`SnapshotWriter::write_section`]...,
//!   [`SnapshotWriter::finish`].
//! - Sending: [`SnapshotFile::raw_blocks`], then the [`SnapshotEnd`].
//! - Receiving: [`Snapshots::begin`], [`SnapshotWriter::write_raw_block`]...,
//!   [`SnapshotWriter::finish_received`].
//! - Startup: [`Snapshots::newest`], [`SnapshotFile::sections`].
//!
//! # Format 1
//!
//! Integers are big-endian.
//!
//! | part | bytes | field |
//! |---|---|---|
//! | header | 8 | magic `LRDRSNAP` |
//! | | 4 | format |
//! | | 4 | length of the rest of the header, without its checksum |
//! | | 16, 16, 4 | cluster id, incarnation, group |
//! | | 17 | last applied position: 1, term, index; or 17 zeros |
//! | | 17 | position of the membership: the same |
//! | | 4, ... | length of the membership, and its bytes |
//! | | 4 | CRC32C of the header so far |
//! | block | 4 | compressed length, more than 0 |
//! | | 4 | uncompressed length |
//! | | 4 | CRC32C of the two lengths and the compressed bytes |
//! | | ... | LZ4 block: sections, each as a 4-byte length and its bytes |
//! | end | 4 | 0 |
//! | | 8, 8 | number of blocks, total uncompressed bytes |
//! | | 4 | CRC32C over the blocks' CRCs in order |
//! | | 4 | CRC32C of the end so far |
//!
//! # Invariants
//!
//! - A file under its final name is complete: it was synced before it was renamed.
//! - A damaged newest snapshot is an error and never treated as missing, because the log before it
//!   is gone.
//! - Lengths are checked before memory is allocated.
//!
//! # What is not here
//!
//! The content, version and checksum of sections (`state`), and the decision when to take a
//! snapshot (`raft`).

mod format;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

pub use self::{
    format::{MAX_BLOCK_BYTES, MAX_MEMBERSHIP_BYTES, MAX_SECTION_BYTES},
    read::{RawBlocks, Sections, SnapshotFile},
    write::SnapshotWriter,
};
use super::{
    disk_work::DiskWork, error::StoreError, files, identity::ClusterId, layout, log::Position,
};

/// The metadata of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The cluster.
    pub cluster: ClusterId,
    /// The incarnation of the member that stores it.
    pub incarnation: Uuid,
    /// The Raft group.
    pub group: u32,
    /// The last entry that it covers.
    pub last: Option<Position>,
    /// The position of the membership's entry.
    pub membership_at: Option<Position>,
    /// The encoded membership, at most [`MAX_MEMBERSHIP_BYTES`].
    pub membership: Bytes,
}

/// A summary of a snapshot's blocks, identical on every node that has the snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotEnd {
    /// The number of blocks.
    pub blocks: u64,
    /// Their total uncompressed size, in bytes.
    pub uncompressed: u64,
    /// CRC32C over their CRCs in order.
    pub checksum: u32,
}

/// The snapshots of a data directory. Clones share their state.
#[derive(Debug, Clone)]
pub struct Snapshots {
    dir: PathBuf,
    incarnation: Uuid,
    group: u32,
    /// Numbers the temporary files.
    counter: Arc<AtomicU64>,
    /// Locked while files are renamed, removed, or found by name and opened.
    names: Arc<Mutex<Names>>,
    work: Option<DiskWork>,
}

/// Whether new snapshots are refused.
#[derive(Debug, Default)]
struct Names {
    closed: bool,
}

const SUFFIX: &str = ".snap";
const TEMPORARY: &str = ".tmp";

impl Snapshots {
    /// Opens the snapshots of the data directory `dir`, and removes unfinished ones.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(dir: &Path, incarnation: Uuid, group: u32) -> Result<Self, StoreError> {
        let dir = layout::snapshots(dir);
        files::create_dir(&dir)?;
        for entry in fs::read_dir(&dir).map_err(StoreError::io("list", &dir))? {
            let path = entry.map_err(StoreError::io("list", &dir))?.path();
            if path.as_os_str().to_string_lossy().ends_with(TEMPORARY) {
                files::remove(&path)?;
            }
        }
        // The log is purged up to the newest snapshot, so its name must be durable. A process that
        // was killed after the rename may not have synced it.
        files::sync_dir(&dir)?;
        let (counter, names) = (Arc::default(), Arc::default());
        Ok(Self { dir, incarnation, group, counter, names, work: None })
    }

    /// Announces what is done on the disk.
    pub fn announce_to(self, work: DiskWork) -> Self {
        Self { work: Some(work), ..self }
    }

    /// Like [`Snapshots::newest`], for a snapshot of any group below the directory `dir`.
    pub(super) fn find(dir: &Path, incarnation: Uuid) -> Result<Option<SnapshotFile>, StoreError> {
        let snapshots = layout::snapshots(dir);
        if !snapshots.exists() {
            return Ok(None);
        }
        let Some(path) = list(&snapshots, "")?.pop() else { return Ok(None) };
        let file = SnapshotFile::open(&path)?;
        check_incarnation(&path, file.meta(), incarnation)?;
        Ok(Some(file))
    }

    /// Begins a snapshot. It takes effect only when finished.
    ///
    /// # Errors
    /// The incarnation or group differs from this directory's, or the membership is too large. I/O
    /// errors.
    pub fn begin(&self, meta: SnapshotMeta) -> Result<SnapshotWriter, StoreError> {
        self.check(&self.dir, &meta)?;
        let position = meta.last.unwrap_or_default();
        let name =
            format!("{:08x}-{:016x}-{:016x}{SUFFIX}", self.group, position.index, position.term);
        let number = self.counter.fetch_add(1, Relaxed);
        let temporary = self.dir.join(format!("{name}.{number}{TEMPORARY}"));
        SnapshotWriter::create(self.clone(), meta, temporary, self.dir.join(name))
    }

    fn check(&self, path: &Path, meta: &SnapshotMeta) -> Result<(), StoreError> {
        check_incarnation(path, meta, self.incarnation)?;
        if meta.group != self.group {
            let why = format!("it belongs to group {}, not {}", meta.group, self.group);
            return Err(StoreError::damaged(path, why));
        }
        Ok(())
    }

    /// Opens the newest snapshot, or returns `None` if there never was one. Verifies the header and
    /// the end; reading verifies the blocks.
    ///
    /// # Errors
    /// The snapshot is damaged, belongs to another incarnation or has a newer format. I/O errors.
    pub fn newest(&self) -> Result<Option<SnapshotFile>, StoreError> {
        let names = self.lock_names();
        let Some(path) = self.list()?.pop() else { return Ok(None) };
        let file = SnapshotFile::open(&path)?;
        drop(names);
        self.check(&path, file.meta())?;
        Ok(Some(file))
    }

    /// Prevents unfinished snapshots from being finished. The directory is about to belong to
    /// another member, and a snapshot that is being written or received must not end up there.
    pub fn close(&self) {
        self.lock_names().closed = true;
    }

    fn lock_names(&self) -> MutexGuard<'_, Names> {
        self.names.lock()
    }

    /// The snapshot files of this group, oldest first.
    fn list(&self) -> Result<Vec<PathBuf>, StoreError> {
        list(&self.dir, &format!("{:08x}-", self.group))
    }

    /// Removes all snapshots except the newest.
    fn remove_older(&self) -> Result<(), StoreError> {
        let mut paths = self.list()?;
        paths.pop();
        paths.iter().try_for_each(|path| match fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(StoreError::Io { doing: "remove", path: path.clone(), source: e })
            }
            _ => Ok(()),
        })
    }
}

/// The size of the snapshots that are being written in the data directory `dir`, in bytes.
pub(super) fn unfinished_bytes(dir: &Path) -> u64 {
    bytes_of_files(dir, TEMPORARY)
}

/// The size of all snapshots in the data directory `dir`, finished or not, in bytes.
pub(super) fn all_bytes(dir: &Path) -> u64 {
    bytes_of_files(dir, "")
}

fn bytes_of_files(dir: &Path, suffix: &str) -> u64 {
    let Ok(entries) = fs::read_dir(layout::snapshots(dir)) else { return 0 };
    let files =
        entries.flatten().filter(|entry| entry.file_name().to_string_lossy().ends_with(suffix));
    files.filter_map(|entry| entry.metadata().ok()).map(|about| about.len()).sum()
}

/// The snapshot files whose names begin with `prefix`, oldest first.
fn list(dir: &Path, prefix: &str) -> Result<Vec<PathBuf>, StoreError> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(StoreError::io("list", dir))? {
        let entry = entry.map_err(StoreError::io("list", dir))?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(prefix) && name.ends_with(SUFFIX) {
            paths.push(entry.path());
        }
    }
    // Names sort by position.
    paths.sort();
    Ok(paths)
}

fn check_incarnation(path: &Path, meta: &SnapshotMeta, expected: Uuid) -> Result<(), StoreError> {
    if meta.incarnation == expected {
        return Ok(());
    }
    Err(StoreError::OtherIncarnation { path: path.to_owned(), found: meta.incarnation, expected })
}
