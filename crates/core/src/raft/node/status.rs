//! The status of a node and its members, translated from openraft's metrics.

use std::{collections::BTreeSet, time::Duration};

use larder_client::node::{Member, RaftStatus, Role};
use openraft::ServerState;
use uuid::Uuid;

use super::Node;
use crate::{
    error::NodeRef,
    raft::{convert, peers::handshake::name_order, types::LogId},
    state,
    store::is_read_replica,
};

impl Node {
    /// This node's Raft status.
    pub fn raft_status(&self) -> RaftStatus {
        let metrics = self.metrics();
        let index = |id: &Option<LogId>| id.as_ref().map_or(0, |id| id.index);
        RaftStatus {
            role: match metrics.state {
                // Without a majority, openraft's leader stays in that state, and can do nothing.
                ServerState::Leader if self.live_leader().is_none() => Role::Candidate,
                ServerState::Leader => Role::Leader,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Learner => Role::Learner,
                ServerState::Shutdown => Role::None,
            },
            term: metrics.current_term,
            leader: self.leader(),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            // A follower reports the leader's commit index, even if it lacks entries below it.
            committed_index: index(&metrics.cluster_committed),
            applied_index: index(&metrics.last_applied),
            first_log_index: metrics.purged.as_ref().map_or(0, |id| id.index + 1),
            snapshot_index: index(&metrics.snapshot),
        }
    }

    /// How stale this node's data is at most. After a restart without a leader, that is the age of
    /// the last entry that it has applied.
    pub fn data_age(&self) -> Option<Duration> {
        self.leader_view().staleness().or_else(|| {
            let applied = Some(self.state().read().clock().0).filter(|clock| *clock > 0)?;
            let age = self.peers().clock().reckoned().0.saturating_sub(applied);
            Some(Duration::from_millis(age.max(0).cast_unsigned()))
        })
    }

    /// The membership that elections use: the last one in the log, committed or not.
    pub fn membership(&self) -> state::Membership {
        convert::membership_to_state(self.metrics().membership_config.membership())
    }

    /// The members, sorted by name.
    pub fn members(&self) -> Vec<Member> {
        let metrics = self.metrics();
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let replication = metrics.replication.unwrap_or_default();
        let mut members: Vec<Member> = metrics
            .membership_config
            .nodes()
            .map(|(id, peer)| Member {
                node: NodeRef { id: *id, name: peer.name.clone() },
                voter: voters.contains(id),
                read_replica: is_read_replica(Uuid::from_bytes(peer.incarnation)),
                leader: metrics.current_leader == Some(*id),
                peer_address: self.peers().address_of(&peer.name),
                client_address: self.peers().client_address_of(*id),
                last_ip: self.peers().last_ip(&peer.name),
                matched_index: replication.get(id).cloned().flatten().map(|at| at.index),
            })
            .collect();
        members.sort_by(|a, b| name_order(&a.node.name).cmp(&name_order(&b.node.name)));
        members
    }
}
