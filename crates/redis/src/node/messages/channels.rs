//! Pub/Sub and MONITOR: which clients of this node have subscribed to what.
//!
//! # Purpose
//! [`Channels`] delivers messages to the subscribers on this node. They come from the
//! [service](crate::service::Messaging), and from the [notifications](super::notifications) of
//! changed keys.
//!
//! # Invariants
//! - All subscribers get the messages of this node in the same order.
//! - A message reaches only clients whose role may read its subject. The subject of a published
//!   message is a key of the keyspace `default` with the name of the channel. That of a
//!   notification is the key that changed.
//! - Messages and names take a limited amount of memory, also if no subscriber reads.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::yield_now;

use super::{
    fanout::Fanout,
    inbox::{BACKLOG_BYTES, Delivery, Inbox, Message},
    invalidations::INVALIDATION_CHANNEL,
    subscriptions::Subscriptions,
};
use crate::{
    admission::{ITEM_BYTES, SoftLimit, event_loop::LongMutex, offload},
    error::Error,
    memory,
    node::pacing,
    protocol::reply::Reply,
    service::{Access, Delivered, Published, RoleId},
    state::{DEFAULT_KEYSPACE_NAME, Extent, MAX_KEY_BYTES, Right},
    values::pattern::Pattern,
};

/// The longest name. A channel for the changes of a key contains the key.
const MAX_NAME_BYTES: usize = MAX_KEY_BYTES + 64;
/// The longest pattern. Each message is compared with all of them.
const MAX_PATTERN_BYTES: usize = 256;
/// The most patterns of a connection. Each message is compared with every pattern.
const MAX_PATTERNS: usize = 1024;
/// What a subscription takes besides its name, in bytes.
const SUBSCRIPTION_BYTES: usize = 256;
/// The most pauses of a publisher before one message, while the node sends a backlog.
const MAX_PAUSES: usize = 50;
const PAUSE: Duration = Duration::from_millis(1);
/// The most pauses for all messages of a call. Its sender must not take this node for stalled.
const MAX_BURST_PAUSES: usize = 250;
/// A message refunds one pause of its burst for each multiple of this size.
const BYTES_PER_PAUSE: usize = 8 * 1024;
/// What the names of all channels for notifications begin with.
const NOTIFICATIONS: &[u8] = b"__key";

/// The prefix that keeps the channels of sharded Pub/Sub apart from the others. Clients never see
/// it.
const SHARDED: &[u8] = b"\0sharded\0";

/// What a client subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Channel,
    Pattern,
}

/// The internal name of the sharded channel `name`.
pub(crate) fn sharded(name: &[u8]) -> Bytes {
    [SHARDED, name].concat().into()
}

/// The name that clients use, and whether the channel is a sharded one.
pub(crate) fn shown(channel: &Bytes) -> (Bytes, bool) {
    match channel.strip_prefix(SHARDED) {
        Some(name) => (channel.slice_ref(name), true),
        None => (channel.clone(), false),
    }
}

/// Whether patterns may match a channel.
pub(crate) fn suits_patterns(channel: &[u8]) -> bool {
    !channel.starts_with(SHARDED)
}

/// What comparing a channel with so many patterns may cost, as bytes for [`offload`].
pub(super) fn matching_bytes(patterns: usize, channel: &[u8]) -> usize {
    patterns * (ITEM_BYTES / 8 + 4 * channel.len())
}

/// Whether a subscription to this channel or pattern gets notifications of changed keys. A pattern
/// must begin like their channels, because clients with the pattern `*` do not expect them.
pub(crate) fn gets_notifications(name: &Bytes) -> bool {
    name.starts_with(NOTIFICATIONS)
}

/// A message, and what a client must be allowed to read to get it.
pub(crate) struct Notice<'a> {
    pub(crate) published: &'a Published,
    keyspace: &'a str,
    key: &'a [u8],
    is_notification: bool,
    /// Whether another shard has the key's partition. Clients of Redis Cluster then get the
    /// notification from that shard, and not from this node.
    is_elsewhere: bool,
}

impl<'a> Notice<'a> {
    /// A message of a client.
    pub(crate) fn published(published: &'a Published) -> Self {
        let channel = &published.channel;
        let key = channel.strip_prefix(SHARDED).unwrap_or(channel);
        Self {
            published,
            keyspace: DEFAULT_KEYSPACE_NAME,
            key,
            is_notification: false,
            is_elsewhere: false,
        }
    }

    /// A notification of a changed key.
    pub(crate) fn notification(published: &'a Published, keyspace: &'a str, key: &'a [u8]) -> Self {
        Self { published, keyspace, key, is_notification: true, is_elsewhere: false }
    }

    /// Says whether another shard has the key's partition.
    pub(crate) fn elsewhere(self, is_elsewhere: bool) -> Self {
        Self { is_elsewhere, ..self }
    }
}

/// Counts the pauses for the messages of one call.
#[derive(Default)]
struct BurstPauses(usize);

/// The subscriptions of all clients of this node.
pub(crate) struct Channels {
    access: Arc<Access>,
    topics: LongMutex<Topics>,
    /// Lets all inboxes share one delivery. Locked after `topics`.
    fanout: Mutex<Fanout<Delivery>>,
    /// The subscriptions on other members.
    pub(crate) all_subscriptions: Arc<Subscriptions>,
    /// The bytes of all messages that wait for subscribers, and their limit.
    unread: Arc<SoftLimit>,
    /// Whether a client has sent MONITOR.
    is_monitored: AtomicBool,
}

#[derive(Default)]
struct Topics {
    channels: BTreeMap<Bytes, Subscribers>,
    patterns: BTreeMap<Bytes, (Pattern, Subscribers)>,
    /// The subscribers of all `patterns` together.
    pattern_subscribers: usize,
    /// The clients that have sent MONITOR.
    monitors: Subscribers,
}

/// By the id of the client.
type Subscribers = BTreeMap<u64, Arc<Inbox>>;

fn is_draining(subscribers: &Subscribers) -> bool {
    subscribers.values().any(|inbox| inbox.is_draining())
}

impl Topics {
    /// The subscribers to a channel, and to each pattern that matches.
    fn matching(
        &self,
        notice: &Notice<'_>,
    ) -> impl Iterator<Item = (Option<&Bytes>, &Subscribers)> {
        let (channel, is_notification) = (&notice.published.channel, notice.is_notification);
        let matches = move |pattern: &Pattern| {
            (!is_notification || pattern.prefix().starts_with(NOTIFICATIONS))
                && suits_patterns(channel)
                && pattern.matches(channel)
        };
        let exact = self.channels.get(channel).map(|subscribers| (None, subscribers));
        let patterns = self.patterns.iter().filter(move |(_, (pattern, _))| matches(pattern));
        exact.into_iter().chain(patterns.map(|(name, (_, subscribers))| (Some(name), subscribers)))
    }

    /// What a message on a channel may cost, as bytes for [`offload`].
    fn bytes_of_work(&self, channel: &[u8]) -> usize {
        let exact = self.channels.get(channel).map_or(0, BTreeMap::len);
        exact * ITEM_BYTES + matching_bytes(self.pattern_subscribers, channel)
    }

    fn all(&self) -> impl Iterator<Item = (&Bytes, &Subscribers)> {
        let patterns = self.patterns.iter().map(|(name, (_, all))| (name, all));
        self.channels.iter().chain(patterns)
    }

    /// The subscriber that leaves the most unread, if any leaves more than one message.
    fn slowest(&self) -> Option<&Arc<Inbox>> {
        let subscribers = self.all().map(|(_, subscribers)| subscribers);
        let inboxes = subscribers.chain([&self.monitors]).flat_map(BTreeMap::values);
        let excesses = inboxes.map(|inbox| (inbox.excess(), inbox));
        let (excess, inbox) = excesses.max_by_key(|(excess, _)| *excess)?;
        (excess > 0).then_some(inbox)
    }

    /// Returns how many subscribers there are now.
    fn add(&mut self, kind: Kind, name: &Bytes, inbox: &Arc<Inbox>) -> usize {
        let subscribers = match kind {
            Kind::Channel => self.channels.entry(name.clone()).or_default(),
            Kind::Pattern => {
                // The length was checked.
                let Ok(pattern) = Pattern::new(name) else { return 0 };
                let new = || (pattern, Subscribers::new());
                &mut self.patterns.entry(name.clone()).or_insert_with(new).1
            }
        };
        let is_new = subscribers.insert(inbox.id, Arc::clone(inbox)).is_none();
        self.pattern_subscribers += usize::from(is_new && kind == Kind::Pattern);
        subscribers.len()
    }

    /// Returns how many subscribers are left.
    fn remove(&mut self, kind: Kind, name: &Bytes, inbox: &Inbox) -> usize {
        let subscribers = match kind {
            Kind::Channel => self.channels.get_mut(name),
            Kind::Pattern => self.patterns.get_mut(name).map(|(_, subscribers)| subscribers),
        };
        let Some(subscribers) = subscribers else { return 0 };
        let was_there = subscribers.remove(&inbox.id).is_some();
        self.pattern_subscribers -= usize::from(was_there && kind == Kind::Pattern);
        let left = subscribers.len();
        if left == 0 {
            match kind {
                Kind::Channel => drop(self.channels.remove(name)),
                Kind::Pattern => drop(self.patterns.remove(name)),
            }
        }
        left
    }
}

impl Channels {
    /// `unread` counts the messages that subscribers have not read.
    pub(crate) fn new(access: Arc<Access>, unread: Arc<SoftLimit>) -> Arc<Self> {
        let (topics, all_subscriptions) = (LongMutex::default(), Subscriptions::new());
        let (fanout, is_monitored) = Default::default();
        Arc::new(Self { access, topics, fanout, all_subscriptions, unread, is_monitored })
    }

    fn add(&self, kind: Kind, name: &Bytes, inbox: &Arc<Inbox>) {
        let mut topics = self.topics.lock();
        // Under the lock, so that the last count is the present one.
        self.all_subscriptions.set(kind, name, topics.add(kind, name, inbox));
    }

    fn remove(&self, kind: Kind, name: &Bytes, inbox: &Inbox) {
        let mut topics = self.topics.lock();
        self.all_subscriptions.set(kind, name, topics.remove(kind, name, inbox));
    }

    /// Shows a client the commands of all others, or no longer.
    fn monitor(&self, inbox: &Arc<Inbox>, begins: bool) {
        let monitors = &mut self.topics.lock().monitors;
        match begins {
            true => drop(monitors.insert(inbox.id, Arc::clone(inbox))),
            false => drop(monitors.remove(&inbox.id)),
        }
        self.is_monitored.store(!monitors.is_empty(), Relaxed);
    }

    /// Whether a client has sent MONITOR.
    pub(crate) fn is_monitored(&self) -> bool {
        self.is_monitored.load(Relaxed)
    }

    /// Sends a line to the clients that have sent MONITOR, if their role may see all commands.
    pub(crate) fn show(&self, line: Bytes) {
        let topics = self.topics.lock();
        let message = Message::line(line, &self.unread);
        let monitors = topics.monitors.values().filter(|one| self.access.allows_all(one.role()));
        self.enqueue(monitors, || Delivery::new(&message, None));
        drop(message);
        self.make_room(&topics);
    }

    /// Whether the role has a right to a key with the name of the channel.
    pub(crate) fn check(&self, role: RoleId, channel: &[u8], right: Right) -> Result<(), Error> {
        let channel = channel.strip_prefix(SHARDED).unwrap_or(channel);
        if self.access.allows(role, DEFAULT_KEYSPACE_NAME, [Extent::key(channel)], right) {
            return Ok(());
        }
        let (role, right) = (self.access.name(role), right.as_str());
        let channel = String::from_utf8_lossy(channel);
        Err(Error::PermissionDenied(format!(
            "the role {role} may not {right} the channel {channel:?}; ask an administrator for \
             permission to {right} a key of this name in the keyspace {DEFAULT_KEYSPACE_NAME:?}"
        )))
    }

    /// Returns a test whether a subscriber may get the message. It caches the result for the last
    /// role, because most subscribers have the same one.
    fn may_read(&self, notice: &Notice<'_>) -> impl FnMut(&Inbox) -> bool {
        let (access, keyspace, key) = (&self.access, notice.keyspace, notice.key);
        let mut last = None;
        move |inbox| {
            let role = inbox.role();
            match last {
                Some((known, may)) if known == role => may,
                _ => {
                    let may = access.allows(role, keyspace, [Extent::key(key)], Right::Read);
                    last = Some((role, may));
                    may
                }
            }
        }
    }

    /// Delivers a message to the subscribers on this node. Returns how many get it.
    pub(crate) fn deliver(&self, notice: &Notice<'_>) -> usize {
        let topics = self.topics.lock();
        offload(topics.bytes_of_work(&notice.published.channel), || self.fan_out(&topics, notice))
    }

    fn fan_out(&self, topics: &Topics, notice: &Notice<'_>) -> usize {
        let (mut may_read, mut message, mut count) = (self.may_read(notice), None, 0);
        for (pattern, subscribers) in topics.matching(notice) {
            let recipients = subscribers.values().filter(|inbox| {
                may_read(inbox) && !(notice.is_elsewhere && inbox.hears_one_shard.load(Relaxed))
            });
            count += self.enqueue(recipients, || {
                let new = || Message::new(notice.published.clone(), &self.unread);
                Delivery::new(message.get_or_insert_with(new), pattern.cloned())
            });
        }
        drop(message);
        self.make_room(topics);
        count
    }

    /// Queues one delivery for all recipients, and returns their number. Calls `delivery` only if
    /// there is one.
    fn enqueue<'a>(
        &self,
        recipients: impl Iterator<Item = &'a Arc<Inbox>>,
        mut delivery: impl FnMut() -> Delivery,
    ) -> usize {
        let (mut shared, mut count) = (None, 0);
        for inbox in recipients {
            let (bytes, item) = shared.get_or_insert_with(|| {
                let delivery = delivery();
                (delivery.bytes(), self.fanout.lock().share(delivery, &self.unread))
            });
            inbox.push(item, *bytes);
            count += 1;
        }
        count
    }

    /// Delivers what the service has for the subscribers on this node.
    ///
    /// Queueing is faster than sending. So the messages of a call wait while the node sends a
    /// backlog, which slows the caller down. Those of the log wait for no subscriber.
    pub(crate) async fn receive(self: Arc<Self>, item: Delivered) {
        let (messages, mut pauses) = match item {
            Delivered::Logged(messages) => (messages, None),
            Delivered::Sent(messages) => (messages, Some(BurstPauses::default())),
            Delivered::Gap => return self.lose_messages(),
        };
        for mut published in messages {
            if !self.has_subscribers([&published.channel]) {
                continue;
            }
            let bytes = self.topics.lock().bytes_of_work(&published.channel);
            if pacing::is_over(1 + bytes / 1024) {
                yield_now().await;
            }
            if let Some(pauses) = &mut pauses {
                // A slow subscriber must not retain the buffer of the whole call.
                if published.message.len() < BACKLOG_BYTES {
                    published = Published::copied(&published.channel, &published.message);
                }
                pauses.0 = pauses.0.saturating_sub(published.message.len() / BYTES_PER_PAUSE);
                let notice = Notice::published(&published);
                let has_backlog = |topics: &Topics| {
                    offload(bytes, || topics.matching(&notice).any(|(_, all)| is_draining(all)))
                };
                self.pace(pauses, has_backlog).await;
            }
            self.deliver(&Notice::published(&published));
        }
    }

    /// Ends the connections that may have missed published messages. Client-side caching reports
    /// its own gaps.
    fn lose_messages(&self) {
        let topics = self.topics.lock();
        for (_, all) in topics.all().filter(|(name, _)| *name != INVALIDATION_CHANNEL) {
            all.values().for_each(|inbox| inbox.close("this node has caught up from a snapshot"));
        }
    }

    /// Whether a client of this node may have subscribed to one of these channels.
    pub(crate) fn has_subscribers<'a>(&self, names: impl IntoIterator<Item = &'a Bytes>) -> bool {
        let topics = self.topics.lock();
        topics.pattern_subscribers > 0
            || names.into_iter().any(|name| topics.channels.contains_key(name))
    }

    /// Waits while the node sends a backlog to the subscribers of notifications.
    pub(super) async fn pace_notifications(&self) {
        self.pace(&mut BurstPauses::default(), |topics| {
            topics.all().any(|(name, all)| gets_notifications(name) && is_draining(all))
        })
        .await;
    }

    /// Sleeps while `has_backlog` holds, within the limits on pauses.
    async fn pace(&self, pauses: &mut BurstPauses, has_backlog: impl Fn(&Topics) -> bool) {
        for _ in 0..MAX_PAUSES.min(MAX_BURST_PAUSES - pauses.0) {
            if self.unread.held() <= BACKLOG_BYTES || !has_backlog(&self.topics.lock()) {
                return;
            }
            pauses.0 += 1;
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Ends the connections of the slowest subscribers, if all together leave too much unread.
    pub(crate) fn trim(&self) {
        self.make_room(&self.topics.lock());
    }

    /// Disconnects the slowest subscribers while unread messages exceed their limit, unless the
    /// node has free memory for a burst.
    fn make_room(&self, topics: &Topics) {
        let has_free_memory = || {
            memory::watermarks().is_some_and(|marks| self.unread.held() as u64 <= marks.limit / 16)
                && !memory::is_short()
        };
        while self.unread.is_exceeded() && !has_free_memory() {
            let Some(slowest) = topics.slowest() else { break };
            slowest.close(
                "subscribers together have too many unread messages, and this one has the most",
            );
        }
    }

    /// How many subscribers on all nodes would get the message now.
    pub(crate) fn receivers(&self, published: &Published) -> usize {
        let notice = Notice::published(published);
        let mut may_read = self.may_read(&notice);
        let count =
            |(_, all): (_, &Subscribers)| all.values().filter(|inbox| may_read(inbox)).count();
        let topics = self.topics.lock();
        let bytes = topics.bytes_of_work(&published.channel);
        let here: usize = offload(bytes, || topics.matching(&notice).map(count).sum());
        drop(topics);
        here + self.all_subscriptions.receivers(&published.channel)
    }

    /// Ends the connections that may get notifications of these databases, because some were lost.
    pub(crate) fn lose_notifications(&self, databases: &[u32]) {
        let close = |subscribers: &Subscribers| {
            let why = "this node has missed keyspace notifications";
            subscribers.values().for_each(|inbox| inbox.close(why));
        };
        let starts = |database| ["space", "event"].map(|kind| format!("__key{kind}@{database}__:"));
        for start in databases.iter().flat_map(starts).map(Bytes::from) {
            let topics = self.topics.lock();
            let later = topics.channels.range(start.clone()..);
            later.take_while(|(name, _)| name.starts_with(&start)).for_each(|(_, all)| close(all));
            for (name, (pattern, all)) in &topics.patterns {
                let prefix = pattern.prefix();
                if gets_notifications(name)
                    && (prefix.starts_with(&start) || start.starts_with(prefix))
                {
                    close(all);
                }
            }
        }
    }

    /// The channels with subscribers on any node that a role may read: the sharded ones, or the
    /// others.
    pub(crate) fn names(
        &self,
        role: RoleId,
        pattern: Option<&Pattern>,
        are_sharded: bool,
    ) -> BTreeSet<Bytes> {
        let mut names = self.all_subscriptions.names(Kind::Channel);
        names.extend(self.topics.lock().channels.keys().cloned());
        let names = names.iter().map(shown).filter(|(_, is_sharded)| *is_sharded == are_sharded);
        let is_wanted = |name: &Bytes| {
            pattern.is_none_or(|pattern| pattern.matches(name))
                && self.check(role, name, Right::Read).is_ok()
        };
        names.map(|(name, _)| name).filter(is_wanted).collect()
    }

    /// The number of patterns with subscribers on any node.
    pub(crate) fn patterns(&self) -> usize {
        let mut names = self.all_subscriptions.names(Kind::Pattern);
        names.extend(self.topics.lock().patterns.keys().cloned());
        names.len()
    }

    /// The number of subscribers to a channel here and on the chosen members, without those to
    /// patterns. A role learns nothing of a channel that it may not read.
    pub(crate) fn subscribers(
        &self,
        role: RoleId,
        channel: &Bytes,
        members: impl Fn(u64) -> bool,
    ) -> usize {
        if self.check(role, channel, Right::Read).is_err() {
            return 0;
        }
        let here = self.topics.lock().channels.get(channel).map_or(0, BTreeMap::len);
        here + self.all_subscriptions.subscribers(channel, members)
    }

    /// The number of channels and of patterns with subscribers on this node.
    pub(crate) fn count(&self) -> (usize, usize) {
        let topics = self.topics.lock();
        (topics.channels.len(), topics.patterns.len())
    }
}

/// The subscriptions of a client. They end when this is dropped.
pub(crate) struct Subscriber {
    shared: Arc<Channels>,
    pub(crate) inbox: Arc<Inbox>,
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
    /// How many of the channels are sharded.
    sharded: usize,
    /// The memory of all subscriptions.
    bytes: usize,
    /// Keeps the notifications running. Set if any subscription gets them.
    pub(crate) notified: Option<Arc<()>>,
}

impl Subscriber {
    pub(crate) fn new(shared: Arc<Channels>, inbox: Arc<Inbox>) -> Self {
        let (channels, patterns) = (BTreeSet::new(), BTreeSet::new());
        Self { shared, inbox, channels, patterns, sharded: 0, bytes: 0, notified: None }
    }

    /// The memory that its subscriptions take. Messages have their own limits.
    pub(crate) fn kept_bytes(&self) -> usize {
        self.bytes
    }

    fn names(&mut self, kind: Kind) -> &mut BTreeSet<Bytes> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
        }
    }

    /// The number of all subscriptions.
    pub(crate) fn count(&self) -> usize {
        self.counts().iter().sum()
    }

    /// The number of subscriptions to sharded channels, or of all others.
    pub(crate) fn count_of(&self, are_sharded: bool) -> usize {
        if are_sharded { self.sharded } else { self.count() - self.sharded }
    }

    /// The numbers of channels and of patterns.
    pub(crate) fn counts(&self) -> [usize; 2] {
        [self.channels.len(), self.patterns.len()]
    }

    /// Checks the limits on names and on patterns. The client's reservation limits the channels.
    pub(crate) fn check(&self, kind: Kind, names: &[Bytes]) -> Result<(), Reply> {
        let (what, limit) = match kind {
            Kind::Channel => ("channel name", MAX_NAME_BYTES),
            Kind::Pattern => ("pattern", MAX_PATTERN_BYTES),
        };
        if let Some(name) = names.iter().find(|name| name.len() > limit) {
            return Err(Reply::Error(format!(
                "ERR the {what} has {} bytes and the limit is {limit}; choose a shorter one",
                name.len()
            )));
        }
        let patterns = if kind == Kind::Pattern { self.patterns.len() + names.len() } else { 0 };
        if patterns > MAX_PATTERNS {
            return Err(Reply::Error(format!(
                "ERR the connection would have {patterns} patterns and the limit is \
                 {MAX_PATTERNS}; open another connection for more"
            )));
        }
        Ok(())
    }

    /// The most memory that subscriptions to these names add.
    pub(crate) fn bytes_of(names: &[Bytes]) -> usize {
        names.iter().map(|name| SUBSCRIPTION_BYTES + name.len()).sum()
    }

    pub(crate) fn subscribe(&mut self, kind: Kind, name: &[u8]) {
        let name = Bytes::copy_from_slice(name);
        if self.names(kind).insert(name.clone()) {
            self.bytes += SUBSCRIPTION_BYTES + name.len();
            self.sharded += usize::from(kind == Kind::Channel && shown(&name).1);
            self.shared.add(kind, &name, &self.inbox);
        }
    }

    /// Shows the client all commands of this node.
    pub(crate) fn monitor(&self) {
        self.shared.monitor(&self.inbox, true);
    }

    pub(crate) fn unsubscribe(&mut self, kind: Kind, name: &Bytes) {
        if self.names(kind).remove(name) {
            self.bytes -= SUBSCRIPTION_BYTES + name.len();
            self.sharded -= usize::from(kind == Kind::Channel && shown(name).1);
            self.shared.remove(kind, name, &self.inbox);
        }
    }

    /// The names of all subscriptions of a kind: to sharded channels, or to others.
    pub(crate) fn of_kind(&mut self, kind: Kind, are_sharded: bool) -> Vec<Bytes> {
        let names = self.names(kind).iter();
        names.filter(|name| shown(name).1 == are_sharded).cloned().collect()
    }

    /// Lets the notifications end if this client no longer needs them.
    pub(crate) fn release_notifications(&mut self) {
        let needs_them = || self.channels.iter().chain(&self.patterns).any(gets_notifications);
        if self.notified.is_some() && !needs_them() {
            self.notified = None;
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let shared = &self.shared;
        offload(self.channels.len() * ITEM_BYTES, || {
            self.channels.iter().for_each(|name| shared.remove(Kind::Channel, name, &self.inbox));
        });
        self.patterns.iter().for_each(|name| shared.remove(Kind::Pattern, name, &self.inbox));
        shared.monitor(&self.inbox, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::Connection;

    fn subscriber(channels: &Arc<Channels>, id: u64, kind: Kind, name: &[u8]) -> Subscriber {
        let inbox = Inbox::new(id, RoleId::NODE, Connection::alone());
        let mut subscriber = Subscriber::new(Arc::clone(channels), inbox);
        subscriber.subscribe(kind, name);
        subscriber
    }

    fn channels(most: usize) -> Arc<Channels> {
        Channels::new(Access::open(), Arc::new(SoftLimit::new(most)))
    }

    fn publish(channels: &Channels, channel: &str, bytes: usize) -> usize {
        let published = Published::copied(channel.as_bytes(), &vec![b'x'; bytes]);
        channels.deliver(&Notice::published(&published))
    }

    #[test]
    fn a_subscriber_that_does_not_read_misses_messages_and_others_do_not() {
        const BYTES: usize = 1024 * 1024;
        let channels = channels(64 * BYTES);
        let slow = subscriber(&channels, 1, Kind::Channel, b"news");
        let fast = subscriber(&channels, 2, Kind::Pattern, b"n*");
        for _ in 0..100 {
            assert_eq!(publish(&channels, "news", BYTES), 2);
            assert_eq!(fast.inbox.take(usize::MAX).len(), 1);
            assert!(channels.unread.held() < 34 * BYTES);
        }
        assert!(slow.inbox.take(usize::MAX).is_empty(), "its connection ends");
        assert_eq!(channels.unread.held(), 0);
        drop((slow, fast));
        assert_eq!(channels.count(), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_subscriber_that_does_not_read_delays_no_channel() {
        let (channels, begun) = (channels(usize::MAX), tokio::time::Instant::now());
        let _stalled = subscriber(&channels, 1, Kind::Channel, b"flood");
        let other = subscriber(&channels, 2, Kind::Channel, b"news");
        let mut messages = vec![Published::copied(b"flood", &[0; 500_000]); 100];
        messages.push(Published::copied(b"news", b"hello"));
        channels.receive(Delivered::Sent(messages)).await;
        assert_eq!((other.inbox.take(usize::MAX).len(), begun.elapsed()), (1, Duration::ZERO));
    }

    #[test]
    fn all_subscribers_together_leave_a_limited_amount_unread() {
        const MOST: usize = 256 * 1024;
        let channels = channels(MOST);
        let all: Vec<_> =
            (0..100).map(|id| subscriber(&channels, id, Kind::Channel, b"news")).collect();
        let late = subscriber(&channels, 100, Kind::Channel, b"other");
        for _ in 0..1000 {
            publish(&channels, "news", 10);
            assert!(channels.unread.held() <= MOST);
        }
        // Even a message that is larger than all room arrives.
        assert_eq!(publish(&channels, "other", 2 * MOST), 1);
        assert_eq!(late.inbox.take(usize::MAX).len(), 1);
        assert!(all.iter().any(|one| one.inbox.take(usize::MAX).is_empty()));
    }

    #[test]
    fn only_patterns_that_begin_like_their_channels_get_notifications() {
        let channels = channels(1024 * 1024);
        let _all = subscriber(&channels, 1, Kind::Pattern, b"*");
        let _keys = subscriber(&channels, 2, Kind::Pattern, b"__key*__:*");
        let published = Published::copied(b"__keyevent@0__:set", b"a");
        assert_eq!(channels.deliver(&Notice::notification(&published, "default", b"a")), 1);
        assert_eq!(channels.deliver(&Notice::published(&published)), 2);
    }

    #[test]
    fn a_connection_has_a_limited_number_of_subscriptions() {
        let channels = channels(0);
        let some = subscriber(&channels, 1, Kind::Pattern, b"a*");
        let check = |kind, count, bytes| {
            let names = vec![Bytes::from(vec![b'x'; bytes]); count];
            match some.check(kind, &names) {
                Ok(()) => String::new(),
                Err(error) => format!("{error:?}"),
            }
        };
        assert_eq!(check(Kind::Channel, 1, 100), "");
        assert!(check(Kind::Channel, 1, MAX_NAME_BYTES + 1).contains("choose a shorter one"));
        assert!(check(Kind::Pattern, 1, MAX_PATTERN_BYTES + 1).contains("limit is 256"));
        assert!(check(Kind::Pattern, MAX_PATTERNS, 1).contains("1025 patterns"));
    }
}
