//! Time slices: long requests share half of the CPUs, so that the others stay free for short ones.
//!
//! The request that has run for the least time gets the next slice (least attained service). So a
//! request of a few milliseconds passes any number of endless ones.
//!
//! A slice is a lease. A request that does not give it back in time loses it, and only competes for
//! the CPU like any other thread. So no request can make the others wait, whether it yields or not.

use std::{
    collections::BTreeMap,
    thread::{self, Thread},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// How long a request runs before it lets others run.
pub(super) const SLICE: Duration = Duration::from_millis(2);
/// After this time, a request loses a slice that it has not given back.
const LEASE: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct TimeSlices {
    /// How many requests run at once.
    pub(super) cpus: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    running: Vec<Slice>,
    /// By the time that each request has run, and then by arrival.
    waiting: BTreeMap<(Duration, u64), Thread>,
    arrivals: u64,
}

/// The permission to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Slice {
    number: u64,
    pub(super) begun: Instant,
}

impl State {
    fn wake_first(&self) {
        self.waiting.values().take(1).for_each(Thread::unpark);
    }
}

impl TimeSlices {
    pub(super) fn new(cpus: usize) -> Self {
        Self { cpus, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Gives back `ended`, and blocks the thread until the next slice of a request that has run for
    /// `attained`. `None` if the deadline comes first.
    pub(super) fn next(
        &self,
        ended: Option<Slice>,
        attained: Duration,
        deadline: Instant,
    ) -> Option<Slice> {
        let mut state = self.lock();
        state.running.retain(|slice| Some(*slice) != ended);
        state.arrivals += 1;
        let own = (attained, state.arrivals);
        state.waiting.insert(own, thread::current());
        if state.waiting.keys().next() != Some(&own) {
            state.wake_first();
        }
        loop {
            let now = Instant::now();
            state.running.retain(|slice| now < slice.begun + LEASE);
            let is_first = state.waiting.keys().next() == Some(&own);
            let may_run = is_first && state.running.len() < self.cpus;
            if may_run || now >= deadline {
                let slice = may_run.then_some(Slice { number: own.1, begun: now });
                state.running.extend(slice);
                state.waiting.remove(&own);
                // The next request watches the leases.
                state.wake_first();
                return slice;
            }
            let oldest = state.running.first().filter(|_| is_first);
            let until = oldest.map_or(deadline, |slice| deadline.min(slice.begun + LEASE));
            drop(state);
            thread::park_timeout(until - now);
            state = self.lock();
        }
    }

    /// Gives back a slice.
    pub(super) fn end(&self, ended: Slice) {
        let mut state = self.lock();
        state.running.retain(|slice| *slice != ended);
        state.wake_first();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn far() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[test]
    fn a_request_that_never_yields_loses_its_slice() {
        let slices = TimeSlices::new(1);
        let kept = slices.next(None, Duration::ZERO, far()).unwrap();
        let next = slices.next(None, Duration::ZERO, far()).unwrap();
        assert!(next.begun >= kept.begun + LEASE);
    }

    #[test]
    fn a_wait_ends_at_its_deadline() {
        assert_eq!(TimeSlices::new(0).next(None, Duration::ZERO, Instant::now() + SLICE), None);
    }

    #[test]
    fn the_request_that_has_run_least_is_next() {
        let (slices, (ran, order)) = (TimeSlices::new(1), mpsc::channel());
        let endless = Slice { number: 0, begun: far() };
        slices.lock().running.push(endless);
        thread::scope(|scope| {
            for (arrived, seconds) in [3, 1, 2].into_iter().enumerate() {
                let (slices, ran) = (&slices, ran.clone());
                scope.spawn(move || {
                    let slice = slices.next(None, Duration::from_secs(seconds), far()).unwrap();
                    ran.send((slice.begun, seconds)).unwrap();
                    slices.end(slice);
                });
                while slices.lock().waiting.len() == arrived {
                    thread::yield_now();
                }
            }
            slices.end(endless);
        });
        let mut order: Vec<_> = order.try_iter().collect();
        order.sort_unstable();
        assert!(order.into_iter().map(|(_, seconds)| seconds).eq([1, 2, 3]));
    }
}
