//! Decides when guests leave the loop. There are three reasons.
//!
//! - **A long iteration.** An *iteration* lasts until no task is ready, so no task of Raft waits
//!   for longer. Once an iteration has taken too much CPU time or too many threads, every guest
//!   that is still to run leaves. The kernel then shares the CPU between loop and pool, even if
//!   there is less than one.
//! - **A busy loop**, if the node has another CPU. An eighth of the guests leaves for each period
//!   in which the loop has used nearly all of its CPU, and returns for each quiet one.
//! - **A closed loop**, while Raft's own work holds a lock that guests need.
//!
//! Both measures use the thread's CPU time. Another thread cannot help a loop that is preempted or
//! throttled.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

use super::guest;
use crate::{admission::ThreadTime, threshold};

threshold! {
    /// An iteration may poll guests so often, even if that takes little time. With a lower value,
    /// the simulation moves guests in the middle of any request.
    const ITERATION_POLLS = 2048, at least 0;
}
/// An iteration may take this much real time, and then [`ITERATION_CPU_TIME`]. Only the second
/// clock needs a system call.
const ITERATION_REAL_TIME: Duration = Duration::from_millis(2);
/// Together a tenth of the default interval of heartbeats.
const ITERATION_CPU_TIME: Duration = Duration::from_millis(8);
/// An iteration may continue on so many new threads. Each of them measures its time anew.
const ITERATION_HANDOVERS: usize = 2;
/// How often the loop measures its use of the CPU.
const PERIOD: Duration = Duration::from_millis(25);
/// Above this share of a CPU, the loop is busy.
const BUSY: f32 = 0.9;
/// Below this share, it has room for more guests.
const QUIET: f32 = 0.7;
/// The guests form so many groups, which leave a busy loop one after the other.
const GROUPS: usize = 8;

thread_local! {
    /// `None` until the present iteration polls a guest.
    static ITERATION: Cell<Option<Iteration>> = const { Cell::new(None) };
    /// When the present period began, and the thread's CPU time then.
    static PERIOD_BEGUN: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

#[derive(Debug, Clone, Copy)]
struct Iteration {
    begun: Instant,
    /// The value of [`guest::polls`] then.
    polls: usize,
    /// Set once the iteration has taken [`ITERATION_REAL_TIME`].
    end: Option<ThreadTime>,
}

#[derive(Debug)]
pub(super) struct Load {
    has_other_cpus: bool,
    tickets: AtomicUsize,
    /// The guests with a lower ticket stay on the pool.
    groups_away: AtomicUsize,
    /// How often the present iteration has changed its thread.
    handovers: AtomicUsize,
    /// Each [`Self::close`] holds a clone.
    closers: Arc<()>,
}

impl Load {
    pub(super) fn new(cpus: usize) -> Self {
        let (tickets, groups_away, handovers, closers) = Default::default();
        Self { has_other_cpus: cpus > 1, tickets, groups_away, handovers, closers }
    }

    /// The group of a new guest.
    pub(super) fn ticket(&self) -> usize {
        self.tickets.fetch_add(1, Relaxed) % GROUPS
    }

    /// Keeps all guests away until the result is dropped.
    pub(super) fn close(&self) -> Arc<()> {
        Arc::clone(&self.closers)
    }

    /// Discards the measurements of this thread, because the loop continues on another one.
    pub(super) fn leave_thread(&self) {
        ITERATION.set(None);
        PERIOD_BEGUN.set(None);
        self.handovers.fetch_add(1, Relaxed);
    }

    /// Whether the loop wants the guests of a group.
    pub(super) fn has_room_for(&self, ticket: usize) -> bool {
        ticket >= self.groups_away.load(Relaxed) && Arc::strong_count(&self.closers) == 1
    }

    /// Whether the loop, on whose thread this runs, may poll a guest now.
    pub(super) fn admits(&self, ticket: usize) -> bool {
        let (now, polls) = (Instant::now(), guest::polls());
        let mut iteration = ITERATION.get().unwrap_or(Iteration { begun: now, polls, end: None });
        if now >= iteration.begun + ITERATION_REAL_TIME {
            iteration.end.get_or_insert_with(|| ThreadTime::after(ITERATION_CPU_TIME));
        }
        ITERATION.set(Some(iteration));
        let is_over = ITERATION_POLLS
            .reached_if(polls.wrapping_sub(iteration.polls) >= ITERATION_POLLS.get())
            || self.handovers.load(Relaxed) > ITERATION_HANDOVERS
            || iteration.end.is_some_and(ThreadTime::is_over);
        !is_over && self.has_room_for(ticket)
    }

    /// Runs on the loop's thread whenever no task is ready.
    pub(super) fn end_iteration(&self) {
        ITERATION.set(None);
        self.handovers.store(0, Relaxed);
        if !self.has_other_cpus {
            return;
        }
        let (now, before) = (Instant::now(), PERIOD_BEGUN.get());
        if before.is_some_and(|(begun, _)| now < begun + PERIOD) {
            return;
        }
        let used = ThreadTime::now();
        PERIOD_BEGUN.set(Some((now, used)));
        if let Some((begun, used_before)) = before {
            self.adjust(now - begun, used.saturating_sub(used_before));
        }
    }

    /// Sends a group away or lets groups return, after the loop has `used` a part of a `time`.
    fn adjust(&self, time: Duration, used: Duration) {
        let away = self.groups_away.load(Relaxed);
        let away = match used.div_duration_f32(time) {
            BUSY.. => GROUPS.min(away + 1),
            // An idle loop has slept for many periods.
            ..QUIET => away.saturating_sub(time.div_duration_f32(PERIOD) as usize),
            _ => away,
        };
        self.groups_away.store(away, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_leave_a_busy_loop_by_groups_and_return_to_a_quiet_one() {
        let load = Load::new(2);
        let staying = || (0..80).filter(|_| load.has_room_for(load.ticket())).count();
        for expected in [70, 60, 50] {
            load.adjust(PERIOD, PERIOD);
            assert_eq!(staying(), expected);
        }
        load.adjust(PERIOD, PERIOD.mul_f32(BUSY.midpoint(QUIET)));
        assert_eq!(staying(), 50);
        load.adjust(PERIOD, PERIOD / 2);
        assert_eq!(staying(), 60);
        load.adjust(100 * PERIOD, PERIOD);
        assert_eq!(staying(), 80);
    }
}
