//! Spreads the keyspaces of the setting `spread_keyspaces`.
//!
//! Only the leader of shard 0 acts. It does not undo a gather, which an administrator has asked
//! for.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{PlacementDriver, spreading::SpreadOptions};
use crate::{error::Result, service::Ctx, state::ShardTable};

/// The pause between two comparisons. They read only this node's state.
const ROUND: Duration = Duration::from_millis(200);
/// The pause after a refusal, or while a shard does not serve.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// A keyspace that the settings spread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredSpread {
    /// Its name.
    pub name: String,
    /// Whether a MULTI in several slots must be split. Otherwise that stays as it is.
    pub splits_multi: bool,
}

impl PlacementDriver {
    /// Runs on the nodes of shard 0, until the task is aborted.
    pub async fn keep_spread(self: Arc<Self>, declared: Vec<DeclaredSpread>) {
        loop {
            let mut pause = ROUND;
            for wanted in &declared {
                let reason = match self.align_spread(wanted).await {
                    Ok(reason) => reason.map(str::to_owned),
                    Err(error) => {
                        pause = RETRY_PAUSE;
                        Some(error.to_string())
                    }
                };
                let mut unspread = self.router.obstacles.unspread.lock();
                match reason {
                    None => drop(unspread.remove(&wanted.name)),
                    Some(reason) => drop(unspread.insert(wanted.name.clone(), reason)),
                }
            }
            sleep(pause).await;
        }
    }

    /// Returns why the keyspace is not as it is declared, if that is so.
    async fn align_spread(&self, wanted: &DeclaredSpread) -> Result<Option<&'static str>> {
        let (node, name) = (self.router.node()?, &wanted.name);
        let Some(id) = node.state().read().keyspace_id(name) else {
            return Ok(Some("it does not exist; add it to the setting `keyspaces`"));
        };
        let is_done = |table: &ShardTable| {
            table.gathers_at(id).is_some()
                || table.splits_multi(id).is_some_and(|splits| splits || !wanted.splits_multi)
        };
        if self.router.with_table(is_done) == Some(true) {
            return Ok(None);
        }
        if !node.is_leader() {
            return Ok(Some("ask the leader of shard 0 for the reason"));
        }
        let options =
            SpreadOptions { cross_slot: 0, splits_multi: wanted.splits_multi.then_some(true) };
        self.spread_keyspace(id, name, options, Ctx::default()).await?;
        tracing::info!(keyspace = name, "spread a keyspace of the setting `spread_keyspaces`");
        Ok(None)
    }
}
