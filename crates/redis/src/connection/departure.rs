//! The one place that decides whether a client has left.
//!
//! A closed socket alone does not tell. The client may have closed only its side and still read, as
//! `nc` does, or may have sent its writes without caring for the replies. But a client that closes
//! after a long wait has given up, and may be at another node by now. So a client has *left* once
//! its socket is closed and its command is over a second old. Then no further command begins, none
//! is retried (`retries`), and the elements of a pop go back.
//!
//! # The age of a command
//! A command may wait in the socket, and the kernel does not tell for how long. So the age counts
//! from the last time at which the command surely had not arrived.

use std::time::Duration;

use tokio::{net::TcpStream, time::Instant};

use crate::error::Error;

/// The age from which a closed socket means that the client has left.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often a socket that is never empty is asked for the length of its receive queue.
const MARK_INTERVAL: Duration = Duration::from_millis(100);

/// The reply to a command of a client that has left. That client may still read it.
pub(super) fn has_left_error() -> Error {
    Error::DeadlineExceeded(
        "the command had no effect, because it was over a second old and the client had closed its \
         side of the connection; keep the connection open until all replies have arrived"
            .into(),
    )
}

/// The age of a connection's commands, and whether its client has left.
#[derive(Default)]
pub(super) struct Departure {
    /// No command without a reply has arrived before this time. `None` while the socket is empty.
    since: Option<Instant>,
    /// A time, and how many of the bytes that had arrived by then are still unread.
    mark: Option<(Instant, u32)>,
    has_left: bool,
}

impl Departure {
    /// Notes that the socket is empty, and that no command waits.
    pub(super) fn caught_up(&mut self) {
        (self.since, self.mark) = (None, None);
    }

    /// Notes that bytes were read. `arrival` is their earliest arrival if the socket was empty.
    pub(super) fn has_read(&mut self, bytes: usize, arrival: impl FnOnce() -> Instant) {
        self.since.get_or_insert_with(arrival);
        if let Some((_, unread)) = &mut self.mark {
            *unread = unread.saturating_sub(bytes.try_into().unwrap_or(u32::MAX));
        }
    }

    /// Notes that all commands that were read have their replies. Without this, the commands of a
    /// client that sends without a pause would all be as old as its first one.
    pub(super) fn has_answered(&mut self, socket: &TcpStream) {
        if self.mark.is_none() && self.since.is_some_and(|at| at.elapsed() > MARK_INTERVAL) {
            let unread = rustix::io::ioctl_fionread(socket).ok();
            self.mark = unread.and_then(|bytes| Some((Instant::now(), bytes.try_into().ok()?)));
        }
        if let Some((at, _)) = self.mark.take_if(|(_, unread)| *unread == 0) {
            self.since = Some(at);
        }
    }

    /// Whether the client has left, which is final. A command that `has_blocked` counts as old.
    pub(super) fn has_left(&mut self, has_blocked: bool, is_closed: impl FnOnce() -> bool) -> bool {
        let is_old = || has_blocked || self.since.is_none_or(|at| at.elapsed() > PATIENCE);
        self.has_left = self.has_left || is_old() && is_closed();
        self.has_left
    }
}
