//! Locks that another thread may hold for long, while the loop goes on.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::{blocking_guests, is_on_loop};

/// How long the loop waits for a lock, before it continues on another thread.
const PATIENCE: Duration = Duration::from_millis(5);

/// Takes a lock `within` a short time, or else waits for it beside the loop.
pub fn lock<G>(within: impl FnOnce(Duration) -> Option<G>, wait: impl FnOnce() -> G) -> G {
    match within(PATIENCE) {
        Some(guard) => guard,
        None if is_on_loop() => blocking_guests(wait),
        None => wait(),
    }
}

/// A mutex whose holder may do long work, or read from the disk.
#[derive(Debug, Default)]
pub struct LongMutex<T>(Mutex<T>);

impl<T> LongMutex<T> {
    /// See [`lock`].
    pub fn lock(&self) -> MutexGuard<'_, T> {
        lock(|time| self.0.try_lock_for(time), || self.0.lock())
    }
}
