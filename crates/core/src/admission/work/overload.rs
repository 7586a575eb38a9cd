//! Keeps long requests finishing when a node is offered more than it can run.
//!
//! Under overload, requests that share the CPUs or wait in order all reach their deadline shortly
//! before they would finish. So after a request has missed its deadline, another begins only if it
//! probably has the time: few others run, and its deadline is far enough.
//!
//! The estimate comes from the request's *class*: a hash that groups similar requests. A request
//! also asks at once for all the memory that its class needs, because each restart would wait
//! again.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long the node counts as overloaded after a request has missed its deadline.
const OVERLOAD_PERIOD: Duration = Duration::from_secs(3);
/// The number of classes with an estimate. Classes that share a slot replace each other.
const SLOTS: usize = 256;
/// A request may begin beside others that would delay it by at most this.
const TOLERATED_DELAY: Duration = Duration::from_millis(100);
/// An estimated time is at most the timeout divided by this. `needed_time` is then at most half of
/// the timeout, so each request may wait for the other half.
const TIMEOUT_DIVISOR: u32 = 5;
/// The least time between two checks of a waiting request.
const LEAST_PAUSE: Duration = Duration::from_millis(10);

/// Whether the node is overloaded, and the estimates of recent classes.
#[derive(Debug)]
pub(super) struct Overload(Mutex<State>);

#[derive(Debug)]
struct State {
    last_miss: Option<Instant>,
    estimates: [Estimate; SLOTS],
}

/// The running time and the memory that a request of a class needs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Estimate {
    class: u64,
    time: Duration,
    pub(super) bytes: usize,
}

impl Default for Overload {
    fn default() -> Self {
        Self(Mutex::new(State { last_miss: None, estimates: [Estimate::default(); SLOTS] }))
    }
}

impl State {
    fn estimate(&mut self, class: u64) -> &mut Estimate {
        let slot = &mut self.estimates[class as usize % SLOTS];
        if slot.class != class {
            *slot = Estimate { class, ..Estimate::default() };
        }
        slot
    }
}

impl Overload {
    /// Records a request that has finished after running for `attained`, with a permit of `bytes`.
    pub(super) fn record_success(&self, class: u64, attained: Duration, bytes: usize) {
        let mut state = self.0.lock();
        let estimate = state.estimate(class);
        let time = if estimate.time.is_zero() { attained } else { (estimate.time + attained) / 2 };
        *estimate = Estimate { class, time, bytes };
    }

    /// Records a request that has run for `attained`, and has no time left because of others. Its
    /// class is assumed to need at least twice as long.
    pub(super) fn record_miss(&self, class: u64, attained: Duration) {
        let mut state = self.0.lock();
        state.last_miss = Some(Instant::now());
        let estimate = state.estimate(class);
        estimate.time = (2 * attained).max(estimate.time);
    }

    /// Records that a request needs at least `bytes` of memory.
    pub(super) fn record_need(&self, class: u64, bytes: usize) {
        let mut state = self.0.lock();
        let estimate = state.estimate(class);
        estimate.bytes = bytes.max(estimate.bytes);
    }

    /// What a request of this class needs. `None` unless the node is overloaded.
    pub(super) fn estimate(&self, class: u64, timeout: Duration) -> Option<Estimate> {
        let mut state = self.0.lock();
        state.last_miss.filter(|at| at.elapsed() < OVERLOAD_PERIOD)?;
        let estimate = *state.estimate(class);
        Some(Estimate { time: estimate.time.min(timeout / TIMEOUT_DIVISOR), ..estimate })
    }
}

impl Estimate {
    /// Whether the request may begin while `others` long requests run. Each CPU takes two in any
    /// case.
    pub(super) fn allows(self, others: usize, cpus: usize) -> bool {
        others < 2 * cpus || self.time * (others / cpus) as u32 <= TOLERATED_DELAY
    }

    /// The time that must be left when the request begins: 2.5 times its running time, which is
    /// enough to share a CPU with another request.
    pub(super) fn needed_time(self) -> Duration {
        self.time * TIMEOUT_DIVISOR / 2
    }

    /// How long a waiting request sleeps before it checks again.
    pub(super) fn pause(self) -> Duration {
        self.time.clamp(LEAST_PAUSE, TOLERATED_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(2800);

    #[tokio::test(start_paused = true)]
    async fn only_slow_classes_wait_and_only_soon_after_a_miss() {
        let (overload, [quick, slow, unknown]) = (Overload::default(), [1, 2, 3]);
        overload.record_success(quick, Duration::from_millis(4), 0);
        overload.record_success(slow, TIMEOUT, 0);
        assert!(overload.estimate(slow, TIMEOUT).is_none());
        overload.record_miss(slow, Duration::from_millis(40));
        let rule = |class| overload.estimate(class, TIMEOUT).unwrap();
        assert_eq!(
            [quick, slow, unknown].map(|class| rule(class).allows(20, 1)),
            [true, false, true]
        );
        assert!(rule(slow).allows(1, 1) && rule(slow).needed_time() == TIMEOUT / 2);
        tokio::time::advance(OVERLOAD_PERIOD).await;
        assert!(overload.estimate(slow, TIMEOUT).is_none());
    }
}
