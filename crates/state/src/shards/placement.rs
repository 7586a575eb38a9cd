//! Whether this shard serves a request now, and where else the request must go.
//!
//! A request needs a keyspace, and of a spread one some partitions. Unless the shard serves them
//! all, it refuses the whole request. So a node with an outdated table never gets a wrong answer.

use std::sync::Arc;

use super::table::{ShardTable, part};
use crate::{
    DATABASES_LEVEL, Machine, Operation, PARTITIONS, PartitionSet, Query, SPREAD_LEVEL,
    WatchedRange,
    error::Rejection,
    is_database, partition,
    planted::{self, Bug},
};

/// Where the partitions of a spread keyspace are, as one shard knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionMap {
    /// The local shard, whose table this map comes from.
    shard: u32,
    /// The shard of each partition.
    owners: [u8; PARTITIONS],
    /// The partitions of the local shard.
    pub(super) owned: PartitionSet,
    /// The owned partitions that are not frozen; none while `is_closed`.
    pub(super) served: PartitionSet,
    /// Whether the local cluster is new or recovered, and has not yet heard all other shards.
    is_closed: bool,
    has_slot_rule: bool,
    splits_multi: bool,
}

impl PartitionMap {
    /// The shard that has a partition.
    pub fn owner(&self, partition: u8) -> u32 {
        self.owners[usize::from(partition)].into()
    }

    /// The shard that has a key.
    pub fn owner_of_key(&self, key: &[u8]) -> u32 {
        self.owner(partition(key))
    }

    /// The partitions of a shard.
    pub fn of_shard(&self, shard: u32) -> PartitionSet {
        PartitionSet::ALL.iter().filter(|one| self.owner(*one) == shard).collect()
    }

    /// The partitions of the local shard.
    pub fn own(&self) -> PartitionSet {
        self.owned
    }

    /// Groups partitions by their owners: each shard with its subset.
    pub fn pieces(&self, mut partitions: PartitionSet) -> Vec<(u32, PartitionSet)> {
        let next = || {
            let shard = self.owner(partitions.first()?);
            let piece = partitions & self.of_shard(shard);
            partitions -= piece;
            Some((shard, piece))
        };
        std::iter::from_fn(next).collect()
    }

    /// Whether all keys of an atomic request must have one hash slot. That holds unless an operator
    /// has gathered all partitions on one shard.
    pub fn has_slot_rule(&self) -> bool {
        self.has_slot_rule
    }

    /// Whether a MULTI with plain commands in several slots is atomic for each slot, not refused.
    pub fn splits_multi(&self) -> bool {
        self.splits_multi
    }

    /// Checks that the local shard serves all `needed` partitions. `Apart` means that they have
    /// several owners, or that one of several is frozen.
    fn check(&self, needed: PartitionSet) -> Result<(), Rejection> {
        let Some(partition) = (needed - self.served).first() else { return Ok(()) };
        let shard = self.owner(partition);
        Err(match needed.iter().all(|one| self.owner(one) == shard) {
            true if shard != self.shard => Rejection::Elsewhere { shard },
            true if self.is_closed => Rejection::AwaitingShards,
            true if needed.len() == 1 => Rejection::Frozen,
            _ => Rejection::Apart { partition },
        })
    }
}

impl ShardTable {
    /// Builds the map of a keyspace's partitions; `None` unless the keyspace is spread.
    pub fn partition_map(&self, id: u32) -> Option<PartitionMap> {
        let (spread, shard) = (self.listed.get(&id)?.spread?, self.shard());
        let (mut owners, mut owned, mut served) =
            ([0; PARTITIONS], PartitionSet::EMPTY, PartitionSet::EMPTY);
        let is_closed = !self.unheard().is_empty();
        for (one, row) in self.rules.rows.range(part(id, Some(0))..=part(id, Some(u8::MAX))) {
            owners[usize::from(one.part?)] = row.owner.shard as u8;
            if row.owner.shard == shard {
                owned |= PartitionSet::of(one.part?);
                served |=
                    one.part.filter(|_| row.freeze.is_none() && !is_closed).into_iter().collect();
            }
        }
        let is_at = |shard| owners.iter().all(|owner| u32::from(*owner) == shard);
        let (has_slot_rule, splits_multi) =
            (!self.gathers_at(id).is_some_and(is_at), spread.splits_multi);
        Some(PartitionMap { shard, owners, owned, served, is_closed, has_slot_rule, splits_multi })
    }
}

impl Machine {
    /// The map of a keyspace's partitions; `None` unless the keyspace is spread.
    pub fn partition_map(&self, keyspace: u32) -> Option<&Arc<PartitionMap>> {
        self.partition_maps.get(&keyspace)
    }

    /// The keyspaces that are spread.
    pub fn spread_keyspaces(&self) -> impl Iterator<Item = u32> {
        self.partition_maps.keys().copied()
    }

    /// Checks that this shard serves a keyspace now, or the `needed` partitions of a spread one.
    /// A keyspace that it does not know passes.
    ///
    /// # Errors
    /// `Elsewhere`, `Apart`, `Frozen` or `AwaitingShards`.
    pub fn check_placement(
        &self,
        keyspace: u32,
        needed: impl FnOnce() -> PartitionSet,
    ) -> Result<(), Rejection> {
        let Some(table) = self.shard_table() else { return Ok(()) };
        if let Some(map) = self.partition_map(keyspace) {
            // A request without keys goes to the owner of partition 0.
            let needed = Some(needed()).filter(|needed| !needed.is_empty());
            return map.check(needed.unwrap_or(PartitionSet::of(0)));
        }
        if is_database(keyspace) && self.feature_level >= DATABASES_LEVEL {
            self.check_shard_zero()?;
        }
        table.check_placement(keyspace)?;
        // A cluster that waits for the other shards may yet learn that "default" is spread.
        let may_be_spread = keyspace == 0 && self.feature_level >= SPREAD_LEVEL;
        if may_be_spread && !table.unheard().is_empty() {
            return Err(Rejection::AwaitingShards);
        }
        Ok(())
    }

    /// Checks that this is shard 0, which has the sessions and creates keyspaces.
    pub(crate) fn check_shard_zero(&self) -> Result<(), Rejection> {
        match self.shard_table() {
            Some(table) if table.shard() != 0 => Err(Rejection::Elsewhere { shard: 0 }),
            _ => Ok(()),
        }
    }

    /// Checks that this shard serves all that an operation in a keyspace needs.
    ///
    /// # Errors
    /// As [`Self::check_placement`].
    pub fn check_operation(&self, keyspace: u32, operation: &Operation) -> Result<(), Rejection> {
        let is_spread = self.partition_map(keyspace).is_some();
        match operation {
            _ if !operation.has_placement() => Ok(()),
            Operation::OpenSession { .. }
            | Operation::CloseSession { .. }
            | Operation::CreateKeyspace { .. }
                if keyspace == 0 =>
            {
                self.check_shard_zero()
            }
            // The whole transaction is checked when it takes effect.
            Operation::Stage { .. } if is_spread => Ok(()),
            Operation::Txn(txn) if is_spread && txn.staged.is_some() => Ok(()),
            _ => self.check_placement(keyspace, || operation.partitions()),
        }
    }

    /// [`Self::check_operation`] for apply, where tests can plant a bug.
    pub(crate) fn check_applicable(
        &self,
        keyspace: u32,
        operation: &Operation,
    ) -> Result<(), Rejection> {
        match self.check_operation(keyspace, operation) {
            Err(Rejection::Frozen) if planted::has(Bug::FrozenWrites) => Ok(()),
            checked => checked,
        }
    }

    /// Checks that this shard serves all that a query reads.
    ///
    /// # Errors
    /// As [`Self::check_placement`], and `CrossSlot` for a watch of several slots.
    pub fn check_query(&self, query: &Query) -> Result<(), Rejection> {
        if self.is_unloaded() {
            return Err(Rejection::NotOpen);
        }
        let Some(table) = self.shard_table() else { return Ok(()) };
        match query {
            Query::Get { keyspace, keys } => {
                self.check_placement(*keyspace, || keys.iter().map(|key| partition(key)).collect())
            }
            Query::Claim { keyspace, name, .. } => {
                self.check_placement(*keyspace, || PartitionSet::of_key(name))
            }
            Query::Scan { keyspace } => self.check_placement(*keyspace, || PartitionSet::ALL),
            Query::Partitions { keyspace, partitions } => {
                self.check_placement(*keyspace, || match self.partition_map(*keyspace) {
                    Some(map) if map.has_slot_rule => partitions.unwrap_or(map.served),
                    _ => PartitionSet::ALL,
                })
            }
            Query::Changes { ranges, after } => {
                self.check_watched(ranges)?;
                ranges.iter().try_for_each(|range| {
                    match self.check_placement(range.keyspace, || range.needed_partitions()) {
                        // A watch gets the last changes, so that it can go on at the target.
                        Err(Rejection::Frozen) if after.is_some() => Ok(()),
                        checked => checked,
                    }
                })
            }
            Query::Everything if !table.unheard().is_empty() => Err(Rejection::AwaitingShards),
            Query::Everything if table.placements().any(|one| one.frozen.is_some()) => {
                Err(Rejection::Frozen)
            }
            Query::Everything
            | Query::Keyspaces
            | Query::Limits
            | Query::Sessions
            | Query::Claims => Ok(()),
        }
    }

    /// A watch has one position, so all its keys in a spread keyspace must stay together.
    fn check_watched(&self, all: &[WatchedRange]) -> Result<(), Rejection> {
        let has_rule = |id| self.partition_map(id).is_some_and(|map| map.has_slot_rule);
        let first = all.iter().find(|one| one.partitions.is_none() && has_rule(one.keyspace));
        first.map_or(Ok(()), |range| range.check_slot_rule(all))
    }
}
