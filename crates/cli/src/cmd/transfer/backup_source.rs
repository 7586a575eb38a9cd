//! Reads a backup from a file or from standard input.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use super::{backup_target::UNFINISHED, checkpoint::FileIdentity};
use crate::{
    backup::{BackupError, BackupSection, Decoder, End, Head},
    cmd::{Failure, output::count},
};

const CHUNK_BYTES: usize = 256 * 1024;

/// An open backup.
pub(crate) struct Source {
    input: Box<dyn Read>,
    name: String,
    decoder: Decoder,
    chunk: Vec<u8>,
    /// How many bytes were read.
    at: u64,
    /// `None` for a pipe, which can be read only once.
    file: Option<FileIdentity>,
}

impl Source {
    /// Opens a file, or standard input for `-`.
    ///
    /// # Errors
    /// If the file cannot be opened. For a directory, the error lists its backups.
    pub(crate) fn open(path: &Path) -> Result<Self, Failure> {
        let name = path.display().to_string();
        if path == Path::new("-") {
            return Ok(Self::new(Box::new(io::stdin()), "standard input".into(), None));
        }
        let failed = |error| Failure::Io { what: format!("cannot read {name}"), error };
        if path.is_dir() {
            return Err(failed(directory_error(path)));
        }
        let opened = File::open(path).map_err(failed)?;
        if !opened.metadata().map_err(failed)?.is_file() {
            return Ok(Self::new(Box::new(opened), name, None));
        }
        let identity = FileIdentity::of(&opened).map_err(failed)?;
        // Computing the identity has moved the file's position.
        let again = File::open(path).map_err(failed)?;
        Ok(Self::new(Box::new(again), name, Some(identity)))
    }

    fn new(input: Box<dyn Read>, name: String, file: Option<FileIdentity>) -> Self {
        let (decoder, chunk) = (Decoder::default(), vec![0; CHUNK_BYTES]);
        Self { input, name, decoder, chunk, at: 0, file }
    }

    /// Identifies the file; `None` for a pipe.
    pub(crate) fn file(&self) -> Option<&FileIdentity> {
        self.file.as_ref()
    }

    /// How many bytes of the backup were read.
    pub(crate) fn at(&self) -> u64 {
        self.at
    }

    /// Reads the backup's head, which is its first part.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub(crate) fn head(&mut self) -> Result<Head, Failure> {
        match self.next()? {
            Some(BackupSection::Head(head)) => Ok(head),
            // The decoder returns the head first.
            _ => Err(self.broken(&BackupError::Truncated { bytes: self.at })),
        }
    }

    /// The next part, or `None` after the last one of a complete backup.
    ///
    /// # Errors
    /// If the input fails, or is not a complete and undamaged backup.
    pub(crate) fn next(&mut self) -> Result<Option<BackupSection>, Failure> {
        loop {
            if let Some(part) = self.decoder.next_part().map_err(|error| self.broken(&error))? {
                return Ok(Some(part));
            }
            let read = match self.input.read(&mut self.chunk) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.map_err(|error| Failure::Io {
                    what: format!("cannot read {}", self.name),
                    error,
                })?,
            };
            if read == 0 {
                return self.end().map(|_| None);
            }
            self.at += read as u64;
            self.decoder.push(&self.chunk[..read]);
        }
    }

    /// The totals of a backup that was read to its end.
    ///
    /// # Errors
    /// If it is not complete.
    pub(crate) fn end(&self) -> Result<End, Failure> {
        self.decoder.finish().map_err(|error| self.broken(&error))
    }

    /// The failure for a backup that cannot be read.
    pub(crate) fn broken(&self, error: &BackupError) -> Failure {
        Failure::Input(format!("{}: {error}", self.name))
    }
}

/// The error for a path that is a directory. It lists the backups there, because the container
/// image has no shell that could list a volume.
fn directory_error(directory: &Path) -> io::Error {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries.flatten(),
        Err(error) => return error,
    };
    let files = entries.map(|entry| entry.path()).filter(|path| path.is_file());
    let finished = files.filter(|path| !path.to_string_lossy().ends_with(UNFINISHED));
    let describe = |path: PathBuf| {
        let Head { keys, cluster_id, .. } = Source::open(&path).ok()?.head().ok()?;
        Some(format!("\n  {}: {} of cluster {cluster_id}", path.display(), count(keys, "key")))
    };
    let mut lines: Vec<_> = finished.filter_map(describe).collect();
    lines.sort();
    let why = match lines.is_empty() {
        true => "it is a directory without backups; name a backup file".to_owned(),
        false => format!("it is a directory; name one of its backups:{}", lines.concat()),
    };
    io::Error::new(io::ErrorKind::IsADirectory, why)
}
