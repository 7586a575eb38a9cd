//! Which watches a keyspace needs with several shards, and where they must begin to miss nothing.
//!
//! A node may learn of a keyspace long after its first changes: it lags, has lost its data, or does
//! not hear a shard. A shard's revision is therefore used only together with the keyspaces that
//! it knew then.
//!
//! # Invariants
//! - No change that follows the first look is before the start of its keyspace.

use std::collections::BTreeMap;

use crate::{service::Frontend, state::Position};

impl Frontend {
    /// Whether the changes of all keyspaces have one order, so that one watch can follow them all.
    pub fn has_common_change_order(&self) -> bool {
        !self.is_sharded()
    }

    /// Whether the changes within a keyspace have no common order, so that it takes
    /// [followers](crate::service::PartitionFollower) instead of one watch.
    pub fn needs_partition_followers(&self, keyspace: u32) -> bool {
        self.sharded().is_some_and(|router| router.partition_map(keyspace).is_some())
    }

    /// Whether a keyspace may continue the changes of the database with its name, which had a watch
    /// of its own. Only a keyspace of shard 0 adopts a database.
    pub fn may_have_adopted_database(&self, keyspace: u32) -> bool {
        self.sharded().is_some_and(|router| router.shard_of(keyspace) == 0)
    }
}

#[derive(Default)]
pub(crate) struct WatchStarts {
    /// The keyspaces of the last look. `None` if the start is unknown or used.
    by_keyspace: BTreeMap<u32, Option<Position>>,
    /// By shard, the position of its listing at that look.
    looked_at: Option<BTreeMap<u32, Position>>,
}

impl WatchStarts {
    /// Takes over from one watch of these keyspaces, which has reached `position`. The only shard
    /// had no others at `looked_at`.
    pub(crate) fn after_common_watch(
        frontend: &Frontend,
        looked_at: Position,
        keyspaces: impl Iterator<Item = u32>,
        position: Position,
    ) -> Self {
        let shard = frontend.cache.router().map_or(0, |router| router.number());
        let by_keyspace = keyspaces.map(|id| (id, Some(position))).collect();
        Self { by_keyspace, looked_at: Some([(shard, looked_at)].into()) }
    }

    pub(crate) fn is_before_first_look(&self) -> bool {
        self.looked_at.is_none()
    }

    /// Notes the starts of the keyspaces that are new in any listing.
    pub(crate) fn look(&mut self, frontend: &Frontend) {
        let Some(router) = frontend.cache.router() else { return };
        let (mut all, mut positions) = (BTreeMap::new(), BTreeMap::new());
        for listing in router.listings() {
            positions.insert(listing.shard, listing.position);
            for listed in listing.keyspaces {
                let found = match (self.by_keyspace.get(&listed.id), &self.looked_at) {
                    (Some(known), _) => *known,
                    (None, None) => listed.position,
                    // Its shard did not have it at the last look.
                    (None, Some(before)) => {
                        listed.original_owner.and_then(|shard| before.get(&shard).copied())
                    }
                };
                let start: &mut Option<Position> = all.entry(listed.id).or_default();
                *start = found.into_iter().chain(*start).min();
            }
        }
        (self.by_keyspace, self.looked_at) = (all, Some(positions));
    }

    pub(crate) fn get(&self, id: u32) -> Option<Position> {
        *self.by_keyspace.get(&id)?
    }

    /// The same for the last time. A second watch would repeat changes.
    pub(crate) fn take(&mut self, id: u32) -> Option<Position> {
        self.by_keyspace.get_mut(&id)?.take()
    }
}
