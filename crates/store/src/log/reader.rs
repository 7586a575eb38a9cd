//! Reads the entries of a log in order, without a lock and without a write.
//!
//! A running node may change the files meanwhile. Checksums chain each record to its header, so the
//! result is a part of a log that the node once had, or an error.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use uuid::Uuid;

use super::{
    Position, Record,
    mark::{MarkRecord, Owner},
    segment::{self, HEADER_BYTES, Header, NoHeader},
    segments::{Cursor, RecordPosition},
};
use crate::{error::StoreError, files, layout};

/// The entries of a log from some index on.
pub struct LogReader {
    dir: PathBuf,
    mark: MarkRecord,
    /// The segments that are not read to their end, the oldest last.
    segments: Vec<Cursor>,
    /// The index of the entry that comes next.
    next: u64,
}

impl LogReader {
    /// Opens the log of the data directory `dir` at the entry `from`.
    pub(crate) fn open(
        dir: &Path,
        incarnation: Uuid,
        group: u32,
        from: u64,
    ) -> Result<Self, StoreError> {
        let owner = Owner { incarnation, group };
        let (mark, log) = (MarkRecord::read(&layout::mark(dir), owner)?, layout::log(dir));
        if from < mark.first {
            let why = format!("the log begins at entry {}, and not at {from}", mark.first);
            return Err(StoreError::Missing { path: layout::snapshots(dir), why });
        }
        let mut begun = Vec::new();
        for entry in fs::read_dir(&log).map_err(StoreError::io("list", &log))? {
            let path = entry.map_err(StoreError::io("list", &log))?.path();
            begun.extend(open_segment(&path)?.filter(|(header, _)| header.owner == owner));
        }
        begun.sort_unstable_by_key(|(header, _)| header.number);
        // The last segment that begins at or before `from` holds that entry.
        let start = begun.iter().rposition(|(header, _)| header.first <= from);
        let live = begun.split_off(start.unwrap_or(begun.len()));
        let segments = live.into_iter().rev().map(|(_, cursor)| cursor).collect();
        Ok(Self { dir: log, mark, segments, next: from })
    }

    /// The last entry that the node knew to be committed.
    pub fn committed(&self) -> Option<Position> {
        self.mark.committed
    }

    /// The next entry; `None` after the last valid one.
    ///
    /// # Errors
    /// If an entry that was synced is missing or damaged.
    pub fn next_record(&mut self) -> Result<Option<Record>, StoreError> {
        while let Some(cursor) = self.segments.last_mut() {
            match cursor.next().map_err(StoreError::io("read the log in", &self.dir))? {
                Ok(record) if record.index < self.next => {}
                Ok(record) if record.index == self.next => {
                    self.next += 1;
                    return Ok(Some(record));
                }
                // A gap: no later entry counts.
                Ok(_) => self.segments.clear(),
                // This segment has no more valid records.
                Err(_) => drop(self.segments.pop()),
            }
        }
        match self.mark.synced.filter(|synced| synced.index >= self.next) {
            Some(synced) => Err(StoreError::BelowMark {
                path: self.dir.clone(),
                first_missing: self.next,
                last_synced: synced.index,
                found: format!("entry {} is missing or damaged", self.next),
            }),
            None => Ok(None),
        }
    }
}

/// `None` if the file is no segment in use.
fn open_segment(path: &Path) -> Result<Option<(Header, Cursor)>, StoreError> {
    if path.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok()).is_none() {
        return Ok(None);
    }
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(StoreError::io("open", path))?,
    };
    let mut bytes = [0; HEADER_BYTES];
    let read = files::read_up_to(&file, &mut bytes, 0).map_err(StoreError::io("read", path))?;
    match Header::decode(&bytes[..read]) {
        Ok((header, sum)) => {
            let place = RecordPosition { index: header.first, at: HEADER_BYTES as u64, sum };
            Ok(Some((header, Cursor::new(Arc::new(file), place))))
        }
        Err(NoHeader::Unused) => Ok(None),
        Err(NoHeader::Newer(found)) => {
            Err(StoreError::NewerFormat { path: path.to_owned(), found, known: segment::FORMAT })
        }
    }
}
