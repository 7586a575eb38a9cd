//! Helps a shard that starts again after it has lost data: restores its max memory from another
//! shard, and reports the keyspaces that begin empty.

use super::{Router, reports::limits_of};
use crate::{
    error::{Error, Result},
    history::Kind,
    service::Ctx,
    state::{Command, Operation, RecoveryPreview, ShardTable},
};

impl Router {
    /// The keyspaces that will begin empty once this shard learns `told`, another shard's table.
    /// `None` unless this cluster still waits for some shard. The table need not be from that
    /// shard.
    pub(super) fn lost_by(&self, told: &ShardTable) -> Option<RecoveryPreview> {
        let machine = self.host.node()?.state().read();
        let waits = !machine.shard_table()?.unheard().is_empty();
        waits.then(|| machine.outlook(std::slice::from_ref(told)))
    }

    /// Gives a cluster that replaces a lost one the max memory of another shard, before it serves.
    pub(super) async fn restore_max_memory(&self, told: &ShardTable, ctx: Ctx) -> Result<()> {
        if self.with_table(|own| own.is_replacement(told)) != Some(true) {
            return Ok(());
        }
        let own = self.node()?.state().read().limits();
        let cap = self.heard.lock().get(&told.shard()).map_or(0, |it| limits_of(&it.report).cap);
        if cap == 0 || own.cap > 0 || own.bytes > 0 {
            return Ok(());
        }
        let command = Command::new(Operation::SetLimits { cap, evict: false });
        // A rejection must not keep the shard from serving.
        match self.local()?.write(command, ctx).await {
            Ok(_) | Err(Error::Rejected(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Logs the lost data, and records an event for each keyspace that begins empty.
    pub(super) fn record_losses(&self, outlook: RecoveryPreview) {
        let RecoveryPreview { empty, empty_partitions, stale_keys, .. } = outlook;
        for (database, keys) in stale_keys {
            tracing::warn!(
                database,
                keys,
                "discarded stale keys of a numbered database: a keyspace has adopted the database, \
                 and the keys have since moved to another shard or were dropped"
            );
        }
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
