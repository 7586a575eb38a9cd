//! Writes snapshots: to a temporary file, which is synced and renamed. Then the older snapshots are
//! removed.

use std::{
    fs::{self, File},
    io::{BufWriter, Write},
    path::PathBuf,
};

use bytes::Bytes;

use super::{
    SnapshotEnd, SnapshotFile, SnapshotMeta, Snapshots,
    format::{self, BLOCK_TARGET, MAX_BLOCK_BYTES, MAX_MEMBERSHIP_BYTES, MAX_SECTION_BYTES},
};
use crate::{
    error::StoreError,
    files::{self, Malformed},
    steady::SteadyFile,
};

/// A snapshot that is being written. If it is dropped unfinished, its file is removed.
#[derive(Debug)]
pub struct SnapshotWriter {
    snapshots: Snapshots,
    file: BufWriter<SteadyFile>,
    temporary: PathBuf,
    path: PathBuf,
    /// Sections of the next block, each with its length in front.
    gathered: Vec<u8>,
    end: SnapshotEnd,
    finished: bool,
}

impl SnapshotWriter {
    pub(super) fn create(
        snapshots: Snapshots,
        meta: SnapshotMeta,
        temporary: PathBuf,
        path: PathBuf,
    ) -> Result<Self, StoreError> {
        if meta.membership.len() > MAX_MEMBERSHIP_BYTES {
            let text = format!(
                "the membership has {} bytes; the limit is {MAX_MEMBERSHIP_BYTES}",
                meta.membership.len()
            );
            return Err(StoreError::TooLarge(text));
        }
        let file = File::create(&temporary).map_err(StoreError::io("create", &temporary))?;
        let file = SteadyFile::new(file).uncached().announce_to(snapshots.work.clone());
        let mut writer = Self {
            snapshots,
            file: BufWriter::with_capacity(256 * 1024, file),
            temporary,
            path,
            gathered: Vec::new(),
            end: SnapshotEnd::default(),
            finished: false,
        };
        writer.write(&format::encode_header(&meta))?;
        Ok(writer)
    }

    /// Adds a section of at most [`MAX_SECTION_BYTES`]. A large section that is passed by value is
    /// in memory at most twice: a full node has no room for more copies.
    ///
    /// # Errors
    /// The section is too large. I/O errors.
    pub fn write_section(&mut self, owner: impl AsRef<[u8]>) -> Result<(), StoreError> {
        let section = owner.as_ref();
        if section.len() > MAX_SECTION_BYTES {
            let text =
                format!("a section has {} bytes; the limit is {MAX_SECTION_BYTES}", section.len());
            return Err(StoreError::TooLarge(text));
        }
        if BLOCK_TARGET.reached_if(self.gathered.len() + 4 + section.len() > BLOCK_TARGET.get()) {
            self.flush_block()?;
        }
        self.gathered.reserve(4 + section.len());
        self.gathered.extend_from_slice(&(section.len() as u32).to_be_bytes());
        self.gathered.extend_from_slice(section);
        drop(owner);
        if BLOCK_TARGET.reached_if(self.gathered.len() > BLOCK_TARGET.get()) {
            self.flush_block()?;
        }
        Ok(())
    }

    /// Adds a block from another node's [`SnapshotFile::raw_blocks`] after verifying it completely.
    /// Returns its sections.
    ///
    /// # Errors
    /// The block is damaged or too large. I/O errors.
    pub fn write_raw_block(&mut self, raw: Bytes) -> Result<Vec<Bytes>, StoreError> {
        self.flush_block()?;
        if raw.len() > MAX_BLOCK_BYTES {
            let text =
                format!("a snapshot block has {} bytes; the limit is {MAX_BLOCK_BYTES}", raw.len());
            return Err(StoreError::TooLarge(text));
        }
        let (header, sections) = format::decode_block(&raw).map_err(|Malformed| {
            StoreError::damaged(&self.temporary, "a received block is damaged")
        })?;
        self.end.add(&header);
        self.write(&raw)?;
        Ok(sections)
    }

    /// Durably makes this the newest snapshot, and removes older ones.
    ///
    /// # Errors
    /// I/O errors.
    pub fn finish(mut self) -> Result<SnapshotFile, StoreError> {
        self.flush_block()?;
        let end = self.end.encode();
        self.write(&end)?;
        self.file.flush().map_err(StoreError::io("write", &self.temporary))?;
        debug_assert!(
            self.gathered.is_empty() && self.file.buffer().is_empty(),
            "the last sync misses a part of the snapshot"
        );
        self.file.get_ref().finish().map_err(StoreError::io("sync", &self.temporary))?;
        let names = self.snapshots.lock_names();
        if names.closed {
            let source = std::io::Error::other("the directory is being given up for a new member");
            return Err(StoreError::Io { doing: "finish", path: self.path.clone(), source });
        }
        fs::rename(&self.temporary, &self.path).map_err(StoreError::io("rename to", &self.path))?;
        self.finished = true;
        files::sync_dir(&self.snapshots.dir)?;
        let file = SnapshotFile::open(&self.path)?;
        self.snapshots.remove_older()?;
        drop(names);
        Ok(file)
    }

    /// Like [`SnapshotWriter::finish`], but first compares the received blocks with the sender's
    /// summary.
    ///
    /// # Errors
    /// Blocks are missing or differ. I/O errors.
    pub fn finish_received(mut self, expected: SnapshotEnd) -> Result<SnapshotFile, StoreError> {
        self.flush_block()?;
        if self.end != expected {
            let why = format!(
                "received {} of {} blocks, or blocks that differ from the sender's",
                self.end.blocks, expected.blocks
            );
            return Err(StoreError::damaged(&self.temporary, why));
        }
        self.finish()
    }

    fn flush_block(&mut self) -> Result<(), StoreError> {
        if self.gathered.is_empty() {
            return Ok(());
        }
        let raw = format::encode_block(&self.gathered);
        self.gathered.clear();
        let header = format::BlockHeader::decode(&raw).map_err(|Malformed| {
            StoreError::damaged(&self.temporary, "a compressed block exceeds the size limit")
        })?;
        self.end.add(&header);
        self.write(&raw)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.file.write_all(bytes).map_err(StoreError::io("write", &self.temporary))
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.finished {
            // If this fails, the next start removes the file.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}
