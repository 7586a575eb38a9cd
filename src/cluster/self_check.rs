//! The self-check: a member asks the other members whether it still belongs to their cluster.
//!
//! # Flow
//! Beside Raft, a node sends Hello, the peer call that returns a node's identity and cluster, to
//! the other members every second. It [`evaluate`]s their answers, which tell whether the node was
//! retired, runs on a stale or copied data directory, or waits to join a cluster that no longer
//! exists. The answers also tell which voters are missing, which explains the lack of a leader.
//!
//! # Invariants
//! - A node accepts that it was retired only from a member of its own cluster, whose state records
//!   it. Retirement is permanent.
//! - A node that may have voted or holds an entry never concludes that its cluster is gone.
//!
//! # Not here
//! The reaction to a verdict (`server`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::timeout;

use super::replicas::ReplicaSource;
use crate::{
    raft::{HelloAnswer, Node, Peers, hello},
    state::is_majority,
    store::{Binding, ClusterId},
};

/// How often the node asks the others.
const ROUND: Duration = Duration::from_secs(1);

/// Why a node cannot continue as this member. It must restart or exit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Its incarnation was retired. The cluster continues without the data that this node holds.
    Retired,
    /// The node holds no data, the cluster that it was joining no longer exists, and another one
    /// does.
    ClusterGone {
        /// The cluster that exists.
        instead: ClusterId,
    },
    /// The node runs on a stale or cloned copy of a data directory: a peer knows a later start of
    /// the directory, or another process that claims the same start.
    Superseded {
        /// The peer's reason for refusing this node: `STALE_BOOT` or `CLONED`.
        reason: String,
        /// The name of the peer that refused.
        by: String,
    },
}

/// Why a voter is missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterState {
    /// Another incarnation answers under its name, so its data directory is gone.
    Lost,
    /// It does not answer, for this reason.
    Silent(String),
}

/// The missing voters, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MissingVoters(pub BTreeMap<String, VoterState>);

impl MissingVoters {
    /// How many voters lost their data directories.
    pub fn lost(&self) -> usize {
        self.0.values().filter(|missing| **missing == VoterState::Lost).count()
    }

    /// Explains the lack of a leader, and what to do about it.
    pub fn sentence(&self, voters: usize) -> String {
        let of = |want: fn(&VoterState) -> bool| -> Vec<&str> {
            self.0
                .iter()
                .filter(|(_, missing)| want(missing))
                .map(|(name, _)| name.as_str())
                .collect()
        };
        let lost = of(|missing| *missing == VoterState::Lost);
        let silent = of(|missing| matches!(missing, VoterState::Silent(_)));
        if !is_majority(voters.saturating_sub(lost.len()), voters) && !lost.is_empty() {
            return format!(
                "no leader can be elected: of {voters} voters, nodes {} have lost their data \
                 directories; attach their lost disks or volumes again, or start a new cluster \
                 from this node with `larder recover`",
                lost.join(", ")
            );
        }
        if silent.is_empty() {
            return "no leader is known; a majority of the nodes must be up and connected".into();
        }
        let why = silent.iter().filter_map(|name| match &self.0[*name] {
            VoterState::Silent(why) => Some(format!("node {name}: {why}")),
            VoterState::Lost => None,
        });
        format!(
            "no leader is known; a majority of the {voters} voters must be up and connected ({})",
            why.collect::<Vec<_>>().join("; ")
        )
    }
}

/// The facts about this node that the evaluation needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalState {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// Whether its log or snapshot holds anything, or it may have voted: true for a founder, and
    /// for a member that received its first entry.
    pub holds_anything: bool,
}

/// Returns a verdict if the answers show that this node cannot continue. The answers are keyed by
/// the name that was asked.
pub fn evaluate(
    me: &LocalState,
    answers: &BTreeMap<String, Result<HelloAnswer, String>>,
) -> Option<Verdict> {
    let heard = || answers.values().filter_map(|answer| answer.as_ref().ok());
    let cluster_of = |answer: &HelloAnswer| match answer.binding {
        Binding::Bound { cluster, .. } => Some(cluster),
        Binding::Formatted
        | Binding::Promised(_)
        | Binding::Left { .. }
        | Binding::Superseded { .. } => None,
    };
    for answer in heard().filter(|answer| cluster_of(answer) == Some(me.cluster)) {
        match answer.refused.as_str() {
            "RETIRED" => return Some(Verdict::Retired),
            reason @ ("STALE_BOOT" | "CLONED") => {
                let (reason, by) = (reason.to_owned(), answer.from.name.clone());
                return Some(Verdict::Superseded { reason, by });
            }
            // Nothing was refused, or for a reason of a later release. A verdict is final, so an
            // unknown reason is ignored.
            _ => {}
        }
    }
    if me.holds_anything || heard().any(|answer| cluster_of(answer) == Some(me.cluster)) {
        return None;
    }
    // A silent node may still be a member of this cluster, so every node must have answered.
    if answers.values().any(Result::is_err) {
        return None;
    }
    heard().find_map(cluster_of).map(|instead| Verdict::ClusterGone { instead })
}

/// Checks the node every second until there is a verdict. Each round calls `report` with the
/// missing voters and the number of voters. `founder` says whether this node is in the cluster's
/// first membership.
pub async fn run(
    node: Arc<Node>,
    replicas: Arc<ReplicaSource>,
    seeds: Vec<String>,
    founder: bool,
    report: impl Fn(&MissingVoters, usize),
) -> Verdict {
    loop {
        let peers = node.peers();
        if let Some(cluster) = peers.cluster() {
            let members = node.members();
            let me = &peers.local_node().name;
            let mut names: Vec<String> =
                members.iter().map(|member| member.node.name.clone()).collect();
            // A node that has just joined knows no members yet.
            if names.is_empty() {
                names = seeds.iter().cloned().chain(replicas.names().await).collect();
            }
            names.sort_unstable();
            names.dedup();
            names.retain(|name| name != me);
            let answers = ask(peers, names).await;
            let holds_anything = founder
                || node.log().last().is_some()
                || node.state().read().last_applied().is_some();
            if let Some(verdict) = evaluate(&LocalState { cluster, holds_anything }, &answers) {
                debug_assert!(
                    verdict != Verdict::Retired
                        || answers
                            .values()
                            .flatten()
                            .any(|answer| reports_retired(answer, cluster)),
                    "the node accepts a retirement that no member of its cluster has reported"
                );
                debug_assert!(
                    !(holds_anything && matches!(verdict, Verdict::ClusterGone { .. })),
                    "a node that may have voted or holds an entry abandons its cluster"
                );
                return verdict;
            }
            let voters = || members.iter().filter(|member| member.voter);
            let missing = voters().filter_map(|voter| {
                let missing = match answers.get(&voter.node.name)? {
                    Ok(answer) if answer.from.raft_id == voter.node.id => return None,
                    Ok(_) => VoterState::Lost,
                    Err(why) => VoterState::Silent(why.clone()),
                };
                Some((voter.node.name.clone(), missing))
            });
            report(&MissingVoters(missing.collect()), voters().count());
        }
        // Start the next round early if another part of the node expects new answers.
        drop(timeout(ROUND, node.self_check_requested()).await);
    }
}

/// Whether a member of this cluster says that the node was retired.
fn reports_retired(answer: &HelloAnswer, ours: ClusterId) -> bool {
    answer.refused == "RETIRED"
        && matches!(answer.binding, Binding::Bound { cluster, .. } if cluster == ours)
}

async fn ask(peers: &Peers, names: Vec<String>) -> BTreeMap<String, Result<HelloAnswer, String>> {
    let asked = names.into_iter().map(|name| async move {
        let answer = hello(peers, &name).await;
        let answer = match answer {
            Ok(answer) if answer.from.name != name => {
                Err(format!("its address leads to node {}", answer.from.name))
            }
            other => other,
        };
        (name, answer)
    });
    join_all(asked).await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{
        raft::{ClockSample, handshake::NodeIdentity},
        time::UnixMillis,
    };

    const OURS: ClusterId = ClusterId([1; 16]);
    const OTHER: ClusterId = ClusterId([2; 16]);

    fn bound(cluster: ClusterId, refused: &str) -> Result<HelloAnswer, String> {
        Ok(HelloAnswer {
            active_shards: 0,
            from: NodeIdentity {
                name: "1".into(),
                incarnation: Uuid::from_u128(1),
                raft_id: 1,
                boot_counter: 1,
                nonce: 1,
            },
            binding: Binding::Bound { cluster, founders: None },
            last_log_index: 0,
            leader: None,
            client_address: String::new(),
            may_lead: true,
            disk_full: false,
            disk_capacity: None,
            disk_hangs: false,
            caught_up: true,
            is_stalled: false,
            refused: refused.into(),
            seeds: Vec::new(),
            time: ClockSample { estimate: None, wall: UnixMillis(0) },
        })
    }

    fn verdict<const N: usize>(
        holds: bool,
        answers: [Result<HelloAnswer, String>; N],
    ) -> Option<Verdict> {
        let answers = (1..).map(|name: u32| name.to_string()).zip(answers).collect();
        evaluate(&LocalState { cluster: OURS, holds_anything: holds }, &answers)
    }

    #[test]
    fn only_members_of_the_same_cluster_are_believed() {
        let silent = || Err("connection refused".to_string());
        assert_eq!(verdict(true, [bound(OURS, ""), silent()]), None);
        assert_eq!(verdict(true, [silent(), bound(OURS, "RETIRED")]), Some(Verdict::Retired));
        assert_eq!(verdict(true, [bound(OTHER, "RETIRED")]), None);
        for reason in ["STALE_BOOT", "CLONED"] {
            let want = Verdict::Superseded { reason: reason.into(), by: "1".into() };
            assert_eq!(verdict(true, [bound(OURS, reason)]), Some(want));
        }
        assert_eq!(verdict(true, [bound(OURS, "OF_A_LATER_RELEASE")]), None);
    }

    #[test]
    fn a_cluster_is_gone_only_for_an_empty_node_and_if_all_others_agree() {
        let gone = Some(Verdict::ClusterGone { instead: OTHER });
        assert_eq!(verdict(false, [bound(OTHER, "")]), gone);
        assert_eq!(verdict(true, [bound(OTHER, "")]), None);
        assert_eq!(verdict(false, [bound(OTHER, ""), bound(OURS, "")]), None);
        assert_eq!(verdict(false, [bound(OTHER, ""), Err("no answer".into())]), None);
        assert_eq!(verdict(false, []), None);
    }

    #[test]
    fn the_message_names_the_missing_voters_and_the_remedy() {
        let absent = |rows: &[(&str, VoterState)]| {
            MissingVoters(
                rows.iter().map(|(name, missing)| (name.to_string(), missing.clone())).collect(),
            )
        };
        let lost = absent(&[("1", VoterState::Lost), ("2", VoterState::Lost)]);
        assert_eq!(lost.lost(), 2);
        assert!(
            lost.sentence(3).contains("nodes 1, 2 have lost their data directories"),
            "{}",
            lost.sentence(3)
        );
        assert!(lost.sentence(3).contains("larder recover"));
        let silent = absent(&[
            ("1", VoterState::Silent("it does not resolve".into())),
            ("2", VoterState::Lost),
        ]);
        assert!(
            silent.sentence(3).contains("node 1: it does not resolve"),
            "{}",
            silent.sentence(3)
        );
        assert!(!silent.sentence(3).contains("recover"));
    }
}
