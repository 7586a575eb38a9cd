//! The session table: a write that is sent again is applied only once.
//!
//! A client opens a session and numbers its writes. The table keeps each outcome until the client
//! acknowledges it. A retry after a lost answer, a change of leader or a restore from a snapshot
//! gets the first outcome and changes nothing.
//!
//! The table is replicated state. It limits the number of sessions, the outcomes per session and
//! the bytes of all, and idle sessions expire on the replicated clock. A write in an expired
//! session is an error, never a new start, because it might be a retry.
//!
//! A client that knows a session's id may use the session, so ids are random and secret. They also
//! protect clients that share one credential from each other, which an owner in the session would
//! not.
//!
//! With several shards, shard 0 decides how long a session is open. Another shard adopts it with
//! its first write there, and keeps it until shard 0 has closed it. If that shard let it expire and
//! adopted it again, it would have lost the outcomes.
//!
//! # Invariants
//! 1. `bytes` is the sum of the counted bytes of all sessions.
//! 2. `due` holds each session once, at its deadline.
//! 3. Each outcome's sequence is at or above its session's floor.
//!
//! The sessions are split into buckets that are copied on write, so a snapshot copies a few dozen
//! pointers.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    Applied, MAX_SESSION_OUTCOMES, MAX_SESSIONS, SessionId, SessionInfo, codec,
    error::{Bounded, Rejection},
    time::UnixMillis,
};

/// The number of buckets.
const BUCKETS: u64 = 64;
/// The number of closed sessions that are remembered, so that no late message reopens one.
pub(crate) const MAX_CLOSED: usize = 4096;
/// The deadline moves only if it changes by more than this fraction of the idle time (1/16). So
/// most writes leave the index of deadlines alone.
const DEADLINE_SLACK_DIVISOR: i64 = 16;
/// Counted bytes of a session and of an outcome, besides the outcome's own bytes: their places in
/// the maps and the allocator's rounding. With glibc's malloc, a session with one outcome of 12
/// bytes takes 489 bytes, and each of 256 such outcomes takes 98. This is replicated state.
const SESSION_BYTES: u64 = 448;
const OUTCOME_BYTES: u64 = 96;

/// One client's session.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    /// The session expires after this time without use.
    pub(crate) idle_ms: u64,
    pub(crate) deadline: UnixMillis,
    /// Sequences below it are acknowledged, and their outcomes are forgotten.
    pub(crate) floor: u64,
    /// Encoded outcomes by sequence.
    pub(crate) outcomes: BTreeMap<u64, Box<[u8]>>,
}

/// The session table. A clone is a cheap, frozen copy.
#[derive(Debug, Clone)]
pub(crate) struct Sessions {
    /// The sessions by id, in buckets.
    buckets: Vec<Arc<BTreeMap<u64, Arc<Session>>>>,
    /// The deadline and the id of each session.
    due: Arc<BTreeSet<(UnixMillis, u64)>>,
    bytes: u64,
    /// Whether this shard is not shard 0, so that no session expires here. Derived from the table
    /// of shards.
    follows: bool,
    /// The last sessions that shard 0 has closed, the oldest first.
    pub(crate) closed: Arc<VecDeque<u64>>,
}

impl Default for Sessions {
    fn default() -> Self {
        let (buckets, (due, closed)) = (vec![Arc::default(); BUCKETS as usize], Default::default());
        Self { buckets, due, bytes: 0, follows: false, closed }
    }
}

/// Whether a command was applied before.
pub(crate) enum SessionLookup {
    Applied(Applied),
    New,
}

impl Sessions {
    pub(crate) fn len(&self) -> u64 {
        self.due.len() as u64
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// All sessions, by ascending id.
    pub(crate) fn all(&self) -> Vec<(u64, Arc<Session>)> {
        let mut all: Vec<_> = self
            .buckets
            .iter()
            .flat_map(|bucket| bucket.iter())
            .map(|(id, one)| (*id, one.clone()))
            .collect();
        all.sort_unstable_by_key(|(id, _)| *id);
        all
    }

    /// All sessions, as operators see them.
    pub(crate) fn list(&self) -> Vec<SessionInfo> {
        let info = |(id, session): (u64, Arc<Session>)| SessionInfo {
            id,
            idle_ms: session.idle_ms,
            deadline: session.deadline,
            outcomes: session.outcomes.len() as u64,
            bytes: bytes_of(&session),
        };
        self.all().into_iter().map(info).collect()
    }

    /// Opens a session, unless its id is taken, or the table has [`MAX_SESSIONS`] or has reached
    /// `limit` bytes.
    pub(crate) fn open(
        &mut self,
        id: u64,
        idle_ms: u64,
        clock: UnixMillis,
        limit: u64,
    ) -> Result<(), Rejection> {
        if self.due.len() >= MAX_SESSIONS {
            return Err(Rejection::TooMany { what: Bounded::Sessions, limit: MAX_SESSIONS as u64 });
        }
        if self.bytes >= limit {
            return Err(Rejection::TooMany { what: Bounded::SessionBytes, limit });
        }
        let deadline = UnixMillis(clock.0.saturating_add_unsigned(idle_ms));
        let session = Session { idle_ms, deadline, floor: 1, outcomes: BTreeMap::new() };
        if self.put(id, session) { Ok(()) } else { Err(Rejection::SessionExists) }
    }

    /// Inserts a session. Returns `false` if the id is taken.
    pub(crate) fn put(&mut self, id: u64, session: Session) -> bool {
        let bucket = self.bucket(id);
        if bucket.contains_key(&id) {
            return false;
        }
        let (deadline, bytes) = (session.deadline, bytes_of(&session));
        bucket.insert(id, Arc::new(session));
        self.bytes += bytes;
        Arc::make_mut(&mut self.due).insert((deadline, id));
        true
    }

    /// Adds an outcome from a snapshot. Returns `false` if the session does not exist or the
    /// outcome is out of order.
    pub(crate) fn put_outcome(&mut self, id: u64, sequence: u64, outcome: &[u8]) -> bool {
        let Some(session) = self.bucket(id).get_mut(&id) else { return false };
        let session = Arc::make_mut(session);
        let follows = sequence >= session.floor
            && session.outcomes.last_key_value().is_none_or(|(last, _)| *last < sequence);
        if follows {
            session.outcomes.insert(sequence, outcome.into());
            self.bytes += counted(outcome);
        }
        follows
    }

    /// The most outcomes that any session has.
    pub(crate) fn outcomes_of_largest(&self) -> usize {
        self.buckets
            .iter()
            .flat_map(|bucket| bucket.values())
            .map(|one| one.outcomes.len())
            .max()
            .unwrap_or(0)
    }

    /// Removes a session. Returns whether it existed.
    pub(crate) fn close(&mut self, id: u64) -> bool {
        let Some(session) = self.bucket(id).remove(&id) else { return false };
        self.bytes -= bytes_of(&session);
        Arc::make_mut(&mut self.due).remove(&(session.deadline, id));
        true
    }

    /// Whether a session has expired, and waits for its removal.
    pub(crate) fn is_due(&self, clock: UnixMillis) -> bool {
        !self.follows && self.due.first().is_some_and(|(deadline, _)| *deadline <= clock)
    }

    /// Removes the session that expired first, if any, and returns its id.
    pub(crate) fn expire_next_session(&mut self, clock: UnixMillis) -> Option<u64> {
        let (deadline, id) = *self.due.first()?;
        (!self.follows && deadline <= clock && self.close(id)).then_some(id)
    }

    /// Looks up a command, forgets acknowledged outcomes and extends the session's deadline.
    /// Rejects a new command if all sessions together have reached `limit` bytes.
    pub(crate) fn look_up(
        &mut self,
        id: SessionId,
        clock: UnixMillis,
        limit: u64,
    ) -> Result<SessionLookup, Rejection> {
        let SessionId { session: number, sequence, first_unacknowledged } = id;
        let (bytes_before, follows) = (self.bytes, self.follows);
        let session =
            self.bucket(number).get_mut(&number).filter(|one| follows || one.deadline > clock);
        let Some(session) = session else { return Err(Rejection::SessionExpired) };
        let session = Arc::make_mut(session);
        let forgotten = session.acknowledge(first_unacknowledged);
        let known = if sequence < session.floor {
            Err(Rejection::SequenceExpired)
        } else if let Some(outcome) = session.outcomes.get(&sequence) {
            let applied = codec::decode_applied(Bytes::copy_from_slice(outcome))
                .expect("kept outcomes were encoded by this module");
            Ok(SessionLookup::Applied(applied))
        } else if session.outcomes.len() >= MAX_SESSION_OUTCOMES {
            Err(Rejection::TooMany {
                what: Bounded::SessionOutcomes,
                limit: MAX_SESSION_OUTCOMES as u64,
            })
        } else if bytes_before - forgotten >= limit {
            Err(Rejection::TooMany { what: Bounded::SessionBytes, limit })
        } else {
            Ok(SessionLookup::New)
        };
        let idle = i64::try_from(session.idle_ms).unwrap_or(i64::MAX);
        let deadline = UnixMillis(clock.0.saturating_add(idle));
        let before = session.deadline;
        let moves = deadline.0 - before.0 > idle / DEADLINE_SLACK_DIVISOR;
        if moves {
            session.deadline = deadline;
        }
        self.bytes -= forgotten;
        if moves {
            let due = Arc::make_mut(&mut self.due);
            due.remove(&(before, number));
            due.insert((deadline, number));
        }
        known
    }

    /// Stores the encoded outcome of a command that [`Self::look_up`] has found to be new.
    pub(crate) fn keep(&mut self, id: SessionId, outcome: &[u8]) {
        self.bytes += counted(outcome);
        let session =
            self.bucket(id.session).get_mut(&id.session).expect("the session was looked up before");
        Arc::make_mut(session).outcomes.insert(id.sequence, outcome.into());
    }

    fn bucket(&mut self, id: u64) -> &mut BTreeMap<u64, Arc<Session>> {
        Arc::make_mut(&mut self.buckets[(id % BUCKETS) as usize])
    }

    /// The first broken invariant.
    pub(crate) fn violation(&self) -> Option<&'static str> {
        let all = self.all();
        if all.iter().map(|(_, one)| bytes_of(one)).sum::<u64>() != self.bytes {
            return Some("the sessions' bytes do not match their count");
        }
        if all.len() != self.due.len()
            || all.iter().any(|(id, one)| !self.due.contains(&(one.deadline, *id)))
        {
            return Some("a session is missing from the deadline index");
        }
        None
    }
}

impl Session {
    /// Forgets the outcomes below a sequence, and returns their counted bytes.
    fn acknowledge(&mut self, floor: u64) -> u64 {
        let mut forgotten = 0;
        while let Some(first) = self.outcomes.first_entry().filter(|one| *one.key() < floor) {
            forgotten += counted(&first.remove());
        }
        self.floor = self.floor.max(floor);
        forgotten
    }
}

/// The methods for an installation with several shards.
impl Sessions {
    pub(crate) fn follow_first_shard(&mut self, follows: bool) {
        self.follows = follows;
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Session> {
        self.buckets[(id % BUCKETS) as usize].get(&id).map(|session| &**session)
    }

    /// Opens a session of shard 0, unless it is here already.
    pub(crate) fn adopt(
        &mut self,
        id: u64,
        idle_ms: u64,
        clock: UnixMillis,
        limit: u64,
    ) -> Result<(), Rejection> {
        if self.get(id).is_some() {
            return Ok(());
        }
        if !self.follows || self.closed.contains(&id) {
            return Err(Rejection::SessionExpired);
        }
        self.open(id, idle_ms, clock, limit)
    }

    /// Closes a session of shard 0 for good.
    pub(crate) fn forget(&mut self, id: u64) {
        self.close(id);
        let closed = Arc::make_mut(&mut self.closed);
        closed.drain(..(closed.len() + 1).saturating_sub(MAX_CLOSED));
        closed.push_back(id);
    }

    /// On shard 0, extends a live session that another shard uses: it lasts at least `left_ms` from
    /// now, but at most its idle time.
    pub(crate) fn prolong(&mut self, id: u64, left_ms: u64, clock: UnixMillis) {
        let Some(session) = self.bucket(id).get_mut(&id) else { return };
        let before = session.deadline;
        let deadline = UnixMillis(clock.0.saturating_add_unsigned(left_ms.min(session.idle_ms)));
        if clock < before && before < deadline {
            Arc::make_mut(session).deadline = deadline;
            let due = Arc::make_mut(&mut self.due);
            due.remove(&(before, id));
            due.insert((deadline, id));
        }
    }

    /// Adopts a session that arrives with a moving keyspace. If the table is full, the session is
    /// closed here for good, because a later adoption would lack its outcomes.
    pub(crate) fn merge(&mut self, id: u64, idle_ms: u64, floor: u64, clock: UnixMillis) {
        if let Err(Rejection::TooMany { .. }) = self.adopt(id, idle_ms, clock, u64::MAX) {
            self.forget(id);
        }
        if let Some(session) = self.bucket(id).get_mut(&id) {
            let forgotten = Arc::make_mut(session).acknowledge(floor);
            self.bytes -= forgotten;
        }
    }

    /// Stores an outcome that arrives with a moving keyspace. If the session then has too many, the
    /// oldest counts as acknowledged.
    pub(crate) fn merge_outcome(&mut self, id: u64, sequence: u64, outcome: &[u8]) {
        let is_new = |one: &&mut Arc<Session>| {
            sequence >= one.floor && !one.outcomes.contains_key(&sequence)
        };
        let Some(session) = self.bucket(id).get_mut(&id).filter(is_new) else { return };
        let session = Arc::make_mut(session);
        session.outcomes.insert(sequence, outcome.into());
        let surplus = session.outcomes.len().saturating_sub(MAX_SESSION_OUTCOMES);
        let first_kept = session.outcomes.keys().nth(surplus).copied().filter(|_| surplus > 0);
        let forgotten = first_kept.map_or(0, |floor| session.acknowledge(floor));
        self.bytes = self.bytes + counted(outcome) - forgotten;
    }
}

fn bytes_of(session: &Session) -> u64 {
    SESSION_BYTES + session.outcomes.values().map(|outcome| counted(outcome)).sum::<u64>()
}

fn counted(outcome: &[u8]) -> u64 {
    OUTCOME_BYTES + outcome.len() as u64
}
