//! The revisions that the local reads of a client must see.
//!
//! The revisions of different shards cannot be compared. Those of a keyspace or partition never
//! decrease, even if it moves. So they are kept by database and partition, and need no shard.

use std::collections::BTreeMap;

use crate::state::PartitionSet;

/// Enough for all databases and spread keyspaces that can exist at once.
const MAX_BYTES: usize = 64 * 1024;
/// About what a database takes in the map.
const DATABASE_BYTES: usize = 48;

type ByPartition = [u64; 1 << u8::BITS];

/// The revisions of a client's last writes.
#[derive(Default)]
pub(crate) struct OwnWrites {
    /// Holds for all databases.
    merged: u64,
    /// Most clients write to one database, which needs no allocation.
    first: Option<(u32, Revisions)>,
    others: BTreeMap<u32, Revisions>,
    bytes: usize,
}

/// Those in one database.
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

impl OwnWrites {
    pub(crate) fn note(&mut self, database: u32, partitions: PartitionSet, revision: u64) {
        if self.bytes > MAX_BYTES {
            self.merge();
        }
        let (number, first) = self.first.get_or_insert_with(|| (database, Revisions::default()));
        let revisions = if *number == database {
            first
        } else {
            self.others.entry(database).or_insert_with(|| {
                self.bytes += DATABASE_BYTES;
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
    pub(crate) fn revision(&self, database: u32, partitions: PartitionSet) -> u64 {
        self.get(database).map_or(0, |revisions| revisions.of(partitions)).max(self.merged)
    }

    /// Whether that revision depends on the partitions.
    pub(crate) fn has_partitions(&self, database: u32) -> bool {
        self.get(database).is_some_and(|revisions| revisions.partitions.is_some())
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

    fn get(&self, database: u32) -> Option<&Revisions> {
        let (number, first) = self.first.as_ref()?;
        if *number == database { Some(first) } else { self.others.get(&database) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_needs_only_the_writes_to_its_data() {
        let mut writes = OwnWrites::default();
        writes.note(3, PartitionSet::ALL, 900);
        assert_eq!(writes.kept_bytes(), 0);
        writes.note(0, PartitionSet::ALL, 5);
        writes.note(0, PartitionSet::of(1), 70);
        writes.note(0, PartitionSet::of(255), 8);
        let of = |partition| writes.revision(0, PartitionSet::of(partition));
        assert_eq!([0, 1, 255].map(of), [5, 70, 8]);
        let of = |database| writes.revision(database, PartitionSet::ALL);
        assert_eq!([0, 1, 3].map(of), [70, 0, 900]);
    }

    #[test]
    fn memory_is_bounded_and_no_write_is_forgotten() {
        let mut writes = OwnWrites::default();
        for database in 0..1000 {
            writes.note(database, PartitionSet::of(7), 1000 - u64::from(database));
            assert!(writes.kept_bytes() < 2 * MAX_BYTES);
        }
        for database in 0..1000 {
            assert!(writes.revision(database, PartitionSet::of(7)) >= 1000 - u64::from(database));
        }
    }
}
