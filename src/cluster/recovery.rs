//! Recovery: a survivor continues as a new cluster after its majority is lost for good.
//!
//! # Purpose
//! Once most voters have lost their data directories, the cluster can never commit again and waits
//! for ever. That is correct: only an operator can know that the voters are lost and not merely
//! unreachable. Recovery moves everything that one survivor holds into a new cluster of one. The
//! former members are fenced off: the cluster id changes, and their Raft ids are retired.
//!
//! # Flow
//! 1. [`check`] verifies that the operator named this cluster, that it has no leader, and that the
//!    voters which still answer with their old data cannot form a majority with this node. Nodes
//!    without persistent disks use [`until_all_others_are_lost`] instead.
//! 2. [`recover`] stops Raft, writes the state, and switches the data directory to it.
//! 3. The node restarts as the only voter of the new cluster.
//!
//! # Invariants
//! - Until the identity file is switched, a restart brings the node back as the old member.
//! - The new cluster id is random, so it never equals the id of a founding set.
//!
//! # Not here
//! The format of the state (`raft`), crash safety of the directory (`store`), and the operator's
//! request (`service`). No node can tell whether a silent voter is lost or only unreachable. The
//! operator confirms that.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use futures::future::join_all;
use tokio::time::{Instant, MissedTickBehavior, interval};
use uuid::Uuid;

use crate::{
    admission::event_loop::blocking,
    error::{Error, NodeRef, Result},
    raft::{GROUP, HelloAnswer, Node, Recovered, hello},
    state::{Membership, ShardTable, has_quorum},
    store::{Binding, ClusterId, IdentityFile, MemberKind, Snapshots, is_read_replica},
};

/// How often a node without a persistent disk checks whether all others are lost.
const ROUND: Duration = Duration::from_secs(1);

/// The result of probing a voter's address: which data directory responds there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoterProbe {
    /// No response, or one from an unrelated node: the voter is lost or unreachable.
    Silence,
    /// The voter, with its data directory.
    Itself,
    /// Another data directory, so the voter's is lost.
    Another,
    /// Another data directory that holds data of this cluster but is not a member known to this
    /// node. A majority that this node has not heard of must have added it.
    Successor,
}

/// Why a node must not recover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The operator confirmed another cluster's id.
    OtherCluster {
        /// This node's cluster.
        present: String,
        /// The id that the operator confirmed.
        confirmed: String,
    },
    /// A majority confirmed this leader.
    HasLeader(NodeRef),
    /// These voters and this node form a majority.
    Majority(Vec<String>),
    /// The cluster replaced these voters, so it continues without this node.
    WentOn(Vec<String>),
    /// This node never voted, so it may lack acknowledged writes.
    Learner,
    /// This node is a read replica, and these voters still have their data.
    VotersSurvive(Vec<String>),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherCluster { present, confirmed } => write!(
                f,
                "this node belongs to cluster {present}, but {confirmed:?} was confirmed; check \
                 that this is the right node, and confirm the id of its cluster"
            ),
            Self::HasLeader(leader) => {
                write!(f, "the cluster has a leader, {leader}; there is nothing to recover")
            }
            Self::Majority(names) if names.is_empty() => {
                write!(
                    f,
                    "this node alone is a majority; there is nothing to recover: wait until it \
                     leads"
                )
            }
            Self::Majority(names) => write!(
                f,
                "a majority still holds its data: node {} and this one; there is nothing to \
                 recover: wait for them to elect a leader, and use `larder status` to see what \
                 prevents it",
                names.join(", node ")
            ),
            Self::WentOn(names) => write!(
                f,
                "node {} is a new member of this cluster that this node did not know: the cluster \
                 continues without this node, and there is nothing to recover; restore the \
                 connection to the other nodes. If their majority is lost as well, stop that node \
                 and retry",
                names.join(", node ")
            ),
            Self::Learner => write!(
                f,
                "this node is a learner, which may lack acknowledged writes; recover on a voter \
                 that still has its data"
            ),
            Self::VotersSurvive(names) => write!(
                f,
                "this node is a read replica, which may lack acknowledged writes, and the voter {} \
                 still has its data; recover there, or stop it and retry",
                names.join(", ")
            ),
        }
    }
}

/// Checks whether the member `me` may recover, given the probes of the other voters by Raft id.
///
/// # Errors
/// If it must not, with the reason.
pub fn check_recoverable(
    me: u64,
    membership: &Membership,
    heard: &BTreeMap<u64, VoterProbe>,
) -> Result<(), Refusal> {
    let own = membership.nodes.get(&me).map(|node| Uuid::from_bytes(node.incarnation));
    let is_replica = own.is_some_and(is_read_replica);
    if !is_replica && !membership.voters().any(|voter| voter == me) {
        return Err(Refusal::Learner);
    }
    let names = |ids: BTreeSet<u64>| {
        ids.iter().filter_map(|id| membership.nodes.get(id)).map(|node| node.name.clone()).collect()
    };
    let successors: BTreeSet<u64> =
        membership.voters().filter(|id| heard.get(id) == Some(&VoterProbe::Successor)).collect();
    if !successors.is_empty() {
        return Err(Refusal::WentOn(names(successors)));
    }
    let holds = |id: &u64| *id == me || heard.get(id) == Some(&VoterProbe::Itself);
    if is_replica && membership.voters().any(|id| holds(&id)) {
        return Err(Refusal::VotersSurvive(names(membership.voters().filter(holds).collect())));
    }
    if !has_quorum(&membership.configs, holds) {
        return Ok(());
    }
    Err(Refusal::Majority(names(membership.voters().filter(|id| *id != me && holds(id)).collect())))
}

/// Whether every voter but `me` is certainly lost, because another data directory answers under its
/// name. Silence proves nothing.
pub fn all_others_are_lost(
    me: u64,
    membership: &Membership,
    heard: &BTreeMap<u64, VoterProbe>,
) -> bool {
    let mut others = membership.voters().filter(|id| *id != me).peekable();
    membership.voters().any(|voter| voter == me)
        && others.peek().is_some()
        && others.all(|id| heard.get(&id) == Some(&VoterProbe::Another))
}

/// Whether a node belongs, or belonged, to another cluster. A wiped node belongs to none yet, or
/// has rejoined this one.
fn is_elsewhere(binding: &Binding, present: Option<ClusterId>) -> bool {
    match binding {
        Binding::Formatted | Binding::Promised(_) => false,
        Binding::Bound { cluster, .. }
        | Binding::Left { cluster }
        | Binding::Superseded { cluster } => Some(*cluster) != present,
    }
}

/// Probes the addresses of all other voters.
async fn probe_voters(node: &Node, membership: &Membership) -> BTreeMap<u64, VoterProbe> {
    let (me, present) = (node.peers().local_node().raft_id, node.peers().cluster());
    let others: BTreeSet<u64> = membership.voters().filter(|id| *id != me).collect();
    // Recognizes a `Successor`. A node that waits to join is none: it is bound to the cluster, but
    // holds no entry. Neither is a learner that this node knows.
    let holds_more = |answer: &HelloAnswer| {
        matches!(answer.binding, Binding::Bound { cluster, .. } if Some(cluster) == present)
            && answer.last_log_index > 0
            && !membership.nodes.contains_key(&answer.from.raft_id)
    };
    let ask = |id: u64| async move {
        let member = membership.nodes.get(&id)?;
        let heard = match hello(node.peers(), &member.name).await {
            Err(_) => VoterProbe::Silence,
            Ok(answer) if answer.from.name != member.name => VoterProbe::Silence,
            // A node of another cluster at this address says nothing about the voter.
            Ok(answer) if is_elsewhere(&answer.binding, present) => VoterProbe::Silence,
            Ok(answer) if *answer.from.incarnation.as_bytes() == member.incarnation => {
                VoterProbe::Itself
            }
            Ok(answer) if holds_more(&answer) => VoterProbe::Successor,
            Ok(_) => VoterProbe::Another,
        };
        Some((id, heard))
    };
    join_all(others.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Returns the leader if a majority has just confirmed it. The remembered leader proves nothing: a
/// follower keeps naming the last one until it hears of another.
async fn confirmed_leader(node: &Node) -> Option<NodeRef> {
    let deadline =
        Instant::now() + 2 * Duration::from_millis(node.options().election_timeout_max_ms);
    let leader = node.leader()?;
    let confirmed = if node.is_leader() {
        node.leader_view().read_index(false, None, deadline).await
    } else {
        node.client(&leader).read_index(false, node.saved_term(), deadline).await
    };
    confirmed.is_ok().then_some(leader)
}

/// Checks whether this node may recover, as the operator who confirmed `cluster_id` requests. Takes
/// a few seconds.
///
/// # Errors
/// `Invalid` with the reason if it must not.
pub async fn check(node: &Node, cluster_id: &str) -> Result<()> {
    let refuse = |refusal: Refusal| Err(Error::Invalid(refusal.to_string()));
    let present = node.peers().cluster().map(|id| id.to_string()).unwrap_or_default();
    if present != cluster_id {
        return refuse(Refusal::OtherCluster { present, confirmed: cluster_id.to_owned() });
    }
    // A replaced cluster of a shard serves nothing, even with a quorum.
    if node.state().read().shard_table().is_some_and(ShardTable::is_fenced) {
        return Ok(());
    }
    if let Some(leader) = confirmed_leader(node).await {
        return refuse(Refusal::HasLeader(leader));
    }
    let membership = node.membership();
    let heard = probe_voters(node, &membership).await;
    check_recoverable(node.peers().local_node().raft_id, &membership, &heard).or_else(refuse)
}

/// Waits until this node is certainly the only survivor: no leader exists, and another data
/// directory answers under every other voter's name. For nodes without persistent disks whose
/// configuration allows recovery.
pub async fn until_all_others_are_lost(node: &Node) {
    let mut rounds = interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        if node.live_leader().is_some() || confirmed_leader(node).await.is_some() {
            continue;
        }
        let membership = node.membership();
        let heard = probe_voters(node, &membership).await;
        if all_others_are_lost(node.peers().local_node().raft_id, &membership, &heard) {
            return;
        }
    }
}

/// Makes this node, with all its data, the only member of a new cluster. `snapshots` must belong to
/// the node's data directory. The node must restart afterwards, even after an error. Its identity
/// file then decides whether it is the new member or the old one.
///
/// # Errors
/// `Storage`, which says whether anything was changed.
pub async fn recover(
    node: &Node,
    identity: IdentityFile,
    snapshots: &Snapshots,
) -> Result<Recovered> {
    // The only member must vote, so a read replica becomes a `RecoveredReplica`, which does.
    let kind = match MemberKind::of(identity.identity().incarnation) {
        MemberKind::Regular => MemberKind::Regular,
        MemberKind::ReadReplica | MemberKind::RecoveredReplica => MemberKind::RecoveredReplica,
    };
    let (fresh, cluster) = (kind.new_incarnation(), ClusterId(*Uuid::new_v4().as_bytes()));
    tracing::warn!(
        %cluster,
        incarnation = %fresh,
        "recovering: this node continues as a new cluster"
    );
    let storage = |why: &dyn fmt::Display| Error::Storage(why.to_string());
    // Write the state as a snapshot of the new incarnation, beside the old member's data. `adopt`
    // then switches the directory to that snapshot atomically.
    let begun =
        off_the_runtime(move || identity.begin_adoption(fresh, GROUP).map(|into| (identity, into)));
    let (mut identity, into) = begun.await?.map_err(|e| storage(&e))?;
    let recovered = node.write_recovered(fresh, cluster, into).await?;
    blocking(|| snapshots.close());
    off_the_runtime(move || identity.adopt(fresh, cluster)).await?.map_err(|e| storage(&e))?;
    let Recovered { revision, keys, .. } = recovered;
    tracing::warn!(%cluster, revision, keys, "recovered");
    Ok(recovered)
}

async fn off_the_runtime<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|e| Error::Storage(e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::MemberNode;

    fn membership(configs: &[&[u64]], learners: &[u64]) -> Membership {
        let ids = configs.iter().flat_map(|config| config.iter()).chain(learners);
        let node = |id: &u64| MemberNode { name: id.to_string(), ..MemberNode::default() };
        Membership {
            configs: configs.iter().map(|config| config.to_vec()).collect(),
            nodes: ids.map(|id| (*id, node(id))).collect(),
        }
    }

    fn heard(itself: &[u64], another: &[u64]) -> BTreeMap<u64, VoterProbe> {
        let itself = itself.iter().map(|id| (*id, VoterProbe::Itself));
        itself.chain(another.iter().map(|id| (*id, VoterProbe::Another))).collect()
    }

    fn majority(names: &[&str]) -> Result<(), Refusal> {
        Err(Refusal::Majority(names.iter().map(|name| (*name).to_owned()).collect()))
    }

    #[test]
    fn a_node_of_another_cluster_proves_nothing() {
        let (ours, other) = (ClusterId([1; 16]), ClusterId([2; 16]));
        for (binding, elsewhere) in [
            (Binding::Formatted, false),
            (Binding::Bound { cluster: ours, founders: None }, false),
            (Binding::Bound { cluster: other, founders: None }, true),
            (Binding::Left { cluster: other }, true),
            (Binding::Left { cluster: ours }, false),
        ] {
            assert_eq!(is_elsewhere(&binding, Some(ours)), elsewhere, "{binding:?}");
        }
    }

    #[test]
    fn recovery_needs_a_lost_majority() {
        let three = membership(&[&[0, 1, 2]], &[7]);
        assert_eq!(check_recoverable(0, &three, &heard(&[], &[])), Ok(()));
        assert_eq!(check_recoverable(0, &three, &heard(&[], &[1, 2])), Ok(()));
        assert_eq!(check_recoverable(0, &three, &heard(&[1], &[2])), majority(&["1"]));
        assert_eq!(check_recoverable(2, &three, &heard(&[0, 1], &[])), majority(&["0", "1"]));
        // A learner holds data but has no vote.
        assert_eq!(check_recoverable(0, &three, &heard(&[7], &[])), Ok(()));
        assert_eq!(check_recoverable(7, &three, &heard(&[], &[])), Err(Refusal::Learner));
        assert_eq!(check_recoverable(9, &three, &heard(&[], &[])), Err(Refusal::Learner));
        assert_eq!(
            check_recoverable(0, &membership(&[&[0]], &[]), &heard(&[], &[])),
            majority(&[])
        );
        let four = membership(&[&[0, 1, 2, 3]], &[]);
        assert_eq!(check_recoverable(0, &four, &heard(&[1], &[])), Ok(()), "half is no majority");
        assert_eq!(check_recoverable(0, &four, &heard(&[1, 3], &[2])), majority(&["1", "3"]));
        assert_eq!(
            check_recoverable(0, &Membership::default(), &heard(&[], &[])),
            Err(Refusal::Learner)
        );
    }

    #[test]
    fn a_read_replica_recovers_only_if_no_voter_survives() {
        let mut three = membership(&[&[0, 1, 2]], &[7]);
        let incarnation = MemberKind::ReadReplica.new_incarnation().into_bytes();
        three.nodes.insert(7, MemberNode { name: "7".into(), incarnation });
        assert_eq!(check_recoverable(7, &three, &heard(&[], &[2])), Ok(()));
        let survivor = Err(Refusal::VotersSurvive(vec!["1".into()]));
        assert_eq!(check_recoverable(7, &three, &heard(&[1], &[2])), survivor);
        assert!(!all_others_are_lost(7, &three, &heard(&[], &[0, 1, 2])), "an operator decides");
    }

    #[test]
    fn during_a_joint_change_a_majority_of_both_sets_counts() {
        let joint = membership(&[&[0, 1, 2], &[0, 3, 4]], &[]);
        assert_eq!(check_recoverable(0, &joint, &heard(&[1], &[])), Ok(()));
        assert_eq!(check_recoverable(0, &joint, &heard(&[3, 4], &[])), Ok(()));
        assert_eq!(check_recoverable(0, &joint, &heard(&[1, 3], &[])), majority(&["1", "3"]));
    }

    #[test]
    fn silence_does_not_prove_that_the_others_are_lost() {
        let three = membership(&[&[0, 1, 2]], &[7]);
        assert!(all_others_are_lost(0, &three, &heard(&[], &[1, 2])));
        assert!(!all_others_are_lost(0, &three, &heard(&[], &[1])));
        assert!(!all_others_are_lost(0, &three, &heard(&[2], &[1])));
        let mut went_on = heard(&[], &[1]);
        went_on.insert(2, VoterProbe::Successor);
        assert!(
            !all_others_are_lost(0, &three, &went_on),
            "replaced by a majority that this node has not heard of"
        );
        assert_eq!(check_recoverable(0, &three, &went_on), Err(Refusal::WentOn(vec!["2".into()])));
        assert!(!all_others_are_lost(7, &three, &heard(&[], &[0, 1, 2])));
        assert!(!all_others_are_lost(0, &membership(&[&[0]], &[]), &heard(&[], &[])));
        let joint = membership(&[&[0, 1, 2], &[0, 1, 3]], &[]);
        assert!(!all_others_are_lost(0, &joint, &heard(&[], &[1, 2])));
        assert!(all_others_are_lost(0, &joint, &heard(&[], &[1, 2, 3])));
    }
}
