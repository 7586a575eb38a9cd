//! Tracks the peak size of the state since the newest snapshot, for two decisions of `maintenance`.
//!
//! - **An early snapshot.** A restart loads the newest snapshot and replays the log, so it needs
//!   memory for that peak. If max memory was lowered far below the peak, a snapshot is due.
//!   Deletions alone cause none: the node is still sized for the data.
//! - **A late snapshot.** Until the next snapshot, a backup can stop before a *mass deletion* and
//!   so undo it. This module detects such a deletion, and `maintenance` then postpones the
//!   snapshot.

use std::collections::BTreeMap;

use crate::state::{Machine, PartitionSet};

/// An early snapshot must lower the memory of a restart by at least this many bytes.
const MIN_SAVED_BYTES: u64 = 4 * 1024 * 1024;
/// It must also save at least the peak size divided by this.
const MIN_SAVED_DIVISOR: u64 = 16;

/// A mass deletion removes at least this many bytes.
const MASS_DELETION_BYTES: u64 = 1024 * 1024;
/// It also removes at least the peak size of the shard's keyspaces divided by this.
const MASS_DELETION_DIVISOR: u64 = 10;

/// The peak sizes of the state in some period, in counted bytes.
#[derive(Clone, Default)]
struct Peaks {
    total: u64,
    by_keyspace: BTreeMap<u32, u64>,
    /// The peak of the keyspaces that this shard owns. A move resets it, because a move is no
    /// deletion.
    owned: u64,
    has_mass_deletion: bool,
}

/// The largest state that a restart would pass through.
#[derive(Default)]
pub(super) struct RestartPeak {
    /// The index of the newest snapshot.
    newest: Option<u64>,
    since_snapshot: Peaks,
    /// Since the request for the next snapshot.
    since_request: Peaks,
    /// The sizes at the last call of `observe`. A snapshot that is requested now has as much.
    latest: Peaks,
    /// The ids of the shard's keyspaces at that call, each with its own partitions if it is spread.
    parts: Option<Vec<(u32, Option<PartitionSet>)>>,
}

impl RestartPeak {
    /// Begins with the snapshot and the peak of this node's start.
    pub(super) fn new(newest: Option<u64>, total: u64) -> Self {
        Self {
            newest,
            since_snapshot: Peaks { total, owned: total, ..Peaks::default() },
            ..Self::default()
        }
    }

    /// Records that a snapshot was requested. Its period begins with the latest sizes.
    pub(super) fn record_request(&mut self) {
        self.since_request = self.latest.clone();
    }

    /// The peak size since the newest snapshot, if a mass deletion has happened since.
    pub(super) fn peak_before_mass_deletion(&self) -> Option<u64> {
        self.since_snapshot.has_mass_deletion.then_some(self.since_snapshot.total)
    }

    /// Updates the peaks with the present state, and detects a mass deletion. `newest` is the index
    /// of the newest snapshot. Returns whether an early snapshot is due.
    pub(super) fn observe(&mut self, newest: Option<u64>, state: &Machine) -> bool {
        // A new snapshot has the state of its request, so the peaks since then remain.
        if std::mem::replace(&mut self.newest, newest) != newest {
            self.since_snapshot = std::mem::take(&mut self.since_request);
        }
        let (limits, keyspaces) = (state.limits(), state.keyspaces());
        // Any change of the shard's keyspaces or partitions counts as a move.
        let part = |id| (id, state.partition_map(id).map(|map| map.own()));
        let parts = Vec::from_iter(keyspaces.iter().map(|keyspace| part(keyspace.id)));
        let has_moved = self.parts.take().is_some_and(|before| before != parts);
        self.parts = Some(parts);
        let owned: u64 = keyspaces.iter().map(|keyspace| keyspace.bytes).sum();
        self.latest = Peaks::default();
        for peaks in [&mut self.since_snapshot, &mut self.since_request, &mut self.latest] {
            peaks.total = peaks.total.max(limits.bytes);
            peaks.owned = if has_moved { owned } else { peaks.owned.max(owned) };
            peaks.has_mass_deletion |=
                peaks.owned - owned >= MASS_DELETION_BYTES.max(peaks.owned / MASS_DELETION_DIVISOR);
            for keyspace in &keyspaces {
                let peak = peaks.by_keyspace.entry(keyspace.id).or_default();
                *peak = keyspace.bytes.max(*peak);
            }
        }
        let Peaks { total, by_keyspace, .. } = &self.since_snapshot;
        // The bytes by which a peak exceeds both max memory and the present size. A `cap` of 0
        // means no limit.
        let excess = |peak: u64, cap: u64, bytes: u64| match cap {
            0 => 0,
            _ => peak.saturating_sub(cap.max(bytes)),
        };
        let of_keyspaces = keyspaces
            .iter()
            .map(|keyspace| excess(by_keyspace[&keyspace.id], keyspace.cap, keyspace.bytes));
        let saved = excess(*total, limits.effective_cap, limits.bytes).max(of_keyspaces.sum());
        // While eviction still shrinks the state, a later snapshot saves more.
        let is_evicting = || state.bytes_over_caps() > 0 && state.is_due(state.clock());
        saved >= MIN_SAVED_BYTES.max(total / MIN_SAVED_DIVISOR) && !is_evicting()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::state::{Command, LogPosition, Operation, Stamp, Ttl, ValueType};

    #[test]
    fn a_deletion_counts_that_comes_before_the_first_look_after_a_snapshot() {
        let (mut machine, key) = (Machine::new(), Bytes::from("key"));
        let set = Operation::Set {
            key: key.clone(),
            value: vec![7; MASS_DELETION_BYTES as usize].into(),
            condition: Default::default(),
            ttl: Ttl::Never,
            value_type: ValueType::String,
            return_previous: false,
        };
        let commands = [Operation::Open, set].map(Command::new).into();
        machine.apply(LogPosition::default(), &Stamp::default(), commands);
        let (mut peak, bytes) = (RestartPeak::default(), machine.bytes());
        peak.observe(None, &machine);
        peak.record_request();

        let delete = Operation::Delete { key, if_version: None, return_previous: false };
        let next = LogPosition { index: 1, ..LogPosition::default() };
        machine.apply(next, &Stamp::default(), vec![Command::new(delete)]);
        peak.observe(Some(0), &machine);
        assert_eq!(peak.peak_before_mass_deletion(), Some(bytes));
    }
}
