//! What a recovered or empty cluster will have, once it has heard the other shards.
//!
//! They may know that a keyspace has come to this shard, of which this cluster has no data. The
//! keyspace then begins empty, and an operator must be told.

use std::collections::BTreeMap;

use super::{
    partitions_at,
    rules::{LOST_REVISIONS, Records},
    table::ShardTable,
};
use crate::state::{DEFAULT_KEYSPACE_NAME, Machine, PartitionSet};

/// What a cluster will have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The number of keys that it will serve.
    pub keys: u64,
    /// The names of its keyspaces of which it has no data, at least in some partitions.
    pub empty: Vec<String>,
    /// For those that are spread, these partitions.
    pub empty_partitions: BTreeMap<String, PartitionSet>,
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
            return Outlook { keys: self.keys(), ..Outlook::default() };
        };
        let (me, is_new) = (table.rules.me, table.installation.is_none());
        let mut kept: BTreeMap<u32, _> =
            self.keyspaces.keys().map(|id| (*id, PartitionSet::ALL)).collect();
        table.begin_again(me.cluster);
        for mut told in told.iter().cloned() {
            // The two shards admit each other first.
            told.rules.clusters.insert(me.shard, me.cluster);
            table.rules.clusters.insert(told.shard(), told.cluster());
            for (of, records) in table.learn(&told, &mut 0).unwrap_or_default() {
                if records == Records::Drop {
                    kept.entry(of.keyspace).and_modify(|kept| *kept -= partitions_at(of.part));
                }
            }
        }
        if is_new && table.installation.is_some_and(|first| first != me.cluster) {
            kept.remove(&0);
        }
        let all = table.listed.range(1..).map(|(id, one)| (*id, one.name.as_str()));
        let keys = self.used_databases().map(|(_, database)| database.keys()).sum();
        let mut outlook = Outlook { keys, ..Outlook::default() };
        for (id, name) in [(0, DEFAULT_KEYSPACE_NAME)].into_iter().chain(all) {
            let (owned, kept) = (table.owned(id), kept.get(&id).copied().unwrap_or_default());
            if let Some(keyspace) = self.keyspaces.get(&id).filter(|_| !(owned & kept).is_empty()) {
                let keys = keyspace.places(owned & kept).map(|place| keyspace.counts_at(place).0);
                outlook.keys += keys.sum::<u64>();
            }
            if !(owned - kept).is_empty() {
                outlook.empty.push(name.to_owned());
                let partitions = table.is_spread(id).then(|| (name.to_owned(), owned - kept));
                outlook.empty_partitions.extend(partitions);
            }
        }
        outlook
    }
}
