//! How a node runs: its timing, its limits, and the members that its cluster began with.

use std::collections::BTreeMap;

use super::types::PeerNode;
use crate::store::{FoundingSet, raft_id};

/// How a node runs.
#[derive(Debug, Clone)]
pub struct Options {
    /// Milliseconds between heartbeats.
    pub heartbeat_ms: u64,
    /// The shortest election timeout, in milliseconds.
    pub election_timeout_min_ms: u64,
    /// The longest election timeout, in milliseconds. A restarted node withholds its vote that
    /// long.
    pub election_timeout_max_ms: u64,
    /// Bytes of log after which a snapshot is taken.
    pub snapshot_log_bytes: u64,
    /// The bytes of commands that may always wait for their outcome. More need free memory.
    pub queued_bytes: usize,
    /// Whether this node grants and holds read leases.
    pub read_leases: bool,
    /// The founding membership, by Raft id. Empty on a node that joined an existing cluster.
    pub founders: BTreeMap<u64, PeerNode>,
}

/// The founding membership, for [`Options::founders`].
pub fn founders(set: &FoundingSet) -> BTreeMap<u64, PeerNode> {
    set.0
        .iter()
        .map(|(name, incarnation)| {
            let node = PeerNode { name: name.clone(), incarnation: *incarnation.as_bytes() };
            (raft_id(*incarnation), node)
        })
        .collect()
}
