//! Warns of roles whose databases look separate, and share the max memory of "default".

use std::sync::Arc;

use super::{Shards, keeper::STEP};
use crate::{service::Access, state::DEFAULT_KEYSPACE_NAME};

impl Shards {
    /// Logs each new warning on the leader of shard 0, until the task is aborted.
    pub async fn warn_of_shared_databases(self: Arc<Self>, access: Arc<Access>) {
        let mut warned = None;
        loop {
            self.next_round_as_leader().await;
            // A new leader may not have applied the creation of a keyspace yet.
            if self.shared_databases(&access) == warned || self.catch_up(STEP).await.is_err() {
                continue;
            }
            warned = self.shared_databases(&access);
            warned.iter().for_each(|warning| tracing::warn!("{warning}"));
        }
    }

    /// Names the roles that share that memory with a role that writes only to other databases.
    fn shared_databases(&self, access: &Access) -> Option<String> {
        let numbered = self.implicit_databases().into_iter().map(|number| number.to_string());
        let sharing: Vec<_> = numbered.chain([DEFAULT_KEYSPACE_NAME.to_owned()]).collect();
        let writers = access.writers_of(&sharing);
        let is_apart = |own: &[String]| {
            writers.iter().any(|(_, other)| other.iter().all(|name| !own.contains(name)))
        };
        let apart = writers.iter().filter(|(_, own)| is_apart(own));
        let apart: Vec<_> =
            apart.map(|(role, own)| format!("{role} ({})", own.join(", "))).collect();
        (!apart.is_empty()).then(|| {
            format!(
                "the roles {} write to different databases that share one max memory, so each \
                 can evict the keys of the others, or fill their memory; give each numbered \
                 database its own with `larder keyspace create NAME --max-memory SIZE`, or in the \
                 setting `keyspaces`",
                apart.join(", ")
            )
        })
    }
}
