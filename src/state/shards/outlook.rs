//! What a recovered or empty cluster will have, once it has heard the other shards.
//!
//! They may know that a keyspace has come to this shard, of which this cluster has no data. The
//! keyspace then begins empty, and an operator must be told.

use std::collections::BTreeSet;

use super::{
    rules::{LOST_REVISIONS, Records},
    table::ShardTable,
};
use crate::state::{DEFAULT_KEYSPACE_NAME, Machine};

/// What a cluster will have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The number of keys that it will serve.
    pub keys: u64,
    /// The names of its keyspaces of which it has no data.
    pub empty: Vec<String>,
}

impl ShardTable {
    /// Whether this cluster waits for a shard that has seen a cluster replaced. Otherwise it
    /// serves already, or its shard is new.
    pub fn is_replacement(&self, told: &Self) -> bool {
        self.unheard().contains(&told.shard()) && told.revision >= LOST_REVISIONS
    }
}

impl Machine {
    /// What this state has after it has begun as a new cluster, and heard these shards.
    pub fn outlook(&self, told: &[ShardTable]) -> Outlook {
        let Some(mut table) = self.shard_table().cloned() else {
            return Outlook { keys: self.keys(), empty: Vec::new() };
        };
        let (me, is_new) = (table.rules.me, table.installation.is_none());
        let mut kept: BTreeSet<u32> = self.keyspaces.keys().copied().collect();
        table.begin_again(me.cluster);
        for mut told in told.iter().cloned() {
            // The two shards admit each other first.
            told.rules.clusters.insert(me.shard, me.cluster);
            table.rules.clusters.insert(told.shard(), told.cluster());
            for (id, records) in table.learn(&told, &mut 0).unwrap_or_default() {
                if records == Records::Drop {
                    kept.remove(&id);
                }
            }
        }
        if is_new && table.installation.is_some_and(|first| first != me.cluster) {
            kept.remove(&0);
        }
        let all = table.placements().map(|one| (one.id, one.name));
        let own = [(0, DEFAULT_KEYSPACE_NAME)].into_iter().chain(all);
        let mut outlook = Outlook::default();
        for (id, name) in own.filter(|(id, _)| table.has(*id)) {
            match self.keyspaces.get(&id).filter(|_| kept.contains(&id)) {
                Some(keyspace) => outlook.keys += keyspace.keys(),
                None => outlook.empty.push(name.to_owned()),
            }
        }
        outlook
    }
}
