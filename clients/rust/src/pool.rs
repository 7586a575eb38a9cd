//! Chooses where to send a call: the known endpoints, the leader, and the order of attempts.
//!
//! An endpoint is *configured* by the caller, or *learned* from the member list. While calls are
//! made, the pool refreshes the members, the leader and the shards in the background.
//!
//! Invariants:
//! * Configured endpoints come first in the list and are never removed.
//! * The list is bounded.
//! * An endpoint that is down or not ready is still tried, but last (`health`).
//!
//! The known leader is only a preference. Any node accepts any call, so a wrong guess costs one
//! hop. With several shards, a call prefers the leader of its key's shard (`placement`).

use std::{
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, timeout};

use super::{
    ClientError, Endpoint, LeaderHint, Options, Shard,
    placement::Placement,
    remote::{ConnectFailure, Connection, Remote, ask, lock},
    slots::partition,
};
use crate::proto::{
    Unary,
    v1::{ListShardsRequest, MembersRequest, MembersResponse, StatusRequest},
};

/// Limit on endpoints learned from the members. Beyond it, the oldest is dropped.
const MAX_LEARNED: usize = 64;

/// How often to look up the leader while calls are made and none is known.
const REFRESH_UNKNOWN: Duration = Duration::from_millis(250);

/// How often to list the shards while one of them has no known leader. Listing them may itself take
/// this long.
const RELIST_UNKNOWN: Duration = Duration::from_secs(1);

/// Which node a call prefers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prefer {
    /// The leader.
    Leader,
    /// The leader of the shard that has this partition, if the keyspace is spread. Else the leader.
    Owner(u8),
    /// All nodes in turn.
    Any,
    /// The first configured endpoint that is up.
    First,
    /// The node with this id.
    Node(u64),
}

impl Prefer {
    /// For a call whose keys are all in the hash slot of `key`.
    pub(super) fn owner_of(key: &[u8]) -> Self {
        Self::Owner(partition(key))
    }
}

/// The endpoints of one cluster.
#[derive(Debug)]
pub(super) struct Pool {
    pub(super) options: Options,
    /// The only shard whose nodes are called; `None` for any.
    shard: Option<u32>,
    routes: Mutex<Routes>,
    /// The round-robin counter for `Prefer::Any`.
    turn: AtomicUsize,
    /// The same for discovery, which would otherwise make spread reads skip a node.
    discovery_turn: AtomicUsize,
}

/// What the pool has learned about the cluster.
#[derive(Debug, Default)]
struct Routes {
    /// Configured endpoints first.
    remotes: Vec<Arc<Remote>>,
    leader: Option<Arc<Remote>>,
    /// The id of the cluster and the endpoint that reported it first. All others must match.
    cluster: Option<(String, Endpoint)>,
    /// When the leader was last looked up or learned.
    leader_checked_at: Option<Instant>,
    placement: Placement,
    /// When to look for shards next; `None` before the first connection.
    list_at: Option<Instant>,
}

impl Routes {
    /// The leader for a call on this keyspace, if the call prefers one. Any shard's leader is
    /// better than none.
    fn leader(&self, prefer: Prefer, keyspace: &str) -> Option<&Arc<Remote>> {
        let partition = match prefer {
            Prefer::Leader => None,
            Prefer::Owner(partition) => Some(partition),
            Prefer::Any | Prefer::First | Prefer::Node(_) => return None,
        };
        self.placement.leader(keyspace, partition).or(self.leader.as_ref())
    }

    /// Looks for shards again after at most this time.
    fn list_within(&mut self, time: Duration) {
        self.list_at = self.list_at.map(|at| at.min(Instant::now() + time));
    }
}

impl Pool {
    pub(super) fn new(endpoints: Vec<Endpoint>, options: Options) -> Self {
        let connections = options.connections;
        let remotes = endpoints
            .into_iter()
            .map(|endpoint| Arc::new(Remote::new(endpoint, true, connections)))
            .collect();
        Self {
            options,
            shard: None,
            routes: Mutex::new(Routes { remotes, ..Routes::default() }),
            turn: AtomicUsize::new(0),
            discovery_turn: AtomicUsize::new(0),
        }
    }

    /// A pool that calls only the nodes of one shard. It starts with the configured endpoints and
    /// the shard's members. An endpoint that leads to another shard fails when it connects.
    pub(super) fn on_shard(&self, shard: &Shard) -> Self {
        let all = Self::new(self.configured(), self.options.clone());
        let pool = Self { shard: Some(shard.number), ..all };
        let mut routes = lock(&pool.routes);
        routes.cluster.clone_from(&lock(&self.routes).cluster);
        for member in &shard.members {
            let remote = pool.remote_of(&mut routes, member.node.id, &member.client_address);
            if let (Some(remote), Some(ip)) = (remote, member.last_ip) {
                remote.set_last_ip(ip);
            }
        }
        drop(routes);
        pool
    }

    pub(super) fn configured(&self) -> Vec<Endpoint> {
        let routes = lock(&self.routes);
        routes
            .remotes
            .iter()
            .filter(|remote| remote.configured)
            .map(|remote| remote.endpoint.clone())
            .collect()
    }

    /// The shard that owns a key, as far as it is known.
    pub(super) fn shard_of(&self, keyspace: &str, key: &[u8]) -> u32 {
        lock(&self.routes).placement.shard(keyspace, Some(partition(key)))
    }

    /// Number of known endpoints.
    pub(super) fn len(&self) -> usize {
        lock(&self.routes).remotes.len()
    }

    /// All endpoints in the order in which to try them, for a call on this keyspace.
    pub(super) fn order(&self, prefer: Prefer, keyspace: &str) -> Vec<Arc<Remote>> {
        self.order_by(&self.turn, prefer, keyspace)
    }

    fn order_by(&self, turn: &AtomicUsize, prefer: Prefer, keyspace: &str) -> Vec<Arc<Remote>> {
        let routes = lock(&self.routes);
        let mut order = routes.remotes.clone();
        if prefer == Prefer::Any {
            let turn = turn.fetch_add(1, Ordering::Relaxed) % order.len();
            order.rotate_left(turn);
        }
        let leader = routes.leader(prefer, keyspace);
        // The sort is stable: equals keep their configured or rotated order.
        order.sort_by_key(|remote| {
            let leads = match prefer {
                Prefer::Node(id) => remote.node_id() == Some(id),
                _ => leader.is_some_and(|leader| Arc::ptr_eq(leader, remote)),
            };
            let learned = !remote.configured && prefer != Prefer::Any;
            // An unready node still serves local reads and pages.
            let needs_quorum = !matches!(prefer, Prefer::First | Prefer::Node(_));
            (remote.is_down(), needs_quorum && remote.is_unready(), !leads, learned)
        });
        order
    }

    /// The endpoint of the leader that a call on this keyspace prefers, if known and ready.
    pub(super) fn leader(&self, prefer: Prefer, keyspace: &str) -> Option<Arc<Remote>> {
        let is_ready = |leader: &&Arc<Remote>| !leader.is_down() && !leader.is_unready();
        lock(&self.routes).leader(prefer, keyspace).filter(is_ready).cloned()
    }

    /// Opens an endpoint's connection with this index, and learns the members from the node.
    ///
    /// # Errors
    /// Why no connection could be made.
    pub(super) async fn connect(
        &self,
        remote: &Arc<Remote>,
        index: usize,
    ) -> Result<Connection, ConnectFailure> {
        let check = |members: &MembersResponse| self.check_cluster(&remote.endpoint, members);
        let (connection, hello) = remote.connect(index, &self.options, self.shard, check).await?;
        if let Some(members) = hello {
            self.learn(remote, members);
        }
        Ok(connection)
    }

    /// Rejects an endpoint of another cluster: mixing two clusters would scatter the data over
    /// both.
    fn check_cluster(
        &self,
        endpoint: &Endpoint,
        members: &MembersResponse,
    ) -> Result<(), ClientError> {
        let Some(id) =
            members.header.as_ref().map(|header| &header.cluster_id).filter(|id| !id.is_empty())
        else {
            return Ok(());
        };
        let mut routes = lock(&self.routes);
        match &routes.cluster {
            None => {
                routes.cluster = Some((id.clone(), endpoint.clone()));
                Ok(())
            }
            Some((known, _)) if known == id => Ok(()),
            Some((known, from)) => Err(ClientError::Invalid(format!(
                "{endpoint} belongs to the cluster {id}, {from} to {known}; list the endpoints of \
                 one cluster only"
            ))),
        }
    }

    /// Stores what a node reports about the members.
    pub(super) fn learn(&self, from: &Arc<Remote>, answer: MembersResponse) {
        if let Some(node) = answer.header.and_then(|header| header.node) {
            from.set_node_id(node.id);
        }
        let mut routes = lock(&self.routes);
        let now = Instant::now();
        routes.leader_checked_at = Some(now);
        if self.shard.is_none() {
            // Delay the first listing: a short-lived client never needs to know the shards.
            routes.list_at.get_or_insert(now + REFRESH_UNKNOWN);
        }
        let mut leader = None;
        for member in answer.members {
            let Some(node) = member.node else { continue };
            let remote = self.remote_of(&mut routes, node.id, &member.client_address);
            if let (Some(remote), Ok(ip)) = (&remote, member.last_ip.parse()) {
                remote.set_last_ip(ip);
            }
            if member.leader {
                remote.iter().for_each(|remote| routes.placement.set_leader(node.id, remote));
                leader = remote;
            }
        }
        let listed =
            |leader: &Arc<Remote>| routes.remotes.iter().any(|remote| Arc::ptr_eq(remote, leader));
        routes.leader = leader.filter(listed);
    }

    /// Stores where the keyspaces live, and the leaders of all shards.
    fn learn_shards(&self, shards: &[Shard]) {
        let mut routes = lock(&self.routes);
        routes.placement = Placement::new(shards);
        for shard in shards {
            let Some(leader) = shard.members.iter().find(|member| member.leader && shard.answers)
            else {
                routes.list_within(RELIST_UNKNOWN);
                continue;
            };
            let id = leader.node.id;
            if let Some(remote) = self.remote_of(&mut routes, id, &leader.client_address) {
                leader.last_ip.into_iter().for_each(|ip| remote.set_last_ip(ip));
                routes.placement.set_leader(id, &remote);
            }
        }
    }

    /// Stores the leader that an error names.
    pub(super) fn learn_leader(&self, hint: &LeaderHint) {
        let mut routes = lock(&self.routes);
        let remote =
            self.remote_of(&mut routes, hint.id, hint.address.as_deref().unwrap_or_default());
        if let Some(remote) = remote {
            routes.placement.set_leader(hint.id, &remote);
            routes.leader = Some(remote);
            routes.leader_checked_at = Some(Instant::now());
        }
    }

    /// Called when this endpoint does not lead or does not answer.
    pub(super) fn forget_leader(&self, remote: &Arc<Remote>) {
        let mut routes = lock(&self.routes);
        if routes.leader.as_ref().is_some_and(|leader| Arc::ptr_eq(leader, remote)) {
            routes.leader = None;
        }
        if routes.placement.forget(remote) {
            routes.list_within(REFRESH_UNKNOWN);
        }
    }

    /// Finds a node's endpoint by its id, then by its address. Adds the address if it is new.
    fn remote_of(&self, routes: &mut Routes, id: u64, address: &str) -> Option<Arc<Remote>> {
        let known = |remote: &&Arc<Remote>| remote.node_id() == Some(id);
        if let Some(remote) = routes.remotes.iter().find(known) {
            return Some(Arc::clone(remote));
        }
        let endpoint: Endpoint =
            address.parse().ok().filter(|endpoint: &Endpoint| !endpoint.is_unspecified())?;
        if let Some(remote) = routes.remotes.iter().find(|remote| remote.endpoint == endpoint) {
            return Some(Arc::clone(remote));
        }
        if !self.options.discover {
            return None;
        }
        let learned = routes.remotes.iter().filter(|remote| !remote.configured).count();
        if learned >= MAX_LEARNED
            && let Some(oldest) = routes.remotes.iter().position(|remote| !remote.configured)
        {
            let forgotten = routes.remotes.remove(oldest);
            // The leader must always be in the list.
            routes.leader.take_if(|leader| Arc::ptr_eq(leader, &forgotten));
            routes.placement.forget(&forgotten);
        }
        let remote = Arc::new(Remote::new(endpoint, false, self.options.connections));
        routes.remotes.push(Arc::clone(&remote));
        Some(remote)
    }

    /// Looks up the leader, the shards and failed endpoints in the background, if it is time.
    pub(super) fn refresh_if_due(self: &Arc<Self>) {
        let now = Instant::now();
        {
            let mut routes = lock(&self.routes);
            routes.remotes.iter().for_each(|remote| self.recheck(remote));
            if routes.list_at.is_some_and(|at| now >= at) {
                routes.list_at = now.checked_add(self.options.refresh.max(REFRESH_UNKNOWN));
                tokio::spawn(list_shards(Arc::downgrade(self)));
            }
            let period = match routes.leader {
                Some(_) => self.options.refresh,
                None => self.options.refresh.min(REFRESH_UNKNOWN),
            };
            match routes.leader_checked_at {
                Some(leader_checked_at) if now.duration_since(leader_checked_at) >= period => {
                    routes.leader_checked_at = Some(now)
                }
                // Not connected yet: connecting looks up the leader anyway.
                _ => return,
            }
        }
        tokio::spawn(refresh(Arc::downgrade(self)));
    }
}

/// Asks any connected node for the members and the leader.
async fn refresh(pool: Weak<Pool>) {
    let answered = ask_any(&pool, MembersRequest {}).await;
    if let (Some((remote, answer)), Some(pool)) = (answered, pool.upgrade()) {
        pool.learn(&remote, answer);
    }
}

/// Lists the shards, if there are several. It asks for the status first, because that waits
/// for no other node.
pub(super) async fn list_shards(pool: Weak<Pool>) {
    let Some((_, status)) = ask_any(&pool, StatusRequest {}).await else { return };
    let mut shards = Vec::new();
    if status.shards > 1 {
        let Some((_, answer)) = ask_any(&pool, ListShardsRequest {}).await else { return };
        shards.extend(answer.shards.into_iter().map(Shard::from));
    }
    if let Some(pool) = pool.upgrade() {
        pool.learn_shards(&shards);
    }
}

/// Asks one endpoint after the other, over existing connections, until one answers.
async fn ask_any<Q: Unary>(pool: &Weak<Pool>, request: Q) -> Option<(Arc<Remote>, Q::Answer)> {
    let order = pool.upgrade().map(|pool| pool.order_by(&pool.discovery_turn, Prefer::Any, ""))?;
    for remote in order {
        let Some(connection) = remote.existing() else { continue };
        let limit = pool.upgrade()?.options.connect_timeout;
        if let Ok(Ok(answer)) = timeout(limit, ask(connection.channel, &request)).await {
            return Some((remote, answer));
        }
    }
    None
}
