//! A node's time in its cluster: bootstrap, Raft with its background tasks, and the end.
//!
//! `cluster` decides when this node's membership ends. This module carries that out in a fixed
//! order: it stops Raft, then changes the identity file, then everything else. After a crash, the
//! next start reads the identity and completes a change that had begun. Only a member that leaves
//! changes its identity (to `Binding::Left`) while Raft runs, because the caller of `leave` waits
//! for that.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::interval,
};

use super::{StopReason, storage};
use crate::{
    admission::{event_loop::blocking, layout::queue_bytes},
    cluster::{
        self, OnMajorityLost, ReplicaSource,
        bootstrap::{
            driver::{Bootstrap, Bound, Outcome},
            record_file::RecordFile,
        },
        reconciler::{self, Reconciler},
        self_check::{MissingVoters, Verdict},
    },
    config::ServeConfig,
    error::{Error, Result},
    history::History,
    observe::{Metrics, SnapshotKind},
    raft::{self, Hooks, Node, PeerHost, Peers, PendingRequest, SnapshotEvent, SnapshotEventKind},
    service::{
        Frontend, PlacementDriver, RecoveryRequest, ReplicatedCache, Routed, event_recorder,
        keep_declared, maintenance,
    },
    store::{self, Binding, IdentityFile, Log, OpenedDir, Snapshots},
};

/// How often a node without a cluster checks whether a disk was mounted over its data directory.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The most membership requests that wait for the reconciler.
const MEMBERSHIP_REQUESTS: usize = 256;

/// Everything that bootstrap and Raft need.
pub(super) struct Lifecycle {
    pub(super) config: ServeConfig,
    pub(super) peers: Arc<Peers>,
    /// Tells how many nodes the cluster should have.
    pub(super) replicas: Arc<ReplicaSource>,
    /// The data directory as it was opened, to notice a later mount over it.
    pub(super) place: OpenedDir,
    pub(super) record_file: RecordFile,
    /// Gets the reason why the cluster has no leader, for the readiness check.
    pub(super) leaderless: watch::Sender<String>,
    pub(super) host: Arc<PeerHost>,
    pub(super) log: Log,
    pub(super) snapshots: Snapshots,
    pub(super) metrics: Arc<Metrics>,
    pub(super) history: History,
    pub(super) placement: Arc<PlacementDriver>,
    pub(super) pubsub: Arc<crate::service::PubSub>,
    pub(super) booted_before: bool,
    /// The requests of `larder recover`.
    pub(super) recovery_asked: mpsc::Receiver<RecoveryRequest>,
}

impl Lifecycle {
    /// Joins or bootstraps the cluster, starts Raft and the background tasks, and waits until the
    /// node must stop.
    pub(super) async fn run(mut self, bootstrap: Bootstrap<IdentityFile>) -> Result<StopReason> {
        let outcome = tokio::select! {
            outcome = bootstrap.run() => outcome?,
            () = until_dir_replaced(&self.place) => {
                let why = "a disk was mounted at its data directory";
                return Ok(StopReason::Restart { why });
            }
        };
        let Bound { cluster, founders, store: identity, published } = match outcome {
            Outcome::Bound(founded) => founded,
            Outcome::Retired(identity) => {
                // This incarnation has acknowledged nothing, so no data is lost.
                let log = self.log.clone();
                tokio::task::spawn_blocking(move || log.close())
                    .await
                    .map_err(storage)?
                    .map_err(storage)?;
                return self.reformat(identity, "it was removed before it joined").await;
            }
        };
        blocking(|| self.record_file.write(cluster));
        self.peers.bind(cluster);
        let is_founder = founders.is_some();
        let options = raft::Options {
            heartbeat_ms: self.config.settings.heartbeat_ms,
            election_timeout_min_ms: self.config.settings.election_timeout_min_ms,
            election_timeout_max_ms: self.config.settings.election_timeout_max_ms,
            snapshot_log_bytes: self.config.settings.snapshot_log_bytes.0,
            queued_bytes: queue_bytes(self.config.memory_limit_bytes),
            read_leases: self.config.settings.read_leases,
            founders: founders.map(|set| raft::founders(&set)).unwrap_or_default(),
        };
        let (requests, requested) = mpsc::channel(MEMBERSHIP_REQUESTS);
        let (log, hooks, peers) = (self.log.clone(), self.hooks(requests), self.peers.clone());
        let node = Node::start(
            options,
            peers.clone(),
            log,
            self.snapshots.clone(),
            hooks,
            self.booted_before,
        )
        .await?;
        maintenance::load_boot_records(&node);
        self.host.set_node(node.clone());
        let forwarded = self.metrics.clone();
        let on_forward = Arc::new(move || {
            forwarded.forwarded.inc();
        });
        self.placement.router().set_local(ReplicatedCache::new(node.clone(), on_forward));
        // These tasks are aborted when this function returns.
        let mut background = JoinSet::new();
        let (placement, founded) = (self.placement.clone(), node.clone());
        background.spawn(async move {
            let prepare = || placement.propose_settings(&founded);
            cluster::bootstrap::activation::run(founded.clone(), prepare).await;
        });
        let placement = self.placement.clone();
        background.spawn(cluster::used_shards::keep(
            node.clone(),
            self.replicas.clone(),
            move || placement.used(),
        ));
        let seeds = self.peers.local_node().seeds.clone();
        let max_voters = self.config.settings.max_voters.into();
        let reconciling = reconciler::Options {
            seeds: seeds.clone(),
            max_voters,
            silent: Duration::from_millis(self.config.settings.retire_after_ms),
            upgrade_hold: self.config.settings.upgrade_hold.0,
        };
        let (replicas, history) = (self.replicas.clone(), self.history.clone());
        background
            .spawn(Reconciler::new(node.clone(), replicas, reconciling, history, requested).run());
        background.spawn(cluster::record_owner::keep(node.clone(), self.replicas.clone()));
        if self.placement.router().number() == 0 && !self.config.keyspaces.is_empty() {
            let frontend = Frontend::new(
                Routed::new(self.placement.router().clone()),
                self.metrics.clone(),
                0,
            );
            background.spawn(keep_declared(
                node.clone(),
                frontend,
                self.placement.clone(),
                self.config.keyspaces.clone(),
            ));
        }
        if self.placement.router().number() == 0 && !self.config.spread_keyspaces.is_empty() {
            background
                .spawn(self.placement.clone().keep_spread(self.config.spread_keyspaces.clone()));
        }
        background.spawn(self.pubsub.clone().run(node.clone()));
        background.spawn(maintenance::compact_log(node.clone()));
        background.spawn(maintenance::evict_old_entries(node.clone()));
        background.spawn(crate::service::defragment(node.clone()));
        background.spawn(crate::service::trim_history(node.clone()));
        background.spawn(maintenance::advance_clock(node.clone()));
        let (keeper, dir) = (self.peers.clone(), self.config.data_dir.clone());
        background.spawn(async move { raft::keep_clock(keeper.clock(), dir).await });
        background.spawn(maintenance::discover_client_addresses(self.host.clone(), node.clone()));
        background.spawn(event_recorder::run(
            node.clone(),
            self.history.clone(),
            self.metrics.clone(),
        ));
        // From here on: the futures that end this node's time in the cluster. The first one counts.
        let report = |absent: &MissingVoters, voters| {
            self.metrics.voters_lost.set(absent.lost() as u64);
            self.leaderless.send_replace(absent.sentence(voters));
        };
        let self_check = cluster::self_check::run(
            node.clone(),
            self.replicas.clone(),
            seeds,
            is_founder,
            report,
        );
        let on_majority_lost = self.config.on_majority_lost;
        let all_others_lost = async {
            match on_majority_lost {
                OnMajorityLost::Wait => std::future::pending().await,
                OnMajorityLost::Recover => {
                    cluster::recovery::until_all_others_are_lost(&node).await
                }
            }
        };
        let given_up = cluster::until_given_up(
            identity.identity().clone(),
            peers,
            self.replicas.clone(),
            node.clone(),
        );
        tokio::select! {
            error = node.failed() => Ok(StopReason::Failed(error)),
            error = self.placement.wait_for_shard_mismatch(&node) => Ok(StopReason::Failed(error)),
            () = given_up => self.give_up(&node, identity).await,
            asked = next_allowed_recovery(&mut self.recovery_asked, &node) => {
                Ok(recover(&node, identity, &self.snapshots, Some(asked.answer)).await)
            }
            () = all_others_lost => Ok(recover(&node, identity, &self.snapshots, None).await),
            verdict = self_check => self.act_on(verdict, &node, identity, published).await,
        }
    }

    fn hooks(&self, membership_requests: mpsc::Sender<PendingRequest>) -> Hooks {
        let history = self.history.clone();
        let (proposed, synced, snapshots) =
            (self.metrics.clone(), self.metrics.clone(), self.metrics.clone());
        Hooks {
            membership_requests,
            lease_reads: self.metrics.lease_reads.clone(),
            on_propose: Arc::new(move |commands| {
                proposed.proposed_entries.inc();
                proposed.proposed_commands.inc_by(commands as u64);
            }),
            on_synced: Arc::new(move |commands| {
                synced.log_sync.commands.inc_by(commands);
            }),
            on_snapshot: Arc::new(move |event: SnapshotEvent| {
                snapshots.snapshot(match event.kind {
                    SnapshotEventKind::Built => SnapshotKind::Built,
                    SnapshotEventKind::Installed => SnapshotKind::Installed,
                    SnapshotEventKind::Sent(_) => SnapshotKind::Sent,
                });
                event_recorder::record_snapshot(&history, &event);
            }),
        }
    }

    /// Abandons a bootstrap that cannot complete: stops Raft and starts as a new member, unless an
    /// entry has arrived meanwhile.
    async fn give_up(&self, node: &Node, identity: IdentityFile) -> Result<StopReason> {
        node.shutdown().await?;
        if node
            .log()
            .last()
            .is_some_and(|last| last.index > cluster::bootstrap::decision::FOUNDING_INDEX)
        {
            return Err(Error::Unavailable(
                "a log entry arrived while this seed was abandoning the bootstrap; start the node \
                 again"
                    .into(),
            ));
        }
        self.format_anew(node, identity, "its cluster could not be bootstrapped").await
    }

    /// Stops Raft and formats the data directory for a new member.
    async fn format_anew(
        &self,
        node: &Node,
        identity: IdentityFile,
        why: &'static str,
    ) -> Result<StopReason> {
        node.shutdown().await?;
        self.reformat(identity, why).await
    }

    /// Formats the data directory for a new member. The log must be closed.
    async fn reformat(&self, mut identity: IdentityFile, why: &'static str) -> Result<StopReason> {
        blocking(|| {
            self.snapshots.close();
            self.record_file.delete();
        });
        let incarnation = super::new_incarnation(&self.config);
        tokio::task::spawn_blocking(move || identity.reformat(incarnation))
            .await
            .map_err(storage)?
            .map_err(storage)?;
        Ok(StopReason::Restart { why })
    }

    /// Carries out the verdict of the self-check.
    async fn act_on(
        &self,
        verdict: Verdict,
        node: &Node,
        identity: IdentityFile,
        published: watch::Sender<store::Identity>,
    ) -> Result<StopReason> {
        let cluster = self
            .peers
            .cluster()
            .ok_or_else(|| storage("the self-check ran on a node without a cluster"))?;
        match verdict {
            Verdict::Retired if node.is_leaving() => {
                // The caller of `leave` waits for the mark, and then stops the node.
                let identity =
                    cluster::bootstrap::driver::save(identity, Binding::Left { cluster }).await?;
                published.send_replace(identity.identity().clone());
                tracing::info!(%cluster, "this node has left the cluster and can be stopped");
                Ok(StopReason::Failed(node.failed().await))
            }
            Verdict::Retired => {
                tracing::warn!(
                    %cluster,
                    "this node was removed from its cluster and restarts as a new member"
                );
                self.format_anew(node, identity, "it was removed").await
            }
            Verdict::ClusterGone { instead } => {
                tracing::warn!(
                    %instead,
                    "the cluster that this node was joining is gone; restarting as a new member"
                );
                self.format_anew(node, identity, "the cluster that it was joining is gone").await
            }
            Verdict::Superseded { reason, by } => {
                node.shutdown().await?;
                // On disk, because every start raises the boot counter. After a plain restart, this
                // copy of the volume would look like the newer one.
                cluster::bootstrap::driver::save(identity, Binding::Superseded { cluster }).await?;
                let error =
                    store::StoreError::Superseded { dir: self.config.data_dir.clone(), cluster };
                Err(Error::Storage(format!("{reason}, according to node {by}: {error}")))
            }
        }
    }
}

/// Returns once the path of the data directory no longer leads to the directory that was opened.
async fn until_dir_replaced(place: &OpenedDir) {
    let mut looks = interval(LOOK_INTERVAL);
    while !blocking(|| place.is_replaced()) {
        looks.tick().await;
    }
}

/// Waits for a request to recover that is allowed, and refuses all others.
async fn next_allowed_recovery(
    asked: &mut mpsc::Receiver<RecoveryRequest>,
    node: &Node,
) -> RecoveryRequest {
    while let Some(asked) = asked.recv().await {
        match cluster::recovery::check(node, &asked.cluster_id).await {
            Ok(()) => return asked,
            Err(error) => {
                tracing::warn!(%error, "recovery refused");
                // The caller may have gone.
                let _ = asked.answer.send(Err(error));
            }
        }
    }
    std::future::pending().await
}

/// Turns this node into a new cluster of one. Raft is stopped afterwards, even if this fails.
async fn recover(
    node: &Node,
    identity: IdentityFile,
    snapshots: &Snapshots,
    answer: Option<oneshot::Sender<Result<raft::Recovered>>>,
) -> StopReason {
    let outcome = cluster::recovery::recover(node, identity, snapshots).await;
    let ended = match &outcome {
        Ok(_) => StopReason::Restart { why: "it continues as a new cluster of one" },
        Err(error) => {
            tracing::error!(%error, "the recovery failed; restarting with what the data directory holds");
            StopReason::Restart {
                why: "its recovery failed, and it continues with what its data directory holds",
            }
        }
    };
    if let Some(answer) = answer {
        // The caller may have gone.
        let _ = answer.send(outcome);
    }
    ended
}
