//! Delivers the messages that arrive at this node, unless they are repeated or late.
//!
//! # Invariants
//! - A message is delivered only if no later one of its source has been.
//! - Nothing of a deposed leader is delivered after a message of its successor.
//! - One call is delivered at a time, so the two rules above decide the order that subscribers see.

use std::{
    collections::BTreeMap,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

use super::{Deliver, outboxes::STALL_TIME};
use crate::{
    planted::{self, Bug},
    raft::{MessageId, Tag, Tagged},
};

/// Each start of a node has new sources. Beyond so many, the idle ones are forgotten.
const MANY_SOURCES: usize = 4096;
/// A source is idle after this time, which no message spends on its way.
const IDLE_TIME: Duration = Duration::from_secs(600);

/// The number and the part of a message.
type Position = (u64, u64);

#[derive(Default)]
pub(super) struct Arrivals {
    subscribers: OnceLock<Deliver>,
    admitted: Mutex<HighWaterMarks>,
    /// By source: the last message that is in the inboxes of its subscribers, and since when.
    delivered: watch::Sender<BTreeMap<u64, (Position, Instant)>>,
    /// By source: the last message whose publisher on this node has not waited for its delivery.
    unawaited: parking_lot::Mutex<BTreeMap<u64, Position>>,
    /// Whether a publisher has waited in vain, and nothing has arrived since.
    is_stalled: AtomicBool,
}

#[derive(Default)]
struct HighWaterMarks {
    /// By source.
    positions: BTreeMap<u64, Position>,
    /// By shard.
    terms: BTreeMap<u64, u64>,
}

impl HighWaterMarks {
    /// Whether to deliver the message. If so, raises the marks.
    fn admit(&mut self, Tag { id, shard, term }: Tag) -> bool {
        if id.source == 0 || planted::has(Bug::RelayedTwice) {
            return true;
        }
        let latest = self.terms.entry(shard).or_default();
        *latest = term.max(*latest);
        let mark = self.positions.entry(id.source).or_default();
        let is_next = term == *latest && (id.number, id.part) > *mark;
        if is_next {
            *mark = (id.number, id.part);
        }
        is_next
    }
}

impl Arrivals {
    pub(super) fn on_published(&self, deliver: Deliver) {
        let _ = self.subscribers.set(deliver);
    }

    pub(super) async fn deliver(&self, mut messages: Vec<Tagged>) {
        let mut admitted = self.admitted.lock().await;
        messages.retain(|(tag, _)| admitted.admit(*tag));
        let same_source = |one: &Tagged, next: &Tagged| one.0.id.source == next.0.id.source;
        let runs = messages.chunk_by(same_source).filter_map(<[_]>::last);
        let last_ids: Vec<_> = runs.map(|(tag, _)| tag.id).collect();
        if let Some(deliver) = self.subscribers.get() {
            deliver(messages.into_iter().map(|(_, message)| message).collect()).await;
        }
        self.is_stalled.store(false, Relaxed);
        self.delivered.send_modify(|delivered| {
            let now = Instant::now();
            delivered.extend(last_ids.iter().map(|id| (id.source, ((id.number, id.part), now))));
            if delivered.len() > MANY_SOURCES {
                delivered.retain(|_, (_, at)| now - *at < IDLE_TIME);
                admitted.positions.retain(|source, _| delivered.contains_key(source));
            }
        });
    }

    /// Waits for a message now if it `is_heard`, and otherwise leaves that to the next subscriber.
    pub(super) async fn expect(&self, id: MessageId, is_heard: bool) {
        if is_heard {
            return self.wait_for(id).await;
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

    /// Waits until this message is delivered, or a later one of its source. If that takes too long,
    /// nobody waits for the leader again before something has arrived.
    pub(super) async fn wait_for(&self, id: MessageId) {
        let has_it = |delivered: &BTreeMap<u64, (Position, Instant)>| {
            delivered.get(&id.source).is_some_and(|(last, _)| *last >= (id.number, id.part))
        };
        while !self.is_stalled.load(Relaxed)
            && timeout(STALL_TIME, self.delivered.subscribe().wait_for(has_it)).await.is_err()
        {
            // A slow delivery on this node is no stall of the leader, and paces the publishers.
            if self.admitted.try_lock().is_ok() {
                self.is_stalled.store(true, Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_is_repeated_or_late_is_dropped() {
        let mut marks = HighWaterMarks::default();
        let mut admit = |source, number, term| {
            let (id, shard) = (MessageId { source, number, part: 0 }, u64::from(term > 0));
            marks.admit(Tag { id, shard, term })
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
        let _delivery = arrivals.admitted.lock().await;
        for number in 1..3 {
            let publisher = arrivals.wait_for(MessageId { source: 7, number, part: 0 });
            assert!(timeout(5 * STALL_TIME, publisher).await.is_err());
        }
    }
}
