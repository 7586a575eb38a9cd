//! How far keyspaces are spread or gathered, for operators and for the history of events.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::sleep;

use super::{PlacementDriver, status::Reports};
use crate::{
    history::Kind,
    service::routing::{
        learning::{POLL_INTERVAL, STEP_CTX},
        obstacles::hide_key,
        reports::counts,
    },
    state::{Placement, ShardTable},
};

/// How far a keyspace is spread or gathered, as one node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpreadProgress {
    /// The name of the keyspace.
    pub name: String,
    /// Whether all shards that serve know that each partition is where it should be.
    pub done: bool,
    /// Set while the keyspace is being divided: the keys without a partition.
    pub undivided_keys: Option<u64>,
    /// How many partitions must still move.
    pub moves_left: u32,
    /// Why the spread or the gather is not making progress.
    pub waiting: Option<String>,
    /// `None` until shard 0 has set it.
    pub active_shards: Option<u32>,
    /// The shard on which an operator gathers all partitions.
    pub gathers_at: Option<u32>,
    /// Whether a MULTI in several slots is split, and not refused.
    pub splits_multi: bool,
}

impl SpreadProgress {
    /// The same without the name of a key, which the reason for a stalled move may have.
    #[must_use]
    pub fn without_keys(mut self) -> Self {
        self.waiting.iter_mut().for_each(hide_key);
        self
    }
}

impl PlacementDriver {
    /// The keyspaces that are spread or being divided, sorted by name, by the last reports.
    pub fn spread_progress(&self) -> Vec<SpreadProgress> {
        let mut all = self.with_reports(|reports| {
            let Some(own) = reports.own_table() else { return Vec::new() };
            let ids = reports.tables().flat_map(ShardTable::spread_or_dividing);
            let ids: BTreeSet<u32> = ids.collect();
            ids.into_iter().filter_map(|id| progress(reports, own, id)).collect()
        });
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// Records an event whenever all partitions of a spread keyspace have reached their shards.
    /// Only the leader of shard 0 does this.
    pub(super) async fn record_spreads(&self) {
        // The last event of each keyspace. A new leader begins with those of its table, so that it
        // does not record moves that ended earlier.
        let mut known: Option<BTreeMap<u32, Kind>> = None;
        if self.router.number != 0 {
            return;
        }
        loop {
            sleep(POLL_INTERVAL).await;
            let leads = self.router.host.node().is_some_and(|node| node.is_leader());
            if !leads || known.is_none() && self.router.with_table(|_| ()).is_some() {
                let is_current = leads && self.router.catch_up(STEP_CTX).await.is_ok();
                known = self.router.with_table(ended_moves).filter(|_| is_current);
                continue;
            }
            let known = known.get_or_insert_default();
            for (id, event) in self.router.with_table(ended_moves).unwrap_or_default() {
                if known.insert(id, event.clone()).as_ref() != Some(&event) {
                    self.router.history.record(event);
                }
            }
        }
    }
}

/// The partitions of a keyspace that must still move.
pub(super) fn misplaced(table: &ShardTable, id: u32) -> impl Iterator<Item = Placement<'_>> {
    table.partitions(id).filter(|one| one.target().is_some())
}

/// For each spread keyspace without moves, the event that says where it is.
fn ended_moves(table: &ShardTable) -> BTreeMap<u32, Kind> {
    let event = |id| {
        let keyspace = table.name(id)?.to_owned();
        Some(match table.gathers_at(id) {
            Some(shard) => Kind::KeyspaceMoved { keyspace, shard },
            None => Kind::KeyspaceSpread { keyspace, shards: table.active_shards()? },
        })
    };
    let ended = table.spread_keyspaces().filter(|id| misplaced(table, *id).next().is_none());
    ended.filter_map(|id| Some((id, event(id)?))).collect()
}

/// The progress of one keyspace, by this shard's table `own` and the reports. `None` if the
/// keyspace was dropped.
fn progress(reports: &Reports<'_>, own: &ShardTable, id: u32) -> Option<SpreadProgress> {
    let name = own.name(id)?.to_owned();
    let spread = [own].into_iter().chain(reports.tables()).find(|table| table.is_spread(id));
    // No table has partitions yet, so the owner is still dividing the keys.
    let Some(table) = spread else {
        let table = reports.tables().find(|table| table.is_dividing(id))?;
        let owner = reports.of(table.shard());
        return Some(SpreadProgress {
            name,
            undivided_keys: Some(owner.spread(id).map_or(0, |spread| spread.undivided_keys)),
            active_shards: own.active_shards(),
            splits_multi: table.splits_multi(id) == Some(true),
            ..SpreadProgress::default()
        });
    };
    let (active_shards, gathers_at) = (table.active_shards(), table.gathers_at(id));
    // Whether the table has the number of active shards from the setting, or needs none.
    let follows_setting =
        gathers_at.is_some() || active_shards == Some(reports.of(0).report.active_shards);
    let trouble =
        |shard: u32| reports.of(shard).serving().err().map(|why| format!("shard {shard}: {why}"));
    let stated = |why: &String| Some(why.clone()).filter(|why| !why.is_empty());
    let sources: BTreeSet<u32> = misplaced(table, id).map(|one| one.shard).collect();
    let of_source = |shard: u32| {
        trouble(shard).or_else(|| stated(&counts(&reports.of(shard).report, id)?.waiting))
    };
    let of_setting = || trouble(0).or_else(|| stated(&reports.of(0).report.waiting));
    // Whether a shard has the same plan, and knows of no partition that must still move.
    let knows_the_end =
        |other: &ShardTable| table.agrees_with(other, id) && misplaced(other, id).next().is_none();
    Some(SpreadProgress {
        name,
        done: follows_setting && reports.tables().all(knows_the_end),
        undivided_keys: None,
        moves_left: misplaced(table, id).count() as u32,
        waiting: (sources.into_iter().find_map(of_source))
            .or_else(|| of_setting().filter(|_| !follows_setting)),
        active_shards,
        gathers_at,
        splits_multi: table.splits_multi(id) == Some(true),
    })
}
