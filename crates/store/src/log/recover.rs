//! Startup: reads the whole log once and compares it with the mark.
//!
//! - Every entry from the mark's `first` to its `synced` must be valid. Otherwise the disk lost or
//!   damaged data, and the start fails.
//! - Entries after `synced` count up to the first invalid one. That one is the torn end of an
//!   unacknowledged write. It is removed with everything after it, because a power cut may leave
//!   valid entries after a torn one.
//! - Terms never decrease from one entry to the next.
//!
//! # What an earlier run failed to sync
//!
//! After a failed sync, entries can still be read, but may never reach the disk ([`files`]). Only
//! the entries up to the mark were surely synced. So this pass writes the others again, in place,
//! and syncs them before the mark covers them. The mark follows within 100 ms, so they are few.
//! Erased headers are written again too: on the disk, the file may still hold removed entries.

use std::{collections::VecDeque, fs, io, os::unix::fs::FileExt, path::Path, sync::Arc};

use super::{
    LogOptions, Position, Record,
    appender::Appender,
    mark::{MarkRecord, Marker, Owner},
    memory::Memory,
    segment::{self, End, HEADER_BYTES, Header, NoHeader, RECORD_BYTES},
    segments::{RecordPosition, Segment, Segments},
    spares::{SegmentFile, Spares},
};
use crate::{
    error::StoreError,
    files::{self, SyncTarget, Syncer},
    planted::{self, Bug},
};

/// The log's parts after startup.
pub(super) struct Opened {
    pub(super) memory: Memory,
    pub(super) appender: Appender,
    pub(super) segments: Arc<Segments>,
    pub(super) spares: Arc<Spares>,
}

/// Opens the files in the log's directory `dir` and brings them in line with the mark.
///
/// # Errors
/// Synced entries are missing or damaged, or a file belongs to another member.
pub(super) fn open(
    dir: &Path,
    owner: Owner,
    marker: &Marker,
    options: &LogOptions,
) -> Result<Opened, StoreError> {
    let mark = marker.record();
    let syncer = options.syncer.clone();
    let mut files = Files::list(dir, owner)?;
    files.begun.sort_unstable_by_key(|(header, ..)| header.number);
    let number = files.begun.last().map_or(0, |(header, ..)| header.number);
    // Segments begin in the order of their entries. So the last segment that begins at or before
    // `first` holds that entry, and all earlier segments are purged.
    let start = files.begun.iter().rposition(|(header, ..)| header.first <= mark.first);
    let live = files.begun.split_off(start.unwrap_or(files.begun.len()));
    if let Some([(_, _, one), (_, _, other)]) =
        live.windows(2).find(|pair| pair[0].0.number == pair[1].0.number)
    {
        let why = format!("it has the same segment number as {}", other.path.display());
        return Err(StoreError::damaged(&one.path, why));
    }
    let mut scan = Scan::new(mark, options.tail_bytes, syncer.clone());
    for (header, sum, file) in live {
        scan.segment(dir, header, sum, file)?;
    }
    scan.check(dir)?;
    let Scan { segments, memory, torn, .. } = scan;
    // On the disk, a header may have survived an erasure whose sync failed.
    for file in files.unused.iter().filter(|file| file.bytes() > 0) {
        file.erase(&*syncer).map_err(StoreError::io("write", &file.path))?;
    }

    let segment_bytes = options.segment_bytes()?;
    let spares = Spares::new(dir, segment_bytes, files.next_name, options.disk_work.clone());
    let spares = Arc::new(spares);
    let purged = files.begun.into_iter().map(|(_, _, file)| file);
    purged.chain(files.unused).for_each(|file| spares.put(file));
    let segments = Arc::new(Segments::new(segments));
    let (all, spare) = (segments.clone(), spares.clone());
    let mut appender = Appender::new(owner, segment_bytes, all, spare, syncer, number);
    // Position the appender: release all segments of an empty log, or cut after the last valid
    // entry.
    if memory.is_empty() {
        appender.purge(u64::MAX);
    } else {
        if let Some(why) = torn {
            tracing::warn!(index = memory.next(), why, "removing the torn end of the log");
        }
        appender.cut(memory.next()).map_err(|error| unreadable(dir, error))?;
    }
    let found = MarkRecord { synced: memory.last, committed: memory.committed, ..mark };
    if found != mark {
        marker
            .change_durably(|mark| *mark = found)
            .map_err(StoreError::io("write the mark of", dir))?;
    }
    Ok(Opened { memory, appender, segments, spares })
}

fn unreadable(dir: &Path, error: io::Error) -> StoreError {
    if error.kind() == io::ErrorKind::InvalidData {
        StoreError::damaged(dir, error.to_string())
    } else {
        StoreError::Io { doing: "read the log in", path: dir.to_owned(), source: error }
    }
}

/// The files of a log.
#[derive(Default)]
struct Files {
    /// Files with a header, and the checksum that their first record continues.
    begun: Vec<(Header, u32, SegmentFile)>,
    /// Files without a valid header.
    unused: Vec<SegmentFile>,
    /// Higher than the number in any file's name.
    next_name: u64,
}

impl Files {
    fn list(dir: &Path, owner: Owner) -> Result<Self, StoreError> {
        // A killed process may have left the name of the newest file only in memory.
        files::sync_dir(dir)?;
        let mut files = Self { next_name: 1, ..Self::default() };
        for entry in fs::read_dir(dir).map_err(StoreError::io("list", dir))? {
            let path = entry.map_err(StoreError::io("list", dir))?.path();
            let name = path.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok());
            let Some(name) = name else {
                tracing::warn!(path = %path.display(),
                    "ignoring a file that does not belong to the log");
                continue;
            };
            files.next_name = files.next_name.max(name + 1);
            let file = SegmentFile::open(path.clone()).map_err(StoreError::io("open", &path))?;
            let header = file.start(HEADER_BYTES).map_err(StoreError::io("read", &path))?;
            match Header::decode(&header) {
                Ok((header, _)) if header.owner.incarnation != owner.incarnation => {
                    let (found, expected) = (header.owner.incarnation, owner.incarnation);
                    return Err(StoreError::OtherIncarnation { path, found, expected });
                }
                Ok((header, _)) if header.owner.group != owner.group => {
                    let (found, expected) = (header.owner.group, owner.group);
                    let why = format!("it belongs to group {found}, not {expected}");
                    return Err(StoreError::damaged(&path, why));
                }
                Ok((header, sum)) => files.begun.push((header, sum, file)),
                Err(NoHeader::Unused) => files.unused.push(file),
                Err(NoHeader::Newer(found)) => {
                    return Err(StoreError::NewerFormat {
                        path,
                        found,
                        known: super::segment::FORMAT,
                    });
                }
            }
        }
        Ok(files)
    }
}

/// Writes a record again at the position from which it was read.
fn rewrite(file: &SegmentFile, place: RecordPosition, record: &Record) -> io::Result<()> {
    let (fields, _) = segment::encode_record(place.sum, record);
    file.file.write_all_at(&fields, place.at)?;
    file.file.write_all_at(&record.payload, place.at + RECORD_BYTES as u64)
}

/// The pass over all entries.
struct Scan {
    mark: MarkRecord,
    memory: Memory,
    segments: VecDeque<Segment>,
    /// The index of the next record. `None` before the first segment.
    expected: Option<u64>,
    /// What is wrong with the entry after the last valid one.
    torn: Option<&'static str>,
    syncer: Arc<dyn Syncer>,
}

impl Scan {
    fn new(mark: MarkRecord, tail_bytes: usize, syncer: Arc<dyn Syncer>) -> Self {
        let memory = Memory::new(mark.first, mark.purged, tail_bytes);
        Self { mark, memory, segments: VecDeque::new(), expected: None, torn: None, syncer }
    }

    /// Whether this entry comes after the mark's `synced`, and so may be only in the page cache.
    fn is_after_mark(&self, index: u64) -> bool {
        self.mark.synced.is_none_or(|synced| synced.index < index)
            && !planted::has(Bug::TrustedPageCache)
    }

    /// Reads a segment, if it continues where the previous one ends. Writes everything after the
    /// mark again and syncs it. `sum` is the checksum of the header.
    fn segment(
        &mut self,
        dir: &Path,
        header: Header,
        sum: u32,
        file: SegmentFile,
    ) -> Result<(), StoreError> {
        let expected = *self.expected.get_or_insert(header.first);
        // A truncation erases later segments first, so no crash leaves segments that overlap.
        if header.first < self.segments.back().map_or(expected, |last| last.first.max(expected)) {
            let why = format!("it begins at entry {}, within an earlier segment", header.first);
            return Err(StoreError::damaged(&file.path, why));
        }
        let mut segment = Segment::new(header.first, sum, file);
        if header.first != expected {
            self.torn.get_or_insert("its segment is missing");
            self.segments.push_back(segment);
            return Ok(());
        }
        let path = segment.file.path.clone();
        let failed = |error| StoreError::io("write", &path)(error);
        let mut is_rewritten = self.is_after_mark(header.first);
        if is_rewritten {
            segment.file.file.write_all_at(&header.encode().0, 0).map_err(failed)?;
        }
        let mut cursor = segment.read_from(header.first);
        self.torn = loop {
            let place = cursor.place();
            match cursor.next().map_err(|error| unreadable(dir, error))? {
                Ok(record) => {
                    if self.is_after_mark(record.index) {
                        rewrite(&segment.file, place, &record).map_err(failed)?;
                        is_rewritten = true;
                    }
                    segment.note(place);
                    self.record(dir, record)?;
                }
                Err(End::Clean) => break None,
                Err(End::Broken(why)) => break Some(why),
            }
        };
        if is_rewritten {
            self.syncer.sync(&segment.file.file, SyncTarget::Log).map_err(failed)?;
        }
        self.expected = Some(cursor.place().index);
        self.segments.push_back(segment);
        Ok(())
    }

    /// Checks a record's index and term, and adds it to the memory. Skips purged records.
    fn record(&mut self, dir: &Path, record: Record) -> Result<(), StoreError> {
        let Position { term, index } = record.position();
        if index < self.mark.first {
            return Ok(());
        }
        let why = if index != self.memory.next() {
            format!("found entry {index} in place of entry {}", self.memory.next())
        } else if self.memory.last.is_some_and(|last| last.term > term) {
            format!("entry {index} has a lower term than the one before it")
        } else if self
            .mark
            .synced
            .is_some_and(|synced| synced.index == index && synced.term != term)
        {
            format!("entry {index} has term {term}, but an entry of another term was synced there")
        } else {
            self.memory.recover(record);
            return Ok(());
        };
        Err(StoreError::damaged(dir, why))
    }

    /// Checks that every synced entry exists, and restores the committed position.
    fn check(&mut self, dir: &Path) -> Result<(), StoreError> {
        let next = self.memory.next();
        let synced = self.mark.synced.filter(|synced| synced.index >= next);
        if let Some(synced) = synced.filter(|synced| synced.index >= self.mark.first) {
            let found = match self.torn {
                Some(why) => format!("entry {next}: {why}"),
                None => format!("the log ends before entry {next}"),
            };
            return Err(StoreError::BelowMark {
                path: dir.to_owned(),
                first_missing: next,
                last_synced: synced.index,
                found,
            });
        }
        let (committed, last) = (self.mark.committed, self.memory.last);
        self.memory.committed = committed
            .zip(last)
            .map(|(committed, last)| if last.index < committed.index { last } else { committed });
        Ok(())
    }
}
