//! On the publisher's node: takes messages to the leader, or to all nodes if there is none.
//!
//! Plain messages travel in *lanes*. A lane numbers its messages, and has one call in flight. Its
//! next call carries the messages of all publishers that have come meanwhile. On a slow network
//! that wait would be another round trip, so a small publisher gets a lane of its own there.
//!
//! # Invariants
//! - A failed call is repeated, because receivers drop the messages that they already have.
//! - A call has failed too if its leader is lost before the messages have come back to this node.
//! - A call waits as long as its leader lives, so a slow node paces publishers.
//! - Without a leader, publishers wait once for the next one, for [`STALL_TIME`].
//! - A call that a live leader keeps refusing is given up after the same time.

use std::{future::pending, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep},
};

use super::{
    super::{
        LAST_PART, PubSub, of_command,
        outboxes::{STALL_TIME, bytes_of, calls},
    },
    POLL,
};
use crate::{
    error::{Error, NodeRef, Result},
    raft::{MessageCall, MessageId, Node, Purpose, Tag, Tagged},
    service::Published,
};

/// The most lanes besides the shared one.
const OWN_LANES: usize = 64;
/// The most bytes that a publisher sends to the leader before it is known to have room for them.
const SMALL_BYTES: usize = 64 * 1024;
/// The longest call to a leader that lives.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The id of a lane's last message.
struct Lane(MessageId);

impl Lane {
    fn new() -> Self {
        Self(MessageId { source: rand::random::<u64>() | 1, ..MessageId::default() })
    }

    fn tag(&mut self, messages: Vec<Published>) -> Vec<Tagged> {
        let tag = |message| {
            self.0.number += 1;
            (Tag { id: self.0, ..Tag::default() }, message)
        };
        messages.into_iter().map(tag).collect()
    }
}

pub(super) struct Lanes {
    shared: Mutex<SharedLane>,
    idle: Mutex<Vec<Lane>>,
    own: Semaphore,
    /// Since when no leader has taken a call.
    leaderless_since: Mutex<Option<Instant>>,
}

struct SharedLane {
    lane: Lane,
    messages: Vec<Tagged>,
    publishers: Vec<oneshot::Sender<()>>,
    is_sending: bool,
}

impl Default for Lanes {
    fn default() -> Self {
        let (messages, publishers, idle, leaderless_since) = Default::default();
        let shared = SharedLane { lane: Lane::new(), messages, publishers, is_sending: false };
        Self { shared: Mutex::new(shared), idle, own: Semaphore::new(OWN_LANES), leaderless_since }
    }
}

impl Lanes {
    /// Repeats a call until it succeeds. Returns false once it has failed for [`STALL_TIME`], or
    /// all calls have.
    async fn repeat<F: Future<Output = bool>>(&self, call: impl Fn() -> F) -> bool {
        let mut first_failure = None;
        while !call().await {
            let own = *first_failure.get_or_insert_with(Instant::now);
            let of_all = *self.leaderless_since.lock().get_or_insert_with(Instant::now);
            if own.min(of_all).elapsed() >= STALL_TIME {
                return false;
            }
            sleep(POLL).await;
        }
        *self.leaderless_since.lock() = None;
        true
    }
}

impl PubSub {
    /// As [`Messaging::relay`](crate::service::Messaging::relay).
    pub(in crate::service) async fn publish(
        self: &Arc<Self>,
        messages: Vec<Published>,
        awaits_delivery: bool,
    ) {
        let is_far = |node: &Arc<Node>| !node.is_leader() && node.peers().round_trips().are_slow();
        let wants_own =
            self.host.node().is_some_and(is_far) && Published::bytes_of(&messages) <= SMALL_BYTES;
        let last = match wants_own.then(|| self.relay.lanes.own.try_acquire().ok()).flatten() {
            Some(_permit) => {
                let mut lane = self.relay.lanes.idle.lock().pop().unwrap_or_else(Lane::new);
                self.submit_plain(lane.tag(messages)).await;
                let last = lane.0;
                self.relay.lanes.idle.lock().push(lane);
                last
            }
            None => self.join_shared_lane(messages).await,
        };
        self.arrivals.expect(last, awaits_delivery).await;
    }

    /// Returns the id of the last message, once all have their place.
    async fn join_shared_lane(self: &Arc<Self>, messages: Vec<Published>) -> MessageId {
        let (publisher, submitted) = oneshot::channel();
        let last = {
            let mut shared = self.relay.lanes.shared.lock();
            let messages = shared.lane.tag(messages);
            shared.messages.extend(messages);
            shared.publishers.push(publisher);
            if !std::mem::replace(&mut shared.is_sending, true) {
                tokio::spawn(Arc::clone(self).drain_shared_lane());
            }
            shared.lane.0
        };
        // The sender is only dropped.
        let _ = submitted.await;
        last
    }

    async fn drain_shared_lane(self: Arc<Self>) {
        loop {
            let (messages, _publishers) = {
                let mut shared = self.relay.lanes.shared.lock();
                if shared.publishers.is_empty() {
                    return shared.is_sending = false;
                }
                (std::mem::take(&mut shared.messages), std::mem::take(&mut shared.publishers))
            };
            self.submit_plain(messages).await;
        }
    }

    async fn submit_plain(self: &Arc<Self>, messages: Vec<Tagged>) {
        for messages in calls(&messages) {
            if self.log_source().is_none() || !self.submit(Purpose::Order, messages).await {
                self.repeat_recent().await;
                self.relay(messages).await;
            }
        }
    }

    /// As [`Messaging::publish_deferred`](crate::service::Messaging::publish_deferred).
    pub(in crate::service) async fn publish_deferred(
        self: &Arc<Self>,
        revision: u64,
        messages: Vec<Published>,
    ) {
        let Some(source) = self.shard() else { return };
        let messages = of_command(source, revision, messages);
        // An empty call waits for the place, so that large ones do not wait in the leader's memory.
        let first = (bytes_of(&messages) > 4 * SMALL_BYTES).then_some(&[][..]);
        let all: Vec<_> = first.into_iter().chain(calls(&messages)).collect();
        let mut has_place = true;
        for (index, messages) in all.iter().enumerate() {
            let next_bytes = all.get(index + 1).map_or(0, |next| bytes_of(next) as u64);
            has_place = has_place
                && self.submit(Purpose::Deferred { revision, next_bytes }, messages).await;
            if !has_place {
                // A live leader that has refused them is still sending the earlier ones.
                if self.host.node().is_some_and(|node| node.live_leader().is_none()) {
                    self.repeat_recent().await;
                }
                self.relay(messages).await;
            }
        }
        self.arrivals.wait_for(MessageId { source, number: revision, part: LAST_PART }).await;
    }

    /// Returns whether a leader has relayed the messages.
    async fn submit(self: &Arc<Self>, purpose: Purpose, messages: &[Tagged]) -> bool {
        let Some(node) = self.host.node() else { return false };
        self.relay.lanes.repeat(|| self.submit_once(node, purpose, messages)).await
    }

    async fn submit_once(
        self: &Arc<Self>,
        node: &Node,
        purpose: Purpose,
        messages: &[Tagged],
    ) -> bool {
        let leader = match node.is_leader() {
            true => None,
            false if let Some(leader) = node.live_leader() => Some(leader),
            false => return false,
        };
        let leader = leader.as_ref();
        let relayed = async {
            let call = MessageCall { purpose, messages: messages.to_vec() };
            self.call_leader(node, leader, call).await?;
            // The leader keeps the place of deferred messages only while the next call comes soon.
            let is_last = !matches!(purpose, Purpose::Deferred { next_bytes: 1.., .. });
            if let Some((last, _)) = messages.last().filter(|_| is_last)
                && !self.arrivals.wait_for(last.id).await
            {
                // They are late, or they were dropped, or the leader is lost. Only it can tell.
                let probe = MessageCall { purpose: Purpose::Order, messages: Vec::new() };
                tokio::select! {
                    biased;
                    () = self.arrivals.arrival_of(last.id) => {}
                    sent = self.call_leader(node, leader, probe) => sent?,
                }
            }
            Ok::<_, Error>(())
        };
        let is_gone = async {
            let Some(leader) = leader else { return pending().await };
            while node.live_leader().is_some_and(|live| live.id == leader.id) {
                sleep(POLL).await;
            }
        };
        tokio::select! {
            biased;
            relayed = relayed => relayed.is_ok(),
            () = is_gone => false,
        }
    }

    /// Makes one call to the leader, which is this node if `leader` is `None`.
    async fn call_leader(
        self: &Arc<Self>,
        node: &Node,
        leader: Option<&NodeRef>,
        call: MessageCall,
    ) -> Result<()> {
        let Some(leader) = leader else { return self.sequence(call).await.map(drop) };
        // The leader must not overtake the messages that this node has sent by itself.
        while !self.outboxes.are_drained() {
            sleep(POLL).await;
        }
        let preview = node.client(leader).publish(call, Instant::now() + CALL_TIMEOUT).await?;
        if !preview.is_empty() {
            // It has messages of other publishers, so it goes on if this one leaves.
            let this = Arc::clone(self);
            tokio::spawn(async move { this.deliver(preview, true).await });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// The leader refuses deferred messages that have lost their place, and takes all others.
    #[tokio::test(start_paused = true)]
    async fn a_refused_call_ends_although_other_calls_succeed() {
        let (lanes, begun) = (Lanes::default(), Instant::now());
        let others = async {
            let mut ticks = tokio::time::interval(POLL);
            while ticks.tick().await < begun + 2 * STALL_TIME {
                assert!(lanes.repeat(|| ready(true)).await);
            }
        };
        let refused = async { (lanes.repeat(|| ready(false)).await, begun.elapsed()) };
        assert_eq!(tokio::join!(others, refused).1, (false, STALL_TIME));
    }

    #[tokio::test(start_paused = true)]
    async fn publishers_wait_for_a_leader_once() {
        let (lanes, begun) = (Lanes::default(), Instant::now());
        for _ in 0..3 {
            assert!(!lanes.repeat(|| ready(false)).await);
        }
        assert_eq!(begun.elapsed(), STALL_TIME);
    }
}
