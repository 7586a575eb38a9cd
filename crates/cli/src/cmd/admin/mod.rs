//! The commands that show and administer a cluster.

pub(super) mod check;
pub(super) mod check_deep;
pub(super) mod events;
pub(super) mod events_of_shards;
pub(super) mod keyspace;
pub(super) mod keyspace_move;
pub(super) mod keyspace_spread;
mod keyspace_warnings;
mod limit_descriptions;
pub(super) mod member;
pub(super) mod recover;
pub(super) mod session;
pub(super) mod shard_choice;
pub(super) mod shards;
pub(super) mod status;
pub(super) mod upgrade;
