//! Keeps this shard's table up to date with the tables of the other shards.
//!
//! The *table* is a shard's replicated record of all shards and of where keyspaces are. It changes
//! by *steps*, which are commands in the log. To *learn* from a shard is to fetch its table
//! (`told`), and to merge that into the own one with a step. A new or recovered cluster serves
//! nothing until it has learned from every other shard; until then these shards are *unheard*.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{Router, link::Repeat, reports::REPORT_TIMEOUT};
use crate::{
    error::{Error, Rejection, Result},
    proto::link::call::Request,
    raft::Node,
    service::{Ctx, response::accepted},
    state::{Command, Operation, ShardStep, ShardTable},
};

/// The interval at which background tasks check the settings and the table, and poll other shards.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The request context, with its timeout, of a step or a call that a background task makes.
pub(crate) const STEP_CTX: Ctx = Ctx::within(Duration::from_secs(3));

impl Router {
    /// Returns once this node leads, after a pause.
    pub(crate) async fn next_round_as_leader(&self) -> &Arc<Node> {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some(node) = self.host.node().filter(|node| node.is_leader()) {
                return node;
            }
        }
    }

    /// Commits a step in this shard's log. Before a new or recovered cluster learns a table, it
    /// confirms its takeover and restores its max memory. Afterwards it records the keyspaces whose
    /// data are lost.
    pub(crate) async fn step(&self, step: ShardStep, ctx: Ctx) -> Result<()> {
        let begun = Instant::now();
        if let ShardStep::Learn(told) = &step {
            Box::pin(self.confirm_takeover(told.shard(), ctx)).await?;
            Box::pin(self.restore_max_memory(told, ctx.remaining(begun))).await?;
        }
        let ctx = ctx.remaining(begun);
        let (lost, spread) = match &step {
            ShardStep::Learn(told) => (self.lost_by(told), told.spread_keyspaces().collect()),
            _ => (None, Vec::new()),
        };
        let done =
            self.call_local(|cache| cache.write(Command::new(Operation::Step(step)), ctx)).await;
        let done = done.and_then(accepted).map(drop);
        // A shard that must first divide its keys learns the table again afterwards.
        let is_put_off = || {
            let divides = |table: &ShardTable| spread.iter().any(|id| table.is_dividing(*id));
            self.with_table(divides) == Some(true)
        };
        // Record the losses if the step was applied or may have been, unless it was put off.
        if done.as_ref().err().is_none_or(|error| error.applied().is_none()) && !is_put_off() {
            self.record_losses(lost.unwrap_or_default());
        }
        done
    }

    /// Makes this node's table know all that `shard` knew when this function was called. Concurrent
    /// callers share one request.
    pub(crate) async fn learn_from(&self, shard: u32, ctx: Ctx) -> Result<()> {
        let called = Instant::now();
        let Some(learned) = self.learned.get(shard as usize).filter(|_| shard != self.number)
        else {
            return self.catch_up(ctx).await;
        };
        self.check_up(shard, true).await?;
        let late = |_| Error::Unavailable(format!("shard {shard} is unreachable"));
        let mut learned = timeout(ctx.timeout, learned.lock()).await.map_err(late)?;
        if learned.is_none_or(|asked| asked < called) {
            let asked = Instant::now();
            let told = self.ask(shard, false, ctx.remaining(called)).await?;
            // Callers conclude from the table of shard 0 that a keyspace does not exist.
            if shard == 0 && self.with_table(|own| may_learn(own, &told)) == Some(false) {
                return Err(Rejection::AwaitingShards.into());
            }
            self.learn(told, ctx.remaining(called)).await?;
            *learned = Some(asked);
        }
        Ok(())
    }

    /// Learns from all other shards that are not drained.
    ///
    /// # Errors
    /// `Unavailable` if one of them does not serve.
    pub async fn learn_from_all(&self, ctx: Ctx) -> Result<()> {
        self.learn_from_all_but(&[], ctx).await
    }

    /// As [`Self::learn_from_all`], except for the shards in `without`.
    ///
    /// # Errors
    /// `Unavailable` if one of the asked shards does not serve.
    pub async fn learn_from_all_but(&self, without: &[u32], ctx: Ctx) -> Result<()> {
        let is_asked = |shard: &u32| !self.is_drained(*shard) && !without.contains(shard);
        let others = self.others().into_iter().filter(is_asked);
        join_all(others.map(|shard| self.learn_from(shard, ctx))).await.into_iter().collect()
    }

    /// Merges another shard's table into this one, if it has anything new.
    pub(crate) async fn learn(&self, told: ShardTable, ctx: Ctx) -> Result<()> {
        if self.with_table(|own| is_news(own, &told)) == Some(true) {
            let begun = Instant::now();
            self.step(ShardStep::Learn(Box::new(told)), ctx).await?;
            if !self.node()?.is_leader() {
                self.catch_up(ctx.remaining(begun)).await?;
            }
        }
        Ok(())
    }

    /// Broadcasts a change of a table: has the other shards learn from the shard `from` now.
    /// Unreachable shards learn later.
    pub(crate) async fn spread(&self, from: u32) {
        let (request, ctx) = (Request::LearnFrom(from), Ctx::within(REPORT_TIMEOUT));
        let others = self.others().into_iter().filter(|shard| *shard != from);
        join_all(others.map(|shard| self.call(shard, &request, Repeat::Safe, ctx))).await;
    }

    /// Whether a shard is inactive and has no data, as far as this node knows.
    pub(super) fn is_drained(&self, shard: u32) -> bool {
        self.with_table(|table| !table.is_active(shard) && !table.used_shards().contains(&shard))
            == Some(true)
    }

    /// The numbers of the shards that are not drained, which include this one. A drained shard may
    /// be stopped.
    ///
    /// # Errors
    /// `Unavailable` if shard 0 cannot confirm that a shard is still drained.
    pub async fn undrained(&self, ctx: Ctx) -> Result<Vec<u32>> {
        let mut all = self.numbers();
        if all.iter().any(|shard| self.is_drained(*shard)) {
            self.learn_from(0, ctx).await?;
            all.retain(|shard| !self.is_drained(*shard));
        }
        Ok(all)
    }
}

/// Whether a shard may learn a table, and would know more afterwards.
pub(crate) fn is_news(own: &ShardTable, told: &ShardTable) -> bool {
    may_learn(own, told) && (own.unheard().contains(&told.shard()) || own.lacks_news_of(told))
}

/// Whether `told` may be merged into `own`. An unheard shard must have admitted this cluster, and
/// shard 0 must also name the installation. Any other sender must be the admitted cluster of its
/// shard, and must itself have heard all shards.
fn may_learn(own: &ShardTable, told: &ShardTable) -> bool {
    if own.unheard().contains(&told.shard()) {
        let has_name = told.shard() != 0 || told.installation().is_some();
        return has_name && told.cluster_of(own.shard()) == Some(own.cluster());
    }
    own.cluster_of(told.shard()) == Some(told.cluster()) && told.unheard().is_empty()
}
