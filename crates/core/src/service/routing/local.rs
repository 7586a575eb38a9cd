//! The cache of this node's own shard, which exists only once the node has joined its cluster.
//!
//! Clients may connect before that. Their requests fail with [`Error::Starting`].

use std::sync::Arc;

use futures::{
    FutureExt,
    future::{BoxFuture, ready},
};

use super::Router;
use crate::{
    error::{Error, Result},
    service::{Cache, ReplicaInfo},
};

impl Router {
    /// Starts serving the requests of this shard from `cache`. Only the first call counts.
    pub fn set_local(&self, cache: Arc<dyn Cache>) {
        let _ = self.local.set(cache);
    }

    /// The cache of this shard.
    ///
    /// # Errors
    /// [`Error::Starting`] while the node does not run.
    pub(super) fn local(&self) -> Result<&dyn Cache> {
        self.local.get().map(|cache| &**cache).ok_or_else(|| self.starting())
    }

    /// Calls the cache of this shard, and returns its future without another one around it.
    pub(super) fn call_local<'a, T: Send + 'a>(
        &'a self,
        call: impl FnOnce(&'a dyn Cache) -> BoxFuture<'a, Result<T>>,
    ) -> BoxFuture<'a, Result<T>> {
        self.local().map_or_else(|starting| ready(Err(starting)).boxed(), call)
    }

    /// What this node's replica says about itself.
    pub(in crate::service) fn replica(&self) -> &dyn ReplicaInfo {
        match self.local.get() {
            Some(cache) => cache.replica(),
            None => &NotRunning,
        }
    }

    /// The error while the node does not run.
    pub(super) fn starting(&self) -> Error {
        Error::Starting(
            self.waiting_for.borrow().clone().unwrap_or_else(|| "it is starting".into()),
        )
    }
}

/// The replica of a node that has not joined its cluster yet.
struct NotRunning;

impl ReplicaInfo for NotRunning {
    fn feature_level(&self) -> u32 {
        1
    }
}
