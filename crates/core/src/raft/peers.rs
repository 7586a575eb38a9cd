//! The other nodes: their addresses, the connections to them, and what this node tells them of
//! itself.
//!
//! # Connections
//! Each node has one connection for each [`TrafficClass`], so that a snapshot does not hold up
//! entries, and entries do not hold up votes. tonic connects when a connection is first used, and
//! reconnects when it breaks. Each time it asks the directory and resolves the name again
//! ([`Connector`]). Failures are not cached.
//!
//! Pings find a dead node within seconds, but not where they wait behind entries, a snapshot or
//! forwarded writes. The connections for these have a second one for the pings (`lifeline`).
//!
//! tonic keeps a living connection, even if its address now belongs to another node. So each call,
//! and the first frame of each stream, carries a [`header`](Peers::header) that names its
//! recipient. A call that reaches the wrong node is refused, and the sender disconnects
//! ([`Peers::note_refusal`]). `hello` also checks for that regularly ([`Peers::disconnect`]).
//!
//! Not here: checking the headers of others (`handshake`), and the stream of frequent calls
//! (`connection`, `calls`).

mod appends;
pub(super) mod calls;
pub(super) mod client;
pub(super) mod connection;
pub mod handshake;
pub(super) mod hello;
pub(super) mod lifeline;
pub(super) mod membership_request;
pub(super) mod messages;
pub(super) mod round_trips;

use std::{
    collections::HashMap,
    fmt::Debug,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message;
use tokio::{runtime::Handle, time::Instant};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};
use uuid::Uuid;

use self::{
    connection::Connection,
    handshake::{KnownBoots, NodeIdentity},
    lifeline::PeerConnector,
    round_trips::RoundTrips,
};
use super::{
    clock::SlewedClock,
    transactions::{fences::Fences, leader_runs::Runner},
};
use crate::{
    net::{Connector, DialTls, Resolver, UnaryCall},
    proto::{
        Unary,
        raft::{self as pb, peer_client::PeerClient},
    },
    state::highest_level,
    store::ClusterId,
    time::Clock,
};

/// The only Raft group of this release.
pub const GROUP: u32 = 0;
/// The most bytes in one message between nodes: an append of
/// [`super::storage::log::MAX_APPEND_BYTES`], or a single larger entry with a whole batch.
pub(crate) const MAX_MESSAGE_BYTES: usize = 16 * 1024 * 1024;

/// Tells where to reach a node. Asked for every new connection.
pub trait Directory: Debug + Send + Sync + 'static {
    /// `host:port` of the node's peer port.
    fn address(&self, name: &str) -> Option<String>;
}

impl Directory for std::collections::BTreeMap<String, String> {
    fn address(&self, name: &str) -> Option<String> {
        self.get(name).cloned()
    }
}

/// This node's identity, which does not change while the process runs.
#[derive(Debug)]
pub struct LocalNode {
    /// The node's name.
    pub name: String,
    /// The incarnation.
    pub incarnation: Uuid,
    /// The Raft id.
    pub raft_id: u64,
    /// How often the data directory was started, this start included.
    pub boot_counter: u64,
    /// A random number, which tells two copies of one volume apart.
    pub nonce: u64,
    /// `host:port` where clients connect.
    pub client_address: String,
    /// The memory limit in bytes; 0 if none.
    pub memory_limit_bytes: u64,
    /// The names of the configured seeds.
    pub seeds: Vec<String>,
}

/// Kinds of traffic that must not wait for one another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum TrafficClass {
    /// Entries.
    Append,
    /// Heartbeats, votes, Hello and read indexes: small and urgent. None waits for the state.
    Control,
    /// Whole snapshots.
    Snapshot,
    /// Entries and snapshots for a read replica.
    Replica,
    /// Clients' commands for the leader.
    Forward,
    /// All other calls, such as those of operators and of the Redis port.
    Other,
}

/// The other nodes, as this one reaches them.
#[derive(Debug)]
pub struct Peers {
    local_node: LocalNode,
    cluster: OnceLock<ClusterId>,
    clock: SlewedClock,
    directory: Arc<dyn Directory>,
    resolver: Arc<dyn Resolver>,
    tls: OnceLock<DialTls>,
    /// See [`Self::run_on`].
    runtime: OnceLock<Handle>,
    /// When a call to the wrong node last closed the connections, by node name.
    misdirected: Arc<Mutex<HashMap<String, Instant>>>,
    /// By node name and class of traffic.
    connections: Mutex<HashMap<String, HashMap<TrafficClass, Arc<Connection>>>>,
    boots: KnownBoots,
    /// The IP address that each node last called from, by name.
    seen_at: Arc<Mutex<HashMap<String, IpAddr>>>,
    /// The `host:port` that each member's clients connect to, by Raft id.
    client_addresses: Mutex<HashMap<u64, String>>,
    runner: Runner,
    fences: Fences,
    round_trips: RoundTrips,
}

/// The most names whose last address is remembered: far more than a cluster has.
const MAX_SEEN: usize = 256;

/// The minimum time between two disconnects because of refused calls.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);

/// The interval of pings. A node that does not answer a ping in this time is considered gone.
const KEEPALIVE: Duration = Duration::from_secs(1);
/// The timeout of a ping on a connection for bulk data. On a slow link, a ping waits behind up to a
/// window of data.
const BULK_KEEPALIVE: Duration = Duration::from_secs(90);
/// The HTTP/2 flow control window, in bytes.
const WINDOW: u32 = 8 * 1024 * 1024;

impl Peers {
    /// Creates the peers without connecting. `directory` gives a node's address, `resolver`
    /// resolves its name.
    pub fn new(
        local_node: LocalNode,
        clock: Arc<dyn Clock>,
        directory: Arc<dyn Directory>,
        resolver: Arc<dyn Resolver>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local_node,
            cluster: OnceLock::new(),
            clock: SlewedClock::new(clock),
            directory,
            resolver,
            tls: OnceLock::new(),
            runtime: OnceLock::new(),
            misdirected: Arc::default(),
            connections: Mutex::default(),
            boots: KnownBoots::new(),
            seen_at: Arc::default(),
            client_addresses: Mutex::default(),
            runner: Runner::default(),
            fences: Fences::default(),
            round_trips: RoundTrips::default(),
        })
    }

    /// Speaks TLS on all connections from now on.
    pub fn use_tls(&self, tls: DialTls) {
        // Only the start of the node sets it.
        let _ = self.tls.set(tls);
    }

    /// Runs the connections for heartbeats on this runtime. Otherwise each would run with its first
    /// caller, which may be on a thread that requests can block.
    pub fn run_on(&self, runtime: Handle) {
        let _ = self.runtime.set(runtime);
    }

    /// This node's identity.
    pub fn local_node(&self) -> &LocalNode {
        &self.local_node
    }

    /// Runs the transactions of clients while this node leads.
    pub fn runner(&self) -> &Runner {
        &self.runner
    }

    /// Numbers this node's messages with writes, and fences those of other nodes.
    pub(crate) fn fences(&self) -> &Fences {
        &self.fences
    }

    /// The round trip times to the other members.
    pub fn round_trips(&self) -> &RoundTrips {
        &self.round_trips
    }

    /// The replicated clock as this node reckons it.
    pub fn clock(&self) -> &SlewedClock {
        &self.clock
    }

    /// The cluster that this node is bound to, if any.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Records the address of a caller that says it is `name`. Used only to reach that node while
    /// its name does not resolve. Each call's handshake shows which node really answers.
    pub(crate) fn record_caller(&self, name: &str, from: IpAddr) {
        let mut seen = self.seen_at.lock();
        if seen.len() < MAX_SEEN || seen.contains_key(name) {
            seen.insert(name.to_owned(), from.to_canonical());
        }
    }

    /// The IP address that the node `name` last called from.
    pub fn last_ip(&self, name: &str) -> Option<IpAddr> {
        self.seen_at.lock().get(name).copied()
    }

    /// The `host:port` that a member's clients connect to, as it announced it. Empty if unknown.
    pub fn client_address_of(&self, raft_id: u64) -> String {
        if self.local_node.raft_id == raft_id {
            return self.local_node.client_address.clone();
        }
        let addresses = self.client_addresses.lock();
        addresses.get(&raft_id).cloned().unwrap_or_default()
    }

    /// Records the address that a member's clients connect to. A new address drops those of former
    /// members, so the number of addresses is bounded.
    pub(crate) fn record_client_address(
        &self,
        raft_id: u64,
        address: &str,
        is_member: impl Fn(u64) -> bool,
    ) {
        let mut addresses = self.client_addresses.lock();
        if addresses.get(&raft_id).is_none_or(|known| known != address) {
            addresses.retain(|id, _| is_member(*id));
            addresses.insert(raft_id, address.to_string());
        }
    }

    /// The latest start of each member, as this node knows it.
    pub fn boots(&self) -> &KnownBoots {
        &self.boots
    }

    /// The present `host:port` of a node; empty if unknown.
    pub fn address_of(&self, name: &str) -> String {
        self.directory.address(name).unwrap_or_default()
    }

    /// Binds this node to a cluster. Only the first call counts.
    pub fn bind(&self, cluster: ClusterId) {
        let _ = self.cluster.set(cluster);
    }

    /// This node's identity, in the form that the handshake compares.
    pub fn identity(&self) -> NodeIdentity {
        let me = &self.local_node;
        NodeIdentity {
            name: me.name.clone(),
            incarnation: me.incarnation,
            raft_id: me.raft_id,
            boot_counter: me.boot_counter,
            nonce: me.nonce,
        }
    }

    /// The header of a call. `to` is 0 if the Raft id of the receiver is not known yet.
    pub(crate) fn header(&self, to: u64) -> pb::PeerHeader {
        let (me, time) = (&self.local_node, self.clock.sample());
        pb::PeerHeader {
            cluster_id: self.cluster().map(|id| id.0.to_vec().into()).unwrap_or_default(),
            group: GROUP,
            from: Some(pb::Identity {
                name: me.name.clone(),
                incarnation: me.incarnation.as_bytes().to_vec().into(),
                raft_id: me.raft_id,
                boot_counter: me.boot_counter,
                nonce: me.nonce,
            }),
            to,
            feature_level: highest_level(),
            wall_clock_ms: time.wall.0,
            clock_ms: time.estimate.map_or(0, |clock| clock.0),
            memory_limit_bytes: me.memory_limit_bytes,
            client_address: me.client_address.clone(),
        }
    }

    /// A client for a node. `Err` is a sentence for the log.
    pub(crate) fn client(
        &self,
        name: &str,
        class: TrafficClass,
    ) -> Result<PeerClient<Channel>, String> {
        Ok(PeerClient::new(self.channel(name, class)?)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// A connection to a node. `Err` is a sentence for the log.
    pub(crate) fn channel(&self, name: &str, class: TrafficClass) -> Result<Channel, String> {
        Ok(self.connection(name, class)?.channel.clone())
    }

    fn connection(&self, name: &str, class: TrafficClass) -> Result<Arc<Connection>, String> {
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(name).and_then(|all| all.get(&class)) {
            return Ok(connection.clone());
        }
        let connection = Arc::new(Connection::new(self.dial(name, class)?));
        connections.entry(name.to_owned()).or_default().insert(class, connection.clone());
        Ok(connection)
    }

    /// Takes note of a failed call to a node, and disconnects if the call reached another node.
    ///
    /// Another node may have the address by now. tonic would keep that connection as long as it
    /// lives. After a disconnect, the next call resolves the name again.
    ///
    /// While a new member replaces a lost one, both have this name, and each call for the lost one
    /// is refused. So this disconnects rarely enough for the new member to get its connections.
    pub(crate) fn note_refusal(&self, name: &str, status: &Status) {
        if !handshake::is_misdirected(status) {
            return;
        }
        let mut misdirected = self.misdirected.lock();
        if misdirected.get(name).is_none_or(|last| last.elapsed() >= RECONNECT_INTERVAL) {
            misdirected.insert(name.to_owned(), Instant::now());
            drop(misdirected);
            self.disconnect(name);
        }
    }

    /// Drops the connections to a node. The next call connects again, and calls in progress
    /// continue.
    pub(crate) fn disconnect(&self, name: &str) {
        self.connections.lock().remove(name);
    }

    /// Creates a channel that connects at its first use. It tries the node's name, and also the IP
    /// address that the node last called from, because DNS may be stale.
    fn dial(&self, name: &str, class: TrafficClass) -> Result<Channel, String> {
        let directory = self.directory.clone();
        let named = name.to_string();
        let whereto = move || {
            directory.address(&named).ok_or_else(|| format!("node {named} has no known address"))
        };
        let address = whereto()?;
        let (seen_at, named) = (self.seen_at.clone(), name.to_owned());
        let seen = move || seen_at.lock().get(&named).copied();
        let (misdirected, named) = (self.misdirected.clone(), name.to_owned());
        // After a recent call to the wrong node, that IP address must not race with the name.
        let is_doubted = move || {
            misdirected.lock().get(&named).is_some_and(|at| at.elapsed() < 2 * RECONNECT_INTERVAL)
        };
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| format!("the address {address} of node {name} is not host:port: {e}"))?;
        let (timeout, has_lifelines) = match class {
            TrafficClass::Append | TrafficClass::Snapshot | TrafficClass::Forward => {
                (BULK_KEEPALIVE, true)
            }
            // No commit waits for a read replica, so its transfer may outlast a short outage.
            TrafficClass::Replica => (BULK_KEEPALIVE, false),
            TrafficClass::Control | TrafficClass::Other => (KEEPALIVE, false),
        };
        let connector = Connector::new(self.resolver.clone(), whereto)
            .or_where_seen(seen)
            .racing_unless(is_doubted)
            .with_tls(self.tls.get().cloned());
        let _runtime =
            self.runtime.get().filter(|_| class == TrafficClass::Control).map(Handle::enter);
        Ok(endpoint
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .connect_with_connector_lazy(PeerConnector { connector, has_lifelines }))
    }

    /// Checks that an answer comes from the incarnation that was asked, and from its latest start.
    /// Only then a vote or an acknowledgement counts: a copy of the member's data directory may run
    /// at its address.
    pub(crate) fn check_answer(
        &self,
        target: u64,
        from: Option<pb::Identity>,
    ) -> Result<(), String> {
        let from = from.ok_or("the answer has no sender")?;
        let checked =
            NodeIdentity::try_from(from).and_then(|from| self.boots().answered(target, &from));
        checked.map_err(|refusal| {
            tracing::warn!(
                reason = refusal.reason(),
                "ignored an answer from the wrong node: {refusal}"
            );
            refusal.to_string()
        })
    }
}

/// Calls a method with one message each way.
pub(crate) async fn call<Q: Unary>(channel: Channel, request: &Q) -> Result<Q::Answer, Status> {
    let answer = UnaryCall::new(request, MAX_MESSAGE_BYTES).send(channel, None).await?;
    Q::Answer::decode(answer)
        .map_err(|error| Status::internal(format!("the response cannot be read: {error}")))
}

#[cfg(test)]
mod tests;
