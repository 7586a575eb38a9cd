//! Optimistic transactions: commands run on a snapshot first, and the log gets only their writes.
//!
//! Scripts and read-modify-write commands depend on stored data in ways that no operation can
//! express. The node runs them on a frozen copy of the keyspace, and collects two sets. The *read
//! set* has the state of each key before its first use, and the *write set* has the operations.
//! Together they become a [`Txn`], whose writes every node applies if the read set is unchanged.
//!
//! The `Txn` states its read set in one of two ways. An *exact* read set has a compare for each
//! key. A *hashed* one has 8 bytes for each key, but apply can check it only while the history of
//! changes reaches back to the snapshot.
//!
//! The copy uses the code that applies commands, so both give the same outcomes. Nothing is evicted
//! from the copy: apply does that.

mod merge;
mod recreated;
pub(super) mod repeatable;

use std::collections::HashSet; // lookup only: `taken` has the order
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use bytes::Bytes;

use self::repeatable::{ResultDigest, resolve_deadlines, without_checks};
use super::{
    CollectionQuery, CollectionResult, Compare, Condition, Elements, Event, HashedReadSet,
    LogPosition, MAX_BATCH_BYTES, MAX_TXN_OPERATIONS, METERED_LEVEL, Messages, Operation, Outcome,
    Published, Right, Test, Ttl, Txn, TxnOperation, ValueType, Versioned, View, WATCH_LEVEL,
    apply::{Change, Meter, Pass, Shared},
    hash_of_key,
    history::{History, event::EVENTS_LEVEL},
    keyspace::{is_live, versioned},
    map::Record,
    operations::PAGES_LEVEL,
    validate_key,
};
use crate::{
    error::{Rejection, Result},
    machine::hash::{EntryHash, EntryKind},
    time::UnixMillis,
};

/// A running transaction: a snapshot of a keyspace, with the read set and the write set so far.
///
/// A write to the snapshot would copy the nodes of its trees. So operations work on `view`, a small
/// keyspace that loads each key from the snapshot at its first use.
pub struct OptimisticTxn {
    /// The snapshot. It never changes.
    before: View,
    /// Only the keys in use, with the writes so far.
    view: View,
    /// The keys that were loaded from `before` into `view`, in that order.
    taken: Vec<Bytes>,
    /// The same keys as a set.
    is_taken: HashSet<Bytes>, // lookup only: `taken` has the order
    /// All keys, with the writes so far. Only built if a caller asks for [`Self::view()`].
    whole: Option<View>,
    /// The state of each key before its first use. `None` after a *blind write*, which replaces the
    /// key whatever it had.
    read_set: BTreeMap<Bytes, Option<Test>>,
    /// The keys that have `None` in `read_set`, in the order of their first writes.
    blind_writes: Vec<Bytes>,
    /// The conditions of `WATCH` that held in the snapshot. They replace the tests of their keys.
    conditions: Vec<Compare>,
    /// The writes, in order.
    write_set: Vec<TxnOperation>,
    /// The event of the next write: see [`Self::name_writes`].
    event: Option<Event>,
    /// The bytes of keys and values in `write_set`, and the zeros with which it pads strings.
    written_bytes: usize,
    /// For each large string that is changed in part: the bytes of all its new versions. The
    /// history of changes counts each of them whole.
    versions: BTreeMap<Bytes, usize>,
    /// The keys that [earlier commands](Self::end_command) have removed, while they are missing.
    removed: BTreeSet<Bytes>,
    /// The number of writes that are not [merged](Self::end_command) again.
    settled_writes: usize,
    /// The bytes that the meter will count as new for these changes.
    kept_copies_bytes: usize,
    /// About what it costs to run the writes again, in bytes: see [`Self::attempt`].
    replay_cost: usize,
    /// Whether a failed attempt has run the writes again.
    has_replayed: bool,
    /// A hash of the results of the writes, which apply must reproduce.
    digest: ResultDigest,
    /// Among the loaded keys: the latest deadline that has passed, and the earliest one that has
    /// not. A hashed read set is valid only between the two.
    deadlines: (UnixMillis, Option<UnixMillis>),
    /// What the commit publishes.
    messages: Vec<Published>,
    /// Their [bytes](Published::bytes).
    message_bytes: usize,
    /// Whether the commit has [`Messages::Deferred`] instead.
    defers_messages: bool,
}

/// From this many used keys on, a transaction is large. It then gets a hashed read set, unless
/// [`OptimisticTxn::into_retried_txn`] makes it exact.
const MANY_KEYS: usize = 8;
/// From this many writes on, a transaction is large, too.
const MANY_WRITES: usize = 1024;
/// From this many written bytes on, a transaction is large, too.
const MANY_BYTES: usize = 1024 * 1024;
/// From this length on, a string is overwritten in place, and its copies are counted.
const LARGE_STRING_BYTES: usize = 4 * 1024;
/// If the new versions of large strings have this many bytes, their writes are merged.
const MANY_COPIED_BYTES: usize = 8 * 1024 * 1024;
/// From this [cost](OptimisticTxn::replay_cost) on, a replay takes some milliseconds, and
/// [`OptimisticTxn::attempt`] saves a copy instead.
const MAX_REPLAY_COST: usize = 4 * 1024 * 1024;
/// The replay cost of one write, besides its bytes.
const WRITE_COST: usize = 1024;

impl OptimisticTxn {
    /// A transaction on this state.
    pub fn new(before: View) -> Self {
        let view = before.without_keys();
        Self {
            before,
            view,
            taken: Vec::new(),
            is_taken: Default::default(),
            whole: None,
            read_set: BTreeMap::new(),
            blind_writes: Vec::new(),
            conditions: Vec::new(),
            write_set: Vec::new(),
            event: None,
            written_bytes: 0,
            versions: BTreeMap::new(),
            removed: BTreeSet::new(),
            settled_writes: 0,
            kept_copies_bytes: 0,
            replay_cost: 0,
            has_replayed: false,
            digest: ResultDigest::default(),
            deadlines: (UnixMillis::default(), None),
            messages: Vec::new(),
            message_bytes: 0,
            defers_messages: false,
        }
    }

    /// The id of its keyspace.
    pub fn keyspace(&self) -> u32 {
        self.before.id
    }

    /// The whole keyspace after the operations so far. Reads of this view do not join the read set.
    pub fn view(&mut self) -> &View {
        self.whole.get_or_insert_with(|| {
            let mut whole = self.before.clone();
            whole.replay(&self.write_set);
            whole
        })
    }

    /// The partitions that it may use, and whether the keyspace has the slot rule; `None` unless
    /// the keyspace is spread.
    pub fn spread(&self) -> Option<(super::PartitionSet, bool)> {
        Some((self.before.partitions()?, self.before.has_slot_rule()))
    }

    /// Whether the read set and the write set are small enough for the next batch of transactions
    /// to overlap with this one.
    pub fn is_small(&self) -> bool {
        self.read_set.len().max(self.write_set.len()) < MANY_WRITES
            && self.written_bytes + self.message_bytes < MANY_BYTES / 8
            && self.kept_copies_bytes == 0
    }

    /// Whether the read set covers all reads: nobody has called [`Self::view()`].
    pub fn is_complete(&self) -> bool {
        self.whole.is_none()
    }

    /// The value of a key, after the operations so far.
    pub fn get(&mut self, key: &Bytes) -> Option<Versioned> {
        self.add_to_read_set(key);
        self.view.keyspace.live(key, self.view.clock).map(versioned)
    }

    /// The answer to a read of elements, after the operations so far.
    ///
    /// # Errors
    /// `WrongType`, or `AnswerTooLarge` above `most_bytes`.
    pub fn query(
        &mut self,
        key: &Bytes,
        query: &CollectionQuery,
        most_bytes: usize,
    ) -> Result<CollectionResult> {
        if query.value_type == ValueType::Hash {
            self.add_to_read_set(key);
            let found = self.view.keyspace.live(key, self.view.clock);
            if let Some(packed) = found.filter(|found| found.value_type() == ValueType::Hash) {
                return Ok(query.answer_packed(&packed.to_bytes(), most_bytes)?);
            }
        }
        match self.elements(key)? {
            Some(elements) => Ok(query.answer(Some(&elements), most_bytes)?),
            None => Ok(query.answer(None, most_bytes)?),
        }
    }

    /// A frozen copy of the elements of a key, after the operations so far. `None` if the key is
    /// missing.
    ///
    /// # Errors
    /// `WrongType` if the key has a value without elements.
    pub fn elements(&mut self, key: &Bytes) -> Result<Option<Elements>> {
        self.add_to_read_set(key);
        let Some(record) = self.view.keyspace.live(key, self.view.clock) else { return Ok(None) };
        match self.view.keyspace.elements(record) {
            Some(elements) => Ok(Some(elements.into_owned())),
            None => Err(Rejection::WrongType.into()),
        }
    }

    /// Runs a [plain](Operation::is_plain) operation. If it is rejected, it changes nothing.
    ///
    /// # Errors
    /// The rejection that the state would return, `Invalid` if a key or a value is too long, or
    /// `WriteTooLarge`.
    pub fn write(&mut self, mut operation: Operation) -> Result<Outcome> {
        operation.keys().try_for_each(|key| validate_key(key))?;
        self.view.value_limit.check(operation.longest())?;
        resolve_deadlines(&mut operation, self.clock(), self.view.feature_level);
        // The length of the stored string, if this write makes a new version of it; else 0.
        let length = match &operation {
            Operation::Overwrite { key, .. } => self.string_len(key),
            Operation::Touch { key, .. } if self.view.feature_level < METERED_LEVEL => {
                self.string_len(key)
            }
            _ => 0,
        };
        // An overwrite past the end pads the string with zeros.
        let padding_bytes = match &operation {
            Operation::Overwrite { at, .. } => (*at as usize).saturating_sub(length),
            _ => 0,
        };
        let (renewals, renewed_bytes) = self.renewals(&operation);
        let written_bytes =
            self.written_bytes + operation.payload_bytes() + padding_bytes + renewed_bytes;
        let (most, most_bytes) = self.write_limits();
        if self.write_set.len() + renewals >= most || written_bytes > most_bytes {
            let (count, bytes) = (most as u64, most_bytes as u64);
            return Err(Rejection::WriteTooLarge { count, bytes }.into());
        }
        let is_blind_write = is_blind_write(&operation);
        for key in operation.keys() {
            if !is_blind_write {
                self.add_to_read_set(key);
            } else if let Entry::Vacant(unknown) = self.read_set.entry(key.clone()) {
                unknown.insert(None);
                self.blind_writes.push(key.clone());
            }
        }
        // A replay would search these lists again, so their bytes add to its cost.
        let searched_bytes = operation.keys().filter(|_| operation.is_search());
        let searched_bytes =
            searched_bytes.filter_map(|key| self.view.keyspace.get(key)?.summary());
        let searched_bytes: usize = searched_bytes.map(|list| list.counted as usize).sum();
        let (outcome, has_changed) = self.view.operate(&operation);
        let outcome = outcome?;
        self.renew(&operation);
        self.whole.iter_mut().for_each(|whole| drop(whole.operate(&operation)));
        // A write without effect is not logged. A blind write always is: its key is not compared,
        // so the write may have an effect in apply. So is a deletion, which keeps popped jobs from
        // going back into a drained queue. But a script may delete more missing keys than it could
        // write, so that ends after many writes of one command.
        let deletes = matches!(operation, Operation::Delete { if_version: None, .. })
            && self.write_set.len() - self.settled_writes < MANY_WRITES
            && self.event.is_none()
            && self.view.feature_level >= EVENTS_LEVEL;
        if has_changed || is_blind_write || deletes {
            if let Some(key) = operation.key().filter(|_| length >= LARGE_STRING_BYTES) {
                let versions = self.versions.entry(key.clone()).or_default();
                self.kept_copies_bytes += match self.view.feature_level {
                    PAGES_LEVEL.. => operation.changed_bytes(length),
                    _ if *versions == 0 => length,
                    _ => 0,
                };
                *versions += length;
            }
            let cost = WRITE_COST + (written_bytes - self.written_bytes) + searched_bytes;
            self.replay_cost = self.replay_cost.saturating_add(cost);
            self.written_bytes = written_bytes;
            let write = TxnOperation::Write(without_checks(operation).named(self.event));
            self.event = self.event.map(|_| Event::Silent);
            self.digest.add(&write, &outcome);
            self.write_set.push(write);
        }
        Ok(outcome)
    }

    /// Gives the next write that has an effect this event, and the writes after it none. With
    /// `None`, each write has the event of its operation again.
    pub fn name_writes(&mut self, event: Option<Event>) {
        self.event = event.filter(|_| self.view.feature_level >= EVENTS_LEVEL);
    }

    /// The most writes, and the most bytes of them. Large transactions need feature level 3.
    fn write_limits(&self) -> (usize, usize) {
        match self.view.feature_level {
            ..3 => (MAX_TXN_OPERATIONS, MAX_BATCH_BYTES),
            3.. => (self.view.value_limit.txn_writes(), self.view.value_limit.txn_bytes()),
        }
    }

    /// The length of a key's value, or 0 if that is no string.
    fn string_len(&mut self, key: &Bytes) -> usize {
        self.add_to_read_set(key);
        let found = self.view.keyspace.live(key, self.view.clock);
        found.filter(|one| one.value_type() == ValueType::String).map_or(0, |one| one.value_len())
    }

    /// Runs several operations, and rolls back their writes if `run` fails. Their reads stay in the
    /// read set, because the failure depends on them.
    ///
    /// A rollback either restores a saved copy of the views, or replays the earlier writes. A saved
    /// copy makes each write copy the nodes of its trees, and few attempts fail. So the first
    /// failure replays, if that costs little, or if a saved copy would keep a large string from
    /// being overwritten in place.
    ///
    /// # Errors
    /// The error of `run`.
    pub fn attempt<T, E>(
        &mut self,
        run: impl FnOnce(&mut Self) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        let is_costly = self.replay_cost >= MAX_REPLAY_COST && self.kept_copies_bytes == 0;
        let is_saved = is_costly || self.has_replayed || self.whole.is_some();
        let saved = is_saved.then(|| Box::new((self.view.clone(), self.whole.clone())));
        let (taken, blind_writes, writes) =
            (self.taken.len(), self.blind_writes.len(), self.writes());
        let before = (self.written_bytes, self.digest, self.message_bytes, self.defers_messages);
        let messages = self.messages.len();
        let done = run(self);
        if done.is_ok() {
            return done;
        }
        (self.written_bytes, self.digest, self.message_bytes, self.defers_messages) = before;
        self.messages.truncate(messages);
        // The blind writes are undone. A later read must load and compare these keys.
        self.blind_writes.drain(blind_writes..).for_each(|key| drop(self.read_set.remove(&key)));
        let undone = self.write_set.split_off(writes);
        self.settled_writes = self.settled_writes.min(writes);
        self.whole = None;
        if let Some(saved) = saved {
            (self.view, self.whole) = *saved;
            self.taken[taken..].iter().for_each(|key| self.view.take_key(&self.before, key));
        } else if !undone.is_empty() {
            self.view = self.before.without_keys();
            self.taken.iter().for_each(|key| self.view.take_key(&self.before, key));
            self.view.replay(&self.write_set);
            self.has_replayed = true;
        }
        self.restore_removed(&undone);
        done
    }

    /// Whether a compare holds, after the operations so far. The transaction then depends on its
    /// key, or only on the tested fields of a hash. For a [`Test::Untouched`], the caller must also
    /// ask [`Machine::are_untouched`](crate::Machine::are_untouched).
    pub fn holds(&mut self, compare: &Compare) -> bool {
        self.take_key(&compare.key);
        let holds = self.view.change(Shared::No, |change| change.holds(compare)).0
            && !self.hides_write(compare);
        match compare.test {
            // If the key was used before, its state is in the read set, or was written blindly.
            Test::Fields(_) if self.read_set.contains_key(&compare.key) => {}
            Test::Fields(_) => self.conditions.extend(holds.then(|| compare.clone())),
            Test::Untouched { .. } if holds => self.conditions.push(compare.clone()),
            _ => self.add_to_read_set(&compare.key),
        }
        holds
    }

    /// Whether a watched key was written on this copy. Its version cannot tell: such a write gets
    /// the revision of the copy, which the key may have had before. A deletion does not count: it
    /// has changed the version, or has found the key missing.
    fn hides_write(&self, Compare { key, test }: &Compare) -> bool {
        let writes_key = |one: &TxnOperation| match one {
            TxnOperation::Write(write) if !matches!(write, Operation::Delete { .. }) => {
                write.facts().is_some_and(|its| its.keys().any(|one| one == (key, Right::Write)))
            }
            _ => false,
        };
        matches!(test, Test::Unchanged { .. } | Test::Untouched { .. })
            && self.read_set.contains_key(key)
            && self.write_set.iter().any(writes_key)
    }

    /// The read set, as conditions that hold until a key changes.
    pub fn read(&self) -> impl Iterator<Item = Compare> {
        let found = self.read_set.iter().filter_map(|(key, test)| Some((key, test.as_ref()?)));
        let found = found.map(|(key, test)| Compare { key: key.clone(), test: test.clone() });
        found.chain(self.conditions.iter().cloned())
    }

    /// The read set, as the conditions of a `WATCH` that begins at the snapshot.
    pub fn watched(&self) -> impl Iterator<Item = Compare> {
        self.read().map(|Compare { key, test }| match self.before.feature_level {
            WATCH_LEVEL.. => Compare { key, test: test.watched_since(self.before.revision) },
            _ => Compare { key, test },
        })
    }

    /// Lets the commit publish messages, even without writes. That needs
    /// [`MESSAGES_LEVEL`](super::MESSAGES_LEVEL). Deferred messages must be the only ones.
    pub fn publish(&mut self, messages: Messages) {
        self.message_bytes += Published::bytes_of(messages.logged());
        match messages {
            Messages::Logged(messages) => self.messages.extend(messages),
            Messages::Deferred => self.defers_messages = true,
        }
        debug_assert!(!self.defers_messages || self.messages.is_empty(), "messages of both kinds");
    }

    /// Whether it has read or written a key by its name.
    pub fn uses_keys(&self) -> bool {
        !self.read_set.is_empty() || !self.conditions.is_empty()
    }

    /// Whether it needs a log entry, because it writes or publishes.
    pub fn needs_commit(&self) -> bool {
        self.writes() > 0 || !self.messages.is_empty() || self.defers_messages
    }

    /// The number of writes so far.
    pub fn writes(&self) -> usize {
        self.write_set.len()
    }

    /// The number of keys that were read or written so far.
    pub fn used_keys(&self) -> usize {
        self.read_set.len()
    }

    /// The keys of all writes, except those of the first `but` writes.
    pub fn written(&self, but: usize) -> impl Iterator<Item = &Bytes> {
        self.write_set.iter().skip(but).flat_map(TxnOperation::keys)
    }

    /// Whether the writes of further commands will probably fit into the same transaction.
    pub fn has_room(&self) -> bool {
        self.writes() < MAX_TXN_OPERATIONS / 4
            && self.written_bytes + self.message_bytes < MAX_BATCH_BYTES / 4
            && self.kept_copies_bytes < MANY_COPIED_BYTES
    }

    /// What apply must return for the writes so far. `None` below feature level 6.
    pub fn digest(&self) -> Option<ResultDigest> {
        (self.view.feature_level >= METERED_LEVEL).then_some(self.digest)
    }

    /// The bytes of stream metadata that the keyspace takes without an eviction: its free memory,
    /// and half of the margin above its cap, so that several consumers can share that margin.
    pub fn metadata_capacity(&self) -> u64 {
        let keyspace = &self.before.keyspace;
        let Some(cap) = keyspace.effective_cap else { return u64::MAX };
        let whole = keyspace.shared_cap.map_or(cap, |shared| shared.cap);
        cap.saturating_sub(keyspace.bytes()) + whole / crate::eviction::STREAM_METADATA_PART / 2
    }

    /// The limit for new values.
    pub fn value_limit(&self) -> super::ValueLimit {
        self.view.value_limit
    }

    /// The time from which times to live count.
    #[allow(clippy::misnamed_getters, reason = "commands need only this one of the clocks")]
    pub fn clock(&self) -> UnixMillis {
        self.view.ttl_clock
    }

    /// The transaction for the log, which has the same effect if the read set is unchanged; `None`
    /// unless it [needs a commit](Self::needs_commit).
    pub fn into_txn(self) -> Option<Txn> {
        // The evictions before a large write may displace the history that a hashed read set needs.
        // Without writes, only the compares tell apply which partitions a batch needs.
        let is_large = self.view.feature_level >= METERED_LEVEL && self.written_bytes >= MANY_BYTES;
        match is_large || self.writes() == 0 && self.needs_commit() {
            true => self.into_retried_txn(),
            false => self.build_txn(false),
        }
    }

    /// As [`Self::into_txn`], but with an exact read set unless that would be very large. This
    /// suits a retry or a large write: a few large values can displace the history, which fails a
    /// hashed read set.
    pub fn into_retried_txn(self) -> Option<Txn> {
        let read = || self.read_set.iter().filter(|(_, test)| test.is_some());
        let is_exact = self.view.value_limit.allows_large()
            && read().count() + self.conditions.len() <= MAX_TXN_OPERATIONS
            && read().map(|(key, _)| key.len()).sum::<usize>() <= MANY_BYTES;
        self.build_txn(is_exact)
    }

    /// Builds the transaction. `is_exact` asks for a compare for each key that was read; a small
    /// transaction always gets these.
    fn build_txn(mut self, is_exact: bool) -> Option<Txn> {
        self.merge_writes();
        if !self.needs_commit() {
            return None;
        }
        let is_small = self.read_set.len() < MANY_KEYS
            && self.write_set.len() < MANY_WRITES
            && self.written_bytes < MANY_BYTES;
        // Hashed read sets need feature level 3. From `METERED_LEVEL` on, every transaction has
        // one, if only without keys: it tells apply to return the digest.
        if is_small && self.view.feature_level < METERED_LEVEL || self.view.feature_level < 3 {
            let compares = self.read().collect();
            return Some(Txn { compares, then: self.write_set, ..Txn::default() });
        }
        let has_room = self.read_set.len() + self.conditions.len() <= MAX_TXN_OPERATIONS;
        let is_exact = is_exact || is_small && has_room;
        let read = self.read_set.iter().filter(|(_, test)| test.is_some() && !is_exact);
        let keys = read.map(|(key, _)| hash_of_key(self.view.id, key)).collect();
        // Apply finds a transaction's partition by its keys, so one without writes needs a compare.
        let named = self.read().take(usize::from(self.write_set.is_empty())).collect();
        let compares =
            if is_exact { self.read().collect() } else { [named, self.conditions].concat() };
        let (from, until) = self.deadlines;
        let hashed_reads = Some(HashedReadSet { since: self.before.revision, from, until, keys });
        let messages = match self.messages {
            _ if self.defers_messages => Some(Box::new(Messages::Deferred)),
            all if all.is_empty() => None,
            all if self.view.feature_level < super::PUBLISH_LEVEL => {
                Some(Box::new(Messages::Logged(all)))
            }
            all => {
                self.write_set.push(TxnOperation::Write(Operation::Publish(all)));
                None
            }
        };
        Some(Txn { compares, then: self.write_set, hashed_reads, messages, ..Txn::default() })
    }

    /// Records what a key has before its first use. An invalid key is always missing.
    fn add_to_read_set(&mut self, key: &Bytes) {
        if !self.read_set.contains_key(key) && validate_key(key).is_ok() {
            self.take_unread_key(key);
            let found = self.view.keyspace.live(key, self.view.clock);
            self.read_set.insert(key.clone(), Some(Test::unchanged(found)));
        }
    }

    /// Loads a key from the snapshot into `view` at its first use, and records its deadline.
    fn take_key(&mut self, key: &Bytes) {
        if !self.read_set.contains_key(key) {
            self.take_unread_key(key);
        }
    }

    /// The same for a key that is not in the read set.
    fn take_unread_key(&mut self, key: &Bytes) {
        if self.is_taken.insert(key.clone()) {
            self.taken.push(key.clone());
            self.view.take_key(&self.before, key);
            let found = self.before.keyspace.get(key).and_then(Record::deadline).map(UnixMillis);
            if let Some(deadline) = found {
                let (from, until) = &mut self.deadlines;
                if deadline <= self.before.clock {
                    *from = deadline.max(*from);
                } else {
                    *until = Some(until.map_or(deadline, |until| until.min(deadline)));
                }
            }
        }
    }
}

/// Whether the operation is a blind write: it has the same outcome whatever the key had before.
fn is_blind_write(operation: &Operation) -> bool {
    let Operation::Set { condition, ttl, return_previous, .. } = operation else { return false };
    *condition == Condition::None && *ttl != Ttl::Keep && !return_previous
}

impl View {
    /// Runs the writes of a transaction.
    fn replay(&mut self, operations: &[TxnOperation]) {
        for one in operations {
            if let TxnOperation::Write(operation) = one {
                drop(self.operate(operation));
            }
        }
    }

    /// Loads a key from another view, without the hash fields that this other view hides.
    fn take_key(&mut self, from: &Self, key: &Bytes) {
        if let Some(record) = from.keyspace.get(key).filter(|record| from.shows(record)) {
            self.keyspace.take_over(record, &from.keyspace);
            if let Some(fields) = from.remaining_fields(record) {
                let deadline = record.deadline().map(UnixMillis);
                self.keyspace.put_elements(key, fields, record.version(), deadline);
            }
        }
    }

    /// Runs an operation. Also returns whether anything changed.
    fn operate(
        &mut self,
        operation: &Operation,
    ) -> (std::result::Result<Outcome, Rejection>, bool) {
        for key in operation.keys() {
            // Remove an expired key first, so that its removal does not count as a change.
            let found = self.keyspace.get(key);
            if found.is_some_and(|found| !is_live(found, self.clock)) {
                self.change(Shared::No, |change| change.current(key));
            }
        }
        match self.overwrite_in_place(operation) {
            Some(length) => (Ok(Outcome::Collection(CollectionResult::number(length))), true),
            None => self.change(Shared::Taken, |change| change.operate(operation)),
        }
    }

    /// Overwrites a part of a large string in place, so that only the first overwrite of a page
    /// copies it. Returns the new length; `None` if the operation must take the usual path.
    fn overwrite_in_place(&mut self, operation: &Operation) -> Option<usize> {
        let Operation::Overwrite { key, at, part } = operation else { return None };
        let found = self.keyspace.get(key).filter(|found| found.value_type() == ValueType::String);
        let length = found?.value_len();
        if length < LARGE_STRING_BYTES || length as u64 > self.value_limit.allowance() {
            return None;
        }
        let at = *at as usize;
        self.claims.end_fill(self.id, key);
        self.keyspace.edit_string(key, self.revision, |value| value.overwrite(at, part));
        Some(length.max(at + part.len()))
    }

    /// Runs the code of apply on this view. Also returns whether anything changed.
    pub(super) fn change<T>(
        &mut self,
        shared: Shared,
        run: impl FnOnce(&mut Change<'_>) -> T,
    ) -> (T, bool) {
        // Nobody sees the copy's hash and history.
        let mut hash = EntryHash::new(0, LogPosition::default(), EntryKind::Commands);
        let (mut history, mut meter) = (History::default(), Meter::default());
        meter.begin_command(self.feature_level, self.value_limit);
        let Self { id, keyspace, claims, feature_level, revision, clock, ttl_clock, .. } = self;
        let claimed = claims.bytes();
        let done = run(&mut Change {
            id: *id,
            keyspace,
            revision,
            clock: *clock,
            ttl_clock: *ttl_clock,
            hash: &mut hash,
            history: &mut history,
            meter: &mut meter,
            claims,
            claims_limit: 0,
            feature_level: *feature_level,
            shared,
            pass: if *feature_level >= METERED_LEVEL { Pass::First } else { Pass::Only },
            is_trial: false,
            answer_limit: usize::MAX,
        });
        // A deletion also ends the fill lease of a missing key.
        (done, history.len() > 0 || claims.bytes() != claimed)
    }
}
