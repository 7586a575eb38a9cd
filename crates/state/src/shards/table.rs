//! The table of shards: their addresses, and the owner and settings of each keyspace. This file has
//! the type and its queries; `steps` changes it.
//!
//! Shards *tell* (send) each other their whole tables, and *learn* (merge) them. In the methods
//! below, `remote` is the table of another shard, and `lacks_*` says whether it has newer facts. A
//! *row* names the owner of a keyspace, or of one partition of a spread keyspace. To *divide* a
//! keyspace is to sort its keys into partitions before it is spread.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    layout,
    resident::Resident,
    rules::{Access, ClusterId, Number, Owner, Partition, Row, Table},
    takeover::TakeoverTimes,
    tombstones::PendingDrop,
};
use crate::{DEFAULT_KEYSPACE_NAME, PartitionSet, Policy, error::Rejection};

/// What a shard knows of all shards and keyspaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardTable {
    /// The owners. It has a row for each listed keyspace, or for each of its partitions.
    pub(super) rules: Table,
    /// The id of the first cluster of shard 0; `None` until a new cluster has heard it.
    pub(super) installation: Option<ClusterId>,
    /// Client addresses of all shards, including this one.
    pub(super) addresses: BTreeMap<u32, Vec<String>>,
    /// All keyspaces by id, but "default" only if it is spread.
    pub(super) listed: BTreeMap<u32, Listed>,
    /// The keyspaces that this shard divides, each with [`SpreadSettings::splits_multi`].
    pub(super) dividing: BTreeMap<u32, bool>,
    /// The dropped keyspaces that other shards may still serve, by id.
    pub(super) drops: BTreeMap<u32, PendingDrop>,
    /// The times that decide whether a recovered cluster may serve.
    pub(super) takeover: TakeoverTimes,
    /// The settings of "default" and the numbered databases, as shard 0 has last told them. Shard 0
    /// itself sets this only in the table that it tells.
    pub(super) resident: Resident,
    /// The revision at which shard 0 has last said how many shards are active, and that number.
    pub(super) active: Option<(u64, u32)>,
    /// The id of the next new keyspace. This shard has seen all lower ids.
    pub(super) next_keyspace: u32,
    /// The state's revision when the table was told; 0 in the state itself.
    pub(super) revision: u64,
}

/// The name and the settings of a keyspace, on whichever shard it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) name: String,
    /// The max memory. If its shard loses all data, the keyspace begins again with this and
    /// `policy`.
    pub(super) cap: u64,
    pub(super) policy: Policy,
    /// The shard to which it should move. Only its owner knows.
    pub(super) wanted: Option<u32>,
    /// `None` unless the keyspace is spread.
    pub(super) spread: Option<SpreadSettings>,
}

/// The further settings of a spread keyspace. The owner of partition 0 changes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SpreadSettings {
    /// The revision of the last change, also of the cap or the policy. The highest one wins.
    pub(super) revision: u64,
    /// See [`PartitionMap::splits_multi`](super::PartitionMap::splits_multi).
    pub(super) splits_multi: bool,
    /// The shard to which all partitions should move.
    pub(super) gathers_at: Option<u32>,
}

/// Where a keyspace or a partition is, as one shard knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement<'a> {
    /// Its id.
    pub id: u32,
    /// The number of the partition; `None` for a keyspace that is not spread.
    pub partition: Option<u8>,
    /// Its name.
    pub name: &'a str,
    /// Its cap in bytes; 0 for none.
    pub cap: u64,
    /// Its eviction policy.
    pub policy: Policy,
    /// The shard that has it.
    pub shard: u32,
    /// The shard to which it should move. Of a whole keyspace, only the owner knows.
    pub wanted: Option<u32>,
    /// The number of its freeze, and the shard that decides. Only its owner knows.
    pub frozen: Option<(u64, u32)>,
}

impl Placement<'_> {
    /// The shard to which it is on its way.
    pub fn target(&self) -> Option<u32> {
        self.frozen.map(|(_, target)| target).or(self.wanted)
    }
}

/// The row of a whole keyspace, or of a partition.
pub(super) fn part(keyspace: u32, part: Option<u8>) -> Partition {
    Partition { keyspace, part }
}

impl ShardTable {
    /// The number of this shard.
    pub fn shard(&self) -> u32 {
        self.rules.me.shard
    }

    /// The id of this shard's cluster.
    pub fn cluster(&self) -> [u8; 16] {
        self.rules.me.cluster
    }

    /// The id of the installation; `None` until a new cluster has heard it.
    pub fn installation(&self) -> Option<[u8; 16]> {
        self.installation
    }

    /// The state's revision when the table was told.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Client addresses of all shards, including this one.
    pub fn addresses(&self) -> &BTreeMap<u32, Vec<String>> {
        &self.addresses
    }

    /// The id of the cluster that this shard has admitted for another shard.
    pub fn cluster_of(&self, shard: u32) -> Option<[u8; 16]> {
        self.rules.clusters.get(&shard).copied()
    }

    /// The shards that this cluster must hear before it serves its keyspaces.
    pub fn unheard(&self) -> &BTreeSet<u32> {
        &self.rules.unheard
    }

    /// Whether this shard has heard of the keyspace with this id. It may be dropped by now.
    pub fn has_seen(&self, keyspace: u32) -> bool {
        keyspace < self.next_keyspace
    }

    /// The shard on which a keyspace was created; `None` once it has moved or is spread.
    pub fn original_owner(&self, id: u32) -> Option<u32> {
        let owner = self.rules.rows.get(&part(id, None))?.owner;
        (owner.number == Default::default()).then_some(owner.shard)
    }

    /// Where a keyspace is; `None` for "default", for a spread one, and for an unknown one.
    pub fn placement(&self, id: u32) -> Option<Placement<'_>> {
        self.placement_at(id, None)
    }

    /// Where a whole keyspace is, or one partition of a spread keyspace.
    pub fn placement_at(&self, id: u32, partition: Option<u8>) -> Option<Placement<'_>> {
        let (Listed { name, cap, policy, wanted, spread }, row) =
            (self.listed.get(&id)?, self.rules.rows.get(&part(id, partition))?);
        let frozen = row.freeze.map(|freeze| (freeze.number, freeze.target));
        let (cap, policy, shard) = (*cap, *policy, row.owner.shard);
        let wanted = match spread.zip(partition) {
            None => *wanted,
            Some((_, number)) => {
                let by_layout = |(_, shards)| layout(shards)[usize::from(number)].into();
                self.gathers_at(id).or(self.active.map(by_layout)).filter(|wanted| *wanted != shard)
            }
        };
        Some(Placement { id, partition, name, cap, policy, shard, wanted, frozen })
    }

    /// The placements of all keyspaces, except "default" and spread ones, by id.
    pub fn placements(&self) -> impl Iterator<Item = Placement<'_>> {
        self.listed.keys().filter_map(|id| self.placement(*id))
    }

    /// The placements of [`Self::placements`], and those of all partitions of spread keyspaces.
    pub fn all_placements(&self) -> impl Iterator<Item = Placement<'_>> {
        self.rules.rows.keys().filter_map(|row| self.placement_at(row.keyspace, row.part))
    }

    /// Whether a keyspace has a row for each partition.
    pub fn is_spread(&self, id: u32) -> bool {
        self.rules.is_spread(id)
    }

    /// The ids of all spread keyspaces.
    pub fn spread_keyspaces(&self) -> impl Iterator<Item = u32> {
        self.listed.iter().filter(|(_, listed)| listed.spread.is_some()).map(|(id, _)| *id)
    }

    /// Whether this shard divides a keyspace.
    pub fn is_dividing(&self, id: u32) -> bool {
        self.dividing.contains_key(&id)
    }

    /// The keyspaces that are spread, and those that this shard divides.
    pub fn spread_or_dividing(&self) -> impl Iterator<Item = u32> {
        let dividing = self.dividing.keys().copied().filter(|id| !self.is_spread(*id));
        self.spread_keyspaces().chain(dividing)
    }

    /// Where the partitions of a keyspace are; none unless it is spread.
    pub fn partitions(&self, id: u32) -> impl Iterator<Item = Placement<'_>> {
        self.rules.parts(id).filter_map(move |row| self.placement_at(id, Some(row.part?)))
    }

    /// The name of a keyspace; `None` if it does not exist.
    pub fn name(&self, id: u32) -> Option<&str> {
        let listed = self.listed.get(&id).map(|listed| listed.name.as_str());
        listed.or((id == 0).then_some(DEFAULT_KEYSPACE_NAME))
    }

    /// The shard that changes the settings of a keyspace: that of partition 0, if it is spread.
    pub fn first_owner(&self, id: u32) -> Option<u32> {
        self.owner(id, self.is_spread(id).then_some(0))
    }

    /// See [`PartitionMap::splits_multi`](super::PartitionMap::splits_multi). `None` unless the
    /// keyspace is spread, or this shard divides it.
    pub fn splits_multi(&self, id: u32) -> Option<bool> {
        let spread = self.listed.get(&id).and_then(|listed| listed.spread);
        spread.map(|spread| spread.splits_multi).or(self.dividing.get(&id).copied())
    }

    /// Whether another shard has the same settings of a spread keyspace, and so the same plan for
    /// its partitions.
    pub fn agrees_with(&self, remote: &Self, id: u32) -> bool {
        let spread = |table: &Self| table.listed.get(&id).and_then(|listed| listed.spread);
        spread(self) == spread(remote) && self.active_shards() == remote.active_shards()
    }

    /// The shard on which an operator gathers a spread keyspace, or shard 0 if that one is drained.
    /// Its clients may rely on all commands, so a drain must not spread it.
    pub fn gathers_at(&self, id: u32) -> Option<u32> {
        let shard = self.listed.get(&id)?.spread?.gathers_at?;
        Some(if self.is_active(shard) { shard } else { 0 })
    }

    /// Whether the settings of a keyspace gather it on a shard that is drained.
    pub fn gathers_at_drained(&self, id: u32) -> bool {
        self.listed.get(&id).and_then(|listed| listed.spread?.gathers_at) != self.gathers_at(id)
    }

    /// How many shards should have data; `None` until shard 0 has said so.
    pub fn active_shards(&self) -> Option<u32> {
        self.active.map(|(_, shards)| shards)
    }

    /// Whether a shard should have data. The others are drained.
    pub fn is_active(&self, shard: u32) -> bool {
        self.active_shards().is_none_or(|shards| shard < shards)
    }

    /// Whether it has anything that needs [`SPREAD_LEVEL`](crate::SPREAD_LEVEL).
    pub(super) fn concerns_partitions(&self) -> bool {
        self.active.is_some()
            || !self.dividing.is_empty()
            || self.spread_keyspaces().next().is_some()
    }

    /// The run to which this shard's copy of a keyspace or a partition belongs.
    pub fn copy_run(&self, keyspace: u32, partition: Option<u8>) -> Option<u64> {
        self.rules.copies.get(&part(keyspace, partition)).map(|copy| copy.run)
    }

    /// All copies on this shard: the keyspace, the partition, and the run.
    pub fn copies(&self) -> impl Iterator<Item = (u32, Option<u8>, u64)> {
        self.rules.copies.iter().map(|(of, copy)| (of.keyspace, of.part, copy.run))
    }

    /// The number of a freeze on this shard, and the shard that decides.
    pub fn freeze(&self, keyspace: u32, partition: Option<u8>) -> Option<(u64, u32)> {
        let freeze = self.rules.rows.get(&part(keyspace, partition))?.freeze?;
        Some((freeze.number, freeze.target))
    }

    pub(crate) fn id_of(&self, name: &str) -> Option<u32> {
        let listed = self.listed.iter().find(|(_, listed)| listed.name == name);
        listed.map(|(id, _)| *id).or((name == DEFAULT_KEYSPACE_NAME).then_some(0))
    }

    /// Whether this shard has a keyspace or a partition, even a frozen one.
    pub(super) fn has(&self, keyspace: u32, partition: Option<u8>) -> bool {
        self.owner(keyspace, partition) == Some(self.shard())
    }

    /// The partitions that this shard has; all or none of a keyspace that is not spread.
    pub(super) fn owned(&self, keyspace: u32) -> PartitionSet {
        let is_spread = self.is_spread(keyspace);
        PartitionSet::ALL
            .iter()
            .filter(|one| self.has(keyspace, is_spread.then_some(*one)))
            .collect()
    }

    fn owner(&self, keyspace: u32, partition: Option<u8>) -> Option<u32> {
        let row = self.rules.rows.get(&part(keyspace, partition));
        let is_resident = || keyspace == 0 && partition.is_none() && !self.is_spread(0);
        row.map(|row| row.owner.shard).or_else(|| is_resident().then_some(0))
    }

    /// If `id` is that of "default", adds its row. "default" has none until it is spread, and the
    /// rules need a row to split.
    pub(super) fn give_default_a_row(&mut self, id: u32) {
        if id == 0 && !self.is_spread(0) {
            let owner = Owner { shard: 0, number: Number::default() };
            self.rules.rows.insert(part(0, None), Row { owner, freeze: None });
        }
    }

    /// Checks that this shard serves a keyspace that is not spread. An unknown keyspace passes.
    pub(super) fn check_placement(&self, keyspace: u32) -> Result<(), Rejection> {
        // Even a cluster that waits for the other shards may forward a request: the receiver checks
        // it.
        match (self.owner(keyspace, None), self.rules.access(Partition::whole(keyspace))) {
            (Some(shard), _) if shard != self.shard() => Err(Rejection::Elsewhere { shard }),
            _ if keyspace == 0 => Ok(()),
            (_, Access::Frozen) => Err(Rejection::Frozen),
            (_, Access::Closed) => Err(Rejection::AwaitingShards),
            (_, Access::Here | Access::Unknown | Access::At(_)) => Ok(()),
        }
    }

    /// Whether another shard has later settings of a keyspace. Those of a spread keyspace have a
    /// revision. Otherwise only the owner's settings count.
    pub(super) fn lacks_settings_of(&self, remote: &Self, id: u32) -> bool {
        let (Some(own), Some(theirs)) = (self.listed.get(&id), remote.listed.get(&id)) else {
            return false;
        };
        let owner = |table: &Self| table.rules.rows.get(&part(id, None)).map(|row| row.owner);
        match (own.spread, theirs.spread) {
            (own, Some(theirs)) => own.is_none_or(|own| own.revision < theirs.revision),
            (Some(_), None) => false,
            (None, None) => {
                (own.cap, own.policy) != (theirs.cap, theirs.policy)
                    && owner(self) == owner(remote)
                    && remote.has(id, None)
            }
        }
    }

    /// Whether this shard knows that a keyspace was dropped.
    pub(super) fn has_dropped(&self, id: u32) -> bool {
        self.has_seen(id) && self.name(id).is_none()
    }

    /// Whether another shard knows of a later change of a keyspace: its creation, its spread, new
    /// settings, or its drop.
    pub fn lacks_change_of(&self, remote: &Self, id: u32) -> bool {
        !self.has_dropped(id)
            && (remote.has_dropped(id)
                || remote.has_seen(id) && !self.has_seen(id)
                || remote.is_spread(id) && !self.is_spread(id)
                || self.lacks_settings_of(remote, id))
    }

    /// Whether this table would change if the shard learned another one.
    pub fn lacks_news_of(&self, remote: &Self) -> bool {
        let is_later = |(of, own): (&Partition, &Row)| {
            let rows = &remote.rules.rows;
            let theirs = rows.get(of).or_else(|| rows.get(&part(of.keyspace, None)));
            theirs.is_some_and(|theirs| own.owner.number < theirs.owner.number)
        };
        let differs = |id: &u32| match remote.listed.contains_key(id) {
            true => self.lacks_settings_of(remote, *id),
            false => *id != 0 && remote.has_seen(*id),
        };
        self.next_keyspace < remote.next_keyspace
            || self.active < remote.active
            || self.lacks_tombstones_of(remote)
            || self.lacks_resident_of(remote)
            || remote.is_spread(0) && !self.is_spread(0)
            || self.listed.keys().any(differs)
            || self.rules.rows.iter().any(is_later)
    }

    /// The addresses after a leader has proposed `set`, from its configuration. A shard that has a
    /// keyspace, or is about to get one, stays even if `set` lacks it.
    pub fn addresses_with(&self, set: &BTreeMap<u32, Vec<String>>) -> BTreeMap<u32, Vec<String>> {
        let used = self.used_shards();
        let kept = self.addresses.iter().filter(|(shard, _)| used.contains(shard));
        kept.chain(set).map(|(shard, addresses)| (*shard, addresses.clone())).collect()
    }

    /// Shard 0, this shard, and those that have data or are about to get some.
    pub fn used_shards(&self) -> BTreeSet<u32> {
        let used = self.all_placements().flat_map(|one| [Some(one.shard), one.target()]);
        used.flatten().chain([0, self.shard()]).collect()
    }
}
