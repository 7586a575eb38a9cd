//! Rebuilds the state from the snapshot and the log of a data directory, for a backup without a
//! quorum.
//!
//! As in a recovery, the replay also applies entries that are not known to be committed, because
//! the leader may have acknowledged them. Writes that this log lacks follow its last committed
//! entry, and were acknowledged after that entry's timestamp. So the state is complete until that
//! time (`complete_until`).
//!
//! The replay has its own reader, because opening a log repairs it. It covers one shard, because
//! shards have no common point in time. To stop before a revision, it applies only the first
//! commands of an entry, because group commit joins unrelated writes.

use std::path::Path;

use super::state_machine::Change;
use crate::{
    error::{Error, Result},
    raft::{convert, peers::GROUP},
    state::{Machine, SnapshotDecoder},
    store::{Binding, ClusterId, ReadOnlyDir, SnapshotFile},
    time::UnixMillis,
};

/// The state of one node.
pub struct Replayed {
    /// The state.
    pub machine: Machine,
    /// The node's name.
    pub name: String,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The state has every write that was acknowledged before this time of the replicated clock.
    pub complete_until: UnixMillis,
    /// The revision before which the replay was asked to stop, if any.
    pub before_revision: Option<u64>,
    /// How far the date is ahead of the replicated clock, in milliseconds.
    pub date_ahead_ms: i64,
}

/// Applies the log of a data directory to its snapshot, up to its end or until `before_revision`.
/// `step` is called with the number of bytes read so far, and cancels the replay by an error.
///
/// # Errors
/// `Invalid` if the directory has no data, or not that revision. `Storage` if it cannot be read.
pub fn replay(
    dir: &Path,
    before_revision: Option<u64>,
    mut step: impl FnMut(u64) -> Result<()>,
) -> Result<Replayed> {
    let opened = ReadOnlyDir::open(dir, GROUP).map_err(unreadable)?;
    let ReadOnlyDir { identity, snapshot, mut log, clock } = opened.ok_or_else(|| {
        Error::Invalid(format!(
            "{} is no data directory of Larder; name the one that has the file `identity`",
            dir.display()
        ))
    })?;
    let (Binding::Bound { cluster, .. }
    | Binding::Left { cluster }
    | Binding::Superseded { cluster }) = identity.binding
    else {
        return Err(without_data(&identity.name));
    };
    let mut bytes = 0;
    let mut read = |more: usize| {
        bytes += more as u64;
        step(bytes)
    };
    let mut machine = snapshot.map_or(Ok(Machine::new()), |file| load(&file, &mut read))?;
    let last = before_revision.map(|revision| revision.saturating_sub(1));
    if last.is_some_and(|last| machine.revision() > last) {
        return Err(Error::Invalid(format!(
            "node {} can stop before revision {} or a later one, because its snapshot has \
             replaced the earlier log; try another node, or restore an earlier backup",
            identity.name,
            machine.revision() + 1
        )));
    }
    let (mut complete_until, mut has_stopped) = (machine.clock(), false);
    while !has_stopped {
        let damaged = |error: &dyn std::fmt::Display| damaged_after(machine.revision(), error);
        let record = match log.next_record() {
            Ok(Some(record)) => record,
            // Damage right after the last wanted revision does not matter.
            Err(error) if last != Some(machine.revision()) => return Err(damaged(&error)),
            _ => break,
        };
        let is_committed = log.committed().is_some_and(|at| record.index <= at.index);
        read(record.payload.len())?;
        let entry = convert::entry(record).map_err(|error| damaged(&error))?;
        let change = Change::decode(entry).map_err(|error| damaged(&error))?;
        match last {
            Some(last) => has_stopped = change.apply_up_to(&mut machine, last),
            None => drop(change.apply(&mut machine)),
        }
        machine.take_garbage();
        if is_committed {
            complete_until = machine.clock();
        }
    }
    if last.is_some_and(|last| machine.revision() < last) && !has_stopped {
        return Err(Error::Invalid(format!(
            "node {} has only reached revision {}; check the revision and the shard, or try \
             another node",
            identity.name,
            machine.revision()
        )));
    }
    if !machine.is_open() {
        return Err(without_data(&identity.name));
    }
    let date_ahead_ms = clock.as_ref().map_or(0, crate::raft::clock::date::recorded_ahead_ms);
    Ok(Replayed {
        machine,
        name: identity.name,
        cluster,
        complete_until,
        before_revision,
        date_ahead_ms,
    })
}

fn load(file: &SnapshotFile, mut read: impl FnMut(usize) -> Result<()>) -> Result<Machine> {
    let mut decoder = SnapshotDecoder::new();
    for section in file.sections() {
        let section = section.map_err(unreadable)?;
        read(section.len())?;
        decoder.push(section).map_err(unreadable)?;
    }
    decoder.finish().map_err(unreadable)
}

pub(in crate::raft) fn without_data(name: &str) -> Error {
    Error::Invalid(format!("node {name} has never received data; use another node"))
}

fn unreadable(error: impl std::fmt::Display) -> Error {
    Error::Storage(format!(
        "the data directory cannot be read; keep it until another node has given you a \
         backup; the cause: {error}"
    ))
}

fn damaged_after(revision: u64, error: &dyn std::fmt::Display) -> Error {
    Error::Storage(format!(
        "the log cannot be read after revision {revision}; if its node is running, try again; \
         otherwise use another node, or keep the intact part with --before-revision {}; the \
         cause: {error}",
        revision + 1
    ))
}
