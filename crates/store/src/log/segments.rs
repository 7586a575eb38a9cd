//! The segments that hold the log's entries, and the position of each entry in them.
//!
//! The writer thread changes the segments, and readers look entries up. Each segment has a sparse
//! index: a *note* of a record's position every [`NOTE_EVERY`] bytes. A reader starts at the last
//! note before its entry, and reads on from there.

use std::{collections::VecDeque, fs::File, io, os::unix::fs::FileExt, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    Record,
    memory::ReadLimit,
    segment::{self, End, HEADER_BYTES},
    spares::SegmentFile,
};
use crate::threshold;

threshold! {
    /// The distance between two notes, in bytes.
    const NOTE_EVERY = 64 * 1024, at least 256;
    /// How many bytes are read from a file at once.
    const CHUNK = 256 * 1024, at least 256;
}

/// The place of a record in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordPosition {
    /// The record's index.
    pub(super) index: u64,
    /// The record's offset in the file.
    pub(super) at: u64,
    /// The checksum that the record continues.
    pub(super) sum: u32,
}

/// A segment that holds entries or is about to.
#[derive(Debug, Clone)]
pub(super) struct Segment {
    /// The index of its first entry.
    pub(super) first: u64,
    pub(super) file: SegmentFile,
    /// The places of some records, starting with the first record.
    notes: Vec<RecordPosition>,
}

impl Segment {
    /// Creates a segment. `sum` is the checksum of its header, which the first record continues.
    pub(super) fn new(first: u64, sum: u32, file: SegmentFile) -> Self {
        let notes = vec![RecordPosition { index: first, at: HEADER_BYTES as u64, sum }];
        Self { first, file, notes }
    }

    /// Notes the place of a record, unless the last note is close enough.
    pub(super) fn note(&mut self, place: RecordPosition) {
        if self.notes.last().is_none_or(|last| place.at >= last.at + NOTE_EVERY.get() as u64) {
            NOTE_EVERY.note_if(|| !self.notes.is_empty());
            self.notes.push(place);
        }
    }

    /// Removes the notes of records from `index` on, but keeps the first note.
    pub(super) fn forget(&mut self, index: u64) {
        let keep = self.notes.partition_point(|note| note.index < index);
        self.notes.truncate(keep.max(1));
    }

    /// Starts reading at the last note at or before `index`.
    pub(super) fn read_from(&self, index: u64) -> Cursor {
        let behind = self.notes.partition_point(|note| note.index <= index);
        Cursor::new(self.file.file.clone(), self.notes[behind.max(1) - 1])
    }
}

/// The segments, oldest first. Each begins where the previous one ends.
#[derive(Default)]
pub(super) struct Segments(Mutex<VecDeque<Segment>>);

impl Segments {
    pub(super) fn new(segments: VecDeque<Segment>) -> Self {
        Self(Mutex::new(segments))
    }

    /// Gives brief access to the segments while they are locked.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut VecDeque<Segment>) -> T) -> T {
        act(&mut self.0.lock())
    }

    pub(super) fn bytes(&self) -> u64 {
        let files: Vec<_> =
            self.with(|all| all.iter().map(|segment| segment.file.clone()).collect());
        files.iter().map(SegmentFile::bytes).sum()
    }

    /// Appends the entries `from..to` to `out` until the limit is reached. Returns the index of the
    /// first missing or damaged entry, if any.
    pub(super) fn read(
        &self,
        from: u64,
        to: u64,
        limit: &mut ReadLimit,
        out: &mut Vec<Record>,
    ) -> io::Result<Option<u64>> {
        let mut next = from;
        while next < to {
            let find = |all: &mut VecDeque<Segment>| {
                let behind = all.partition_point(|segment| segment.first <= next);
                Some(all.get(behind.checked_sub(1)?)?.read_from(next))
            };
            let Some(mut cursor) = self.with(find) else { return Ok(Some(next)) };
            let begin = next;
            while next < to
                && let Ok(record) = cursor.next()?
            {
                if record.index < next {
                    continue;
                }
                if record.index > next {
                    break;
                }
                if !limit.admit(&record) {
                    return Ok(None);
                }
                out.push(record);
                next += 1;
            }
            if next == begin {
                return Ok(Some(next));
            }
        }
        Ok(None)
    }
}

/// Reads the records of a segment in order.
pub(super) struct Cursor {
    file: Arc<File>,
    /// The place of the next record.
    place: RecordPosition,
    /// Bytes read ahead from that place on.
    ahead: Bytes,
}

impl Cursor {
    pub(super) fn new(file: Arc<File>, place: RecordPosition) -> Self {
        Self { file, place, ahead: Bytes::new() }
    }

    /// The place of the next record.
    pub(super) fn place(&self) -> RecordPosition {
        self.place
    }

    /// Returns the next record, or why there is none.
    pub(super) fn next(&mut self) -> io::Result<Result<Record, End>> {
        let Some(length) = self.peek(4)? else { return Ok(Err(End::Clean)) };
        let length = match segment::record_length([length[0], length[1], length[2], length[3]]) {
            Ok(length) => length,
            Err(end) => return Ok(Err(end)),
        };
        let Some(bytes) = self.peek(length)? else {
            return Ok(Err(End::Broken("the file ends within it")));
        };
        Ok(segment::decode_record(self.place.sum, &bytes).map(|(record, sum)| {
            self.ahead = self.ahead.slice(length..);
            self.place =
                RecordPosition { index: record.index + 1, at: self.place.at + length as u64, sum };
            record
        }))
    }

    /// The next `count` bytes, or `None` if the file is shorter.
    fn peek(&mut self, count: usize) -> io::Result<Option<Bytes>> {
        if self.ahead.len() < count {
            // Never allocate more than the file holds: a damaged length must not exhaust memory.
            let left = self.file.metadata()?.len().saturating_sub(self.place.at);
            if left < count as u64 {
                return Ok(None);
            }
            CHUNK.note_if(|| !self.ahead.is_empty());
            let mut chunk = vec![0; count.max(CHUNK.get().min(left as usize))];
            self.file.read_exact_at(&mut chunk, self.place.at)?;
            self.ahead = chunk.into();
        }
        Ok(Some(self.ahead.slice(..count)))
    }
}
