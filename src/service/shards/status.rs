//! The shards of an installation, as operators see them.

use crate::{raft::Member, state::KeyspaceInfo};

/// A shard, as one node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardStatus {
    /// Its number, from 0.
    pub number: u32,
    /// The id of its own cluster; empty if it is unknown.
    pub cluster_id: String,
    /// Whether it has answered the last question. If not, the rest is what is last known.
    pub answers: bool,
    /// Why it does not answer, or does not serve its keyspaces.
    pub problem: Option<String>,
    /// Its members, sorted by name.
    pub members: Vec<Member>,
    /// The counted bytes of its keyspaces, and of those that are being copied to it.
    pub bytes: u64,
    /// The effective cap on these bytes; 0 for none.
    pub cap_bytes: u64,
    /// The largest cap that one more keyspace can have there; `None` without a cap.
    pub available_bytes: Option<u64>,
    /// Its keyspaces, sorted by name.
    pub keyspaces: Vec<PlacedKeyspace>,
}

/// A keyspace on its shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacedKeyspace {
    /// Its settings and counts.
    pub info: KeyspaceInfo,
    /// Set while it moves to another shard.
    pub moving: Option<KeyspaceMove>,
}

/// A move in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyspaceMove {
    /// The shard to which the keyspace moves.
    pub target: u32,
    /// The counted bytes that the target has.
    pub copied_bytes: u64,
    /// Whether requests wait for the end of the move.
    pub frozen: bool,
    /// Why the move does not go on.
    pub waiting: Option<String>,
}
