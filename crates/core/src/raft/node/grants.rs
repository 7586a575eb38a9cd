//! Grants: large writes wait at the node of their client until the leader has memory for them.
//!
//! The leader must read whatever a member sends, or the small writes behind it would wait. So a
//! member asks before it sends much, and keeps the grant until it has the outcome. The leader's own
//! large commands wait in the same queue.
//!
//! | what is sent | needs a grant | always granted |
//! |---|---|---|
//! | a large command | before it is encoded | one at a time |
//! | a message with other writes | beyond the member's part of `UNASKED_BYTES` | `queued_bytes` |
//!
//! The leader grants more while its pool has enough memory. The two kinds have a queue each.
//! One member that is slow or frozen must not stop the others, so a late grant admits a second one.
//!
//! # Invariants
//! - A grant only limits memory. No result depends on it, and none is lost with it.
//! - A grant ends with its call, at the latest at the deadline of its write.
//! - A message with a pop or a put-back asks for none, because later messages would overtake it.
//! - The holder of a grant for a message waits for no other grant.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    admission::pool::{self, Permit, Rank},
    context::WriteDeadline,
    error::{Error, Result},
    memory,
    observe::step,
    raft::{Grant, Node, Wanted, storage::oversized::own_limit},
    state::MAX_BATCH_BYTES,
    threshold,
};

threshold! {
    /// The most bytes that all members together send without a grant; less with a smaller queue.
    const UNASKED_BYTES = 64 * 1024 * 1024, at least 1024;
}
/// A message below this part of `UNASKED_BYTES` never waits. Few of them are in flight at once.
const SMALL_PART: usize = 1024;
/// A granted write takes up to this multiple of its bytes, with its log entry and its values.
const COPIES: usize = 2;
/// A grant is late after this time.
const LATE: Duration = Duration::from_millis(500);

/// The grants of a leader, and what a follower has sent without one.
#[derive(Debug, Default)]
pub(super) struct Grants {
    commands: Queue,
    messages: Queue,
    unasked: Arc<AtomicUsize>,
    /// The granted commands of other members that have not arrived, each with its memory.
    arriving: parking_lot::Mutex<Vec<(usize, Weak<Arrival>)>>,
}

/// The permit in which a command arrives.
type Arrival = parking_lot::Mutex<Permit>;

#[derive(Debug, Default)]
struct Queue {
    /// When each open grant was given. The first that waits holds the lock.
    open: Mutex<Vec<Weak<Instant>>>,
    granted: Arc<AtomicUsize>,
}

/// Bytes that count until this is dropped.
struct Counted(Arc<AtomicUsize>, usize);

impl Counted {
    fn new(count: &Arc<AtomicUsize>, bytes: usize) -> Self {
        count.fetch_add(bytes, Relaxed);
        Self(Arc::clone(count), bytes)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

impl Grants {
    /// Ends the permit for the arrival of a command with this memory, if it has one.
    pub(super) fn arrived(&self, memory: usize) {
        if memory > MAX_BATCH_BYTES {
            let mut all = self.arriving.lock();
            let own = all.extract_if(.., |(granted, _)| *granted == memory);
            if let Some(arrival) = own.filter_map(|(_, arrival)| arrival.upgrade()).next() {
                *arrival.lock() = Permit::default();
            }
        }
    }

    /// Waits for a grant. `has_room` tells whether so many bytes are free.
    async fn take(&self, wanted: Wanted, assured: usize, has_room: fn(u64) -> bool) -> Grant {
        let (queue, bytes, assured) = match wanted {
            Wanted::Command(bytes) => (&self.commands, bytes, 0),
            Wanted::Message(bytes) => (&self.messages, bytes, assured),
        };
        let mut open = queue.open.lock().await;
        loop {
            open.retain(|given| given.strong_count() > 0);
            let is_late =
                |given: &Weak<Instant>| given.upgrade().is_some_and(|at| at.elapsed() > LATE);
            let own = queue.granted.load(Relaxed);
            let all = self.commands.granted.load(Relaxed) + self.messages.granted.load(Relaxed);
            let needed = match &open[..] {
                [only] if is_late(only) => bytes,
                _ => COPIES * (all + bytes),
            };
            if own == 0 || own + bytes <= assured || has_room(needed as u64) {
                let given = Arc::new(Instant::now());
                open.push(Arc::downgrade(&given));
                return Box::new((given, Counted::new(&queue.granted, bytes)));
            }
            sleep(memory::POLL).await;
        }
    }
}

impl Node {
    /// Waits until this node may send a write to the leader, or propose it as the leader.
    ///
    /// # Errors
    /// `DeadlineExceeded` if a command cannot begin in time. Otherwise `NotLeader` or
    /// `Unavailable`, after which a write may be tried again.
    pub async fn grant(&self, wanted: Wanted, deadline: WriteDeadline) -> Result<Grant> {
        if let Wanted::Message(bytes) = wanted {
            if bytes < UNASKED_BYTES.get() / SMALL_PART {
                return Ok(Box::new(()));
            }
            let most = UNASKED_BYTES.get().min(self.options.queued_bytes);
            let others = self.effective_membership().nodes().count().saturating_sub(1).max(1);
            let unasked = Counted::new(&self.grants.unasked, bytes);
            if !UNASKED_BYTES.reached_if(unasked.0.load(Relaxed) > most / others) {
                return Ok(Box::new(unasked));
            }
        }
        let _step = step("admission");
        let granted = timeout_at(deadline.begin_by, Box::pin(self.ask_grant(wanted, deadline.due)));
        let why = "the write was still waiting for the leader's memory; try again";
        granted.await.map_err(|_| match wanted {
            Wanted::Command(_) => self.explain_timeout(Error::DeadlineExceeded(why.into())),
            // The later writes of the message have time for another attempt.
            Wanted::Message(_) => Error::Unavailable(why.into()),
        })?
    }

    async fn ask_grant(&self, wanted: Wanted, due: Instant) -> Result<Grant> {
        if self.is_leader() {
            return self.grant_as_leader(wanted).await;
        }
        let leader = self.leader().ok_or(Error::NotLeader { leader: None })?;
        tokio::select! {
            granted = self.client(&leader).grant(wanted, due) => granted,
            () = self.until_replaced(&leader) => Err(Error::NotLeader { leader: None }),
        }
    }

    /// As [`Self::grant_as_leader`] for another member, whose command must first arrive.
    pub(super) async fn grant_to_member(&self, wanted: Wanted) -> Result<Grant> {
        let grant = self.grant_as_leader(wanted).await?;
        let Wanted::Command(memory) = wanted else { return Ok(grant) };
        // Its encoding is at most half of its memory.
        let permit = Permit::take((memory / 2).min(own_limit().write_bytes())).await;
        let (arrival, mut all) = (Arc::new(Arrival::new(permit)), self.grants.arriving.lock());
        all.retain(|(_, arrival)| arrival.strong_count() > 0);
        all.push((memory, Arc::downgrade(&arrival)));
        Ok(Box::new((grant, arrival)))
    }

    /// Waits until this node has the memory for a write.
    ///
    /// # Errors
    /// `NotLeader` if it does not lead by then.
    async fn grant_as_leader(&self, wanted: Wanted) -> Result<Grant> {
        let assured = self.options.queued_bytes;
        let granted =
            self.grants.take(wanted, assured, |bytes| bytes <= pool::free(Rank::Write)).await;
        if self.is_leader() { Ok(granted) } else { Err(Error::NotLeader { leader: None }) }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::{Wanted::*, *};

    #[tokio::test(start_paused = true)]
    async fn a_full_leader_grants_one_command_at_a_time_and_messages_beside_it() {
        let grants = Grants::default();
        let take = |wanted| grants.take(wanted, 10, |_| false);
        let running = take(Command(100)).await;
        let (mut second, mut third) = (pin!(take(Command(100))), pin!(take(Command(1))));
        assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
        let _messages = [take(Message(6)).await, take(Message(4)).await];
        assert!(poll!(pin!(take(Message(1)))).is_pending());
        drop(running);
        assert!(poll!(&mut third).is_pending(), "it does not overtake");
        let second = second.await;
        assert!(poll!(&mut third).is_pending());
        drop(second);
        third.await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_member_delays_the_others_only_once() {
        let (grants, begun) = (Grants::default(), Instant::now());
        let take = || grants.take(Command(100), 0, |bytes| bytes <= 100);
        let _frozen = take().await;
        for _ in 0..10 {
            let _second = take().await;
            assert!(poll!(pin!(take())).is_pending());
        }
        assert!((LATE..2 * LATE).contains(&begun.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn both_queues_share_the_free_memory() {
        let grants = Grants::default();
        let take = |wanted| grants.take(wanted, 0, |bytes| bytes <= 100 * COPIES as u64);
        let _granted = [take(Command(30)).await, take(Command(30)).await, take(Message(30)).await];
        assert!(poll!(pin!(take(Command(11)))).is_pending());
        take(Message(10)).await;
    }
}
