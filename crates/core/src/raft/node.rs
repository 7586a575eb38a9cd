//! One running Raft node, as `service`, `cluster` and `server` use it.
//!
//! # Purpose
//! A [`Node`] gives access to the parts of a running node: the state, the log, the other members
//! ([`Node::peers`]), the leader ([`Node::leader_view`], [`Node::client`]) and the proposer
//! ([`Node::propose`]). It also numbers this node's writes ([`Node::begin_write`]), takes
//! snapshots, purges the log, and stops openraft.
//!
//! # Invariants
//! - A node that is stopping begins no election, but still votes: the next leader may need its
//!   vote. It can win an election that has begun. Its exit is then like the death of a leader.
//! - openraft stops first and the log closes last, so nothing that was appended misses its sync.
//!
//! # Parts
//! Only these see the fields of a node: its start (`start`), its condition for operators (`status`,
//! `fingerprints`), its background `tasks`, its `peer_port`, large writes and full disks (`grants`,
//! `pieces`, `disk_admission`), and changes of the cluster (`membership`, `transfer`, `recover`).

mod disk_admission;
mod fingerprints;
mod grants;
pub(super) mod membership;
pub(super) mod peer_port;
pub(super) mod pieces;
pub(super) mod recover;
pub(super) mod start;
mod status;
mod tasks;
mod transfer;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use openraft::{ServerState, async_runtime::WatchReceiver, metrics::RaftMetrics};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout},
};
use uuid::Uuid;

use self::{
    disk_admission::RemovalAllowance,
    grants::Grants,
    pieces::decoded,
    tasks::{lag::LagDetector, read_lease::OwnLease},
};
use super::{
    leadership::view::LeaderView,
    options::Options,
    peers::{Peers, client::MemberClient, membership_request::PendingRequest},
    quorum::NO_QUORUM,
    replication::{
        access_hints::AccessHints, commit_news::CommitNews, proposal_queue::Priority,
        proposer::Proposer, tail::Tail,
    },
    storage::{
        snapshot_transfers::SnapshotTransfers,
        state_machine::{Raft, SharedState},
    },
    transactions::own_writes::OwnWrite,
    types::{Metrics, PeerNode, StoredMembership, TypeConfig},
};
use crate::{
    context::WriteDeadline,
    error::{Error, NodeRef, Result},
    state::{Applied, Command, Cost, codec::encode_command},
    store::{Log, is_read_replica},
    time::UnixMillis,
};

/// How long openraft may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a call to the leader looks for a new one.
const LEADER_POLL: Duration = Duration::from_millis(50);

/// A running Raft node.
pub struct Node {
    raft: Raft,
    metrics: Metrics,
    /// The replicated state.
    shared: Arc<SharedState>,
    log: Log,
    peers: Arc<Peers>,
    options: Options,
    leader_view: LeaderView,
    /// The read lease that this node holds as a follower.
    own_lease: OwnLease,
    proposer: Proposer,
    tail: Arc<Tail>,
    /// The queue of the reconciler, which changes the membership on the leader.
    membership_requests: mpsc::Sender<PendingRequest>,
    access_hints: Arc<AccessHints>,
    /// Briefly holds back requests that only announce a commit.
    commit_news: Arc<CommitNews>,
    /// The receivers of snapshots, which delay a purge of the log.
    transfers: Arc<SnapshotTransfers>,
    /// Whether this node leads and no majority has room on its disks (`full_disk`).
    majority_full: Arc<AtomicBool>,
    /// On the leader, the least data capacity among the disks of the other voters.
    voters_disk_capacity: AtomicU64,
    /// Limits the commands that the leader still accepts on a full disk.
    removal_allowance: RemovalAllowance,
    /// How many commands this node has refused because disks were full.
    disk_refusals: AtomicU64,
    grants: Grants,
    /// Held while the log is applied to a copy of the state, which may take much memory.
    turn_of_replay: Arc<tokio::sync::Mutex<()>>,
    /// Held while a large command is proposed in steps.
    turn_of_pieces: tokio::sync::Mutex<()>,
    /// Whether a quorum of the voters is caught up, as the leader last found (`lag`).
    quorum_caught_up: Arc<AtomicBool>,
    lag: Mutex<LagDetector>,
    /// When apply last made progress (`progress`).
    progressed_at: Mutex<Instant>,
    /// On the leader, the names of the members whose disks hang, by Raft id.
    hung_disks: Mutex<BTreeMap<u64, String>>,
    /// A restarted node does not vote before this time.
    votes_withheld_until: Instant,
    /// Set once the node steps down or stops. It then begins no election.
    stopping: AtomicBool,
    /// Set while the node asks to be removed from the cluster, and after its removal.
    leaving: AtomicBool,
    /// Set once that removal is committed.
    left: AtomicBool,
    /// Wakes `cluster::self_check` before its next round.
    self_check: Notify,
}

impl Node {
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The replicated state.
    pub fn state(&self) -> &Arc<SharedState> {
        &self.shared
    }

    /// Collects a hint for each key that a read touches.
    pub fn access_hints(&self) -> &AccessHints {
        &self.access_hints
    }

    /// The log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The tail: a fork of the state, to which the leader applies the rest of its log.
    pub fn tail(&self) -> &Arc<Tail> {
        &self.tail
    }

    /// The other nodes.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// How the node runs.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The leader, as this node knows it.
    pub fn leader_view(&self) -> &LeaderView {
        &self.leader_view
    }

    /// A client for calls to another member.
    pub fn client<'a>(&'a self, to: &'a NodeRef) -> MemberClient<'a> {
        MemberClient::new(&self.peers, to, Some(&self.metrics))
    }

    /// Whether this node believes that it leads.
    pub fn is_leader(&self) -> bool {
        self.leader_view.is_leader()
    }

    /// The term in which this node leads, once it has applied all entries of earlier terms.
    pub fn led_term(&self) -> Option<u64> {
        let term = self.metrics.borrow_watched().current_term;
        (self.is_leader() && self.shared.own_writes().term_from(0) == term).then_some(term)
    }

    /// Each other member, and whether it is a read replica.
    pub fn other_members(&self) -> Vec<(NodeRef, bool)> {
        let (me, members) = (self.peers.local_node().raft_id, self.effective_membership());
        let others = members.nodes().filter(|(id, _)| **id != me);
        let is_replica = |one: &PeerNode| is_read_replica(Uuid::from_bytes(one.incarnation));
        others
            .map(|(id, one)| (NodeRef { id: *id, name: one.name.clone() }, is_replica(one)))
            .collect()
    }

    /// The leader that this node knows. A dead leader stays until the next one is elected.
    pub fn leader(&self) -> Option<NodeRef> {
        self.leader_view.leader()
    }

    /// Waits until another node is known to lead.
    pub async fn until_replaced(&self, leader: &NodeRef) {
        while self.leader().is_none_or(|known| known.id == leader.id) {
            sleep(LEADER_POLL).await;
        }
    }

    /// The leader, if it gave a recent sign of life. See [`LeaderView::live_leader`].
    pub fn live_leader(&self) -> Option<NodeRef> {
        self.leader_view.live_leader()
    }

    /// The term on this node's disk. It has voted in no later one. openraft's metrics may lag.
    pub fn saved_term(&self) -> u64 {
        self.log.vote().map_or(0, |vote| vote.term)
    }

    /// Whether the node started so recently that it must not vote. See `start`.
    pub(crate) fn withholds_votes(&self) -> bool {
        Instant::now() < self.votes_withheld_until
    }

    /// Whether the node may lead. A node that is stopping may not, but still votes.
    pub(crate) fn may_lead(&self) -> bool {
        !self.withholds_votes() && !self.stopping.load(Ordering::Acquire)
    }

    /// Whether the node was asked to leave its cluster.
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Acquire)
    }

    /// Whether the node has left its cluster. No member answers it any more, and it waits to be
    /// stopped.
    pub fn has_left(&self) -> bool {
        self.left.load(Ordering::Acquire)
    }

    /// Waits until this node should ask the others at once whether it is still a member.
    pub async fn self_check_requested(&self) {
        self.self_check.notified().await;
    }

    /// A full copy of openraft's metrics. Too slow for the path of a request.
    pub(crate) fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.metrics.borrow_watched().clone()
    }

    /// The membership that counts for elections: the last one in the log, committed or not.
    pub(crate) fn effective_membership(&self) -> Arc<StoredMembership> {
        self.metrics.borrow_watched().membership_config.clone()
    }

    /// Records the address that a member's clients connect to. Only members' addresses are kept.
    pub fn record_client_address(&self, raft_id: u64, address: &str) {
        let members = self.effective_membership();
        let is_member = |id: u64| members.get_node(&id).is_some();
        self.peers.record_client_address(raft_id, address, is_member);
    }

    /// The replicated clock by now. The applied clock stands still between writes, but time goes
    /// on. Never below the applied clock.
    pub fn clock_estimate(&self) -> UnixMillis {
        let applied = self.shared.read().clock();
        let clock = self.peers.clock();
        let (state, term) = {
            let metrics = self.metrics.borrow_watched();
            (metrics.state, metrics.current_term)
        };
        let reckoned =
            if state == ServerState::Leader { clock.stamp(term) } else { clock.estimate() };
        reckoned.map_or(applied, |reckoned| reckoned.max(applied))
    }

    /// Whether this node refuses writes as the leader, because its disk or those of a majority are
    /// nearly full.
    pub fn refuses_writes(&self) -> bool {
        !self.log.free_space_ok() || self.majority_full.load(Ordering::Relaxed)
    }

    /// Proposes an encoded command on this node. The errors tell whether it may have been applied.
    ///
    /// # Errors
    /// `NotLeader` if this node does not lead. `ResourceExhausted` if it
    /// [refuses writes](Self::refuses_writes), unless the command removes data.
    pub async fn propose(
        &self,
        command: Bytes,
        cost: &Cost,
        deadline: WriteDeadline,
    ) -> Result<Applied> {
        self.propose_with(command, cost, Priority::Client, deadline).await
    }

    /// As [`Self::propose`], for a small command of the leader itself. It overtakes the writes of
    /// clients, and their queue cannot refuse it.
    pub async fn propose_own(&self, command: Bytes, deadline: Instant) -> Result<Applied> {
        let cost = self.cost_of(&decoded(&command)?);
        self.propose_with(command, &cost, Priority::Leader, WriteDeadline::at(deadline)).await
    }

    /// As [`Self::propose`], for a batch of transactions, which goes first after a
    /// [turn](Tail::turn).
    pub(crate) async fn propose_batch(
        &self,
        batch: &Command,
        deadline: WriteDeadline,
    ) -> Result<Applied> {
        let cost = self.cost_of(batch);
        self.propose_with(encode_command(batch), &cost, Priority::Batch, deadline).await
    }

    async fn propose_with(
        &self,
        command: Bytes,
        cost: &Cost,
        priority: Priority,
        deadline: WriteDeadline,
    ) -> Result<Applied> {
        if self.refuses_writes() && self.is_leader() {
            self.admit_on_full_disk(&command)?;
        }
        let _room = match (cost.published > 0).then(|| self.shared.outgoing_messages()).flatten() {
            Some(queue) => Some(Box::pin(queue.reserve(cost.published, deadline.begin_by)).await?),
            None => None,
        };
        let proposed = match self.needs_pieces(&command, cost) || self.evicts_many(&command, cost) {
            true => Box::pin(self.propose_in_steps(command, cost, deadline)).await,
            false => self.proposer.propose(command, cost.steps, priority, deadline).await,
        };
        proposed.map_err(|error| self.explain_timeout(error))
    }

    /// What a command would cost in this node's state.
    pub fn cost_of(&self, command: &Command) -> Cost {
        Cost::of(command, || self.state().read())
    }

    /// A write that times out in a queue means overload, unless the quorum is lost.
    pub(crate) fn explain_timeout(&self, error: Error) -> Error {
        match error {
            Error::DeadlineExceeded(_) if self.live_leader().is_none() => {
                Error::Unavailable(NO_QUORUM.into())
            }
            other => other,
        }
    }

    /// Numbers a new write, so that this node can find its outcome in the log. The caller must put
    /// the number into the command.
    pub fn begin_write(&self) -> OwnWrite {
        let term = self.metrics.borrow_watched().current_term;
        self.shared.own_writes().begin(term)
    }

    /// As [`Self::begin_write`], for a transaction that a node of another shard has numbered.
    /// `None` unless the number has the present [term](Self::write_term).
    pub fn begin_write_as(&self, number: crate::state::WriteNumber) -> Option<OwnWrite> {
        let term = self.metrics.borrow_watched().current_term;
        self.shared.own_writes().begin_as(term, number)
    }

    /// The term of a write that begins now.
    pub fn write_term(&self) -> u64 {
        self.shared.own_writes().term_from(self.metrics.borrow_watched().current_term)
    }

    /// Whether the leader of this term still leads, and has just given a sign of life.
    pub fn is_led_in(&self, term: u64) -> bool {
        let is_present = self.metrics.borrow_watched().current_term == term;
        is_present && (self.is_leader() || self.hears_leader())
    }

    /// Whether a leader has just given a sign of life.
    fn hears_leader(&self) -> bool {
        const JUST_NOW: Duration = Duration::from_millis(250);
        self.leader_view.silent_for().is_some_and(|silent| silent < JUST_NOW)
    }

    /// The leader, if it is another node that has just given a sign of life.
    pub fn leader_elsewhere(&self) -> Option<NodeRef> {
        let is_heard = !self.is_leader() && self.hears_leader();
        self.leader().filter(|leader| is_heard && leader.id != self.peers.local_node().raft_id)
    }

    /// How long ago this node last proposed an entry.
    pub fn proposed_nothing_for(&self) -> Duration {
        self.proposer.last_proposed().map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Proposes an entry without commands, which advances the replicated clock. Only a leader does.
    pub fn propose_empty(&self) {
        self.proposer.tick();
    }

    /// Stops openraft, then finishes and syncs the log.
    ///
    /// # Errors
    /// `Storage` if the last sync fails.
    pub async fn shutdown(&self) -> Result<()> {
        if let Err(error) = self.stop_raft().await {
            tracing::warn!("{error}");
        }
        let log = self.log.clone();
        tokio::task::spawn_blocking(move || log.close())
            .await
            .map_err(|e| Error::Storage(e.to_string()))?
            .map_err(|e| Error::Storage(format!("the last sync of the log failed: {e}")))
    }

    /// Stops openraft. The log stays open.
    pub(crate) async fn stop_raft(&self) -> Result<()> {
        self.stopping.store(true, Ordering::Release);
        match timeout(STOP_TIMEOUT, self.raft.shutdown()).await {
            // An openraft that failed has stopped already.
            Ok(_) => Ok(()),
            Err(_) => Err(Error::Storage(format!(
                "openraft did not stop within {} s",
                STOP_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Returns when the node must stop: a disk failed, or an invariant broke.
    pub async fn failed(&self) -> Error {
        tokio::select! {
            // openraft would learn of it only with the next write.
            error = self.log.failed() => {
                Error::Storage(format!("the log cannot be written: {error}"))
            }
            error = self.raft_failed() => error,
        }
    }

    /// Returns when openraft has stopped without being asked.
    async fn raft_failed(&self) -> Error {
        // This channel changes only with the vote, and closes with openraft's core. The metrics
        // change with each write.
        let mut core = self.raft.watch_vote_progress();
        while core.changed().await.is_ok() {}
        if self.stopping.load(Ordering::Acquire) {
            std::future::pending::<()>().await;
        }
        match &self.metrics.borrow_watched().running_state {
            Err(fatal) => Error::Storage(fatal.to_string()),
            Ok(()) => Error::Storage("the Raft core has stopped".into()),
        }
    }

    /// The voters, and the last index that each is known to have. Only the leader knows of the
    /// others.
    pub fn voters_and_matched(&self) -> (BTreeSet<u64>, BTreeMap<u64, u64>) {
        let metrics = self.metrics();
        let voters = metrics.membership_config.voter_ids().collect();
        let replication = metrics.replication.unwrap_or_default();
        let matched =
            replication.into_iter().filter_map(|(id, at)| Some((id, at?.index))).collect();
        (voters, matched)
    }

    /// Starts a snapshot of the applied state in the background.
    ///
    /// # Errors
    /// `Shutdown` if openraft has stopped.
    pub async fn trigger_snapshot(&self) -> Result<()> {
        self.raft.trigger().snapshot().await.map_err(|_| Error::Shutdown)
    }

    /// The index up to which the log may be purged: at most `wanted`, and less while a member still
    /// needs the entries that follow its snapshot.
    pub fn purgeable(&self, wanted: u64) -> u64 {
        let metrics = self.metrics.borrow_watched();
        let matched = metrics.replication.iter().flatten();
        let matched = matched.map(|(id, at)| (*id, at.as_ref().map(|at| at.index))).collect();
        self.transfers.allow(wanted, &matched)
    }

    /// Stops sending entries to members that delay the last purge. They get a snapshot instead.
    pub fn force_purge(&self) {
        self.transfers.force_purge();
    }

    /// Drops the log up to and including `index`, which a snapshot covers. openraft first waits for
    /// the members that are receiving these entries.
    pub async fn purge_to(&self, index: u64) {
        self.transfers.purge_wanted(index);
        // Only a stopped core refuses, and then the log no longer grows.
        drop(self.raft.trigger().purge_log(index).await);
    }

    /// The last index in the newest snapshot, and the last one purged from the log.
    pub fn snapshot_and_purged(&self) -> (Option<u64>, Option<u64>) {
        let metrics = self.metrics.borrow_watched();
        (metrics.snapshot.as_ref().map(|id| id.index), metrics.purged.as_ref().map(|id| id.index))
    }
}
