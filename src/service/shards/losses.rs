//! Tells operators of keyspaces that begin empty, because their shard has lost its data.

use futures::future::join_all;

use super::{Shards, keeper::STEP};
use crate::{
    error::Result,
    history::Kind,
    state::{Outlook, ShardTable},
};

/// What a recovery of this node would keep.
#[derive(Debug)]
pub struct RecoveryPlan {
    /// By what the shards that answer know.
    pub outlook: Outlook,
    /// The shards that do not answer. They may know of more keyspaces.
    pub silent: Vec<u32>,
}

impl Shards {
    /// Finds out what a recovery of this node would keep. Needs no leader in this shard.
    ///
    /// # Errors
    /// `Unavailable` if the node is starting, or its log cannot be applied.
    pub async fn plan_recovery(&self) -> Result<RecoveryPlan> {
        let (node, others) = (self.node()?, self.others());
        let answers = join_all(others.iter().map(|shard| self.ask(*shard, false, STEP))).await;
        let silent = others.iter().zip(&answers).filter(|(_, answer)| answer.is_err());
        let silent = silent.map(|(shard, _)| *shard).collect();
        let told: Vec<_> = answers.into_iter().flatten().collect();
        let outlook = node.after_whole_log(move |machine| machine.outlook(&told)).await?;
        Ok(RecoveryPlan { outlook, silent })
    }

    /// The keyspaces that begin empty when this shard learns a table.
    pub(super) fn lost_by(&self, told: &ShardTable) -> Option<Outlook> {
        let machine = self.host.node()?.state().read();
        let is_replacement = machine.shard_table()?.is_replacement(told);
        is_replacement.then(|| machine.outlook(std::slice::from_ref(told)))
    }

    pub(super) fn record_losses(&self, Outlook { empty, empty_partitions, .. }: Outlook) {
        for keyspace in empty {
            let partitions = empty_partitions.get(&keyspace).map(|lost| lost.ranges());
            tracing::warn!(
                keyspace,
                partitions,
                "a keyspace begins empty, because this shard has lost its data; restore a backup"
            );
            self.history.record(Kind::KeyspaceLost { keyspace, partitions });
        }
    }
}
