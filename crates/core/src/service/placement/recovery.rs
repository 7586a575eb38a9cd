//! Previews what a recovered cluster would have.

use futures::future::join_all;

use super::PlacementDriver;
use crate::{error::Result, service::routing::learning::STEP_CTX, state::RecoveryPreview};

/// What a recovery of this node would keep.
#[derive(Debug)]
pub struct RecoveryPlan {
    /// The preview, based on this node's log and the tables of the shards that responded.
    pub outlook: RecoveryPreview,
    /// The shards that did not respond. They may know of more keyspaces.
    pub silent: Vec<u32>,
}

impl PlacementDriver {
    /// Finds out what a recovery of this node would keep. Needs no leader in this shard.
    ///
    /// # Errors
    /// `Unavailable` if the node is starting, or its log cannot be applied.
    pub async fn plan_recovery(&self) -> Result<RecoveryPlan> {
        let (node, others) = (self.router.node()?, self.router.others());
        let answers =
            join_all(others.iter().map(|shard| self.router.ask(*shard, false, STEP_CTX))).await;
        let silent = others.iter().zip(&answers).filter(|(_, answer)| answer.is_err());
        let silent = silent.map(|(shard, _)| *shard).collect();
        let told: Vec<_> = answers.into_iter().flatten().collect();
        let outlook = node.after_whole_log(move |machine| machine.outlook(&told)).await?;
        Ok(RecoveryPlan { outlook, silent })
    }
}
