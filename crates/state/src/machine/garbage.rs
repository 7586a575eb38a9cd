//! Data that the state no longer uses, and that is slow to free.
//!
//! Freeing a million elements takes a tenth of a second, and nobody can read or write while the
//! state's lock is held. So [`Machine::apply`](crate::Machine::apply) only moves such data here,
//! and the caller frees it without the lock, in small steps.

use std::fmt;

/// A structure that can be freed in small steps.
pub(crate) trait Dismantle: Send + Sync {
    /// Frees it. Calls `rest` after each step of some microseconds, so the caller can pause.
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut());
}

/// Data that nobody needs any more.
#[derive(Default)]
pub struct Garbage {
    parts: Vec<Box<dyn Dismantle>>,
    bytes: u64,
}

impl Garbage {
    /// Adds data of about this size.
    pub(crate) fn add(&mut self, bytes: u64, part: impl Dismantle + 'static) {
        self.parts.push(Box::new(part));
        self.bytes += bytes;
    }

    pub(crate) fn append(&mut self, mut more: Self) {
        self.parts.append(&mut more.parts);
        self.bytes += more.bytes;
    }

    /// Whether there is nothing to free.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// About how much memory it takes. Frozen copies may share it, and then free it later.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Frees all. Calls `rest` after each step of some microseconds.
    pub fn free(self, rest: &mut dyn FnMut()) {
        self.parts.into_iter().for_each(|part| part.dismantle(rest));
    }
}

impl Dismantle for Garbage {
    fn dismantle(self: Box<Self>, rest: &mut dyn FnMut()) {
        self.free(rest);
    }
}

impl Clone for Garbage {
    /// A copy of the state has nothing to free.
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl fmt::Debug for Garbage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Garbage").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}
