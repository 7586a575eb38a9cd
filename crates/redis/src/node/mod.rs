//! The state of a node that all its Redis clients share.
//!
//! - `clients` lists the clients, `pause` pauses them, and `wait_queues` orders the blocked ones.
//! - `pacing` keeps a busy client from delaying others.
//! - `stalls` tells how long commands have waited unseen, and `stopping` ends a graceful stop.
//! - `messages`: Pub/Sub, keyspace notifications and client-side caching.
//! - `script_cache` has the scripts, and `catalog` says who sees which `library` of functions.
//! - `command_stats` counts commands, and `costs` predicts the expensive ones.
//! - `topology` and `other_shards` know where clients of Redis Cluster reach the nodes.

pub(super) mod catalog;
pub(super) mod catalog_cache;
pub(crate) mod client_lists;
pub(super) mod clients;
pub(super) mod command_stats;
pub(super) mod costs;
pub(super) mod library;
pub(super) mod messages;
pub(super) mod other_shards;
pub(super) mod pacing;
pub(super) mod pause;
pub(super) mod script_cache;
pub(super) mod stalls;
pub(super) mod stopping;
pub(super) mod topology;
pub(super) mod wait_queues;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};

use self::{
    catalog_cache::CatalogCache,
    clients::Clients,
    command_stats::CommandStats,
    costs::Costs,
    messages::{channels::Channels, notifications::Notifications, tracking::Tracking},
    pause::Pauses,
    script_cache::Scripts,
    stalls::Stalls,
    stopping::PendingPops,
    topology::Topology,
    wait_queues::WaitQueues,
};
use crate::{
    admission::Admission,
    memory::Level,
    observe::Metrics,
    service::{Access, ClusterView, Consistency, Frontend},
};

/// The release whose commands clients may expect.
pub(crate) const REDIS_VERSION: &str = "7.4.0";
/// How often the commands are counted.
const RATE_INTERVAL: Duration = Duration::from_secs(1);

/// What all connections share.
pub(crate) struct Node {
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) cluster: Arc<dyn ClusterView>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) access: Arc<Access>,
    pub(crate) scripts: Scripts,
    pub(crate) libraries: CatalogCache,
    pub(crate) costs: Costs,
    pub(crate) command_stats: CommandStats,
    pub(crate) channels: Arc<Channels>,
    pub(crate) notifications: Arc<Notifications>,
    pub(crate) clients: Clients,
    pub(crate) lists: client_lists::ClientLists,
    pub(crate) tracking: Arc<Tracking>,
    pub(crate) wait_queues: Arc<WaitQueues>,
    pub(crate) pauses: Pauses,
    pub(crate) stalls: Stalls,
    pub(crate) pending_pops: PendingPops,
    /// How fresh reads are, except after READONLY.
    pub(crate) consistency: Consistency,
    /// The most connections.
    pub(crate) connections: usize,
    /// Set if the node serves clients of Redis Cluster.
    pub(crate) topology: Option<Topology>,
    pub(crate) started: Instant,
    pub(crate) rates: Rates,
    /// The most counted bytes of keys, sampled with the `rates`.
    pub(crate) peak_bytes: AtomicU64,
    /// Set once the node has begun to serve requests.
    pub(crate) has_begun: AtomicBool,
}

/// What the clients did in the last second.
#[derive(Debug, Default)]
pub(crate) struct Rates {
    pub(crate) commands: AtomicU64,
    pub(crate) read_bytes: AtomicU64,
    pub(crate) written_bytes: AtomicU64,
}

impl Node {
    /// Why the node does not serve requests yet.
    pub(crate) fn waits_for(&self) -> Option<String> {
        if self.has_begun.load(Relaxed) {
            return None;
        }
        let mut checks = self.cluster.checks().into_iter();
        let why = checks.find_map(|check| {
            check.failing.filter(|_| ["member", "open", "level"].contains(&check.name))
        });
        let loading = || "it has not caught up with the leader".to_owned();
        let why = why.or_else(|| self.cluster.is_loading().then(loading));
        self.has_begun.store(why.is_none(), Relaxed);
        why
    }

    /// Whether this node believes that it leads.
    pub(crate) fn leads(&self) -> bool {
        self.cluster.leader().is_some_and(|leader| leader.id == self.cluster.node().id)
    }

    /// Frees what the node has no memory for any more, and idle caches near its limit.
    pub(crate) async fn trim(&self) {
        /// A library is idle after so long.
        const IDLE: Duration = Duration::from_secs(1);
        let (mut level, mut trimmed) = (self.admission.ports.memory_level(), Instant::now());
        // The ports outlive this.
        while level.changed().await.is_ok() {
            self.tracking.trim();
            self.channels.trim();
            if *level.borrow() >= Level::Tight && trimmed.elapsed() >= IDLE {
                self.libraries.trim();
                trimmed = Instant::now();
            }
        }
    }

    /// Measures the `rates` for ever.
    pub(crate) async fn measure(&self) {
        let (traffic, rates) = (&self.metrics.redis, &self.rates);
        let count = || {
            [&traffic.commands, &traffic.read_bytes, &traffic.written_bytes].map(|one| one.get())
        };
        let (mut before, mut since) = (count(), Instant::now());
        loop {
            sleep(RATE_INTERVAL).await;
            let (now, seconds) = (count(), since.elapsed().as_secs_f64());
            let all = [&rates.commands, &rates.read_bytes, &rates.written_bytes];
            for (at, rate) in all.into_iter().enumerate() {
                rate.store(((now[at] - before[at]) as f64 / seconds).round() as u64, Relaxed);
            }
            let bytes = self.cluster.keyspaces().iter().map(|keyspace| keyspace.bytes).sum();
            self.peak_bytes.fetch_max(bytes, Relaxed);
            (before, since) = (now, Instant::now());
        }
    }
}
