//! Lists the keyspaces that each shard knew at one of its revisions.
//!
//! `cross_shard::watch_starts` uses these listings to find a position from which a watch misses no
//! change of a keyspace.

use super::Router;
use crate::state::{Machine, Position, ShardTable, is_database};

/// The keyspaces that one shard knew of at `position`, including those of other shards.
pub(crate) struct Listing {
    pub(crate) shard: u32,
    pub(crate) position: Position,
    pub(crate) keyspaces: Vec<Listed>,
}

/// A keyspace in a listing.
pub(crate) struct Listed {
    pub(crate) id: u32,
    /// The shard on which it was created; `None` once it has moved or is spread.
    pub(crate) original_owner: Option<u32>,
    /// A position before all later changes of the keyspace. `None` unless the listing's shard owned
    /// the whole keyspace.
    pub(crate) position: Option<Position>,
}

impl Listing {
    /// The listing of a table at `revision`. The table lacks the numbered databases, so they come
    /// from `own`, the ids of the shard's keyspaces.
    fn of_table(table: &ShardTable, revision: u64, own: impl Iterator<Item = u32>) -> Self {
        let listed = |(id, owner): (u32, Option<u32>)| {
            // After a freeze, the revisions of the target count.
            let last = table.freeze(id, None).map_or(revision, |(number, _)| number.min(revision));
            let position = (owner == Some(table.shard())).then_some(Position::after(last));
            Listed { id, original_owner: table.original_owner(id), position }
        };
        let default = (!table.is_spread(0)).then_some((0, Some(0)));
        let whole = table.placements().map(|one| (one.id, Some(one.shard))).chain(default);
        let keyspaces = whole.chain(table.spread_keyspaces().map(|id| (id, None))).map(listed);
        let (shard, position) = (table.shard(), Position::after(revision));
        let database = |id| Listed { id, original_owner: Some(0), position: Some(position) };
        let databases = own.filter(|id| is_database(*id)).map(database);
        Self { shard, position, keyspaces: keyspaces.chain(databases).collect() }
    }

    /// Shard 0 has all keyspaces until it gets its table.
    fn of_only_shard(machine: &Machine) -> Self {
        let position = Position::after(machine.revision());
        let listed = |id| Listed { id, original_owner: Some(0), position: Some(position) };
        let keyspaces = machine.keyspaces().into_iter().map(|one| listed(one.id)).collect();
        Self { shard: 0, position, keyspaces }
    }
}

impl Router {
    /// The last listing of each shard that has answered, and the own one once this node has caught
    /// up.
    pub(crate) fn listings(&self) -> Vec<Listing> {
        let node = self.host.node().filter(|node| node.leader_view().has_caught_up());
        let own = node.and_then(|node| {
            let machine = node.state().read();
            match machine.shard_table() {
                Some(table) => {
                    let own = machine.keyspaces().into_iter().map(|one| one.id);
                    Some(Listing::of_table(table, machine.revision(), own))
                }
                None => (self.number == 0).then(|| Listing::of_only_shard(&machine)),
            }
        });
        let heard = self.heard.lock();
        let others = heard.values().filter_map(|heard| {
            let (table, ids) = (heard.table.as_ref()?, heard.report.keyspaces.iter());
            Some(Listing::of_table(table, table.revision(), ids.map(|one| one.id)))
        });
        others.chain(own).collect()
    }
}
