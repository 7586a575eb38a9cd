//! The servers of a `larder bench` run with the Redis protocol: the given ones, or all nodes of a
//! Redis Cluster. Opens the connections for the load, and keeps their slot map up to date.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures::future::{join_all, select_ok};
use tokio::time::sleep;

use crate::{
    bench::{ErrorKind, RedisTarget, Routed, Routes},
    client::Endpoint,
    cmd::{Failure, transfer::import::SlotMap},
    error::Error,
    net::HostPort,
    state::SLOTS,
};

/// The least time between two requests for the slot map.
const REFRESH_PAUSE: Duration = Duration::from_millis(100);

/// The servers of a run, and which of them owns each hash slot.
pub(super) struct RedisServers {
    /// Each server's address, and a control connection that carries no load.
    pub(super) servers: Vec<(Endpoint, RedisTarget)>,
    /// The address that each of `servers` announces. Empty unless they form a Redis Cluster.
    announced: Vec<HostPort>,
    /// For each hash slot, the index of its primary in `servers`. All senders share this table.
    pub(super) routes: Arc<Routes>,
}

impl RedisServers {
    /// Connects to the given servers. If the first one is a node of a Redis Cluster, the nodes that
    /// it lists replace the others.
    pub(super) async fn discover(
        addresses: &[String],
        open: impl AsyncFn(&str) -> Result<RedisTarget, Failure>,
    ) -> Result<Self, Failure> {
        let mut all = Self { servers: Vec::new(), announced: Vec::new(), routes: Arc::default() };
        for address in addresses {
            all.servers.push((address.parse()?, open(address).await?));
        }
        let seed = all.servers.first().map(|(_, seed)| seed);
        let seed = seed.ok_or_else(|| Error::Invalid("at least one endpoint is needed".into()))?;
        if !seed.info().await.is_ok_and(|info| info.text("cluster_enabled") == Some("1")) {
            return Ok(all);
        }
        let map = slot_map(seed).await.map_err(|kind| {
            Error::Unavailable(format!(
                "{} refuses CLUSTER NODES ({kind}); allow this user to run it",
                addresses[0]
            ))
        })?;
        all.servers.clear();
        let connect = async |node: &HostPort| {
            // The given address may be the only one that leads to this node.
            let is_seed = map.myself.as_ref() == Some(node);
            let address = if is_seed { addresses[0].clone() } else { node.to_string() };
            Ok::<_, Failure>((address.parse::<Endpoint>()?, open(&address).await?))
        };
        for (node, server) in map.nodes.iter().zip(join_all(map.nodes.iter().map(connect)).await) {
            // Skip an unreachable replica, which the load does not need. A primary must connect.
            if server.is_ok() || map.primaries.iter().any(|primary| primary.server == *node) {
                all.servers.push(server?);
                all.announced.push(node.clone());
            }
        }
        if map.primaries.is_empty() {
            let why = "the Redis Cluster has no primary with hash slots; see CLUSTER NODES";
            return Err(Error::Unavailable(why.into()).into());
        }
        all.route_by(&map);
        Ok(all)
    }

    pub(super) fn is_cluster(&self) -> bool {
        !self.announced.is_empty()
    }

    /// Opens the connections of the load's sender number `index`. In a Redis Cluster, it connects
    /// to each primary. Otherwise it connects to one server, chosen round-robin.
    pub(super) async fn sender(&self, index: usize) -> Result<Routed<RedisTarget>, Error> {
        let own = index % self.servers.len();
        let servers = if self.is_cluster() { &self.servers[..] } else { &self.servers[own..=own] };
        let mut targets = Vec::new();
        for (position, (endpoint, server)) in servers.iter().enumerate() {
            // The new target connects at its first use. `PING` makes it connect before the run.
            let target = server.beside();
            if self.routes.has_slots(position) {
                target.ask(&[b"PING"]).await.map_err(|kind| {
                    Error::Unavailable(format!(
                        "{endpoint} refuses connection {} ({kind}); use fewer --connections",
                        index + 1
                    ))
                })?;
            }
            targets.push(target);
        }
        Ok(Routed::new(targets, self.routes.clone()))
    }

    /// Reads the slot map again whenever an operation fails.
    pub(super) async fn follow(&self) -> Infallible {
        loop {
            self.routes.until_stale().await;
            // All nodes at once, because a dead one may not reply for a long time.
            let requests = self.servers.iter().map(|(_, server)| Box::pin(slot_map(server)));
            if let Ok((map, _)) = select_ok(requests).await {
                self.route_by(&map);
            }
            sleep(REFRESH_PAUSE).await;
        }
    }

    /// Updates `routes` from a slot map. A slot without a known primary goes to the first server.
    fn route_by(&self, map: &SlotMap) {
        let index = |server| self.announced.iter().position(|known| known == server);
        let indexes: Vec<_> = map.primaries.iter().map(|primary| index(&primary.server)).collect();
        let owner = |slot| map.owner(slot).and_then(|primary| indexes[primary]).unwrap_or(0);
        self.routes.set((0..SLOTS).map(owner).collect());
    }
}

async fn slot_map(server: &RedisTarget) -> Result<SlotMap, ErrorKind> {
    Ok(SlotMap::parse(&String::from_utf8_lossy(&server.ask(&[b"CLUSTER", b"NODES"]).await?)))
}
