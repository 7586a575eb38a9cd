//! The Pub/Sub messages of applied commands, until a leader has sent them to other nodes.
//!
//! # Purpose
//! The leader sends these messages in the order of their commits (`service::pubsub`). A follower
//! keeps them for a while. If it becomes the leader meanwhile, it sends them again, because the old
//! leader may have failed before it did.
//!
//! # Invariants
//! - A message is never relayed late by more than [`MAX_AGE`], or if it is older than this process.
//!   So a replay or a catch-up repeats none.
//! - Apply never waits here. The leader reserves room for the messages before it proposes them.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout_at},
};

use crate::{
    error::{Error, Result},
    state::{Messages, Published},
};

/// How long after its commit a new leader still relays the messages of a transaction.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Above this backlog, transactions that publish wait before they are proposed.
const BACKLOG_BYTES: usize = MAX_BYTES / 4;
/// After this wait, they go on up to [`MAX_BYTES`], because a member may be about to stall.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Beyond this backlog, the leader refuses transactions, and followers forget messages.
const MAX_BYTES: usize = 8 * 1024 * 1024;

/// The messages of one transaction.
#[derive(Debug)]
pub struct Committed {
    /// The revision of the transaction, which no other one with messages has.
    pub revision: u64,
    /// Its messages.
    pub messages: Messages,
    /// When this node applied it.
    pub applied_at: Instant,
    /// The term in which this node has proposed it, if it has.
    pub own_term: Option<u64>,
    /// From when on it is too old for a leader of a later term.
    expires_at: Instant,
}

impl Committed {
    fn bytes(&self) -> usize {
        size_of::<Self>() + Published::bytes_of(self.messages.logged())
    }
}

/// The transactions whose messages no leader has relayed, as far as this node knows.
#[derive(Debug)]
pub struct CommittedMessages {
    started: Instant,
    queue: Mutex<Queue>,
    /// Changes when the backlog shrinks.
    shrunk: watch::Sender<()>,
    wanted: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Committed>,
    bytes: usize,
    /// The bytes of the messages that this node has proposed and not applied.
    reserved: usize,
    /// The revision up to which messages have arrived from a leader.
    relayed: u64,
}

impl Queue {
    fn pop_if(&mut self, is_over: impl Fn(&Committed, usize) -> bool) -> Option<Committed> {
        self.waiting.front().filter(|first| is_over(first, self.bytes))?;
        self.waiting.pop_front().inspect(|first| self.bytes -= first.bytes())
    }
}

impl Default for CommittedMessages {
    fn default() -> Self {
        let (queue, shrunk, wanted) = Default::default();
        Self { started: Instant::now(), queue, shrunk, wanted }
    }
}

impl CommittedMessages {
    /// Adds the messages of a transaction that was committed `age` ago. `own_term` is the entry's
    /// term if this node has proposed it.
    pub(crate) fn add(
        &self,
        revision: u64,
        messages: &Messages,
        own_term: Option<u64>,
        age: Duration,
    ) {
        let (now, mut queue) = (Instant::now(), self.queue.lock());
        if revision <= queue.relayed || age > MAX_AGE.min(now - self.started) {
            return;
        }
        let copied = |one: &Published| Published::copied(&one.channel, &one.message);
        let messages = match messages {
            Messages::Logged(all) => Messages::Logged(all.iter().map(copied).collect()),
            Messages::Deferred => Messages::Deferred,
        };
        let expires_at = now + (MAX_AGE - age);
        let new = Committed { revision, messages, applied_at: now, own_term, expires_at };
        queue.bytes += new.bytes();
        queue.waiting.push_back(new);
        if own_term.is_some() {
            return self.wanted.notify_one();
        }
        while queue.pop_if(|first, bytes| first.expires_at < now || bytes > MAX_BYTES).is_some() {}
    }

    /// Reports that the first entry of a term is applied, so that this node may lead now.
    pub(crate) fn begin_term(&self) {
        self.wanted.notify_one();
    }

    /// Returns once the leader may have something to relay.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    /// Takes the next transaction up to a revision, for the leader of `term`.
    pub fn take(&self, up_to: u64, term: u64) -> Option<Committed> {
        let mut queue = self.queue.lock();
        let is_due =
            |one: &Committed| one.own_term == Some(term) || one.expires_at > Instant::now();
        let next = || queue.pop_if(|first, _| first.revision <= up_to);
        let next = std::iter::from_fn(next).find(is_due);
        self.shrunk.send_replace(());
        next
    }

    /// The revision of the last transaction that waits.
    pub fn last(&self) -> Option<u64> {
        self.queue.lock().waiting.back().map(|last| last.revision)
    }

    /// Forgets the transactions up to a revision, whose messages have arrived from a leader.
    pub fn relayed(&self, revision: u64) {
        let mut queue = self.queue.lock();
        queue.relayed = queue.relayed.max(revision);
        while queue.pop_if(|first, _| first.revision <= revision).is_some() {}
        self.shrunk.send_replace(());
    }

    /// Waits for room for the messages of a transaction, and keeps it until the result is dropped.
    ///
    /// # Errors
    /// `ResourceExhausted` if there is none by `begin_by`.
    pub(crate) async fn reserve(&self, bytes: usize, begin_by: Instant) -> Result<Reservation<'_>> {
        let (now, mut shrunk) = (Instant::now(), self.shrunk.subscribe());
        let pause = MAX_PAUSE.min(begin_by.saturating_duration_since(now) / 2);
        for (limit, end) in [(BACKLOG_BYTES, now + pause), (MAX_BYTES, begin_by)] {
            loop {
                if let Some(room) = self.try_reserve(bytes, limit) {
                    return Ok(room);
                }
                if timeout_at(end, shrunk.changed()).await.is_err() {
                    break;
                }
            }
        }
        let why = "a node accepts Pub/Sub messages too slowly; nothing was applied; try again";
        Err(Error::ResourceExhausted(why.into()))
    }

    fn try_reserve(&self, bytes: usize, limit: usize) -> Option<Reservation<'_>> {
        let mut queue = self.queue.lock();
        let taken = queue.bytes + queue.reserved;
        (taken == 0 || taken + bytes <= limit).then(|| {
            queue.reserved += bytes;
            Reservation { messages: self, bytes }
        })
    }
}

/// Room for the messages of a transaction that is being proposed.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    messages: &'a CommittedMessages,
    bytes: usize,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.messages.queue.lock().reserved -= self.bytes;
        self.messages.shrunk.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn add(queue: &CommittedMessages, revision: u64, own_term: Option<u64>, age_ms: u64) {
        let messages = Messages::Logged(vec![Published::copied(b"news", b"hello")]);
        queue.add(revision, &messages, own_term, Duration::from_millis(age_ms));
    }

    fn taken(queue: &CommittedMessages, term: u64) -> Vec<u64> {
        std::iter::from_fn(|| queue.take(u64::MAX, term)).map(|one| one.revision).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_relays_only_what_is_recent_and_has_not_arrived() {
        let queue = CommittedMessages::default();
        advance(Duration::from_secs(1)).await;
        add(&queue, 1, None, 1001);
        assert_eq!(queue.last(), None, "it is older than the process");
        add(&queue, 2, None, 0);
        queue.relayed(3);
        add(&queue, 3, None, 0);
        assert_eq!(queue.last(), None, "they have arrived");
        add(&queue, 4, None, 900);
        add(&queue, 5, None, 0);
        advance(MAX_AGE - Duration::from_millis(500)).await;
        assert_eq!(taken(&queue, 2), [5]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_refuses_messages_that_it_would_lose() {
        let (queue, begun) = (CommittedMessages::default(), Instant::now());
        let reserve = |_| queue.reserve(MAX_BYTES / 8, begun + 3 * MAX_PAUSE);
        let all = futures::future::join_all((0..20).map(reserve)).await;
        assert_eq!((all.iter().flatten().count(), begun.elapsed()), (8, 3 * MAX_PAUSE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_relays_its_own_backlog_however_long_it_takes() {
        let queue = CommittedMessages::default();
        add(&queue, 1, Some(1), 0);
        add(&queue, 2, Some(3), 0);
        advance(2 * MAX_AGE).await;
        add(&queue, 3, Some(3), 0);
        assert_eq!(taken(&queue, 3), [2, 3]);
    }
}
