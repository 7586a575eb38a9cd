//! Spreads a keyspace over shards, and changes the settings that all its shards share.
//!
//! To *divide* a keyspace is to sort its keys into one set of trees for each partition, within one
//! shard. The keyspace is *spread* once each partition has its own row in the table of shards.
//!
//! 1. [`ShardStep::Divide`](super::ShardStep::Divide) lets new keys go to their partitions. Each
//!    entry of the log transfers some older ones. Clients and other shards notice nothing.
//! 2. The entry that transfers the last key gives each partition a row. From then on, an atomic
//!    request needs keys of one hash slot, and partitions may move.
//!
//! A shard may hear of a spread while it holds undivided keys of the keyspace: after a recovery, or
//! in an abandoned copy. It divides these keys before it learns the other shard's table. Dividing
//! them all in the step that learns the table could stall a shard that serves clients.
//!
//! The pace of a division follows the replicated clock, not the load.

use super::table::{Listed, ShardTable, SpreadSettings, part};
use crate::{
    MAX_SPREAD, Machine, PartitionSet,
    error::{Bounded, Rejection},
    is_database,
    keyspace::{Arrival, Keyspace, Standing},
    machine::hash::EntryHash,
};

/// The fewest keys that an entry transfers to their partitions, for each keyspace.
const MIN_DIVIDED_KEYS: i64 = 32;
/// The most keys that an entry transfers to their partitions, for each keyspace.
const MAX_DIVIDED_KEYS: i64 = 1024;
/// The keys that an entry with commands transfers for each millisecond since the previous entry.
/// With a fixed number, a leader that makes many small entries would have little time left for
/// clients.
const DIVIDED_KEYS_PER_MS: i64 = 48;

impl Machine {
    /// Begins to spread a keyspace of this shard.
    pub(super) fn begin_spread(
        &mut self,
        table: &mut ShardTable,
        id: u32,
        splits_multi: bool,
    ) -> Result<(), Rejection> {
        if table.is_spread(id) {
            return Ok(());
        }
        self.check_placement(id, || PartitionSet::ALL)?;
        // A keyspace that is moving cannot be spread.
        if table.placement(id).is_some_and(|one| one.target().is_some()) {
            return Err(Rejection::OutOfStep);
        }
        let others = table.dividing.keys().filter(|other| **other != id).count();
        if others + self.partition_maps.len() >= MAX_SPREAD {
            return Err(Rejection::TooMany { what: Bounded::Spread, limit: MAX_SPREAD as u64 });
        }
        let keyspace = self.keyspaces.get_mut(&id).filter(|keyspace| !keyspace.dropped);
        keyspace.filter(|_| !is_database(id)).ok_or(Rejection::NoKeyspace)?.divide();
        table.dividing.insert(id, splits_multi);
        Ok(())
    }

    /// Begins to divide each keyspace that the other shard knows as spread, and that has undivided
    /// keys here. Returns whether there is any: this shard must not learn that table yet.
    pub(super) fn divide_before_learning(
        &mut self,
        table: &mut ShardTable,
        remote: &ShardTable,
    ) -> bool {
        let mut has_any = false;
        for (id, spread) in remote.listed.iter().filter_map(|(id, one)| Some((id, one.spread?))) {
            let keyspace =
                self.keyspaces.get_mut(id).filter(|_| table.rules.holds(*id) || *id == 0);
            if let Some(keyspace) = keyspace.filter(|one| !one.has_no_undivided_keys()) {
                keyspace.divide();
                table.dividing.insert(*id, spread.splits_multi);
                has_any = true;
            }
        }
        has_any
    }

    /// Divides the keys that a spread keyspace has adopted from a database, and discards the
    /// partitions of other shards. `empty` is the keyspace before the adoption. One entry does all
    /// the work: only a recovered cluster gets here, and it serves no clients yet.
    pub(crate) fn divide_adopted(&mut self, id: u32, empty: &Keyspace) {
        let owned = self.shard_table().map_or(PartitionSet::ALL, |table| table.owned(id));
        let Some(keyspace) = self.keyspaces.get_mut(&id) else { return };
        keyspace.divide();
        while keyspace.is_dividing() {
            keyspace.divide_some(MAX_DIVIDED_KEYS as usize);
        }
        for place in owned.iter().map(Some) {
            if let Some(trees) = empty.trees(place) {
                keyspace.change_arrival(place, |arrival| *arrival = trees.arrival);
            }
        }
        for number in (PartitionSet::ALL - owned).iter() {
            self.discard(part(id, Some(number)));
        }
    }

    /// Ends the division of a keyspace whose partitions have just got their rows. Each partition
    /// inherits the keyspace's [`Arrival`]: the revisions of its move to this shard.
    pub(super) fn finish_spread(&mut self, table: &mut ShardTable, id: u32) {
        table.dividing.remove(&id);
        let Some(keyspace) = self.keyspaces.get_mut(&id) else { return };
        keyspace.divide();
        let whole = keyspace.arrival;
        for number in PartitionSet::ALL.iter().filter(|_| whole != Arrival::default()) {
            keyspace.change_arrival(Some(number), |arrival| *arrival = whole);
        }
    }

    /// How many keys of a keyspace are still undivided; `None` unless it is being spread.
    pub fn undivided_keys(&self, id: u32) -> Option<u64> {
        self.shard_table()?.dividing.get(&id)?;
        self.keyspaces.get(&id).map(|keyspace| keyspace.counts_at(None).0)
    }

    /// The keyspaces for which the next entry has work: they have undivided keys, or are served and
    /// ready for their rows.
    fn pending_spreads(&self) -> impl Iterator<Item = u32> {
        let may_go_on = |one: &Keyspace| {
            one.is_dividing() || one.is_divided() && one.standing == Standing::Served
        };
        let all = self.shard_table().into_iter().flat_map(|table| table.dividing.keys().copied());
        all.filter(move |id| self.keyspaces.get(id).is_some_and(may_go_on))
    }

    pub(crate) fn has_keys_to_divide(&self) -> bool {
        self.pending_spreads().next().is_some()
    }

    /// Advances each spread by one entry: transfers some keys, and after the last key gives each
    /// partition a row. `passed_ms` is the time since the previous entry. It is `None` for an entry
    /// without commands, which transfers the most keys.
    pub(crate) fn divide_and_spread(&mut self, passed_ms: Option<i64>, hash: &mut EntryHash) {
        let count = passed_ms.unwrap_or(i64::MAX).saturating_mul(DIVIDED_KEYS_PER_MS);
        for id in self.pending_spreads().collect::<Vec<_>>() {
            let Some(keyspace) = self.keyspaces.get_mut(&id) else { continue };
            keyspace.divide_some(count.clamp(MIN_DIVIDED_KEYS, MAX_DIVIDED_KEYS) as usize);
            if keyspace.is_dividing() || keyspace.standing != Standing::Served {
                continue;
            }
            let (name, cap, policy) = (keyspace.name.to_string(), keyspace.cap, keyspace.policy);
            let Ok(mut table) = self.draft_table() else { continue };
            table.give_default_a_row(id);
            if table.rules.spread(id, u8::MAX).is_ok() {
                let splits_multi = table.dividing.get(&id) == Some(&true);
                let spread = Some(SpreadSettings { revision: 0, splits_multi, gathers_at: None });
                table.listed.insert(id, Listed { name, cap, policy, wanted: None, spread });
                self.finish_spread(&mut table, id);
                self.install_table(table, hash);
            }
        }
    }

    /// Changes the settings of a spread keyspace at a new revision, so that all other shards adopt
    /// them.
    pub(super) fn change_spread(
        table: &mut ShardTable,
        id: u32,
        revision: &mut u64,
        change: impl FnOnce(&mut SpreadSettings),
    ) -> Result<(), Rejection> {
        let spread = table.listed.get_mut(&id).and_then(|listed| listed.spread.as_mut());
        let spread = spread.ok_or(Rejection::OutOfStep)?;
        change(spread);
        *revision = spread.revision.max(*revision) + 1;
        spread.revision = *revision;
        Ok(())
    }

    /// Lets the other shards learn the cap and the policy of a keyspace, if it is spread.
    pub(crate) fn publish_settings(&mut self, id: u32, hash: &mut EntryHash) {
        let Some(keyspace) = self.keyspaces.get(&id).filter(|_| self.partition_map(id).is_some())
        else {
            return;
        };
        let Ok(mut table) = self.draft_table() else { return };
        if let Some(listed) = table.listed.get_mut(&id) {
            (listed.cap, listed.policy) = (keyspace.cap, keyspace.policy);
        }
        if Self::change_spread(&mut table, id, &mut self.revision, |_| ()).is_ok() {
            self.install_table(table, hash);
        }
    }
}
