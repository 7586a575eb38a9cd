//! The messages that wait for a subscriber.
//!
//! # Invariants
//! - All channels wait while the node sends a backlog to a subscriber that reads, but not for one
//!   that has stopped. A subscriber that leaves too much unread loses its connection, as in Redis.
//!   So it knows that it has missed something.
//! - Each message is in memory once, for all its subscribers, and counts as unread until the last
//!   of them has taken it.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::{
    channels::shown,
    fanout::{FanoutQueue, SharedItem},
};
use crate::{
    admission::{Connection, SoftLimit},
    protocol::reply::Reply,
    service::{Published, RoleId},
    state::MAX_VALUE_BYTES,
};

/// The most bytes of messages that wait for one subscriber, as in Redis. That absorbs a burst while
/// a prompt client is not scheduled. A single message always fits.
const MAX_UNREAD_BYTES: usize = 32 * 1024 * 1024;
/// The limit grows by this many times the size of the largest message above 2 MiB.
const LARGE_MESSAGES: usize = 3;
/// Above this many unread bytes, a subscriber has a backlog.
pub(super) const BACKLOG_BYTES: usize = 1024 * 1024;
/// How long a connection may take to send the messages that it has taken.
const SEND_TIME: Duration = Duration::from_millis(20);
/// The same once a quarter of its limit is unread.
const SLOW_SEND_TIME: Duration = Duration::from_millis(100);

/// Bytes that count as unread until this is dropped.
struct Unread {
    bytes: usize,
    all: Arc<SoftLimit>,
}

impl Unread {
    fn new(bytes: usize, all: &Arc<SoftLimit>) -> Self {
        all.take(bytes);
        Self { bytes, all: Arc::clone(all) }
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.all.give_back(self.bytes);
    }
}

/// A message, for all its subscribers.
pub(crate) struct Message {
    content: Content,
    unread: Unread,
}

enum Content {
    Published(Published),
    /// A line for MONITOR, as it is sent.
    Line(Bytes),
}

impl Message {
    /// `all` counts the unread bytes on this node.
    pub(crate) fn new(published: Published, all: &Arc<SoftLimit>) -> Arc<Self> {
        let bytes = published.channel.len() + published.message.len();
        Self::of(Content::Published(published), bytes, all)
    }

    /// A line for MONITOR.
    pub(crate) fn line(line: Bytes, all: &Arc<SoftLimit>) -> Arc<Self> {
        let bytes = line.len();
        Self::of(Content::Line(line), bytes, all)
    }

    fn of(content: Content, bytes: usize, all: &Arc<SoftLimit>) -> Arc<Self> {
        Arc::new(Self { content, unread: Unread::new(size_of::<Self>() + bytes, all) })
    }
}

/// A message on its way to the subscribers of one channel or pattern.
pub(crate) struct Delivery {
    message: Arc<Message>,
    /// The pattern that matched the channel; `None` for a subscriber to the channel itself.
    pattern: Option<Bytes>,
    _unread: Unread,
}

impl Delivery {
    pub(crate) fn new(message: &Arc<Message>, pattern: Option<Bytes>) -> Self {
        let _unread = Unread::new(size_of::<Self>(), &message.unread.all);
        Self { message: Arc::clone(message), pattern, _unread }
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.message.unread.bytes
    }
}

impl From<Arc<Delivery>> for Reply {
    fn from(delivery: Arc<Delivery>) -> Self {
        let Published { channel, message } = match &delivery.message.content {
            Content::Published(published) => published.clone(),
            Content::Line(line) => return Self::Encoded(line.clone()),
        };
        let word = |word| Self::Bulk(Bytes::from_static(word));
        let (channel, is_sharded) = shown(&channel);
        let (channel, message) = (Self::Bulk(channel), Self::Bulk(message));
        Self::Push(match delivery.pattern.clone() {
            Some(pattern) => vec![word(b"pmessage"), Self::Bulk(pattern), channel, message],
            None if is_sharded => vec![word(b"smessage"), channel, message],
            None => vec![word(b"message"), channel, message],
        })
    }
}

/// The messages that wait for one subscriber.
pub(crate) struct Inbox {
    pub(crate) id: u64,
    /// Set for a client of Redis Cluster, which subscribes on each primary. Of a spread keyspace,
    /// it gets only the notifications of this node's shard.
    pub(crate) hears_one_shard: AtomicBool,
    connection: Arc<Connection>,
    waiting: Mutex<UnreadMessages>,
    arrived: Notify,
}

struct UnreadMessages {
    /// The size of the largest message above 2 MiB since the inbox was last empty, or 0.
    largest: usize,
    role: RoleId,
    messages: FanoutQueue<Delivery>,
    bytes: usize,
    /// Whether the connection is ready for more messages.
    is_awaited: bool,
    /// When the connection last took messages.
    taken_at: Option<Instant>,
    /// Whether the connection ends, and takes no more messages.
    is_closed: bool,
}

impl Inbox {
    pub(crate) fn new(id: u64, role: RoleId, connection: Arc<Connection>) -> Arc<Self> {
        let waiting = UnreadMessages {
            largest: 0,
            role,
            messages: FanoutQueue::default(),
            bytes: 0,
            is_awaited: false,
            taken_at: None,
            is_closed: false,
        };
        let (waiting, hears_one_shard) = (Mutex::new(waiting), AtomicBool::new(false));
        Arc::new(Self { id, hears_one_shard, connection, waiting, arrived: Notify::new() })
    }

    /// The role whose rights decide which messages arrive.
    pub(crate) fn role(&self) -> RoleId {
        self.waiting.lock().role
    }

    pub(crate) fn set_role(&self, role: RoleId) {
        self.waiting.lock().role = role;
    }

    /// The bytes of all messages but the first one, which always fits.
    pub(crate) fn excess(&self) -> usize {
        let waiting = self.waiting.lock();
        let first = waiting.messages.front().map_or(0, |first| first.bytes());
        waiting.bytes - first + waiting.messages.overhead_bytes()
    }

    /// Whether the subscriber has a backlog that waits for the node, rather than for the client.
    pub(super) fn is_draining(&self) -> bool {
        let waiting = self.waiting.lock();
        let time = if waiting.bytes > MAX_UNREAD_BYTES / 4 { SLOW_SEND_TIME } else { SEND_TIME };
        waiting.bytes > BACKLOG_BYTES
            && (waiting.is_awaited || waiting.taken_at.is_some_and(|at| at.elapsed() < time))
    }

    /// Adds a delivery with these [bytes](Delivery::bytes).
    pub(super) fn push(&self, delivery: &SharedItem<Delivery>, bytes: usize) {
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            return;
        }
        let large = if bytes > 2 * MAX_VALUE_BYTES { bytes } else { 0 };
        waiting.largest = if waiting.bytes == 0 { large } else { waiting.largest.max(large) };
        waiting.bytes += bytes;
        waiting.messages.push(delivery);
        let is_full = waiting.bytes > MAX_UNREAD_BYTES + LARGE_MESSAGES * waiting.largest;
        drop(waiting);
        if is_full {
            self.close("it does not read its messages fast enough");
        }
        self.arrived.notify_one();
    }

    /// Ends the connection of the subscriber, because it misses messages.
    pub(crate) fn close(&self, why: &str) {
        let mut waiting = self.waiting.lock();
        if std::mem::replace(&mut waiting.is_closed, true) {
            return;
        }
        let bytes = std::mem::take(&mut waiting.bytes);
        let unread = std::mem::take(&mut waiting.messages);
        drop(waiting);
        let unread = unread.count();
        self.connection.cut_off(&format!(
            "{why}; the Redis subscriber misses {unread} messages with {bytes} bytes"
        ));
    }

    /// Returns once a message waits.
    pub(crate) async fn arrived(&self) {
        let _awaited = AwaitGuard::new(self);
        while self.waiting.lock().messages.is_empty() {
            self.arrived.notified().await;
        }
    }

    /// Takes the next messages, up to `most` bytes but at least one.
    pub(crate) fn take(&self, most: usize) -> Vec<Arc<Delivery>> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        let mut waiting = self.waiting.lock();
        while let Some(next) = waiting.messages.front().map(|next| next.bytes())
            && (taken.is_empty() || bytes + next <= most)
        {
            bytes += next;
            taken.extend(waiting.messages.pop());
        }
        waiting.bytes -= bytes;
        if bytes > 0 {
            waiting.taken_at = Some(Instant::now());
        }
        taken
    }
}

/// Marks an inbox as awaited until it is dropped.
pub(crate) struct AwaitGuard<'a>(&'a Inbox);

impl<'a> AwaitGuard<'a> {
    pub(crate) fn new(inbox: &'a Inbox) -> Self {
        inbox.waiting.lock().is_awaited = true;
        Self(inbox)
    }
}

impl Drop for AwaitGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting.lock().is_awaited = false;
    }
}
