//! A resolver for tests that uses a table.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
};

use async_trait::async_trait;

use super::Resolver;

/// Resolves names from a table that tests can change at any time. Other names fail, and IP
/// addresses resolve to themselves. The table also sets the port, so that several nodes on one
/// machine can have different names and the same configured port.
#[derive(Debug, Default)]
pub struct TableResolver {
    hosts: Mutex<BTreeMap<String, Result<Vec<SocketAddr>, String>>>,
}

impl TableResolver {
    /// An empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the addresses of `host`. They replace the requested port.
    pub fn set(&self, host: &str, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.hosts().insert(host.into(), Ok(addresses.into_iter().collect()));
    }

    /// Makes `host` fail to resolve, with the reason `why`.
    pub fn refuse(&self, host: &str, why: &str) {
        self.hosts().insert(host.into(), Err(why.into()));
    }

    fn hosts(&self) -> MutexGuard<'_, BTreeMap<String, Result<Vec<SocketAddr>, String>>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Resolver for TableResolver {
    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
        match (self.hosts().get(host), host.parse::<IpAddr>()) {
            (Some(entry), _) => entry.clone(),
            (None, Ok(ip)) => Ok(vec![(ip, port).into()]),
            (None, Err(_)) => Err("there is no such name".into()),
        }
    }
}
