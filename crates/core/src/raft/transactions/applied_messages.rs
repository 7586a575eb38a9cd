//! The Pub/Sub messages that this node has applied, on their way to its own subscribers.
//!
//! A task of its own delivers them, so that apply does not pay for thousands of subscribers.
//!
//! # Invariants
//! - No message is dropped once a client has subscribed. A snapshot leaves a [`Delivered::Gap`].
//! - Apply waits while the task is [`MAX_BYTES`] behind. The task waits for no subscriber.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use tokio::sync::{Mutex, mpsc, watch};

use crate::state::Published;

/// The most bytes that wait, besides those of one entry.
const MAX_BYTES: u64 = 4 * 1024 * 1024;
/// From this size on, a message is not copied: it is most of the log entry that it retains.
const LARGE_BYTES: usize = 1024 * 1024;

/// What the subscribers on a node get.
#[derive(Debug)]
pub enum Delivered {
    /// The messages of a log entry.
    Logged(Vec<Published>),
    /// Messages that another node has sent. It waits while they are delivered.
    Sent(Vec<Published>),
    /// The node has skipped entries, so its subscribers may have missed messages.
    Gap,
}

/// The queue between apply and the delivery. Its counters are bytes since the node's start.
#[derive(Debug)]
pub struct AppliedMessages {
    /// Each item has the value of `added` after it.
    sender: mpsc::UnboundedSender<(Delivered, u64)>,
    receiver: Mutex<mpsc::UnboundedReceiver<(Delivered, u64)>>,
    has_subscribers: AtomicBool,
    added: AtomicU64,
    delivered: watch::Sender<u64>,
}

impl Default for AppliedMessages {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        let (has_subscribers, added, delivered) = Default::default();
        Self { sender, receiver: Mutex::new(receiver), has_subscribers, added, delivered }
    }
}

impl AppliedMessages {
    /// Keeps the messages from now on, because a client is about to subscribe.
    pub fn expect_subscriber(&self) {
        self.has_subscribers.store(true, SeqCst);
    }

    /// Adds the messages of an entry.
    pub(crate) fn add<'a>(&self, messages: impl Iterator<Item = &'a Published>) {
        if !self.has_subscribers.load(SeqCst) {
            return;
        }
        let copied = |one: &Published| match one.message.len() < LARGE_BYTES {
            true => Published::copied(&one.channel, &one.message),
            false => one.clone(),
        };
        let messages: Vec<_> = messages.map(copied).collect();
        if !messages.is_empty() {
            self.push(Published::bytes_of(&messages) as u64, Delivered::Logged(messages));
        }
    }

    /// Reports that a snapshot replaces entries that this node has not applied.
    pub(crate) fn skip(&self) {
        if self.has_subscribers.load(SeqCst) {
            self.push(1, Delivered::Gap);
        }
    }

    fn push(&self, bytes: u64, item: Delivered) {
        // `self` has the receiver, so sending cannot fail.
        drop(self.sender.send((item, self.added.fetch_add(bytes, SeqCst) + bytes)));
    }

    /// Waits until apply may go on.
    pub(crate) async fn wait_for_capacity(&self) {
        self.wait_for(self.added.load(SeqCst).saturating_sub(MAX_BYTES)).await;
    }

    /// Waits until the subscribers have all messages that this node has applied by now.
    pub async fn flush(&self) {
        self.wait_for(self.added.load(SeqCst)).await;
    }

    async fn wait_for(&self, bytes: u64) {
        if *self.delivered.borrow() < bytes {
            drop(self.delivered.subscribe().wait_for(|delivered| *delivered >= bytes).await);
        }
    }

    /// Delivers all messages in their order. Once this is dropped, nothing waits for it any more.
    pub async fn deliver<F: Future<Output = ()>>(&self, deliver: impl Fn(Delivered) -> F) {
        let (_stopped, mut receiver) = (StopGuard(self), self.receiver.lock().await);
        while let Some((item, added)) = receiver.recv().await {
            deliver(item).await;
            self.delivered.send_replace(added);
        }
    }
}

/// Releases apply when the node stops.
struct StopGuard<'a>(&'a AppliedMessages);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.has_subscribers.store(false, SeqCst);
        self.0.delivered.send_replace(u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn apply_waits_only_for_a_delivery_that_is_far_behind() {
        let queue = AppliedMessages::default();
        let half = [Published::copied(b"news", &vec![0; MAX_BYTES as usize / 2])];
        let waits = || queue.wait_for_capacity().now_or_never().is_none();
        (0..3).for_each(|_| queue.add(half.iter()));
        assert!(!waits() && queue.flush().now_or_never().is_some(), "nobody has subscribed");
        queue.expect_subscriber();
        queue.add(half.iter());
        assert!(!waits() && queue.flush().now_or_never().is_none());
        queue.add(half.iter());
        assert!(waits());
        let mut stuck = Box::pin(queue.deliver(|_| std::future::pending()));
        assert!((&mut stuck).now_or_never().is_none() && waits());
        drop(stuck);
        assert!(!waits(), "the node stops");
    }
}
