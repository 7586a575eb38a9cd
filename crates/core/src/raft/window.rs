//! Backpressure for a task that sends messages, such as log entries or forwarded commands: counts
//! the messages in flight, and their bytes.
//!
//! The task waits until the window opens, and then holds a `Slot` while its message is in flight.
//! No message may follow an *exclusive* one. The proposer keeps an entry exclusive until the entry
//! is on this node's disk, because openraft may refuse it before, and no entry may overtake a
//! retry.

use std::sync::Arc;

use tokio::sync::watch;

use crate::threshold;

threshold! {
    /// Messages overlap only while those in flight have fewer bytes. So overlap adds little to the
    /// memory that one message of the largest size takes.
    const OVERLAP_BYTES = 1024 * 1024, at least 1;
}

/// The messages in flight. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Window(Arc<watch::Sender<InFlight>>);

#[derive(Debug, Default)]
struct InFlight {
    count: usize,
    bytes: usize,
    /// The number of the newest message.
    newest: u64,
    /// Whether no message may follow the newest one yet.
    is_exclusive: bool,
}

/// A message in flight, until this is dropped.
#[derive(Debug)]
pub struct Slot {
    window: Window,
    number: u64,
    bytes: usize,
}

impl Window {
    /// Waits until another message may start: the newest message is not exclusive, and fewer than
    /// `always` messages are in flight, or fewer than `most` with less than `OVERLAP_BYTES` in
    /// total.
    pub async fn opens(&self, always: usize, most: usize) {
        let is_open = |now: &InFlight| {
            let may_overlap = now.count < most && now.bytes < OVERLAP_BYTES.get();
            OVERLAP_BYTES.note_if(|| (always..most).contains(&now.count) && !may_overlap);
            !now.is_exclusive && (now.count < always || may_overlap)
        };
        // The sender lives as long as self: waiting cannot fail.
        let _ = self.0.subscribe().wait_for(is_open).await;
    }

    /// The number of messages in flight.
    pub fn count(&self) -> usize {
        self.0.borrow().count
    }

    /// Counts a message.
    pub fn enter(&self, bytes: usize) -> Slot {
        self.add(bytes, false)
    }

    /// Counts a message that no other may follow until it ends, or is [shared](Self::share).
    pub(crate) fn enter_exclusively(&self, bytes: usize) -> Slot {
        self.add(bytes, true)
    }

    /// The number of the newest message, if it is exclusive.
    pub(crate) fn exclusive(&self) -> Option<u64> {
        let now = self.0.borrow();
        now.is_exclusive.then_some(now.newest)
    }

    /// Lets other messages follow the one with this number.
    pub(crate) fn share(&self, number: u64) {
        self.0
            .send_if_modified(|now| now.newest == number && std::mem::take(&mut now.is_exclusive));
    }

    fn add(&self, bytes: usize, is_exclusive: bool) -> Slot {
        let mut number = 0;
        self.0.send_if_modified(|now| {
            number = now.newest + 1;
            let (count, bytes) = (now.count + 1, now.bytes + bytes);
            *now = InFlight { count, bytes, newest: number, is_exclusive };
            // A new message cannot open the window, so no waiter is woken.
            false
        });
        Slot { window: self.clone(), number, bytes }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.window.0.send_modify(|now| {
            now.count -= 1;
            now.bytes -= self.bytes;
            now.is_exclusive &= now.newest != self.number;
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn is_open(window: &Window, always: usize, most: usize) -> bool {
        window.opens(always, most).now_or_never().is_some()
    }

    #[test]
    fn only_small_messages_overlap() {
        let window = Window::default();
        let _small = [window.enter(100), window.enter(100)];
        assert_eq!([2, 3].map(|most| is_open(&window, 1, most)), [false, true]);
        let large = window.enter(OVERLAP_BYTES.get());
        assert_eq!([3, 4].map(|always| is_open(&window, always, 32)), [false, true]);
        drop(large);
        assert!(is_open(&window, 1, 32));
    }

    #[test]
    fn no_message_overtakes_an_exclusive_one() {
        let window = Window::default();
        let first = window.enter_exclusively(1);
        assert!(!is_open(&window, 1, 32));
        let number = window.exclusive().unwrap();
        window.share(number);
        assert!(is_open(&window, 1, 32));
        let second = window.enter_exclusively(1);
        window.share(number);
        drop(first);
        assert!(!is_open(&window, 1, 32), "only the second message can end its exclusion");
        drop(second);
        assert!(is_open(&window, 1, 1));
    }
}
