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

use parking_lot::Mutex;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout_at},
};

use super::turns::{Turn, Turns};
use crate::{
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
/// If a fork lacks more applied entries, a new one costs less than they do.
const MAX_BEHIND: u64 = 8;

/// The tail of a node. It has a fork only while transactions use it.
#[derive(Debug)]
pub struct Tail {
    shared: Arc<SharedState>,
    log: Log,
    turns: Turns,
    forks: Mutex<Forks>,
}

#[derive(Debug, Default)]
struct Forks {
    current: Option<Fork>,
    /// How many there have been.
    count: u64,
    /// An entry that a new fork could not take. None is made until it is applied.
    too_heavy: Option<LogPosition>,
}

#[derive(Debug)]
struct Fork {
    machine: Machine,
    weight: usize,
    _hold: Hold,
}

impl Tail {
    pub(crate) fn new(shared: Arc<SharedState>, log: Log, turns: Turns) -> Arc<Self> {
        Arc::new(Self { shared, log, turns, forks: Mutex::default() })
    }

    /// Waits until the next entry may begin with a batch. `None` if that takes long.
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
        // Taken out, so that a panic leaves none.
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

    /// Applies the entries up to `last`, or returns the index of one that it cannot take.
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
