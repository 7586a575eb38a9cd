//! The end of the log, where the writer thread appends and truncates entries.
//!
//! Entries are buffered in memory and written to the file together. [`Appender::sync`] makes them
//! durable.
//!
//! # Crash safety
//!
//! - When a segment is full, its records are synced before the next segment begins. So only the
//!   last segment can have a torn end.
//! - A truncation first erases the headers of all segments after the cut, starting with the last
//!   one. Then it overwrites the length of the first removed record with zeros. Each step is synced
//!   before the next, so a crash never leaves a hole.

use std::{io, os::unix::fs::FileExt, sync::Arc};

use bytes::Bytes;

use super::{
    Record,
    mark::Owner,
    segment::{self, END, HEADER_BYTES, Header, RECORD_BYTES},
    segments::{RecordPosition, Segment, Segments},
    spares::{SegmentFile, Spares},
    types::MAX_SEGMENT_BYTES,
};
use crate::{
    files::{SyncTarget, Syncer},
    planted::{self, Bug},
    threshold,
};

threshold! {
    /// Payloads of at least this many bytes are written without a copy.
    const COPY_BELOW = 16 * 1024, at least 32;
    /// The number of buffered bytes that triggers a write.
    const WRITE_AT = 4 << 20, at least 1;
}

/// Appends to the last segment.
pub(super) struct Appender {
    owner: Owner,
    segment_bytes: u64,
    segments: Arc<Segments>,
    spares: Arc<Spares>,
    syncer: Arc<dyn Syncer>,
    /// The number of the newest segment.
    number: u64,
    /// `None`: the next entry begins a new segment.
    tail: Option<Tail>,
    gathered: WriteBuffer,
}

/// The segment that entries are appended to.
struct Tail {
    file: SegmentFile,
    /// The file offset up to which data is written.
    written: u64,
    /// The place of the next record.
    end: RecordPosition,
    /// Whether the file has writes that no sync has covered.
    unsynced: bool,
}

/// Buffered bytes, in order. Large payloads are referenced, not copied.
#[derive(Default)]
struct WriteBuffer {
    small: Vec<u8>,
    /// Large payloads, with the offset in `small` where each belongs.
    large: Vec<(usize, Bytes)>,
}

impl Appender {
    /// Creates an appender that continues these segments. `number` is the highest number of any
    /// segment, including purged ones.
    pub(super) fn new(
        owner: Owner,
        segment_bytes: u64,
        segments: Arc<Segments>,
        spares: Arc<Spares>,
        syncer: Arc<dyn Syncer>,
        number: u64,
    ) -> Self {
        let (tail, gathered) = (None, WriteBuffer::default());
        Self { owner, segment_bytes, segments, spares, syncer, number, tail, gathered }
    }

    /// Appends an entry, which must follow the last one if the log has any.
    pub(super) fn append(&mut self, record: &Record) -> io::Result<()> {
        assert!(
            self.tail.as_ref().is_none_or(|tail| tail.end.index == record.index),
            "entry {} leaves a hole in the log",
            record.index
        );
        let length = (RECORD_BYTES + record.payload.len()) as u64;
        let fits = |tail: &Tail| {
            // An entry larger than a segment gets its own segment, which grows to fit.
            tail.end.at + length + END.len() as u64 <= self.segment_bytes
                || tail.end.at == HEADER_BYTES as u64
        };
        MAX_SEGMENT_BYTES.note_if(|| self.tail.as_ref().is_some_and(|tail| !fits(tail)));
        let mut tail = match self.tail.take_if(|tail| fits(tail)) {
            Some(tail) => tail,
            None => self.begin(record.index)?,
        };
        let (fields, sum) = segment::encode_record(tail.end.sum, record);
        // Add the record to the segment's sparse index.
        self.segments.with(|all| all.back_mut().map(|segment| segment.note(tail.end)));
        self.gathered.add(&fields, &record.payload);
        tail.end = RecordPosition { index: record.index + 1, at: tail.end.at + length, sum };
        let full = tail.end.at - tail.written >= WRITE_AT.get() as u64;
        self.tail = Some(tail);
        if WRITE_AT.reached_if(full) { self.write() } else { Ok(()) }
    }

    /// Begins a segment whose first entry is `first`.
    fn begin(&mut self, first: u64) -> io::Result<Tail> {
        self.sync()?;
        self.leave_tail();
        let file = self.spares.take()?;
        self.number += 1;
        let header = Header { owner: self.owner, number: self.number, id: rand::random(), first };
        let (bytes, sum) = header.encode();
        self.gathered.add(&bytes, &Bytes::new());
        let segment = Segment::new(first, sum, file.clone());
        self.segments.with(|all| all.push_back(segment));
        let end = RecordPosition { index: first, at: HEADER_BYTES as u64, sum };
        Ok(Tail { file, written: 0, end, unsynced: false })
    }

    /// Stops appending to the last segment. No later sync covers it.
    fn leave_tail(&mut self) {
        debug_assert!(
            self.is_synced() || planted::has(Bug::AckBeforeSync),
            "a segment is left with entries that are not synced"
        );
        self.tail = None;
    }

    /// Writes all buffered entries to the file, where readers find them from now on.
    pub(super) fn write(&mut self) -> io::Result<()> {
        let Some(tail) = &mut self.tail else { return Ok(()) };
        if tail.written < tail.end.at {
            // The next record overwrites this end marker.
            self.gathered.small.extend_from_slice(&END);
            self.gathered.write_at(&tail.file, tail.written)?;
            tail.written = tail.end.at;
            tail.unsynced = true;
        }
        Ok(())
    }

    /// Makes all appended entries durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.write()?;
        match &mut self.tail {
            Some(tail) if tail.unsynced => {
                tail.unsynced = false;
                self.syncer.sync(&tail.file.file, SyncTarget::Log)
            }
            _ => Ok(()),
        }
    }

    /// Whether all appended entries are durable.
    pub(super) fn is_synced(&self) -> bool {
        self.tail.as_ref().is_none_or(|tail| tail.written == tail.end.at && !tail.unsynced)
    }

    /// Removes all entries from `next` on. Every append must be synced before.
    pub(super) fn cut(&mut self, next: u64) -> io::Result<()> {
        self.leave_tail();
        let beyond = |all: &mut std::collections::VecDeque<Segment>| {
            let beyond = all.back().is_some_and(|segment| segment.first > next);
            beyond.then(|| all.pop_back()).flatten()
        };
        while let Some(Segment { file, .. }) = self.segments.with(beyond) {
            file.erase(&*self.syncer)?;
            self.spares.put(file);
        }
        let last = self.segments.with(|all| {
            all.back_mut().map(|last| {
                last.forget(next);
                last.clone()
            })
        });
        let Some(last) = last else { return Ok(()) };
        // Find the offset of the entry `next`, and end the segment there.
        let mut cursor = last.read_from(next);
        while cursor.place().index < next && cursor.next()?.is_ok() {}
        let end = cursor.place();
        if end.index != next {
            let text = format!("entry {} of the log is missing or damaged", end.index);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        last.file.file.write_all_at(&END, end.at)?;
        self.syncer.sync(&last.file.file, SyncTarget::Log)?;
        self.tail = Some(Tail { file: last.file, written: end.at, end, unsynced: false });
        Ok(())
    }

    /// Releases the segments that hold only entries below `first`. If the log ends before `first`,
    /// this releases all segments.
    pub(super) fn purge(&mut self, first: u64) {
        let goes_on = self.tail.as_ref().is_some_and(|tail| tail.end.index >= first);
        if !goes_on {
            self.leave_tail();
        }
        let purged = |all: &mut std::collections::VecDeque<Segment>| {
            let gone =
                if goes_on { all.get(1).is_some_and(|next| next.first <= first) } else { true };
            gone.then(|| all.pop_front()).flatten()
        };
        while let Some(segment) = self.segments.with(purged) {
            self.spares.put(segment.file);
        }
    }
}

impl WriteBuffer {
    fn add(&mut self, fields: &[u8], payload: &Bytes) {
        self.small.extend_from_slice(fields);
        COPY_BELOW.note_if(|| payload.len() >= COPY_BELOW.get());
        if payload.len() < COPY_BELOW.get() {
            self.small.extend_from_slice(payload);
        } else {
            self.large.push((self.small.len(), payload.clone()));
        }
    }

    /// Writes all buffered bytes at the offset `at` of a file, and clears the buffer.
    fn write_at(&mut self, file: &SegmentFile, mut at: u64) -> io::Result<()> {
        let mut write = |bytes: &[u8]| {
            file.file.write_all_at(bytes, at)?;
            at += bytes.len() as u64;
            Ok::<_, io::Error>(())
        };
        let mut from = 0;
        for (to, payload) in &self.large {
            write(&self.small[from..*to])?;
            write(payload)?;
            from = *to;
        }
        write(&self.small[from..])?;
        self.small.clear();
        self.large.clear();
        Ok(())
    }
}
