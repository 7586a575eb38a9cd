//! Which keys one load waits for, and which of them may have a request in flight.
//!
//! A key is known by its index among the keys of the call.

use std::collections::{BTreeSet, HashSet};

/// The most requests that one call has in flight.
pub(super) const MAX_IN_FLIGHT: usize = 128;

/// What a call does about a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The key is settled, or the call loads it.
    Done,
    /// Waits for a load in this process.
    Following,
    /// Waits for room in the window.
    Queued,
    /// Has begun a request.
    Requesting,
    /// Waits for a request, which may be its own.
    Waiting,
}

#[derive(Default)]
pub(super) struct Window {
    pub(super) pending: BTreeSet<usize>,
    /// Of those, the keys that wait for a request.
    pub(super) waiting: BTreeSet<usize>,
    /// Of those, the keys whose request this call has begun.
    own: HashSet<usize>,
    pub(super) queued: BTreeSet<usize>,
}

impl Window {
    pub(super) fn new(keys: usize) -> Self {
        Self { pending: (0..keys).collect(), ..Self::default() }
    }

    /// Whether the key may have another request.
    pub(super) fn has_room_for(&self, index: usize) -> bool {
        self.own.len() < MAX_IN_FLIGHT || self.own.contains(&index)
    }

    /// The first queued key, if there is room for it.
    pub(super) fn next_queued(&self) -> Option<usize> {
        self.queued.first().copied().filter(|index| self.has_room_for(*index))
    }

    /// A key that waits for another process.
    pub(super) fn asking(&self) -> Option<usize> {
        self.waiting.first().or(self.queued.first()).copied()
    }

    pub(super) fn set(&mut self, index: usize, state: State) {
        self.queued.remove(&index);
        if matches!(state, State::Requesting | State::Waiting) {
            self.waiting.insert(index);
        } else {
            self.waiting.remove(&index);
            self.own.remove(&index);
        }
        match state {
            State::Done => self.pending.remove(&index),
            State::Queued => self.queued.insert(index),
            State::Requesting => self.own.insert(index),
            State::Following | State::Waiting => false,
        };
    }
}
