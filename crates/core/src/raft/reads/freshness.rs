//! How stale a follower's data is, from what the leader reports with each *frame*: an append or a
//! heartbeat.
//!
//! # Purpose
//! A node's data is *as of* a moment if it includes every write that was acknowledged by then. The
//! leader's data is as of the time when it sent the last message that a majority has acknowledged:
//! no other node can have led before then. Each frame tells the followers how long ago that was,
//! and the index of the last entry that was acknowledged to a client by then. A follower that has
//! applied that entry is as fresh.
//!
//! # Edge cases
//! - A leader that no majority answers reports a growing age. So the followers that still hear it
//!   know that their data gets stale.
//! - A new leader reports no age until it has applied an entry of its own term. Before, it may miss
//!   writes that earlier leaders acknowledged.
//! - A frame may wait in the network, or for a process that was paused. Its clock shows how long,
//!   and that time is added to the age.
//!
//! # Invariants
//! - Memory is bounded. If frames must be dropped, the data counts as staler than it is, never as
//!   fresher.
//!
//! # Not here
//! The travel time of a frame, which cannot be measured without a common clock. And 1 % of a pause,
//! because the replicated clock may be slewed by that much.

use std::{collections::VecDeque, time::Duration};

use openraft::metrics::RaftMetrics;
use tokio::time::Instant;

use super::acks::Acks;
use crate::{proto::raft as pb, raft::types::TypeConfig, time::UnixMillis};

/// The most frames that wait for their entry to be applied.
const MAX_COMING: usize = 64;
/// The least time between two frames that wait in the queue. A closer frame is dropped.
const SPACING: Duration = Duration::from_millis(10);

/// What a leader's frame reports, beside the log entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LeaderReport {
    /// The leader's term.
    pub(crate) term: u64,
    /// The leader's replicated clock; `None` while its anchor is not settled (`clock`).
    pub(crate) clock: Option<UnixMillis>,
    /// How far the cluster's wall clock is ahead of that clock, in milliseconds (`clock::date`).
    pub(crate) date_ahead_ms: i64,
    /// How long ago the leader sent the last message that a majority has acknowledged; `None`
    /// before it has applied an entry of its own term.
    pub(crate) quorum_age: Option<Duration>,
    /// The last entry that was acknowledged to a client by then.
    pub(crate) acknowledged: u64,
    /// For how long no quorum has replied to the leader; `None` if none has in its term.
    pub(crate) quorum_silence: Option<Duration>,
}

impl LeaderReport {
    /// Reads the report from a frame.
    pub(crate) fn from_frame(frame: &pb::AppendRequest) -> Self {
        Self {
            term: frame.vote.map_or(0, |vote| vote.term),
            clock: (frame.clock_ms != 0).then_some(UnixMillis(frame.clock_ms)),
            date_ahead_ms: frame.date_ahead_ms,
            quorum_age: frame.quorum_age_ms.map(|ms| Duration::from_millis(ms.into())),
            acknowledged: frame.acknowledged_index,
            quorum_silence: (frame.quorum_silence_ms != u32::MAX)
                .then(|| Duration::from_millis(frame.quorum_silence_ms.into())),
        }
    }

    /// Adds the time that the frame has waited to `quorum_age`. That time is the difference between
    /// `now`, this node's estimate of the replicated clock, and the frame's clock.
    pub(crate) fn aged_by_clock(self, now: Option<UnixMillis>) -> Self {
        let waited = match (now, self.clock) {
            (Some(now), Some(clock)) => u64::try_from(now.0.saturating_sub(clock.0)).unwrap_or(0),
            _ => 0,
        };
        Self { quorum_age: self.quorum_age.map(|age| age + Duration::from_millis(waited)), ..self }
    }
}

/// How long ago this leader sent the last message that a majority has acknowledged. `None` on a
/// follower, and before an entry of the leader's own term is applied.
pub(crate) fn quorum_age(metrics: &RaftMetrics<TypeConfig>, acks: &Acks) -> Option<Duration> {
    let applied = metrics.last_applied.as_ref()?;
    let now = Instant::now();
    let led_at =
        acks.led_at(metrics, now).filter(|_| applied.leader_id.term == metrics.current_term)?;
    Some(now - led_at)
}

/// How fresh a follower's data is.
#[derive(Debug, Default)]
pub(crate) struct Freshness {
    /// Every write acknowledged by this time is applied.
    as_of: Option<Instant>,
    /// Future values of `as_of`, each with the index that must be applied first. Both ascend.
    coming: VecDeque<(Instant, u64)>,
}

impl Freshness {
    /// Records a frame that arrived `now`. `applied` is the number of applied entries.
    pub(crate) fn hear(&mut self, now: Instant, report: &LeaderReport, applied: u64) {
        let Some(as_of) = report.quorum_age.and_then(|age| now.checked_sub(age)) else { return };
        self.advance(applied);
        let index = report.acknowledged;
        if index < applied {
            self.as_of = self.as_of.max(Some(as_of));
            return;
        }
        // The spacing grows with the lag, so that the kept frames cover minutes.
        let span = self.coming.front().map_or(Duration::ZERO, |(first, _)| as_of - *first);
        let spacing = SPACING.max(span / 8);
        let apart = self.coming.back().is_none_or(|(last, _)| as_of >= *last + spacing);
        if apart && self.coming.len() < MAX_COMING {
            self.coming.push_back((as_of, index));
            debug_assert!(
                self.coming.iter().is_sorted_by_key(|(time, _)| time),
                "the times of waiting frames do not ascend"
            );
        }
    }

    /// The time up to which every acknowledged write is applied, if it is known.
    pub(crate) fn as_of(&mut self, applied: u64) -> Option<Instant> {
        self.advance(applied);
        self.as_of
    }

    /// Raises `as_of` by the waiting frames whose entries are applied.
    fn advance(&mut self, applied: u64) {
        while let Some((as_of, index)) = self.coming.front()
            && *index < applied
        {
            self.as_of = self.as_of.max(Some(*as_of));
            self.coming.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(acknowledged: u64, quorum_age_ms: Option<u64>) -> LeaderReport {
        LeaderReport {
            term: 1,
            acknowledged,
            quorum_age: quorum_age_ms.map(Duration::from_millis),
            ..LeaderReport::default()
        }
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[tokio::test]
    async fn a_node_is_as_fresh_as_the_last_frame_whose_entry_it_has_applied() {
        let begin = Instant::now();
        let mut freshness = Freshness::default();
        assert_eq!(freshness.as_of(10), None, "no frame has arrived");
        freshness.hear(begin + ms(1000), &report(9, Some(30)), 10);
        assert_eq!(freshness.as_of(10), Some(begin + ms(970)));
        // These frames arrive before their entries are applied.
        freshness.hear(begin + ms(1100), &report(12, Some(0)), 10);
        freshness.hear(begin + ms(1200), &report(20, Some(0)), 10);
        assert_eq!(freshness.as_of(12), Some(begin + ms(970)));
        assert_eq!(freshness.as_of(13), Some(begin + ms(1100)));
        assert_eq!(freshness.as_of(21), Some(begin + ms(1200)));
        // A leader without a majority reports a time that was known before.
        freshness.hear(begin + ms(9000), &report(20, Some(8000)), 21);
        assert_eq!(freshness.as_of(21), Some(begin + ms(1200)));
        // A new leader that does not know yet.
        freshness.hear(begin + ms(9000), &report(5, None), 21);
        assert_eq!(freshness.as_of(21), Some(begin + ms(1200)));
    }

    /// A process that was paused finds frames that were sent long ago.
    #[test]
    fn the_time_that_a_frame_waited_is_added() {
        let frame = LeaderReport { clock: Some(UnixMillis(10_000)), ..report(1, Some(30)) };
        let age = |now: Option<i64>| frame.aged_by_clock(now.map(UnixMillis)).quorum_age;
        assert_eq!(age(Some(16_000)), Some(ms(6030)));
        assert_eq!((age(Some(9_000)), age(None)), (Some(ms(30)), Some(ms(30))));
        assert_eq!(report(1, None).aged_by_clock(Some(UnixMillis(5))).quorum_age, None);
    }

    #[tokio::test]
    async fn memory_is_bounded_and_errors_make_the_data_staler() {
        let begin = Instant::now();
        let mut freshness = Freshness::default();
        let frames = 10_000 * MAX_COMING as u64;
        for n in 0..frames {
            freshness.hear(begin + ms(n), &report(n, Some(0)), 0);
        }
        assert_eq!(freshness.coming.len(), MAX_COMING);
        assert_eq!(freshness.as_of(11), Some(begin + ms(10)));
        assert!(freshness.as_of(30_000) > Some(begin + ms(26_000)), "within an eighth");
        let fresh = freshness.as_of(frames + 1).unwrap();
        assert!(fresh <= begin + ms(frames) && fresh >= begin + SPACING * (MAX_COMING as u32 - 1));
        assert!(freshness.coming.is_empty());
    }
}
