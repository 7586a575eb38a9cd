//! Combines the shard table with the shards' reports into facts about keyspaces: their settings and
//! counts, whether a new max memory (`cap`) fits, and the bytes that a drain must still move.

use std::collections::BTreeSet;

use futures::future::try_join_all;

use super::{
    Router, databases,
    reports::{REPORT_TIMEOUT, counts, limits_of},
};
use crate::{
    error::{Rejection, Result},
    proto::link::{self as pb, Report},
    service::Ctx,
    state::{
        DEFAULT_KEYSPACE_NAME, KeyspaceInfo, Machine, Placement, Policy, ShardTable, most_given,
    },
};

impl Router {
    /// Adds the keyspaces of the other shards to those of this one, with their last known counts.
    /// A spread keyspace gets the sums over its shards.
    pub fn add_other_keyspaces(&self, all: &mut Vec<KeyspaceInfo>) {
        let Some(table) = self.with_table(ShardTable::clone) else { return };
        let heard = self.heard.lock();
        let report = |shard: u32| heard.get(&shard).map(|heard| &heard.report);
        let others = whole_keyspaces(&table, report(0)).filter(|one| one.shard != self.number);
        let others: Vec<_> = others
            .filter(|one| all.iter().all(|own| own.id != one.id))
            .map(|one| info_of(one, report(one.shard)))
            .collect();
        all.extend(others);
        for first in table.spread_keyspaces().filter_map(|id| table.placement_at(id, Some(0))) {
            let own = all.iter().position(|own| own.id == first.id).map(|at| all.remove(at));
            let mut sum = own.unwrap_or_else(|| info_of(first, None));
            let owners: BTreeSet<u32> = table.partitions(first.id).map(|one| one.shard).collect();
            let parts = owners.into_iter().filter_map(|shard| counts(report(shard)?, first.id));
            parts.filter(|part| !part.is_copy).for_each(|part| add(&mut sum, part));
            all.push(sum);
        }
        all.sort_by(|one, other| one.name.cmp(&other.name));
    }

    /// The shard that has a keyspace, or partition 0 of a spread one, as far as this node knows.
    pub fn first_owner(&self, id: u32) -> u32 {
        self.with_table(|table| table.first_owner(id)).flatten().unwrap_or(0)
    }

    /// Whether a keyspace is spread, as far as this node knows.
    pub fn is_spread(&self, id: u32) -> bool {
        self.with_table(|table| table.is_spread(id)) == Some(true)
    }

    /// Has all shards, including this one, learn from the shard `from`. Unreachable ones learn
    /// later.
    pub(crate) async fn tell_all(&self, from: u32) {
        let _ = tokio::join!(self.spread(from), self.learn_from(from, Ctx::within(REPORT_TIMEOUT)));
    }

    /// The reports of the shards that have partitions of a keyspace.
    pub(crate) async fn reports_of_owners(&self, id: u32, ctx: Ctx) -> Result<Vec<Report>> {
        let owners = |table: &ShardTable| table.partitions(id).map(|one| one.shard).collect();
        let owners: BTreeSet<u32> = self.with_table(owners).unwrap_or_default();
        try_join_all(owners.into_iter().map(|shard| self.fresh_report(shard, ctx))).await
    }

    /// Checks that each owner of a spread keyspace can take a new max memory, because the owners
    /// cannot refuse it once it is committed. With `evict`, keys may be evicted to make it fit.
    pub(crate) async fn check_cap(&self, id: u32, cap: u64, evict: bool, ctx: Ctx) -> Result<()> {
        for report in self.reports_of_owners(id, ctx).await? {
            let (stored, present) = (own_bytes(&report, id), counts(&report, id));
            let present = present.map_or(0, |counts| counts.cap);
            // Eviction frees what keyspaces without a cap use, but not the caps of the others.
            let given: u64 = report.keyspaces.iter().map(|counts| counts.cap).sum();
            let unassigned = most_given(limits_of(&report).effective_cap).saturating_sub(given);
            let more = report.available_bytes.map(|free| if evict { unassigned } else { free });
            let available = more.map(|more| present + more);
            if let Some(available) = available.filter(|most| cap == 0 || cap > *most) {
                return Err(Rejection::CapsTooLarge { available }.into());
            }
            if !evict && (1..stored).contains(&cap) {
                return Err(Rejection::CapBelowUsage { stored, cap, excess: stored - cap }.into());
            }
        }
        Ok(())
    }
}

/// The bytes of a keyspace that the reporting shard owns, without copies that are arriving.
pub(crate) fn own_bytes(report: &Report, id: u32) -> u64 {
    counts(report, id).filter(|counts| !counts.is_copy).map_or(0, |counts| counts.bytes)
}

/// All keyspaces that are not spread. The table lacks "default" and the numbered databases; the
/// databases come from `of_first`, the report of shard 0.
pub(crate) fn whole_keyspaces<'a>(
    table: &'a ShardTable,
    of_first: Option<&'a Report>,
) -> impl Iterator<Item = Placement<'a>> {
    let (name, policy) = (DEFAULT_KEYSPACE_NAME, table.default_policy());
    let first = Placement {
        id: 0,
        partition: None,
        name,
        cap: 0,
        policy,
        shard: 0,
        wanted: None,
        frozen: None,
    };
    let databases = of_first.into_iter().flat_map(|report| databases::reported(table, report));
    (!table.is_spread(0)).then_some(first).into_iter().chain(table.placements()).chain(databases)
}

/// The settings and counts of a keyspace from its owner's report. Without that, the table's
/// settings and counts of 0.
pub(crate) fn info_of(placement: Placement<'_>, report: Option<&Report>) -> KeyspaceInfo {
    let Placement { id, name, cap, policy, .. } = placement;
    let found = report.and_then(|report| counts(report, id)).cloned();
    let known = found.as_ref().filter(|found| !found.is_copy);
    let policies = [Policy::NoEviction, Policy::AllKeys, Policy::Volatile, Policy::VolatileTtl];
    let named = |name: &str| policies.into_iter().find(|policy| policy.as_str() == name);
    let (cap, policy) =
        known.and_then(|one| Some((one.cap, named(&one.policy)?))).unwrap_or((cap, policy));
    let pb::Keyspace { effective_cap, keys, expiring, bytes, evictions, expirations, .. } =
        found.unwrap_or_default();
    let name = name.to_owned();
    KeyspaceInfo {
        id,
        name,
        cap,
        effective_cap,
        policy,
        keys,
        expiring,
        bytes,
        evictions,
        expirations,
    }
}

/// Adds what one shard has of a spread keyspace.
fn add(sum: &mut KeyspaceInfo, part: &pb::Keyspace) {
    sum.effective_cap += part.effective_cap;
    sum.keys += part.keys;
    sum.expiring += part.expiring;
    sum.bytes += part.bytes;
    sum.evictions += part.evictions;
    sum.expirations += part.expirations;
}

/// The target and the counted bytes of each partition that a drain must still move from here.
pub(crate) fn draining_partitions(machine: &Machine, id: u32) -> impl Iterator<Item = (u32, u64)> {
    let table = machine.shard_table().filter(|table| !table.is_active(table.shard()));
    let own = table.into_iter().flat_map(move |table| {
        table.partitions(id).filter(move |part| part.shard == table.shard())
    });
    own.filter_map(move |part| {
        Some((part.target()?, machine.bytes_of_partition(id, part.partition?)))
    })
}

/// The bytes that a drain must still move from here, indexed by their target shard.
pub(super) fn draining_bytes(machine: &Machine, id: u32) -> Vec<u64> {
    let mut sums = Vec::new();
    for (target, bytes) in draining_partitions(machine, id) {
        sums.resize(sums.len().max(target as usize + 1), 0);
        sums[target as usize] += bytes;
    }
    sums
}
