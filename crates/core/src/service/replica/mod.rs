//! The [`Cache`](super::Cache) of a Raft node: local reads, and writes through the leader.

mod costly;
pub(super) mod forwarding;
pub(super) mod replicated;
pub(super) mod staging;
