//! Several shards: which of them has each keyspace, and the copies of those that move.
//!
//! A shard is a cluster with its own log. The state of a cluster without a [`ShardTable`] has all
//! keyspaces, and nothing here concerns it.
//!
//! This file derives the rest of the state from the table, and checks the invariants. These terms
//! recur in all files:
//! - A *row* of the table names the owner of a keyspace, or of one partition of a spread keyspace.
//! - A shard *tells* its table to the others, which *learn* from it.
//! - A new or recovered cluster *waits* until it has *heard* every other shard.
//! - An *installation* is the set of all shards.
//!
//! | file | its job |
//! |---|---|
//! | `rules` | who has a keyspace, and how that changes. `tests/models/shard` explores this file |
//! | `table` | what a shard knows, and tells the others |
//! | `tombstones` | what must not come back |
//! | `resident` | what the other shards keep of "default" and the numbered databases |
//! | `takeover` | the times that decide whether a recovered cluster may serve |
//! | `placement` | whether this shard serves a request |
//! | `spread`, `layout` | how a keyspace gets partitions; where each should be |
//! | `steps` | the commands that change the table, and what they do to the keyspaces |
//! | `copy` | the chunks in which a keyspace travels, and how the target stores them |
//! | `difference` | how the source makes them |
//! | `outlook` | what a cluster that has lost data will have |
//! | `codec` | the bytes of all that |
//!
//! # Invariants
//! 1. Shard 0 gives each keyspace its id, and all shards use that.
//! 2. A shard that has seen an id and has no row for it knows that the keyspace was dropped.
//! 3. The state has a keyspace exactly if the table says that it is here, or is being copied here.
//!    "default" is everywhere, but hidden except on shard 0. It has no row, and never moves, until
//!    it is spread. Numbered databases have no rows either, and are only on shard 0.
//! 4. A spread keyspace has no undivided keys, and keys only in the partitions that are here.

pub(super) mod codec;
mod copy;
mod difference;
mod layout;
mod outlook;
pub(crate) mod partitions;
mod placement;
mod resident;
mod rules;
mod spread;
mod steps;
mod table;
mod takeover;
mod tombstones;

pub use copy::CopyChunk;
pub use difference::{CopyRun, Departing};
pub use layout::layout;
pub use outlook::RecoveryPreview;
pub use placement::PartitionMap;
pub(super) use resident::RESIDENT_LEVEL;
pub use rules::LOST_REVISIONS as LOST_SHARD_REVISIONS;
pub use steps::ShardStep;
pub use table::{Placement, ShardTable};
pub use tombstones::TOMBSTONE_LEVEL;

use std::sync::Arc;

use super::{
    Machine, PartitionSet, is_database,
    keyspace::{Standing, TreeGroup},
};

/// One partition, or all of a keyspace that is not spread.
pub(super) fn partitions_at(place: TreeGroup) -> PartitionSet {
    place.map_or(PartitionSet::ALL, PartitionSet::of)
}

impl Machine {
    /// This shard's table; `None` for a cluster that has never had other shards or a spread
    /// keyspace. The table's revision is not set: see [`Self::told`].
    pub fn shard_table(&self) -> Option<&ShardTable> {
        self.shards.as_deref()
    }

    /// The same, for a caller that keeps the table. Each change then makes a new one.
    pub fn shared_shard_table(&self) -> Option<&std::sync::Arc<ShardTable>> {
        self.shards.as_ref()
    }

    /// The table that this shard sends to the others, with its present revision and settings.
    pub fn told(&self) -> Option<ShardTable> {
        let mut table = self.shard_table()?.clone();
        table.revision = self.revision;
        if table.shard() == 0 && self.feature_level >= RESIDENT_LEVEL {
            table.resident = self.resident();
        }
        // The table has the settings with which a keyspace came, and the owner may change them.
        for (id, listed) in &mut table.listed {
            if let Some(keyspace) = self.visible(*id) {
                (listed.cap, listed.policy) = (keyspace.cap, keyspace.policy);
            }
        }
        Some(table)
    }

    /// The keyspaces that are being copied to this shard, with the counted bytes of their copies.
    pub fn copies(&self) -> impl Iterator<Item = (u32, u64)> {
        self.keyspaces.iter().filter_map(|(id, one)| {
            let table = self.shard_table()?;
            let mut copies = table.copies().filter(|(of, ..)| of == id).peekable();
            copies.peek()?;
            let bytes = match table.is_spread(*id) {
                true => copies.map(|(_, place, _)| one.bytes_at(place)).sum(),
                false => one.bytes(),
            };
            Some((*id, bytes))
        })
    }

    /// The counted bytes of a partition on this shard.
    pub fn bytes_of_partition(&self, keyspace: u32, partition: u8) -> u64 {
        self.keyspaces.get(&keyspace).map_or(0, |one| one.bytes_at(Some(partition)))
    }

    /// The effective cap of a spread keyspace here, now or once a partition comes; 0 for none.
    pub fn cap_of_spread(&self, id: u32) -> u64 {
        let listed = || Some(self.shard_table()?.listed.get(&id)?.cap);
        self.keyspaces.get(&id).map_or_else(listed, |one| one.effective_cap).unwrap_or(0)
    }

    /// Updates the state that derives from the table: whether sessions expire here, the partition
    /// maps, and whether each keyspace is served, held unchanged, or hidden.
    pub(super) fn follow_table(&mut self) {
        let Some(table) = self.shards.clone() else { return };
        self.sessions.follow_first_shard(table.shard() != 0);
        let map = |id: &u32| Some((*id, Arc::new(table.partition_map(*id)?)));
        self.partition_maps = table.listed.keys().filter_map(map).collect();
        for id in self.keyspaces.keys().copied().collect::<Vec<_>>() {
            let is_served = self.check_placement(id, || PartitionSet::ALL).is_ok();
            let Some(keyspace) = self.keyspaces.get_mut(&id) else { continue };
            keyspace.standing = match self.partition_maps.get(&id).zip(table.listed.get(&id)) {
                Some((map, listed)) => {
                    (keyspace.cap, keyspace.policy) = (listed.cap, listed.policy);
                    keyspace.set_scope(map.served);
                    keyspace.set_owned(map.owned);
                    if map.owned.is_empty() { Standing::Hidden } else { Standing::Served }
                }
                None if is_served => Standing::Served,
                None if table.has(id, None) || is_database(id) => Standing::Held,
                None => Standing::Hidden,
            };
        }
    }

    /// The first broken invariant of this module.
    pub(super) fn violation_of_shards(&self) -> Option<&'static str> {
        let table = self.shard_table()?;
        let here = table.listed.keys().filter(|id| **id != 0 && table.rules.holds(**id));
        let present = self.keyspaces.iter().filter(|(id, one)| **id != 0 && !one.dropped);
        let present = present.map(|(id, _)| id).filter(|id| !is_database(**id));
        if !here.eq(present) || table.next_keyspace != self.next_keyspace {
            return Some("the keyspaces do not match the table of shards");
        }
        let has_stray_keys = |id: u32| {
            let Some(keyspace) = self.keyspaces.get(&id) else { return false };
            let is_here = |place| table.has(id, place) || table.copy_run(id, place).is_some();
            let mut others = keyspace.places(PartitionSet::ALL).filter(|place| !is_here(*place));
            !keyspace.is_divided()
                || keyspace.is_dividing()
                || others.any(|place| keyspace.counts_at(place).0 > 0)
        };
        self.spread_keyspaces()
            .any(has_stray_keys)
            .then_some("a key is in no partition of this shard")
    }
}
