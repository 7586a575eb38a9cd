//! An event that happens once, and that every request checks.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tokio_util::sync::CancellationToken;

/// Like a [`CancellationToken`], but checking it takes no lock.
#[derive(Debug, Clone, Default)]
pub struct Latch {
    is_set: Arc<AtomicBool>,
    token: CancellationToken,
}

impl Latch {
    /// Sets the latch, and wakes those that wait.
    pub fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.token.cancel();
    }

    /// Whether the event has happened.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Returns once it is set.
    pub fn wait(&self) -> impl Future<Output = ()> {
        self.token.cancelled()
    }

    /// A clone whose waiters share no lock with others. Only the original may be set.
    pub(crate) fn observer(&self) -> Self {
        Self { is_set: Arc::clone(&self.is_set), token: self.token.child_token() }
    }
}
