//! Which watches a keyspace needs with several shards, and where they must begin to miss nothing.
//!
//! With several shards, keyspace notifications need one watch for each keyspace. A node may learn
//! of a keyspace long after its first changes: the node lags, has lost its data, or does not hear
//! from a shard.
//!
//! A *listing* is a shard's revision together with the keyspaces that the shard knew then. A *look*
//! reads the latest listing of each shard. A keyspace that is new in a look was created after its
//! shard's listing of the previous look, so its watch starts at the position of that listing.
//!
//! # Invariants
//! - Every change after the first look follows the start position of its keyspace.

use std::collections::BTreeMap;

use crate::{service::Frontend, state::Position};

impl Frontend {
    /// Whether the changes of all keyspaces have one order, so that one watch can follow them all.
    pub fn has_common_change_order(&self) -> bool {
        !self.is_sharded()
    }

    /// Whether the changes within a keyspace have no common order, so that it needs a
    /// `PartitionWatcher` instead of one watch.
    pub fn needs_partition_followers(&self, keyspace: u32) -> bool {
        self.sharded().is_some_and(|router| router.partition_map(keyspace).is_some())
    }

    /// Whether a keyspace may continue the changes of the database with its name, which had a watch
    /// of its own. Only a keyspace of shard 0 adopts a database.
    pub fn may_have_adopted_database(&self, keyspace: u32) -> bool {
        self.sharded().is_some_and(|router| router.shard_of(keyspace) == 0)
    }
}

/// The position at which the watch of each keyspace must start.
#[derive(Default)]
pub struct WatchStarts {
    /// The start of each keyspace of the last look. `None` if it is unknown, or was taken.
    by_keyspace: BTreeMap<u32, Option<Position>>,
    /// By shard, the position of its listing at the last look. `None` before the first look.
    looked_at: Option<BTreeMap<u32, Position>>,
}

impl WatchStarts {
    /// Takes over from the common watch of a single shard, which has followed `keyspaces` up to
    /// `position`. At `looked_at`, the shard had no other keyspaces.
    pub fn after_common_watch(
        frontend: &Frontend,
        looked_at: Position,
        keyspaces: impl Iterator<Item = u32>,
        position: Position,
    ) -> Self {
        let shard = frontend.cache.router().map_or(0, |router| router.number());
        let by_keyspace = keyspaces.map(|id| (id, Some(position))).collect();
        Self { by_keyspace, looked_at: Some([(shard, looked_at)].into()) }
    }

    /// Whether no listing of keyspaces was read yet.
    pub fn is_before_first_look(&self) -> bool {
        self.looked_at.is_none()
    }

    /// Reads the latest listings, and records the starts of the keyspaces that are new in any.
    pub fn look(&mut self, frontend: &Frontend) {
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

    /// The start of a keyspace's watch, if it is known.
    pub fn get(&self, id: u32) -> Option<Position> {
        *self.by_keyspace.get(&id)?
    }

    /// Returns the start and forgets it, because a second watch from there would repeat changes.
    pub fn take(&mut self, id: u32) -> Option<Position> {
        self.by_keyspace.get_mut(&id)?.take()
    }
}
