//! Finds the clients that stall, and closes their connections when others wait for their memory.
//!
//! A *client wait* lasts while a client must read a reply or finish a request. A client *stalls* if
//! its socket makes no progress during such a wait for some time, or if one wait lasts too long. A
//! client that waits for the node has no client wait, so it never stalls.
//!
//! Time counts in *looks*: checks of all connections, at least 100 ms apart. A pause of the node
//! itself is then a single look, and blames no client. Events are stamped with an *activity
//! number*, a counter that rises whenever any client is active, and each look records that counter.
//!
//! A request that has waited a second for memory closes stalled connections. A client then counts
//! as stalled if:
//! - an unread reply has moved less than 16 KiB in 1.5 s, or an unfinished request or MULTI in 3 s.
//!   Just after another stall 0.4 s is enough, because many stalled clients may be in the queue; or
//! - one message has taken 8 s.

use std::{
    collections::VecDeque,
    convert::Infallible,
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{Connection, GroupState, LOOK_INTERVAL};
use crate::memory;

/// From this many open client waits on a port, each new wait tries to close a stalled connection.
pub(super) const MAX_WAITS: usize = 16 * 1024;
/// A socket makes progress each time it has moved this many bytes.
pub(super) const PROGRESS_BYTES: usize = 16 * 1024;
/// The looks without progress after which a client stalls, if others wait for the memory of
/// requests. This allows for a pause of a busy client.
pub(super) const REQUEST_LOOKS: usize = 30;
/// The looks without progress for the other shortages. They are fewer, because long reads wait for
/// the memory of replies, and have less than three seconds.
pub(super) const STALL_LOOKS: usize = 15;
/// The looks without progress if memory is urgent, or soon after another client was closed for
/// stalling: many stalled clients may be in the queue.
const CROWD_LOOKS: usize = 4;
/// A client also stalls if one client wait lasts this many looks, because its progress may be on
/// other streams.
pub(super) const WAIT_LOOKS: usize = 80;
/// How long a request waits for memory before it closes stalled connections.
const WAIT_BEFORE_CLOSING: Duration = Duration::from_secs(1);
/// How many waiters of each kind wake for every look. The others sleep longer, because the timers
/// of thousands would take a whole CPU.
const FEW_WAITERS: usize = 32;

/// What has run out. It decides which connections are worth closing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    /// The memory of unread replies.
    Replies,
    /// The memory of requests, or one address's share of it.
    Requests(Option<IpAddr>),
    /// The free memory that clients have borrowed.
    Loans,
    /// The memory of the process, which includes the send queues.
    Memory,
}

/// The recent looks, which all ports of a group share.
#[derive(Debug, Default)]
pub(super) struct Looks {
    /// The activity number at each look, the newest first.
    activities: VecDeque<u64>,
    /// When the newest look began.
    newest: Option<Instant>,
    /// The shortages that the newest look has handled.
    handled: Vec<Shortage>,
    /// The waiters that have joined the newest look: for the memory of requests, and of replies.
    waiters: [usize; 2],
    /// When a waiter last closed a stalled connection.
    last_cut: Option<Instant>,
}

impl Looks {
    fn advance(&mut self, activities: u64) {
        if self.newest.is_none_or(|at| at.elapsed() >= LOOK_INTERVAL) {
            self.newest = Some(Instant::now());
            self.activities.truncate(WAIT_LOOKS);
            self.activities.push_front(activities);
            self.handled.clear();
            self.waiters = [0; 2];
        }
    }
}

/// Whether memory is critical, or the memory in use is above the resident watermark. High resident
/// memory alone is not urgent: freed buffers have left gaps, which new ones fill.
fn is_urgent() -> bool {
    !memory::has_room_for(0)
        || memory::watermarks().is_some_and(|marks| memory::usage().used() > marks.resident)
}

impl GroupState {
    /// Begins the next look, if it is due.
    pub(super) fn begin_look(&self) {
        self.looks.lock().advance(self.activities.load(Relaxed));
    }

    /// Begins the next look if it is due, and counts a waiter. Returns how long the waiter should
    /// sleep.
    fn join_look(&self, shortage: Shortage) -> Duration {
        let mut looks = self.looks.lock();
        looks.advance(self.activities.load(Relaxed));
        let waiters = &mut looks.waiters[usize::from(shortage == Shortage::Replies)];
        *waiters += 1;
        if *waiters <= FEW_WAITERS {
            LOOK_INTERVAL
        } else {
            rand::random_range(LOOK_INTERVAL..2 * WAIT_BEFORE_CLOSING)
        }
    }

    /// The activity number `looks` looks ago; 0 if there have been fewer.
    pub(super) fn activities_before(&self, looks: usize) -> u64 {
        self.looks.lock().activities.get(looks).map_or(0, |count| *count)
    }

    /// The two activity numbers for `Connection::stalls`: progress before the first is too old, and
    /// so is a wait that began before the second. `None` if another waiter has handled this
    /// shortage in the newest look.
    fn look(&self, shortage: Shortage) -> Option<[u64; 2]> {
        let mut looks = self.looks.lock();
        looks.advance(self.activities.load(Relaxed));
        // Many requests wait for these shortages. The other two have only one task that handles
        // them.
        if matches!(shortage, Shortage::Replies | Shortage::Requests(_)) {
            if looks.handled.contains(&shortage) {
                return None;
            }
            looks.handled.push(shortage);
        }
        let is_crowd =
            looks.last_cut.is_some_and(|at| at.elapsed() < LOOK_INTERVAL * STALL_LOOKS as u32);
        let still = match shortage {
            Shortage::Requests(_) if !is_crowd => REQUEST_LOOKS,
            Shortage::Replies if !is_crowd => STALL_LOOKS,
            Shortage::Loans => STALL_LOOKS,
            Shortage::Memory if !is_urgent() => STALL_LOOKS,
            _ => CROWD_LOOKS,
        };
        Some([still, WAIT_LOOKS].map(|ago| looks.activities.get(ago).map_or(0, |at| *at)))
    }

    /// The stalled connections that hold this memory. Of the waiters for replies or requests, only
    /// the first in each look gets any.
    pub(super) fn stalled(&self, shortage: Shortage) -> Vec<Arc<Connection>> {
        let Some(marks) = self.look(shortage) else { return Vec::new() };
        self.connections(|one| one.holds(shortage) && one.stalls(marks))
    }

    /// Closes the stalled connections that hold this memory; for replies, only one of them.
    pub(super) fn cut_stalled(&self, shortage: Shortage) {
        let mut stalled = self.stalled(shortage);
        // One reply may take all of that memory, so one connection may be enough. Prefer a known
        // holder. The memory of long requests has no known holder, but a borrower probably has none
        // of it.
        if shortage == Shortage::Replies {
            let rank = |one: &Arc<Connection>| {
                (one.held_replies.load(Relaxed) == 0, one.borrowed_bytes() > 0, one.last_activity())
            };
            stalled = Vec::from_iter(stalled.into_iter().min_by_key(rank));
        }
        for connection in stalled {
            self.looks.lock().last_cut = Some(Instant::now());
            connection.cut_off(
                "its client does not read its replies or does not finish its request, and other \
                 clients need the memory",
            );
        }
    }
}

impl Connection {
    /// Closes stalled connections, perhaps this one, for as long as the caller waits for memory.
    pub async fn make_room(&self, shortage: Shortage) -> Infallible {
        let (group, begun) = (&self.port.group, Instant::now());
        loop {
            sleep(group.join_look(shortage)).await;
            if begun.elapsed() >= WAIT_BEFORE_CLOSING {
                group.cut_stalled(shortage);
            }
        }
    }

    /// Begins a wait for the client, which lasts until the result is dropped.
    pub fn wait(self: &Arc<Self>) -> ClientWait {
        let since = self.port.group.next();
        self.waits.lock().insert(since);
        if self.port.waits.fetch_add(1, Relaxed) >= MAX_WAITS {
            self.port.group.cut_stalled(Shortage::Replies);
        }
        ClientWait { connection: Arc::clone(self), since, is_request: false }
    }

    /// How many frames and messages the client must read. A link has limits of its own.
    pub fn unread_replies(&self) -> usize {
        let waits = if self.is_link() { 0 } else { self.waits.lock().len() };
        waits.saturating_sub(self.unfinished.load(Relaxed))
    }

    /// The waits for all clients of its port.
    pub fn port_waits(&self) -> usize {
        self.port.waits.load(Relaxed)
    }

    /// A wait for the rest of a request, whose beginning takes memory however small it is.
    pub fn wait_for_request(self: &Arc<Self>) -> ClientWait {
        let mut wait = self.wait();
        self.unfinished.fetch_add(1, Relaxed);
        wait.is_request = true;
        wait
    }

    /// Notes that the connection has memory for a request, until the result is dropped.
    pub fn hold_request(self: &Arc<Self>) -> HeldRequest {
        self.held_requests.fetch_add(1, Relaxed);
        HeldRequest(Arc::clone(self))
    }

    /// Notes that the connection holds guaranteed memory for a reply, until the result is dropped.
    pub fn hold_reply(self: &Arc<Self>) -> HeldReply {
        self.held_replies.fetch_add(1, Relaxed);
        HeldReply(Arc::clone(self))
    }

    /// Records that the socket has received or sent `bytes`. On a link from another shard, any
    /// transfer counts as progress.
    pub fn record_transfer(&self, bytes: usize) {
        let before = self.transferred.fetch_add(bytes, Relaxed);
        if before % PROGRESS_BYTES + bytes >= PROGRESS_BYTES || self.is_link() {
            self.record_activity();
            self.last_progress.store(self.last_activity(), Relaxed);
        }
    }

    /// Whether closing the connection may relieve this shortage.
    fn holds(&self, shortage: Shortage) -> bool {
        match shortage {
            Shortage::Replies => true,
            Shortage::Requests(address) => {
                self.held_requests.load(Relaxed) > 0
                    && address.is_none_or(|address| self.address.ip() == address)
            }
            Shortage::Loans => self.borrowed_bytes() > 0,
            Shortage::Memory => self.extra_bytes() > 0,
        }
    }

    /// Whether the client has made no progress in a wait since the activity number `recently`, or
    /// has a wait from before `long_ago`.
    fn stalls(&self, [recently, long_ago]: [u64; 2]) -> bool {
        let Some(oldest) = self.waits.lock().first().copied() else { return false };
        let is_still = oldest.max(self.last_progress.load(Relaxed)) < recently;
        is_still || oldest < long_ago && !self.is_link()
    }

    /// Whether it has requests in progress, and nothing to read or to send.
    pub(super) fn waits_for_node(&self) -> bool {
        self.requests.load(Relaxed) > 0 && self.waits.lock().is_empty()
    }
}

/// Something that the client must read or send, and that the node waits for.
pub struct ClientWait {
    connection: Arc<Connection>,
    /// The activity number at which the wait began.
    since: u64,
    /// Whether the client must finish a request. Otherwise it must read.
    is_request: bool,
}

impl Drop for ClientWait {
    fn drop(&mut self) {
        self.connection.record_activity();
        self.connection.waits.lock().remove(&self.since);
        self.connection.port.waits.fetch_sub(1, Relaxed);
        self.connection.unfinished.fetch_sub(self.is_request.into(), Relaxed);
    }
}

/// See [`Connection::hold_reply`].
pub struct HeldReply(Arc<Connection>);

impl Drop for HeldReply {
    fn drop(&mut self) {
        self.0.held_replies.fetch_sub(1, Relaxed);
    }
}

/// See [`Connection::hold_request`].
pub struct HeldRequest(Arc<Connection>);

impl Drop for HeldRequest {
    fn drop(&mut self) {
        self.0.held_requests.fetch_sub(1, Relaxed);
    }
}
