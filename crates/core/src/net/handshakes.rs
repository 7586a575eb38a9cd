//! Lets the TLS handshakes of clients begin one at a time.
//!
//! The first step of a handshake takes most of its CPU time. In the order of arrival, a storm would
//! delay each step until just before its client gives up, and no client would ever be served. So
//! while clients give up, three of four turns go to the newest. The fourth keeps the oldest from
//! starving.

use std::{collections::VecDeque, io, mem, pin::pin, task::Poll, time::Duration};

use futures::poll;
use parking_lot::Mutex;
use tokio::{net::TcpStream, sync::oneshot, task::yield_now, time::timeout};

use super::{PortTls, Stream, is_closed_by_peer};

/// How often a handshake that waits looks whether its client has left.
const PATIENCE: Duration = Duration::from_secs(1);

static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    waiting: VecDeque::new(),
    is_taken: false,
    has_given_up: false,
    newest_turns: 0,
});

struct Queue {
    waiting: VecDeque<oneshot::Sender<Turn>>,
    /// Whether a [`Turn`] exists.
    is_taken: bool,
    /// Whether a client has left since the oldest last got the turn.
    has_given_up: bool,
    /// How many of the next turns go to the newest.
    newest_turns: u8,
}

/// The permission to begin a handshake.
pub(super) struct Turn(());

impl Turn {
    /// Waits for the turn. Fails if the client has left by then.
    pub(super) async fn of(socket: &TcpStream) -> io::Result<Self> {
        let (sender, mut turn) = oneshot::channel();
        let was_taken = {
            let mut queue = QUEUE.lock();
            queue.waiting.push_back(sender);
            mem::replace(&mut queue.is_taken, true)
        };
        if !was_taken {
            drop(Self(()));
        }
        loop {
            let waited = timeout(PATIENCE, &mut turn).await;
            if is_closed_by_peer(socket) {
                QUEUE.lock().has_given_up = true;
                return Err(io::Error::other("its client has left before the handshake"));
            }
            if let Ok(turn) = waited {
                return turn.map_err(io::Error::other);
            }
        }
    }

    /// Runs the handshake. The next one begins after its first step, and after all other tasks that
    /// are ready.
    pub(super) async fn accept(self, tls: &PortTls, socket: TcpStream) -> io::Result<Stream> {
        let mut handshake = pin!(tls.accept(socket));
        if let Poll::Ready(ended) = poll!(&mut handshake) {
            return ended;
        }
        yield_now().await;
        drop(self);
        handshake.await
    }
}

impl Drop for Turn {
    /// Passes the turn on.
    fn drop(&mut self) {
        let mut queue = QUEUE.lock();
        let take = if queue.newest_turns > 0 { VecDeque::pop_back } else { VecDeque::pop_front };
        queue.newest_turns = match queue.newest_turns {
            0 => 3 * u8::from(mem::take(&mut queue.has_given_up)),
            left => left - 1,
        };
        while let Some(next) = take(&mut queue.waiting) {
            match next.send(Self(())) {
                Ok(()) => return,
                Err(unsent) => mem::forget(unsent),
            }
        }
        queue.is_taken = false;
    }
}
