//! The *level gate*: below [`min_serving_level`], a node serves no application.
//!
//! # Purpose
//! A rolling upgrade goes only from the previous release, but the data of every release open. The
//! gate lets the rest of the service assume that level, and peers of the previous release or later.
//!
//! # Flow
//! A node below the level replicates the log, takes part in elections, and answers administrative
//! commands. It stays unready, and refuses all writes and all reads of keys. Its leader raises the
//! level to the minimum, without the upgrade hold, once all members of all shards run this release.
//!
//! # Invariants
//! - Until the level rises, the log gets nothing that the earlier release cannot apply.
//! - A shard's report says whether its own members are upgraded, whatever it waits for. So shards
//!   do not wait for each other in a cycle.
//! - A shard that has the level holds up no other shard: it cannot roll back any further.
//! - With a shard below the level, a node exchanges only reports.
//!
//! # Not here
//! The refusal of local requests (`replica`), and higher levels (`cluster::upgrade`).

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{
    Router,
    learning::{POLL_INTERVAL, STEP_CTX},
};
use crate::{
    error::{Error, Result},
    raft::Node,
    service::replica::replicated::why_below_level,
    state::{Command, Operation, codec::encode_command, highest_level, min_serving_level},
};

impl Router {
    /// Why this node does not serve at its feature level, and what the level waits for.
    pub(crate) fn why_gated(&self) -> Option<String> {
        let node = self.host.node()?;
        let why = why_below_level(node)?;
        let mut awaited = awaited_members(node).unwrap_or_default();
        awaited.extend(self.awaited_shards());
        Some(match awaited.is_empty() {
            true => why,
            false => format!("{why}; it waits for {}", awaited.join(", ")),
        })
    }

    /// Refuses a request on a node below the level.
    pub(crate) fn check_own_level(&self) -> Result<()> {
        if self.replica().feature_level() >= min_serving_level() {
            return Ok(());
        }
        self.why_gated().map_or(Ok(()), |why| Err(Error::Unavailable(why)))
    }

    /// Refuses a request for a shard whose majority has confirmed a level below the minimum. A
    /// single member may only be replaying its log.
    pub(super) fn check_level_of(&self, shard: u32) -> Result<()> {
        let confirmed = self.heard.lock().get(&shard).and_then(|heard| heard.confirmed_level);
        match confirmed.filter(|level| *level < min_serving_level()) {
            Some(level) => Err(Error::Unavailable(format!(
                "shard {shard} does not serve: it is at feature level {level}, below {}; upgrade \
                 all its members to this release",
                min_serving_level()
            ))),
            None => Ok(()),
        }
    }

    /// The other shards that may have a member of an earlier release, each with the reason.
    fn awaited_shards(&self) -> Vec<String> {
        let awaited = |shard: u32| {
            let is_drained = self.is_drained(shard);
            let heard = self.heard.lock();
            let why = match heard.get(&shard).map(|heard| (&heard.report, &heard.silence)) {
                Some((report, _)) if report.feature_level >= min_serving_level() => return None,
                // A drained shard may be stopped.
                Some((_, Some(_))) if is_drained => return None,
                Some((_, Some(_))) | None => "unreachable",
                Some((report, None)) if report.is_upgraded => return None,
                Some((_, None)) => "not all members run this release, or no leader answers",
            };
            Some(format!("shard {shard} ({why})"))
        };
        self.others().into_iter().filter_map(awaited).collect()
    }

    /// Logs why the gate is closed, and raises the level on the leader. Returns once this node has
    /// the level.
    pub(crate) async fn open_level_gate(&self) {
        let (level, mut logged) = (min_serving_level(), None);
        while self.replica().feature_level() < level {
            sleep(POLL_INTERVAL).await;
            let Some((node, why)) = self.host.node().zip(self.why_gated()) else { continue };
            if is_upgraded(node) && self.awaited_shards().is_empty() {
                let raise = encode_command(&Command::new(Operation::RaiseLevel(level)));
                match node.propose_own(raise, Instant::now() + STEP_CTX.timeout).await {
                    Ok(_) => tracing::info!(level, "all members are upgraded: raised the level"),
                    Err(error) => tracing::info!(%error, "the feature level did not rise"),
                }
            } else if logged.as_ref() != Some(&why) {
                tracing::warn!("{why}");
                logged = Some(why);
            }
        }
    }
}

/// Whether this node leads, and all its members are responsive and run this release.
pub(super) fn is_upgraded(node: &Node) -> bool {
    awaited_members(node).is_some_and(|awaited| awaited.is_empty())
}

/// The members that may run an earlier release, each with the reason. Learners and read replicas
/// count. `None` unless this node leads, and during a change of the membership.
fn awaited_members(node: &Node) -> Option<Vec<String>> {
    let me = node.peers().local_node().raft_id;
    let election_timeout = Duration::from_millis(node.options().election_timeout_max_ms);
    let others = node.membership_view()?.members.into_iter().filter(|(id, _)| *id != me);
    let awaited = others.filter_map(|(id, member)| {
        let is_responsive = member.silent_for.is_some_and(|silent| silent <= election_timeout);
        let why = match node.peers().boots().capabilities(id).filter(|_| is_responsive) {
            Some(reported) if reported.feature_level >= highest_level() => return None,
            Some(_) => "earlier release",
            None => "unreachable",
        };
        Some(format!("node {} ({why})", member.name))
    });
    Some(awaited.collect())
}
