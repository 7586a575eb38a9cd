//! The revisions that the local reads of a client must see.
//!
//! The revisions of different shards cannot be compared. Those of a keyspace or partition never
//! decrease, even if it moves. So they are kept by keyspace and partition, and need no shard.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    error::Result,
    service::{BatchResult, Ctx, Frontend, KeyspaceName, Overflow, RequestBatch, WorkBudget},
    state::{MAX_KEYSPACE_NAME_BYTES, PartitionSet},
};

/// Enough for all spread keyspaces, and for all databases or hundreds of names.
const MAX_BYTES: usize = 64 * 1024;

type ByPartition = [u64; 1 << u8::BITS];

/// How a protocol names a keyspace.
pub(crate) trait KeyspaceKey: Ord + Clone + Default {
    /// About what a keyspace takes in the map.
    const BYTES: usize;
}

/// The number of a Redis database.
impl KeyspaceKey for u32 {
    const BYTES: usize = 48;
}

impl KeyspaceKey for KeyspaceName {
    const BYTES: usize = 80 + MAX_KEYSPACE_NAME_BYTES;
}

/// The revisions of a client's last writes.
#[derive(Default)]
pub(crate) struct OwnWrites<K = KeyspaceName> {
    /// Holds for all keyspaces.
    merged: u64,
    /// Most clients write to one keyspace, which needs no map.
    first: Option<(K, Revisions)>,
    others: BTreeMap<K, Revisions>,
    bytes: usize,
}

/// Those in one keyspace.
#[derive(Default)]
struct Revisions {
    /// Holds for all partitions.
    whole: u64,
    partitions: Option<Box<ByPartition>>,
}

impl Revisions {
    fn of(&self, partitions: PartitionSet) -> u64 {
        let Some(all) = &self.partitions else { return self.whole };
        partitions.iter().map(|one| all[usize::from(one)]).fold(self.whole, u64::max)
    }
}

impl<K: KeyspaceKey> OwnWrites<K> {
    /// Notes a write to partitions that one shard has. Revision 0 is no write.
    pub(crate) fn note(&mut self, keyspace: &K, partitions: PartitionSet, revision: u64) {
        if revision == 0 {
            return;
        }
        if self.bytes > MAX_BYTES {
            self.merge();
        }
        let (key, first) =
            self.first.get_or_insert_with(|| (keyspace.clone(), Revisions::default()));
        let revisions = if *key == *keyspace {
            first
        } else {
            self.others.entry(keyspace.clone()).or_insert_with(|| {
                self.bytes += K::BYTES;
                Revisions::default()
            })
        };
        if partitions == PartitionSet::ALL {
            revisions.whole = revisions.whole.max(revision);
            return;
        }
        let all = revisions.partitions.get_or_insert_with(|| {
            self.bytes += size_of::<ByPartition>();
            Box::new([0; 1 << u8::BITS])
        });
        for one in partitions.iter().map(usize::from) {
            all[one] = all[one].max(revision);
        }
    }

    /// The revision that a read of these partitions must see.
    pub(crate) fn revision(&self, keyspace: &K, partitions: PartitionSet) -> u64 {
        self.get(keyspace).map_or(0, |revisions| revisions.of(partitions)).max(self.merged)
    }

    /// Makes the local reads of a group see the writes.
    pub(crate) fn shown_to(&self, keyspace: &K, group: RequestBatch) -> RequestBatch {
        match self.get(keyspace) {
            Some(revisions) if revisions.partitions.is_some() => {
                group.each_at_least(|partitions| revisions.of(partitions).max(self.merged))
            }
            revisions => group.at_least(revisions.map_or(0, |one| one.whole).max(self.merged)),
        }
    }

    pub(crate) fn highest(&self) -> u64 {
        let all = self.first.iter().map(|(_, first)| first).chain(self.others.values());
        all.map(|revisions| revisions.of(PartitionSet::ALL)).fold(self.merged, u64::max)
    }

    /// Frees all memory. Reads still see the writes, but a shard that is behind asks its leader.
    pub(crate) fn merge(&mut self) {
        *self = Self { merged: self.highest(), ..Self::default() };
    }

    pub(crate) fn kept_bytes(&self) -> usize {
        self.bytes
    }

    fn get(&self, keyspace: &K) -> Option<&Revisions> {
        let (key, first) = self.first.as_ref()?;
        if key == keyspace { Some(first) } else { self.others.get(keyspace) }
    }
}

impl Frontend {
    /// Whether the partitions of a keyspace may be on different shards.
    pub(crate) fn may_span_shards(&self, keyspace: &KeyspaceName) -> bool {
        self.shards().is_some()
            && self.partition_map(keyspace).is_some_and(|map| map.has_slot_rule())
    }

    /// As [`Self::execute_in_turn`]. Local reads see the writes in `written`, which gets those of
    /// the group.
    pub(crate) async fn execute_after(
        self: &Arc<Self>,
        written: &mut OwnWrites,
        group: RequestBatch,
        (value_bytes, overflow): (&mut usize, Overflow),
        work: &mut WorkBudget,
        ctx: Ctx,
    ) -> Result<BatchResult> {
        let (keyspace, is_write) = (group.keyspace.clone(), group.is_write());
        let is_spread = is_write && self.may_span_shards(&keyspace);
        let partitions = is_spread.then(|| group.written_partitions());
        let group = written.shown_to(&keyspace, group);
        let done = self.execute_in_turn(group, value_bytes, overflow, work, ctx).await?;
        if let Some(partitions) = partitions {
            for (place, partitions) in partitions.into_iter().enumerate() {
                written.note(&keyspace, partitions, done.revision_at(place));
            }
        } else if is_write {
            written.note(&keyspace, PartitionSet::ALL, done.revision);
        }
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_needs_only_the_writes_to_its_data() {
        let mut writes = OwnWrites::<u32>::default();
        writes.note(&3, PartitionSet::ALL, 900);
        assert_eq!(writes.kept_bytes(), 0);
        writes.note(&0, PartitionSet::ALL, 5);
        writes.note(&0, PartitionSet::of(1), 70);
        writes.note(&0, PartitionSet::of(255), 8);
        let of = |partition| writes.revision(&0, PartitionSet::of(partition));
        assert_eq!([0, 1, 255].map(of), [5, 70, 8]);
        let of = |database: u32| writes.revision(&database, PartitionSet::ALL);
        assert_eq!([0, 1, 3].map(of), [70, 0, 900]);
    }

    #[test]
    fn memory_is_bounded_and_no_write_is_forgotten() {
        let mut writes = OwnWrites::<u32>::default();
        for database in 0..1000 {
            writes.note(&database, PartitionSet::of(7), 1000 - u64::from(database));
            assert!(writes.kept_bytes() < 2 * MAX_BYTES);
        }
        for database in 0..1000 {
            assert!(writes.revision(&database, PartitionSet::of(7)) >= 1000 - u64::from(database));
        }
    }
}
