//! Work of clients that moves between the loop and the pool.
//!
//! A guest's *home* is a task of the loop. To run on the pool, it spawns a task there, which owns
//! the work during that *visit*. It moves only between two polls, so a measured piece of work stays
//! on one thread.

use std::{
    cell::Cell,
    future::poll_fn,
    panic::resume_unwind,
    pin::pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use tokio::{task::JoinSet, time::Instant};

use super::EventLoop;
use crate::threshold;

threshold! {
    /// A guest that has left stays on the pool for once to twice so many milliseconds.
    const STAY_MS = 500, at least 0;
}

thread_local! {
    /// While the loop polls a guest: whether the guest must leave after this poll.
    static MUST_LEAVE: Cell<Option<bool>> = const { Cell::new(None) };
    static POLLS: Cell<usize> = const { Cell::new(0) };
}

/// How often this thread has polled a guest on the loop. Only changes have a meaning.
pub(super) fn polls() -> usize {
    POLLS.get()
}

/// Sends the guest that this thread polls on the loop to the pool. Returns whether there is one.
pub(super) fn must_leave() -> bool {
    MUST_LEAVE.set(MUST_LEAVE.get().map(|_| true));
    is_polled()
}

/// Whether this thread is polling a guest on the loop.
pub(super) fn is_polled() -> bool {
    MUST_LEAVE.get().is_some()
}

/// Polls a future only on the pool, if its task is a guest. For work that is always expensive.
pub async fn on_pool<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|context| if must_leave() { Poll::Pending } else { future.as_mut().poll(context) })
        .await
}

/// Each idle connection has one. It is boxed, because the futures that own it have several copies.
pub(super) struct Guest {
    host: EventLoop,
    work: BoxFuture<'static, ()>,
    /// See [`Load::ticket`](super::Load::ticket).
    ticket: usize,
    /// The guest does not return to the loop before this time.
    away_until: Option<Instant>,
    /// Whether the pool has polled it since it last moved.
    has_run: bool,
}

impl Guest {
    pub(super) fn new(host: EventLoop, work: BoxFuture<'static, ()>) -> Box<Self> {
        Box::new(Self { ticket: host.load.ticket(), host, work, away_until: None, has_run: false })
    }

    /// Runs the work to its end, at home and on visits. This must be a task of the loop.
    pub(super) async fn run(mut self: Box<Self>) {
        while poll_fn(|context| self.poll_on_loop(context)).await {
            // The set aborts the visit if this future is dropped.
            let (mut visit, pool) = (JoinSet::new(), self.host.pool.clone());
            visit.spawn_on(self.visit(), &pool);
            self = match visit.join_next().await {
                Some(Ok(Some(returning))) => returning,
                Some(Err(error)) if error.is_panic() => resume_unwind(error.into_panic()),
                _ => return,
            };
        }
    }

    /// Polls the work on the pool. Returns the guest if it may go home, and `None` once it is done.
    async fn visit(mut self: Box<Self>) -> Option<Box<Self>> {
        self.has_run = false;
        poll_fn(|context| self.poll_on_pool(context)).await.then_some(self)
    }

    /// Ready with `true` if the guest must leave.
    fn poll_on_loop(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        /// Ends a poll, also after a panic.
        struct Polling;
        impl Drop for Polling {
            fn drop(&mut self) {
                MUST_LEAVE.set(None);
            }
        }
        if self.host.load.admits(self.ticket) {
            let (_pool, _polling) = (self.host.pool.enter(), Polling);
            MUST_LEAVE.set(Some(false));
            POLLS.set(POLLS.get().wrapping_add(1));
            if self.work.poll_unpin(context).is_ready() {
                return Poll::Ready(false);
            }
            if MUST_LEAVE.get() == Some(false) {
                return Poll::Pending;
            }
        }
        // With jitter, so that a crowd does not return at once.
        let stay = Duration::from_millis(STAY_MS.get() as u64);
        self.away_until = Some(Instant::now() + stay.mul_f32(rand::random_range(1.0..2.0)));
        Poll::Ready(true)
    }

    /// Ready with `true` if the guest may return. The first poll always runs, so that a guest makes
    /// progress even if the loop sends it back at once.
    fn poll_on_pool(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if self.has_run
            && self.host.load.has_room_for(self.ticket)
            && self.away_until.is_none_or(|until| STAY_MS.reached_if(Instant::now() >= until))
        {
            return Poll::Ready(true);
        }
        self.has_run = true;
        self.work.poll_unpin(context).map(|()| false)
    }
}
