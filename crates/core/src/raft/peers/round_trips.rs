//! The network's round trip time, and how much work may overlap because of it.
//!
//! # Purpose
//! On a fast network, CPU time limits the throughput. One entry or one round of reads at a time is
//! best there, because the next one gathers more requests meanwhile. Between zones, a request would
//! wait half a round trip for the one before it. So the longer the round trip, the more may be in
//! flight.
//!
//! # Flow
//! The leader times its heartbeats, and tells each member the result. Load delays most heartbeats,
//! so only the fastest recent one counts.
//!
//! # On a slow network
//! From a round trip of 1 ms on:
//! - Log entries overlap. So do rounds of reads, which then probe all voters, and batches of
//!   transactions.
//! - Blocked clients pop together, in one message from their follower. Only one such message is in
//!   flight, so the clients keep their order while the leader stays.
//! - A pipeline travels once. Up to 16 reads in a row join the log entry of the writes beside them.
//!   Up to 16 plain Redis commands before a read-modify-write command join its batch. As in a
//!   script, their reads then count as neither hits nor misses. The keyspace's max memory applies
//!   to the writes of one entry together.
//!
//! # Invariants
//! - Only speed depends on these times.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::state::has_quorum;

/// Each such part of the round trip, in microseconds, allows one entry or round in flight.
const MICROS_PER_SLOT: u32 = 500;
/// The most entries or rounds in flight.
const MAX_OVERLAP: u32 = 32;
/// Measurements are kept for the current and the previous period of this length.
const PERIOD: Duration = Duration::from_secs(60);

/// The round trip times that this node has measured as the leader, or has been told.
#[derive(Debug, Default)]
pub struct RoundTrips {
    fastest: Mutex<Fastest>,
    /// The slowest round trip that a write through this node needs, in microseconds.
    micros: AtomicU32,
}

/// The fastest round trip to each member, in microseconds.
#[derive(Debug, Default)]
struct Fastest {
    period_ends: Option<Instant>,
    current: BTreeMap<u64, u32>,
    previous: BTreeMap<u64, u32>,
}

impl Fastest {
    fn of(&self, member: u64) -> Option<u32> {
        [&self.current, &self.previous].iter().filter_map(|all| all.get(&member)).min().copied()
    }
}

impl RoundTrips {
    /// How many entries, or rounds of reads, may be in flight. 1 below a round trip of 1 ms.
    pub fn overlap(&self) -> usize {
        (self.micros.load(Relaxed) / MICROS_PER_SLOT).clamp(1, MAX_OVERLAP) as usize
    }

    /// Whether the network is slow enough for work to overlap: a round trip of 1 ms or more.
    pub fn are_slow(&self) -> bool {
        self.overlap() > 1
    }

    /// Records how long a member took to answer a heartbeat.
    pub(crate) fn record(&self, member: u64, took: Duration) {
        let (now, micros) = (Instant::now(), u32::try_from(took.as_micros()).unwrap_or(u32::MAX));
        let mut fastest = self.fastest.lock();
        if fastest.period_ends.is_none_or(|end| end <= now) {
            fastest.previous = std::mem::take(&mut fastest.current);
            fastest.period_ends = Some(now + PERIOD);
        }
        let best = fastest.current.entry(member).or_insert(micros);
        *best = micros.min(*best);
    }

    /// On the leader, updates its own round trip time: the time until the nearest quorum of
    /// `configs` has answered. Returns the time for `member` in microseconds: that time, or the
    /// round trip to the member if it is longer. `None` while measurements are missing.
    pub(crate) fn lead(&self, leader: u64, configs: &[BTreeSet<u64>], member: u64) -> Option<u32> {
        let fastest = self.fastest.lock();
        let time = |id: &u64| if *id == leader { Some(0) } else { fastest.of(*id) };
        let is_enough =
            |limit: &u32| has_quorum(configs, |id| time(id).is_some_and(|time| time <= *limit));
        let quorum = configs.iter().flatten().filter_map(time).filter(is_enough).min()?;
        self.micros.store(quorum, Relaxed);
        Some(quorum.max(time(&member)?))
    }

    /// On a follower, adopts the time that the leader has sent.
    pub(crate) fn follow(&self, micros: u32) {
        self.micros.store(micros, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(micros: &[(u64, u64)]) -> RoundTrips {
        let trips = RoundTrips::default();
        micros.iter().for_each(|(id, took)| trips.record(*id, Duration::from_micros(*took)));
        trips
    }

    #[tokio::test]
    async fn load_on_a_fast_network_is_not_taken_for_distance() {
        let trips = measured(&[(2, 30_000), (2, 150), (2, 8_000), (3, 900)]);
        assert_eq!(trips.lead(1, &[[1, 2, 3].into()], 3), Some(900));
        assert_eq!((trips.overlap(), trips.are_slow()), (1, false));
    }

    #[tokio::test]
    async fn the_nearest_quorum_counts_and_the_way_to_the_member() {
        // Member 2 is in the leader's zone, and 6 is a learner in another region.
        let trips = measured(&[(2, 100), (3, 2_000), (4, 3_000), (6, 90_000)]);
        let five = [[1, 2, 3, 4, 5].into()];
        assert_eq!([2, 4, 5].map(|id| trips.lead(1, &five, id)), [Some(2_000), Some(3_000), None]);
        assert_eq!(trips.overlap(), 4);
        let learner = RoundTrips::default();
        learner.follow(trips.lead(1, &five, 6).unwrap());
        assert_eq!(learner.overlap(), MAX_OVERLAP as usize);
        assert_eq!(trips.lead(1, &[[1, 2, 3].into()], 2), Some(100));
    }

    #[tokio::test(start_paused = true)]
    async fn a_network_that_has_become_slower_is_noticed() {
        let trips = measured(&[(2, 100)]);
        for expected in [100, 5_000] {
            tokio::time::advance(PERIOD).await;
            trips.record(2, Duration::from_millis(5));
            assert_eq!(trips.lead(1, &[[1, 2].into()], 2), Some(expected));
        }
    }
}
