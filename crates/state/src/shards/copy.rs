//! The chunks in which a keyspace travels to another shard, and how the target stores them.
//!
//! The target builds a hidden *copy* of the keyspace, or of one partition. A *run* is one leader's
//! attempt to fill that copy, in numbered chunks. Each chunk is a list of changes, called
//! *pieces*.
//!
//! A key keeps its version, and its place in the order of eviction. So conditions of clients, and
//! the cursors of their scans, still hold afterwards.

use bytes::Bytes;

use super::{
    rules::Chunk,
    table::{ShardTable, part},
};
use crate::{
    Elements, Lease, Longest, MAX_VALUE_BYTES, Machine, ONE_ELEMENT_BYTES, Outcome, Policy,
    ValueType,
    elements::ElementEdit,
    error::Rejection,
    keyspace::{Keyspace, record_of},
    machine::hash::EntryHash,
    map::Record,
    time::UnixMillis,
};

/// The copy of a partition leaves 1/20 of the cap free or evictable, for clients' writes.
const HEADROOM_DIVISOR: u64 = 20;

/// A part of a keyspace on its way to another shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyChunk {
    pub(super) keyspace: u32,
    /// Its partition, if it is spread.
    pub(super) partition: Option<u8>,
    /// The id of the run: see [`Chunk`].
    pub(super) run: u64,
    /// The number of earlier chunks in the run.
    pub(super) index: u64,
    /// The source's revision. No version and no token is higher.
    pub(super) revision: u64,
    pub(super) cap: u64,
    pub(super) policy: Policy,
    /// The `order` that the keyspace's next new key gets: see [`KeyHead`].
    pub(super) next_order: u64,
    pub(super) pieces: Vec<CopyChange>,
    /// Set in the last chunk after a freeze.
    pub(super) end: Option<CopyEnd>,
}

/// The totals that the source sends with the last chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CopyEnd {
    /// The number of the freeze.
    pub(super) freeze: u64,
    /// The keyspace has not changed since this revision.
    pub(super) unchanged_since: u64,
    /// The number of keys that the complete copy must have.
    pub(super) keys: u64,
    /// The counted bytes that it must have. The shards may differ in their feature levels, so all
    /// collections count as trees.
    pub(super) bytes: u64,
    /// This counter and the next one continue on the target, unless only a partition moves.
    pub(super) evictions: u64,
    pub(super) expirations: u64,
}

/// A change of the copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CopyChange {
    /// A string or a small hash.
    Value(KeyHead, Bytes),
    /// Edits of a collection. The collection begins empty if the flag (`is_new`) is set, or if the
    /// key has another type.
    Elements(KeyHead, bool, Vec<ElementEdit>),
    /// The key is deleted.
    Gone(Bytes),
    /// A lock lease or a fill lease, by its key in the table of leases; `None` if it has ended.
    Claim(Bytes, Option<Lease>),
    /// A session: its id, its idle time, and its first unacknowledged sequence.
    Session(u64, u64, u64),
    /// The id of a session, a sequence, and its encoded outcome.
    Outcome(u64, u64, Bytes),
}

/// All of a record but its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyHead {
    pub(super) key: Bytes,
    pub(super) value_type: ValueType,
    pub(super) version: u64,
    /// On the target's clock.
    pub(super) deadline: Option<UnixMillis>,
    /// The key's position in the eviction queue.
    pub(super) order: u64,
    /// The key's SIEVE mark: whether it was read recently.
    pub(super) mark: u8,
}

impl CopyChunk {
    /// The longest value and element in it. A target refuses what it would refuse from a client.
    pub(crate) fn longest(&self) -> Longest {
        Longest::of(self.pieces.iter().filter_map(CopyChange::longest).map(|(_, longest)| longest))
    }

    /// The key with a value or an element that the smallest nodes refuse. Such a key ends its
    /// chunk, so there is at most one.
    pub fn large_key(&self) -> Option<Bytes> {
        let mut keys = self.pieces.iter().filter_map(CopyChange::longest);
        keys.find(|(_, longest)| longest.is_large()).map(|(key, _)| key.clone())
    }
}

impl CopyChange {
    /// The key that it stores, with its value or its longest element.
    fn longest(&self) -> Option<(&Bytes, Longest)> {
        match self {
            Self::Value(head, value) => Some((&head.key, Longest::value(value.len()))),
            // As it is stored, an element has a few bytes more than it had in its write.
            Self::Elements(head, _, edits) => {
                let stored = edits.iter().map(|edit| edit.bytes().len()).max().unwrap_or(0);
                let written = stored.saturating_sub(ONE_ELEMENT_BYTES - MAX_VALUE_BYTES);
                Some((&head.key, Longest::element(written)))
            }
            Self::Gone(_) | Self::Claim(..) | Self::Session(..) | Self::Outcome(..) => None,
        }
    }

    /// About its size in the log.
    pub(super) fn bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 24;
        OVERHEAD_BYTES
            + match self {
                Self::Value(head, value) => head.key.len() + value.len(),
                Self::Elements(head, _, edits) => {
                    head.key.len() + edits.iter().map(bytes_of_edit).sum::<usize>()
                }
                Self::Gone(bytes) | Self::Claim(bytes, _) | Self::Outcome(_, _, bytes) => {
                    bytes.len()
                }
                Self::Session(..) => 0,
            }
    }
}

/// About the size of an edit in the log, plus a constant for the time that a small element takes.
pub(super) fn bytes_of_edit(edit: &ElementEdit) -> usize {
    edit.bytes().len() + 48
}

impl CopyChunk {
    /// The partition to which it belongs, if its keyspace is spread.
    pub fn partition(&self) -> Option<u8> {
        self.partition
    }

    /// About its size in the log.
    pub fn bytes(&self) -> usize {
        self.pieces.iter().map(CopyChange::bytes).sum()
    }
}

impl Keyspace {
    /// Stores a record of the source. Returns `false` and stores nothing if another key has its
    /// order. The totals of the last chunk then do not match.
    fn store(&mut self, head: &KeyHead, value: &[u8]) -> bool {
        let KeyHead { key, value_type, version, deadline, order, mark } = head;
        self.remove(key);
        let deadline = deadline.map(|at| at.0);
        self.restore(Record::new(key, value, *value_type, *version, deadline, *order), *mark, None)
    }

    /// Applies a [`CopyChange::Elements`].
    fn store_edits(&mut self, head: &KeyHead, is_new: bool, edits: &[ElementEdit]) {
        let present =
            self.get(&head.key).filter(|one| !is_new && one.value_type() == head.value_type);
        let present = present.cloned().and_then(|record| self.take_elements(&record));
        let mut elements = present.unwrap_or_else(|| Elements::new(head.value_type));
        edits.iter().for_each(|edit| elements.apply_edit(edit));
        self.note_released(elements.take_copied());
        // An empty collection cannot be stored. Later edits of the key begin with an empty one.
        if elements.is_empty() {
            self.remove(&head.key);
            return;
        }
        let deadline = head.deadline.map(|at| at.0);
        let record = record_of(&head.key, &elements, head.version, deadline, head.order);
        self.remove(&head.key);
        self.restore(record, head.mark, Some(elements));
    }
}

impl Machine {
    /// Stores a chunk in the copy of its keyspace. A repetition of the latest chunk changes
    /// nothing.
    pub(crate) fn store_chunk(
        &mut self,
        chunk: &CopyChunk,
        hash: &mut EntryHash,
    ) -> Result<Outcome, Rejection> {
        let &CopyChunk { keyspace: id, partition, run, index, end, .. } = chunk;
        let (mut table, of) = (self.draft_table()?, part(id, partition));
        let progress = table.rules.copies.get(&of);
        if progress.is_some_and(|copy| copy.run == run && copy.chunks.checked_sub(1) == Some(index))
        {
            return Ok(Outcome::Done);
        }
        table.rules.copy(&Chunk { part: of, run, index, complete: end.map(|end| end.freeze) })?;
        let bytes_before = self.keyspaces.get(&id).map_or(0, Keyspace::bytes);
        match partition {
            None => self.reserve(&mut table, chunk)?,
            Some(_) => self.reserve_for_partition(&table, chunk)?,
        }
        self.revision = self.revision.max(chunk.revision);
        let Self { keyspaces, claims, sessions, clock, .. } = self;
        let copy = keyspaces.get_mut(&id).ok_or(Rejection::OutOfStep)?;
        copy.edit(partition, |trees| trees.next = trees.next.max(chunk.next_order));
        for piece in &chunk.pieces {
            match piece {
                CopyChange::Value(head, value) => _ = copy.store(head, value),
                CopyChange::Elements(head, is_new, edits) => copy.store_edits(head, *is_new, edits),
                CopyChange::Gone(key) => _ = copy.remove(key),
                CopyChange::Claim(place, Some(claim)) => claims.insert(place, *claim),
                CopyChange::Claim(place, None) => _ = claims.take(place),
                &CopyChange::Session(session, idle_ms, floor) => {
                    sessions.merge(session, idle_ms, floor, *clock);
                }
                CopyChange::Outcome(session, sequence, outcome) => {
                    sessions.merge_outcome(*session, *sequence, outcome);
                }
            }
        }
        // The keys and the bytes of the copy.
        let found = copy.counts_at(partition);
        hash.keyspace(id, &[found.0.to_le_bytes(), found.1.to_le_bytes()].concat());
        match end {
            // The copy differs from the source, so it is discarded. The decision then leaves the
            // keyspace at its source.
            Some(end) if (end.keys, end.bytes) != found => {
                table.rules.copies.remove(&of);
                self.discard(of);
                self.discard_if_unused(&table, id);
            }
            Some(end) => {
                if partition.is_none() {
                    (copy.evictions, copy.expirations) = (end.evictions, end.expirations);
                }
                copy.change_arrival(partition, |arrival| arrival.since = end.unchanged_since);
            }
            None => {}
        }
        self.install_table(table, hash);
        // The copy counts towards the keyspace's cap, so the served partitions evict, as for a
        // write.
        if partition.is_some()
            && let Ok(mut change) = self.change(id, 0, hash)
            && let Some(cap) = change.keyspace.effective_cap
        {
            change.shrink(cap.max(bytes_before), |_| false, 0);
        }
        Ok(Outcome::Done)
    }

    /// Checks that there is room for a chunk of a partition, whose copy counts towards the cap of
    /// its keyspace. The first chunk of a run begins an empty copy.
    fn reserve_for_partition(
        &mut self,
        table: &ShardTable,
        chunk: &CopyChunk,
    ) -> Result<(), Rejection> {
        let id = chunk.keyspace;
        let listed = table.listed.get(&id).ok_or(Rejection::OutOfStep)?;
        if self.is_in_group(id) {
            self.enter_group(id);
        }
        if let Some(keyspace) = self.keyspaces.get(&id) {
            let is_key = |piece: &&CopyChange| {
                matches!(piece, CopyChange::Value(..) | CopyChange::Elements(..))
            };
            let keys = chunk.pieces.iter().filter(is_key);
            let needed: u64 = keys.map(|piece| Keyspace::counted(piece.bytes())).sum();
            let cap = keyspace.effective_cap.unwrap_or(u64::MAX);
            let most = cap - cap / HEADROOM_DIVISOR;
            let can_evict = keyspace.policy != Policy::NoEviction
                && most.checked_sub(needed).is_some_and(|to| keyspace.can_shrink(to, None));
            if needed > 0 && keyspace.bytes() + needed > most && !can_evict {
                return Err(Rejection::NoRoom { needed, cap });
            }
        } else {
            let mut new =
                Keyspace::new(&listed.name, listed.cap, listed.policy, self.feature_level);
            new.divide();
            self.check_new_cap(id, listed.cap)?;
            self.try_change_caps(false, listed.cap, |machine| {
                drop(machine.keyspaces.insert(id, new))
            })?;
        }
        if chunk.index == 0 {
            self.discard(part(id, chunk.partition));
        }
        Ok(())
    }

    /// Reserves the cap of a whole keyspace for its copy, as for a new keyspace. The first chunk of
    /// a run begins an empty copy.
    fn reserve(&mut self, table: &mut ShardTable, chunk: &CopyChunk) -> Result<(), Rejection> {
        let &CopyChunk { keyspace: id, cap, policy, index, .. } = chunk;
        // If this shard has heard that the keyspace is spread, the run is outdated.
        let is_dividing = table.is_dividing(id);
        let listed = table.listed.get_mut(&id).filter(|_| !is_dividing);
        let listed = listed.ok_or(Rejection::OutOfStep)?;
        (listed.cap, listed.policy) = (cap, policy);
        let level = self.feature_level;
        let empty = || Keyspace::new(&listed.name, cap, policy, level);
        if self.keyspaces.get(&id).is_none_or(|copy| copy.cap != cap) {
            self.check_new_cap(id, cap)?;
            self.try_change_caps(false, cap, |machine| {
                machine.keyspaces.entry(id).or_insert_with(empty).cap = cap;
            })?;
        }
        if index == 0 {
            self.discard_keyspace(id);
        }
        self.keyspaces.entry(id).or_insert_with(empty).policy = policy;
        Ok(())
    }
}
