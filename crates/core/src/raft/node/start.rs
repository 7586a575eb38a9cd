//! Starts a node: connects openraft with the log, the state, the network and the proposer.
//!
//! # Flow
//! The state is restored from the newest snapshot and the log. openraft is built over it. A founder
//! whose log is empty writes the founding membership. Then the tasks beside openraft start.
//!
//! # Invariants
//! - A restarted node neither votes nor stands for election during its first maximal election
//!   timeout. openraft renews the promise of a restarted follower, but lets a restarted leader vote
//!   and campaign at once. That could elect a leader while followers still hold read leases.
//! - The exception is a founder without an entry or a vote: openraft campaigns as soon as it has
//!   the founding membership. That node has neither led nor promised anything. It asks for term 1,
//!   which it cannot win once any leader was elected.
//!
//! # Not here
//! Choosing the founders (`cluster`), and when the node is ready to serve (`server`).

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use openraft::{
    Config, SnapshotPolicy,
    errors::{InitializeError, RaftError},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};

use super::{
    Node,
    disk_admission::RemovalAllowance,
    tasks::{
        failover, first_timestamp, full_disk,
        lag::{self, LagDetector},
        progress,
        read_lease::{self, OwnLease},
    },
};
use crate::{
    error::{Error, Result},
    observe::LeaseReads,
    raft::{
        leadership::view::LeaderView,
        milestones::Milestone,
        options::Options,
        peers::{Peers, membership_request::PendingRequest},
        reads::{acks::Acks, leases::grantor::Grantor, overdue::Overdue, reader::LeaderReads},
        replication::{
            access_hints::AccessHints,
            network::{MetricsCell, NetworkContext, NetworkFactory},
            proposer::{OnPropose, Proposer},
            tail::Tail,
        },
        storage::{
            log::{LogStorage, OnSynced},
            snapshot_transfers::SnapshotTransfers,
            state_machine::{OnSnapshot, Raft, SharedState, SnapshotDir, StateMachine},
        },
        window::Window,
    },
    store::{Log, Snapshots},
};

/// What a node reports to the rest of its process.
#[derive(Clone)]
pub struct Hooks {
    /// Called with the number of commands in each proposed entry.
    pub on_propose: OnPropose,
    /// Called with the number of commands that were synced to disk.
    pub on_synced: OnSynced,
    /// A snapshot was built, installed or sent.
    pub on_snapshot: OnSnapshot,
    /// Counts the reads that may use a read lease.
    pub lease_reads: LeaseReads,
    /// Takes requests to change the membership while this node leads.
    pub membership_requests: mpsc::Sender<PendingRequest>,
}

fn raft_config(options: &Options) -> Result<Config> {
    let never = 1 << 40;
    Config {
        cluster_name: "larder".into(),
        heartbeat_interval: options.heartbeat_ms,
        election_timeout_min: options.election_timeout_min_ms,
        election_timeout_max: options.election_timeout_max_ms,
        // A transfer to a dead member ends with its connection; a slow one may take its time.
        install_snapshot_timeout: 10 * 60 * 1000,
        // `service` decides by bytes when to take a snapshot and when to purge the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: never,
        purge_batch_size: 1,
        // A follower's apply may wait for memory. With a full channel, it answers no heartbeat.
        state_machine_channel_size: Some(1 << 16),
        // `storage::log` limits appends by bytes.
        max_payload_entries: 4096,
        replication_lag_threshold: never,
        enable_pre_vote: Some(true),
        // A restarted leader would campaign at once, while followers may still hold its leases.
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        ..Config::default()
    }
    .validate()
    .map_err(|e| {
        Error::Invalid(format!("the heartbeat and election timeouts do not fit together: {e}"))
    })
}

impl Node {
    /// Builds and starts a node over an open log. `booted_before` withholds its vote for one
    /// election timeout.
    ///
    /// # Errors
    /// `Invalid` if the timing is impossible or the data exceed the memory limit, `Storage` if the
    /// log or the snapshot cannot be read.
    pub async fn start(
        options: Options,
        peers: Arc<Peers>,
        log: Log,
        snapshots: Snapshots,
        hooks: Hooks,
        booted_before: bool,
    ) -> Result<Arc<Self>> {
        let unreadable =
            |why: String| Error::Storage(format!("the log or the snapshot cannot be read: {why}"));
        let term = log.vote().map_or(0, |vote| vote.term);
        Milestone::Start { member: peers.local_node().raft_id, term }.report();
        let shared = SharedState::new();
        let snapshots = SnapshotDir { snapshots, peers: peers.clone() };
        let machine =
            StateMachine::new(shared.clone(), log.clone(), snapshots, hooks.on_snapshot.clone());
        machine.restore().await.map_err(|error| match error.kind() {
            std::io::ErrorKind::OutOfMemory => Error::Invalid(error.to_string()),
            _ => unreadable(error.to_string()),
        })?;

        let network = NetworkContext {
            peers: peers.clone(),
            access_hints: Arc::new(AccessHints::new()),
            metrics_cell: MetricsCell::default(),
            acks: Arc::new(Acks::default()),
            grantor: Arc::new(Grantor::new(options.read_leases)),
            commit_news: Arc::default(),
            state: shared.clone(),
            on_snapshot: hooks.on_snapshot,
            transfers: Arc::new(SnapshotTransfers::default()),
            majority_full: Arc::default(),
            quorum_caught_up: Arc::default(),
        };
        let NetworkContext {
            access_hints,
            metrics_cell,
            acks,
            grantor,
            commit_news,
            transfers,
            majority_full,
            quorum_caught_up,
            ..
        } = network.clone();
        let proposed = Window::default();
        let raft = Raft::build(
            peers.local_node().raft_id,
            Arc::new(raft_config(&options)?),
            NetworkFactory::new(network),
            LogStorage::new(log.clone(), hooks.on_synced, proposed.clone()),
            machine,
        )
        .await
        .map_err(|e| unreadable(e.to_string()))?;
        let quiet = if booted_before { options.election_timeout_max_ms } else { 0 };
        raft.runtime_config().elect(!booted_before);
        raft.run();

        let metrics = raft.metrics();
        // Only this call sets it.
        let _ = metrics_cell.set(metrics.clone());
        let reads = LeaderReads {
            raft: raft.clone(),
            metrics: metrics.clone(),
            acks,
            grantor,
            state: shared.clone(),
            peers: peers.clone(),
            probes: Arc::default(),
            overdue: Overdue::new(peers.clone(), shared.clone()),
        };
        let (leader_view, streams_ended) =
            LeaderView::new(reads, peers.clone(), options.election_timeout_max_ms);
        let proposer = Proposer::start(
            raft.clone(),
            peers.clone(),
            access_hints.clone(),
            shared.key_locks().clone(),
            proposed,
            &options,
            hooks.on_propose,
        );
        let own_lease = OwnLease::new(peers.local_node().boot_counter, hooks.lease_reads);
        let node = Arc::new(Self {
            tail: Tail::new(shared.clone(), log.clone(), proposer.turns.clone()),
            raft,
            metrics,
            shared,
            log,
            peers,
            options,
            leader_view,
            own_lease,
            proposer,
            membership_requests: hooks.membership_requests,
            access_hints,
            commit_news,
            transfers,
            majority_full,
            quorum_caught_up,
            lag: Mutex::new(LagDetector::new()),
            progressed_at: Mutex::new(Instant::now()),
            voters_disk_capacity: u64::MAX.into(),
            removal_allowance: RemovalAllowance::default(),
            disk_refusals: 0.into(),
            grants: Default::default(),
            turn_of_replay: Default::default(),
            turn_of_pieces: Default::default(),
            hung_disks: Mutex::default(),
            votes_withheld_until: Instant::now() + Duration::from_millis(quiet),
            stopping: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
            left: AtomicBool::new(false),
            self_check: Notify::new(),
        });
        node.write_founding_membership().await?;
        tokio::spawn(first_timestamp::run(Arc::downgrade(&node)));
        tokio::spawn(failover::run(Arc::downgrade(&node), streams_ended));
        tokio::spawn(progress::run(Arc::downgrade(&node)));
        tokio::spawn(lag::run(Arc::downgrade(&node)));
        tokio::spawn(lag::measure_round_trips(Arc::downgrade(&node)));
        tokio::spawn(full_disk::run(Arc::downgrade(&node), node.votes_withheld_until));
        if node.options.read_leases {
            let election_timeout = Duration::from_millis(node.options.election_timeout_max_ms);
            tokio::spawn(read_lease::run(Arc::downgrade(&node), election_timeout));
        }
        Ok(node)
    }

    /// Writes the founding membership if the log is empty. Every founder writes the same entry.
    async fn write_founding_membership(&self) -> Result<()> {
        if self.options.founders.is_empty() {
            return Ok(());
        }
        let has_past =
            cfg!(debug_assertions) && (self.log.last().is_some() || self.saved_term() > 0);
        let written = self.raft.initialize(self.options.founders.clone()).await;
        debug_assert!(
            !(has_past && written.is_ok()),
            "a founder with an entry or a vote campaigns right after its restart"
        );
        match written {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => {
                Err(Error::Storage(format!("the initial membership cannot be written: {error}")))
            }
        }
    }
}
