//! The node as operators see it, and its background tasks.

pub(super) mod administration;
pub(super) mod cluster_view;
pub(super) mod declared;
pub(super) mod defragmentation;
pub(super) mod keyspace_list;
pub mod maintenance;
pub(super) mod messaging;
pub(super) mod node_view;
pub(super) mod reclaim;
mod replay_time;
mod restart_peak;
pub(super) mod status;
