//! Opens a data directory for a backup. It takes no lock, and changes nothing.

use std::path::Path;

use super::{
    ClockRecord, Identity, IdentityFile, LogReader, SnapshotFile, Snapshots, StoreError,
    layout::Format,
};

/// The contents of a data directory.
pub struct ReadOnlyDir {
    /// Its member.
    pub identity: Identity,
    /// The newest snapshot.
    pub snapshot: Option<SnapshotFile>,
    /// The entries after it.
    pub log: LogReader,
    /// The last record of the replicated clock, with the wall clock at that moment.
    pub clock: Option<ClockRecord>,
}

impl ReadOnlyDir {
    /// `None` if this is no data directory.
    ///
    /// # Errors
    /// If a file is missing or damaged, or has an unknown format.
    pub fn open(dir: &Path, group: u32) -> Result<Option<Self>, StoreError> {
        let Some(identity) = IdentityFile::read(dir)? else { return Ok(None) };
        // Only a check: fails if this release cannot read the directory's format.
        Format::read(dir)?;
        let snapshot = Snapshots::find(dir, identity.incarnation)?;
        let last = snapshot.as_ref().and_then(|file| file.meta().last);
        let from = last.map_or(0, |last| last.index + 1);
        let log = LogReader::open(dir, identity.incarnation, group, from)?;
        Ok(Some(Self { identity, snapshot, log, clock: ClockRecord::read(dir) }))
    }
}
