//! Lets requests that have arrived share a batch, before a task sends it.
//!
//! A read round, a message to the leader and a log entry each cost as much as dozens of requests.
//! On one thread, their task would run right after the first request. So it steps back first. It
//! waits only while the loop has other work, and never for a timer.

use std::{future::poll_fn, task::Poll, time::Duration};

use tokio::{task::yield_now, time::Instant};

use super::guest;

/// Writes begin no further pass after this time. A sync takes about as long.
const MAX_TIME: Duration = Duration::from_micros(750);

/// One *pass*: the loop polls its sockets, and every task that is then ready runs. That is enough
/// for reads, whose rounds are cheap, and whose clients would wait for nothing else.
pub async fn gather_reads() {
    yield_now().await;
    // Tokio first runs the task that it has woken last, which is this one. A task that wakes itself
    // goes to the end of the queue.
    let mut is_behind = false;
    let go_behind = poll_fn(|context| {
        if std::mem::replace(&mut is_behind, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    });
    go_behind.await;
}

/// Repeats such passes while they serve clients or change `queued`, which is `None` once the batch
/// has enough.
pub async fn gather_writes(queued: impl Fn() -> Option<usize>) {
    let end = Instant::now() + MAX_TIME;
    while let before @ Some(_) = queued() {
        // A guest is polled twice in its own pass.
        let polls = guest::polls().wrapping_add(2 * usize::from(guest::is_polled()));
        gather_reads().await;
        if before == queued() && polls == guest::polls() || Instant::now() >= end {
            return;
        }
    }
}
