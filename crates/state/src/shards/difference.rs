//! Makes the chunks of a keyspace that moves. The source works in *rounds*, each on a new
//! copy-on-write snapshot ([`Departing`]). The first round sends all keys, and each later one the
//! difference to the previous snapshot. The last round follows the *freeze*, which stops all
//! writes.
//!
//! The cost of a difference grows with the changes, not with the keyspace. That holds for the
//! elements of a collection, too. So a large queue can move while it is busy.
//!
//! A snapshot retains every value that clients replace. So the first round can pause. The next
//! round updates the keys before the pause, and continues from there in its new snapshot.

use std::{borrow::Cow, ops::Bound};

use bytes::Bytes;

use super::{
    copy::{CopyChange, CopyChunk, CopyEnd, KeyHead, bytes_of_edit},
    partitions_at,
};
use crate::{
    Elements, Garbage, Lease, Machine,
    history::History,
    keyspace::Keyspace,
    machine::{leases::Leases, sessions::Sessions},
    map::Record,
    planted::{self, Bug},
    time::UnixMillis,
};

/// A snapshot of a keyspace, with the leases and sessions that move with it. It keeps old values in
/// memory.
#[derive(Debug, Clone)]
pub struct Departing {
    id: u32,
    /// If it is set, `keyspace` is only this partition.
    partition: Option<u8>,
    keyspace: Keyspace,
    claims: Leases,
    sessions: Sessions,
    revision: u64,
    /// Once the keyspace is frozen: the number of the freeze, and the latest changes.
    frozen: Option<(u64, History)>,
}

impl Machine {
    /// A snapshot of a keyspace or a partition that this shard owns. It takes microseconds at any
    /// size.
    pub fn departing(&self, id: u32, partition: Option<u8>) -> Option<Departing> {
        let table = self.shard_table().filter(|table| table.has(id, partition))?;
        let frozen = table.placement_at(id, partition)?.frozen;
        let keyspace = self.visible(id).filter(|_| !self.is_unloaded())?;
        Some(Departing {
            id,
            partition,
            keyspace: match partition {
                Some(number) => keyspace.partition_alone(number),
                None => (!keyspace.is_divided()).then(|| keyspace.clone())?,
            },
            claims: self.claims.clone(),
            sessions: self.sessions.clone(),
            revision: self.revision,
            frozen: frozen.map(|(number, _)| (number, self.history.clone())),
        })
    }
}

impl Departing {
    /// The number of its freeze, if nothing in the keyspace can change any more.
    pub fn freeze(&self) -> Option<u64> {
        self.frozen.as_ref().map(|(number, _)| *number)
    }

    /// Hands over the data that only this snapshot retains, to be freed in the background.
    pub fn into_garbage(mut self) -> Garbage {
        self.keyspace.clear();
        let mut garbage = Garbage::default();
        // 0 bytes: the state has counted this data when it released it.
        garbage.add(0, self.keyspace.take_garbage());
        garbage
    }

    /// The totals for the last chunk; `None` before the freeze.
    fn end(&self) -> Option<CopyEnd> {
        let ((freeze, history), keyspace) = (self.frozen.as_ref()?, &self.keyspace);
        let last = history.last_change_of(self.id, partitions_at(self.partition));
        let unchanged_since = last.unwrap_or(history.floor().revision.max(keyspace.arrival.since));
        Some(CopyEnd {
            freeze: *freeze,
            unchanged_since: unchanged_since.min(*freeze),
            keys: keyspace.keys(),
            bytes: keyspace.bytes_as_trees(),
            evictions: keyspace.evictions,
            expirations: keyspace.expirations,
        })
    }
}

/// One leader's attempt to copy a keyspace to the target, over several rounds.
#[derive(Debug)]
pub struct CopyRun {
    id: u64,
    /// The number of chunks so far.
    chunks: u64,
    /// How far the target's clock is ahead.
    later_ms: i64,
    /// The snapshot of the last round, which the target's copy now matches.
    sent: Option<Departing>,
    /// After a pause: the target has only the keys up to this one.
    paused_at: Option<Bytes>,
}

/// One round. It collects changes (*pieces*), and sends a chunk whenever they reach `most_bytes`.
struct Chunks<'a, F> {
    run: &'a mut CopyRun,
    /// The snapshot of this round.
    now: &'a Departing,
    pieces: Vec<CopyChange>,
    /// The size of `pieces`.
    bytes: usize,
    most_bytes: usize,
    send: F,
}

impl CopyRun {
    /// A run with a random id, to a shard whose clock is `later_ms` ahead.
    pub fn new(id: u64, later_ms: i64) -> Self {
        Self { id, chunks: 0, later_ms, sent: None, paused_at: None }
    }

    /// Sets how far the target's clock is ahead now. The keys that were sent keep their deadlines,
    /// which follow the target's clock since.
    pub fn set_later_ms(&mut self, later_ms: i64) {
        self.later_ms = later_ms;
    }

    /// Hands over the data that only this run retains, to be freed in the background.
    pub fn into_garbage(self) -> Garbage {
        self.sent.map(Departing::into_garbage).unwrap_or_default()
    }

    /// Runs one round: calls `send` with the chunks that bring the target's copy to `now`, one or
    /// more of about `chunk_bytes` each. If `now` follows the freeze, the last chunk completes the
    /// copy. Returns the previous snapshot, because freeing it may take a while.
    ///
    /// # Errors
    /// The first error of `send`. The run cannot go on then.
    pub fn catch_up<E>(
        &mut self,
        now: Departing,
        chunk_bytes: usize,
        send: impl FnMut(CopyChunk) -> Result<(), E>,
    ) -> Result<Option<Departing>, E> {
        self.catch_up_until(now, chunk_bytes, |_| false, send)
    }

    /// Whether the last round paused, so that some keys have never been sent.
    pub fn is_paused(&self) -> bool {
        self.paused_at.is_some()
    }

    /// As [`Self::catch_up`], but a round before the freeze can pause. `must_pause` is called after
    /// each key that is sent for the first time, with the bytes of such keys in this round.
    ///
    /// # Errors
    /// As [`Self::catch_up`].
    pub fn catch_up_until<E>(
        &mut self,
        mut now: Departing,
        chunk_bytes: usize,
        mut must_pause: impl FnMut(u64) -> bool,
        send: impl FnMut(CopyChunk) -> Result<(), E>,
    ) -> Result<Option<Departing>, E> {
        let before = self.sent.take();
        if planted::has(Bug::IncompleteCopy) {
            plant_incomplete_copy(&mut now, before.as_ref());
        }
        let (pieces, most_bytes) = (Vec::new(), chunk_bytes);
        let paused_at = self.paused_at.take();
        let mut chunks = Chunks { run: self, now: &now, pieces, bytes: 0, most_bytes, send };
        if let Some(before) = &before {
            chunks.add_changes(&before.keyspace, paused_at.as_deref())?;
        }
        if before.is_none() || paused_at.is_some() {
            let must_pause = |bytes| now.frozen.is_none() && must_pause(bytes);
            chunks.run.paused_at = chunks.add_keys_after(paused_at.as_deref(), must_pause)?;
        }
        chunks.add_claims(before.as_ref().map_or(&Leases::default(), |before| &before.claims))?;
        chunks.add_sessions(before.as_ref().map(|before| &before.sessions))?;
        chunks.send(now.end())?;
        // Release the history: while it is shared, the state must copy it on write.
        now.frozen = None;
        self.sent = Some(now);
        Ok(before)
    }
}

impl<E, F: FnMut(CopyChunk) -> Result<(), E>> Chunks<'_, F> {
    fn send(&mut self, end: Option<CopyEnd>) -> Result<(), E> {
        let Departing { id, partition, keyspace, revision, .. } = self.now;
        let chunk = CopyChunk {
            keyspace: *id,
            partition: *partition,
            run: self.run.id,
            index: self.run.chunks,
            revision: *revision,
            cap: keyspace.cap,
            policy: keyspace.policy,
            next_order: keyspace.whole.next,
            pieces: std::mem::take(&mut self.pieces),
            end,
        };
        self.run.chunks += 1;
        self.bytes = 0;
        (self.send)(chunk)
    }

    fn add(&mut self, piece: CopyChange) -> Result<(), E> {
        self.bytes += piece.bytes();
        self.pieces.push(piece);
        if self.bytes >= self.most_bytes { self.send(None) } else { Ok(()) }
    }

    /// Converts a deadline to the target's clock.
    fn on_target_clock(&self, deadline: Option<i64>) -> Option<UnixMillis> {
        deadline.map(|at| UnixMillis(at.saturating_add(self.run.later_ms)))
    }

    /// Adds the changes of all keys, or of those up to `last`.
    fn add_changes(&mut self, before: &Keyspace, last: Option<&[u8]>) -> Result<(), E> {
        for (old, new) in self.now.keyspace.changes_since(before) {
            match (old, new) {
                _ if old.or(new).zip(last).is_some_and(|(one, last)| one.key() > last) => break,
                (Some(old), Some(new))
                    if planted::has(Bug::UnmovedDeadline) && old.version() == new.version() => {}
                (old, Some(new)) => self.add_key(old.and_then(|old| before.elements(old)), new)?,
                (Some(old), None) => self.add(CopyChange::Gone(key_of(old)))?,
                (None, None) => {}
            }
        }
        Ok(())
    }

    /// Adds all keys, or those after `last`. If it pauses, returns the last key that it has added.
    fn add_keys_after(
        &mut self,
        last: Option<&[u8]>,
        mut must_pause: impl FnMut(u64) -> bool,
    ) -> Result<Option<Bytes>, E> {
        let (keyspace, mut bytes) = (&self.now.keyspace, 0);
        let start = last.map_or(Bound::Unbounded, Bound::Excluded);
        for record in keyspace.range(start, Bound::Unbounded) {
            self.add_key(None, record)?;
            bytes += keyspace.bytes_of(record);
            if must_pause(bytes) {
                return Ok(Some(key_of(record)));
            }
        }
        Ok(None)
    }

    /// Adds a key. `old` are the elements that the target's copy of the key has.
    fn add_key(&mut self, old: Option<Cow<'_, Elements>>, new: &Record) -> Result<(), E> {
        let keyspace = &self.now.keyspace;
        let head = KeyHead {
            key: key_of(new),
            value_type: new.value_type(),
            version: new.version(),
            deadline: self.on_target_clock(new.deadline()),
            order: new.order(),
            // A keyspace with free memory has hardly any SIEVE marks, and a lookup takes time.
            mark: if keyspace.wants_hints() { keyspace.mark(new) } else { 0 },
        };
        match keyspace.elements(new) {
            Some(new) => self.add_elements(head, old.as_deref(), &new),
            None => self.add(CopyChange::Value(head, new.to_bytes())),
        }
    }

    /// Adds the edits that turn `old` into `new`. A large collection takes several pieces, of which
    /// only the first can have `is_new`.
    fn add_elements(
        &mut self,
        head: KeyHead,
        old: Option<&Elements>,
        new: &Elements,
    ) -> Result<(), E> {
        let old = old.filter(|old| old.value_type() == new.value_type());
        let (mut is_new, empty) = (old.is_none(), Elements::new(new.value_type()));
        let (mut edits, mut bytes) = (Vec::new(), 0);
        new.edits_since(old.unwrap_or(&empty), self.run.later_ms, &mut |edit| {
            bytes += bytes_of_edit(&edit);
            edits.push(edit);
            if self.bytes + bytes < self.most_bytes {
                return Ok(());
            }
            bytes = 0;
            let (is_new, edits) = (std::mem::take(&mut is_new), std::mem::take(&mut edits));
            self.add(CopyChange::Elements(head.clone(), is_new, edits))
        })?;
        // Also without edits, for the version and the deadline.
        self.add(CopyChange::Elements(head, is_new, edits))
    }

    /// Adds the lock leases and fill leases that have changed since `before`.
    fn add_claims(&mut self, before: &Leases) -> Result<(), E> {
        let Departing { id, partition, claims, .. } = self.now;
        for (old, new) in claims.changes_since(before, *id, partitions_at(*partition)) {
            if planted::has(Bug::UnmovedRenewals) && old.is_some() && new.is_some() {
                continue;
            }
            let claim = new.and_then(|new| {
                Some(Lease {
                    token: new.version(),
                    deadline: self.on_target_clock(new.deadline())?,
                })
            });
            new.or(old)
                .into_iter()
                .try_for_each(|one| self.add(CopyChange::Claim(key_of(one), claim)))?;
        }
        Ok(())
    }

    /// Adds the sessions and outcomes that have changed since `before`. The outcomes of other
    /// keyspaces go along. They do no harm, because a sequence belongs to one write, and the target
    /// forgets them as soon as the client has seen them.
    fn add_sessions(&mut self, before: Option<&Sessions>) -> Result<(), E> {
        for (id, session) in self.now.sessions.all() {
            let old = before.and_then(|before| before.get(id));
            let is_new = |sequence| old.is_none_or(|old| !old.outcomes.contains_key(sequence));
            let mut new =
                session.outcomes.iter().filter(|(sequence, _)| is_new(*sequence)).peekable();
            let has_news = new.peek().is_some() || old.is_none_or(|old| old.floor != session.floor);
            if !has_news || planted::has(Bug::OutcomesStay) {
                continue;
            }
            self.add(CopyChange::Session(id, session.idle_ms, session.floor))?;
            for (sequence, outcome) in new {
                self.add(CopyChange::Outcome(id, *sequence, Bytes::copy_from_slice(outcome)))?;
            }
        }
        Ok(())
    }
}

fn key_of(record: &Record) -> Bytes {
    Bytes::copy_from_slice(record.key())
}

/// [`Bug::IncompleteCopy`]: hides the last changes of keys from the round after the freeze.
fn plant_incomplete_copy(now: &mut Departing, before: Option<&Departing>) {
    if let Some(before) = before
        && now.frozen.is_some()
    {
        now.keyspace = before.keyspace.clone();
    }
}
