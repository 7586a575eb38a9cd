//! Follows the deadline of a key from which a pop is in progress, in case other writes push that
//! pop out of the history of changes.
//!
//! The node sees the key only before and after each log entry. The history has each operation, so
//! it counts as long as it has the pop.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{
    state::{Found, Machine, Query},
    time::UnixMillis,
};

/// The most lives of a key that are kept. A busy queue is always watched.
const MAX_LIVES: usize = 64;

/// A key before and after a log entry that writes it.
#[derive(Debug, Default)]
pub(super) struct Sighting {
    /// Whether the entry may change the deadline of an existing key.
    pub(super) is_retimed: bool,
    before: Option<Look>,
    after: Option<Look>,
}

#[derive(Debug, Clone, Copy)]
struct Look {
    revision: u64,
    clock: UnixMillis,
    exists: bool,
    deadline: Option<UnixMillis>,
}

impl Sighting {
    /// The first call is before the entry, and the second one after it.
    pub(super) fn look(&mut self, machine: &Machine, keyspace: u32, key: &Bytes) {
        let answer = machine.read(&Query::Get { keyspace, keys: vec![key.clone()] });
        let Found::Values { mut values, .. } = answer.found else { return };
        let (revision, clock, value) = (answer.revision, answer.clock, values.pop().flatten());
        let (exists, deadline) = (value.is_some(), value.and_then(|value| value.deadline));
        self.before = self.after.replace(Look { revision, clock, exists, deadline });
    }
}

/// The time from the creation of a key to its removal.
#[derive(Debug)]
struct Life {
    /// The first and the last revision at which the node has seen it.
    first: u64,
    last: u64,
    deadline: Option<UnixMillis>,
}

/// The lives of a key. Neighbours that have ended with the same deadline count as one.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    ended: VecDeque<Life>,
    current: Option<Life>,
}

impl Deadlines {
    pub(super) fn add(&mut self, &Sighting { is_retimed, before, after }: &Sighting) {
        let Some((before, after)) = before.zip(after) else { return };
        let (first, last) = (before.revision + 1, after.revision);
        if before.exists && before.deadline.is_none_or(|deadline| deadline > after.clock) {
            let first = self.current.take().map_or(first, |life| life.first);
            // If the entry has also removed the key, better no deadline than one that is too early.
            let deadline = if is_retimed { after.deadline } else { before.deadline };
            self.current = Some(Life { first, last, deadline });
            if after.exists && after.deadline == deadline {
                return;
            }
        }
        let next = after.exists.then_some(Life { first, last, deadline: after.deadline });
        let Some(life) = std::mem::replace(&mut self.current, next) else { return };
        match self.ended.back_mut().filter(|earlier| earlier.deadline == life.deadline) {
            Some(earlier) => earlier.last = life.last,
            None => self.ended.push_back(life),
        }
        if self.ended.len() > MAX_LIVES {
            self.ended.pop_front();
        }
    }

    /// The last deadline of the first life that has this revision.
    pub(super) fn at(&self, revision: u64) -> Option<Option<UnixMillis>> {
        let mut lives = self.ended.iter().chain(&self.current);
        lives.find(|life| (life.first..=life.last).contains(&revision)).map(|life| life.deadline)
    }
}
