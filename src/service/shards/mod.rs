//! Several shards.

mod status;

pub use status::{KeyspaceMove, PlacedKeyspace, ShardStatus};
