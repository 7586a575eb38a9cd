//! Pub/Sub messages on their way to the subscribers on other members.
//!
//! # Purpose
//! A subscriber may be connected to any node, so each message goes to every other member. This is
//! the simplest way that is sound: no node has to know who listens elsewhere, and a member without
//! subscribers drops the message. Messages do not belong in the log: nobody reads them later, and
//! each would cost a sync on every node.
//!
//! # Invariants
//! - Each member has a queue of its own, with a limit in bytes. While it is full, publishers wait
//!   in the order of their arrival (backpressure).
//! - No publisher waits for a *stalled* member, whose latest call has failed or is late. Messages
//!   beyond the limit are then lost for the subscribers on that member.
//! - A member gets one call at a time, so messages arrive in their order.
//! - A failed call is not repeated, so a message arrives at most once.
//!
//! # Not here
//! The subscribers (`api::redis`).

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::{Instant, sleep, timeout_at},
};

use crate::{
    admission::transfer_time,
    error::{NodeRef, Result},
    raft::node::Node,
    threshold,
};

/// The most bytes that wait for one member. A larger message waits alone.
const MAX_WAITING_BYTES: usize = crate::admission::accounts::MEMBER_OUTBOX.fixed();
threshold! {
    /// The most bytes in one call. A single message always fits.
    const MAX_CALL_BYTES = 4 * 1024 * 1024, at least 256;
}
/// What a message takes besides its content, in bytes.
const MESSAGE_BYTES: usize = 64;
/// How long a member may take for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A call is late, and its member stalled, after this time plus the time to transfer its bytes.
const STALL_TIME: Duration = Duration::from_secs(1);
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
    /// Copies a message. The arguments of a request share its read buffer, and would retain all of
    /// it.
    pub fn copied(channel: &[u8], message: &[u8]) -> Self {
        let [channel, message] = [channel, message].map(Bytes::copy_from_slice);
        Self { channel, message }
    }

    fn bytes(&self) -> usize {
        MESSAGE_BYTES + self.channel.len() + self.message.len()
    }

    /// The bytes that the message takes of a queue's limit. A message above the limit takes all.
    fn permits(&self) -> usize {
        self.bytes().min(MAX_WAITING_BYTES)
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
    /// Whether a task runs `send_all` for this outbox.
    is_sending: bool,
    /// Each waiting publisher holds a clone, so the reference count shows whether any waits.
    window: Arc<SendWindow>,
}

/// The flow control of an outbox.
#[derive(Debug)]
struct SendWindow {
    free_bytes: Semaphore,
    is_stalled: watch::Sender<bool>,
}

impl Default for SendWindow {
    fn default() -> Self {
        Self {
            free_bytes: Semaphore::new(MAX_WAITING_BYTES),
            is_stalled: watch::Sender::new(false),
        }
    }
}

impl SendWindow {
    /// Waits until a message fits into the queue. `None` if the queue is full and the member is
    /// stalled.
    async fn reserve(&self, published: &Published) -> Option<SemaphorePermit<'_>> {
        let permits = published.permits() as u32;
        if let Ok(permit) = self.free_bytes.try_acquire_many(permits) {
            return Some(permit);
        }
        let mut is_stalled = self.is_stalled.subscribe();
        tokio::select! {
            biased;
            permit = self.free_bytes.acquire_many(permits) => permit.ok(),
            _ = is_stalled.wait_for(|is_stalled| *is_stalled) => None,
        }
    }

    fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.send_if_modified(|was| std::mem::replace(was, is_stalled) != is_stalled);
    }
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
    /// Takes the messages for the next call.
    fn take(&mut self) -> Vec<Published> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.messages.front().map(Published::bytes)
            && (taken.is_empty() || bytes + next <= MAX_CALL_BYTES.get())
        {
            bytes += next;
            taken.extend(self.messages.pop_front());
        }
        self.window.free_bytes.add_permits(taken.iter().map(Published::permits).sum());
        MAX_CALL_BYTES.note_if(|| !self.messages.is_empty());
        taken
    }
}

impl Relay {
    /// Queues a message for a member once it fits, or drops it if the member is stalled. Returns
    /// true if the caller must start [`Self::send_all`].
    pub async fn queue(&self, to: u64, published: &Published) -> bool {
        let window = Arc::clone(&self.0.lock().by_member.entry(to).or_default().window);
        let is_reserved = window.reserve(published).await.map(SemaphorePermit::forget).is_some();
        let mut outboxes = self.0.lock();
        // Under the lock, so that the task that sends does not count this publisher any more.
        drop(window);
        let Some(outbox) = outboxes.by_member.get_mut(&to).filter(|_| is_reserved) else {
            outboxes.lose();
            return false;
        };
        outbox.messages.push_back(published.clone());
        !std::mem::replace(&mut outbox.is_sending, true)
    }

    /// Sends the messages for a member until none is left.
    pub async fn send_all<T, F: Future<Output = Result<T>>>(
        &self,
        to: u64,
        send: impl Fn(Vec<Published>, Instant) -> F,
    ) {
        while let Some((messages, window)) = self.next(to) {
            let lost = messages.len();
            let bytes = messages.iter().map(Published::bytes).sum();
            let transferred = Instant::now() + transfer_time(bytes);
            let mut call = pin!(send(messages, transferred + CALL_TIMEOUT).map(Result::err));
            // A late call marks the member as stalled, but runs on until its own deadline.
            let timely = timeout_at(transferred + STALL_TIME, &mut call).await;
            window.set_stalled(!matches!(timely, Ok(None)));
            let error = match timely {
                Ok(error) => error,
                Err(_) => call.await,
            };
            if let Some(error) = error {
                tracing::debug!(lost, %error, "a member did not accept Pub/Sub messages");
                sleep(FAILURE_PAUSE).await;
            }
        }
    }

    /// The messages for the next call to a member. `None` ends the sending.
    fn next(&self, to: u64) -> Option<(Vec<Published>, Arc<SendWindow>)> {
        let outboxes = &mut self.0.lock().by_member;
        // Only the task that sends removes the outbox.
        debug_assert!(outboxes.contains_key(&to), "two tasks send messages to one member");
        let outbox = outboxes.get_mut(&to)?;
        if !outbox.messages.is_empty() {
            return Some((outbox.take(), Arc::clone(&outbox.window)));
        }
        outbox.is_sending = false;
        // The member may be back before the next burst.
        outbox.window.set_stalled(false);
        if Arc::strong_count(&outbox.window) == 1 {
            outboxes.remove(&to);
        }
        None
    }
}

impl Node {
    /// Sends a message to the subscribers on all other members. Waits while a queue is full. A
    /// stalled member may miss the message.
    pub async fn relay(self: &Arc<Self>, published: &Published) {
        let me = self.peers.local_node().raft_id;
        let members = self.effective_membership();
        for (id, member) in members.nodes().filter(|(id, _)| **id != me) {
            if self.relay.queue(*id, published).await {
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
    use crate::error::Error;

    const MIB: usize = 1024 * 1024;

    #[derive(Clone, Copy)]
    enum Member {
        Healthy,
        Dead,
        Frozen,
    }

    impl Member {
        async fn call(self, deadline: Instant) -> Result<()> {
            match self {
                Self::Healthy => tokio::time::advance(STALL_TIME / 2).map(Ok).await,
                Self::Dead => Err(Error::Shutdown),
                Self::Frozen => {
                    timeout_at(deadline, std::future::pending()).await.map_err(|_| Error::Shutdown)
                }
            }
        }
    }

    /// Publishes messages of these sizes to a member. Returns how long the publisher has waited,
    /// and the numbers of the messages in each call.
    async fn burst(sizes: &[usize], member: Member) -> (Duration, Vec<Vec<u8>>) {
        let (relay, calls) = (Arc::new(Relay::default()), Arc::new(Mutex::new(Vec::new())));
        let (begun, mut senders) = (Instant::now(), tokio::task::JoinSet::new());
        for (number, bytes) in (0..).zip(sizes) {
            if relay.queue(7, &Published::copied(&[number], &vec![0; *bytes])).await {
                let (relay, calls) = (Arc::clone(&relay), Arc::clone(&calls));
                let send = move |messages: Vec<Published>, deadline| {
                    calls.lock().push(messages.iter().map(|one| one.channel[0]).collect());
                    member.call(deadline)
                };
                senders.spawn(async move { relay.send_all(7, send).await });
            }
        }
        let waited = begun.elapsed();
        senders.join_all().await;
        assert!(relay.0.lock().by_member.is_empty());
        (waited, std::mem::take(&mut *calls.lock()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_publisher_waits_for_a_member_that_makes_progress() {
        let (waited, calls) = burst(&[MIB; 60], Member::Healthy).await;
        assert!(calls.concat().into_iter().eq(0..60));
        assert!(waited > CALL_TIMEOUT, "{waited:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_member_delays_a_publisher_at_most_once() {
        let late = STALL_TIME + transfer_time(MAX_CALL_BYTES.get());
        for (member, most) in [(Member::Dead, Duration::ZERO), (Member::Frozen, late)] {
            let (waited, calls) = burst(&[MIB; 60], member).await;
            assert!(waited <= most, "{waited:?}");
            assert!(calls.concat().len() * MIB <= MAX_WAITING_BYTES + MAX_CALL_BYTES.get());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_message_takes_a_call_of_its_own() {
        let sizes = [1, 1, MAX_CALL_BYTES.get(), 1, 2 * MAX_WAITING_BYTES, 1];
        let (_, calls) = burst(&sizes, Member::Healthy).await;
        assert_eq!(calls, [vec![0, 1], vec![2], vec![3], vec![4], vec![5]]);
    }
}
