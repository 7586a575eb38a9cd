//! Placement: decides which shard has a keyspace or a partition, and moves it there.
//!
//! Each leader acts for its own shard, by the rules of `state::shards`. Requests never wait for
//! this code: the [`Router`] reads the same table.
//!
//! | file | its job |
//! |---|---|
//! | `keeper` | starts the tasks, and lets the table follow the settings and the other shards |
//! | `commands`, `spreading` | what administrators ask: create, move, spread and gather |
//! | `declared` | spreads the keyspaces of the settings |
//! | `mover` | takes a keyspace or a partition to another shard |
//! | `rebalance`, `active` | which partition moves next; how many shards have data, and drains |
//! | `drain_capacity` | whether a drain would evict keys |
//! | `status`, `progress`, `recovery` | what operators see |

mod active;
mod commands;
mod declared;
mod drain_capacity;
mod keeper;
mod mover;
mod progress;
mod rebalance;
mod recovery;
mod spreading;
mod status;

use std::sync::Arc;

pub use active::ActiveSetting;
pub use declared::DeclaredSpread;
pub use progress::SpreadProgress;
pub use recovery::RecoveryPlan;
pub use spreading::SpreadOptions;
pub use status::{KeyspaceMove, PlacedKeyspace, ShardStatus};

use super::Router;

/// Moves keyspaces and partitions between shards.
pub struct PlacementDriver {
    router: Arc<Router>,
    active_setting: ActiveSetting,
}

impl PlacementDriver {
    /// A driver for the shard of this router. It does nothing until [`Self::run`].
    pub fn new(router: Arc<Router>, active_setting: ActiveSetting) -> Arc<Self> {
        Arc::new(Self { router, active_setting })
    }

    /// The router through which the driver reaches the other shards.
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }
}
