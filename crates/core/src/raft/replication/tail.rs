//! The leader's state after all entries of its log, including those that are not committed yet.
//!
//! # Purpose
//! On a slow network, the applied state lacks a round trip of writes, and a transaction that reads
//! one of their keys there conflicts. So the leader forks its state, and applies the rest of its
//! log to the fork. Apply is deterministic: the fork has the versions that the keys will have.
//!
//! # Invariants
//! - The *tail* is a state that all nodes will have, if the term of its entries lasts. Otherwise a
//!   later leader gives the same versions to other writes. So a result from the tail counts only
//!   once a later entry of the same term is applied, or [`Tail::is_applied`] holds.
//! - A fork has only entries of one term on top of a state of that term. By Raft's log matching,
//!   these are the entries of that term's leader, whatever has happened to this node since.
//! - A fork takes little time and memory. Without one, only speed suffers.
//!
//! `tests/models/tail` checks the first two.

use std::{sync::Arc, time::Duration};

use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout_at},
};

use super::turns::{Turn, Turns};
use crate::{
    admission::event_loop::LongMutex,
    memory::{self, Hold},
    raft::{
        convert,
        storage::state_machine::{Change, SharedState},
    },
    state::{Found, LogPosition, Machine, Query, View},
    store::Log,
    threshold,
};

threshold! {
    /// The most [work](crate::state::Cost::work) of the entries in a fork.
    const MAX_WEIGHT = 4 * 1024 * 1024, at least 2048;
}
/// A fork retains what the applied state replaces, so it is dropped after this time.
const LIFETIME: Duration = Duration::from_millis(250);
/// A fork that is more entries behind the applied state is replaced: a new fork costs less than
/// applying these entries.
const MAX_BEHIND: u64 = 8;

/// The tail of a node. It has a fork only while transactions use it.
#[derive(Debug)]
pub struct Tail {
    shared: Arc<SharedState>,
    log: Log,
    turns: Turns,
    forks: LongMutex<Forks>,
}

/// The current fork, and what is remembered of earlier ones.
#[derive(Debug, Default)]
struct Forks {
    current: Option<Fork>,
    /// The number of forks so far, and so the number of the current one.
    count: u64,
    /// The last entry that a new fork could not apply. No fork is made until the shared state has
    /// applied that entry.
    too_heavy: Option<LogPosition>,
}

/// A copy-on-write clone of the state, with further entries of the log applied.
#[derive(Debug)]
struct Fork {
    machine: Machine,
    /// The work of the entries that were applied to the fork. At most `MAX_WEIGHT`.
    weight: usize,
    _hold: Hold,
}

impl Tail {
    pub(crate) fn new(shared: Arc<SharedState>, log: Log, turns: Turns) -> Arc<Self> {
        Arc::new(Self { shared, log, turns, forks: LongMutex::default() })
    }

    /// Waits for a turn, in which the caller's batch of transactions goes first in the next entry.
    /// `None` if no turn comes soon.
    pub async fn turn(&self) -> Option<Turn> {
        self.turns.take().await
    }

    /// A keyspace after the last entry of the log, with the position of that entry. `None` unless
    /// the log ends in `term`, with entries that are cheap to apply.
    pub fn view(self: &Arc<Self>, keyspace: u32, term: u64) -> Option<(View, LogPosition)> {
        let last = self.log.last().filter(|last| last.term == term)?;
        let read = |machine: &Machine| {
            let Found::View(view) =
                machine.read(&Query::Partitions { keyspace, partitions: None }).found
            else {
                return None;
            };
            Some((*view, machine.last_applied().filter(|at| at.term == term)?))
        };
        let applied = {
            let machine = self.shared.read();
            let applied = machine.last_applied().filter(|at| at.term == term)?;
            if applied.index >= last.index {
                return read(&machine);
            }
            applied
        };
        let mut forks = self.forks.lock();
        let is_useful = |fork: &Fork| {
            let at = fork.machine.last_applied();
            at.is_some_and(|at| at.term == term && at.index + MAX_BEHIND >= applied.index)
        };
        // The fork is taken out, so that a panic leaves no half-applied fork behind.
        if let Some(mut fork) = forks.current.take() {
            if is_useful(&fork) && self.extend(&mut fork, term, last.index).is_ok() {
                return read(&forks.current.insert(fork).machine);
            }
            discard(fork);
        }
        if forks.too_heavy > Some(applied) || memory::is_short() {
            return None;
        }
        let machine = self.shared.read().clone();
        let mut fork = Fork { machine, weight: 0, _hold: Hold::frozen() };
        if let Err(index) = self.extend(&mut fork, term, last.index) {
            forks.too_heavy = Some(LogPosition { term, index });
            discard(fork);
            return None;
        }
        forks.count += 1;
        tokio::spawn(Arc::clone(self).expire(forks.count));
        read(&forks.current.insert(fork).machine)
    }

    /// Applies the log's entries up to index `last` to the fork. The error is the index of an entry
    /// that is too heavy, is blank or a membership change, is of another term, or cannot be read.
    fn extend(&self, fork: &mut Fork, term: u64, last: u64) -> Result<(), u64> {
        let machine = &mut fork.machine;
        let at = machine.last_applied().filter(|at| at.term == term && !machine.is_unloaded());
        let mut next = at.ok_or(last)?.index + 1;
        for record in self.log.read(next, last + 1, MAX_WEIGHT.get()).map_err(|_| next)? {
            let is_next = (record.term, record.index) == (term, next);
            let entry = convert::entry(record).ok().filter(|_| is_next).ok_or(next)?;
            let change = Change::decode(entry).map_err(|_| next)?;
            fork.weight = fork.weight.saturating_add(change.work(machine).ok_or(next)?);
            if MAX_WEIGHT.reached_if(fork.weight > MAX_WEIGHT.get()) {
                return Err(next);
            }
            change.apply(machine);
            self.shared.free(machine.take_garbage());
            next += 1;
        }
        if next > last { Ok(()) } else { Err(next) }
    }

    /// Drops the fork with this number after `LIFETIME`, unless a newer fork has replaced it.
    async fn expire(self: Arc<Self>, number: u64) {
        sleep(LIFETIME).await;
        let Forks { current, count, .. } = &mut *self.forks.lock();
        current.take_if(|_| *count == number).into_iter().for_each(discard);
    }

    /// Waits until the index of a tail is applied. Returns whether that was the tail's own entry,
    /// and no later term has followed.
    pub async fn is_applied(&self, at: LogPosition, deadline: Instant) -> bool {
        timeout_at(deadline, self.shared.wait_applied(at.index)).await.is_ok()
            && self.shared.read().last_applied().is_some_and(|last| last.term == at.term)
    }
}

/// A fork may be the last owner of large collections, which take long to free.
fn discard(fork: Fork) {
    spawn_blocking(move || drop(fork));
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::EntryPayload;
    use tempfile::TempDir;
    use uuid::Uuid;

    use super::*;
    use crate::{
        raft::{
            replication::turns,
            types::{Entry, Proposal},
        },
        state::{
            Command, Condition, Operation, Stamp, Ttl, ValueType,
            codec::{encode_command, encode_entry},
        },
        store::LogOptions,
    };

    fn entry(term: u64, index: u64, operation: Operation) -> Entry {
        let commands = encode_entry(&Stamp::default(), &[encode_command(&Command::new(operation))]);
        let payload = EntryPayload::Normal(Proposal(commands, Default::default()));
        Entry { log_id: convert::log_id(term, index), payload }
    }

    fn set(term: u64, index: u64, value: &'static str) -> Entry {
        set_key(term, index, "key", value)
    }

    fn set_key(term: u64, index: u64, key: &'static str, value: &'static str) -> Entry {
        let operation = Operation::Set {
            key: key.into(),
            value: value.into(),
            value_type: ValueType::String,
            condition: Condition::None,
            ttl: Ttl::Never,
            return_previous: false,
        };
        entry(term, index, operation)
    }

    fn append(tail: &Tail, entry: Entry) {
        tail.log.append(vec![convert::record(entry)], Box::new(Result::unwrap)).unwrap();
    }

    /// A tail whose entries 0 and 1 of term 1 are applied.
    fn tail() -> (TempDir, Arc<Tail>) {
        let dir = tempfile::tempdir().unwrap();
        let (log, _) = Log::open(LogOptions::new(dir.path(), Uuid::from_u128(7))).unwrap();
        let tail = Tail::new(SharedState::new(), log, turns::channel().0);
        for entry in [entry(1, 0, Operation::Open), set(1, 1, "applied")] {
            append(&tail, entry.clone());
            tail.shared.apply_alone(entry);
        }
        (dir, tail)
    }

    /// The value in the tail of this term, and the index of the tail.
    fn read(tail: &Arc<Tail>, term: u64) -> Option<(Bytes, u64)> {
        let (view, at) = tail.view(0, term)?;
        Some((view.get(b"key").unwrap().value.into_bytes(), at.index))
    }

    #[tokio::test]
    async fn the_tail_has_the_entries_that_are_not_applied() {
        let (_dir, tail) = tail();
        assert_eq!(read(&tail, 1), Some(("applied".into(), 1)));
        for (index, value) in [(2, "appended"), (3, "appended later")] {
            append(&tail, set(1, index, value));
            assert_eq!(read(&tail, 1), Some((value.into(), index)));
        }
        assert_eq!(tail.shared.read().last_applied(), Some(LogPosition { term: 1, index: 1 }));
    }

    #[tokio::test]
    async fn a_later_term_inherits_nothing_from_a_fork() {
        let (_dir, tail) = tail();
        append(&tail, set(1, 2, "lost"));
        assert_eq!(read(&tail, 1), Some(("lost".into(), 2)));
        tail.log.truncate_after(Some(1), Box::new(Result::unwrap));
        append(&tail, set(2, 2, "kept"));
        assert_eq!(read(&tail, 1), None, "the log ends in another term");
        assert_eq!(read(&tail, 2), None, "no entry of this term is applied");
        tail.shared.apply_alone(set(2, 2, "kept"));
        append(&tail, set_key(2, 3, "other", "value"));
        assert_eq!(read(&tail, 2), Some(("kept".into(), 3)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_tail_counts_only_once_its_own_entry_is_applied() {
        for (term, counts) in [(1, true), (2, false)] {
            let ((_dir, tail), at) = (tail(), LogPosition { term: 1, index: 2 });
            assert!(!tail.is_applied(at, Instant::now() + LIFETIME).await);
            tail.shared.apply_alone(set(term, 2, "value"));
            assert_eq!(tail.is_applied(at, Instant::now() + LIFETIME).await, counts);
        }
    }
}
