//! What a shard knows of all shards and keyspaces. Shards tell each other their whole tables.

use std::collections::{BTreeMap, BTreeSet};

use super::rules::{Access, ClusterId, Partition, Table};
use crate::{
    error::Rejection,
    state::{DEFAULT_KEYSPACE_NAME, Policy},
};

/// What a shard knows of all shards and keyspaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardTable {
    /// The owners. It has a row for each listed keyspace.
    pub(super) rules: Table,
    /// The id of the first cluster of shard 0; `None` until a new cluster has heard it.
    pub(super) installation: Option<ClusterId>,
    /// Client addresses of all shards, including this one.
    pub(super) addresses: BTreeMap<u32, Vec<String>>,
    /// All keyspaces but "default", by id.
    pub(super) listed: BTreeMap<u32, Listed>,
    /// This shard has seen all lower ids.
    pub(super) next_keyspace: u32,
    /// The state's revision when the table was told; 0 in the state itself.
    pub(super) revision: u64,
}

/// A keyspace, wherever it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) name: String,
    /// With these settings it begins again if its shard loses all data.
    pub(super) cap: u64,
    pub(super) policy: Policy,
    /// The shard to which it should move. Only its owner knows.
    pub(super) wanted: Option<u32>,
}

/// Where a keyspace is, as one shard knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement<'a> {
    /// Its id.
    pub id: u32,
    /// Its name.
    pub name: &'a str,
    /// Its cap in bytes; 0 for none.
    pub cap: u64,
    /// Its eviction policy.
    pub policy: Policy,
    /// The shard that has it.
    pub shard: u32,
    /// The shard to which it should move. Only its owner knows.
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

/// The row of a keyspace.
pub(super) fn part(keyspace: u32) -> Partition {
    Partition::whole(keyspace)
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

    /// The cluster that this shard has admitted as another one.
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

    /// Where a keyspace is; `None` for "default", and for one that does not exist.
    pub fn placement(&self, id: u32) -> Option<Placement<'_>> {
        let (Listed { name, cap, policy, wanted }, row) =
            (self.listed.get(&id)?, self.rules.rows.get(&part(id))?);
        let frozen = row.freeze.map(|freeze| (freeze.number, freeze.target));
        let (cap, policy, wanted, shard) = (*cap, *policy, *wanted, row.owner.shard);
        Some(Placement { id, name, cap, policy, shard, wanted, frozen })
    }

    /// All keyspaces but "default", by id.
    pub fn placements(&self) -> impl Iterator<Item = Placement<'_>> {
        self.listed.keys().filter_map(|id| self.placement(*id))
    }

    /// The run to which this shard's copy of a keyspace belongs.
    pub fn copy_run(&self, keyspace: u32) -> Option<u64> {
        self.rules.copies.get(&part(keyspace)).map(|copy| copy.run)
    }

    pub(in crate::state) fn id_of(&self, name: &str) -> Option<u32> {
        let listed = self.listed.iter().find(|(_, listed)| listed.name == name);
        listed.map(|(id, _)| *id).or((name == DEFAULT_KEYSPACE_NAME).then_some(0))
    }

    /// Whether this shard has a keyspace, even a frozen one.
    pub(super) fn has(&self, keyspace: u32) -> bool {
        self.owner(keyspace) == Some(self.shard())
    }

    fn owner(&self, keyspace: u32) -> Option<u32> {
        let row = self.rules.rows.get(&part(keyspace));
        row.map(|row| row.owner.shard).or((keyspace == 0).then_some(0))
    }

    pub(super) fn check_placement(&self, keyspace: u32) -> Result<(), Rejection> {
        // Even a cluster that waits may pass a request on: the other shard knows what it has.
        match (self.owner(keyspace), self.rules.access(part(keyspace))) {
            (Some(shard), _) if shard != self.shard() => Err(Rejection::Elsewhere { shard }),
            _ if keyspace == 0 => Ok(()),
            (_, Access::Frozen) => Err(Rejection::Frozen),
            (_, Access::Closed) => Err(Rejection::AwaitingShards),
            (_, Access::Here | Access::Unknown | Access::At(_)) => Ok(()),
        }
    }

    /// Whether this table would change if the shard learned another one.
    pub fn lacks_news_of(&self, told: &Self) -> bool {
        let differs = |(id, listed): (&u32, &Listed)| {
            let (Some(theirs), Some(their_row)) =
                (told.listed.get(id), told.rules.rows.get(&part(*id)))
            else {
                return told.has_seen(*id);
            };
            let owner = self.rules.rows.get(&part(*id)).map(|row| row.owner);
            let has_other_settings = (listed.cap, listed.policy) != (theirs.cap, theirs.policy);
            owner.is_none_or(|owner| {
                owner.number < their_row.owner.number
                    || has_other_settings && owner == their_row.owner && told.has(*id)
            })
        };
        self.next_keyspace < told.next_keyspace || self.listed.iter().any(differs)
    }

    /// The addresses after a leader has proposed those of its settings. A shard that has a
    /// keyspace, or is about to get one, stays even if the settings lack it.
    pub fn addresses_with(&self, set: &BTreeMap<u32, Vec<String>>) -> BTreeMap<u32, Vec<String>> {
        let used = self.used_shards();
        let kept = self.addresses.iter().filter(|(shard, _)| used.contains(shard));
        kept.chain(set).map(|(shard, addresses)| (*shard, addresses.clone())).collect()
    }

    /// Shard 0, this shard, and those that have a keyspace or are about to get one.
    pub(super) fn used_shards(&self) -> BTreeSet<u32> {
        let used = self.placements().flat_map(|one| [Some(one.shard), one.target()]);
        used.flatten().chain([0, self.shard()]).collect()
    }
}
