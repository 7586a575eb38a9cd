//! Tombstones: the table's records of replaced clusters and dropped keyspaces, which must not come
//! back. This file also decides whether to trust the table of another shard (`remote`).
//!
//! The ids of replaced clusters stay for ever. Shards learn them from each other, so they outlast
//! the loss of a shard.
//!
//! The name of a dropped spread keyspace stays until all its possible owners have the drop. An
//! owner that lacks the drop would take writes for a new keyspace of that name, and lose them.

use std::collections::BTreeSet;

use super::{
    RESIDENT_LEVEL, resident::Resident, rules::LOST_REVISIONS, table::ShardTable,
    takeover::TakeoverTimes,
};
use crate::planted::{self, Bug};

/// The feature level from which a table has tombstones.
pub const TOMBSTONE_LEVEL: u32 = 5;

/// A spread keyspace that is dropped here, and that other shards may still serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PendingDrop {
    pub(super) name: String,
    /// The shards that have not confirmed the drop.
    pub(super) awaited: BTreeSet<u32>,
}

impl ShardTable {
    /// The id that a cluster gives its table once it knows that it was replaced. Such a table waits
    /// for all other shards, and no node reports it, so the cluster never serves again.
    pub const FENCED: [u8; 16] = [0xff; 16];
    /// The id in the table of a recovered cluster, until its leader proposes the new one.
    pub(super) const RECOVERED: [u8; 16] = [0; 16];

    /// Whether this cluster has committed that it was replaced, or has given up its takeover.
    pub fn is_fenced(&self) -> bool {
        [Self::FENCED, Self::ABANDONED].contains(&self.cluster())
    }

    /// Whether this shard knows that a cluster was replaced.
    pub fn is_replaced(&self, cluster: [u8; 16]) -> bool {
        self.rules.replaced.contains(&cluster)
    }

    /// Whether the sender of a table is admitted, or may be. A replaced cluster never is. A cluster
    /// may follow the known one of its shard if it waits for this shard, or if the known one was
    /// replaced.
    pub fn accepts(&self, remote: &Self) -> bool {
        let may_follow = |known| {
            known == remote.cluster()
                || remote.unheard().contains(&self.shard())
                || self.is_replaced(known)
                || remote.is_replaced(known)
        };
        !self.is_replaced(remote.cluster())
            && self.cluster_of(remote.shard()).is_none_or(may_follow)
    }

    /// Whether a shard that once admitted this cluster now serves with another cluster in this
    /// one's place. `self` must have been read before `remote`.
    pub fn is_disowned_by(&self, remote: &Self) -> bool {
        let is_rival = |known| known != self.cluster() && !self.is_replaced(known);
        self.cluster_of(remote.shard()) == Some(remote.cluster())
            && !self.unheard().contains(&remote.shard())
            && remote.unheard().is_empty()
            && remote.cluster_of(self.shard()).is_some_and(is_rival)
    }

    /// Whether this shard has missed a replacement that another one has seen, for example while it
    /// was removed. Each replacement skips `LOST_REVISIONS`. Both tables must be as shards send
    /// them: the table in the state has no revision.
    pub fn has_missed_a_replacement(&self, other: &Self) -> bool {
        self.revision + LOST_REVISIONS / 2 <= other.revision
    }

    /// The table as a cluster or a node of this feature level may get it.
    #[must_use]
    pub fn at_level(mut self, level: u32) -> Self {
        if level < TOMBSTONE_LEVEL {
            self.rules.replaced.clear();
            self.drops.clear();
            self.takeover = TakeoverTimes::default();
        }
        if level < RESIDENT_LEVEL {
            self.resident = Resident::default();
        }
        self
    }

    /// Whether it has anything that needs [`TOMBSTONE_LEVEL`].
    pub(crate) fn has_tombstones(&self) -> bool {
        !self.rules.replaced.is_empty() || !self.drops.is_empty() || !self.takeover.is_empty()
    }

    /// Whether [`Self::learn_tombstones`] would change anything.
    pub(super) fn lacks_tombstones_of(&self, remote: &Self) -> bool {
        let is_confirmed = |(id, pending): (&u32, &PendingDrop)| {
            pending.awaited.contains(&remote.shard()) && remote.has_dropped(*id)
        };
        !remote.rules.replaced.is_subset(&self.rules.replaced)
            || self.drops.iter().any(is_confirmed)
    }

    /// Merges the tombstones of another shard, and records the drops that it confirms. Call it
    /// before dropped keyspaces leave this table.
    pub(super) fn learn_tombstones(&mut self, remote: &Self) {
        self.rules.replaced.extend(&remote.rules.replaced);
        for (id, pending) in &remote.drops {
            if !self.has_dropped(*id) {
                self.drops.insert(*id, pending.clone());
            }
        }
        let dropped: Vec<_> =
            self.spread_keyspaces().filter(|id| remote.has_dropped(*id)).collect();
        dropped.into_iter().for_each(|id| self.await_drop(id));
        for (_, pending) in self.drops.iter_mut().filter(|(id, _)| remote.has_dropped(**id)) {
            pending.awaited.remove(&remote.shard());
        }
    }

    /// Keeps the name of a keyspace that is about to be dropped, if it is spread.
    pub(super) fn await_drop(&mut self, id: u32) {
        if planted::has(Bug::UnconfirmedDrop) {
            return;
        }
        let Some(name) = self.name(id).filter(|_| self.is_spread(id)) else { return };
        let (name, owners) = (name.to_owned(), self.possible_owners(id));
        let new = PendingDrop { name, awaited: BTreeSet::new() };
        self.drops.entry(id).or_insert(new).awaited.extend(owners);
    }

    /// Forgets the drops that all other shards of the installation have confirmed.
    pub(super) fn forget_complete_drops(&mut self) {
        let (me, addresses) = (self.shard(), &self.addresses);
        self.drops.retain(|_, pending| {
            pending.awaited.retain(|shard| *shard != me && addresses.contains_key(shard));
            !pending.awaited.is_empty()
        });
    }

    /// The id of a dropped keyspace with this name, if another shard may still serve it.
    pub fn pending_drop(&self, name: &str) -> Option<u32> {
        self.drops.iter().find(|(_, pending)| pending.name == name).map(|(id, _)| *id)
    }

    /// The shards that may serve partitions of a keyspace, even a dropped one. All active shards
    /// count, because this shard may not know of the last moves. None unless it is or was spread.
    pub fn possible_owners(&self, id: u32) -> BTreeSet<u32> {
        if !self.is_spread(id) {
            return self.drops.get(&id).map(|pending| pending.awaited.clone()).unwrap_or_default();
        }
        let others = self.rules.clusters.keys().chain(self.unheard()).copied();
        let active = others.chain([self.shard()]).filter(|shard| self.is_active(*shard));
        let known = self.partitions(id).flat_map(|part| [Some(part.shard), part.target()]);
        known.flatten().chain(active).collect()
    }
}
