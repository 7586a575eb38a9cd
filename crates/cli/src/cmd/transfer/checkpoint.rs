//! The progress of a `load` or `restore`, stored in `FILE.larder-progress` beside the file.
//!
//! A checkpoint is valid only for the same file (length, modification time, beginning) and the same
//! cluster, and only while each keyspace has the last key that was written to it. Otherwise the
//! command starts from the beginning. That is safe too: setting a key to its current value changes
//! only the version. The file is replaced by a rename, so it is never half written.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::room::exists;
use crate::{
    client::{Client, ClientError, Header},
    cmd::Printer,
    state::LOST_SHARD_REVISIONS,
};

/// Bytes at the beginning of a file that identify it.
const BEGINNING_BYTES: u64 = 64 * 1024;

/// The most bytes to read from a checkpoint. It has a key for each keyspace.
const MAX_BYTES: u64 = 16 * 1024 * 1024;

/// The format version.
const VERSION: u32 = 1;

/// Identifies a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileIdentity {
    length: u64,
    modified_ns: u64,
    beginning_sha256: String,
}

/// How much of the file is loaded, without a gap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Number of loaded lines, or of the parts of a backup.
    pub(crate) lines: u64,
    /// Offset of the next line in bytes.
    pub(crate) offset: u64,
}

/// One written key for each keyspace, by the keyspace's name. If that key is gone, the keyspace may
/// have been flushed or dropped, so the checkpoint is not valid.
pub(crate) type LastKeys = BTreeMap<String, Vec<u8>>;

/// The content of a checkpoint file, as JSON.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    version: u32,
    cluster_id: String,
    file: FileIdentity,
    position: Position,
    #[serde(default)]
    last_keys: LastKeys,
}

/// The checkpoint of one file.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    path: PathBuf,
    cluster_id: String,
    file: FileIdentity,
    /// The last keys of the earlier runs that this one continues.
    last_keys: LastKeys,
}

/// Identifies the cluster. Its id survives the loss of a shard, but the written keys do not. So the
/// identity includes the number of such losses, each of which skips `LOST_SHARD_REVISIONS`.
///
/// # Errors
/// If no node replies.
pub(crate) async fn cluster_identity(client: &Client) -> Result<String, ClientError> {
    let Header { cluster_id, revision, .. } = client.members().await?.header;
    Ok(match revision / LOST_SHARD_REVISIONS {
        0 => cluster_id,
        losses => format!("{cluster_id}, generation {losses}"),
    })
}

/// The first keyspace that no longer has its key of `keys`.
async fn first_emptied_keyspace(
    client: &Client,
    keys: &LastKeys,
) -> Result<Option<String>, ClientError> {
    for (keyspace, key) in keys {
        let is_gone = match exists(&client.keyspace(keyspace), &key.clone().into()).await {
            Err(error) if error.is_no_keyspace() => true,
            // The role may not read the key. If it may not write either, the writes report that.
            Err(error) if error.code() == Code::PermissionDenied => false,
            exists => !exists?,
        };
        if is_gone {
            return Ok(Some(keyspace.clone()));
        }
    }
    Ok(None)
}

impl FileIdentity {
    /// Reads the beginning from the current position, so call this before any other read.
    pub(crate) fn of(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let modified = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut beginning = Vec::new();
        file.take(BEGINNING_BYTES).read_to_end(&mut beginning)?;
        let digest = digest(&SHA256, &beginning);
        Ok(Self {
            length: metadata.len(),
            modified_ns: u64::try_from(modified.as_nanos()).unwrap_or(u64::MAX),
            beginning_sha256: digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect(),
        })
    }

    /// The file's length in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }
}

impl Checkpoint {
    pub(crate) fn new(of: &Path, file: FileIdentity, cluster_id: String) -> Self {
        let mut path = of.as_os_str().to_owned();
        path.push(".larder-progress");
        Self { path: path.into(), cluster_id, file, last_keys: LastKeys::new() }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn file_length(&self) -> u64 {
        self.file.length
    }

    /// The position at which an earlier run stopped; `None` without a valid checkpoint. Prints why
    /// a checkpoint is ignored.
    ///
    /// # Errors
    /// If no node replies.
    pub(crate) async fn resume(
        &mut self,
        client: &Client,
        printer: Printer,
    ) -> Result<Option<Position>, ClientError> {
        let why = match self.read() {
            Ok(None) => return Ok(None),
            Ok(Some(record)) => match first_emptied_keyspace(client, &record.last_keys).await? {
                Some(keyspace) => format!("the keyspace {keyspace} may have lost keys of that run"),
                None => {
                    self.last_keys = record.last_keys;
                    return Ok(Some(record.position));
                }
            },
            Err(why) => why,
        };
        let path = self.path.display();
        printer.note(&format!("ignoring {path}, because {why}; starting at the beginning"));
        Ok(None)
    }

    /// Reads the checkpoint file, if it exists. The error says why it does not apply to this run.
    fn read(&self) -> Result<Option<Record>, String> {
        let file = match File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(format!("it cannot be read ({error})")),
        };
        let mut text = Vec::new();
        file.take(MAX_BYTES)
            .read_to_end(&mut text)
            .map_err(|error| format!("it cannot be read ({error})"))?;
        let record: Record =
            serde_json::from_slice(&text).map_err(|error| format!("it is damaged ({error})"))?;
        if record.version != VERSION {
            return Err(format!(
                "it has version {}, this release writes {VERSION}",
                record.version
            ));
        }
        if record.cluster_id != self.cluster_id {
            return Err(format!("it belongs to the cluster {}", record.cluster_id));
        }
        if record.file != self.file || record.position.offset > self.file.length {
            return Err("the file has changed since".into());
        }
        Ok(Some(record))
    }

    pub(crate) fn write(&self, position: Position, last_keys: &LastKeys) -> io::Result<()> {
        let record = Record {
            version: VERSION,
            cluster_id: self.cluster_id.clone(),
            file: self.file.clone(),
            position,
            last_keys: self.last_keys.clone().into_iter().chain(last_keys.clone()).collect(),
        };
        let mut new = self.path.clone().into_os_string();
        new.push(".new");
        fs::write(&new, serde_json::to_vec(&record)?)?;
        fs::rename(&new, &self.path)
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
