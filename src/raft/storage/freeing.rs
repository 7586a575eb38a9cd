//! Frees what the state has let go of, in small steps, so that clients do not notice it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, Sender, channel},
    },
    thread,
    time::Duration,
};

use crate::{
    memory::{self, Hold},
    state::Garbage,
    store::Throttle,
};

/// So many bytes of garbage, or of new entries, are many.
const MANY_BYTES: u64 = 32 * 1024 * 1024;

/// Large garbage waits so long. The clients of a keyspace that has just moved away come first.
const HEAD_START: Duration = Duration::from_millis(250);

/// The rests while nobody needs the memory. They are longer than usual, because the allocator's
/// thread returns the pages to the system, which takes twice as long as freeing.
const LONG_REST: u32 = 4 * Throttle::REST;

/// Garbage, and the size of all entries that were applied before it.
type Queued = (Garbage, u64, Hold);

/// The thread's queue. The thread ends with it.
#[derive(Debug)]
pub(crate) struct Freeing {
    queue: Sender<Queued>,
    /// The sum of the weights of all garbage that is not freed yet.
    backlog: Arc<AtomicU64>,
    applied_bytes: Arc<AtomicU64>,
}

impl Freeing {
    /// `applied_bytes` grows with each entry.
    pub(crate) fn new(applied_bytes: Arc<AtomicU64>) -> Self {
        let (queue, garbage) = channel();
        let backlog = Arc::<AtomicU64>::default();
        let of_thread = (Arc::clone(&backlog), Arc::clone(&applied_bytes));
        // Without the thread, the queue is closed, and `free` does the work.
        let started = thread::Builder::new()
            .name("freeing".into())
            .spawn(move || run(garbage, &of_thread.0, &of_thread.1));
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start a thread, so large deletions will delay others");
        }
        Self { queue, backlog, applied_bytes }
    }

    /// Frees this soon.
    pub(crate) fn free(&self, garbage: Garbage) {
        if !garbage.is_empty() {
            self.backlog.fetch_add(weight(garbage.bytes()), Relaxed);
            // What the queue returns is freed here.
            drop(self.queue.send((garbage, self.applied_bytes.load(Relaxed), Hold::garbage())));
        }
    }
}

/// What garbage counts in the backlog. One large deletion alone is no reason to hurry.
fn weight(bytes: u64) -> u64 {
    bytes.min(MANY_BYTES)
}

/// How many times as long as it has worked the thread rests. Memory comes before speed.
fn rests(backlog: u64, arrived_bytes: u64) -> u32 {
    if backlog >= 2 * MANY_BYTES {
        0
    } else if arrived_bytes >= MANY_BYTES {
        // That is still much faster than clients can write.
        Throttle::REST
    } else {
        LONG_REST
    }
}

fn run(queue: Receiver<Queued>, backlog: &AtomicU64, applied_bytes: &AtomicU64) {
    for (garbage, before, _hold) in queue {
        let times = || rests(backlog.load(Relaxed), applied_bytes.load(Relaxed) - before);
        let bytes = garbage.bytes();
        if bytes >= 2 * MANY_BYTES && times() == LONG_REST && !memory::is_short() {
            thread::sleep(HEAD_START);
        }
        let mut throttle = Throttle::begin();
        garbage.free(&mut || throttle.rest_times(times));
        backlog.fetch_sub(weight(bytes), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    /// The leader of a move still frees its copies when the keyspace goes, and clients wait then.
    #[test]
    fn a_keyspace_behind_small_garbage_is_no_reason_to_hurry() {
        assert_eq!(rests(weight(1000) + weight(GB), 0), LONG_REST);
    }

    #[test]
    fn freeing_hurries_when_clients_need_the_memory() {
        assert_eq!(rests(weight(GB), MANY_BYTES), Throttle::REST);
        assert_eq!(rests(weight(GB) + weight(GB), 0), 0);
        assert_eq!(rests(1024 * weight(64 * 1024), 0), 0);
    }
}
