//! Lets open transactions wait for memory without a deadlock.
//!
//! The size of a `MULTI` is unknown until its `EXEC`, so half-sent transactions can fill
//! `client_bytes`, and none could finish. So one transaction at a time gets the *overdraft*, the
//! permission to exceed that limit, and the others wait.
//!
//! # Invariants
//! - A transaction that waits here holds no memory of the `RequestBudget`, which `EXEC` needs.
//! - The overdraft counts as an unfinished request. So a client that stalls with it loses its
//!   connection once others wait.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};

use super::{
    ClientWait, Connection, HeldRequest, Shortage,
    request_budget::{REQUEST_PATIENCE, Waiting},
};
use crate::observe::step;

/// How often a transaction looks for memory that nobody announces, such as a loan.
const POLL: Duration = Duration::from_millis(250);
/// A wait fails once this many overdrafts have been abandoned during it. More stalled clients are
/// probably ahead in the queue.
const MAX_ABANDONED: usize = 3;
/// A client has limited time to end one wait of the node for its data. Each time its
/// transaction has grown by this many bytes, a new wait begins.
const MESSAGE_BYTES: usize = 1024 * 1024;

/// The open transactions that wait for memory.
#[derive(Debug)]
pub(super) struct OverdraftQueue {
    /// The one overdraft.
    permit: Arc<Semaphore>,
    /// Signals that memory may be free again.
    freed: Notify,
    waiting: AtomicUsize,
    /// How many overdrafts have ended with an unfinished transaction, because their clients
    /// disconnected or were closed.
    abandoned: Arc<AtomicUsize>,
}

/// How a wait has ended.
pub(super) enum Grant {
    /// The transaction has grown without the overdraft.
    Fits,
    Overdraft(Box<Overdraft>),
    /// The wait took too long, or too many clients wait or stall.
    Refusal,
}

impl OverdraftQueue {
    pub(super) fn new() -> Self {
        let (freed, waiting, abandoned) = Default::default();
        Self { permit: Arc::new(Semaphore::new(1)), freed, waiting, abandoned }
    }

    /// Lets the next transaction try again.
    pub(super) fn wake(&self) {
        self.freed.notify_one();
    }

    /// Waits until `try_grow` succeeds, or the transaction may overdraw.
    pub(super) async fn wait(
        &self,
        connection: &Arc<Connection>,
        mut try_grow: impl FnMut() -> bool,
    ) -> Grant {
        let Some(_waiting) = Waiting::join(&self.waiting, usize::MAX) else {
            return Grant::Refusal;
        };
        let (_step, begun) = (step("admission"), Instant::now());
        let most_abandoned = self.abandoned.load(Relaxed) + MAX_ABANDONED;
        let mut permit = pin!(Arc::clone(&self.permit).acquire_owned());
        let mut close_stalled = pin!(connection.make_room(Shortage::Requests(None)));
        while self.abandoned.load(Relaxed) < most_abandoned && begun.elapsed() < REQUEST_PATIENCE {
            if try_grow() {
                // The next waiter may fit too.
                self.wake();
                return Grant::Fits;
            }
            tokio::select! {
                // The semaphore is never closed.
                Ok(permit) = &mut permit => return Grant::Overdraft(Box::new(Overdraft {
                    _permit: permit,
                    unfinished: Some(connection.wait()),
                    _held: connection.hold_request(),
                    abandoned: Arc::clone(&self.abandoned),
                })),
                _ = timeout(POLL, self.freed.notified()) => {}
                never = &mut close_stalled => match never {},
            }
        }
        Grant::Refusal
    }
}

/// The permission to exceed `client_bytes`, until it is dropped.
pub(super) struct Overdraft {
    _permit: OwnedSemaphorePermit,
    /// Set while the client must send the rest of its transaction.
    unfinished: Option<ClientWait>,
    _held: HeldRequest,
    abandoned: Arc<AtomicUsize>,
}

impl Overdraft {
    /// Notes that the transaction grows from one size to another.
    pub(super) fn record_growth(&mut self, from: usize, to: usize, connection: &Arc<Connection>) {
        if from / MESSAGE_BYTES < to / MESSAGE_BYTES {
            self.renew_wait(connection);
        }
    }

    /// Notes that the client has not stalled so far: it makes progress, or waits for the node.
    pub(super) fn renew_wait(&mut self, connection: &Arc<Connection>) {
        if let Some(wait) = &mut self.unfinished {
            *wait = connection.wait();
        }
    }

    /// Notes that the client has ended its transaction.
    pub(super) fn finish(&mut self) {
        self.unfinished = None;
    }
}

impl Drop for Overdraft {
    fn drop(&mut self) {
        self.abandoned.fetch_add(self.unfinished.is_some().into(), Relaxed);
    }
}
