//! Acknowledges new settings or the drop of a keyspace only once every owner has the change.
//!
//! An *owner* is a shard that has the keyspace or some of its partitions. One shard commits the
//! change, and the others learn it from that shard's table. An owner counts as informed only when
//! its own table, confirmed by its quorum, shows the change. If an owner is down before the commit,
//! nothing is applied. If it fails later, the outcome is unknown.
//!
//! The name of a dropped keyspace stays reserved until shard 0 knows that every owner has the drop.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::{
    Router,
    link::Repeat,
    outages::cause,
    reports::{REPORT_TIMEOUT, table_of},
};
use crate::{
    error::{Error, Rejection, Result},
    proto::link::call::Request,
    service::Ctx,
    state::{Applied, Outcome, ShardTable},
};

/// The pause before a shard is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Four fifths of the timeout, which leaves time to report which shard is missing.
fn most_of(ctx: Ctx) -> Ctx {
    Ctx::within(ctx.timeout / 5 * 4)
}

fn unconfirmed(error: &Error) -> Error {
    Error::OutcomeUnknown(format!(
        "the change is committed, but not all shards of the keyspace have confirmed it: {}; they \
         apply it once they are reachable",
        cause(error)
    ))
}

impl Router {
    /// Runs `commit`, which changes or drops a keyspace, and waits until all owners have that.
    pub(super) async fn change_on_all_owners<F: Future<Output = Result<Applied>>>(
        &self,
        id: u32,
        commit: impl FnOnce(Ctx) -> F,
        ctx: Ctx,
    ) -> Result<Applied> {
        let begun = Instant::now();
        // Before the commit, this finds the owners, and proves that all of them are up.
        let owners = self.propagate(id, BTreeSet::new(), most_of(ctx)).await.map_err(|error| {
            Error::Unavailable(format!(
                "the change needs all shards of the keyspace: {}",
                cause(&error)
            ))
        })?;
        let name = self.with_table(|table| table.name(id).map(str::to_owned)).flatten();
        let name = name.filter(|_| owners.len() > 1);
        let applied = commit(ctx.remaining(begun)).await?;
        if !matches!(applied.outcome, Outcome::Rejected(_)) {
            self.confirm_change(id, owners, ctx.remaining(begun)).await?;
            if let Some(name) = name {
                // Frees a dropped name at once. Otherwise the next reports of the owners do.
                let soon = Ctx::within(ctx.remaining(begun).timeout.min(REPORT_TIMEOUT));
                drop(self.finish_drop(&name, soon).await);
            }
        }
        Ok(applied)
    }

    /// The next revision of each shard that has partitions of a keyspace. For a slow shard, the one
    /// after its last report.
    pub(crate) async fn next_revisions(&self, id: u32, ctx: Ctx) -> BTreeMap<u32, u64> {
        let owners = |table: &ShardTable| table.partitions(id).map(|one| one.shard).collect();
        let owners: BTreeSet<u32> = self.with_table(owners).unwrap_or_default();
        let next = |shard| async move {
            let revision = match self.fresh_report(shard, Ctx::within(ctx.timeout / 4)).await {
                Ok(report) => report.revision,
                Err(_) => self.heard.lock().get(&shard)?.report.revision,
            };
            Some((shard, revision + 1))
        };
        join_all(owners.into_iter().map(next)).await.into_iter().flatten().collect()
    }

    /// Waits until these shards, and all owners of partitions, have a committed change.
    ///
    /// # Errors
    /// `OutcomeUnknown`.
    pub(crate) async fn confirm_change(
        &self,
        id: u32,
        shards: BTreeSet<u32>,
        ctx: Ctx,
    ) -> Result<()> {
        self.propagate(id, shards, most_of(ctx))
            .await
            .map(drop)
            .map_err(|error| unconfirmed(&error))
    }

    /// Waits until no shard serves a dropped keyspace with this name, and shard 0 knows that.
    ///
    /// # Errors
    /// `Unavailable` if a shard does not confirm the drop.
    pub async fn finish_drop(&self, name: &str, ctx: Ctx) -> Result<()> {
        let Some(pending) = self.with_table(|table| table.pending_drop(name)) else {
            return Ok(());
        };
        let (begun, ctx) = (Instant::now(), most_of(ctx));
        if let Some(id) = pending.filter(|_| self.number != 0) {
            // Shard 0 itself may lack the drop.
            self.propagate(id, [self.number].into(), ctx).await?;
        }
        let first = self.ask_owners_of(name, ctx.remaining(begun)).await?;
        let Some(id) = first.pending_drop(name) else { return Ok(()) };
        let finish = async {
            for shard in first.possible_owners(id) {
                let table = self.confirmed_table(shard, ctx.remaining(begun)).await?;
                self.inform(table, std::slice::from_ref(&first), id, ctx.remaining(begun)).await?;
                self.teach(0, shard, ctx.remaining(begun)).await?;
            }
            Ok(())
        };
        finish.await.map_err(|error| {
            Error::Unavailable(format!(
                "not all shards have confirmed the drop of the keyspace {name}: {}",
                cause(&error)
            ))
        })
    }

    /// Has shard 0 learn from the owner of the keyspace with this name, and returns the table of
    /// shard 0. If the keyspace is not spread, only its owner knows of a drop at once.
    async fn ask_owners_of(&self, name: &str, ctx: Ctx) -> Result<ShardTable> {
        let (begun, mut asked) = (Instant::now(), BTreeSet::from([0]));
        loop {
            let first = self.confirmed_table(0, ctx.remaining(begun)).await?;
            let placement = first.placements().find(|one| one.name == name);
            let owner = placement.map(|one| one.frozen.map_or(one.shard, |(_, target)| target));
            // The keyspace may have moved on, so repeat until the table names no new owner.
            let Some(owner) = owner.filter(|owner| asked.insert(*owner)) else { return Ok(first) };
            self.teach(0, owner, ctx.remaining(begun)).await?;
        }
    }

    /// Makes `shards` and all owners of the keyspace learn every change of it that any of them has.
    /// Returns all these shards.
    async fn propagate(
        &self,
        id: u32,
        mut shards: BTreeSet<u32>,
        ctx: Ctx,
    ) -> Result<BTreeSet<u32>> {
        if self.with_table(|_| ()).is_none() {
            return Ok(shards);
        }
        let (begun, mut tables) = (Instant::now(), Vec::<ShardTable>::new());
        if shards.is_empty() {
            shards.insert(self.first_owner(id));
        }
        // Each table may name owners that the others do not know yet.
        while tables.len() < shards.len() {
            let is_new = |shard: &u32| tables.iter().all(|table| table.shard() != *shard);
            let new: Vec<_> = shards.iter().copied().filter(is_new).collect();
            let ask = |shard| self.confirmed_table(shard, ctx.remaining(begun));
            for table in try_join_all(new.into_iter().map(ask)).await? {
                shards.extend(table.possible_owners(id).into_iter().chain(table.first_owner(id)));
                tables.push(table);
            }
        }
        let inform = |table| self.inform(table, &tables, id, ctx.remaining(begun));
        try_join_all(tables.iter().cloned().map(inform)).await?;
        Ok(shards)
    }

    /// Has the shard with this `table` learn, until it has every change of the keyspace that the
    /// tables in `others` have.
    async fn inform(
        &self,
        mut table: ShardTable,
        others: &[ShardTable],
        id: u32,
        ctx: Ctx,
    ) -> Result<()> {
        let (begun, shard, mut pause) = (Instant::now(), table.shard(), Duration::ZERO);
        while let Some(from) = others.iter().find(|other| table.lacks_change_of(other, id)) {
            if ctx.remaining(begun).timeout <= 2 * pause {
                return Err(Error::Unavailable(format!("shard {shard} lacks a change")));
            }
            sleep(std::mem::replace(&mut pause, RETRY_PAUSE)).await;
            // Only the table proves success, and the shard may also learn from a third one.
            drop(self.teach(shard, from.shard(), most_of(ctx.remaining(begun))).await);
            table = self.confirmed_table(shard, ctx.remaining(begun)).await?;
        }
        Ok(())
    }

    /// Has one shard learn from another.
    async fn teach(&self, shard: u32, from: u32, ctx: Ctx) -> Result<()> {
        if shard == self.number {
            return self.learn_from(from, ctx).await;
        }
        self.call(shard, &Request::LearnFrom(from), Repeat::Safe, ctx).await.map(drop)
    }

    /// The table of a shard as of now. Waits for an election.
    async fn confirmed_table(&self, shard: u32, ctx: Ctx) -> Result<ShardTable> {
        let begun = Instant::now();
        loop {
            self.check_up(shard, true).await?;
            let report = self.fresh_report(shard, ctx.remaining(begun)).await;
            match report.and_then(|report| Ok(table_of(&report)?.ok_or(Rejection::NotOpen)?)) {
                Err(_) if ctx.remaining(begun).timeout > 2 * RETRY_PAUSE => {
                    sleep(RETRY_PAUSE).await
                }
                done => return done,
            }
        }
    }
}
