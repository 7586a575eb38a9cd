//! Lets the table of this shard follow its settings, and what the other shards know.
//!
//! Every node asks each other shard for its report, a few times a second. The leader proposes what
//! follows from it. Nobody pushes a table, so a cluster becomes a shard only if it answers at an
//! address from the settings.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::{
    sync::Semaphore,
    time::{Instant, interval, sleep, timeout},
};

use super::{
    Repeat, Shards,
    reports::{LEVEL, REPORT_TIMEOUT},
};
use crate::{
    error::{Error, Rejection, Result},
    planted::{self, Bug},
    proto::link::call::Request,
    raft::Node,
    service::{Cache, Ctx, frontend::accepted},
    state::{Command, Operation, ShardStep, ShardTable, codec::encode_command},
};

/// The pause between two looks at the settings, and between two questions to a shard.
pub(super) const ROUND: Duration = Duration::from_millis(250);
/// How long a step may take.
pub(super) const STEP: Ctx = Ctx::within(Duration::from_secs(3));

impl Shards {
    /// Follows the other shards and moves keyspaces, for ever.
    pub async fn run(self: Arc<Self>) {
        let mut rounds = interval(ROUND);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut followed, mut following) = (BTreeSet::new(), FuturesUnordered::new());
        let follow = async {
            loop {
                tokio::select! {
                    _ = rounds.tick() => {}
                    Some(gone) = following.next() => { followed.remove(&gone); }
                }
                if self.is_replaced() {
                    self.fence();
                }
                let others = self.others();
                self.are_several.store(!others.is_empty(), Relaxed);
                let new = others.into_iter().filter(|shard| followed.insert(*shard));
                following.extend(new.map(|shard| self.follow(shard)));
            }
        };
        // One copy at a time. A decision never waits for it.
        let turn = Semaphore::new(1);
        tokio::join!(
            follow,
            self.keep_addresses(),
            self.keep_sessions(),
            self.move_keyspaces(&turn),
            self.move_partitions(&turn),
            self.keep_active(),
            self.record_spreads(),
            self.measure_distances(),
        );
    }

    /// Returns once this node leads, after a pause.
    pub(super) async fn next_round_as_leader(&self) -> &Arc<Node> {
        loop {
            sleep(ROUND).await;
            if let Some(node) = self.host.node().filter(|node| node.is_leader()) {
                return node;
            }
        }
    }

    async fn keep_addresses(&self) {
        loop {
            let node = self.next_round_as_leader().await;
            let is_open = node.state().read().is_open();
            if is_open && let Err(error) = self.propose_settings(node).await {
                tracing::debug!(%error, "the addresses of the shards are not in the log yet");
            }
        }
    }

    /// Proposes the settings of this node, if the table differs. Only the leader can. A new cluster
    /// must not open before.
    ///
    /// # Errors
    /// If the proposal fails, or the cluster cannot be a shard yet.
    pub async fn propose_settings(&self, node: &Node) -> Result<()> {
        let (shard, addresses) = (self.number, self.configured.clone());
        let Some(cluster) = node.peers().cluster().map(|cluster| cluster.0) else { return Ok(()) };
        let cluster = match self.is_replaced() {
            true if self.is_abandoned() => ShardTable::ABANDONED,
            true => ShardTable::FENCED,
            false => cluster,
        };
        let differs = |table: &ShardTable| {
            table.cluster() != cluster || table.addresses_with(&addresses) != *table.addresses()
        };
        if !self.with_table(differs).unwrap_or(addresses.len() > 1) {
            return Ok(());
        }
        if self.local.feature_level() < LEVEL {
            // Shard 0 serves alone until its upgrade is finished.
            let why = "a member runs a release without shards";
            return if shard == 0 { Ok(()) } else { Err(Error::Unimplemented(why.into())) };
        }
        let count = addresses.len().max(1);
        let command = Command::new(Operation::SetShards { shard, cluster, addresses });
        accepted(node.propose_own(encode_command(&command), Instant::now() + STEP.timeout).await?)?;
        tracing::info!(shard, shards = count, "the log has the addresses of the shards");
        Ok(())
    }

    /// Returns once the data of this node turn out to belong to another shard.
    pub async fn wrong_number(&self, node: &Node) -> Error {
        let mut changes = node.state().changes();
        loop {
            let found = {
                let machine = node.state().read();
                let of_table = machine.shard_table().map(ShardTable::shard);
                of_table.or(machine.is_open().then_some(0))
            };
            match found {
                Some(found) if found != self.number => {
                    return Error::Invalid(format!(
                        "this node was started as one of shard {}, but its cluster is shard \
                         {found}; start it with --shard {found}, or with an empty data directory \
                         and the seeds of its own shard",
                        self.number
                    ));
                }
                None if changes.changed().await.is_ok() => {}
                _ => return std::future::pending().await,
            }
        }
    }

    /// Asks a shard again and again, until it is none any more. Returns its number.
    async fn follow(&self, shard: u32) -> u32 {
        while self.others().contains(&shard) {
            if let Err(error) = self.hear(shard).await {
                tracing::debug!(shard, %error, "another shard is unreachable");
            }
            tokio::join!(sleep(ROUND), self.save_contacts(shard, STEP.timeout));
        }
        self.heard.lock().remove(&shard);
        self.links.set(shard, &[], &[]);
        shard
    }

    /// Asks a shard once. The leader takes the steps that follow.
    async fn hear(&self, shard: u32) -> Result<()> {
        // Before the question, so that the answer is the later one.
        let own = self.host.node().and_then(|node| node.state().read().told());
        let recovery_age_ms = self.recovery_age_ms();
        let (told, report) = self.ask_for_report(shard, false, Ctx::within(REPORT_TIMEOUT)).await?;
        let got_at = Instant::now();
        self.check_takeover(&report, recovery_age_ms)?;
        let Some(own) = own else { return Ok(()) };
        let is_current = self.host.peers().cluster().is_some_and(|id| id.0 == own.cluster());
        if !is_current || !own.addresses().contains_key(&shard) {
            return Ok(());
        }
        // Below the feature level of tombstones, this is the only sign of a replacement.
        if own.is_disowned_by(&told) && !told.has_missed_a_replacement(&own) {
            self.fence();
        }
        if self.is_replaced() || !self.node()?.is_leader() {
            return Ok(());
        }
        for step in steps_after(&own, told, self.local.feature_level()) {
            match &step {
                ShardStep::Admit { .. } if planted::has(Bug::ReplacedReturns) => {}
                ShardStep::Admit { cluster, replaces: Some(known), .. } => {
                    // Wiped nodes can bootstrap an empty cluster beside the one that serves.
                    if !own.is_replaced(*known) && self.has_quorum(shard, *known, STEP).await {
                        return Ok(());
                    }
                    if self.is_outdated((shard, *cluster), &report, got_at) {
                        return Ok(());
                    }
                    tracing::warn!(shard, "a new cluster replaces that of another shard");
                }
                ShardStep::Withdraw => {
                    tracing::warn!(shard, "another shard must admit this cluster again");
                }
                _ => {}
            }
            self.step(step, STEP).await?;
        }
        Ok(())
    }

    /// Takes a step on this shard.
    pub(super) async fn step(&self, step: ShardStep, ctx: Ctx) -> Result<()> {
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
        let done = self.local.write(Command::new(Operation::Step(step)), ctx).await;
        let done = done.and_then(accepted).map(drop);
        // A shard that must first divide its keys learns the table again afterwards.
        let is_put_off = || {
            let divides = |table: &ShardTable| spread.iter().any(|id| table.is_dividing(*id));
            self.with_table(divides) == Some(true)
        };
        if done.as_ref().err().is_none_or(|error| error.applied().is_none()) && !is_put_off() {
            self.record_losses(lost.unwrap_or_default());
        }
        done
    }

    /// Makes this node's table know all that another shard knew at the call. Callers share their
    /// questions.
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

    /// The same for all other shards that are not drained.
    ///
    /// # Errors
    /// `Unavailable` if one of them does not serve.
    pub async fn learn_from_all(&self, ctx: Ctx) -> Result<()> {
        self.learn_from_all_but(&[], ctx).await
    }

    /// The same without some shards.
    ///
    /// # Errors
    /// As there.
    pub async fn learn_from_all_but(&self, without: &[u32], ctx: Ctx) -> Result<()> {
        let is_asked = |shard: &u32| !self.is_drained(*shard) && !without.contains(shard);
        let others = self.others().into_iter().filter(is_asked);
        join_all(others.map(|shard| self.learn_from(shard, ctx))).await.into_iter().collect()
    }

    /// Takes over what another shard has told, if it is news.
    pub(super) async fn learn(&self, told: ShardTable, ctx: Ctx) -> Result<()> {
        let told = told.at_level(self.local.feature_level());
        if self.with_table(|own| is_news(own, &told)) == Some(true) {
            let begun = Instant::now();
            self.step(ShardStep::Learn(Box::new(told)), ctx).await?;
            if !self.node()?.is_leader() {
                self.catch_up(ctx.remaining(begun)).await?;
            }
        }
        Ok(())
    }

    /// Has all other shards learn from one at once. Those that do not answer learn it later.
    pub(super) async fn spread(&self, from: u32) {
        let (request, ctx) = (Request::LearnFrom(from), Ctx::within(REPORT_TIMEOUT));
        let others = self.others().into_iter().filter(|shard| *shard != from);
        join_all(others.map(|shard| self.call(shard, &request, Repeat::Safe, ctx))).await;
    }
}

/// Whether a shard may learn a table, and would know more afterwards.
fn is_news(own: &ShardTable, told: &ShardTable) -> bool {
    may_learn(own, told) && (own.unheard().contains(&told.shard()) || own.lacks_news_of(told))
}

fn may_learn(own: &ShardTable, told: &ShardTable) -> bool {
    if own.unheard().contains(&told.shard()) {
        let has_name = told.shard() != 0 || told.installation().is_some();
        return has_name && told.cluster_of(own.shard()) == Some(own.cluster());
    }
    own.cluster_of(told.shard()) == Some(told.cluster()) && told.unheard().is_empty()
}

/// What a shard does after another one has told its table. `own` is as of before the question.
fn steps_after(own: &ShardTable, told: ShardTable, level: u32) -> Vec<ShardStep> {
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
    let told = told.at_level(level);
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
