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

use crate::{state::Garbage, store::Pace};

/// With more bytes in the queue, the thread does not rest: memory comes before speed.
const MANY_BYTES: u64 = 64 * 1024 * 1024;

/// Data of that size waits so long. The clients of a keyspace that has just moved away come first.
const HEAD_START: Duration = Duration::from_millis(250);

/// The thread's queue. The thread ends with it.
#[derive(Debug)]
pub(super) struct Freeing {
    queue: Sender<Garbage>,
    waiting: Arc<AtomicU64>,
}

impl Freeing {
    pub(super) fn new() -> Self {
        let (queue, garbage) = channel();
        let waiting = Arc::<AtomicU64>::default();
        let of_thread = Arc::clone(&waiting);
        // Without the thread, the queue is closed, and `free` does the work.
        let started =
            thread::Builder::new().name("freeing".into()).spawn(move || run(garbage, &of_thread));
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start a thread, so large deletions will delay others");
        }
        Self { queue, waiting }
    }

    /// Frees this soon.
    pub(super) fn free(&self, garbage: Garbage) {
        if !garbage.is_empty() {
            self.waiting.fetch_add(garbage.bytes(), Relaxed);
            // What the queue returns is freed here.
            drop(self.queue.send(garbage));
        }
    }
}

fn run(queue: Receiver<Garbage>, waiting: &AtomicU64) {
    for garbage in queue {
        waiting.fetch_sub(garbage.bytes(), Relaxed);
        // Even with rests, freeing is much faster than clients can write.
        let is_urgent = || waiting.load(Relaxed) >= MANY_BYTES;
        if garbage.bytes() >= MANY_BYTES && !is_urgent() {
            thread::sleep(HEAD_START);
        }
        let mut pace = Pace::begin();
        garbage.free(&mut || pace.rest(is_urgent));
    }
}
