//! `NodeView` implements [`ClusterView`], `Messaging` and `Administration` for a real node: status,
//! readiness checks, calls to other members, and administrative commands.
//!
//! It exists before bootstrap and after shutdown has begun, so every method must work without a
//! running Raft node.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, timeout_at},
};

use crate::{
    admission::{Heartbeat, event_loop::blocking},
    error::{Error, NodeRef, Result},
    history::{Kind, Page, Position},
    memory::{self, Level},
    observe::Figures,
    raft::{
        MembershipRequest, Node, PeerHost, Peers, StateDigest, handshake, replay, without_lock,
    },
    service::{
        Administration, AnswerRedis, ClusterView, Ctx, Deliver, FrozenState, Member, Messaging,
        PlacementDriver, PubSub, Published, ReadCounts, ReadinessCheck, Recovered, Router, RunTxns,
        Scratch, Status, operations::backup::no_room_for_copy,
    },
    state::{KeyspaceInfo, highest_level},
    store::ClusterId,
    time::UnixMillis,
};

/// How long [`Administration::leave`] waits until the directory is marked. That takes the answer
/// of another member and one sync.
const MARK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the hits and misses of other members, which answer from memory.
const READS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for the figures of another member, which it has in memory.
const FIGURES_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait while another member reads a page of its history from disk.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to recover this node as a new cluster. The task that owns the node's identity executes
/// it.
#[derive(Debug)]
pub struct RecoveryRequest {
    /// The current cluster's id, as a confirmation.
    pub cluster_id: String,
    /// Receives the outcome.
    pub answer: oneshot::Sender<Result<Recovered>>,
}

/// The view of a running node.
pub struct NodeView {
    host: Arc<PeerHost>,
    peers: Arc<Peers>,
    /// Why the node has not joined a cluster yet.
    waiting_for: watch::Receiver<Option<String>>,
    /// Why the cluster has no leader, if it has none.
    leaderless: watch::Receiver<String>,
    recoveries: mpsc::Sender<RecoveryRequest>,
    router: Arc<Router>,
    placement: Arc<PlacementDriver>,
    pubsub: Arc<PubSub>,
    /// Whether the node has applied every committed entry once.
    caught_up: AtomicBool,
    stopping: AtomicBool,
    /// Shows whether the async runtime that serves clients still makes progress.
    heartbeat: Heartbeat,
}

impl NodeView {
    /// A view through `host`, which knows the node once it runs.
    pub fn new(
        host: Arc<PeerHost>,
        peers: Arc<Peers>,
        waiting_for: watch::Receiver<Option<String>>,
        leaderless: watch::Receiver<String>,
        recoveries: mpsc::Sender<RecoveryRequest>,
        placement: Arc<PlacementDriver>,
        heartbeat: Heartbeat,
    ) -> Arc<Self> {
        Arc::new(Self {
            pubsub: PubSub::new(Arc::clone(&host), Arc::clone(placement.router())),
            host,
            peers,
            waiting_for,
            leaderless,
            recoveries,
            router: Arc::clone(placement.router()),
            placement,
            caught_up: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            heartbeat,
        })
    }

    /// The node's part of Pub/Sub.
    pub fn pubsub(&self) -> &Arc<PubSub> {
        &self.pubsub
    }

    /// Makes the node not ready, for good.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    /// The node, if it runs.
    fn running(&self) -> Result<&Arc<Node>> {
        self.host.node().ok_or_else(|| Error::Unavailable(self.waits_for()))
    }

    fn waits_for(&self) -> String {
        self.waiting_for.borrow().clone().unwrap_or_else(|| "the node is reading its log".into())
    }

    fn run_checks(&self) -> Vec<ReadinessCheck> {
        let node = self.host.node();
        let stopping = self.stopping.load(Ordering::Acquire);
        let running = stopping.then(|| "the node is shutting down".to_string());
        let member = node.is_none().then(|| self.waits_for());
        let leader = match node {
            Some(node) if node.live_leader().is_some() => None,
            Some(_) => Some(self.leaderless.borrow().clone()),
            None => Some("the node has not joined a cluster yet".to_string()),
        };
        let open = match node {
            Some(node) if node.state().summary().is_open => None,
            Some(_) => Some(
                "not every seed has acknowledged an entry yet; start the missing seeds".to_string(),
            ),
            None => Some("the node has not joined a cluster yet".to_string()),
        };
        let mut checks = vec![
            ReadinessCheck { name: "running", failing: running },
            ReadinessCheck { name: "member", failing: member },
            ReadinessCheck { name: "leader", failing: leader },
            ReadinessCheck { name: "open", failing: open },
            ReadinessCheck { name: "caught-up", failing: self.lag(node) },
            ReadinessCheck { name: "disk", failing: node.and_then(|node| left_behind(node)) },
            ReadinessCheck { name: "serving", failing: self.heartbeat.why_not_ready() },
        ];
        if let failing @ Some(_) = self.router.why_gated() {
            checks.push(ReadinessCheck { name: "level", failing });
        }
        if self.router.are_several() {
            let failing = self.router.why_not_ready();
            checks.push(ReadinessCheck { name: "shards", failing });
        }
        checks
    }

    /// Why the node has not caught up. At startup it must apply every committed entry once.
    fn lag(&self, node: Option<&Arc<Node>>) -> Option<String> {
        if node.is_some_and(|node| node.state().summary().is_unloaded) {
            return Some("the node is installing a snapshot".into());
        }
        if let Some(node) = node.filter(|node| node.lags_behind_quorum()) {
            return Some(format!(
                "the node lags behind a quorum, now by {} s; check its network, disk and CPU",
                node.read_lag().as_secs()
            ));
        }
        if self.caught_up.load(Ordering::Acquire) {
            return None;
        }
        let Some(node) = node else { return Some("the log is not loaded yet".into()) };
        let raft = node.raft_status();
        if raft.leader.is_some()
            && raft.committed_index > 0
            && raft.applied_index >= raft.committed_index
        {
            node.leader_view().record_caught_up();
            self.caught_up.store(true, Ordering::Release);
            return None;
        }
        if raft.committed_index < raft.applied_index {
            return Some("no leader has reported the committed entries yet".into());
        }
        Some(format!(
            "{} of {} committed entries are applied",
            raft.applied_index, raft.committed_index
        ))
    }
}

#[async_trait]
impl ClusterView for NodeView {
    fn node(&self) -> NodeRef {
        let me = self.peers.local_node();
        NodeRef { id: me.raft_id, name: me.name.clone() }
    }

    fn cluster_id(&self) -> String {
        self.router.installation().map(|id| ClusterId(id).to_string()).unwrap_or_default()
    }

    fn placement(&self) -> Option<&Arc<PlacementDriver>> {
        Some(&self.placement)
    }

    fn status(&self) -> Status {
        let me = self.peers.local_node();
        let node = self.host.node();
        let mut status = Status {
            raft: node.map(|node| node.raft_status()).unwrap_or_default(),
            clock_ahead_ms: self.peers.clock().ahead_of_wall_ms(),
            checks: self.checks(),
            feature_level_offered: highest_level(),
            memory_limit_bytes: me.memory_limit_bytes,
            incarnation: me.incarnation.to_string(),
            boot_counter: me.boot_counter,
            disk_bytes: node
                .map_or(0, |node| node.log().disk_bytes() + node.log().space().snapshot_bytes()),
            disk_free_bytes: node.map_or(0, |node| node.log().space().unused_bytes()),
            disk_headroom_bytes: node.map_or(0, |node| node.log().headroom()),
            disk_refusals: node.map_or(0, |node| node.disk_refusals()),
            disk_hung_ms: node
                .and_then(|node| node.log().hung_for())
                .map_or(0, |hung| hung.as_millis() as u64),
            staleness: node.and_then(|node| node.leader_view().staleness()),
            replication_lag: node.map(|node| node.replication_lag()).unwrap_or_default(),
            differing_members: node.map_or(0, |node| node.differing_members().len() as u64),
            data_age: node.and_then(|node| node.data_age()),
            shard_cluster_id: self.peers.cluster().map(|id| id.to_string()).unwrap_or_default(),
            ..Status::default()
        };
        if let Some(node) = node {
            // All under one lock, so that the numbers belong together.
            let machine = node.state().read();
            status.raft.applied_index = machine.last_applied().map_or(0, |at| at.index);
            status.revision = machine.revision();
            status.clock_ms = machine.clock().0;
            status.keys = machine.own_keys();
            status.bytes = machine.bytes();
            status.cap_bytes = machine.limits().effective_cap;
            status.over_cap_bytes = machine.bytes_over_caps();
            status.state_hash = machine.state_hash();
            status.feature_level = machine.feature_level();
        }
        status
    }

    fn leader(&self) -> Option<NodeRef> {
        self.host.node().and_then(|node| node.leader())
    }

    fn leader_elsewhere(&self) -> Option<NodeRef> {
        self.host.node()?.leader_elsewhere()
    }

    fn is_cut_off(&self) -> bool {
        self.host.node().is_some_and(|node| node.leader_view().is_cut_off())
    }

    fn is_loading(&self) -> bool {
        self.host.node().is_none_or(|node| {
            !node.leader_view().has_caught_up() || node.state().summary().is_unloaded
        })
    }

    fn check_level(&self) -> Result<()> {
        self.router.check_own_level()
    }

    fn is_lagging(&self) -> bool {
        self.host.node().is_some_and(|node| node.lags_behind_quorum())
    }

    fn checks(&self) -> Vec<ReadinessCheck> {
        without_lock(|| self.run_checks())
    }

    fn members(&self) -> Vec<Member> {
        self.host.node().map(|node| node.members()).unwrap_or_default()
    }

    fn keyspaces(&self) -> Vec<KeyspaceInfo> {
        self.host.node().map(|node| node.state().read().keyspaces()).unwrap_or_default()
    }

    fn unevictable_ratio(&self, keyspace: u32) -> f64 {
        let fill =
            self.host.node().and_then(|node| node.state().read().unevictable_bytes(keyspace));
        fill.map_or(0.0, |(bytes, cap)| bytes as f64 / cap.max(1) as f64)
    }

    fn queue_evictions(&self, keyspace: u32) -> u64 {
        self.host.node().map_or(0, |node| node.state().read().queue_evictions(keyspace))
    }

    fn scratch(&self, bytes: u64) -> Option<Scratch> {
        let log = Some(self.host.node()?.log().clone()).filter(|log| log.hung_for().is_none())?;
        let file = blocking(|| log.scratch_file(bytes)).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot create a scratch file in the data directory");
            None
        })?;
        Some(Scratch { file, is_in_the_way: Box::new(move || !log.has_ample_room()) })
    }

    async fn reads(&self, ctx: Ctx) -> ReadCounts {
        let mut all = ReadCounts::default();
        all.add(self.host.reads().all());
        let Some(node) = self.host.node() else { return all };
        let deadline = Instant::now() + READS_TIMEOUT.min(ctx.timeout);
        let me = self.peers.local_node().raft_id;
        let others =
            node.members().into_iter().map(|member| member.node).filter(|other| other.id != me);
        let asked = others
            .map(|other| async move { (node.client(&other).reads(deadline).await, other.name) });
        for (answer, name) in futures::future::join_all(asked).await {
            match answer {
                Ok(counts) => all.add(counts),
                Err(error) => {
                    tracing::debug!(node = name, %error, "a member did not report its reads");
                    all.unanswered.push(name);
                }
            }
        }
        all
    }

    fn record(&self, kind: Kind) {
        self.host.history().record(kind);
    }

    async fn events_of(&self, name: &str, from: Position) -> Result<Page> {
        let me = self.peers.local_node();
        if name == me.name {
            return self.host.history().read(from).await;
        }
        let deadline = Instant::now() + EVENTS_TIMEOUT;
        let node = self.running()?;
        let mut answer = Err(Error::Unavailable(format!("no member has the name {name:?}")));
        // Two members have this name while one replaces the other.
        for member in node.members().into_iter().filter(|member| member.node.name == name) {
            answer = node.client(&member.node).events(from, deadline).await;
            if answer.is_ok() {
                break;
            }
        }
        answer
    }

    async fn figures_of(&self, member: &NodeRef, after_ms: u64) -> Result<Figures> {
        if member.id == self.peers.local_node().raft_id {
            return Ok(self.host.last_hour().since(after_ms));
        }
        let deadline = Instant::now() + FIGURES_TIMEOUT;
        self.running()?.client(member).figures(after_ms, deadline).await
    }
}

#[async_trait]
impl Messaging for NodeView {
    fn relays(&self) -> bool {
        self.pubsub.relays()
    }

    async fn relay(&self, messages: Vec<Published>, awaits_delivery: bool) {
        self.pubsub.publish(messages, awaits_delivery).await;
    }

    fn log_source(&self) -> Option<u64> {
        self.pubsub.log_source()
    }

    async fn publish_deferred(&self, revision: u64, messages: Vec<Published>) {
        self.pubsub.publish_deferred(revision, messages).await;
    }

    async fn committed_messages(&self, source: u64, revision: u64, awaits_delivery: bool) {
        self.pubsub.committed_messages(source, revision, awaits_delivery).await;
    }

    async fn await_earlier_messages(&self, ctx: Ctx) -> Result<()> {
        self.pubsub.await_earlier_messages(ctx).await
    }

    fn on_published(&self, deliver: Deliver) {
        self.pubsub.on_published(deliver);
    }

    async fn ask_redis(
        &self,
        member: &NodeRef,
        words: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<Vec<Bytes>> {
        if self.router.other_nodes().contains(member) {
            return self.router.ask_redis(member, words, timeout).await;
        }
        self.running()?.client(member).ask_redis(words, Instant::now() + timeout).await
    }

    fn on_redis(&self, answer: AnswerRedis) {
        self.host.on_redis(answer);
    }

    fn on_run(&self, run: RunTxns) {
        self.peers.runner().set(run);
    }
}

#[async_trait]
impl Administration for NodeView {
    async fn transfer_leader(&self, name: &str) -> Result<NodeRef> {
        let node = self.running()?;
        if node.is_leader() {
            return node.transfer_leader(name).await;
        }
        match node.leader() {
            Some(leader) => node.client(&leader).transfer_leader(name).await,
            None => Err(no_leader()),
        }
    }

    async fn finish_upgrade(&self, ctx: Ctx) -> Result<()> {
        let node = self.running()?;
        self.router.check_own_level()?;
        node.live_leader().ok_or_else(no_leader)?;
        node.change_membership(MembershipRequest::FinishUpgrade, Instant::now() + ctx.timeout).await
    }

    async fn retire(&self, name: &str, ctx: Ctx) -> Result<()> {
        let request = MembershipRequest::Retire { name: checked_name(name)? };
        self.running()?.change_membership(request, Instant::now() + ctx.timeout).await
    }

    async fn promote(&self, name: &str, ctx: Ctx) -> Result<()> {
        let request = MembershipRequest::Promote { name: checked_name(name)? };
        self.running()?.change_membership(request, Instant::now() + ctx.timeout).await
    }

    async fn leave(&self, ctx: Ctx) -> Result<()> {
        let deadline = Instant::now() + ctx.timeout;
        self.running()?.leave(deadline).await?;
        self.stop();
        // If no member is left to confirm the removal, the next start marks the directory.
        drop(timeout_at(deadline.min(Instant::now() + MARK_TIMEOUT), self.host.left()).await);
        Ok(())
    }

    async fn recover(&self, cluster_id: &str) -> Result<Recovered> {
        if self.host.node().is_none() {
            return Err(Error::Unavailable(self.waits_for()));
        }
        let (answer, outcome) = oneshot::channel();
        let asked = RecoveryRequest { cluster_id: cluster_id.to_owned(), answer };
        self.recoveries.try_send(asked).map_err(|_| {
            Error::Unavailable("a recovery is already in progress, or the node is stopping".into())
        })?;
        outcome.await.unwrap_or(Err(Error::Shutdown))
    }

    async fn freeze_own(&self, before_revision: Option<u64>) -> Result<FrozenState> {
        let node = self.running()?;
        if before_revision.is_none() {
            return Ok(FrozenState::of_node(node.replayed().await?, false));
        }
        // `caller` is dropped if the client cancels this call. The replay then stops.
        let (dir, caller) = (node.log().dir().to_owned(), Arc::new(()));
        let waiting = Arc::downgrade(&caller);
        let step = move |_| match waiting.strong_count() {
            0 => Err(Error::Shutdown),
            _ if memory::pressure(0).is_some_and(|now| now.level > Level::Ample) => {
                Err(no_room_for_copy())
            }
            _ => Ok(()),
        };
        let freeze = move || Ok(FrozenState::of_node(replay(&dir, before_revision, step)?, true));
        tokio::task::spawn_blocking(freeze).await.unwrap_or(Err(Error::Shutdown))
    }

    async fn digest(&self, time: UnixMillis) -> Result<StateDigest> {
        self.running()?.digest(time).await
    }
}

/// Why a node with a hung disk must not count as one of the majority.
///
/// Such a node is not ready, so that nobody restarts another one. But if no majority can write, all
/// nodes stay ready: they still answer reads.
fn left_behind(node: &Node) -> Option<String> {
    let hung = node.log().hung_for()?;
    let saved = node.log().synced().map_or(0, |last| last.index);
    (node.raft_status().committed_index > saved).then(|| {
        format!(
            "the disk has not responded for {} s, and the other nodes write without this one; \
             check the disk",
            hung.as_secs()
        )
    })
}

fn no_leader() -> Error {
    Error::Unavailable("no leader is known; try again once one is elected".into())
}

/// Checks the form of a member's name. The leader checks whether the member exists.
fn checked_name(name: &str) -> Result<String> {
    if handshake::is_member_name(name) {
        return Ok(name.to_owned());
    }
    Err(Error::Invalid(format!(
        "{:?} is not a valid member name; `larder member list` shows all names",
        name.chars().take(64).collect::<String>()
    )))
}
