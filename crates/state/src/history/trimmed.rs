//! The keys and event types, without values, of the changes that the watch history has dropped.
//!
//! One entry that deletes large values can push everything out of the history before any watch has
//! read it. With the keys alone, a watch of other keys can tell that it has missed nothing, and
//! keyspace notifications and client-side caches go on.
//!
//! A *floor* is a position in the order of changes, after which a record of them is complete.
//! [`Floors`] has the floors of the history. [`TrimmedKeys`] is bounded too, so it has floors of
//! its own.
//!
//! # Invariants
//! - Apply never depends on any of this.
//! - The keys are not replicated state. A snapshot has only the [`Floors`].
//! - All dropped changes of a keyspace after its [floor](TrimmedKeys::floor_of) are here.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use crate::{
    MAX_KEYSPACES, Position,
    history::key_event::{KeyEffect, KeyEvent},
};

/// The most keys in a chunk.
const CHUNK_KEYS: usize = 512;
/// The most bytes of keys in a chunk.
const CHUNK_KEY_BYTES: usize = 16 * 1024;
/// The most full chunks that are kept: about 1 MiB in all.
const MAX_CHUNKS: usize = 32;

/// From this feature level on, the [`Floors`] are replicated state.
pub(crate) const FLOORS_LEVEL: u32 = 5;

/// For each keyspace, the position after which the history has dropped none of its changes.
///
/// The stored keys cannot show that a keyspace had no changes: a TTL that was set and removed
/// leaves no trace.
#[derive(Debug, Clone, Default)]
pub(crate) struct Floors {
    /// By keyspace, the last dropped change. All are after `others`.
    pub(crate) own: BTreeMap<u32, Position>,
    /// The floor of all other keyspaces.
    pub(crate) others: Position,
}

impl Floors {
    /// The same floor for all keyspaces.
    pub(crate) fn from(floor: Position) -> Self {
        Self { own: BTreeMap::new(), others: floor }
    }
}

/// Consecutive dropped changes, whose keys share one buffer.
#[derive(Debug, Clone, Default)]
struct Chunk {
    /// The position, the keyspace, the range in `keys`, and the effect.
    changes: Vec<(Position, u32, Range<u32>, KeyEffect)>,
    keys: Vec<u8>,
}

impl Chunk {
    /// The changes after `position`.
    fn since(&self, position: Position) -> impl DoubleEndedIterator<Item = KeyEvent<'_>> {
        let known = self.changes.partition_point(|(at, ..)| *at <= position);
        self.changes[known..].iter().map(|(at, keyspace, key, effect)| KeyEvent {
            at: *at,
            keyspace: *keyspace,
            key: &self.keys[key.start as usize..key.end as usize],
            effect: *effect,
        })
    }
}

/// The keys of the latest dropped changes, the oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrimmedKeys {
    /// The full chunks, the oldest first. Clones of the state share them.
    full: VecDeque<Arc<Chunk>>,
    /// The chunk that takes new changes.
    open: Chunk,
    /// By keyspace, the last change whose key has been dropped from here too.
    floors: BTreeMap<u32, Position>,
    /// The floor of all other keyspaces.
    floor: Position,
}

impl TrimmedKeys {
    /// An empty record, which lacks the changes up to these floors.
    pub(crate) fn from(floors: Floors) -> Self {
        Self { floors: floors.own, floor: floors.others, ..Self::default() }
    }

    pub(crate) fn push(&mut self, KeyEvent { at, keyspace, key, effect }: KeyEvent<'_>) {
        let Chunk { changes, keys } = &self.open;
        if changes.len() == CHUNK_KEYS || keys.len() + key.len() > CHUNK_KEY_BYTES {
            self.close_chunk();
        }
        let Chunk { changes, keys } = &mut self.open;
        changes.push((at, keyspace, keys.len() as u32..(keys.len() + key.len()) as u32, effect));
        keys.extend_from_slice(key);
    }

    /// Moves the open chunk to `full`. Beyond `MAX_CHUNKS`, drops the oldest chunk and raises the
    /// floors of its keyspaces.
    fn close_chunk(&mut self) {
        // A clone has no spare capacity.
        self.full.push_back(Arc::new(self.open.clone()));
        self.open.changes.clear();
        self.open.keys.clear();
        if self.full.len() > MAX_CHUNKS
            && let Some(oldest) = self.full.pop_front()
        {
            // The last change of each run of changes to one keyspace.
            let lasts = oldest.changes.chunk_by(|a, b| a.1 == b.1).filter_map(<[_]>::last);
            self.floors.extend(lasts.map(|(at, keyspace, ..)| (*keyspace, *at)));
        }
        // Most floors then belong to dropped keyspaces. Replace them all by the highest one.
        if self.floors.len() > 2 * MAX_KEYSPACES {
            self.floor = std::mem::take(&mut self.floors).into_values().fold(self.floor, Ord::max);
        }
    }

    /// The position after which all dropped changes of a keyspace are here.
    pub(crate) fn floor_of(&self, keyspace: u32) -> Position {
        self.floors.get(&keyspace).copied().unwrap_or(self.floor)
    }

    /// Sets the floor of `to` to the last dropped change of `from`, because the recorded keys keep
    /// the old keyspace id.
    pub(crate) fn rename_keyspace(&mut self, from: u32, to: u32) {
        self.floors.insert(to, self.last_of(from));
    }

    /// The keys after a position.
    pub(crate) fn since(
        &self,
        position: Position,
    ) -> impl DoubleEndedIterator<Item = KeyEvent<'_>> {
        let chunks = self.full.iter().map(Arc::as_ref).chain([&self.open]);
        chunks.flat_map(move |chunk| chunk.since(position))
    }

    /// The position after which the history has dropped no change of a keyspace.
    fn last_of(&self, keyspace: u32) -> Position {
        let floor = self.floor_of(keyspace);
        self.since(floor).rfind(|one| one.keyspace == keyspace).map_or(floor, |last| last.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cause, KeyChange};

    #[test]
    fn every_change_is_kept_or_below_the_floor_of_its_keyspace() {
        const CHANGES: u64 = 60_000;
        for keyspaces in [3, 3 * MAX_KEYSPACES as u64] {
            let keyspace = |revision: u64| (revision / 5 % keyspaces) as u32;
            let key = |revision: u64| revision.to_string().repeat(revision as usize % 13);
            let mut trimmed = TrimmedKeys::default();
            for revision in 1..CHANGES {
                let (at, keyspace) = (Position::after(revision), keyspace(revision));
                let change = KeyChange::new(at, keyspace, Cause::Deleted, None);
                trimmed.push(KeyEvent { key: key(revision).as_bytes(), ..change.event() });
            }
            let kept: Vec<_> = trimmed.since(Position::default()).collect();
            let first = kept[0].at.revision;
            assert!(kept.len() <= (MAX_CHUNKS + 1) * CHUNK_KEYS);
            assert!(kept.iter().map(|one| one.at.revision).eq(first..CHANGES));
            assert!(kept.iter().all(|one| one.key == key(one.at.revision).as_bytes()));
            assert!((1..first).all(|gone| gone <= trimmed.floor_of(keyspace(gone)).revision));
            assert!(trimmed.floors.len() <= 2 * MAX_KEYSPACES);
            let is_idle_unaffected = trimmed.last_of(u32::MAX) == Position::default();
            assert_eq!(is_idle_unaffected, keyspaces == 3);
        }
    }
}
