//! Detects a hung disk while it hangs, by tracking the disk work in progress.
//!
//! A hung disk reports no error: its system calls only return late, or never. So each thread
//! announces a piece of work before it begins, and anyone can see how long the oldest piece takes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};

use crate::time::Clock;

/// A piece of work that takes longer means that the disk hangs. Healthy disks write and sync each
/// piece within milliseconds, and slow ones within a second.
pub const HUNG_AFTER: Duration = Duration::from_secs(3);

/// The pieces of work that have begun on the disk of a data directory. Clones share them.
#[derive(Debug, Clone)]
pub struct DiskWork {
    clock: Arc<dyn Clock>,
    begun: Arc<Mutex<Begun>>,
}

#[derive(Debug, Default)]
struct Begun {
    /// When each piece has begun, by its number.
    at: BTreeMap<u64, Duration>,
    next: u64,
}

impl DiskWork {
    /// Nothing has begun.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, begun: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Begun> {
        self.begun.lock()
    }

    /// Begins a piece of work. It ends when the result is dropped.
    pub(super) fn begin(&self) -> WorkInProgress<'_> {
        let at = self.clock.monotonic();
        let mut begun = self.lock();
        begun.next += 1;
        let number = begun.next;
        begun.at.insert(number, at);
        WorkInProgress { work: self, number }
    }

    /// For how long the disk has hung. `None` while it works.
    pub fn hung_for(&self) -> Option<Duration> {
        // Pieces begin in the order of their numbers.
        let oldest = *self.lock().at.first_key_value()?.1;
        let taken = self.clock.monotonic().saturating_sub(oldest);
        (taken >= HUNG_AFTER).then_some(taken)
    }
}

/// A piece of work in progress.
#[derive(Debug)]
pub(super) struct WorkInProgress<'a> {
    work: &'a DiskWork,
    number: u64,
}

impl Drop for WorkInProgress<'_> {
    fn drop(&mut self) {
        self.work.lock().at.remove(&self.number);
    }
}
