//! Requests to change the membership or to finish an upgrade, and their form on the wire.
//!
//! Any node takes a request and passes it to the leader. There `cluster::reconciler` carries it out
//! and replies. Not here: that journey (`membership`), and the order of changes (`cluster::plan`).

use tokio::{sync::oneshot, time::Instant};
use tonic::Status;
use uuid::Uuid;

use super::handshake::{NodeIdentity, is_member_name};
use crate::{
    error::Result,
    proto::raft as pb,
    store::{is_read_replica, raft_id},
};

/// The refusal of a change that only a later release knows.
pub(crate) fn unknown_change() -> Status {
    Status::unimplemented("the request names no change")
}

/// A node that asks to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Newcomer {
    /// Its Raft id.
    pub raft_id: u64,
    /// Its name.
    pub name: String,
    /// Its incarnation.
    pub incarnation: Uuid,
}

/// A change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipRequest {
    /// Adds a member. Done once it is a learner.
    Join {
        /// The node that asks.
        newcomer: Newcomer,
        /// Its memory limit; 0 if it has none.
        memory_limit_bytes: u64,
    },
    /// Removes a member that does not answer. Done once it is no member.
    Retire {
        /// Its name.
        name: String,
    },
    /// Makes a learner a voter, in place of a voter that does not answer. Done once it votes.
    Promote {
        /// Its name.
        name: String,
    },
    /// Removes a member at its own request. Done once it is no member.
    Leave {
        /// Its Raft id.
        raft_id: u64,
    },
    /// Raises the feature level to that of the members' release. Done once it has risen.
    FinishUpgrade,
}

/// A request on its way to the reconciler.
#[derive(Debug)]
pub struct PendingRequest {
    /// The requested change.
    pub request: MembershipRequest,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// Takes the outcome.
    pub reply: oneshot::Sender<Result<()>>,
}

pub(crate) fn to_pb(request: &MembershipRequest) -> pb::change_member_request::Change {
    use pb::change_member_request::Change as C;
    match request {
        MembershipRequest::Join { newcomer, .. } => {
            let identity = pb::Identity {
                name: newcomer.name.clone(),
                incarnation: newcomer.incarnation.as_bytes().to_vec().into(),
                raft_id: newcomer.raft_id,
                // A node announces its boot counter and nonce once it is a member.
                boot_counter: 0,
                nonce: 0,
            };
            if is_read_replica(newcomer.incarnation) {
                C::JoinAsReplica(identity)
            } else {
                C::Join(identity)
            }
        }
        MembershipRequest::Retire { name } => C::Retire(name.clone()),
        MembershipRequest::Promote { name } => C::Promote(name.clone()),
        MembershipRequest::Leave { raft_id } => C::Leave(*raft_id),
        MembershipRequest::FinishUpgrade => C::FinishUpgrade(true),
    }
}

pub(crate) fn from_pb(
    change: pb::change_member_request::Change,
    memory_limit_bytes: u64,
) -> std::result::Result<MembershipRequest, String> {
    use pb::change_member_request::Change as C;
    Ok(match change {
        C::Join(identity) | C::JoinAsReplica(identity) => {
            let NodeIdentity { raft_id: id, name, incarnation, .. } =
                NodeIdentity::try_from(identity).map_err(|refusal| refusal.to_string())?;
            if id != raft_id(incarnation) {
                return Err("the newcomer's Raft id does not match its incarnation".into());
            }
            let newcomer = Newcomer { raft_id: id, name, incarnation };
            MembershipRequest::Join { newcomer, memory_limit_bytes }
        }
        C::Retire(name) if is_member_name(&name) => MembershipRequest::Retire { name },
        C::Promote(name) if is_member_name(&name) => MembershipRequest::Promote { name },
        C::Retire(_) | C::Promote(_) => return Err("the request names no valid member".into()),
        C::Leave(raft_id) => MembershipRequest::Leave { raft_id },
        C::FinishUpgrade(_) => MembershipRequest::FinishUpgrade,
    })
}
