//! Reads ahead for a client that sends all its operations before it reads a response.
//!
//! # Purpose
//! The transport asks a pipeline for responses only while the client reads them, and the pipeline
//! reads operations only then. So a client that sends everything first would wait for ever. If the
//! transport has not asked for a while, a separate task reads and runs the operations.
//!
//! # Invariants
//! * Operations that are read ahead count toward the response budget. Beside borrowed memory, a
//!   stream takes at most three quarters of that budget.
//! * If that is not enough and the client still does not read, the stream ends with an error after
//!   the responses. Later operations are read and dropped, so that the client can finish sending
//!   and read the responses.

use std::{
    future::poll_fn,
    sync::Weak,
    task::{Context, Poll},
    time::Duration,
};

use futures::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::{Input, Received, State};
use crate::{admission::ResponsePermit, error::Error};

/// How often to check whether the transport still asks for responses.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The memory of a received operation besides its keys and values.
pub(super) const OPERATION_BYTES: usize = 512;
/// The permit grows in steps of this many bytes.
const PERMIT_BYTES: usize = 64 * 1024;
/// The most operations that are read before the task yields.
const MOST_AT_ONCE: usize = 1024;

/// Reads ahead whenever the transport has not polled for `POLL_INTERVAL` and is blocked. Returns
/// once the stream is dropped.
pub(super) async fn read(state: Weak<Mutex<State>>) {
    let mut polls = 0;
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(now) = with_state(&state, |state| state.polls) else { return };
        if std::mem::replace(&mut polls, now) != now {
            continue;
        }
        with_state(&state, State::adjust_depth);
        // When the response budget last had room. The stream fails `limits.unread` after that.
        let mut had_room_at = Instant::now();
        let mut poll_while_blocked = |cx: &mut Context<'_>| {
            let is_blocked = with_state(&state, |state| {
                let is_blocked = state.is_blocked && state.polls == polls;
                if is_blocked && state.read_ahead(cx) {
                    had_room_at = Instant::now();
                }
                if is_blocked && had_room_at.elapsed() > state.api.limits.unread {
                    state.give_up();
                }
                is_blocked
            });
            if is_blocked == Some(true) { Poll::Pending } else { Poll::Ready(()) }
        };
        // Nothing wakes this task when the transport asks again, so a timeout rechecks.
        while timeout(POLL_INTERVAL, poll_fn(&mut poll_while_blocked)).await.is_err() {}
    }
}

/// Calls `look` with the locked state; `None` if the stream has been dropped.
fn with_state<T>(state: &Weak<Mutex<State>>, look: impl FnOnce(&mut State) -> T) -> Option<T> {
    let state = state.upgrade()?;
    let mut state = state.lock();
    Some(look(&mut state))
}

impl State {
    /// Reads and executes operations. Returns false if the response budget has no more bytes.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> bool {
        self.accept_received();
        while self.poll_run(cx).is_ready() {
            self.accept_received();
        }
        for _ in 0..MOST_AT_ONCE {
            let is_open = matches!(self.input, Input::Open);
            if is_open && !self.grow_permit() {
                return false;
            }
            match self.requests.poll_next_unpin(cx) {
                // The message moves from the request budget to the response budget.
                Poll::Ready(Some(Ok(received))) if is_open => {
                    self.receive(Received { memory: None, ..received })
                }
                // Nothing more is accepted.
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(error))) if is_open => {
                    self.input = Input::Failed(error);
                }
                Poll::Ready(None) if is_open => self.input = Input::Closed,
                Poll::Ready(_) | Poll::Pending => return true,
            }
        }
        cx.waker().wake_by_ref();
        true
    }

    /// Resizes the permit to cover `received` and to leave room for more. Returns false if the
    /// budget does not allow that.
    fn grow_permit(&mut self) -> bool {
        let budget = &self.api.admission.responses;
        let needed = (self.received_bytes + 1).next_multiple_of(PERMIT_BYTES);
        let borrowed = self.ahead_permit.as_ref().map_or(0, ResponsePermit::borrowed_bytes);
        needed <= borrowed + budget.bytes() / 4 * 3
            && budget.resize_for(&mut self.ahead_permit, needed, &self.connection)
    }

    fn give_up(&mut self) {
        if matches!(self.input, Input::Open) {
            self.input = Input::Failed(Error::ResourceExhausted(
                "the client leaves too many responses unread; operations without a response were \
                 not accepted; read responses while you send"
                    .into(),
            ));
        }
    }
}
