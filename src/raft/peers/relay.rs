//! Messages that clients publish, on their way to the subscribers on other members.
//!
//! # Purpose
//! A subscriber may be connected to any node, so each message goes to every other member. This is
//! the simplest way that is sound: no node has to know who listens elsewhere, and a member without
//! subscribers drops the message. Messages do not belong in the log: nobody reads them later, and
//! each would cost a sync on every node.
//!
//! # Invariants
//! - A publisher never waits. Each member has a queue of its own, with a limit in bytes. Messages
//!   beyond it are lost for the subscribers on that member.
//! - A member gets one call at a time, so messages arrive in their order.
//! - A failed call is not repeated, so a message arrives at most once.
//!
//! # Not here
//! The subscribers (`api::redis`).

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    error::{NodeRef, Result},
    raft::node::Node,
    raft::transfer_time,
    state::MAX_VALUE_BYTES,
    threshold,
};

/// The most bytes that wait for one member.
const MAX_WAITING_BYTES: usize = 8 * 1024 * 1024;
threshold! {
    /// The most bytes in one call. A single message always fits.
    const MAX_CALL_BYTES = 4 * 1024 * 1024, at least 256;
}
/// What a message takes besides its content, in bytes.
const MESSAGE_BYTES: usize = 64;
/// How long a member may take for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed call.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// The least time between two warnings of lost messages.
const WARNING_PAUSE: Duration = Duration::from_secs(10);

/// A message that a client published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    /// The name of the channel.
    pub channel: Bytes,
    /// The message.
    pub message: Bytes,
}

impl Published {
    /// A message with memory of its own. Arguments of a request share the buffer that it was read
    /// into.
    pub fn copied(channel: &[u8], message: &[u8]) -> Self {
        let [channel, message] = [channel, message].map(Bytes::copy_from_slice);
        Self { channel, message }
    }

    fn bytes(&self) -> usize {
        MESSAGE_BYTES + self.channel.len() + self.message.len()
    }
}

/// The messages for other members.
#[derive(Debug, Default)]
pub struct Relay(Mutex<Outboxes>);

#[derive(Debug, Default)]
struct Outboxes {
    /// By the Raft id of the member. An outbox exists while messages are on their way to it.
    by_member: BTreeMap<u64, Outbox>,
    /// The messages that had no room since the last warning.
    lost: u64,
    warned_at: Option<Instant>,
}

/// The messages that wait for a member.
#[derive(Debug, Default)]
struct Outbox {
    messages: VecDeque<Published>,
    bytes: usize,
    /// The bytes of the largest message so far.
    largest: usize,
}

impl Outboxes {
    /// Counts a lost message, and warns if there was no warning lately.
    fn lose(&mut self) {
        self.lost += 1;
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_PAUSE) {
            self.warned_at = Some(Instant::now());
            tracing::warn!(
                lost = std::mem::take(&mut self.lost),
                "other members accept Pub/Sub messages too slowly; their subscribers miss some"
            );
        }
    }
}

impl Outbox {
    /// Adds a message. Returns false if it has no room.
    fn push(&mut self, published: Published) -> bool {
        let bytes = self.bytes + published.bytes();
        // One large message does not count.
        let largest = self.largest.max(published.bytes());
        let fits = bytes <= MAX_WAITING_BYTES + if largest > MAX_VALUE_BYTES { largest } else { 0 };
        if fits {
            (self.bytes, self.largest) = (bytes, largest);
            self.messages.push_back(published);
        }
        fits
    }

    /// Takes the messages for the next call.
    fn take(&mut self) -> Vec<Published> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.messages.front().map(Published::bytes)
            && (taken.is_empty() || bytes + next <= MAX_CALL_BYTES.get())
        {
            bytes += next;
            taken.extend(self.messages.pop_front());
        }
        self.bytes -= bytes;
        debug_assert!(
            self.bytes <= MAX_WAITING_BYTES + self.largest
                && self.messages.is_empty() == (self.bytes == 0),
            "the queue of a member miscounts its bytes"
        );
        MAX_CALL_BYTES.note_if(|| !self.messages.is_empty());
        taken
    }
}

impl Relay {
    /// Queues a message for a member. Returns true if the caller must start to send.
    pub fn queue(&self, to: u64, published: Published) -> bool {
        let mut outboxes = self.0.lock();
        let is_new = !outboxes.by_member.contains_key(&to);
        if !outboxes.by_member.entry(to).or_default().push(published) {
            outboxes.lose();
        }
        is_new
    }

    /// Sends the messages for a member until none is left.
    pub async fn send_all<T, F: Future<Output = Result<T>>>(
        &self,
        to: u64,
        send: impl Fn(Vec<Published>, Instant) -> F,
    ) {
        while let Some(messages) = self.next(to) {
            let lost = messages.len();
            let bytes = messages.iter().map(Published::bytes).sum();
            let deadline = Instant::now() + CALL_TIMEOUT + transfer_time(bytes);
            if let Some(error) = send(messages, deadline).await.err() {
                tracing::debug!(lost, %error, "a member did not accept Pub/Sub messages");
                sleep(FAILURE_PAUSE).await;
            }
        }
    }

    /// The messages for the next call to a member. `None` ends the sending.
    fn next(&self, to: u64) -> Option<Vec<Published>> {
        let outboxes = &mut self.0.lock().by_member;
        // Only the task that sends removes the outbox.
        debug_assert!(outboxes.contains_key(&to), "two tasks send messages to one member");
        let messages = outboxes.get_mut(&to)?.take();
        if messages.is_empty() {
            outboxes.remove(&to);
            return None;
        }
        Some(messages)
    }
}

impl Node {
    /// Sends a message to the subscribers on all other members. Never waits, and the message may be
    /// lost.
    pub fn relay(self: &Arc<Self>, published: &Published) {
        let me = self.peers.local_node().raft_id;
        let members = self.effective_membership();
        for (id, member) in members.nodes().filter(|(id, _)| **id != me) {
            if self.relay.queue(*id, published.clone()) {
                let to = NodeRef { id: *id, name: member.name.clone() };
                let node = Arc::clone(self);
                tokio::spawn(async move {
                    let client = node.client(&to);
                    node.relay
                        .send_all(to.id, |messages, deadline| client.publish(messages, deadline))
                        .await;
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(number: usize, bytes: usize) -> Published {
        Published::copied(number.to_string().as_bytes(), &vec![b'x'; bytes])
    }

    #[test]
    fn messages_for_a_slow_member_are_limited_and_keep_their_order() {
        let relay = Relay::default();
        let started: Vec<_> = (0..100).map(|n| relay.queue(7, message(n, 100 * 1024))).collect();
        assert_eq!(started.iter().position(|starts| *starts), Some(0));
        assert_eq!(started.iter().filter(|starts| **starts).count(), 1);
        let mut taken = Vec::new();
        while let Some(messages) = relay.next(7) {
            assert!(messages.iter().map(Published::bytes).sum::<usize>() <= MAX_CALL_BYTES.get());
            taken.extend(messages);
        }
        assert_eq!(taken.len(), MAX_WAITING_BYTES / message(10, 100 * 1024).bytes());
        assert!(taken.iter().enumerate().all(|(n, one)| *one.channel == *n.to_string().as_bytes()));
        assert!(relay.queue(7, message(0, 1)), "nothing is sent any more");
    }

    #[test]
    fn a_large_message_takes_a_call_of_its_own() {
        let relay = Relay::default();
        let large = MAX_CALL_BYTES.get() + 1;
        [1, large, 1].into_iter().enumerate().for_each(|(n, bytes)| {
            relay.queue(7, message(n, bytes));
        });
        let calls: Vec<_> = std::iter::from_fn(|| relay.next(7)).map(|one| one.len()).collect();
        assert_eq!(calls, [1, 1, 1]);
    }
}
