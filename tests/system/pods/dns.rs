//! A simulated DNS with the names of pods. Each pod can get different answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
};

use async_trait::async_trait;
use larder::net::Resolver;

/// The template of peer addresses. Its port is unused: a name resolves to an address with a port.
pub const PEER_TEMPLATE: &str = "larder-{name}.larder-headless:7401";

/// The address of each node, and the lookups that fail.
#[derive(Debug, Default)]
pub struct Dns(Mutex<Names>);

#[derive(Debug, Default)]
struct Names {
    addresses: BTreeMap<u32, SocketAddr>,
    /// Pairs of a pod and a node that the pod cannot resolve.
    cut: BTreeSet<(u32, u32)>,
    /// How many more lookups of each node fail, from any pod.
    refusals: BTreeMap<u32, usize>,
}

impl Dns {
    pub fn set(&self, ordinal: u32, address: SocketAddr) {
        self.names().addresses.insert(ordinal, address);
    }

    /// Removes the name of a stopped pod.
    pub fn remove(&self, ordinal: u32) {
        self.names().addresses.remove(&ordinal);
    }

    pub fn address(&self, ordinal: u32) -> SocketAddr {
        self.names().addresses[&ordinal]
    }

    /// Exchanges the addresses of two nodes.
    pub fn swap(&self, one: u32, other: u32) {
        let (a, b) = (self.address(one), self.address(other));
        self.set(one, b);
        self.set(other, a);
    }

    /// Keeps `by` from resolving `ordinal`. Existing connections stay open.
    pub fn cut(&self, by: u32, ordinal: u32) {
        self.names().cut.insert((by, ordinal));
    }

    /// Lets every pod resolve every node again.
    pub fn heal(&self) {
        self.names().cut.clear();
    }

    /// Makes the next `lookups` lookups of each of these nodes fail.
    pub fn refuse_first(&self, ordinals: &[u32], lookups: usize) {
        self.names().refusals = ordinals.iter().map(|ordinal| (*ordinal, lookups)).collect();
    }

    /// The number of lookups that will still fail.
    pub fn refusals_left(&self) -> usize {
        self.names().refusals.values().sum()
    }

    /// The resolver of the pod `by`.
    pub fn seen_by(self: &Arc<Self>, by: u32) -> Arc<dyn Resolver> {
        Arc::new(Seen { dns: self.clone(), by })
    }

    fn names(&self) -> MutexGuard<'_, Names> {
        self.0.lock().unwrap()
    }
}

#[derive(Debug)]
struct Seen {
    dns: Arc<Dns>,
    by: u32,
}

#[async_trait]
impl Resolver for Seen {
    async fn resolve(&self, host: &str, _: u16) -> Result<Vec<SocketAddr>, String> {
        let ordinal =
            host.strip_prefix("larder-").and_then(|rest| rest.strip_suffix(".larder-headless"));
        let ordinal: u32 = ordinal
            .and_then(|ordinal| ordinal.parse().ok())
            .ok_or(format!("unexpected host {host}"))?;
        let mut names = self.dns.names();
        if let Some(left) = names.refusals.get_mut(&ordinal).filter(|left| **left > 0) {
            *left -= 1;
            return Err("the name server is not ready".into());
        }
        if names.cut.contains(&(self.by, ordinal)) {
            return Err("the name server does not answer".into());
        }
        names
            .addresses
            .get(&ordinal)
            .map(|address| vec![*address])
            .ok_or("the name does not exist".into())
    }
}
