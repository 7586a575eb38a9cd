//! Lets blocked clients pop an element whose write is still in flight.
//!
//! A client that waits for the commit loses a round trip, and the next client another one. So the
//! leader tells a client to [expect](WaitQueues::expect) the element, and its pop follows the write
//! into the log. Such a pop may find nothing, while that of a younger client finds the next
//! element. The younger one then [passes it on](Popping::pass_on), so the clients keep their order.
//!
//! # Invariants
//! - A client pops early only if all older clients have the same role, and pop the same count from
//!   the same end. So any of them can take its element.
//! - Early pops enter the log in the order of their clients.

use std::any::Any;

use bytes::Bytes;

use super::{Ticket, WaitKind, WaitQueue, WaitQueues, WaitingClient};
use crate::{
    service::RoleId,
    state::{End, Summary},
};

/// A queued client's progress in popping from one key.
#[derive(Default)]
pub(super) struct EarlyPop {
    /// The client's role, the end that it pops from, and its count. `None` if it must not pop
    /// early.
    shape: Option<(RoleId, Option<End>, usize)>,
    stage: Stage,
    /// What a younger client has popped for this one. `Any`, because a higher layer defines the
    /// type.
    passed: Option<Box<dyn Any + Send>>,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The client has no pop in flight, and expects no element.
    #[default]
    Waiting,
    /// A write in flight brings an element.
    Expecting,
    /// Its pop is on the way, and cannot be overtaken.
    Popping,
    /// Its early pop has an element, and waits for the pops of older clients.
    Holding,
    /// The client has its elements, and is about to leave the queue.
    Served,
}

impl WaitingClient {
    fn stage(&self) -> Stage {
        if self.early.passed.is_some() { Stage::Served } else { self.early.stage }
    }
}

impl WaitQueue {
    /// The oldest client of this kind that has not begun to pop.
    fn next_to_pop(&self, kind: &WaitKind) -> Option<&WaitingClient> {
        self.waiting_for(kind).find(|one| matches!(one.stage(), Stage::Waiting | Stage::Expecting))
    }

    /// Wakes the next client to pop if it expects an element, and the oldest client that holds one.
    pub(super) fn wake_early(&self, kind: &WaitKind) {
        let expecting = self.next_to_pop(kind).filter(|next| next.stage() == Stage::Expecting);
        let holding = self.waiting_for(kind).find(|one| one.early.stage == Stage::Holding);
        expecting.into_iter().chain(holding).for_each(|client| client.wake.notify_one());
    }
}

impl WaitQueues {
    /// Lets one more client pop at once, because a write that precedes its pop in the log gives the
    /// key this `summary`.
    pub(crate) fn expect(
        &self,
        database: u32,
        key: &Bytes,
        summary: impl FnOnce() -> Option<Summary>,
    ) {
        let mut queues = self.lock();
        let Some(queue) = queues.get_mut(&(database, key.clone())) else { return };
        let Some(summary) = summary() else { return };
        let kind = (summary.value_type, None);
        let Some(shape) = queue.waiting_for(&kind).next().and_then(|one| one.early.shape) else {
            return;
        };
        let all = queue.waiting.iter_mut().filter(|one| one.kind == kind);
        let mut alike = all.take_while(|one| one.early.shape == Some(shape));
        if let Some(next) = alike.find(|one| one.stage() == Stage::Waiting) {
            next.early.stage = Stage::Expecting;
            queue.wake_early(&kind);
        }
    }
}

impl Ticket {
    /// Calls `run` with the queue of `key`, and this client's index in that queue.
    fn with_queue<T>(
        &self,
        key: &Bytes,
        run: impl FnOnce(&mut WaitQueue, usize) -> T,
    ) -> Option<T> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&(self.database, key.clone()))?;
        let place = queue.waiting.iter().position(|client| self.has(client))?;
        Some(run(queue, place))
    }

    /// Lets a client with one key pop early. It must not move its element to another key.
    pub(crate) fn allow_early(&self, role: RoleId, from: Option<End>) {
        if let [key] = &self.keys[..] {
            let shape = Some((role, from, self.wants));
            self.with_queue(key, |queue, own| queue.waiting[own].early.shape = shape);
        }
    }

    /// Whether the client should pop from `key` now, without reading the key first.
    pub(crate) fn expects(&self, key: &Bytes) -> bool {
        let is_next = |queue: &mut WaitQueue, _| {
            let next = queue.next_to_pop(&self.kind);
            next.is_some_and(|next| self.has(next) && next.stage() == Stage::Expecting)
        };
        self.with_queue(key, is_next) == Some(true)
    }

    /// Takes what a younger client has popped for this one, if anything.
    pub(crate) fn take_passed<T: 'static>(&self, key: &Bytes) -> Option<Box<T>> {
        let passed = self.with_queue(key, |queue, own| {
            let EarlyPop { stage, passed, .. } = &mut queue.waiting[own].early;
            passed.take().inspect(|_| *stage = Stage::Served)
        });
        passed??.downcast().ok()
    }

    /// Marks the client's pop as in flight, until the returned guard is dropped.
    pub(crate) fn pops<'a>(&'a self, key: &'a Bytes) -> Popping<'a> {
        self.enter(key, Stage::Popping);
        Popping { ticket: self, key, then: Stage::Waiting }
    }

    fn enter(&self, key: &Bytes, stage: Stage) {
        self.with_queue(key, |queue, own| {
            queue.waiting[own].early.stage = stage;
            queue.wake_early(&self.kind);
        });
    }
}

/// The guard of a pop in flight.
pub(crate) struct Popping<'a> {
    ticket: &'a Ticket,
    key: &'a Bytes,
    /// The stage that the client enters when the guard is dropped.
    then: Stage,
}

impl Popping<'_> {
    /// The client keeps what it has popped.
    pub(crate) fn keep(mut self) {
        self.then = Stage::Served;
    }

    /// Gives the result of an early pop to the oldest client that is not served yet. While that
    /// client's own pop is undecided, this waits. Returns `taken` if all older clients are served,
    /// so that this client keeps it.
    pub(crate) async fn pass_on<T: Send + 'static>(self, taken: Box<T>) -> Option<Box<T>> {
        let (ticket, mut taken) = (self.ticket, Some(taken));
        loop {
            let is_decided = ticket.with_queue(self.key, |queue, own| {
                let mut older = queue.waiting.range_mut(..own);
                let oldest =
                    older.find(|one| one.kind == ticket.kind && one.stage() != Stage::Served);
                let Some(oldest) = oldest else { return true };
                let has_missed = matches!(oldest.stage(), Stage::Waiting | Stage::Expecting);
                if has_missed {
                    oldest.early.passed = taken.take().map(|taken| taken as _);
                    oldest.wake.notify_one();
                } else {
                    queue.waiting[own].early.stage = Stage::Holding;
                }
                has_missed
            });
            if is_decided != Some(false) {
                return taken.inspect(|_| self.keep());
            }
            ticket.woken().await;
        }
    }
}

impl Drop for Popping<'_> {
    fn drop(&mut self) {
        self.ticket.enter(self.key, self.then);
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::Arc};

    use futures::FutureExt;

    use super::*;
    use crate::state::ValueType;

    static KEY: Bytes = Bytes::from_static(b"jobs");

    /// Clients that pop from these ends, and that each expect an element if they may.
    fn expecting<const N: usize>(ends: [End; N]) -> [Ticket; N] {
        let (queues, value_type) = (Arc::new(WaitQueues::default()), ValueType::List);
        let list = Summary { value_type, count: 1, counted: 0, digest: 0, soonest: None };
        let tickets = ends.map(|end| {
            let ticket = queues.join(0, std::slice::from_ref(&KEY), (value_type, None), 1);
            ticket.allow_early(RoleId::NODE, Some(end));
            ticket
        });
        (0..N).for_each(|_| queues.expect(0, &KEY, || Some(list)));
        tickets
    }

    #[test]
    fn clients_that_want_the_same_pop_early_in_their_order() {
        let tickets = expecting([End::Last, End::Last, End::First, End::Last]);
        let may_pop = || tickets.each_ref().map(|ticket| ticket.expects(&KEY));
        assert_eq!(may_pop(), [true, false, false, false]);
        assert!(tickets[1].woken().now_or_never().is_none());
        let _first = tickets[0].pops(&KEY);
        assert_eq!(may_pop(), [false, true, false, false]);
        assert!(tickets[1].woken().now_or_never().is_some());
        let _second = tickets[1].pops(&KEY);
        assert_eq!(may_pop(), [false; 4]);
    }

    #[test]
    fn elements_go_to_older_clients_whose_pops_have_found_nothing() {
        let tickets = expecting([End::Last; 4]);
        let [served, missed, third, fourth] = tickets.each_ref().map(|ticket| ticket.pops(&KEY));
        assert_eq!(served.pass_on(Box::new('a')).now_or_never(), Some(Some(Box::new('a'))));
        let mut third = pin!(third.pass_on(Box::new('b')));
        let mut fourth = pin!(fourth.pass_on(Box::new('c')));
        assert_eq!(((&mut fourth).now_or_never(), (&mut third).now_or_never()), (None, None));
        drop(missed);
        assert_eq!((third.now_or_never(), fourth.now_or_never()), (Some(None), Some(None)));
        let passed =
            tickets.each_ref().map(|ticket| ticket.take_passed::<char>(&KEY).map(|it| *it));
        assert_eq!(passed, [None, Some('b'), Some('c'), None]);
    }
}
