//! Keeps work that needs no quota from blocking the threads that serve connections.
//!
//! Parsing, encoding and copying take time in proportion to data that the node has admitted. Such
//! work cannot fail or begin again, but a large piece of it still takes many milliseconds.

use std::{future::poll_fn, pin::pin};

use tokio::sync::Semaphore;

use crate::{
    admission::event_loop::{blocking, blocking_guests, is_on_loop},
    threshold,
};

threshold! {
    /// A little more than the largest value. Copying or encoding it takes about a millisecond.
    const LARGE_BYTES = 1280 * 1024, at least 4 * ITEM_BYTES;
}
/// What handling an argument or an element costs, as bytes that could be copied meanwhile.
pub const ITEM_BYTES: usize = 512;
/// The threads that offloaded work may keep. Further work runs where it is. If that is the event
/// loop, it takes one more thread, and sends all other guests to the pool.
static THREADS: Semaphore = Semaphore::const_new(64);

/// Runs work on this many bytes. If they are many, other connections do not wait for it.
pub fn offload<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    match LARGE_BYTES.reached_if(bytes >= LARGE_BYTES.get()).then(|| THREADS.try_acquire()) {
        Some(Ok(_thread)) => blocking(work),
        Some(Err(_)) if is_on_loop() => blocking_guests(work),
        _ => work(),
    }
}

/// The same for each poll of a future.
pub async fn offload_polls<F: Future>(bytes: usize, future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|context| offload(bytes, || future.as_mut().poll(context))).await
}

/// Whether work on this many bytes is offloaded.
pub fn is_large(bytes: usize) -> bool {
    bytes >= LARGE_BYTES.get()
}
