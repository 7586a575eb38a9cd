//! The file names in a data directory, and the `format` file.
//!
//! The format file records the incarnation, the log's format and one of two stages. In the stage
//! `creating`, the vote, mark and log hold no acknowledged data yet, so a start creates them again.
//! In the stage `ready`, a missing file is a data loss. The stages distinguish a crash during the
//! first start from a lost log.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use uuid::Uuid;

use super::{
    error::StoreError,
    files::{self, Decoder, Malformed},
};

/// The format of everything below the data directory. Formats 1 and 2 were never released.
const LOG_FORMAT: u32 = 3;
const MAGIC: [u8; 8] = *b"LRDRFRMT";

pub(crate) fn identity(dir: &Path) -> PathBuf {
    dir.join("identity")
}
pub(crate) fn lock(dir: &Path) -> PathBuf {
    dir.join("lock")
}
pub(crate) fn format(dir: &Path) -> PathBuf {
    dir.join("format")
}
pub(crate) fn vote(dir: &Path) -> PathBuf {
    dir.join("vote")
}
pub(crate) fn mark(dir: &Path) -> PathBuf {
    dir.join("mark")
}
pub(crate) fn clock(dir: &Path) -> PathBuf {
    dir.join("clock")
}
pub(crate) fn log(dir: &Path) -> PathBuf {
    dir.join("log")
}
pub(crate) fn snapshots(dir: &Path) -> PathBuf {
    dir.join("snapshots")
}
/// A recovered state that the directory is about to adopt: a directory with its own `snapshots`.
pub(crate) fn recovered(dir: &Path) -> PathBuf {
    dir.join("recovered")
}
pub(crate) fn reserve(dir: &Path) -> PathBuf {
    dir.join("reserve")
}
/// A file that is removed right after it is created, and used without its name.
pub(crate) fn scratch(dir: &Path) -> PathBuf {
    dir.join("scratch")
}

/// The stage of the log's creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Vote, mark and log hold no data yet.
    Creating,
    /// Vote, mark and log exist.
    Ready,
}

/// The content of the `format` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Format {
    pub(crate) stage: Stage,
    pub(crate) incarnation: Uuid,
}

impl Format {
    pub(crate) fn write(self, dir: &Path) -> Result<(), StoreError> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&LOG_FORMAT.to_be_bytes());
        bytes.push(match self.stage {
            Stage::Creating => 0,
            Stage::Ready => 1,
        });
        bytes.extend_from_slice(self.incarnation.as_bytes());
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_be_bytes());
        files::replace(&format(dir), &bytes)
    }

    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, StoreError> {
        let path = format(dir);
        let Some(bytes) = files::read_small(&path, 4096)? else { return Ok(None) };
        let damaged = || StoreError::damaged(&path, "its content is not a format record");
        let parse = || -> Result<(u32, u8, Uuid), Malformed> {
            let (body, _) = bytes.split_last_chunk::<4>().ok_or(Malformed)?;
            let mut decoder = Decoder::new(&bytes);
            if decoder.array()? != MAGIC {
                return Err(Malformed);
            }
            let version = decoder.u32()?;
            if version > LOG_FORMAT {
                // The fields of a newer format are unknown.
                return Ok((version, 0, Uuid::nil()));
            }
            let stage = decoder.u8()?;
            let incarnation = Uuid::from_bytes(decoder.array()?);
            if decoder.u32()? != crc32c::crc32c(body) {
                return Err(Malformed);
            }
            decoder.end()?;
            Ok((version, stage, incarnation))
        };
        let (version, stage, incarnation) = parse().map_err(|Malformed| damaged())?;
        if version > LOG_FORMAT {
            return Err(StoreError::NewerFormat { path, found: version, known: LOG_FORMAT });
        }
        if version < LOG_FORMAT {
            return Err(StoreError::OlderFormat { path, found: version, known: LOG_FORMAT });
        }
        let stage = match stage {
            0 => Stage::Creating,
            1 => Stage::Ready,
            _ => return Err(damaged()),
        };
        Ok(Some(Self { stage, incarnation }))
    }
}

/// Returns a part of a log or of snapshots, if any exists. A directory without an identity must
/// have none.
pub(crate) fn leftover(dir: &Path) -> Result<Option<PathBuf>, StoreError> {
    for path in [vote(dir), mark(dir), log(dir), recovered(dir)] {
        if path.exists() {
            return Ok(Some(path));
        }
    }
    let snapshots = snapshots(dir);
    match fs::read_dir(&snapshots) {
        Ok(mut entries) => Ok(entries.next().is_some().then_some(snapshots)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(StoreError::Io { doing: "list", path: snapshots, source: e }),
    }
}

/// Removes vote, mark, log, snapshots, a recovered state and clock, to make way for a new
/// incarnation.
pub(crate) fn erase(dir: &Path) -> Result<(), StoreError> {
    for path in [log(dir), snapshots(dir), recovered(dir), mark(dir), vote(dir), clock(dir)] {
        files::remove(&path)?;
    }
    files::sync_dir(dir)
}
