//! How many shards have data: lets the table follow the settings, and drains the other shards.
//!
//! The leader of shard 0 puts the number into its table, and the other shards learn it. It changes
//! only when all voters of shard 0 have the same setting, so a rolling restart changes it once.
//! An installation that neither spreads a keyspace nor drains a shard never writes it.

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
            learning::{ROUND, STEP},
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
    /// Keeps the number of active shards, or drains this shard, for ever.
    pub(super) async fn keep_active(&self) {
        let act = async {
            loop {
                sleep(ROUND).await;
                let done = match self.router.host.node().filter(|node| node.is_leader()) {
                    Some(node) if self.router.number == 0 => {
                        self.gather_elsewhere().await.and(self.propose_active(node).await)
                    }
                    Some(_) => self.gather_elsewhere().await.and(self.drain().await),
                    None => Ok(()),
                };
                let why = done.err().map(|error| cause(&error));
                if std::mem::replace(&mut *self.router.obstacles.drain.lock(), why.clone()) != why {
                    why.iter().for_each(|why| tracing::info!(why, "a rebalance or a drain waits"));
                }
                if why.is_some() {
                    sleep(FAILURE_PAUSE - ROUND).await;
                }
            }
        };
        tokio::join!(act, self.read_setting());
    }

    /// Only the setting of shard 0 counts.
    async fn read_setting(&self) {
        if self.router.number != 0 || self.router.configured.len() <= 1 {
            return self.router.host.set_active_shards(u32::from(self.router.number == 0));
        }
        loop {
            let setting = Arc::clone(&self.active_setting);
            let shards = spawn_blocking(move || setting()).await.ok().flatten();
            self.router.host.set_active_shards(shards.unwrap_or(0));
            sleep(SETTING_ROUND).await;
        }
    }

    /// Proposes the setting of this node, if the table needs it.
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
            self.upgraded_reports(STEP).await?;
        }
        let cap = node.state().read().limits().cap;
        for shard in 1..wanted {
            let limits = limits_of(&self.serving_report(shard, STEP).await?);
            // A shard with data has its settings from the operator.
            if cap > 0 && limits.cap == 0 && limits.bytes == 0 && shard >= present.unwrap_or(1) {
                let set = Command::new(Operation::SetLimits { cap, evict: false });
                self.router.write_on(shard, set, Repeat::Safe, STEP).await.map_err(|error| {
                    let why = cause(&error);
                    Error::Unavailable(format!("shard {shard} cannot take the max memory: {why}"))
                })?;
            }
        }
        self.router.step(ShardStep::SetActive(wanted), STEP).await?;
        tracing::info!(shards = wanted, "the log has the number of active shards");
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

    /// Lets a keyspace that was gathered on a drained shard stay on shard 0, also if that shard
    /// comes back. The owner of partition 0 does.
    async fn gather_elsewhere(&self) -> Result<()> {
        let step = self.router.with_table(|table| {
            let is_own = |id: &u32| table.first_owner(*id) == Some(self.router.number);
            let mut drained = table.spread_keyspaces().filter(|id| table.gathers_at_drained(*id));
            let keyspace = drained.find(is_own)?;
            let splits_multi = table.splits_multi(keyspace)?;
            Some(ShardStep::SetSpread { keyspace, splits_multi, gathers_at: Some(0) })
        });
        let Some(step) = step.flatten() else { return Ok(()) };
        match self.router.step(step, STEP).await {
            // Its next owner does it.
            Err(Error::Rejected(Rejection::Frozen | Rejection::Elsewhere { .. })) => Ok(()),
            done => done,
        }
    }

    /// If this shard is not active, sends its next ordinary keyspace to the shard with the most
    /// free memory. One at a time, so that the reports are current.
    async fn drain(&self) -> Result<()> {
        let own = self.router.with_table(|table| {
            let active = table.active_shards().filter(|active| self.router.number >= *active)?;
            let own = table.placements().filter(|one| one.shard == self.router.number);
            let own = own.filter(|one| !table.is_dividing(one.id));
            let own = own.map(|one| (one.id, one.name.to_owned(), one.target(), one.frozen));
            Some((active, own.collect::<Vec<_>>()))
        });
        let Some((active, own)) = own.flatten() else { return Ok(()) };
        let targets = self.targets_by_room(active);
        if let Some((id, name, Some(target), frozen)) = own.iter().find(|one| one.2.is_some()) {
            // Its target may be down, or drained too by now.
            let has_better = frozen.is_none() && !targets.is_empty() && !targets.contains(target);
            return if has_better {
                self.request_move(*id, name, None, STEP).await
            } else {
                Ok(())
            };
        }
        // A keyspace that fits nowhere does not hold up the others.
        let mut first_error = None;
        for (id, name, ..) in &own {
            match self.request_move(*id, name, targets.first().copied().or(Some(0)), STEP).await {
                Ok(()) => return Ok(()),
                Err(error @ Error::Invalid(_)) => _ = first_error.get_or_insert(error),
                Err(error) => return Err(error),
            }
        }
        first_error.map_or(Ok(()), Err)
    }

    /// The active shards that serve. That with the most free memory comes first.
    fn targets_by_room(&self, active: u32) -> Vec<u32> {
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
