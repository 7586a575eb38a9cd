//! Transfers leadership to another voter.
//!
//! A transfer cannot be undone. So it goes only to a voter that answers, may lead now, and has
//! every entry that this node had when the transfer was requested. It is complete once another node
//! leads.
//!
//! Not here: the message to the next leader, and the lease that it ends (`network`).

use std::{sync::atomic::Ordering, time::Duration};

use futures::future::BoxFuture;
use openraft::{async_runtime::Instant as _, metrics::RaftMetrics};
use tokio::time::Instant;

use super::Node;
use crate::{
    error::{Error, NodeRef, Result},
    raft::{
        leadership::view::LeaderTransfer,
        peers::hello::{HelloAnswer, hello},
        types::TypeConfig,
    },
};

/// How often the candidates are asked whether they may lead.
const READY_POLL: Duration = Duration::from_millis(20);

impl Node {
    /// Stops standing for election, and gives up its read lease. With `transfer`, a leader first
    /// transfers leadership, if another voter can take it.
    pub async fn step_down(&self, transfer: bool) {
        self.stopping.store(true, Ordering::Release);
        self.raft().runtime_config().elect(false);
        self.return_lease().await;
        if transfer && self.is_leader() {
            match self.transfer_leader("").await {
                Ok(leader) => tracing::info!(%leader, "leadership transferred"),
                Err(error) => tracing::warn!(%error, "leadership not transferred"),
            }
        }
    }

    /// Transfers leadership to the voter called `name`, or to the most caught-up one that is ready
    /// if `name` is empty. Returns the new leader once it leads. If `name` is this node, returns at
    /// once.
    ///
    /// # Errors
    /// `NotLeader` if this node does not lead. See
    /// [`Administration::transfer_leader`](crate::service::Administration::transfer_leader) for the
    /// others.
    pub fn transfer_leader<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<NodeRef>> {
        // Boxed, because the compiler copies the code of a future to each place that could poll it.
        Box::pin(self.transfer_leader_to(name))
    }

    async fn transfer_leader_to(&self, name: &str) -> Result<NodeRef> {
        if !self.is_leader() {
            return Err(Error::NotLeader { leader: self.leader() });
        }
        let candidates = self.transfer_candidates(name)?;
        let me = self.peers().local_node().raft_id;
        if candidates[0].id == me {
            return Ok(candidates[0].clone());
        }
        let target = self.first_ready(&candidates).await?;
        self.wait_caught_up(&target).await?;
        let term = self.metrics().current_term;
        // Wait until no follower holds a read lease. `network` would wait for that too, but only
        // after the trigger has paused the writes.
        self.leader_view().grantor().end_below(term + 1).await;
        self.leader_view().record_transfer(LeaderTransfer { term, to: target.clone() });
        self.raft().trigger().transfer_leader(target.id).await.map_err(|_| Error::Shutdown)?;
        let taken = self
            .raft()
            .wait(Some(2 * Duration::from_millis(self.options().election_timeout_max_ms)))
            .metrics(|m| m.current_leader.is_some_and(|id| id != me), "another node leads")
            .await;
        match taken {
            Ok(metrics) => {
                let leader = metrics.current_leader.and_then(|id| self.leader_view().node_ref(id));
                leader.ok_or_else(|| Error::Unavailable("the new leader is not a member".into()))
            }
            Err(error) => Err(Error::Unavailable(format!(
                "{target} did not take over leadership in time: {error}"
            ))),
        }
    }

    /// The voters that may lead next, the most caught-up first. Never empty.
    pub(super) fn transfer_candidates(&self, name: &str) -> Result<Vec<NodeRef>> {
        let metrics = self.metrics();
        let me = self.peers().local_node().raft_id;
        let voters = metrics.membership_config.voter_ids();
        let mut voters: Vec<NodeRef> =
            voters.filter_map(|id| self.leader_view().node_ref(id)).collect();
        if !name.is_empty() {
            voters.retain(|voter| voter.name == name);
            if voters.is_empty() {
                return Err(Error::Invalid(format!(
                    "node {name:?} is not a voter; `larder member list` shows the voters"
                )));
            }
            return Ok(voters);
        }
        voters.retain(|voter| voter.id != me);
        if voters.is_empty() {
            return Err(Error::Invalid(
                "leadership cannot be transferred: the cluster has no other voter".into(),
            ));
        }
        let matched = metrics.replication.unwrap_or_default();
        let index = |voter: &NodeRef| matched.get(&voter.id).cloned().flatten().map(|id| id.index);
        voters.sort_by_key(|voter| std::cmp::Reverse(index(voter)));
        Ok(voters)
    }

    /// The first candidate that may lead now, and whose disk neither hangs nor is nearly full.
    /// Waits up to an election timeout, because a voter that has just started may not lead yet.
    ///
    /// After that, a candidate with a nearly full disk will do, if this node is stopping or its own
    /// disk is nearly full.
    async fn first_ready(&self, candidates: &[NodeRef]) -> Result<NodeRef> {
        let timeout = Duration::from_millis(self.options().election_timeout_max_ms);
        let deadline = Instant::now() + timeout;
        loop {
            let mut last_resort = None;
            for candidate in candidates {
                match self.ask(candidate).await {
                    Some(answer) if !answer.may_lead || answer.disk_hangs => {}
                    Some(answer) if !answer.disk_full => return Ok(candidate.clone()),
                    Some(_) => last_resort = last_resort.or(Some(candidate)),
                    None => {}
                }
            }
            if Instant::now() >= deadline {
                let leads_no_better =
                    self.stopping.load(Ordering::Acquire) || !self.log().free_space_ok();
                return last_resort.filter(|_| leads_no_better).cloned().ok_or_else(|| {
                    Error::Unavailable(
                        "no other voter can lead at the moment, or its disk is nearly full or \
                         hangs; nothing was changed"
                            .into(),
                    )
                });
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }

    /// Asks another voter for its state, by Hello. `None` if it is unreachable, or another node
    /// answers at its address.
    pub(crate) async fn ask(&self, voter: &NodeRef) -> Option<HelloAnswer> {
        let answer = hello(self.peers(), &voter.name).await.ok()?;
        (answer.from.raft_id == voter.id).then_some(answer)
    }

    /// Waits until the target has every entry that this node has now.
    async fn wait_caught_up(&self, target: &NodeRef) -> Result<()> {
        let metrics = self.metrics();
        let recently = Duration::from_millis(self.options().election_timeout_max_ms);
        let heard =
            metrics.heartbeat.as_ref().and_then(|acks| acks.get(&target.id).cloned().flatten());
        if heard.is_none_or(|at| at.elapsed() > recently) {
            return Err(Error::Unavailable(format!(
                "{target} is unreachable; nothing was changed"
            )));
        }
        let goal = metrics.last_log_index;
        let has_it = |m: &RaftMetrics<TypeConfig>| {
            let matched = m.replication.as_ref().and_then(|r| r.get(&target.id).cloned().flatten());
            matched.map(|id| id.index) >= goal
        };
        self.raft()
            .wait(Some(2 * recently))
            .metrics(has_it, "the target is caught up")
            .await
            .map_err(|_| {
                Error::Unavailable(format!("{target} is too far behind; nothing was changed"))
            })?;
        Ok(())
    }
}
