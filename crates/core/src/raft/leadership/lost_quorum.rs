//! Frees a follower from a leader that has lost its quorum.
//!
//! # Purpose
//! Such a leader goes on with its heartbeats. A follower that hears them neither votes nor
//! campaigns, although a majority that cannot reach the leader may need it. So each frame says for
//! how long no quorum has replied. If that is long, and a candidate asks for a pre-vote, the
//! follower refuses the leader's frames and probes for the time of an election.
//!
//! A quorum that returns meanwhile may wait that long. openraft's `quorum_loss_probe_interval` is
//! no alternative: it would silence the leader even without a candidate, and cancel the snapshot
//! that a slow quorum needs.
//!
//! # Invariants
//! - Refusing frames is the same as losing them, so no lease depends on this module.
//! - Without a candidate, nothing is refused. A slow quorum thus keeps catching up.
//! - Between two refusals, the leader gets time to regain its quorum with this follower.
//!
//! # Not here
//! The election itself (`failover`, and openraft's timeouts).

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    planted::{self, Bug},
    raft::reads::freshness::LeaderReport,
};

/// A refusal lasts for so many timeouts, and the pause after it for one.
const REFUSAL_TIMEOUTS: u32 = 2;

/// What a follower knows of its leader's quorum.
#[derive(Debug)]
pub(crate) struct LeaderQuorum {
    /// After this time without a reply, a quorum counts as lost.
    timeout: Duration,
    /// The latest term in which a leader has sent a frame.
    term: u64,
    confirmed_at: Option<Instant>,
    /// When the latest refusal of this term began.
    refused_at: Option<Instant>,
}

impl LeaderQuorum {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, term: 0, confirmed_at: None, refused_at: None }
    }

    /// When a leader last had a quorum.
    pub(crate) fn confirmed_at(&self) -> Option<Instant> {
        self.confirmed_at
    }

    /// Records a frame, and returns whether the follower takes it.
    pub(crate) fn accepts(&mut self, now: Instant, report: &LeaderReport) -> bool {
        if report.term > self.term {
            (self.term, self.refused_at) = (report.term, None);
            // A quorum has elected this leader, even if none has replied to it yet.
            self.confirmed_at = report.quorum_silence.is_none().then_some(now);
        }
        let reported = report.quorum_silence.and_then(|silence| now.checked_sub(silence));
        self.confirmed_at = self.confirmed_at.max(reported);
        if planted::has(Bug::BelievedLeader) {
            self.confirmed_at = Some(now);
        }
        !self.is_refusing(now)
    }

    pub(crate) fn is_refusing(&self, now: Instant) -> bool {
        let lasts = |since| now - since < REFUSAL_TIMEOUTS * self.timeout;
        self.is_lost(now) && self.refused_at.is_some_and(lasts)
    }

    /// Records a candidate's request for a pre-vote.
    pub(crate) fn note_candidate(&mut self, now: Instant) {
        let has_paused = |since| now - since >= (REFUSAL_TIMEOUTS + 1) * self.timeout;
        if self.is_lost(now) && self.refused_at.is_none_or(has_paused) {
            self.refused_at = Some(now);
        }
    }

    fn is_lost(&self, now: Instant) -> bool {
        self.confirmed_at.is_none_or(|at| now - at > self.timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn frames_are_refused_only_for_a_candidate_and_for_a_limited_time() {
        let (mut quorum, start) = (LeaderQuorum::new(TIMEOUT), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let frame = |term, silence| LeaderReport {
            term,
            quorum_silence: Some(Duration::from_secs(silence)),
            ..LeaderReport::default()
        };
        assert!(quorum.accepts(at(0), &frame(1, 0)));
        quorum.note_candidate(at(5));
        assert!(quorum.accepts(at(15), &frame(1, 15)), "the candidate came too early");
        quorum.note_candidate(at(20));
        assert!(quorum.is_refusing(at(20)), "probes are refused before the next frame");
        assert!(!quorum.accepts(at(39), &frame(1, 39)));
        quorum.note_candidate(at(39));
        assert!(quorum.accepts(at(41), &frame(1, 41)), "the leader gets another chance");
        quorum.note_candidate(at(50));
        assert!(!quorum.accepts(at(51), &frame(1, 51)));
        assert!(quorum.accepts(at(52), &frame(1, 1)), "the quorum is back");
        quorum.note_candidate(at(80));
        let elected = LeaderReport { term: 2, ..LeaderReport::default() };
        assert!(quorum.accepts(at(81), &elected));
        assert_eq!(quorum.confirmed_at(), Some(at(81)));

        let mut restarted = LeaderQuorum::new(TIMEOUT);
        assert!(restarted.accepts(at(150), &frame(2, 60)));
        assert_eq!(restarted.confirmed_at(), Some(at(90)));
    }
}
