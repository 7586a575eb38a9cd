//! Decides when to tell a newcomer that another incarnation has its name.
//!
//! A member that has just died counts as responsive for an election timeout. So a name is taken
//! only once its member has responded after the newcomer's first request.

use std::{collections::BTreeMap, mem, time::Duration};

use tokio::time::Instant;

use super::plan::Blocked;

/// Since when a responsive member has had the name of each newcomer that waits.
#[derive(Debug, Default)]
pub(super) struct TakenNames(BTreeMap<String, Instant>);

impl TakenNames {
    /// Removes the names from `blocked` whose members may be dead.
    pub(super) fn drop_unconfirmed(
        &mut self,
        blocked: &mut Vec<Blocked>,
        election_timeout: Duration,
    ) {
        let before = mem::take(&mut self.0);
        blocked.retain(|why| {
            let Blocked::Occupied(name) = why else { return true };
            let since = before.get(name).copied().unwrap_or_else(Instant::now);
            self.0.insert(name.clone(), since);
            since.elapsed() > election_timeout
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_name_is_taken_once_its_member_has_outlived_an_election_timeout() {
        let (mut names, timeout) = (TakenNames::default(), Duration::from_secs(1));
        let mut reported = |taken: &[&str]| {
            let mut blocked = taken.iter().map(|name| Blocked::Occupied((*name).into())).collect();
            names.drop_unconfirmed(&mut blocked, timeout);
            blocked
        };
        assert_eq!(reported(&["alive", "dead"]), []);
        assert_eq!(reported(&["alive"]), []);
        tokio::time::advance(2 * timeout).await;
        assert_eq!(reported(&["alive", "dead"]), [Blocked::Occupied("alive".into())]);
    }
}
