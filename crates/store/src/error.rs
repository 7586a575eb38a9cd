//! The errors of a data directory. Each message says what to do.
//!
//! None of them is retried. The node stops if its directory cannot be trusted or its disk fails.

use std::{
    io,
    path::{Path, PathBuf},
};

use uuid::Uuid;

/// Why the store cannot open or continue.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A system call failed.
    #[error(
        "cannot {doing} {}: {source}; check the disk, its space and the permissions",
        .path.display()
    )]
    Io {
        /// The action that failed, as in "cannot ...".
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Another process or node has the directory open.
    #[error(
        "another process uses the data directory {}: stop it, or give this node a different \
         directory",
        .dir.display()
    )]
    InUse {
        /// The data directory.
        dir: PathBuf,
    },
    /// The cluster reported that this directory is a stale state or a copy of a member's directory.
    #[error(
        "the data directory {} is an older state or a copy of another one: cluster {cluster} has \
         seen a later start of the same member; never copy a data directory or roll it back; give \
         this node an empty directory, and it joins as a new member",
        .dir.display()
    )]
    Superseded {
        /// The data directory.
        dir: PathBuf,
        /// The cluster.
        cluster: super::ClusterId,
    },
    /// The file was written by a newer release.
    #[error(
        "{} has format {found}, but this release reads only up to {known}: start the release that \
         wrote it, or a later one",
        .path.display()
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// The file's format.
        found: u32,
        /// The newest format that this release reads.
        known: u32,
    },
    /// The file was written by an older release, in a format that this one no longer reads.
    #[error(
        "{} has format {found}, but this release reads only format {known}: give this node an \
         empty directory, and it joins as a new member; replace one node at a time",
        .path.display()
    )]
    OlderFormat {
        /// The file.
        path: PathBuf,
        /// The file's format.
        found: u32,
        /// The format that this release reads.
        known: u32,
    },
    /// The content of a file is invalid.
    #[error(
        "{} is damaged: {why}; do not start this node on this directory again: give it an empty \
         one, and it joins as a new member; keep the damaged directory until the cluster is \
         healthy",
        .path.display()
    )]
    Damaged {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The log lacks entries that were synced.
    #[error(
        "the log in {} lost entries {first_missing} to {last_synced}, which were synced before \
         ({found}): the disk lost or damaged data; do not start this node on this directory \
         again: give it an empty one, and it joins as a new member; keep the damaged directory \
         until the cluster is healthy",
        .path.display()
    )]
    BelowMark {
        /// The log's directory.
        path: PathBuf,
        /// The first entry that is missing or damaged.
        first_missing: u64,
        /// The last entry that was synced.
        last_synced: u64,
        /// What the log holds in place of the missing entry.
        found: String,
    },
    /// A required file is missing.
    #[error(
        "{} is missing, but {}: this directory has lost votes or entries; move the missing files \
         back, or give the node an empty directory, and it joins as a new member; never use an \
         older copy",
        .path.display(), .why
    )]
    Missing {
        /// The missing file or directory.
        path: PathBuf,
        /// Why it must exist.
        why: String,
    },
    /// The directory belongs to another member.
    #[error(
        "the data directory {} belongs to node {recorded}, but this node was started as node \
         {asked}: start it with --name {recorded}, or give node {asked} a different directory",
        .dir.display()
    )]
    OtherName {
        /// The data directory.
        dir: PathBuf,
        /// The member that the directory belongs to.
        recorded: String,
        /// The name that this node was started with.
        asked: String,
    },
    /// A file belongs to another incarnation, so it was copied here.
    #[error(
        "{} belongs to incarnation {found}, but this directory to incarnation {expected}: the \
         directory mixes files of two members; move the right files back, or give the node an \
         empty directory, and it joins as a new member",
        .path.display()
    )]
    OtherIncarnation {
        /// The file.
        path: PathBuf,
        /// The incarnation that the file belongs to.
        found: Uuid,
        /// The incarnation that the directory belongs to.
        expected: Uuid,
    },
    /// A value exceeds a limit of the store.
    #[error("{0}")]
    TooLarge(String),
}

impl StoreError {
    /// Returns a function for `map_err` that wraps an error in [`StoreError::Io`].
    pub(crate) fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { doing, path: path.to_owned(), source }
    }

    /// Creates a [`StoreError::Damaged`].
    pub(crate) fn damaged(path: &Path, why: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), why: why.into() }
    }
}

impl From<StoreError> for larder_base::error::Error {
    fn from(error: StoreError) -> Self {
        Self::Storage(error.to_string())
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        let kind = match &error {
            StoreError::Io { source, .. } => source.kind(),
            StoreError::TooLarge(_) => io::ErrorKind::InvalidInput,
            StoreError::InUse { .. } => io::ErrorKind::ResourceBusy,
            StoreError::NewerFormat { .. } | StoreError::OlderFormat { .. } => {
                io::ErrorKind::Unsupported
            }
            StoreError::Missing { .. } => io::ErrorKind::NotFound,
            StoreError::Damaged { .. }
            | StoreError::BelowMark { .. }
            | StoreError::Superseded { .. }
            | StoreError::OtherName { .. }
            | StoreError::OtherIncarnation { .. } => io::ErrorKind::InvalidData,
        };
        io::Error::new(kind, error)
    }
}
