//! The log's records, positions and options.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use uuid::Uuid;

#[cfg(doc)]
use super::Log;
use crate::{
    disk::{DiskLimit, SpacePolicy, SpaceProbe},
    disk_work::DiskWork,
    error::StoreError,
    files::{FileSyncer, Syncer},
    threshold,
    time::{Clock, SystemClock},
};

/// The most bytes of an entry's payload: 64 MiB.
pub const MAX_PAYLOAD_BYTES: usize = 64 * 1024 * 1024;

/// An entry of the log. Its payload is opaque to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The entry's index.
    pub index: u64,
    /// The term of the leader that proposed it.
    pub term: u64,
    /// The entry's kind: 0 blank, 1 commands, 2 membership.
    pub kind: u8,
    /// The entry's content, at most [`MAX_PAYLOAD_BYTES`].
    pub payload: Bytes,
}

impl Record {
    /// The entry's position.
    pub fn position(&self) -> Position {
        Position { term: self.term, index: self.index }
    }
}

/// The position of an entry in the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The term of the leader that proposed it.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// A vote in an election.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct VoteRecord {
    /// The term of the election.
    pub term: u64,
    /// The Raft id of the candidate.
    pub node: u64,
    /// Whether that candidate is known to have won.
    pub committed: bool,
}

/// The data that one sync made durable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SyncReport {
    /// The number of [`Log::append`] calls.
    pub appends: u64,
    /// The number of entries.
    pub records: u64,
    /// The size of their payloads, in bytes.
    pub bytes: u64,
    /// The duration of write and sync.
    pub duration: Duration,
}

/// Called by the writer thread after every sync. Must not block.
pub type OnSync = Arc<dyn Fn(SyncReport) + Send + Sync>;

/// Called once by the writer thread with the result. Must not block or append.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The options of a log. [`LogOptions::new`] sets the defaults.
#[derive(Clone)]
pub struct LogOptions {
    /// The data directory, not the log's directory in it.
    pub dir: PathBuf,
    /// The incarnation that the directory belongs to.
    pub incarnation: Uuid,
    /// The Raft group. Each directory has only group 0 so far.
    pub group: u32,
    /// How many bytes of the newest entries to keep in memory; by default 16 MiB. Followers and the
    /// state machine read these. Older entries come from the file, mostly through the page cache.
    pub tail_bytes: usize,
    /// How many more bytes of entries may wait for the writer; by default 64 MiB. A larger append
    /// waits until no other is queued.
    pub waiting_bytes: usize,
    /// The size of a segment in bytes; by default it depends on the filesystem. A larger entry gets
    /// its own segment.
    pub segment_bytes: Option<u64>,
    /// Called after every sync.
    pub on_sync: Option<OnSync>,
    /// Runs each part of [`Log::append`] and [`Log::read`] that waits for the disk, exactly once. A
    /// caller on an event loop can hand that over first.
    pub on_wait: fn(&mut dyn FnMut()),
    /// How much of its filesystem the data directory may take; by default all of it.
    pub disk_limit: DiskLimit,
    /// When [`Log::free_space_ok`] turns false; by default it depends on the size of the disk.
    pub space: Option<SpacePolicy>,
    /// Returns the free space; by default it queries the filesystem.
    pub space_probe: Option<SpaceProbe>,
    /// Syncs data to the disk; by default with `fdatasync`.
    pub syncer: Arc<dyn Syncer>,
    /// Measures the durations in reports.
    pub clock: Arc<dyn Clock>,
    /// Where the log announces what it does on the disk.
    pub disk_work: DiskWork,
}

impl LogOptions {
    /// The defaults, for group 0.
    pub fn new(dir: impl Into<PathBuf>, incarnation: Uuid) -> Self {
        let clock = Arc::new(SystemClock::new());
        Self {
            dir: dir.into(),
            incarnation,
            group: 0,
            tail_bytes: TAIL_BYTES.get(),
            waiting_bytes: 64 * 1024 * 1024,
            segment_bytes: None,
            on_sync: None,
            on_wait: |wait| wait(),
            disk_limit: DiskLimit::default(),
            space: None,
            space_probe: None,
            syncer: Arc::new(FileSyncer),
            clock: clock.clone(),
            disk_work: DiskWork::new(clock),
        }
    }
}

/// The default size of a segment on the smallest disks, in bytes.
const MIN_SEGMENT_BYTES: u64 = 1 << 20;
threshold! {
    /// The default size of a segment on large disks, in bytes. Each segment is an open file.
    pub(super) const MAX_SEGMENT_BYTES = 16 << 20, at least 32 * 1024;
    /// The default of [`LogOptions::tail_bytes`].
    pub(super) const TAIL_BYTES = 16 << 20, at least 0;
}

impl LogOptions {
    /// The size of the disk, in bytes.
    pub(super) fn disk_bytes(&self) -> Result<u64, StoreError> {
        let total = self.disk_limit.total_bytes(&self.dir);
        total.map_err(StoreError::io("learn the size of the disk of", &self.dir))
    }

    /// The size of a segment: 1/64 of the disk, at most 16 MiB. So a small volume has room for
    /// several segments.
    pub(super) fn segment_bytes(&self) -> Result<u64, StoreError> {
        let most = MAX_SEGMENT_BYTES.get() as u64;
        match self.segment_bytes {
            Some(bytes) => Ok(bytes),
            None => Ok((self.disk_bytes()? / 64).max(MIN_SEGMENT_BYTES).min(most)),
        }
    }
}

/// The log's state at startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The last vote.
    pub vote: Option<VoteRecord>,
    /// The position up to which the log was purged.
    pub purged: Option<Position>,
    /// The last entry, or the purged position if the log has no entries.
    pub last: Option<Position>,
    /// The committed position. After a crash it may lag by up to 100 ms.
    pub committed: Option<Position>,
}
