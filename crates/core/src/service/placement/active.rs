//! Sets the number of active shards, and drains the other shards.
//!
//! The *active* shards are the first N, which should have data. A shard beyond them is *drained*:
//! its data move away. N is in the *table*, each shard's replicated record of where keyspaces are.
//! This file has three jobs, each for a leader:
//!
//! - Shard 0 puts the setting `active_shards` into its table, and the other shards learn it. N
//!   changes only when all voters of shard 0 have the same setting, so a rolling restart changes it
//!   once. An installation that neither spreads a keyspace nor drains a shard never writes N.
//! - An inactive shard moves its whole keyspaces away. `rebalance` moves its partitions.
//! - If a spread keyspace was gathered on a shard that is now inactive, the owner of its partition
//!   0 changes the keyspace's settings to gather it on shard 0.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{task::spawn_blocking, time::sleep};

use super::{PlacementDriver, mover::FAILURE_PAUSE};
use crate::{
    error::{Error, Rejection, Result},
    raft::{Node, hello},
    service::{
        Repeat,
        routing::{
            learning::{POLL_INTERVAL, STEP_CTX},
            outages::cause,
            reports::limits_of,
        },
    },
    state::{Command, Operation, ShardStep, ShardTable},
};

/// The pause between two reads of the setting, which may be in a file.
const SETTING_ROUND: Duration = Duration::from_secs(1);

/// Reads how many shards should have data. It may block; `None` if it fails.
pub type ActiveSetting = Arc<dyn Fn() -> Option<u32> + Send + Sync>;

impl PlacementDriver {
    /// Does the three jobs while this node leads, and records why they wait. Never returns.
    pub(super) async fn keep_active(&self) {
        let act = async {
            loop {
                sleep(POLL_INTERVAL).await;
                let done = match self.router.host.node().filter(|node| node.is_leader()) {
                    Some(node) if self.router.number == 0 => {
                        self.regather_on_shard_0().await.and(self.propose_active(node).await)
                    }
                    Some(_) => self.regather_on_shard_0().await.and(self.drain().await),
                    None => Ok(()),
                };
                let why = done.err().map(|error| cause(&error));
                if std::mem::replace(&mut *self.router.obstacles.drain.lock(), why.clone()) != why {
                    why.iter().for_each(|why| tracing::info!(why, "a rebalance or a drain waits"));
                }
                if why.is_some() {
                    sleep(FAILURE_PAUSE - POLL_INTERVAL).await;
                }
            }
        };
        tokio::join!(act, self.read_setting());
    }

    /// Keeps this node's copy of the setting current. Only the setting of shard 0 counts, and 0
    /// stands for unknown.
    async fn read_setting(&self) {
        if self.router.number != 0 || self.router.configured.len() <= 1 {
            // The only shard is active. The nodes of other shards report 0.
            return self.router.host.set_active_shards(u32::from(self.router.number == 0));
        }
        loop {
            let setting = Arc::clone(&self.active_setting);
            let shards = spawn_blocking(move || setting()).await.ok().flatten();
            self.router.host.set_active_shards(shards.unwrap_or(0));
            sleep(SETTING_ROUND).await;
        }
    }

    /// Proposes this node's setting, if the table needs it. A new, empty shard without a max memory
    /// first gets that of shard 0.
    async fn propose_active(&self, node: &Node) -> Result<()> {
        let wanted = self.router.host.active_shards();
        let state = |table: &ShardTable| (table.active_shards(), table.spread_keyspaces().count());
        let Some((present, spread)) = self.router.with_table(state) else { return Ok(()) };
        let drains = wanted > 0 && self.router.configured.keys().any(|shard| *shard >= wanted);
        let is_in_use = present.is_some() || spread > 0;
        if present == Some(wanted) || !is_in_use && !drains {
            return Ok(());
        }
        self.check_voters(node, wanted).await?;
        if !is_in_use {
            // Only a check: all shards must serve, and must have finished their upgrade.
            self.serving_reports(STEP_CTX).await?;
        }
        let cap = node.state().read().limits().cap;
        for shard in 1..wanted {
            let limits = limits_of(&self.serving_report(shard, STEP_CTX).await?);
            // A shard that has data, or was active before, keeps the operator's settings.
            if cap > 0 && limits.cap == 0 && limits.bytes == 0 && shard >= present.unwrap_or(1) {
                let set = Command::new(Operation::SetLimits { cap, evict: false });
                self.router.write_on(shard, set, Repeat::Safe, STEP_CTX).await.map_err(
                    |error| {
                        let why = cause(&error);
                        Error::Unavailable(format!(
                            "shard {shard} cannot take the max memory: {why}"
                        ))
                    },
                )?;
            }
        }
        self.router.step(ShardStep::SetActive(wanted), STEP_CTX).await?;
        tracing::info!(shards = wanted, "the log has the number of active shards");
        // Has the other shards learn the new table.
        self.router.spread(0).await;
        Ok(())
    }

    /// Checks that all voters of this shard have this setting.
    async fn check_voters(&self, node: &Node, wanted: u32) -> Result<()> {
        let others = node.members().into_iter().filter(|member| member.voter && !member.leader);
        let ask = |name: String| async move { (hello(node.peers(), &name).await, name) };
        let answers = join_all(others.map(|member| ask(member.node.name))).await;
        let differs = answers.into_iter().find_map(|(answer, name)| match answer {
            Ok(answer) if answer.active_shards == wanted => None,
            Ok(answer) => Some(format!("node {name} has {}", answer.active_shards)),
            Err(_) => Some(format!("node {name} is unreachable")),
        });
        let why = match differs {
            _ if wanted == 0 => "the leader of shard 0 cannot read its scale file".to_owned(),
            Some(why) => format!(
                "all voters of shard 0 need the same setting `active_shards`; the leader has \
                 {wanted}, and {why}"
            ),
            None => return Ok(()),
        };
        Err(Error::Unavailable(why))
    }

    /// Changes the settings of one keyspace from gathering on a drained shard to gathering on shard
    /// 0, so that it stays there if the drained shard comes back. Only the owner of the keyspace's
    /// partition 0 can change its settings.
    async fn regather_on_shard_0(&self) -> Result<()> {
        let step = self.router.with_table(|table| {
            let is_own = |id: &u32| table.first_owner(*id) == Some(self.router.number);
            let mut drained = table.spread_keyspaces().filter(|id| table.gathers_at_drained(*id));
            let keyspace = drained.find(is_own)?;
            let splits_multi = table.splits_multi(keyspace)?;
            Some(ShardStep::SetSpread { keyspace, splits_multi, gathers_at: Some(0) })
        });
        let Some(step) = step.flatten() else { return Ok(()) };
        match self.router.step(step, STEP_CTX).await {
            // Partition 0 is moving. Its next owner takes this step.
            Err(Error::Rejected(Rejection::Frozen | Rejection::Elsewhere { .. })) => Ok(()),
            done => done,
        }
    }

    /// If this shard is not active, requests the move of its next whole keyspace to the shard with
    /// the most free memory. One keyspace moves at a time, so that the targets' reports are
    /// current.
    async fn drain(&self) -> Result<()> {
        let own = self.router.with_table(|table| {
            let active = table.active_shards().filter(|active| self.router.number >= *active)?;
            let own = table.placements().filter(|one| one.shard == self.router.number);
            let own = own.filter(|one| !table.is_dividing(one.id));
            // The id, the name, the target of a move in progress, and the freeze.
            let own = own.map(|one| (one.id, one.name.to_owned(), one.target(), one.frozen));
            Some((active, own.collect::<Vec<_>>()))
        });
        let Some((active, own)) = own.flatten() else { return Ok(()) };
        let targets = self.targets_by_free_memory(active);
        if let Some((id, name, Some(target), frozen)) = own.iter().find(|one| one.2.is_some()) {
            // A move is in progress. If its target is down or drained by now, cancel the move, so
            // that the next round chooses another target.
            let has_better = frozen.is_none() && !targets.is_empty() && !targets.contains(target);
            return if has_better {
                self.request_move(*id, name, None, STEP_CTX).await
            } else {
                Ok(())
            };
        }
        // A keyspace that fits nowhere does not hold up the others.
        let mut first_error = None;
        for (id, name, ..) in &own {
            match self.request_move(*id, name, targets.first().copied().or(Some(0)), STEP_CTX).await
            {
                Ok(()) => return Ok(()),
                Err(error @ Error::Invalid(_)) => _ = first_error.get_or_insert(error),
                Err(error) => return Err(error),
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    /// The active shards that serve, ordered by free memory, the most first.
    fn targets_by_free_memory(&self, active: u32) -> Vec<u32> {
        let heard = self.router.heard.lock();
        let mut all: Vec<_> =
            heard.range(..active).filter(|(_, it)| it.serving().is_ok()).collect();
        all.sort_by_key(|(_, heard)| {
            let available = heard.report.available_bytes.unwrap_or(u64::MAX);
            (Reverse(available), limits_of(&heard.report).bytes)
        });
        all.into_iter().map(|(shard, _)| *shard).collect()
    }
}
