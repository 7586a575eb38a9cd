//! The [`Cache`](super::Cache) of a Raft node: local reads, and writes through the leader.

mod copy_budget;
pub(super) mod deferred;
pub(super) mod forwarding;
pub(super) mod replicated;
