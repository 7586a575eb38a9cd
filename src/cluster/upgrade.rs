//! When the feature level rises after an upgrade.
//!
//! # Purpose
//! A release refuses a cluster whose level it does not know. So a rollback to an earlier release is
//! possible only until the level rises. The level stays until an operator finishes the upgrade, or
//! until the leader has waited for `--upgrade-hold` (the *hold*).
//!
//! # Invariants
//! - The level rises only while every member, learners included, answers and supports the new one.
//!   A member that is silent may come back with the earlier release.
//! - The hold counts from when every member supports the new level. It restarts with each new
//!   leader, and after a member has rolled back.
//!
//! # Not here
//! A new cluster starts at the highest level that its members support (`settings`). Below
//! [`min_serving_level`], the level gate of the service raises the level, without a hold.

use std::{fmt, time::Duration};

use tokio::time::Instant;

use crate::state::min_serving_level;

/// What the leader knows of a member's release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRelease {
    /// The member's name.
    pub name: String,
    /// The highest level that its release knows. `None` while the member does not answer.
    pub level: Option<u32>,
}

/// Whether the feature level can rise, and if not, which members prevent it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// No responsive member supports a higher level.
    Stay,
    /// It is below the lowest serving level, where it also depends on the other shards.
    Gated,
    /// It can rise to this level.
    Raise(u32),
    /// It cannot rise before these members run the new release.
    Outdated(Vec<String>),
    /// It cannot rise before these members answer.
    Silent(Vec<String>),
}

impl fmt::Display for Next {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stay => write!(f, "the cluster is at the highest feature level of its release"),
            Self::Gated => write!(
                f,
                "the upgrade is not complete: install the new release on all members of all \
                 shards, then try again"
            ),
            Self::Raise(level) => write!(f, "the cluster can rise to feature level {level}"),
            Self::Outdated(names) => write!(
                f,
                "the upgrade is not complete: install the new release on node {}, then try again",
                names.join(", ")
            ),
            Self::Silent(names) => write!(
                f,
                "the upgrade cannot be finished while a member is unreachable, because it may run \
                 an earlier release: start node {}, or remove it by `larder member retire`, then \
                 try again",
                names.join(", ")
            ),
        }
    }
}

/// Decides whether the feature level can rise above `present`, the cluster's level.
pub fn next(present: u32, members: &[MemberRelease]) -> Next {
    if present < min_serving_level() {
        return Next::Gated;
    }
    let names = |chosen: &dyn Fn(&MemberRelease) -> bool| -> Vec<String> {
        members.iter().filter(|member| chosen(member)).map(|member| member.name.clone()).collect()
    };
    let highest = members.iter().filter_map(|member| member.level).max().unwrap_or(0);
    if highest <= present {
        return Next::Stay;
    }
    let outdated = names(&|member| member.level.is_some_and(|level| level < highest));
    if !outdated.is_empty() {
        return Next::Outdated(outdated);
    }
    match names(&|member| member.level.is_none()) {
        silent if silent.is_empty() => {
            debug_assert!(
                members.iter().all(|member| member.level == Some(highest)),
                "the feature level rises to {highest}, which a member may not support"
            );
            Next::Raise(highest)
        }
        silent => Next::Silent(silent),
    }
}

/// The timer of the hold: since when the leader has seen that the level can rise.
#[derive(Debug, Default)]
pub struct Hold(Option<Instant>);

impl Hold {
    /// Updates the timer, and returns whether the level rises now without an operator's request.
    /// The leader calls this in every round.
    pub fn is_over(&mut self, next: &Next, hold: Duration) -> bool {
        match next {
            Next::Raise(_) => self.0.get_or_insert_with(Instant::now).elapsed() >= hold,
            // The timer keeps running, because a member that restarts is silent for a moment.
            Next::Silent(_) => false,
            Next::Stay | Next::Gated | Next::Outdated(_) => {
                self.0 = None;
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(levels: &[Option<u32>]) -> Vec<MemberRelease> {
        let member = |(name, level): (usize, &Option<u32>)| MemberRelease {
            name: name.to_string(),
            level: *level,
        };
        levels.iter().enumerate().map(member).collect()
    }

    #[test]
    fn the_level_can_rise_once_every_member_answers_with_the_new_release() {
        let next = |present, levels: &[Option<u32>]| next(present, &members(levels));
        let names = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(next(7, &[Some(7), Some(7), None]), Next::Stay);
        assert_eq!(next(8, &[Some(8), Some(8), Some(7)]), Next::Stay, "it never falls");
        assert_eq!(next(6, &[Some(8), Some(8)]), Next::Gated, "other shards count too");
        assert_eq!(next(7, &[]), Next::Stay);
        assert_eq!(next(7, &[Some(8), Some(8), Some(8)]), Next::Raise(8));
        assert_eq!(next(7, &[Some(9), Some(9)]), Next::Raise(9), "two levels at once");
        assert_eq!(next(7, &[Some(8), Some(7), None]), Next::Outdated(names(&["1"])));
        assert_eq!(next(7, &[Some(9), Some(8), Some(9)]), Next::Outdated(names(&["1"])));
        assert_eq!(next(7, &[Some(8), None, None]), Next::Silent(names(&["1", "2"])));
    }

    #[tokio::test(start_paused = true)]
    async fn the_level_rises_by_itself_when_the_time_is_over() {
        const HOLD: Duration = Duration::from_secs(24 * 3600);
        let almost = HOLD - Duration::from_secs(1);
        let (raise, silent) = (Next::Raise(2), Next::Silent(vec!["1".into()]));
        let mut hold = Hold::default();
        assert!(!hold.is_over(&raise, HOLD));
        tokio::time::advance(almost).await;
        assert!(!hold.is_over(&raise, HOLD));
        // A restart does not stop the time, but nothing happens before the member answers.
        tokio::time::advance(almost).await;
        assert!(!hold.is_over(&silent, HOLD));
        assert!(hold.is_over(&raise, HOLD));
        // A member went back, and the upgrade begins again.
        assert!(!hold.is_over(&Next::Outdated(vec!["1".into()]), HOLD));
        assert!(!hold.is_over(&raise, HOLD));
        tokio::time::advance(HOLD).await;
        assert!(hold.is_over(&raise, HOLD));
        assert!(Hold::default().is_over(&raise, Duration::ZERO), "0 raises at once");
    }
}
