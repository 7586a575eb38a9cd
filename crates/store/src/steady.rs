//! Writes large files with a sync after each part, so that they do not stall the log's syncs.

use std::{
    fs::File,
    io::{self, Seek, Write},
    time::Duration,
};

use tokio::time::Instant;

use super::disk_work::DiskWork;

/// The initial size of a part: the bytes between two syncs.
const PART_BYTES: usize = 1024 * 1024;
/// A sync that takes longer than this doubles the size of the parts. Some network file systems
/// upload the whole file at each sync.
const SLOW: Duration = Duration::from_secs(1);

/// A file that is written from its beginning to its end, and synced after each MiB.
///
/// A single sync at the end would give the disk hundreds of megabytes at once. The next sync of the
/// log would wait behind them, and with it every client that writes.
#[derive(Debug)]
pub struct SteadyFile {
    file: File,
    part_bytes: usize,
    /// The bytes written since the last sync.
    unsynced: usize,
    sync: fn(&File) -> io::Result<()>,
    work: Option<DiskWork>,
    /// Whether synced parts stay in the page cache.
    is_cached: bool,
}

impl SteadyFile {
    /// Writes to an empty file.
    pub fn new(file: File) -> Self {
        let (part_bytes, sync) = (PART_BYTES, File::sync_data);
        Self { file, part_bytes, unsynced: 0, sync, work: None, is_cached: true }
    }

    /// Drops each synced part from the page cache, for a file that is rarely read. Otherwise the
    /// file takes as much memory as it is long, and its removal frees all of that at once.
    pub fn uncached(self) -> Self {
        Self { is_cached: false, ..self }
    }

    /// Reports each write and sync to `work`, which detects a hung disk.
    pub fn announce_to(self, work: Option<DiskWork>) -> Self {
        Self { work, ..self }
    }

    /// Begins again with an empty file.
    ///
    /// # Errors
    /// If the file cannot be emptied.
    pub fn restart(&mut self) -> io::Result<()> {
        self.unsynced = 0;
        self.file.set_len(0)?;
        self.file.rewind()
    }

    /// Syncs the rest, and the file's length.
    ///
    /// # Errors
    /// If the disk fails. The file may then have lost data, and another sync would not show it.
    pub fn finish(&self) -> io::Result<()> {
        let _piece = self.work.as_ref().map(DiskWork::begin);
        self.file.sync_all()
    }
}

#[cfg(target_os = "linux")]
fn drop_page_cache(file: &File) {
    // It is only advice.
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

#[cfg(not(target_os = "linux"))]
fn drop_page_cache(_: &File) {}

impl Write for SteadyFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _piece = self.work.as_ref().map(DiskWork::begin);
        if self.unsynced == self.part_bytes {
            let begun = Instant::now();
            (self.sync)(&self.file)?;
            self.unsynced = 0;
            if !self.is_cached {
                drop_page_cache(&self.file);
            }
            if begun.elapsed() > SLOW {
                self.part_bytes *= 2;
            }
        }
        let part = bytes.len().min(self.part_bytes - self.unsynced);
        let written = self.file.write(&bytes[..part])?;
        self.unsynced += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_disk_gets_a_part_at_a_time() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let mut file = SteadyFile::new(path.reopen().unwrap());
        // The disk fails at the third sync.
        file.sync = |file| {
            let written = file.metadata()?.len() as usize;
            assert_eq!(written % PART_BYTES, 0, "synced late");
            if written < 3 * PART_BYTES { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
        };
        let data: Vec<u8> = (0..3 * PART_BYTES + 1).map(|place| place as u8 ^ 7).collect();
        file.write_all(&data[..10]).unwrap();
        file.write_all(&data[10..3 * PART_BYTES]).unwrap();
        assert_eq!(fs::read(&path).unwrap(), data[..3 * PART_BYTES]);
        assert!(file.write_all(&data[3 * PART_BYTES..]).is_err(), "a failed sync fails the write");
        file.restart().unwrap();
        file.write_all(b"again").unwrap();
        file.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"again");
    }
}
