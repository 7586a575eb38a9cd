//! Small files that survive a crash at any moment.
//!
//! - [`replace`] writes a new file, syncs it, renames it over the previous one and syncs the
//!   directory. It suits files that rarely change: identity and format.
//! - [`SlotFile`] keeps a record in two checksummed slots of a file of fixed size. It overwrites
//!   them in place and syncs with `fdatasync`, without a change of metadata. It suits files that
//!   change often, the vote and the mark, and works even when the disk is full.
//!
//! # After a failed sync
//!
//! Linux marks the pages of a failed write as clean. They can still be read, but no later sync
//! writes them. So a start may read data that is not on the disk, and a sync alone does not help.
//! Whatever a start relies on and an earlier run may have failed to sync is therefore written
//! again: the slots here, and the end of the log in `log::recover`. A file that [`replace`] writes
//! gets its name only after its sync succeeded. A start syncs the directories, because a killed
//! process may not have synced the last name.
//!
//! [`Decoder`] reads fields from untrusted bytes.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustix::fs::{FlockOperation, flock};

use super::error::StoreError;
use crate::planted::{self, Bug};

/// The kind of file that a sync is for. Tests delay or fail the syncs of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncTarget {
    /// A segment of the log.
    Log,
    /// The vote file.
    Vote,
    /// The mark file.
    Mark,
}

/// Flushes a file to stable storage. Tests replace it to inject faults.
pub trait Syncer: Send + Sync {
    /// Returns once everything written to `file` so far is on stable storage.
    ///
    /// # Errors
    /// I/O errors. A failed sync is never retried, because the state of the disk is then unknown.
    fn sync(&self, file: &File, target: SyncTarget) -> io::Result<()>;
}

/// `fdatasync`.
#[derive(Debug, Clone, Copy, Default)]
pub struct FileSyncer;

impl Syncer for FileSyncer {
    fn sync(&self, file: &File, _target: SyncTarget) -> io::Result<()> {
        match file.sync_data() {
            Err(_) if planted::has(Bug::IgnoredSyncError) => Ok(()),
            synced => synced,
        }
    }
}

/// Syncs a directory, which makes the names in it durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    File::open(dir).and_then(|d| d.sync_all()).map_err(StoreError::io("sync the directory", dir))
}

/// Creates a directory and its parents, durably.
pub(crate) fn create_dir(dir: &Path) -> Result<(), StoreError> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    if !parent.exists() {
        create_dir(parent)?;
    }
    match fs::create_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => {
            return Err(StoreError::Io {
                doing: "create the directory",
                path: dir.to_owned(),
                source: e,
            });
        }
        _ => {}
    }
    sync_dir(parent)
}

/// Locks a file or directory in the data directory `dir` until the file is closed.
pub(crate) fn lock(file: &File, path: &Path, dir: &Path) -> Result<(), StoreError> {
    match flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(StoreError::InUse { dir: dir.to_owned() }),
        Err(e) => Err(StoreError::Io { doing: "lock", path: path.to_owned(), source: e.into() }),
    }
}

/// The temporary name that [`replace`] uses.
fn temporary(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    name.into()
}

/// Replaces a file's content atomically and durably.
pub fn replace(path: &Path, content: &[u8]) -> Result<(), StoreError> {
    let temp = temporary(path);
    let mut file = File::create(&temp).map_err(StoreError::io("create", &temp))?;
    file.write_all(content).map_err(StoreError::io("write", &temp))?;
    file.sync_all().map_err(StoreError::io("sync", &temp))?;
    fs::rename(&temp, path).map_err(StoreError::io("rename to", path))?;
    match path.parent() {
        Some(parent) => sync_dir(parent),
        None => Ok(()),
    }
}

/// Reads a small file, or returns `None` if it does not exist. More than `limit` bytes are an
/// error.
pub(crate) fn read_small(path: &Path, limit: u64) -> Result<Option<Vec<u8>>, StoreError> {
    let length = match fs::metadata(path) {
        Ok(meta) => meta.len(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => {
            return Err(StoreError::Io { doing: "inspect", path: path.to_owned(), source: e });
        }
    };
    if length > limit {
        return Err(StoreError::damaged(
            path,
            format!("it has {length} bytes, and the limit is {limit}"),
        ));
    }
    fs::read(path).map(Some).map_err(StoreError::io("read", path))
}

/// Removes a file or directory tree, if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), StoreError> {
    let removed = match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(e) => Err(e),
    };
    match removed {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(StoreError::Io { doing: "remove", path: path.to_owned(), source: e })
        }
        _ => Ok(()),
    }
}

/// Reads big-endian fields from untrusted bytes. Every read checks the length first.
pub(crate) struct Decoder<'a> {
    rest: &'a [u8],
}

/// The bytes end early, or a field is invalid.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Malformed;

impl<'a> Decoder<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub(crate) fn bytes(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let (head, tail) = self.rest.split_at_checked(count).ok_or(Malformed)?;
        self.rest = tail;
        Ok(head)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        self.bytes(N)?.try_into().map_err(|_| Malformed)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.array::<1>()?[0])
    }

    pub(crate) fn u16(&mut self) -> Result<u16, Malformed> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Malformed> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_be_bytes)
    }

    /// A flag: 0 or 1. Any other value is malformed.
    pub(crate) fn flag(&mut self) -> Result<bool, Malformed> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed),
        }
    }

    /// Fails if any bytes are left.
    pub(crate) fn end(self) -> Result<(), Malformed> {
        if self.rest.is_empty() { Ok(()) } else { Err(Malformed) }
    }
}

/// The distance between the slots, in bytes. Each slot has its own disk block, so one bad block
/// cannot damage both.
const SLOT_STRIDE: u64 = 4096;
/// Magic, format, sequence, length.
const SLOT_HEADER: usize = 8 + 4 + 8 + 4;
/// The largest payload, in bytes.
const SLOT_PAYLOAD: usize = 512;

/// A record in two checksummed slots.
///
/// An interrupted write damages one slot, and the other still holds the previous record.
/// [`SlotFile::write_both`] writes and syncs one slot after the other, so the new record then
/// survives the loss of either slot.
pub(crate) struct SlotFile {
    file: File,
    path: PathBuf,
    magic: [u8; 8],
    format: u32,
    /// The number of the newest record. Of two valid slots, the higher number wins.
    sequence: u64,
    /// The slot to overwrite next: 0 or 1.
    next_slot: u64,
    syncer: Arc<dyn Syncer>,
    target: SyncTarget,
}

/// Identifies a kind of slot file.
#[derive(Clone, Copy)]
pub(crate) struct SlotKind {
    pub(crate) magic: [u8; 8],
    pub(crate) format: u32,
    pub(crate) target: SyncTarget,
}

fn open_slots(path: &Path, may_write: bool) -> Result<File, StoreError> {
    OpenOptions::new().read(true).write(may_write).open(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            StoreError::Missing { path: path.to_owned(), why: "the directory holds a log".into() }
        }
        _ => StoreError::io("open", path)(error),
    })
}

/// The newest valid record of a [`SlotFile`].
struct NewestSlot {
    /// The number of its slot.
    newest: usize,
    sequence: u64,
    payload: Vec<u8>,
    /// How many slots are valid.
    whole: usize,
}

fn newest_slot(file: &File, path: &Path, kind: SlotKind) -> Result<NewestSlot, StoreError> {
    let mut found: [Option<(u64, Vec<u8>)>; 2] = [None, None];
    for (slot, found) in (0_u64..).zip(&mut found) {
        let mut bytes = [0; SLOT_HEADER + SLOT_PAYLOAD + 4];
        let read = read_up_to(file, &mut bytes, slot * SLOT_STRIDE)
            .map_err(StoreError::io("read", path))?;
        *found = decode_slot(path, &bytes[..read], kind)?;
    }
    let whole = found.iter().flatten().count();
    let newest = match &found {
        [Some(a), Some(b)] => usize::from(b.0 > a.0),
        [first, _] => usize::from(first.is_none()),
    };
    let damaged = || StoreError::damaged(path, "neither of its two slots has a valid checksum");
    let (sequence, payload) = found[newest].take().ok_or_else(damaged)?;
    Ok(NewestSlot { newest, sequence, payload, whole })
}

impl SlotFile {
    /// Creates a file with this record in both slots. The caller syncs the directory.
    pub(crate) fn create(
        path: &Path,
        kind: SlotKind,
        syncer: Arc<dyn Syncer>,
        payload: &[u8],
    ) -> Result<Self, StoreError> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(path)
            .map_err(StoreError::io("create", path))?;
        // Write zeros rather than leave a hole, so that later writes need no new block.
        file.write_all_at(&[0; 2 * SLOT_STRIDE as usize], 0)
            .map_err(StoreError::io("write", path))?;
        file.sync_all().map_err(StoreError::io("sync", path))?;
        let mut slots = Self {
            file,
            path: path.to_owned(),
            magic: kind.magic,
            format: kind.format,
            sequence: 0,
            next_slot: 0,
            syncer,
            target: kind.target,
        };
        slots.write_both(payload).map_err(StoreError::io("write", path))?;
        Ok(slots)
    }

    /// Opens a file and returns its newest valid record, after writing it durably into both slots.
    /// That also repairs a damaged slot.
    pub(crate) fn open(
        path: &Path,
        kind: SlotKind,
        syncer: Arc<dyn Syncer>,
    ) -> Result<(Self, Vec<u8>), StoreError> {
        let file = open_slots(path, true)?;
        let NewestSlot { newest, sequence, payload, whole } = newest_slot(&file, path, kind)?;
        let next_slot = 1 - newest as u64;
        let (magic, format, target) = (kind.magic, kind.format, kind.target);
        let slots = Self {
            file,
            path: path.to_owned(),
            magic,
            format,
            sequence,
            next_slot,
            syncer,
            target,
        };
        // The newest record may be only in the page cache. Then the other slot is the one that the
        // disk surely has, so it must not be overwritten first.
        let first = if whole < 2 {
            tracing::warn!(path = %path.display(),
                "one of two slots is damaged; restoring it from the other");
            next_slot
        } else {
            1 - next_slot
        };
        slots.write_slots(first, &payload).map_err(StoreError::io("write", path))?;
        Ok((slots, payload))
    }

    /// Returns the newest valid record, and writes nothing.
    pub(crate) fn read(path: &Path, kind: SlotKind) -> Result<Vec<u8>, StoreError> {
        Ok(newest_slot(&open_slots(path, false)?, path, kind)?.payload)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the record into the older slot and syncs.
    pub(crate) fn write_next(&mut self, payload: &[u8]) -> io::Result<()> {
        self.sequence += 1;
        self.write_slot(self.next_slot, payload)?;
        self.next_slot = 1 - self.next_slot;
        Ok(())
    }

    /// Writes the record into the older slot and syncs, then does the same for the other slot.
    pub(crate) fn write_both(&mut self, payload: &[u8]) -> io::Result<()> {
        self.sequence += 1;
        self.write_slots(self.next_slot, payload)
    }

    /// Writes the record into the slot `first` and syncs, then does the same for the other slot.
    fn write_slots(&self, first: u64, payload: &[u8]) -> io::Result<()> {
        self.write_slot(first, payload)?;
        self.write_slot(1 - first, payload)
    }

    fn write_slot(&self, slot: u64, payload: &[u8]) -> io::Result<()> {
        if payload.len() > SLOT_PAYLOAD {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the record does not fit into its slot",
            ));
        }
        let mut bytes = Vec::with_capacity(SLOT_HEADER + payload.len() + 4);
        bytes.extend_from_slice(&self.magic);
        bytes.extend_from_slice(&self.format.to_be_bytes());
        bytes.extend_from_slice(&self.sequence.to_be_bytes());
        bytes.extend_from_slice(&(payload.len() as u32).to_be_bytes());
        bytes.extend_from_slice(payload);
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_be_bytes());
        self.file.write_all_at(&bytes, slot * SLOT_STRIDE)?;
        self.syncer.sync(&self.file, self.target)
    }
}

/// Reads until the buffer is full or the file ends.
pub(crate) fn read_up_to(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(filled)
}

/// Decodes a slot into its sequence number and payload, or returns `None` if it is damaged. A valid
/// slot of a newer format is an error.
fn decode_slot(
    path: &Path,
    bytes: &[u8],
    kind: SlotKind,
) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
    let parse = || -> Result<Option<(u32, u64, Vec<u8>)>, Malformed> {
        let mut decoder = Decoder::new(bytes);
        let magic: [u8; 8] = decoder.array()?;
        let format = decoder.u32()?;
        let sequence = decoder.u64()?;
        let length = decoder.u32()? as usize;
        if magic != kind.magic || length > SLOT_PAYLOAD {
            return Ok(None);
        }
        let payload = decoder.bytes(length)?;
        let whole = decoder.u32()? == crc32c::crc32c(&bytes[..SLOT_HEADER + length]);
        Ok(whole.then(|| (format, sequence, payload.to_vec())))
    };
    match parse() {
        Ok(Some((format, ..))) if format > kind.format => Err(StoreError::NewerFormat {
            path: path.to_owned(),
            found: format,
            known: kind.format,
        }),
        Ok(Some((_, sequence, payload))) => Ok(Some((sequence, payload))),
        Ok(None) | Err(Malformed) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    const KIND: SlotKind = SlotKind { magic: *b"LRDRTEST", format: 1, target: SyncTarget::Vote };

    fn syncer() -> Arc<dyn Syncer> {
        Arc::new(FileSyncer)
    }

    #[test]
    fn a_slot_file_reads_back_its_newest_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("slots");
        let mut slots = SlotFile::create(&path, KIND, syncer(), b"zero").unwrap();
        for i in 1..=5_u8 {
            slots.write_next(&[i]).unwrap();
            assert_eq!(SlotFile::open(&path, KIND, syncer()).unwrap().1, [i]);
        }
    }

    #[test]
    fn after_write_both_either_slot_may_be_damaged_at_any_byte() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("slots");
        let mut slots = SlotFile::create(&path, KIND, syncer(), b"old").unwrap();
        slots.write_next(b"older").unwrap();
        slots.write_both(b"the vote").unwrap();
        let whole = fs::read(&path).unwrap();
        for slot in 0..2 {
            for at in 0..SLOT_HEADER + 8 + 4 {
                let mut bytes = whole.clone();
                bytes[slot * SLOT_STRIDE as usize + at] ^= 0x10;
                fs::write(&path, &bytes).unwrap();
                assert_eq!(
                    SlotFile::open(&path, KIND, syncer()).unwrap().1,
                    b"the vote",
                    "slot {slot} byte {at}"
                );
                let mended = fs::read(&path).unwrap();
                let other = (1 - slot) * SLOT_STRIDE as usize;
                assert_eq!(
                    mended[slot * SLOT_STRIDE as usize..][..SLOT_HEADER + 12],
                    mended[other..][..SLOT_HEADER + 12]
                );
            }
        }
    }

    #[test]
    fn opening_writes_the_newest_record_again_and_into_both_slots() {
        /// The synced content of the slots, in order.
        struct Synced(Mutex<Vec<[Vec<u8>; 2]>>);
        impl Syncer for Synced {
            fn sync(&self, file: &File, _: SyncTarget) -> io::Result<()> {
                let slot = |slot: u64| {
                    let mut bytes = vec![0; SLOT_HEADER + 3];
                    file.read_exact_at(&mut bytes, slot * SLOT_STRIDE).unwrap();
                    bytes.split_off(SLOT_HEADER)
                };
                self.0.lock().push([slot(0), slot(1)]);
                Ok(())
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("slots");
        let mut slots = SlotFile::create(&path, KIND, syncer(), b"old").unwrap();
        for (newest, older) in [(0, 1), (1, 0)] {
            slots.write_both(b"old").unwrap();
            slots.next_slot = newest;
            slots.write_next(b"new").unwrap();
            let synced = Arc::new(Synced(Mutex::default()));
            assert_eq!(SlotFile::open(&path, KIND, synced.clone()).unwrap().1, b"new");
            let synced = synced.0.lock();
            assert_eq!(synced.len(), 2, "each slot has its own sync");
            assert_eq!(synced[0][older], b"old", "the durable slot is overwritten last");
            assert_eq!(synced[1], [b"new", b"new"]);
        }
    }

    #[test]
    fn both_slots_damaged_empty_or_short_are_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("slots");
        drop(SlotFile::create(&path, KIND, syncer(), b"x").unwrap());
        let mut bytes = fs::read(&path).unwrap();
        bytes[3] ^= 1;
        bytes[SLOT_STRIDE as usize + 3] ^= 1;
        for content in [&bytes[..], b"", &[0; 8192], b"short"] {
            fs::write(&path, content).unwrap();
            assert!(matches!(
                SlotFile::open(&path, KIND, syncer()),
                Err(StoreError::Damaged { .. })
            ));
        }
    }

    #[test]
    fn a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("slots");
        drop(SlotFile::create(&path, SlotKind { format: 9, ..KIND }, syncer(), b"x").unwrap());
        let error = SlotFile::open(&path, KIND, syncer()).err().unwrap();
        assert!(matches!(error, StoreError::NewerFormat { found: 9, known: 1, .. }), "{error}");
    }
}
