//! Changes of the membership: how a request reaches the leader, and the steps that carry it out.
//!
//! # Flow
//! Any node takes a request ([`Node::change_membership`]) and passes it to the leader in at most
//! one hop. There the reconciler (`cluster::reconciler`) looks at [`Node::membership_view`],
//! carries the change out with the methods here, one at a time, and replies when it is done.
//!
//! # Invariants
//! - A change applies only to the membership that it was decided on. openraft checks this
//!   precondition.
//! - A change is done once it is applied on the leader.
//!
//! # Not here
//! Which change comes next (`cluster::plan`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use openraft::{ChangeMembers, Precondition, ServerState, async_runtime::Instant as _};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};
use uuid::Uuid;

use super::Node;
use crate::{
    error::{Error, NodeRef, Result},
    proto::raft as pb,
    raft::{
        convert,
        peers::{
            Peers,
            client::MemberClient,
            membership_request::{MembershipRequest, Newcomer, PendingRequest},
        },
        types::{LogId, PeerNode},
    },
    store::ClusterId,
};

/// How often a leaving node repeats its request.
const LEAVE_ROUND: Duration = Duration::from_millis(200);
/// How long a leaving node waits for one answer. The leader may have changed since the request.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the leader knows of a member's progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberProgress {
    /// Its name.
    pub name: String,
    /// Its incarnation.
    pub incarnation: Uuid,
    /// Time since its last acknowledgement. Zero for the leader itself; `None` if it has
    /// acknowledged nothing since this node began to lead, or if its disk hangs.
    pub silent_for: Option<Duration>,
    /// The last index that it acknowledged.
    pub matched_index: Option<u64>,
}

/// The membership, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipView {
    /// The entry that holds this membership: the precondition of the next change.
    at: Option<LogId>,
    /// The term.
    pub term: u64,
    /// The last index of the leader's log.
    pub last_index: u64,
    /// The voters: one set, or two during a joint change.
    pub configs: Vec<BTreeSet<u64>>,
    /// All members by Raft id.
    pub members: BTreeMap<u64, MemberProgress>,
}

#[cfg(any(test, feature = "fuzz"))]
impl MembershipView {
    /// A view of these members, without any voter.
    pub fn of(members: impl IntoIterator<Item = (u64, MemberProgress)>) -> Self {
        let members = members.into_iter().collect();
        Self { at: None, term: 1, last_index: 0, configs: Vec::new(), members }
    }
}

impl Node {
    /// Requests a change of the membership, here or from the leader, and waits until it is done.
    ///
    /// # Errors
    /// `Invalid` if the change is impossible. `Unavailable` without a leader, if the change is not
    /// done in time, or if waiting does not help; the message then names the obstacle.
    pub async fn change_membership(
        &self,
        request: MembershipRequest,
        deadline: Instant,
    ) -> Result<()> {
        if self.is_leader() {
            return self.submit_to_reconciler(request, deadline).await;
        }
        // Not a silent leader: another node, without a cluster, may answer under its name by now.
        match self.live_leader() {
            Some(leader) if leader.id != self.peers().local_node().raft_id => {
                done(self.client(&leader).change_member(&request, deadline).await?.error)
            }
            Some(_) | None => Err(Error::Unavailable(
                "the membership cannot change without a leader; a majority of the voters must be \
                 up and connected"
                    .into(),
            )),
        }
    }

    /// Leaves the cluster. Returns once this node's removal is committed. Until then the node still
    /// votes, because the others may need its vote. Afterwards it never leads again.
    ///
    /// # Errors
    /// The reason why the last attempt before the deadline failed.
    pub async fn leave(&self, deadline: Instant) -> Result<()> {
        self.leaving.store(true, Ordering::Release);
        let raft_id = self.peers().local_node().raft_id;
        let mut rounds = tokio::time::interval(LEAVE_ROUND);
        loop {
            rounds.tick().await;
            // A leader first transfers leadership, so the next round asks the next leader.
            let round_deadline = deadline.min(Instant::now() + LEAVE_TIMEOUT);
            match self.change_membership(MembershipRequest::Leave { raft_id }, round_deadline).await
            {
                Ok(()) => break,
                Err(error) if Instant::now() + LEAVE_ROUND >= deadline => {
                    // If the removal is committed after all, the node rejoins as a new member.
                    self.leaving.store(false, Ordering::Release);
                    return Err(error);
                }
                Err(error) => tracing::info!(%error, "not removed from the cluster yet; retrying"),
            }
        }
        self.left.store(true, Ordering::Release);
        self.step_down(false).await;
        self.self_check.notify_one();
        Ok(())
    }

    /// Passes a request to this node's reconciler, which runs only on the leader.
    pub(crate) async fn submit_to_reconciler(
        &self,
        request: MembershipRequest,
        deadline: Instant,
    ) -> Result<()> {
        let (reply, answer) = oneshot::channel();
        let pending = PendingRequest { request, deadline, reply };
        self.membership_requests.try_send(pending).map_err(|_| {
            Error::ResourceExhausted(
                "too many changes of the membership are waiting; try again later".into(),
            )
        })?;
        match timeout_at(deadline, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Error::Shutdown),
            Err(_) => {
                Err(Error::Unavailable("the membership was not changed in time; try again".into()))
            }
        }
    }

    /// The membership and each member's progress. `None` unless this node leads, and while a change
    /// is not applied yet.
    pub fn membership_view(&self) -> Option<MembershipView> {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let effective = &metrics.membership_config;
        let at = *effective.log_id();
        let applied = self.state().summary().membership;
        if at.map(|id| id.index) != applied.map(|at| at.index) {
            return None;
        }
        let me = self.peers().local_node().raft_id;
        let heartbeats = metrics.heartbeat.unwrap_or_default();
        let replication = metrics.replication.unwrap_or_default();
        let silent = |id: &u64| match heartbeats.get(id).copied().flatten() {
            _ if *id == me => Some(Duration::ZERO),
            // It replies to heartbeats, but acknowledges no entry.
            _ if self.hung_disks().contains_key(id) => None,
            heard => heard.map(|at| at.elapsed()),
        };
        let matched = |id: &u64| replication.get(id).copied().flatten().map(|at| at.index);
        let members = effective.nodes().map(|(id, node)| {
            let progress = MemberProgress {
                name: node.name.clone(),
                incarnation: Uuid::from_bytes(node.incarnation),
                silent_for: silent(id),
                matched_index: matched(id),
            };
            (*id, progress)
        });
        Some(MembershipView {
            at,
            term: metrics.current_term,
            last_index: metrics.last_log_index.unwrap_or(0),
            configs: effective.membership().get_joint_config().to_vec(),
            members: members.collect(),
        })
    }

    /// Adds a learner.
    ///
    /// # Errors
    /// `Unavailable` if this node does not lead any more, or the membership has changed since
    /// `seen`.
    pub async fn add_learner(&self, seen: &MembershipView, newcomer: &Newcomer) -> Result<()> {
        let node =
            PeerNode { name: newcomer.name.clone(), incarnation: *newcomer.incarnation.as_bytes() };
        self.change(seen, ChangeMembers::AddNodes([(newcomer.raft_id, node)].into()), true).await
    }

    /// Removes a learner and retires its Raft id.
    ///
    /// # Errors
    /// As [`Node::add_learner`].
    pub async fn remove_learner(&self, seen: &MembershipView, raft_id: u64) -> Result<()> {
        self.change(seen, ChangeMembers::RemoveNodes([raft_id].into()), true).await
    }

    /// Makes `ids` the voters, by a joint change or the end of one. With `keep_removed`, the other
    /// voters become learners. Without it they are removed and retired.
    ///
    /// # Errors
    /// As [`Node::add_learner`].
    pub async fn set_voters(
        &self,
        seen: &MembershipView,
        ids: BTreeSet<u64>,
        keep_removed: bool,
    ) -> Result<()> {
        self.change(seen, ChangeMembers::ReplaceAllVoters(ids), keep_removed).await
    }

    async fn change(
        &self,
        seen: &MembershipView,
        change: ChangeMembers<u64, PeerNode>,
        keep_removed: bool,
    ) -> Result<()> {
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: seen.at };
        match self.raft().change_membership_if(change, keep_removed, [unchanged]).await {
            Ok(changed) => {
                debug_assert!(
                    self.state().applied() > changed.log_id.index,
                    "a change of the membership is done before it is applied"
                );
                Ok(())
            }
            Err(error) => {
                Err(Error::Unavailable(format!("the membership was not changed: {error}")))
            }
        }
    }
}

/// Why a node has not joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinError {
    /// The cluster has retired this incarnation for good.
    Retired,
    /// Any other cause, as a sentence for the log. The node may try again.
    Other(String),
}

/// Asks the node called `name` to let this one join. Returns the cluster once this node is a
/// learner.
///
/// # Errors
/// See [`JoinError`].
pub async fn request_join(
    peers: &Peers,
    name: &str,
    raft_id: u64,
    deadline: Instant,
) -> std::result::Result<ClusterId, JoinError> {
    let me = peers.identity();
    let newcomer = Newcomer { raft_id: me.raft_id, name: me.name, incarnation: me.incarnation };
    let member = NodeRef { id: raft_id, name: name.into() };
    let other = |error: Error| JoinError::Other(error.to_string());
    let memory_limit_bytes = peers.local_node().memory_limit_bytes;
    let request = MembershipRequest::Join { newcomer, memory_limit_bytes };
    let client = MemberClient::new(peers, &member, None);
    let answer = client.change_member(&request, deadline).await.map_err(other)?;
    if answer.retired {
        return Err(JoinError::Retired);
    }
    done(answer.error).map_err(other)?;
    let cluster = <[u8; 16]>::try_from(&answer.cluster_id[..]).map(ClusterId);
    cluster.map_err(|_| JoinError::Other(format!("{member} answered without a valid cluster id")))
}

fn done(error: Option<pb::ForwardError>) -> Result<()> {
    error.map_or(Ok(()), |error| Err(convert::error_from_pb(error, |_| None)))
}
