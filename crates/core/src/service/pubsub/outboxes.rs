//! Pub/Sub messages on their way to the subscribers on other nodes.
//!
//! # Invariants
//! - Each node has an outbox of its own, with a limit in bytes. While it is full, publishers wait
//!   in the order of their arrival (backpressure).
//! - No publisher waits for a read replica, or for a *stalled* node, whose latest call has failed
//!   or is late. Messages beyond the limit are then lost for the subscribers on that node.
//! - A node gets one call at a time, so messages arrive in their order. A failed call is not
//!   repeated.
//! - An outbox belongs to a Raft id, because a wiped node shares its address with the member that
//!   it replaces.

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::{Instant, sleep, timeout_at},
};

use crate::{
    admission::transfer_time,
    error::Result,
    raft::{Rank, Tagged},
    threshold,
};

/// The most bytes that wait for one member. A larger message waits alone.
const MAX_WAITING_BYTES: usize = 8 * 1024 * 1024;
threshold! {
    /// The most bytes in one call. A single message always fits.
    const MAX_CALL_BYTES = 4 * 1024 * 1024, at least 256;
}
/// The most bytes that are queued in one step, so that all nodes get a burst at the same pace.
const PORTION_BYTES: usize = 64 * 1024;
/// With more bytes in an outbox, the bandwidth matters more than a round trip.
const MAX_PREVIEW_BYTES: usize = 1024 * 1024;
/// How long a member may take for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A call is late, and its member stalled, after this time plus the time to transfer its bytes.
pub(super) const STALL_TIME: Duration = Duration::from_secs(1);
/// The pause after a failed call.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// The least time between two warnings of lost messages.
const WARNING_PAUSE: Duration = Duration::from_secs(10);

pub(super) fn bytes_of(messages: &[Tagged]) -> usize {
    messages.iter().map(|(_, message)| message.bytes()).sum()
}

/// The bytes that a message takes of an outbox's limit. One above the limit takes all.
fn permits(messages: &[Tagged]) -> usize {
    messages.iter().map(|(_, message)| message.bytes().min(MAX_WAITING_BYTES)).sum()
}

/// How many of the messages fit into so many bytes. A single message always fits.
fn fitting<'a>(messages: impl Iterator<Item = &'a Tagged>, most: usize) -> usize {
    let mut bytes = 0;
    let fits = |(index, (_, message)): &(usize, &Tagged)| {
        bytes += message.bytes();
        *index == 0 || bytes <= most
    };
    messages.enumerate().take_while(fits).count()
}

fn split(mut messages: &[Tagged], most: usize) -> impl Iterator<Item = &[Tagged]> {
    std::iter::from_fn(move || {
        messages.split_off(..fitting(messages.iter(), most)).filter(|part| !part.is_empty())
    })
}

/// Splits messages for [`Outboxes::queue`].
pub(super) fn portions(messages: &[Tagged]) -> impl Iterator<Item = &[Tagged]> {
    split(messages, PORTION_BYTES)
}

/// Splits messages into those of one call each.
pub(super) fn calls(messages: &[Tagged]) -> impl Iterator<Item = &[Tagged]> {
    split(messages, MAX_CALL_BYTES.get())
}

/// The messages for all nodes.
#[derive(Debug, Default)]
pub(super) struct Outboxes(Mutex<ByMember>);

#[derive(Debug, Default)]
struct ByMember {
    /// By the Raft id of the member. An outbox exists while messages are on their way to it.
    by_member: BTreeMap<u64, Outbox>,
    /// The messages that had no room since the last warning.
    lost: u64,
    warned_at: Option<Instant>,
}

/// The messages that wait for a member.
#[derive(Debug, Default)]
struct Outbox {
    messages: VecDeque<Tagged>,
    /// How many of the messages a [preview](Outboxes::preview) has had.
    previewed: usize,
    /// The rank of the first message in the present call.
    first_in_call: Rank,
    /// Whether publishers wait for this member.
    is_awaited: bool,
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
    /// Waits until messages fit into the outbox. `None` if it is full, and the member is stalled or
    /// nobody `waits` for it.
    async fn reserve(&self, messages: &[Tagged], waits: bool) -> Option<SemaphorePermit<'_>> {
        let permits = permits(messages) as u32;
        let at_once = self.free_bytes.try_acquire_many(permits).ok();
        if at_once.is_some() || !waits {
            return at_once;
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

impl ByMember {
    /// Counts lost messages, and warns if there was no warning lately.
    fn lose(&mut self, count: usize) {
        self.lost += count as u64;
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
    /// Whether messages are on their way to a member for which publishers wait.
    fn is_pending(&self) -> bool {
        self.is_sending && self.is_awaited && !*self.window.is_stalled.borrow()
    }

    /// Takes the messages for the next call.
    fn take(&mut self) -> Vec<Tagged> {
        let count = fitting(self.messages.iter(), MAX_CALL_BYTES.get());
        let taken: Vec<_> = self.messages.drain(..count).collect();
        self.first_in_call = taken.first().map(|(tag, _)| tag.rank).unwrap_or_default();
        self.previewed = self.previewed.saturating_sub(count);
        self.window.free_bytes.add_permits(permits(&taken));
        MAX_CALL_BYTES.note_if(|| !self.messages.is_empty());
        taken
    }
}

impl Outboxes {
    /// Queues a [portion](portions) for a member once it fits, or drops it if the member is stalled
    /// or nobody `waits` for it. Returns true if the caller must start [`Self::send_all`].
    pub(super) async fn queue(&self, to: u64, portion: &[Tagged], waits: bool) -> bool {
        let window = Arc::clone(&self.0.lock().by_member.entry(to).or_default().window);
        let is_reserved =
            window.reserve(portion, waits).await.map(SemaphorePermit::forget).is_some();
        let mut outboxes = self.0.lock();
        // Under the lock, so that the task that sends does not count this publisher any more.
        drop(window);
        let Some(outbox) = outboxes.by_member.get_mut(&to).filter(|_| is_reserved) else {
            outboxes.lose(portion.len());
            return false;
        };
        outbox.messages.extend(portion.iter().cloned());
        outbox.is_awaited = waits;
        !std::mem::replace(&mut outbox.is_sending, true)
    }

    /// Whether each member has its messages, or is one for which no publisher waits.
    pub(super) fn are_drained(&self) -> bool {
        !self.0.lock().by_member.values().any(Outbox::is_pending)
    }

    /// As [`Self::are_drained`], for one member and the leader's messages up to a rank.
    pub(super) fn has_sent(&self, to: u64, last: Rank) -> bool {
        let outboxes = self.0.lock();
        outboxes.by_member.get(&to).is_none_or(|one| !one.is_pending() || one.first_in_call > last)
    }

    /// Copies the waiting messages of a member that no earlier preview has had, if they are few.
    /// The next call still carries them, so the member may ignore a preview.
    pub(super) fn preview(&self, to: u64) -> Vec<Tagged> {
        let mut outboxes = self.0.lock();
        let Some(outbox) = outboxes.by_member.get_mut(&to) else { return Vec::new() };
        let waiting_bytes = MAX_WAITING_BYTES - outbox.window.free_bytes.available_permits();
        if waiting_bytes > MAX_PREVIEW_BYTES {
            return Vec::new();
        }
        let first = std::mem::replace(&mut outbox.previewed, outbox.messages.len());
        outbox.messages.range(first..).cloned().collect()
    }

    /// Sends the messages for a member until none is left.
    pub(super) async fn send_all<T, F: Future<Output = Result<T>>>(
        &self,
        to: u64,
        send: impl Fn(Vec<Tagged>, Instant) -> F,
    ) {
        while let Some((messages, window)) = self.next(to) {
            let lost = messages.len();
            let transferred = Instant::now() + transfer_time(bytes_of(&messages));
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
    fn next(&self, to: u64) -> Option<(Vec<Tagged>, Arc<SendWindow>)> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{error::Error, raft::Tag, state::Published};

    const MIB: usize = 1024 * 1024;

    #[derive(Clone, Copy, PartialEq)]
    enum Member {
        Healthy,
        Replica,
        Dead,
        Frozen,
    }

    impl Member {
        async fn call(self, deadline: Instant) -> Result<()> {
            match self {
                Self::Healthy | Self::Replica => tokio::time::advance(STALL_TIME / 2).map(Ok).await,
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
        let (relay, calls) = (Arc::new(Outboxes::default()), Arc::new(Mutex::new(Vec::new())));
        let (begun, mut senders) = (Instant::now(), tokio::task::JoinSet::new());
        for (number, bytes) in (0..).zip(sizes) {
            let message = (Tag::default(), Published::copied(&[number], &vec![0; *bytes]));
            if relay.queue(7, &[message], member != Member::Replica).await {
                let (relay, calls) = (Arc::clone(&relay), Arc::clone(&calls));
                let send = move |messages: Vec<Tagged>, deadline| {
                    calls.lock().push(messages.iter().map(|one| one.1.channel[0]).collect());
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
    async fn a_stalled_member_delays_a_publisher_at_most_once_and_a_replica_never() {
        let late = STALL_TIME + transfer_time(MAX_CALL_BYTES.get());
        let never = [Member::Dead, Member::Replica].map(|member| (member, Duration::ZERO));
        for (member, most) in never.into_iter().chain([(Member::Frozen, late)]) {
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
