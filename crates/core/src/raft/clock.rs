//! One node's estimate of the replicated clock: slewed towards the leader's wall clock, never
//! stepped.
//!
//! # Purpose
//! TTLs count by a clock that is part of the replicated state. The leader stamps every entry with
//! that clock. This module makes the stamps. It also lets a follower continue from the leader's
//! time when it becomes the leader.
//!
//! # Invariants
//! - An *anchor* is a reading of the replicated clock, together with the node's monotonic time at
//!   that moment. A node that has an anchor never takes a new one from a wall clock. So a wrong
//!   year neither expires every key nor stops expiry.
//! - A leader's stamp is its wall clock, held between `anchor + 0.99 x elapsed` and `anchor + 1.01
//!   x elapsed`. Each stamp moves the anchor.
//! - A follower adopts the leader's time, but never less than 0.99 of its own elapsed time. Frames
//!   that waited in a queue while the process was paused must not turn time back.
//! - The stamps of a leader count later only if they were committed. A leader that is cut off
//!   follows its wall clock, up to 1 % faster than the rest, and must not bring that time back.
//! - Readings of members other than the leader count only while a node has no anchor.
//! - Applied entries give no anchor. They may have been stamped hours ago.
//! - A leader may *begin* an anchor from the members' readings. The anchor counts only in that
//!   term, and no other node hears of it, until an entry stamped by it is committed. From then on
//!   the anchor is *settled*, like every anchor that comes from a leader's frame. A leader that
//!   loses its term earlier must not continue from the anchor: the cluster may have begun with
//!   another time.
//! - The estimate is never below the replicated clock that was applied here.
//! - Times are integers of nanoseconds. A leader that stamps a thousand times a second must not
//!   lose a millisecond each time.
//!
//! # Flow
//! The leader's *frames* (appends and heartbeats) carry its clock: the leader calls
//! [`SlewedClock::announce`], its followers [`SlewedClock::hear`]. A new leader without an anchor
//! asks the members (`first_timestamp`), begins with [`initial_clock`], and only then stamps
//! entries.
//!
//! # Not here
//! Asking the members (`first_timestamp`), keeping the clock over restarts (`clock::record`), the
//! date (`clock::date`), the clock in the state (`state`), and the machine's own clocks (`time`).

pub(super) mod date;
pub(super) mod record;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::sync::watch;

use self::date::Date;
use crate::{
    planted::{self, Bug},
    store::ClockRecord,
    time::{Clock, UnixMillis},
};

const NANOS_PER_MILLI: i128 = 1_000_000;
/// The divisor of the slew rate: a leader's clock runs at most 1/100 faster or slower than its
/// monotonic time.
const SLEW: i128 = 100;

/// The replicated clock at one moment of this node's monotonic time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Reading {
    /// Nanoseconds since 1970.
    clock: i128,
    /// The monotonic time of the reading.
    at: Duration,
}

impl Reading {
    fn elapsed(&self, now: Duration) -> i128 {
        i128::try_from(now.saturating_sub(self.at).as_nanos()).unwrap_or(i128::MAX / 2)
    }

    /// The clock at `now`, if it has run 1 % slow since this reading.
    fn lowest(&self, now: Duration) -> i128 {
        let elapsed = self.elapsed(now);
        self.clock + elapsed - elapsed / SLEW
    }

    /// The clock at `now`, if it has run at the rate of the monotonic time.
    fn reckoned(&self, now: Duration) -> i128 {
        self.clock + self.elapsed(now)
    }

    /// The clock at `now`, if it has run 1 % fast since this reading.
    fn highest(&self, now: Duration) -> i128 {
        let elapsed = self.elapsed(now);
        self.clock + elapsed + elapsed / SLEW
    }

    /// Replaces the reading with `clock`, if the reading gives an earlier time at `now`.
    fn raise(&mut self, clock: i128, now: Duration) {
        if self.reckoned(now) < clock {
            *self = Self { clock, at: now };
        }
    }
}

/// The readings that a node continues from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Anchor {
    /// This node's own reading. Each stamp moves it.
    own: Reading,
    /// The last reading that the cluster surely used: heard from a leader, or committed.
    shared: Reading,
    /// The term in which this node began the anchor; `None` once the anchor is settled.
    begun_in: Option<u64>,
}

impl Anchor {
    fn at(clock: i128, now: Duration, begun_in: Option<u64>) -> Self {
        let reading = Reading { clock, at: now };
        Self { own: reading, shared: reading, begun_in }
    }

    /// Whether the cluster uses this anchor.
    fn is_settled(&self) -> bool {
        self.begun_in.is_none()
    }

    /// Whether the leader of `term` may stamp entries by this anchor.
    fn counts_in(&self, term: u64) -> bool {
        self.begun_in.is_none_or(|begun_in| begun_in == term)
    }
}

fn nanos(time: UnixMillis) -> i128 {
    i128::from(time.0) * NANOS_PER_MILLI
}

fn millis(nanos: i128) -> UnixMillis {
    let millis = nanos.div_euclid(NANOS_PER_MILLI);
    UnixMillis(i64::try_from(millis).unwrap_or(if millis < 0 { i64::MIN } else { i64::MAX }))
}

/// One node's estimate of the replicated clock.
#[derive(Debug)]
pub struct SlewedClock {
    /// The host's wall clock and monotonic clock.
    clock: Arc<dyn Clock>,
    /// Wakes waiting tasks when an anchor begins or settles, but not when it only advances.
    anchor: watch::Sender<Option<Anchor>>,
    /// The replicated clock of this node's state. Used only under the lock of `anchor`.
    applied_ms: AtomicI64,
    /// The clock record that an earlier run of this node left on disk.
    resumed: OnceLock<ClockRecord>,
    pub(crate) date: Date,
}

impl SlewedClock {
    /// A clock without an anchor, as after a start.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let (anchor, resumed) = (watch::Sender::new(None), OnceLock::new());
        Self { clock, anchor, applied_ms: AtomicI64::new(i64::MIN), resumed, date: Date::default() }
    }

    /// Continues from the record of an earlier run until a leader reports the time.
    pub fn resume(&self, record: ClockRecord) {
        // Only the start of the node sets it.
        let _ = self.resumed.set(record);
    }

    pub(crate) fn resumed(&self) -> Option<&ClockRecord> {
        self.resumed.get()
    }

    /// The machine's clocks.
    pub(crate) fn machine(&self) -> &dyn Clock {
        &*self.clock
    }

    /// The machine's wall clock, which may be wrong.
    pub fn wall(&self) -> UnixMillis {
        self.clock.wall()
    }

    /// Whether this node has an anchor that the cluster uses. It never loses that again.
    pub fn is_settled(&self) -> bool {
        self.anchor.borrow().is_some_and(|anchor| anchor.is_settled())
    }

    /// Whether a leader of this term can stamp entries.
    pub fn counts_in(&self, term: u64) -> bool {
        self.anchor.borrow().is_some_and(|anchor| anchor.counts_in(term))
    }

    /// Returns once a leader of this term can stamp entries.
    pub async fn anchored(&self, term: u64) {
        let counts = |anchor: &Option<Anchor>| anchor.is_some_and(|anchor| anchor.counts_in(term));
        // The sender lives as long as self: waiting cannot fail.
        let _ = self.anchor.subscribe().wait_for(counts).await;
    }

    /// The time for an entry of the leader of this term; `None` without an anchor.
    pub fn stamp(&self, term: u64) -> Option<UnixMillis> {
        self.slew(|anchor| anchor.counts_in(term))
    }

    /// The leader's time for its followers; `None` unless the cluster uses the anchor.
    pub fn announce(&self) -> Option<UnixMillis> {
        self.slew(Anchor::is_settled)
    }

    /// Advances the anchor to the wall clock, as far as the slew rate allows, and returns the new
    /// time. `None` without an anchor that `counts` accepts.
    fn slew(&self, counts: impl FnOnce(&Anchor) -> bool) -> Option<UnixMillis> {
        let mut time = None;
        self.anchor.send_if_modified(|held| {
            let (now, wall) = (self.clock.monotonic(), nanos(self.clock.wall()));
            if let Some(anchor) = held.as_mut().filter(|anchor| counts(anchor)) {
                let clock = wall.clamp(anchor.own.lowest(now), anchor.own.highest(now));
                let clock = if planted::has(Bug::SteppedClock) { clock.max(wall) } else { clock };
                debug_assert!(clock >= anchor.own.clock, "a leader's stamps go back");
                anchor.own = Reading { clock, at: now };
                time = Some(millis(clock));
            }
            false
        });
        time
    }

    /// The replicated clock by now: the anchor plus the time elapsed here. `None` without an anchor
    /// that the cluster uses.
    pub fn estimate(&self) -> Option<UnixMillis> {
        let anchor = self.anchor.borrow().filter(Anchor::is_settled)?;
        Some(millis(anchor.own.reckoned(self.clock.monotonic())))
    }

    /// The best estimate of the replicated clock. Without a settled anchor, it comes from the
    /// record of an earlier run, or else from the wall clock.
    pub(crate) fn reckoned(&self) -> UnixMillis {
        let resumed = || self.resumed().map(|record| record::resume(record, &*self.clock));
        self.estimate().or_else(resumed).unwrap_or_else(|| self.wall())
    }

    /// A time that the replicated clock has reached, even if its leader has slowed it down. `None`
    /// if this node has never known the clock.
    pub(crate) fn lower_bound(&self, applied: UnixMillis) -> Option<UnixMillis> {
        if let Some(anchor) = self.anchor.borrow().filter(Anchor::is_settled) {
            return Some(millis(anchor.shared.lowest(self.clock.monotonic())));
        }
        // An earlier run kept the record exact at least until it applied its last entry. Since
        // then, the clock may have run 1 % slow.
        let record = self.resumed()?;
        let now = nanos(record::resume(record, &*self.clock));
        Some(millis(now - (now - nanos(record.clock.max(applied))).max(0) / SLEW))
    }

    /// What this node tells a leader that asks for the time.
    pub fn sample(&self) -> ClockSample {
        match self.estimate() {
            Some(estimate) => ClockSample { estimate: Some(estimate), wall: self.wall() },
            None => ClockSample { estimate: None, wall: self.reckoned() },
        }
    }

    /// How far the replicated clock is ahead of this node's wall clock, in milliseconds; 0 if
    /// unknown.
    pub fn ahead_of_wall_ms(&self) -> i64 {
        self.estimate().map_or(0, |clock| clock.0.saturating_sub(self.wall().0))
    }

    /// Adopts the time that the leader reports.
    pub fn hear(&self, clock: UnixMillis) {
        self.anchor.send_if_modified(|held| {
            let now = self.clock.monotonic();
            let known = held.filter(Anchor::is_settled);
            let heard = nanos(clock.max(UnixMillis(self.applied_ms.load(Relaxed))));
            let clock = known.map_or(heard, |anchor| anchor.shared.lowest(now).max(heard));
            debug_assert!(
                known.is_none_or(|anchor| clock >= anchor.shared.clock),
                "a late frame turns the clock back"
            );
            *held = Some(Anchor::at(clock, now, None));
            known.is_none()
        });
    }

    /// Records the state's clock after an entry or a snapshot was applied here. `stamped_in` is the
    /// term of the leader that stamped the entry; `None` for a snapshot, or an entry without a
    /// stamp. An entry of the term in which the anchor began settles the anchor.
    pub fn applied(&self, clock: UnixMillis, stamped_in: Option<u64>) {
        self.anchor.send_if_modified(|held| {
            let now = self.clock.monotonic();
            self.applied_ms.store(clock.0, Relaxed);
            let Some(anchor) = held else { return false };
            anchor.own.raise(nanos(clock), now);
            anchor.shared.raise(nanos(clock), now);
            let settles = !anchor.is_settled() && anchor.begun_in == stamped_in;
            if settles {
                anchor.begun_in = None;
            }
            settles
        });
    }

    /// Gives the leader of `term` its first reading, unless it has an anchor by now.
    pub fn begin(&self, clock: UnixMillis, term: u64) {
        self.anchor.send_if_modified(|held| {
            let begins = !held.is_some_and(|anchor| anchor.counts_in(term));
            if begins {
                debug_assert!(
                    !held.is_some_and(|anchor| anchor.is_settled()),
                    "a leader replaces the anchor that the cluster uses"
                );
                *held = Some(Anchor::at(nanos(clock), self.clock.monotonic(), Some(term)));
            }
            begins
        });
    }
}

/// The clocks of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSample {
    /// The replicated clock as the member reckons it; `None` without an anchor.
    pub estimate: Option<UnixMillis>,
    /// Its wall clock. Without an estimate, the time that it reckons from an earlier run, if it has
    /// a record of that.
    pub wall: UnixMillis,
}

impl ClockSample {
    /// The sample, advanced by `elapsed`.
    pub(crate) fn after(self, elapsed: Duration) -> Self {
        let later = |time: UnixMillis| millis(nanos(time) + elapsed.as_nanos().cast_signed());
        Self { estimate: self.estimate.map(later), wall: later(self.wall) }
    }
}

/// The time that a leader without an anchor begins with: the highest estimate of the members, but
/// never below the `applied` clock.
///
/// After a restart of all nodes no member has an estimate. Then it is the median of what they
/// reckon from their records or wall clocks; the lower one of an even number, so that nothing
/// expires early.
pub(crate) fn initial_clock(members: &[ClockSample], applied: UnixMillis) -> UnixMillis {
    let estimate = members.iter().filter_map(|member| member.estimate).max();
    let median = || {
        let mut walls: Vec<_> = members.iter().map(|member| member.wall).collect();
        walls.sort_unstable();
        walls.get(walls.len().saturating_sub(1) / 2).copied()
    };
    estimate.or_else(median).map_or(applied, |reading| reading.max(applied))
}

#[cfg(test)]
pub(crate) mod tests;
