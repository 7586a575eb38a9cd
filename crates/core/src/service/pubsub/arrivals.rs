//! Delivers the messages that other nodes send to this one, unless they are repeated or late.
//!
//! # Invariants
//! - A message is delivered only if no later one of its source has been.
//! - One call is delivered at a time, so that rule decides the order that subscribers see.
//! - A node that has just started may have delivered a repeated message before. It takes one only
//!   if it has had an earlier message of that source since.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex, OwnedMutexGuard, watch},
    time::{Instant, timeout},
};

use super::outboxes::STALL_TIME;
use crate::{
    raft::{MessageId, Tag, Tagged},
    state::Published,
};

/// Each start of a node has new sources. Beyond so many, the idle ones are forgotten.
const MANY_SOURCES: usize = 4096;
/// A source is idle after this time, which no message spends on its way.
const IDLE_TIME: Duration = Duration::from_secs(600);

/// For so long after its start, a node may get a repeated message that is older than the process.
pub(super) const START_TIME: Duration = Duration::from_secs(30);

/// The number and the part of a message.
type Position = (u64, u64);

#[derive(Default)]
pub(super) struct Arrivals {
    /// Held while a call is delivered.
    delivering: Arc<Mutex<()>>,
    admitted: parking_lot::Mutex<HighWaterMarks>,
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
}

impl Default for HighWaterMarks {
    fn default() -> Self {
        Self { started: Instant::now(), positions: BTreeMap::new() }
    }
}

impl HighWaterMarks {
    /// Whether to deliver the message. If so, raises the mark.
    fn admit(&mut self, Tag { id, shard, is_repeated, .. }: Tag) -> bool {
        // The relay judges a repeated message by its rank.
        let may_be_known = is_repeated && shard == 0 && self.started.elapsed() <= START_TIME;
        if may_be_known && !self.positions.contains_key(&id.source) {
            return false;
        }
        let (mark, position) = (self.positions.entry(id.source).or_default(), (id.number, id.part));
        let is_next = position > *mark;
        *mark = position.max(*mark);
        is_next || id.source == 0
    }
}

impl Arrivals {
    /// Waits until the earlier calls are delivered.
    pub(super) async fn begin_delivery(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.delivering).lock_owned().await
    }

    /// Returns the id of the last delivered message in each run of one source.
    pub(super) async fn deliver<F: Future<Output = ()>>(
        &self,
        _delivering: OwnedMutexGuard<()>,
        mut messages: Vec<Tagged>,
        deliver: impl FnOnce(Vec<Published>) -> F,
    ) -> Vec<MessageId> {
        {
            let mut admitted = self.admitted.lock();
            messages.retain(|(tag, _)| admitted.admit(*tag));
        }
        let same_source = |one: &Tagged, next: &Tagged| one.0.id.source == next.0.id.source;
        let runs = messages.chunk_by(same_source).filter_map(<[_]>::last);
        let last_ids: Vec<_> = runs.map(|(tag, _)| tag.id).collect();
        if !messages.is_empty() {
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

    #[tokio::test(start_paused = true)]
    async fn a_message_that_is_repeated_or_late_is_dropped() {
        let mut marks = HighWaterMarks::default();
        let mut admit = |source, number, is_repeated| {
            let id = MessageId { source, number, part: 0 };
            marks.admit(Tag { id, is_repeated, ..Tag::default() })
        };
        assert!(!admit(7, 1, true), "the node may have delivered it before its start");
        assert!(admit(7, 2, false) && !admit(7, 2, true), "a new leader has sent it again");
        assert!(admit(7, 4, true) && !admit(7, 3, false), "a later one has overtaken it");
        assert!(admit(0, 0, false) && admit(0, 0, false), "an earlier release has sent them");
        tokio::time::advance(2 * START_TIME).await;
        assert!(admit(8, 1, true));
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
