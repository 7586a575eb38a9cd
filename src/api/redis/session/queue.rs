//! What a client has sent since MULTI, and the keys that it watches.

use bytes::Bytes;

use super::watched_fields::WatchedFields;
use crate::{
    api::redis::{protocol::reply::Reply, values::operations::Operations},
    state::Compare,
};

/// A client's watched keys, and its commands since MULTI.
#[derive(Default)]
pub(crate) struct Transactions {
    pub(crate) watched: Vec<Compare>,
    pub(crate) fields: WatchedFields,
    pub(crate) queue: Option<Queue>,
}

#[derive(Default)]
pub(crate) struct Queue {
    /// During EXEC, the replies of the commands that have run before the transaction.
    pub(crate) early_replies: Vec<Reply>,
    pub(crate) commands: Vec<Vec<Bytes>>,
    /// The memory that they take.
    pub(crate) bytes: usize,
    /// The keys that they name, and the bytes of their keys and values.
    pub(crate) steps: usize,
    pub(crate) payload: usize,
    /// Whether one of them may write.
    pub(crate) writes: bool,
    /// Whether a command was refused, so that EXEC must fail.
    pub(crate) is_broken: bool,
}

impl Queue {
    /// Makes EXEC fail. So the node need not keep the commands.
    pub(crate) fn break_off(&mut self) {
        self.is_broken = true;
        self.commands = Vec::new();
    }
}

impl Transactions {
    pub(crate) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Whether the client has sent WATCH or MULTI.
    pub(crate) fn has_begun(&self) -> bool {
        self.is_watching() || self.is_open()
    }

    /// The number of commands since MULTI.
    pub(crate) fn queued(&self) -> Option<usize> {
        self.queue.as_ref().map(|queue| queue.commands.len())
    }

    /// The memory that all of it takes.
    pub(crate) fn kept_bytes(&self) -> usize {
        let Self { watched, fields, queue } = self;
        let queued = queue.as_ref().filter(|queue| !queue.is_broken).map_or(0, |queue| queue.bytes);
        let keys = watched.iter().map(|one| size_of::<Compare>() + one.key.len());
        queued + keys.sum::<usize>() + fields.kept_bytes()
    }

    /// Whether EXEC would run a command that may write.
    pub(crate) fn writes(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.writes)
    }

    pub(crate) fn is_watching(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Notes what a command outside of the transaction reads of the watched keys.
    pub(crate) fn follow(&self, operations: Operations) -> Operations {
        if self.watched.is_empty() {
            return operations;
        }
        self.fields.follow(&self.watched, operations)
    }
}
