//! An administrator's requests to spread a keyspace over the active shards, or to gather it on one.
//!
//! This file checks a request, and commits it on the owner of partition 0. `rebalance` then moves
//! the partitions. The caller has checked the permissions.

use std::{collections::BTreeSet, time::Duration};

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::{PlacementDriver, commands::SCRIPT_KEYSPACES, rebalance::usable};
use crate::{
    error::{Bounded, Error, Rejection, Result},
    history::size,
    proto::link::Report,
    service::{
        Ctx,
        routing::{keyspaces::own_bytes, reports::table_of},
    },
    state::{MAX_SPREAD, Policy, ShardStep, ShardTable},
};

/// The pause before a step is tried again, because partition 0 moves.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How a keyspace is spread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpreadOptions {
    /// How many requests across hash slots the nodes have counted in the keyspace. These would fail
    /// once it is spread, so any number above 0 prevents a new spread.
    pub cross_slot: u64,
    /// Whether a MULTI in several slots is split, and not refused; `None` leaves that as it is.
    pub splits_multi: Option<bool>,
}

impl PlacementDriver {
    /// Lets a keyspace spread over the active shards. Returns once its owners have committed that.
    ///
    /// # Errors
    /// `Invalid` if it cannot be spread, and `Unavailable` if a shard does not serve.
    pub async fn spread_keyspace(
        &self,
        id: u32,
        name: &str,
        options: SpreadOptions,
        ctx: Ctx,
    ) -> Result<()> {
        let begun = Instant::now();
        if SCRIPT_KEYSPACES.contains(&name) {
            return Err(Error::Invalid(format!(
                "the keyspace {name} cannot be spread, because every node reads it on shard 0; \
                 spread the keyspace that has the data"
            )));
        }
        // Count the spread keyspaces in all reports: only its owner knows that one is being
        // divided.
        let mut others = BTreeSet::new();
        for report in self.serving_reports(ctx).await? {
            others.extend(report.spread.iter().map(|one| one.id));
        }
        if !others.remove(&id) && others.len() >= MAX_SPREAD {
            return Err(
                Rejection::TooMany { what: Bounded::Spread, limit: MAX_SPREAD as u64 }.into()
            );
        }
        // A cluster that has never had other shards has no table yet.
        if self.router.with_table(|_| ()).is_none() {
            let cluster = self.router.host.peers().cluster().ok_or(Rejection::NotOpen)?.0;
            self.router.step(ShardStep::BeginTable(cluster), ctx.remaining(begun)).await?;
        }
        let step = |table: &ShardTable| step_to_spread(table, id, name, options);
        self.step_at_owner(id, step, ctx.remaining(begun)).await
    }

    /// Lets all partitions of a keyspace move to one shard.
    pub(super) async fn gather(
        &self,
        id: u32,
        name: &str,
        target: Option<u32>,
        ctx: Ctx,
    ) -> Result<()> {
        let begun = Instant::now();
        let Some(target) = target else {
            return Err(Error::Invalid(format!(
                "the keyspace {name} is spread, so its moves cannot be cancelled; gather it with \
                 `larder keyspace move {name} --shard N`, or spread it with `larder keyspace \
                 spread {name}`"
            )));
        };
        let there = self.target(target, ctx).await?;
        let cap = there.spread.iter().find(|one| one.id == id).map_or(0, |one| one.cap);
        let reports = self.router.reports_of_owners(id, ctx.remaining(begun)).await?;
        let bytes: u64 = reports.iter().map(|report| own_bytes(report, id)).sum();
        let step = |table: &ShardTable| {
            let elsewhere = table.partitions(id).find(|one| one.shard != target);
            if table.gathers_at(id) == Some(target) {
                return Ok(None);
            }
            if elsewhere.is_some_and(|one| one.policy == Policy::NoEviction) && bytes > usable(cap)
            {
                return Err(Error::Invalid(format!(
                    "the keyspace {name} cannot evict, and its {} would leave less than a tenth \
                     of its max memory of {} free on shard {target}; delete keys, or raise the \
                     max memory",
                    size(bytes),
                    size(cap)
                )));
            }
            if elsewhere.is_some() && (1..bytes).contains(&cap) {
                return Err(Error::Invalid(format!(
                    "the keyspace {name} has {}, so its max memory of {} on shard {target} would \
                     evict keys; delete keys, or raise the max memory",
                    size(bytes),
                    size(cap)
                )));
            }
            let splits_multi = table.splits_multi(id) == Some(true);
            Ok(Some(ShardStep::SetSpread { keyspace: id, splits_multi, gathers_at: Some(target) }))
        };
        self.step_at_owner(id, step, ctx.remaining(begun)).await
    }

    /// The reports of all shards. Fails unless each serves.
    pub(super) async fn serving_reports(&self, ctx: Ctx) -> Result<Vec<Report>> {
        let shards = 0..=self.router.numbers().into_iter().fold(0, u32::max);
        try_join_all(shards.map(|shard| self.serving_report(shard, ctx))).await
    }

    /// Commits a change of a keyspace's settings on the owner of partition 0, and waits until all
    /// owners have it. `step` makes the change from that shard's table; `None` if none is needed.
    async fn step_at_owner(
        &self,
        id: u32,
        step: impl Fn(&ShardTable) -> Result<Option<ShardStep>>,
        ctx: Ctx,
    ) -> Result<()> {
        use Rejection::{Elsewhere, Frozen, OutOfStep};
        let (begun, mut shard) = (Instant::now(), self.router.first_owner(id));
        loop {
            let report = self.router.fresh_report(shard, ctx.remaining(begun)).await?;
            let table = table_of(&report)?.ok_or(OutOfStep)?;
            let owner = table.first_owner(id).ok_or(Rejection::NoKeyspace)?;
            let done = if owner == shard {
                // Still confirm the change below: an earlier attempt may have reached only this
                // shard.
                let Some(step) = step(&table)? else { break };
                self.router.step_on(shard, step, ctx.remaining(begun)).await
            } else {
                Err(Elsewhere { shard: owner }.into())
            };
            match done {
                Err(Error::Rejected(Elsewhere { .. } | Frozen | OutOfStep))
                    if ctx.remaining(begun).timeout > RETRY_PAUSE => {}
                Err(error) => return Err(error),
                Ok(_) => break,
            }
            shard = owner;
            sleep(RETRY_PAUSE).await;
        }
        self.router.confirm_change(id, [shard].into(), ctx.remaining(begun)).await?;
        self.router.tell_all(shard).await;
        Ok(())
    }
}

/// The step that spreads a keyspace, by the table of its shard; `None` if nothing would change.
fn step_to_spread(
    table: &ShardTable,
    keyspace: u32,
    name: &str,
    SpreadOptions { cross_slot, splits_multi }: SpreadOptions,
) -> Result<Option<ShardStep>> {
    if let Some(target) = table.placement(keyspace).and_then(|one| one.target()) {
        return Err(Error::Invalid(format!(
            "the keyspace {name} is on its way to shard {target}; wait for that, or cancel the \
             move with `larder keyspace move {name} --cancel`"
        )));
    }
    // `present` is `None` unless the keyspace is spread or being divided.
    let present = table.splits_multi(keyspace);
    let splits_multi = splits_multi.or(present) == Some(true);
    let has_begun = present.is_some() && table.gathers_at(keyspace).is_none();
    if cross_slot > 0 && !has_begun {
        return Err(Error::Invalid(format!(
            "the keyspace {name} was not spread: since they started, nodes have counted requests \
             in it that span hash slots ({cross_slot}), and these would fail with CROSSSLOT; the \
             nodes' logs name their clients (restore, load and import count too, but keep \
             working); give such keys a common hash tag, then repeat the command with --force"
        )));
    }
    Ok(match table.is_spread(keyspace) {
        _ if has_begun && present == Some(splits_multi) => None,
        true => Some(ShardStep::SetSpread { keyspace, splits_multi, gathers_at: None }),
        false => Some(ShardStep::Divide { keyspace, splits_multi }),
    })
}
