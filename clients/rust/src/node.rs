//! A node and its place in the cluster.

use std::{fmt, net::IpAddr};

pub use larder_terms::NodeRef;

/// A node's Raft role.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Role {
    /// Proposes entries.
    Leader,
    /// Votes and replicates the log.
    Follower,
    /// Asks for votes to become the leader.
    Candidate,
    /// Replicates the log without voting.
    Learner,
    /// Not in a cluster.
    #[default]
    None,
}

impl Role {
    /// The role's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::None => "none",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The Raft status of a node. An index is 0 if there is no such entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The node's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader that this node knows.
    pub leader: Option<NodeRef>,
    /// The last log entry.
    pub last_log_index: u64,
    /// The last entry known to be committed.
    pub committed_index: u64,
    /// The last applied entry.
    pub applied_index: u64,
    /// The first entry still in the log.
    pub first_log_index: u64,
    /// The last entry in the newest snapshot.
    pub snapshot_index: u64,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its id and name.
    pub node: NodeRef,
    /// Whether the member votes.
    pub voter: bool,
    /// Whether the member is a read replica, which never votes.
    pub read_replica: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// `host:port` for peers.
    pub peer_address: String,
    /// `host:port` for clients; empty until the member reports it.
    pub client_address: String,
    /// The IP address from which the member last called the node that answers.
    pub last_ip: Option<IpAddr>,
    /// The last index that the member acknowledged. Only the leader knows it.
    pub matched_index: Option<u64>,
}
