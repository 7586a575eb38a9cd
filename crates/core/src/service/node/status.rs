//! What a node reports about itself.

use std::time::Duration;

use crate::raft::RaftStatus;

/// The status of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The Raft status. Its `applied_index` belongs to the same moment as the state's numbers here.
    pub raft: RaftStatus,
    /// The state's revision.
    pub revision: u64,
    /// The replicated clock, in milliseconds since 1970-01-01 UTC.
    pub clock_ms: i64,
    /// How far this node's estimate of the replicated clock is ahead of its wall clock, in
    /// milliseconds; 0 while it has no estimate.
    pub clock_ahead_ms: i64,
    /// Number of keys.
    pub keys: u64,
    /// Counted bytes of keys and values.
    pub bytes: u64,
    /// The cap on all keyspaces together, in bytes; 0 for none.
    pub cap_bytes: u64,
    /// Counted bytes above lowered caps, which are still to be evicted.
    pub over_cap_bytes: u64,
    /// Rolling hash of the state after `raft.applied_index`.
    pub state_hash: u64,
    /// On the leader, the number of members whose states differ from its own.
    pub differing_members: u64,
    /// All readiness checks. The node is ready if none fails.
    pub checks: Vec<ReadinessCheck>,
    /// The cluster's feature level.
    pub feature_level: u32,
    /// The highest feature level that this release supports.
    pub feature_level_offered: u32,
    /// The node's memory limit in bytes; 0 for none.
    pub memory_limit_bytes: u64,
    /// The incarnation, a UUID.
    pub incarnation: String,
    /// How often the node has started on its data directory.
    pub boot_counter: u64,
    /// Bytes of log and snapshots on disk.
    pub disk_bytes: u64,
    /// Free bytes on the disk.
    pub disk_free_bytes: u64,
    /// Those of them that log and snapshots may take before writes are refused.
    pub disk_headroom_bytes: u64,
    /// How many writes this node has refused because disks were full.
    pub disk_refusals: u64,
    /// For how many milliseconds the disk has not answered; 0 while it works.
    pub disk_hung_ms: u64,
    /// Every write that was acknowledged longer ago is applied here. `None` if unknown.
    pub staleness: Option<Duration>,
    /// The same, or else the age of the last applied entry.
    pub data_age: Option<Duration>,
    /// For how long this node may have missed acknowledged writes, at most since its start.
    pub replication_lag: Duration,
    /// The id of the cluster of this node's shard; empty before bootstrap.
    pub shard_cluster_id: String,
}

/// A readiness check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadinessCheck {
    /// Its name, such as `leader`.
    pub name: &'static str,
    /// Why the check fails, and what to do; `None` if it passes.
    pub failing: Option<String>,
}
