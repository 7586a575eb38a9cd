//! Loads the state at a start, within the memory limit.
//!
//! A start passes through every state since the newest snapshot. These may be far larger than the
//! present one. An error that names the memory is more useful than an OOM kill at each start.

use std::{io, time::Duration};

use tokio::time::Instant;

use super::{gaps::Gaps, oversized, state_machine::apply_log_with};
use crate::{
    memory,
    state::{LARGEST_VALUE_BYTES, Machine, SnapshotDecoder},
    store::{Log, Snapshots},
};

const MIB: u64 = 1 << 20;

/// The state after a start.
pub(super) struct Loaded {
    pub(super) machine: Machine,
    /// The peak of its counted bytes during the replay.
    pub(super) peak_bytes: u64,
    /// How long the entries after the snapshot have taken.
    pub(super) replay_time: Duration,
}

/// Loads the newest snapshot, and applies the committed entries after it.
///
/// # Errors
/// Of the kind `OutOfMemory` if the process would exceed its limit.
pub(super) fn load(snapshots: &Snapshots, log: &Log) -> io::Result<Loaded> {
    let (mut machine, mut largest) = (Machine::new(), 0_u64);
    let mut make_room = |bytes: u64| {
        largest = bytes.max(largest);
        oversized::wait_for_room(bytes, || false)
    };
    if let Some(file) = snapshots.newest().map_err(io::Error::other)? {
        let mut decoder = SnapshotDecoder::new();
        let log_bytes = log.bytes_since(file.meta().last.map_or(0, |last| last.index));
        for section in file.sections() {
            make_room(decoder.pending_bytes())?;
            decoder.push(section.map_err(io::Error::other)?).map_err(io::Error::other)?;
            check_memory(|| decoder.announced_bytes().saturating_add(log_bytes))?;
        }
        machine = decoder.finish().map_err(io::Error::other)?;
    }
    let mut peak_bytes = machine.bytes();
    let end = log.committed().map_or(0, |committed| committed.index + 1);
    let mut check = |machine: &Machine| {
        peak_bytes = peak_bytes.max(machine.bytes());
        let applied = machine.last_applied().map_or(0, |last| last.index);
        check_memory(|| peak_bytes + log.bytes_since(applied))
    };
    let (mut gaps, begun) = (Gaps::default(), Instant::now());
    let machine = apply_log_with(machine, log, end, |machine, next| {
        gaps.fill(machine)?;
        check(machine)?;
        make_room(next.oversized_bytes(machine))
    })?;
    let replay_time = begun.elapsed();
    check(&machine)?;
    // The next snapshot copies each value.
    oversized::wait_for_room(largest.min(LARGEST_VALUE_BYTES as u64), || false)?;
    Ok(Loaded { machine, peak_bytes, replay_time })
}

/// Fails if the process is close to its memory limit. A state that grew under the same limit stays
/// far below that. `data_bytes` estimates the size of all data, for the advice in the error.
fn check_memory(data_bytes: impl FnOnce() -> u64) -> io::Result<()> {
    let Some(marks) = memory::watermarks() else { return Ok(()) };
    if memory::has_room_for(0) || memory::usage().used() <= marks.resident {
        return Ok(());
    }
    // The rule of docs/sizing.md.
    let limit = marks.limit / MIB;
    let needed = (data_bytes() / MIB * 7 / 5 + 120).max(limit + limit / 4);
    let message = format!(
        "the snapshot and the log do not fit into the memory limit of {limit}Mi; start this node \
         with its previous limit, or about {needed}Mi, and then follow \"Lower the memory limit\" \
         in docs/sizing.md"
    );
    Err(io::Error::new(io::ErrorKind::OutOfMemory, message))
}
