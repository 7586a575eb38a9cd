//! Replicates subscriber counts between members, so that clients see those of the whole cluster.
//!
//! # Purpose
//! PUBLISH replies with the number of clients that get the message, and must not wait for other
//! nodes. So the members tell each other how many subscribers each channel and pattern has.
//!
//! # Flow
//! A node numbers the changes of its counts. It sends each member the changes after the last one
//! that this member has acknowledged. A restarted member knows none, and gets all counts. The
//! message is `subscriptions START AFTER LAST`, and then `KIND NAME COUNT` for each change.
//!
//! # Invariants
//! - No command waits for a member. A count may be some milliseconds late.
//! - A member's counts expire after it has been silent for [`SILENCE`]. So the subscribers of a
//!   dead member disappear.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::channels::{Kind, matching_bytes, suits_patterns};
use crate::{
    admission::{event_loop::LongMutex, offload},
    error::{Error, NodeRef, Result},
    protocol::arguments::number,
    service::ClusterView,
    values::pattern::Pattern,
};

/// The first word of a message with subscriptions.
pub(crate) const SUBSCRIPTIONS: &[u8] = b"subscriptions";
/// How often a node sends a message even without changes, once it has had a subscriber.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// How long a member's counts stay valid after its last message.
const SILENCE: Duration = Duration::from_secs(5);
/// How long a member may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The most bytes of names in a message. One name always fits.
const MAX_BYTES: usize = 1024 * 1024;
/// Topics without subscribers stay until the numbering restarts, so that members learn of their
/// end. It restarts when they exceed half of all topics by this number.
const MAX_ENDED: usize = 1000;

/// What a client subscribes to.
type Topic = (Kind, Bytes);

/// The subscriptions on this node as the others must know them, and those on the others.
pub(crate) struct Subscriptions {
    own: Mutex<LocalSubscriptions>,
    /// The number of this node's last change.
    last: watch::Sender<u64>,
    /// By the id of the member.
    others: LongMutex<BTreeMap<u64, PeerSubscriptions>>,
}

/// The subscriptions on this node.
struct LocalSubscriptions {
    /// A random id of this numbering of changes. A member that has another one needs all counts.
    start: u64,
    /// For each topic: the number of its last change, and its count of subscribers.
    topics: BTreeMap<Topic, (u64, usize)>,
    /// Each topic by the number of its last change.
    by_change: BTreeMap<u64, Topic>,
    /// How many `topics` have no subscriber any more.
    ended: usize,
}

/// The subscriber counts of another member.
struct PeerSubscriptions {
    /// When its last message arrived.
    at: Instant,
    /// The id of its numbering.
    start: u64,
    /// The number of its last change that has arrived.
    last: u64,
    channels: BTreeMap<Bytes, usize>,
    patterns: BTreeMap<Bytes, (Pattern, usize)>,
}

/// How far a member knows this node's changes: up to `last` in the numbering `start`.
#[derive(Clone, Copy, Default)]
struct PeerProgress {
    start: u64,
    last: u64,
    /// When to send the next message; `None` for at once.
    next: Option<Instant>,
}

impl LocalSubscriptions {
    fn new() -> Self {
        let (topics, by_change) = Default::default();
        Self { start: rand::random(), topics, by_change, ended: 0 }
    }

    fn set(&mut self, topic: Topic, count: usize, change: u64) {
        let before = self.topics.insert(topic.clone(), (change, count));
        if let Some((change, count)) = before {
            self.by_change.remove(&change);
            self.ended -= usize::from(count == 0);
        }
        self.ended += usize::from(count == 0);
        self.by_change.insert(change, topic);
    }

    /// The message with the changes that a member lacks, and the number of the last change in it.
    fn news(&self, known: PeerProgress, last: u64) -> (Vec<Bytes>, u64) {
        let after = if known.start == self.start { known.last } else { 0 };
        let (mut words, mut bytes, mut until) = (Vec::new(), 0, last);
        for (change, topic) in self.by_change.range(after + 1..) {
            bytes += topic.1.len() + 64;
            if bytes > MAX_BYTES && !words.is_empty() {
                until = change - 1;
                break;
            }
            let count = self.topics.get(topic).map_or(0, |(_, count)| *count);
            let kind = if topic.0 == Kind::Pattern { "pattern" } else { "channel" };
            words.extend([kind.into(), topic.1.clone(), count.to_string().into()]);
        }
        let head = [self.start, after, until].map(|number| Bytes::from(number.to_string()));
        let first = Bytes::from_static(SUBSCRIPTIONS);
        (std::iter::once(first).chain(head).chain(words).collect(), until)
    }
}

impl PeerSubscriptions {
    fn is_fresh(&self) -> bool {
        self.at.elapsed() < SILENCE
    }

    /// Notes how many subscribers a topic has.
    fn set(&mut self, kind: &[u8], name: &Bytes, count: usize) {
        // It shares a buffer with the whole message.
        let name = Bytes::copy_from_slice(name);
        match (kind, count) {
            (b"pattern", 0) => drop(self.patterns.remove(&name)),
            (b"pattern", _) => {
                // No member accepts a pattern that fails here.
                if let Ok(pattern) = Pattern::new(&name) {
                    self.patterns.insert(name, (pattern, count));
                }
            }
            (_, 0) => drop(self.channels.remove(&name)),
            _ => drop(self.channels.insert(name, count)),
        }
    }
}

impl Subscriptions {
    pub(crate) fn new() -> Arc<Self> {
        let (own, others) = (Mutex::new(LocalSubscriptions::new()), LongMutex::default());
        Arc::new(Self { own, last: watch::Sender::new(0), others })
    }

    /// Notes how many subscribers of this node a channel or a pattern has now.
    pub(crate) fn set(&self, kind: Kind, name: &Bytes, count: usize) {
        let mut own = self.own.lock();
        let mut last = *self.last.borrow() + 1;
        own.set((kind, name.clone()), count, last);
        if own.ended > MAX_ENDED + own.topics.len() / 2 {
            // Restart the numbering without the ended topics. The members then get all counts.
            let before = std::mem::replace(&mut *own, LocalSubscriptions::new());
            for (topic, (_, count)) in before.topics.into_iter().filter(|(_, (_, n))| *n > 0) {
                last += 1;
                own.set(topic, count, last);
            }
        }
        self.last.send_replace(last);
    }

    /// Applies a member's message, without its first word. Returns the number of the member's last
    /// change that this node has, or 0 after a gap. `None` if the message is malformed.
    pub(crate) fn hear(&self, from: u64, words: &[Bytes]) -> Option<u64> {
        let parse = |word: &Bytes| std::str::from_utf8(word).ok()?.parse::<u64>().ok();
        let [start, after, last, topics @ ..] = words else { return None };
        let (start, after, last) = (parse(start)?, parse(after)?, parse(last)?);
        let mut others = self.others.lock();
        others.retain(|_, told| told.is_fresh());
        if after == 0 {
            let (at, channels, patterns) = (Instant::now(), BTreeMap::new(), BTreeMap::new());
            others.insert(from, PeerSubscriptions { at, start, last: 0, channels, patterns });
        }
        let told = others.get_mut(&from).filter(|told| (told.start, told.last) == (start, after));
        let Some(told) = told else { return Some(0) };
        for topic in topics.as_chunks::<3>().0 {
            let count = number(&topic[2]).and_then(|count| usize::try_from(count).ok())?;
            told.set(&topic[0], &topic[1], count);
        }
        (told.at, told.last) = (Instant::now(), last);
        Some(last)
    }

    fn sum(&self, count: impl Fn(&PeerSubscriptions) -> usize) -> usize {
        self.others.lock().values().filter(|told| told.is_fresh()).map(count).sum()
    }

    /// How many subscribers on other members get a message on a channel.
    pub(crate) fn receivers(&self, channel: &[u8]) -> usize {
        let suits = suits_patterns(channel);
        self.sum(|told| {
            let matches = |pattern: &Pattern| suits && pattern.matches(channel);
            let patterns = told.patterns.values().filter(|(pattern, _)| matches(pattern));
            let exact = told.channels.get(channel).copied().unwrap_or(0);
            let bytes = matching_bytes(told.patterns.len(), channel);
            exact + offload(bytes, || patterns.map(|(_, count)| count).sum::<usize>())
        })
    }

    /// How many subscribers a channel has on the chosen members, without those to patterns.
    pub(crate) fn subscribers(&self, channel: &[u8], members: impl Fn(u64) -> bool) -> usize {
        let others = self.others.lock();
        let chosen = others.iter().filter(|(member, told)| members(**member) && told.is_fresh());
        chosen.filter_map(|(_, told)| told.channels.get(channel)).sum()
    }

    /// The names of all channels or patterns with subscribers on other members.
    pub(crate) fn names(&self, kind: Kind) -> BTreeSet<Bytes> {
        let others = self.others.lock();
        let told = others.values().filter(|told| told.is_fresh());
        match kind {
            Kind::Channel => told.flat_map(|told| told.channels.keys().cloned()).collect(),
            Kind::Pattern => told.flat_map(|told| told.patterns.keys().cloned()).collect(),
        }
    }

    /// Sends this node's changes to the other members, for ever. Each has at most one call in
    /// flight.
    pub(crate) async fn tell(&self, cluster: &dyn ClusterView) {
        let (mut known, mut calls) =
            (BTreeMap::<u64, PeerProgress>::new(), FuturesUnordered::new());
        let mut busy = BTreeSet::new();
        let mut changes = self.last.subscribe();
        loop {
            let last = *changes.borrow_and_update();
            if last > 0 {
                let now = Instant::now();
                for member in cluster.other_nodes() {
                    let known = known.get(&member.id).copied().unwrap_or_default();
                    let is_due = known.next.is_none_or(|next| next <= now);
                    if is_due && busy.insert(member.id) {
                        calls.push(self.tell_one(cluster, member, known));
                    }
                }
            }
            tokio::select! {
                Some((member, now_known)) = calls.next(), if !calls.is_empty() => {
                    busy.remove(&member);
                    known.insert(member, now_known);
                }
                // The sender lives as long as this does.
                _ = changes.changed() => {
                    known.values_mut().filter(|known| known.last > 0).for_each(|one| one.next = None);
                }
                () = sleep(HEARTBEAT), if last > 0 => {}
            }
        }
    }

    /// Sends a member the changes that it lacks. Returns its id, and its new progress.
    async fn tell_one(
        &self,
        cluster: &dyn ClusterView,
        member: NodeRef,
        known: PeerProgress,
    ) -> (u64, PeerProgress) {
        let (start, (words, until)) = {
            let own = self.own.lock();
            (own.start, own.news(known, *self.last.borrow()))
        };
        let next = Some(Instant::now() + HEARTBEAT);
        let known = match told(cluster.ask_redis(&member, words, TIMEOUT).await) {
            // It has started again, or is behind.
            Ok(last) if last < until => PeerProgress { start, last: 0, next: None },
            Ok(last) if last < *self.last.borrow() => PeerProgress { start, last, next: None },
            Ok(last) => PeerProgress { start, last, next },
            // It is dead, or has an earlier release.
            Err(error) => {
                tracing::debug!(%member, %error, "a member does not know of this node's \
                    subscribers");
                PeerProgress { next, ..PeerProgress::default() }
            }
        };
        (member.id, known)
    }
}

/// The last change that a member knows, from its answer.
fn told(answer: Result<Vec<Bytes>>) -> Result<u64> {
    let last = answer?.first().and_then(|word| std::str::from_utf8(word).ok()?.parse().ok());
    last.ok_or_else(|| Error::Unavailable("the answer has no number".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tells another member all news. Returns how many messages that took.
    fn tell(from: &Subscriptions, to: &Subscriptions, known: &mut PeerProgress) -> usize {
        for messages in 1.. {
            let own = from.own.lock();
            let (words, until) = own.news(*known, *from.last.borrow());
            let last = to.hear(7, &words[1..]).unwrap();
            *known = PeerProgress { start: own.start, last, next: None };
            if last == until && last == *from.last.borrow() {
                return messages;
            }
        }
        0
    }

    #[tokio::test(start_paused = true)]
    async fn members_know_each_others_subscribers() {
        let ([one, other], mut known) =
            ([Subscriptions::new(), Subscriptions::new()], PeerProgress::default());
        let [news, any] = [Bytes::from_static(b"news"), Bytes::from_static(b"n*")];
        one.set(Kind::Channel, &news, 2);
        one.set(Kind::Pattern, &any, 1);
        assert_eq!(tell(&one, &other, &mut known), 1);
        assert_eq!(
            (other.receivers(b"news"), other.receivers(b"no"), other.receivers(b"x")),
            (3, 1, 0)
        );
        assert_eq!(
            (other.subscribers(b"news", |_| true), other.subscribers(b"no", |_| true)),
            (2, 0)
        );
        assert!(other.names(Kind::Channel).into_iter().eq([news.clone()]));
        one.set(Kind::Channel, &news, 1);
        one.set(Kind::Pattern, &any, 0);
        assert_eq!(tell(&one, &other, &mut known), 1, "only what has changed");
        assert_eq!((other.receivers(b"news"), other.names(Kind::Pattern).len()), (1, 0));
        // The other member starts again, and gets all.
        let other = Subscriptions::new();
        assert_eq!(tell(&one, &other, &mut known), 2);
        assert_eq!(other.receivers(b"news"), 1);
        // Many subscriptions come and go, and their names take several messages.
        for n in 0..5000 {
            let name = Bytes::from(format!("{n}{}", "x".repeat(1000)));
            one.set(Kind::Channel, &name, 1);
            one.set(Kind::Channel, &name, usize::from(n % 5 == 0));
        }
        assert!(one.own.lock().topics.len() < 5000);
        assert!(tell(&one, &other, &mut known) > 1);
        assert_eq!(other.names(Kind::Channel).len(), 1001);
        // This one dies.
        tokio::time::advance(SILENCE).await;
        assert_eq!((other.receivers(b"news"), other.names(Kind::Channel).len()), (0, 0));
    }
}
