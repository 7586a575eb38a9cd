//! Finds the entries that a read under a lease must wait for, among those that the holder has
//! received but not applied. An entry's *footprint* is the set of keys that it may write.
//!
//! The first read that needs an entry decodes it, so a node without reads pays nothing.

use std::collections::VecDeque;

use crate::{
    raft::{
        convert,
        storage::{log::MAX_APPEND_BYTES, state_machine::Change},
    },
    state::{Footprint, Query},
    store::{Log, Position},
    threshold,
    time::UnixMillis,
};

threshold! {
    /// The most entries that are examined. With more, a read waits for all of them.
    const MAX_ENTRIES = 64, at least 1;
}

/// Consecutive entries of one leader's log.
#[derive(Debug, Default)]
pub(crate) struct Unapplied {
    /// That leader's term.
    term: u64,
    /// The index of the first entry.
    first: u64,
    /// The footprint and the timestamp of each.
    entries: VecDeque<(Footprint, UnixMillis)>,
}

/// How the unapplied entries may change the answer to a query.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Conflicts {
    /// The last entry whose commands may change it.
    pub(crate) last_write: Option<u64>,
    /// The latest timestamp of all entries.
    pub(crate) clock: UnixMillis,
}

impl Unapplied {
    /// Compares a query with the entries from index `applied` up to `last`. Any query but `Get`
    /// conflicts with all of them, and so does a `Get` if the entries cannot be loaded.
    pub(crate) fn conflicts(
        &mut self,
        log: &Log,
        applied: u64,
        last: Position,
        query: &Query,
    ) -> Conflicts {
        if !matches!(query, Query::Get { .. }) || self.load(log, applied, last).is_none() {
            return Conflicts { last_write: Some(last.index), ..Conflicts::default() };
        }
        let mut conflicts = Conflicts::default();
        for (index, (footprint, stamp)) in (self.first..=last.index).zip(&self.entries) {
            conflicts.clock = conflicts.clock.max(*stamp);
            if footprint.affects(query) {
                conflicts.last_write = Some(index);
            }
        }
        conflicts
    }

    /// Drops applied entries, and adds the new ones. `None` if they are too many or unreadable.
    ///
    /// Other reads wait meanwhile, so one call decodes at most [`MAX_APPEND_BYTES`].
    fn load(&mut self, log: &Log, applied: u64, last: Position) -> Option<()> {
        if MAX_ENTRIES.reached_if(last.index.saturating_sub(applied) >= MAX_ENTRIES.get() as u64) {
            return None;
        }
        if self.term != last.term || applied >= self.next() {
            (self.term, self.first) = (last.term, applied);
            self.entries.clear();
        }
        while self.first < applied {
            self.entries.pop_front();
            self.first += 1;
        }
        if self.next() <= last.index {
            let records = log.read(self.next(), last.index + 1, MAX_APPEND_BYTES.get()).ok()?;
            // A snapshot or another leader may have replaced them.
            records.first().filter(|record| record.index == self.next())?;
            for record in records {
                self.entries.push_back(Change::decode(convert::entry(record).ok()?).ok()?.effect());
            }
        }
        (self.next() > last.index).then_some(())
    }

    /// The index after the last loaded entry.
    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }
}
