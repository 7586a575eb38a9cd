//! The latest changes of all keys, for watches.
//!
//! # Purpose
//! A watch on any node reads the changes from here, at its own pace. So a slow client costs no
//! queue, and a client that lost its connection goes on at another node where it was.
//!
//! The history forgets its oldest changes to stay within a limit. Its *floor* is the position of
//! the last forgotten change. A *stub* is a change without its values.
//!
//! # Invariants
//! 1. Positions ascend. All changes after [`History::floor`] are here, except those of dropped
//!    keyspaces.
//! 2. The new record of a change is the old one of the key's next change, or the present one. So
//!    only old records take memory of their own, and only they are counted. They count whole even
//!    if they share pages, because a snapshot has each of them whole.
//! 3. After an entry, `bytes` is at most the limit: see
//!    [`Machine::history_limit`](super::Machine::history_limit).
//! 4. Within an entry, changes that will be beyond that limit keep no values: see
//!    [`History::shed`].

pub(crate) mod changes;
pub(crate) mod event;
pub(crate) mod key_event;
pub(crate) mod trimmed;
mod watched_keys;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use triomphe::Arc;

use super::{
    Elements, Extent, MAX_HISTORY_BYTES, PartitionSet, Position, Summary, ValueType, Versioned,
    keyspace::{Keyspace, versioned},
    map::Record,
    partition,
};
use crate::{
    apply::prefetch::MOST_RECORDS,
    history::{
        event::Event,
        key_event::KeyEvent,
        trimmed::{Floors, TrimmedKeys},
    },
    machine::garbage::Dismantle,
};

/// Changes in a chunk. A chunk that a frozen copy shares is copied before it changes.
const CHUNK: usize = 64;
/// Counted bytes of a change besides its old record. This is replicated state.
const CHANGE_BYTES: u64 = 128;
/// [`History::shed`] skips changes whose values have no more bytes than this.
const LARGE_BYTES: usize = 256;

/// Shedding starts once `excess` is above a quarter of the limit, or of this if it is higher. An
/// ordinary entry adds less, and so never sheds.
const LEAST_SHED_BYTES: u64 = 32 * 1024 * 1024;

/// Why a key changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A write gave it a value.
    Set = 0,
    /// Only its deadline changed.
    Touched = 1,
    /// A client deleted it.
    Deleted = 2,
    /// Its time to live ran out.
    Expired = 3,
    /// It made room for others.
    Evicted = 4,
    /// All keys of the keyspace were deleted at once. Such a change has no key, and the history has
    /// no earlier change of these keys. In a spread keyspace, they may be those of some partitions.
    Cleared = 5,
}

impl Cause {
    /// All causes, by number.
    pub(super) const ALL: [Self; 6] =
        [Self::Set, Self::Touched, Self::Deleted, Self::Expired, Self::Evicted, Self::Cleared];

    /// Whether the key exists after the change.
    pub(super) fn leaves_value(self) -> bool {
        matches!(self, Self::Set | Self::Touched)
    }
}

/// A change of a key.
#[derive(Debug, Clone)]
pub struct KeyChange {
    pub(super) at: Position,
    pub(super) keyspace: u32,
    pub(super) cause: Cause,
    /// `None` if the cause and the type of the key tell it.
    pub(super) event: Option<Event>,
    pub(super) before: Option<Record>,
    pub(super) after: Option<Record>,
    /// Whether the values are gone, and only the [event](KeyEvent::to_stub) is left.
    pub(super) is_stub: bool,
    /// The counted bytes, cached because reading them from `before` would be a cache miss.
    counted: u32,
    /// The partition of its key if that is known, for the same reason.
    partition: Option<u8>,
}

impl KeyChange {
    /// A change whose new record is not known yet.
    pub(super) fn new(at: Position, keyspace: u32, cause: Cause, before: Option<Record>) -> Self {
        let old = |old: &Record| Keyspace::counted(old.own_bytes());
        let counted = CHANGE_BYTES + before.as_ref().map_or(0, old);
        let counted = u32::try_from(counted).expect("a record has far less than 4 GiB");
        let (event, after, partition) = (None, None, None);
        Self { at, keyspace, cause, event, before, after, is_stub: false, counted, partition }
    }

    /// The position after this change.
    pub fn position(&self) -> Position {
        self.at
    }

    /// The keyspace's id.
    pub fn keyspace(&self) -> u32 {
        self.keyspace
    }

    /// Why the key changed.
    pub fn cause(&self) -> Cause {
        self.cause
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        self.after.as_ref().or(self.before.as_ref()).map_or(b"", Record::key)
    }

    /// The value before the change; `None` if the key did not exist.
    pub fn before(&self) -> Option<Versioned> {
        self.before.as_ref().map(versioned)
    }

    /// The value after the change; `None` if the key is gone.
    pub fn after(&self) -> Option<Versioned> {
        self.after.as_ref().map(versioned)
    }

    /// The bytes of the key and of both values.
    pub(super) fn payload(&self) -> usize {
        [&self.before, &self.after].into_iter().flatten().map(Record::own_bytes).sum()
    }

    /// The same change of a large hash, for a watch that gets no fields. The new value becomes a
    /// summary with the type of a set, whose elements watches omit too.
    pub(super) fn without_fields(self, fields: &Elements) -> Self {
        let summary = Summary { value_type: ValueType::Set, ..fields.summary() };
        let after = self.after.map(|after| {
            let (buffer, version) = (&mut Summary::buffer(), after.version());
            let value = summary.encode(buffer);
            Record::new(after.key(), value, ValueType::Set, version, after.deadline(), 0)
        });
        Self { after, ..self }
    }

    fn is_large(&self) -> bool {
        !self.is_stub && self.payload() > LARGE_BYTES + 2 * self.key().len()
    }

    /// The bytes of the old value whose memory the new record shares.
    fn shared_bytes(&self) -> u64 {
        let both = self.before.as_ref().zip(self.after.as_ref());
        both.map_or(0, |(before, after)| before.shared_bytes(after) as u64)
    }

    pub(super) fn counted(&self) -> u64 {
        self.counted.into()
    }

    /// Whether it may concern one of these partitions of a keyspace.
    pub(super) fn concerns(&self, keyspace: u32, partitions: PartitionSet) -> bool {
        self.keyspace == keyspace
            && (partitions == PartitionSet::ALL
                || self.cause == Cause::Cleared
                || partitions.has(self.partition.unwrap_or_else(|| partition(self.key()))))
    }

    /// Whether a watch of these keys reports it.
    pub(super) fn is_in(&self, range: &WatchedRange) -> bool {
        if range.partitions.is_some_and(|only| !self.concerns(range.keyspace, only)) {
            return false;
        }
        match self.cause {
            Cause::Cleared => range.keyspace == self.keyspace,
            _ => range.has(self.keyspace, self.key()),
        }
    }
}

/// A range of keys that a client watches. An empty bound is no bound.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchedRange {
    /// The keyspace's id.
    pub keyspace: u32,
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// The first key, inclusive.
    pub start: Bytes,
    /// The end of the range, exclusive.
    pub end: Bytes,
    /// Only keys in these partitions. Without them, a range in a spread keyspace must be in one
    /// slot.
    pub partitions: Option<PartitionSet>,
    /// Whether the watch needs only the key, the cause, the event, the new type, and whether the
    /// key has a TTL or a new one. Such a watch also gets changes whose values are dropped.
    pub events_only: bool,
}

impl WatchedRange {
    /// The keys of the range.
    pub fn extent(&self) -> Extent<'_> {
        Extent::range(&self.prefix, &self.start, &self.end)
    }

    /// Whether a watch of these keys reports the change with this event.
    pub(super) fn has_event(&self, &KeyEvent { keyspace, key, effect, .. }: &KeyEvent<'_>) -> bool {
        if effect.cause == Cause::Cleared {
            return keyspace == self.keyspace;
        }
        self.has(keyspace, key) && self.partitions.is_none_or(|only| only.has(partition(key)))
    }

    fn has(&self, keyspace: u32, key: &[u8]) -> bool {
        self.keyspace == keyspace
            && key.starts_with(&self.prefix)
            && *key >= *self.start
            && (self.end.is_empty() || *key < *self.end)
    }
}

type Changes = Arc<VecDeque<KeyChange>>;

/// Consecutive changes. Never empty.
#[derive(Debug, Clone, Default)]
struct Chunk {
    changes: Changes,
    /// The partitions that the changes may concern, so that a partition's move skips most chunks.
    partitions: PartitionSet,
}

impl Chunk {
    fn push(&mut self, change: KeyChange) {
        self.partitions |= change.partition.map_or(PartitionSet::ALL, PartitionSet::of);
        Arc::make_mut(&mut self.changes).push_back(change);
    }

    fn may_concern(&self, partitions: PartitionSet) -> bool {
        !(self.partitions & partitions).is_empty()
    }
}

/// The latest changes, the oldest first. A clone is a cheap, frozen copy.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    chunks: VecDeque<Chunk>,
    len: usize,
    bytes: u64,
    /// The position of the last change that is no longer here.
    floor: Position,
    /// The floor of each keyspace. That of an idle keyspace is lower than `floor`.
    floors: Floors,
    /// The keys of the last changes up to the floor.
    trimmed: TrimmedKeys,
    /// An upper bound of the limit at the end of the current entry; `None` if it is unknown.
    most: Option<u64>,
    /// The memory of large changes that were added above that limit, since the last
    /// [`Self::shed`] or trim.
    excess: u64,
}

impl Dismantle for Vec<Changes> {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        for chunk in *self {
            drop(chunk);
            rest();
        }
    }
}

impl History {
    /// An empty history that begins after a position.
    pub(super) fn from(floor: Position) -> Self {
        let mut history = Self { floor, ..Self::default() };
        history.restore_floors(Floors::from(floor));
        history
    }

    /// Takes the floors of a snapshot, which has no keys of dropped changes.
    pub(super) fn restore_floors(&mut self, floors: Floors) {
        self.trimmed = TrimmedKeys::from(floors.clone());
        self.floors = floors;
    }

    /// Gives all keyspaces the floor of the history, which is the same on all nodes.
    pub(super) fn reset_floors(&mut self) {
        self.floors = Floors::from(self.floor);
    }

    pub(super) fn floors(&self) -> &Floors {
        &self.floors
    }

    pub(super) fn trimmed(&self) -> &TrimmedKeys {
        &self.trimmed
    }

    pub(super) fn floor(&self) -> Position {
        self.floor
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &KeyChange> {
        self.chunks.iter().flat_map(|chunk| chunk.changes.iter())
    }

    /// All changes. The iterator retains only those that are still to come.
    pub(super) fn into_changes(self) -> impl Iterator<Item = KeyChange> {
        let chunks = self.chunks.into_iter().map(|chunk| chunk.changes);
        chunks.flat_map(|chunk| (0..chunk.len()).map(move |at| chunk[at].clone()))
    }

    /// Announces an upper bound of the limit at the end of the next entry; `None` if it is unknown.
    pub(super) fn expect_limit(&mut self, most: Option<u64>) {
        self.most = most;
    }

    /// Records a change at `revision`, and sheds values if the history is far above its limit.
    pub(super) fn note(
        &mut self,
        revision: u64,
        keyspace: u32,
        partition: Option<u8>,
        cause: Cause,
        before: Option<Record>,
        after: Option<Record>,
    ) {
        let last = self.chunks.back().and_then(|chunk| chunk.changes.back());
        let same = last.filter(|last| last.at.revision == revision);
        let at = Position { revision, changes: same.map_or(0, |last| last.at.changes) + 1 };
        let change = KeyChange { after, partition, ..KeyChange::new(at, keyspace, cause, before) };
        let most = self.most.unwrap_or(MAX_HISTORY_BYTES);
        if self.bytes > most && change.is_large() {
            self.excess += change.counted() - change.shared_bytes();
        }
        self.push(change);
        if self.excess > most.max(LEAST_SHED_BYTES) / 4 {
            self.shed(revision, most);
        }
    }

    /// Turns large changes into stubs if the trim at the end of the entry will forget them anyway.
    /// One entry can replace a large value thousands of times.
    ///
    /// The changes themselves stay, because later commands of the entry depend on them. A change is
    /// sure to be trimmed if later changes exceed the limit `most`, and cannot disappear without
    /// it. So only changes of the same keyspace count. Changes of the `present` revision count only
    /// for each other, because a transaction may roll them back.
    fn shed(&mut self, present: u64, most: u64) {
        self.excess = 0;
        // The bytes of the changes seen so far, by (keyspace, is of the present revision).
        let mut later = BTreeMap::<(u32, bool), u64>::new();
        for Chunk { changes: chunk, .. } in self.chunks.iter_mut().rev() {
            for at in (0..chunk.len()).rev() {
                let change = &chunk[at];
                // An earlier call for this transaction has done the rest.
                if change.is_stub && change.at.revision == present {
                    return;
                }
                let later = later.entry((change.keyspace, change.at.revision == present));
                let (later, counted) = (later.or_default(), change.counted());
                if *later > most && change.is_large() {
                    let change = &mut Arc::make_mut(chunk)[at];
                    let KeyChange { counted, partition, .. } = *change;
                    *change = KeyChange { counted, partition, ..change.event().to_stub() };
                }
                *later += counted;
            }
        }
    }

    pub(super) fn push(&mut self, change: KeyChange) {
        self.bytes += change.counted();
        self.len += 1;
        match self.chunks.back_mut() {
            Some(chunk) if chunk.changes.len() < CHUNK => chunk.push(change),
            _ => {
                // The history of a transaction's copy lasts for one operation.
                let capacity = if self.chunks.is_empty() { 1 } else { CHUNK };
                let changes = Arc::new(VecDeque::with_capacity(capacity));
                let mut chunk = Chunk { changes, partitions: PartitionSet::EMPTY };
                chunk.push(change);
                self.chunks.push_back(chunk);
            }
        }
    }

    /// Gives each change after the first `len` its event.
    pub(super) fn name_after(&mut self, len: usize, event: impl Fn(&KeyChange) -> Option<Event>) {
        let count = self.len.saturating_sub(len);
        let chunks = self.chunks.iter_mut().rev();
        let latest = chunks.flat_map(|chunk| Arc::make_mut(&mut chunk.changes).iter_mut().rev());
        latest.take(count).for_each(|change| change.event = event(change));
    }

    /// Rolls back the latest changes until `len` are left.
    pub(super) fn truncate(&mut self, len: usize) {
        while self.len > len
            && let Some(Chunk { changes: chunk, .. }) = self.chunks.back_mut()
        {
            let last = Arc::make_mut(chunk).pop_back();
            if chunk.is_empty() {
                self.chunks.pop_back();
            }
            self.removed(last);
        }
    }

    /// Forgets the oldest changes until at most `limit` bytes are left.
    pub(super) fn trim(&mut self, limit: u64) {
        // The oldest records have left the CPU's cache: see `prefetch`.
        let mut left = self.bytes;
        for change in self.iter().take(MOST_RECORDS / 2) {
            if left <= limit {
                break;
            }
            left -= change.counted();
            change.before.iter().chain(&change.after).for_each(Record::touch);
        }
        while self.bytes > limit
            && let Some(Chunk { changes: chunk, .. }) = self.chunks.front_mut()
        {
            let first = Arc::make_mut(chunk).pop_front();
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
            if let Some(change @ &KeyChange { at, keyspace, .. }) = first.as_ref() {
                self.floor = at;
                self.floors.own.insert(keyspace, at);
                self.trimmed.push(change.event());
            }
            self.removed(first);
        }
        self.excess = 0;
    }

    /// Forgets the changes up to and including a revision.
    pub(super) fn trim_through(&mut self, revision: u64) {
        let later = self.iter().rev().take_while(|change| change.at.revision > revision);
        let kept = later.map(KeyChange::counted).sum();
        self.trim(kept);
    }

    fn removed(&mut self, change: Option<KeyChange>) {
        if let Some(change) = change {
            self.bytes -= change.counted();
            self.len -= 1;
        }
    }

    /// Forgets the changes and the floor of a keyspace that was dropped or has moved away. If the
    /// keyspace moves back, its `Arrival` ends the watches that have missed a change.
    pub(super) fn forget_keyspace(&mut self, keyspace: u32) -> Vec<Changes> {
        self.floors.own.remove(&keyspace);
        self.forget(keyspace, PartitionSet::ALL)
    }

    /// Gives the changes of a keyspace to a new one.
    pub(super) fn rename_keyspace(&mut self, from: u32, to: u32) {
        if let Some(floor) = self.floors.own.remove(&from) {
            self.floors.own.insert(to, floor);
        }
        self.trimmed.rename_keyspace(from, to);
        for chunk in &mut self.chunks {
            if chunk.changes.iter().any(|change| change.keyspace == from) {
                let changes = Arc::make_mut(&mut chunk.changes).iter_mut();
                changes.filter(|one| one.keyspace == from).for_each(|one| one.keyspace = to);
            }
        }
    }

    /// Forgets the changes of a keyspace, or of some of its partitions, that were dropped or
    /// cleared. Returns them, because freeing them takes a while.
    pub(super) fn forget(&mut self, keyspace: u32, partitions: PartitionSet) -> Vec<Changes> {
        if partitions != PartitionSet::ALL {
            return self.forget_partitions(keyspace, partitions);
        }
        let goes = |change: &KeyChange| change.keyspace == keyspace;
        // Clients wait meanwhile. So the changes of mixed chunks are sorted into reused, emptied
        // chunks, which is much faster than allocating.
        let (mut gone, mut emptied) = (VecDeque::new(), Vec::<Chunk>::new());
        for mut chunk in std::mem::take(&mut self.chunks) {
            let theirs = chunk.changes.iter().filter(|change| goes(change));
            let (count, bytes) =
                theirs.fold((0, 0), |(count, bytes), one| (count + 1, bytes + one.counted()));
            self.len -= count;
            self.bytes -= bytes;
            if count == 0 {
                self.chunks.push_back(chunk);
            } else if count == chunk.changes.len() {
                gone.push_back(chunk);
            } else {
                for change in Arc::make_mut(&mut chunk.changes).drain(..) {
                    let row = if goes(&change) { &mut gone } else { &mut self.chunks };
                    if row.back().is_none_or(|last| last.changes.len() >= CHUNK) {
                        row.push_back(emptied.pop().unwrap_or_default());
                    }
                    let last = row.len() - 1;
                    row[last].push(change);
                }
                emptied.push(Chunk { partitions: PartitionSet::EMPTY, ..chunk });
            }
        }
        gone.into_iter().chain(emptied).map(|chunk| chunk.changes).collect()
    }

    /// `forget` for some partitions. A rebalance calls this for each partition, and few changes
    /// match, so they are removed in place.
    fn forget_partitions(&mut self, keyspace: u32, partitions: PartitionSet) -> Vec<Changes> {
        // Trim first: a stub must not outlast the later changes that were to push it out.
        self.trim(self.most.unwrap_or(MAX_HISTORY_BYTES));
        let goes =
            |one: &KeyChange| one.cause != Cause::Cleared && one.concerns(keyspace, partitions);
        let mut gone = Vec::new();
        for chunk in self.chunks.iter_mut().filter(|chunk| chunk.may_concern(partitions)) {
            for at in (0..chunk.changes.len()).rev() {
                if goes(&chunk.changes[at]) {
                    gone.extend(Arc::make_mut(&mut chunk.changes).remove(at));
                }
            }
            if chunk.changes.len() <= chunk.changes.capacity() / 2 {
                Arc::make_mut(&mut chunk.changes).shrink_to_fit();
            }
        }
        self.chunks.retain(|chunk| !chunk.changes.is_empty());
        self.len -= gone.len();
        self.bytes -= gone.iter().map(KeyChange::counted).sum::<u64>();
        let mut gone = gone.into_iter().peekable();
        let next = || gone.peek().is_some().then(|| Arc::new(gone.by_ref().take(CHUNK).collect()));
        std::iter::from_fn(next).collect()
    }

    /// The revision of the last change in some partitions, if that is still here.
    pub(super) fn last_change_of(&self, keyspace: u32, partitions: PartitionSet) -> Option<u64> {
        let chunks = self.chunks.iter().filter(|chunk| chunk.may_concern(partitions));
        let mut changes = chunks.flat_map(|chunk| chunk.changes.iter());
        changes.rfind(|change| change.concerns(keyspace, partitions)).map(|last| last.at.revision)
    }

    /// The changes after a position; `None` if some of them are no longer here.
    pub(super) fn since(&self, position: Position) -> Option<impl Iterator<Item = &KeyChange>> {
        if position < self.floor {
            return None;
        }
        let is_known = |change: &KeyChange| change.at <= position;
        let first = self.chunks.partition_point(|chunk| chunk.changes.back().is_some_and(is_known));
        let known = self.chunks.get(first).map_or(0, |one| one.changes.partition_point(is_known));
        Some(self.chunks.range(first..).flat_map(|chunk| chunk.changes.iter()).skip(known))
    }

    /// Like `since`, for one keyspace. Only lost changes of that keyspace make it `None`.
    pub(super) fn of_keyspace_since(
        &self,
        keyspace: u32,
        position: Position,
    ) -> Option<impl Iterator<Item = &KeyChange>> {
        let floor = self.floors.own.get(&keyspace).unwrap_or(&self.floors.others);
        let all = self.since(position.max(self.floor)).filter(|_| position >= *floor)?;
        Some(all.filter(move |change| change.keyspace == keyspace))
    }

    /// The first broken invariant.
    pub(super) fn violation(&self, revision: u64) -> Option<&'static str> {
        let positions = || self.iter().map(|change| change.at);
        if !std::iter::once(self.floor).chain(positions()).is_sorted_by(|a, b| a < b) {
            return Some("the positions of the kept changes do not ascend");
        }
        if positions().next_back().unwrap_or(self.floor).revision > revision {
            return Some("a change was kept from a later revision");
        }
        if self.iter().map(KeyChange::counted).sum::<u64>() != self.bytes {
            return Some("the bytes of the kept changes do not match their count");
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_keeps_only_the_values_that_may_outlast_it() {
        const MIB: u64 = 1 << 20;
        let values = [7, 8].map(|byte| {
            Record::new(b"key", &vec![byte; MIB as usize], ValueType::String, 1, None, 0)
        });
        let mut values = values.into_iter().cycle();
        let mut large = || values.next();
        let has_value = |change: &KeyChange| change.payload() as u64 > MIB;
        let mut history = History::default();
        history.note(1, 0, None, Cause::Set, large(), large());
        history.note(2, 1, None, Cause::Set, large(), large());
        // A transaction that is taken back, and then single writes.
        (0..1000).for_each(|_| history.note(3, 0, None, Cause::Touched, large(), large()));
        assert!(history.iter().filter(|change| has_value(change)).count() < 100);
        history.truncate(2);
        assert!(history.iter().all(has_value));
        (3..1000).for_each(|at| history.note(at, 0, None, Cause::Touched, large(), large()));
        assert!(history.iter().filter(|change| has_value(change)).count() < 100);
        assert!(history.iter().all(|change| change.key() == b"key"));
        assert!(history.iter().any(|change| change.keyspace == 1 && has_value(change)));
        history.trim(MAX_HISTORY_BYTES);
        assert!(history.len() == 63 && history.iter().all(has_value));
        assert_eq!(history.violation(1000), None);
    }

    #[test]
    fn the_changes_of_other_keyspaces_stay_in_order_when_one_is_forgotten() {
        // Chunks with one keyspace, with the other one, and with both.
        let keyspace = |revision: u64| u32::from(revision % 500 > 150 && revision % 3 < 2);
        let keyspace = |revision| if revision > 2000 { 1 } else { keyspace(revision) };
        let mut history = History::default();
        (1..2200).for_each(|at| history.note(at, keyspace(at), None, Cause::Deleted, None, None));
        let (frozen, gone) = (history.clone(), history.forget(1, PartitionSet::ALL));
        let kept = history.since(Position::after(400)).unwrap().map(|change| change.at.revision);
        assert!(kept.eq((401..2200).filter(|at| keyspace(*at) == 0)));
        assert_eq!(history.violation(2200), None);
        assert_eq!(history.len() + gone.iter().map(|chunk| chunk.len()).sum::<usize>(), 2199);
        assert!(frozen.iter().map(|change| change.at.revision).eq(1..2200));
    }

    #[test]
    fn a_partition_is_forgotten_without_the_changes_of_others() {
        let record = |at: u64| Record::new(&at.to_le_bytes(), b"", ValueType::String, at, None, 0);
        let of = |at: u64| partition(&at.to_le_bytes());
        let mut history = History::default();
        for at in 1..5000 {
            // A restored change does not know its partition.
            let partition = (at > 500).then_some(of(at));
            history.note(at, u32::from(at % 7 == 0), partition, Cause::Set, None, Some(record(at)));
        }
        let frozen = history.clone();
        for number in 0..=u8::MAX {
            let (only, is_own) = (PartitionSet::of(number), |at: &u64| !at.is_multiple_of(7));
            let own: Vec<_> = (1..5000).filter(|at| is_own(at) && of(*at) == number).collect();
            assert_eq!(history.last_change_of(0, only), own.last().copied());
            assert_eq!(
                history.forget(0, only).iter().map(|one| one.len()).sum::<usize>(),
                own.len()
            );
            let kept = history.since(Position::after(99)).unwrap().map(|change| change.at.revision);
            assert!(kept.eq((100..5000).filter(|at| !is_own(at) || of(*at) > number)));
            assert_eq!((history.violation(5000), history.iter().count()), (None, history.len()));
        }
        assert!(frozen.iter().map(|change| change.at.revision).eq(1..5000));
    }
}
