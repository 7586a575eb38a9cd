//! Lazy freeing: a background thread frees the data that apply has detached from the state
//! (*garbage*), such as a deleted collection or keyspace.
//!
//! The thread works in small steps and sleeps between them, so that clients do not notice it. It
//! sleeps less while clients write much, and not at all while the backlog is large or memory is
//! short.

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

/// From this size on, garbage or newly applied data counts as large.
const LARGE_BYTES: u64 = 32 * 1024 * 1024;

/// The delay before very large garbage is freed, unless the memory is needed. The clients of a
/// keyspace that has just moved away are served first.
const START_DELAY: Duration = Duration::from_millis(250);

/// The ratio of sleep to work while nobody needs the memory. It is higher than usual, because the
/// allocator's thread returns the pages to the system, which takes twice as long as freeing.
const SLOW_SLEEP_RATIO: u32 = 4 * Throttle::REST;

/// Garbage, the value of `applied_bytes` when it was queued, and the hold that registers its memory
/// as about to be freed.
type Queued = (Garbage, u64, Hold);

/// The queue of the freeing thread. The thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Freeing {
    queue: Sender<Queued>,
    /// The sum of the weights of all garbage that is not freed yet.
    backlog: Arc<AtomicU64>,
    /// The size of all entries that this node has applied since its start.
    applied_bytes: Arc<AtomicU64>,
}

impl Freeing {
    /// Starts the thread. The caller adds the size of each applied entry to `applied_bytes`.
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

    /// Queues garbage for the thread.
    pub(crate) fn free(&self, garbage: Garbage) {
        if !garbage.is_empty() {
            self.backlog.fetch_add(weight(garbage.bytes()), Relaxed);
            // Without the thread, `send` returns the garbage, which is then freed here.
            drop(self.queue.send((garbage, self.applied_bytes.load(Relaxed), Hold::garbage())));
        }
    }
}

/// The bytes that garbage counts in the backlog. The cap keeps one large deletion alone from
/// switching the throttle off.
fn weight(bytes: u64) -> u64 {
    bytes.min(LARGE_BYTES)
}

/// The thread's ratio of sleep to work. `arrived_bytes` is the size of the entries that were
/// applied since the current garbage was queued. Memory matters more than the clients' latency.
fn sleep_ratio(backlog: u64, arrived_bytes: u64) -> u32 {
    if backlog >= 2 * LARGE_BYTES {
        0
    } else if arrived_bytes >= LARGE_BYTES {
        // That is still much faster than clients can write.
        Throttle::REST
    } else {
        SLOW_SLEEP_RATIO
    }
}

fn run(queue: Receiver<Queued>, backlog: &AtomicU64, applied_bytes: &AtomicU64) {
    for (garbage, before, _hold) in queue {
        let times = || sleep_ratio(backlog.load(Relaxed), applied_bytes.load(Relaxed) - before);
        let bytes = garbage.bytes();
        if bytes >= 2 * LARGE_BYTES && times() == SLOW_SLEEP_RATIO && !memory::is_short() {
            thread::sleep(START_DELAY);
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
        assert_eq!(sleep_ratio(weight(1000) + weight(GB), 0), SLOW_SLEEP_RATIO);
    }

    #[test]
    fn freeing_hurries_when_clients_need_the_memory() {
        assert_eq!(sleep_ratio(weight(GB), LARGE_BYTES), Throttle::REST);
        assert_eq!(sleep_ratio(weight(GB) + weight(GB), 0), 0);
        assert_eq!(sleep_ratio(1024 * weight(64 * 1024), 0), 0);
    }
}
