//! Which cluster a node belongs to, and which nodes are its members.
//!
//! # Purpose
//! Before Raft can run, a node must know its cluster. Later, members join, lose their volumes and
//! leave. This module decides which nodes bootstrap a cluster and which are members of it.
//!
//! # Reading order
//! - [`member_name`]: the names of members and seeds; [`discovery`]: their addresses;
//!   [`scale_file`]: the file with the number of replicas.
//! - [`bootstrap`]: how a new node founds or joins a cluster. Start with its
//!   [`decision`](bootstrap::decision).
//! - [`recovery`]: how one survivor of a lost majority continues as a new cluster, if an operator
//!   allows it.
//! - [`plan`]: the next membership change, as a pure function; [`reconciler`]: the leader's loop
//!   around it.
//! - [`settings`]: the feature level and the memory budget, which the leader derives from its
//!   members; [`upgrade`]: how long a rollback to an earlier release is possible;
//!   `rounding`: which keyspace pays for the allocator's rounding.
//! - [`self_check`]: whether the other members consider this node retired, superseded or healthy.
//! - `replicas`: how many nodes are wanted; [`record_owner`]: keeps the StatefulSet the owner of
//!   the bootstrap record; [`used_shards`]: tells the Helm chart which shards it must keep.
//!
//! # Not here
//! The identity file (`store::identity`), the checks on each peer call (`raft::handshake`), and the
//! execution of a membership change (`raft::node::membership`).

pub mod bootstrap;
pub mod discovery;
pub mod member_name;
pub mod plan;
pub mod reconciler;
pub mod record_owner;
pub mod recovery;
mod replicas;
mod rounding;
pub mod scale_file;
pub mod self_check;
pub mod settings;
mod taken_names;
pub mod upgrade;
pub mod used_shards;

pub use bootstrap::{prepare, until_given_up};
pub use replicas::{Configured, ReplicaSource};

/// What a node without a persistent disk does when it is the only member left and every other voter
/// has provably lost its data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OnMajorityLost {
    /// Wait for an operator.
    #[default]
    Wait,
    /// Continue as a new cluster with the data that it holds.
    Recover,
}

impl std::str::FromStr for OnMajorityLost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "wait" => Ok(Self::Wait),
            "recover" => Ok(Self::Recover),
            _ => Err(format!("unknown rule {text:?}; use wait or recover")),
        }
    }
}
