//! Routing: takes each request to the shard that has its keyspace.
//!
//! The replicated state decides who has a keyspace (`state::shards`). A node asks its own state
//! first. If that names another shard, the node forwards the request, and that shard's state has
//! the last word. So an outdated table costs a hop, and never gives a wrong answer.
//!
//! | file | its job |
//! |---|---|
//! | `routed`, `forward` | the cache above all shards; where a keyspace is, and how to get there |
//! | `local` | the cache of this shard; refusals until the node runs |
//! | `writes`, `claims`, `changes` | writes, leases and watches on other shards |
//! | `sessions` | sessions of shard 0 on the other shards |
//! | `propagation` | waits until every owner has a change of a keyspace |
//! | `messages` | channels and Redis clients on other shards |
//! | `link`, `links` | calls to one node of another shard; which of its nodes to call |
//! | `nearest`, `outages` | which node gets `local` reads; refusals while a shard is down |
//! | `lost_replies` | what became of a write whose reply is lost |
//! | `frames`, `wire`, `inbound` | the bytes of calls; how calls arrive |
//! | `reports`, `learning` | what shards say about themselves; how the table follows that |
//! | `obstacles`, `missing`, `disks`, `cross_slots` | parts of a report |
//! | `keyspaces`, `databases` | the keyspaces of all shards; the databases, which no table lists |
//! | `listings` | the keyspaces that each shard knew at one of its revisions |
//! | `owners` | the owners of partitions, for clients of Redis Cluster |
//! | `level_gate` | keeps applications away from data below the lowest serving feature level |
//! | `fencing` | keeps requests away from a cluster that was replaced |
//! | `takeover`, `contacts` | whether a recovered cluster may serve; the evidence against that |
//! | `losses` | keyspaces that begin empty after a loss of data |
//!
//! # Invariants
//! - The node of the client checks its rights. Only nodes may make calls.
//! - A node never forwards a call. It names the shard, and the caller goes there.
//! - A write is sent again only if it had no effect.
//!
//! # Not here
//! Moves (`placement`), requests that need several shards (`cross_shard`), and the other end of a
//! call (`answering`).

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use self::{
    cross_slots::CrossSlots, inbound::Capacity, links::Links, messages::RunRedis, reports::Heard,
};
use crate::{
    admission::ResponseBudget,
    error::{Error, Result},
    history::History,
    net::{DialTls, Resolver},
    raft::{Node, PeerHost},
    service::{Cache, KeyspaceName},
    state::{MAX_SHARDS, PartitionMap, ShardTable, database_id},
};

pub(super) mod changes;
mod claims;
mod contacts;
mod cross_slots;
mod databases;
pub(super) mod disks;
mod fencing;
pub(super) mod forward;
pub(super) mod frames;
pub(super) mod inbound;
pub(super) mod keyspaces;
pub(super) mod learning;
mod level_gate;
pub(super) mod link;
mod links;
mod listings;
mod local;
mod losses;
mod lost_replies;
pub(super) mod messages;
mod missing;
mod nearest;
pub(super) mod obstacles;
pub(super) mod outages;
pub(super) mod owners;
mod propagation;
pub(super) mod reports;
pub(super) mod routed;
mod sessions;
mod takeover;
pub(super) mod wire;
mod writes;

/// A node's settings for shards, and the services that its router needs.
pub struct ShardOptions {
    /// The number of its own shard.
    pub number: u32,
    /// Client addresses of all shards; empty if there is only one.
    pub addresses: BTreeMap<u32, Vec<String>>,
    /// Whether a drain may evict keys.
    pub drain_evicts: bool,
    /// The names in the setting `keyspaces`.
    pub declared: Vec<String>,
    /// Resolves the host names in the addresses of other shards.
    pub resolver: Arc<dyn Resolver>,
    /// TLS for connections to other nodes.
    pub tls: Option<DialTls>,
    /// The most bytes of large messages from other shards that are in use, in each direction.
    pub message_bytes: usize,
    /// The events of this node.
    pub history: History,
}

/// Knows where each keyspace is, and calls the other shards.
pub struct Router {
    /// The number of this node's shard.
    pub(super) number: u32,
    /// The client addresses of all shards, from the settings.
    pub(super) configured: BTreeMap<u32, Vec<String>>,
    pub(super) host: Arc<PeerHost>,
    /// The cache of this shard, once the node runs.
    local: OnceLock<Arc<dyn Cache>>,
    /// The reason why the node does not run yet.
    waiting_for: watch::Receiver<Option<String>>,
    /// Whether there are other shards. Without any, requests do not look at the table.
    pub(super) are_several: AtomicBool,
    /// Whether this node has heard that its cluster was replaced.
    is_replaced: AtomicBool,
    /// Whether this node has given up the takeover of its recovered cluster.
    is_abandoned: AtomicBool,
    contacts: contacts::Contacts,
    pub(super) links: Links,
    local_reads: nearest::LocalReads,
    /// The memory budgets for incoming calls.
    pub(super) calls: Capacity,
    /// The last report of each other shard.
    pub(super) heard: Mutex<BTreeMap<u32, Heard>>,
    /// For each shard, when this node last asked for a table that it has then learned.
    learned: [tokio::sync::Mutex<Option<Instant>>; MAX_SHARDS as usize],
    /// For each shard that is down, when a request last asked whether it is back.
    probed: [tokio::sync::Mutex<Option<Instant>>; MAX_SHARDS as usize],
    pub(super) obstacles: obstacles::Obstacles,
    pub(super) drain_evicts: bool,
    /// The declared keyspaces by name, each with the reason of its last refusal.
    declared: Mutex<BTreeMap<String, String>>,
    /// The fixed ids of the databases that have one of these names.
    declared_databases: Vec<u32>,
    cross_slots: CrossSlots,
    pub(super) run_redis: OnceLock<RunRedis>,
    pub(super) history: History,
}

impl Router {
    /// The router of the node behind `host`. Until [`Self::set_local`], it refuses the requests of
    /// its own shard with the reason in `waiting_for`.
    pub fn new(
        options: ShardOptions,
        host: Arc<PeerHost>,
        waiting_for: watch::Receiver<Option<String>>,
    ) -> Arc<Self> {
        let ShardOptions {
            number,
            addresses,
            drain_evicts,
            declared,
            resolver,
            tls,
            message_bytes,
            history,
        } = options;
        Arc::new(Self {
            number,
            are_several: AtomicBool::new(addresses.len() > 1),
            is_replaced: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            contacts: contacts::Contacts::default(),
            configured: addresses,
            host,
            local: OnceLock::new(),
            waiting_for,
            links: Links::new(resolver, tls, ResponseBudget::new(message_bytes)),
            local_reads: nearest::LocalReads::default(),
            calls: Capacity::new(message_bytes),
            heard: Mutex::default(),
            learned: Default::default(),
            probed: Default::default(),
            obstacles: obstacles::Obstacles::default(),
            drain_evicts,
            declared_databases: declared.iter().filter_map(|name| database_id(name)).collect(),
            declared: Mutex::new(declared.into_iter().map(|name| (name, String::new())).collect()),
            cross_slots: CrossSlots::default(),
            run_redis: OnceLock::new(),
            history,
        })
    }

    /// The number of this node's shard.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Whether the installation has other shards.
    pub fn are_several(&self) -> bool {
        self.are_several.load(Relaxed)
    }

    /// The addresses of all shards, this one included. Empty if there was never another one.
    fn addresses(&self) -> BTreeMap<u32, Vec<String>> {
        let of_table = self.with_table(|table| table.addresses().clone());
        self.configured.clone().into_iter().chain(of_table.into_iter().flatten()).collect()
    }

    /// The numbers of the other shards.
    pub(super) fn others(&self) -> Vec<u32> {
        self.addresses().into_keys().filter(|shard| *shard != self.number).collect()
    }

    /// The numbers of all shards, in order.
    pub fn numbers(&self) -> Vec<u32> {
        let mut all = [self.others(), vec![self.number]].concat();
        all.sort_unstable();
        all
    }

    /// The id of the installation: that of the first cluster of shard 0. `None` while this node
    /// does not know it.
    pub fn installation(&self) -> Option<[u8; 16]> {
        if let Some(id) = self.with_table(ShardTable::installation) {
            return id;
        }
        // Another cluster has its table before it opens.
        let is_open = || self.node().is_ok_and(|node| node.state().summary().is_open);
        let is_first = self.configured.len() <= 1 || self.number == 0 && is_open();
        self.host.peers().cluster().filter(|_| is_first).map(|cluster| cluster.0)
    }

    pub(super) fn node(&self) -> Result<&Arc<Node>> {
        self.host.node().ok_or_else(|| self.starting())
    }

    /// Looks at the table that this node has applied; `None` if there is none.
    pub(super) fn with_table<T>(&self, look: impl FnOnce(&ShardTable) -> T) -> Option<T> {
        self.host.node()?.state().summary().shard_table.as_deref().map(look)
    }

    /// The shard that has a keyspace, as far as this node knows.
    pub fn shard_of(&self, keyspace: u32) -> u32 {
        self.with_table(|table| table.placement(keyspace).map(|one| one.shard))
            .flatten()
            .unwrap_or(0)
    }

    /// The shard that has a key, as far as this node knows, also if the keyspace is spread.
    pub fn shard_of_key(&self, keyspace: u32, key: &[u8]) -> u32 {
        let map = self.partition_map(keyspace);
        map.map_or_else(|| self.shard_of(keyspace), |map| map.owner_of_key(key))
    }

    /// The shard that has a partition, or the whole keyspace if that is not spread.
    pub(crate) fn owner_of(&self, keyspace: u32, partition: u8) -> u32 {
        let map = self.partition_map(keyspace);
        map.map_or_else(|| self.shard_of(keyspace), |map| map.owner(partition))
    }

    /// Where the partitions of a keyspace are, as far as this node knows; `None` unless it is
    /// spread.
    pub fn partition_map(&self, keyspace: u32) -> Option<Arc<PartitionMap>> {
        self.host.node()?.state().read().partition_map(keyspace).cloned()
    }

    /// The id of a keyspace that this node knows. It checks no rights.
    pub(crate) fn id_of(&self, keyspace: &KeyspaceName) -> Option<u32> {
        keyspace.other().map_or(Some(0), |name| self.host.node()?.state().read().resolve(name))
    }
}

/// The error for bytes from another shard that make no sense.
pub(super) fn unreadable(why: impl std::fmt::Display) -> Error {
    Error::OutcomeUnknown(format!("a message between shards cannot be read: {why}"))
}
