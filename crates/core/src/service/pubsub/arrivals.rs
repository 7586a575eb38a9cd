//! Delivers the messages that arrive at this node, unless they are repeated or late.
//!
//! # Invariants
//! - A message is delivered only if no later one of its source has been.
//! - A leader's message is delivered only if none of its shard with a higher rank has been.
//! - One call is delivered at a time, so the two rules above decide the order that subscribers see.
//! - Once a new leader has recalled the recent messages, no more of its predecessors are admitted,
//!   unless they are repeated. So no publisher is answered for one that the new leader lacks.
//! - A node that has just started may have delivered a repeated message before. It takes one only
//!   if it has had an earlier message of that shard since.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex, OwnedMutexGuard, watch},
    time::{Instant, timeout},
};

use super::{Deliver, outboxes::STALL_TIME, recent::Recent};
use crate::{
    planted::{self, Bug},
    raft::{MessageId, Rank, Tag, Tagged},
};

/// Each start of a node has new sources. Beyond so many, the idle ones are forgotten.
const MANY_SOURCES: usize = 4096;
/// A source is idle after this time, which no message spends on its way.
const IDLE_TIME: Duration = Duration::from_secs(600);

/// For so long after its start, a node may get a repeated message that is older than the process.
const START_TIME: Duration = Duration::from_secs(30);

/// The number and the part of a message.
type Position = (u64, u64);

/// How messages have come to this node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Delivery {
    /// From an outbox, so that no earlier message of their sender is still on its way.
    InOrder,
    /// In the leader's reply, which may have overtaken earlier messages.
    Preview,
}

#[derive(Default)]
pub(super) struct Arrivals {
    subscribers: OnceLock<Deliver>,
    /// Held while a call is delivered.
    delivering: Arc<Mutex<()>>,
    admitted: parking_lot::Mutex<HighWaterMarks>,
    /// The last admitted messages of this shard's leader. They are added under `admitted`.
    pub(super) recent: Recent,
    /// By source: the last message that is in the inboxes of its subscribers, and since when.
    delivered: watch::Sender<BTreeMap<u64, (Position, Instant)>>,
    /// By source: the last message whose publisher on this node has not waited for its delivery.
    unawaited: parking_lot::Mutex<BTreeMap<u64, Position>>,
    /// Whether a publisher has waited in vain, and nothing has arrived since.
    is_stalled: AtomicBool,
}

struct HighWaterMarks {
    started: Instant,
    /// By source.
    positions: BTreeMap<u64, Position>,
    /// By shard.
    ranks: BTreeMap<u64, Rank>,
    /// This node's shard, and the term of the last leader that has recalled its messages.
    recalled: (u64, u64),
}

impl Default for HighWaterMarks {
    fn default() -> Self {
        let (positions, ranks, recalled) = Default::default();
        Self { started: Instant::now(), positions, ranks, recalled }
    }
}

impl HighWaterMarks {
    /// Whether to deliver the message. If so, raises the marks.
    fn admit(&mut self, tag: Tag) -> bool {
        if tag.id.source == 0 || planted::has(Bug::RelayedTwice) {
            return true;
        }
        if tag.shard != 0 && !self.admit_rank(tag) {
            return false;
        }
        let (mark, position) =
            (self.positions.entry(tag.id.source).or_default(), (tag.id.number, tag.id.part));
        let is_next = position > *mark;
        *mark = position.max(*mark);
        is_next
    }

    fn admit_rank(&mut self, Tag { shard, rank, is_repeated, .. }: Tag) -> bool {
        let (own_shard, recalled_term) = self.recalled;
        let mark = self.ranks.entry(shard).or_default();
        let is_next = rank > *mark
            && match is_repeated {
                true => *mark != Rank::default() || self.started.elapsed() > START_TIME,
                false => shard != own_shard || rank.term >= recalled_term,
            };
        if is_next {
            *mark = rank;
        }
        is_next
    }

    /// Whether the leader's previous message has arrived.
    fn has_predecessor(&self, Tag { shard, rank, .. }: Tag) -> bool {
        let previous = Rank { index: rank.index.saturating_sub(1), ..rank };
        self.ranks.get(&shard).is_some_and(|mark| *mark >= previous)
    }
}

impl Arrivals {
    pub(super) fn on_published(&self, deliver: Deliver) {
        let _ = self.subscribers.set(deliver);
    }

    /// Waits until the earlier calls are delivered.
    pub(super) async fn begin_delivery(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.delivering).lock_owned().await
    }

    /// Returns the id of the last delivered message in each run of one source.
    pub(super) async fn deliver(
        &self,
        _delivering: OwnedMutexGuard<()>,
        mut messages: Vec<Tagged>,
        own_shard: Option<u64>,
        delivery: Delivery,
    ) -> Vec<MessageId> {
        {
            let mut admitted = self.admitted.lock();
            let follows = |(first, _): &Tagged| admitted.has_predecessor(*first);
            if delivery == Delivery::Preview && !messages.first().is_some_and(follows) {
                return Vec::new();
            }
            messages.retain(|(tag, _)| admitted.admit(*tag));
            let is_kept = |(tag, _): &Tagged| Some(tag.shard) == own_shard && !tag.is_repeated;
            let runs = messages.split(|message| !is_kept(message));
            runs.for_each(|run| self.recent.add(run));
        }
        let same_source = |one: &Tagged, next: &Tagged| one.0.id.source == next.0.id.source;
        let runs = messages.chunk_by(same_source).filter_map(<[_]>::last);
        let last_ids: Vec<_> = runs.map(|(tag, _)| tag.id).collect();
        if let Some(deliver) = self.subscribers.get().filter(|_| !messages.is_empty()) {
            deliver(messages.into_iter().map(|(_, message)| message).collect()).await;
        }
        self.is_stalled.store(false, Relaxed);
        self.delivered.send_modify(|delivered| {
            let now = Instant::now();
            delivered.extend(last_ids.iter().map(|id| (id.source, ((id.number, id.part), now))));
            if delivered.len() > MANY_SOURCES {
                delivered.retain(|_, (_, at)| now - *at < IDLE_TIME);
                self.admitted.lock().positions.retain(|source, _| delivered.contains_key(source));
            }
        });
        last_ids
    }

    /// Stops admitting the messages that this shard's leaders before `term` send.
    pub(super) fn fence(&self, own_shard: u64, term: u64) {
        let recalled = &mut self.admitted.lock().recalled;
        *recalled = (own_shard, term.max(recalled.1));
    }

    /// Waits for a message now if it `is_heard`, and otherwise leaves that to the next subscriber.
    pub(super) async fn expect(&self, id: MessageId, is_heard: bool) {
        if is_heard {
            self.wait_for(id).await;
            return;
        }
        let mut unawaited = self.unawaited.lock();
        let last = unawaited.entry(id.source).or_default();
        *last = (id.number, id.part).max(*last);
    }

    /// Waits for the messages that nobody has waited for, so that a new subscriber gets none.
    pub(super) async fn wait_for_expected(&self) {
        let expected = self.unawaited.lock().clone();
        for (&source, &(number, part)) in &expected {
            self.wait_for(MessageId { source, number, part }).await;
        }
        self.unawaited.lock().retain(|source, last| expected.get(source) != Some(&*last));
    }

    /// Waits until this message is delivered, or a later one of its source.
    pub(super) async fn arrival_of(&self, id: MessageId) {
        let _ = self.delivered.subscribe().wait_for(|delivered| contains(delivered, id)).await;
    }

    /// As [`Self::arrival_of`]. If that takes too long, it returns false, and nobody waits for the
    /// leader again before something has arrived.
    pub(super) async fn wait_for(&self, id: MessageId) -> bool {
        while !self.is_stalled.load(Relaxed)
            && timeout(STALL_TIME, self.arrival_of(id)).await.is_err()
        {
            // A slow delivery on this node is no stall of the leader, and paces the publishers.
            if self.delivering.try_lock().is_ok() {
                self.is_stalled.store(true, Relaxed);
            }
        }
        contains(&self.delivered.borrow(), id)
    }
}

fn contains(delivered: &BTreeMap<u64, (Position, Instant)>, id: MessageId) -> bool {
    delivered.get(&id.source).is_some_and(|(last, _)| *last >= (id.number, id.part))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tag of a message of shard 1, which has a source of its own.
    fn ranked(term: u64, index: u64, is_repeated: bool) -> Tag {
        let id = MessageId { source: 100 * term + index, number: 1, part: 0 };
        Tag { id, shard: 1, rank: Rank { term, index }, is_repeated }
    }

    #[test]
    fn after_a_recall_only_repeated_messages_of_earlier_leaders_are_admitted() {
        let mut marks = HighWaterMarks::default();
        assert!(marks.admit(ranked(1, 1, false)));
        marks.recalled = (1, 2);
        assert!(!marks.admit(ranked(1, 2, false)));
        assert!(marks.admit(ranked(1, 3, true)) && !marks.admit(ranked(1, 2, true)));
        assert!(marks.admit(ranked(2, 1, false)) && !marks.admit(ranked(1, 4, true)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_just_started_takes_no_repeated_message() {
        let mut marks = HighWaterMarks::default();
        assert!(!marks.admit(ranked(1, 1, true)) && !marks.admit(ranked(1, 2, true)));
        tokio::time::advance(2 * START_TIME).await;
        assert!(marks.admit(ranked(1, 3, true)));
    }

    #[tokio::test]
    async fn a_preview_overtakes_no_message() {
        let arrivals = Arrivals::default();
        let delivers = async |index, delivery| {
            let message = (ranked(1, index, false), crate::state::Published::copied(b"news", b""));
            let delivering = arrivals.begin_delivery().await;
            !arrivals.deliver(delivering, vec![message], Some(1), delivery).await.is_empty()
        };
        assert!(delivers(1, Delivery::InOrder).await && !delivers(3, Delivery::Preview).await);
        assert!(delivers(2, Delivery::Preview).await && !delivers(2, Delivery::InOrder).await);
        assert!(delivers(3, Delivery::InOrder).await);
    }

    #[test]
    fn a_message_that_is_repeated_or_late_is_dropped() {
        let (mut marks, mut index) = (HighWaterMarks::default(), 0);
        let mut admit = |source, number, term| {
            let (id, shard) = (MessageId { source, number, part: 0 }, u64::from(term > 0));
            index += 1;
            marks.admit(Tag { id, shard, rank: Rank { term, index }, is_repeated: false })
        };
        assert!(admit(7, 1, 1) && admit(8, 1, 1));
        assert!(!admit(7, 1, 0), "its own node has sent it again");
        assert!(admit(7, 3, 0) && !admit(7, 2, 1), "a later one has overtaken it");
        assert!(admit(7, 4, 2) && !admit(8, 2, 1), "its leader has a successor");
        assert!(admit(8, 2, 2), "the successor has relayed it");
        assert!(admit(0, 0, 0) && admit(0, 0, 0), "an earlier release has sent them");
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_sends_nothing_delays_publishers_once() {
        let (arrivals, begun) = (Arrivals::default(), Instant::now());
        for number in 1..10 {
            arrivals.wait_for(MessageId { source: 7, number, part: 0 }).await;
        }
        assert_eq!(begun.elapsed(), STALL_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_delivery_paces_the_publishers_of_its_node() {
        let arrivals = Arrivals::default();
        let _delivery = arrivals.delivering.lock().await;
        for number in 1..3 {
            let publisher = arrivals.wait_for(MessageId { source: 7, number, part: 0 });
            assert!(timeout(5 * STALL_TIME, publisher).await.is_err());
        }
    }
}
