//! Tells from the history whether keys have changed since a client read them.

use std::collections::HashMap; // lookup only: the watched keys

use super::{Cause, History, KeyChange};
use crate::{Compare, Machine, Position, Test, is_database, keyspace::Keyspace};

impl History {
    /// Whether no key with a [`Test::Untouched`] has been written since that test's revision.
    /// `false` if the history cannot tell.
    pub(crate) fn are_untouched(
        &self,
        id: u32,
        keyspace: Option<&Keyspace>,
        compares: &[Compare],
    ) -> bool {
        let watched = compares.iter().filter_map(|Compare { key, test }| match test {
            Test::Untouched { since, .. } => Some((&key[..], *since)),
            _ => None,
        });
        let Some(first) = watched.clone().map(|(_, since)| since).min() else { return true };
        // Several transactions of a batch may watch a key.
        let mut earliest = HashMap::new(); // lookup only: by key
        for (key, since) in watched {
            earliest.entry(key).and_modify(|known| *known = since.min(*known)).or_insert(since);
        }
        let touches = |change: &KeyChange| match change.cause {
            Cause::Cleared => true,
            // Either the key had expired before it was watched, or its version has changed.
            Cause::Expired => false,
            _ => earliest.get(change.key()).is_some_and(|since| change.at.revision > *since),
        };
        // The changes on another shard are not here. An empty database may have no keyspace.
        let has_stayed = keyspace.map_or(is_database(id), |one| first >= one.arrival.since);
        let changes = self.of_keyspace_since(id, Position::after(first)).filter(|_| has_stayed);
        changes.is_some_and(|mut changes| !changes.any(touches))
    }
}

impl Machine {
    /// The part of each [`Test::Untouched`] that a [`View`](crate::View) cannot check, because a
    /// view has no history.
    pub fn are_untouched(&self, keyspace: u32, compares: &[Compare]) -> bool {
        self.history.are_untouched(keyspace, self.visible(keyspace), compares)
    }
}
