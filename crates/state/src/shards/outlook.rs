//! Previews the data loss of a recovered or empty cluster, by learning the other shards' tables on
//! a copy of its own.
//!
//! The other shards may know that this shard owns a keyspace of which this cluster has no data. The
//! keyspace then begins empty, and an operator must be told.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::Unbounded,
};

use super::{
    partitions_at,
    rules::{LOST_REVISIONS, Records},
    table::ShardTable,
};
use crate::{DEFAULT_KEYSPACE_NAME, Machine, PartitionSet, keyspace::Keyspace, partition};

/// The keys that a cluster will serve, and the data that it has lost.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryPreview {
    /// The number of keys that it will serve.
    pub keys: u64,
    /// The names of its keyspaces of which it has no data, at least in some partitions.
    pub empty: Vec<String>,
    /// For each spread keyspace in `empty`, the partitions without data.
    pub empty_partitions: BTreeMap<String, PartitionSet>,
    /// For each numbered database, how many of its keys the cluster discards. A keyspace has
    /// adopted the database, and these keys have since moved to another shard or were dropped.
    pub stale_keys: BTreeMap<String, u64>,
}

impl ShardTable {
    /// Whether this cluster replaces a lost one, by the table of a shard that it waits for. That
    /// shard's revision has then skipped `LOST_REVISIONS`. False if this cluster has heard the
    /// shard already, or if no cluster was ever replaced.
    pub fn is_replacement(&self, remote: &Self) -> bool {
        self.unheard().contains(&remote.shard()) && remote.revision >= LOST_REVISIONS
    }

    /// How many keys of a numbered database stay on this shard under this table. The database's
    /// *heir* is a keyspace with the same name, which adopts its keys.
    fn kept_keys_of(&self, database: &Keyspace) -> u64 {
        let Some(heir) = self.id_of(&database.name) else {
            return if self.pending_drop(&database.name).is_some() { 0 } else { database.keys() };
        };
        let (owned, records) = (self.owned(heir), database.range(Unbounded, Unbounded));
        records.filter(|record| owned.has(partition(record.key()))).count() as u64
    }
}

impl Machine {
    /// The preview for this state, if it begins as a new cluster and learns these tables.
    pub fn outlook(&self, remote: &[ShardTable]) -> RecoveryPreview {
        let Some(mut table) = self.shard_table().cloned() else {
            return RecoveryPreview { keys: self.keys(), ..RecoveryPreview::default() };
        };
        let (me, is_new) = (table.rules.me, table.installation.is_none());
        // By keyspace, the partitions whose data this cluster keeps.
        let mut kept: BTreeMap<u32, _> =
            self.keyspaces.keys().map(|id| (*id, PartitionSet::ALL)).collect();
        table.await_other_shards(me.cluster);
        for mut remote in remote.iter().cloned() {
            // The two shards admit each other first.
            remote.rules.clusters.insert(me.shard, me.cluster);
            table.rules.clusters.insert(remote.shard(), remote.cluster());
            for (of, records) in table.learn(&remote, &mut 0).unwrap_or_default() {
                if records == Records::Drop {
                    kept.entry(of.keyspace).and_modify(|kept| *kept -= partitions_at(of.part));
                }
            }
        }
        // An empty cluster in an existing installation has no data of "default". On shard 0, the
        // databases that the other shards remember are lost, too.
        let mut lost_databases = BTreeSet::new();
        if is_new && table.installation.is_some_and(|first| first != me.cluster) {
            kept.remove(&0);
            let known = remote.iter().filter(|_| me.shard == 0);
            lost_databases.extend(known.flat_map(|remote| remote.resident.database_names()));
        }
        let all = table.listed.range(1..).map(|(id, one)| (*id, one.name.as_str()));
        let (mut outlook, mut heirs) = (RecoveryPreview::default(), BTreeSet::new());
        // Count the numbered databases, and then all keyspaces that are not their heirs.
        for (_, database) in self.used_databases().filter(|(_, database)| database.keys() > 0) {
            let keys = table.kept_keys_of(database);
            outlook.keys += keys;
            heirs.extend(table.id_of(&database.name));
            if keys < database.keys() {
                outlook.stale_keys.insert(database.name.to_string(), database.keys() - keys);
            }
        }
        let all = all.filter(|(id, _)| !heirs.contains(id));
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
        // A keyspace that has adopted a database is judged above.
        outlook.empty.extend(lost_databases.into_iter().filter(|name| table.id_of(name).is_none()));
        outlook
    }
}
