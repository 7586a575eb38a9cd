//! Runs the tasks of the placement driver, and keeps this shard's table up to date.
//!
//! The *table* is the shard's replicated record of all shards and of where keyspaces are. The
//! leader proposes the addresses from its settings. Every node also asks each other shard for its
//! report a few times a second, and the leader proposes the steps that follow from the table in
//! that report: it admits the other shard's cluster, learns from its table, and drops abandoned
//! copies.
//!
//! Nobody pushes a table, so a cluster becomes a shard only if it answers at an address from the
//! settings.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::Semaphore,
    time::{Instant, interval, sleep},
};

use super::PlacementDriver;
use crate::{
    error::{Error, Result},
    planted::{self, Bug},
    raft::Node,
    service::{
        Ctx,
        response::accepted,
        routing::{
            learning::{POLL_INTERVAL, STEP_CTX, is_news},
            reports::REPORT_TIMEOUT,
        },
    },
    state::{Command, Operation, ShardStep, ShardTable, codec::encode_command},
};

/// The feature level of [`Operation::SetShards`].
const SHARDS_LEVEL: u32 = 3;

impl PlacementDriver {
    /// Polls the other shards, and runs all tasks of placement. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut rounds = interval(POLL_INTERVAL);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut followed, mut following) = (BTreeSet::new(), FuturesUnordered::new());
        let follow = async {
            loop {
                tokio::select! {
                    _ = rounds.tick() => {}
                    Some(gone) = following.next() => { followed.remove(&gone); }
                }
                if self.router.is_replaced() {
                    self.router.fence();
                }
                let others = self.router.others();
                self.router.are_several.store(!others.is_empty(), Relaxed);
                let new = others.into_iter().filter(|shard| followed.insert(*shard));
                following.extend(new.map(|shard| self.follow(shard)));
            }
        };
        // This shard sends one copy at a time. The decision of a frozen move needs no turn.
        let turn = Semaphore::new(1);
        tokio::join!(
            follow,
            self.keep_addresses(),
            self.router.open_level_gate(),
            self.router.keep_sessions(),
            self.move_keyspaces(&turn),
            self.move_partitions(&turn),
            self.keep_active(),
            self.record_spreads(),
            self.router.measure_distances(),
        );
    }

    /// Proposes the settings whenever they differ from the table, while this node leads.
    async fn keep_addresses(&self) {
        loop {
            let node = self.router.next_round_as_leader().await;
            let is_open = node.state().read().is_open();
            if is_open && let Err(error) = self.propose_settings(node).await {
                tracing::debug!(%error, "the addresses of the shards are not in the log yet");
            }
        }
    }

    /// Proposes this node's shard number, cluster id and shard addresses, if the table differs.
    /// Only the leader can. A new cluster must not open before this has succeeded.
    ///
    /// # Errors
    /// If the proposal fails, or the cluster cannot be a shard yet.
    pub async fn propose_settings(&self, node: &Node) -> Result<()> {
        let (shard, addresses) = (self.router.number, self.router.configured.clone());
        let Some(cluster) = node.peers().cluster().map(|cluster| cluster.0) else { return Ok(()) };
        // A reserved cluster id in the table fences all members for good.
        let cluster = match self.router.is_replaced() {
            true if self.router.is_abandoned() => ShardTable::ABANDONED,
            true => ShardTable::FENCED,
            false => cluster,
        };
        let differs = |table: &ShardTable| {
            table.cluster() != cluster || table.addresses_with(&addresses) != *table.addresses()
        };
        if !self.router.with_table(differs).unwrap_or(addresses.len() > 1) {
            return Ok(());
        }
        if self.router.replica().feature_level() < SHARDS_LEVEL {
            // The level gate waits for the configured shards, and needs no table.
            let why = "a member runs a release without shards";
            return if shard == 0 { Ok(()) } else { Err(Error::Unimplemented(why.into())) };
        }
        let count = addresses.len().max(1);
        let command = Command::new(Operation::SetShards { shard, cluster, addresses });
        accepted(
            node.propose_own(encode_command(&command), Instant::now() + STEP_CTX.timeout).await?,
        )?;
        tracing::info!(shard, shards = count, "the log has the addresses of the shards");
        Ok(())
    }

    /// Returns once the data of this node turn out to belong to another shard.
    pub async fn wait_for_shard_mismatch(&self, node: &Node) -> Error {
        let mut changes = node.state().changes();
        loop {
            let found = {
                let machine = node.state().read();
                let of_table = machine.shard_table().map(ShardTable::shard);
                of_table.or(machine.is_open().then_some(0))
            };
            match found {
                Some(found) if found != self.router.number => {
                    return Error::Invalid(format!(
                        "this node was started as one of shard {}, but its cluster is shard \
                         {found}; start it with --shard {found}, or with an empty data directory \
                         and the seeds of its own shard",
                        self.router.number
                    ));
                }
                None if changes.changed().await.is_ok() => {}
                _ => return std::future::pending().await,
            }
        }
    }

    /// Polls a shard until it is removed from the installation. Returns its number.
    async fn follow(&self, shard: u32) -> u32 {
        while self.router.others().contains(&shard) {
            if let Err(error) = self.poll_shard(shard).await {
                tracing::debug!(shard, %error, "another shard is unreachable");
            }
            tokio::join!(sleep(POLL_INTERVAL), self.router.save_contacts(shard, STEP_CTX.timeout));
        }
        self.router.heard.lock().remove(&shard);
        self.router.links.set(shard, &[], &[]);
        shard
    }

    /// Asks a shard for its report once, and fences this node if the report shows that its cluster
    /// was replaced. The leader also proposes the steps that follow from the report.
    async fn poll_shard(&self, shard: u32) -> Result<()> {
        // Read before the call, so that the other shard's table (`told`) is the later one.
        let own = self.router.host.node().and_then(|node| node.state().read().told());
        let recovery_age_ms = self.router.recovery_age_ms();
        let (told, report) =
            self.router.ask_for_report(shard, false, Ctx::within(REPORT_TIMEOUT)).await?;
        let got_at = Instant::now();
        self.router.check_takeover(&report, recovery_age_ms)?;
        let Some(own) = own else { return Ok(()) };
        let is_current = self.router.host.peers().cluster().is_some_and(|id| id.0 == own.cluster());
        if !is_current || !own.addresses().contains_key(&shard) {
            return Ok(());
        }
        // A replacement from before feature level 5 has left no tombstone, only this sign.
        if own.is_disowned_by(&told) && !told.has_missed_a_replacement(&own) {
            self.router.fence();
        }
        if self.router.is_replaced() || !self.router.node()?.is_leader() {
            return Ok(());
        }
        for step in steps_after(&own, told) {
            match &step {
                ShardStep::Admit { .. } if planted::has(Bug::ReplacedReturns) => {}
                ShardStep::Admit { cluster, replaces: Some(known), .. } => {
                    // Wiped nodes can bootstrap an empty cluster beside the one that serves.
                    if !own.is_replaced(*known)
                        && self.router.has_quorum(shard, *known, STEP_CTX).await
                    {
                        return Ok(());
                    }
                    if self.router.is_outdated(shard, *cluster, &report, got_at) {
                        return Ok(());
                    }
                    tracing::warn!(shard, "a new cluster replaces that of another shard");
                }
                ShardStep::Withdraw => {
                    tracing::warn!(shard, "another shard must admit this cluster again");
                }
                _ => {}
            }
            self.router.step(step, STEP_CTX).await?;
        }
        Ok(())
    }
}

/// The steps that this shard takes after it has received the table `told` of another shard. `own`
/// must be older than `told`.
fn steps_after(own: &ShardTable, told: ShardTable) -> Vec<ShardStep> {
    let (me, shard, cluster) = (own.shard(), told.shard(), told.cluster());
    if !own.accepts(&told) {
        return Vec::new();
    }
    let replaces = own.cluster_of(shard);
    if replaces != Some(cluster) {
        return vec![ShardStep::Admit { shard, cluster, replaces }];
    }
    if own.is_disowned_by(&told) {
        return vec![ShardStep::Withdraw];
    }
    // Whether the other shard owns the keyspace or partition, and no longer moves it here.
    let is_given_up = |keyspace, partition| {
        let placement = told.placement_at(keyspace, partition);
        // Every shard knows where a partition should go, but only its owner knows of a freeze.
        placement.is_some_and(|one| one.shard == shard && one.target() != Some(me))
    };
    let copies = own.copies().filter(|(keyspace, partition, _)| {
        own.unheard().is_empty() && is_given_up(*keyspace, *partition)
    });
    let drop = |(keyspace, partition, run)| ShardStep::DropCopy { keyspace, partition, run };
    let drops: Vec<_> = copies.map(drop).collect();
    let learn = is_news(own, &told).then(|| ShardStep::Learn(Box::new(told)));
    learn.into_iter().chain(drops).collect()
}
