//! [`DeferredCache`]: the cache of a node that may not have joined its cluster yet.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, ready},
};
use tokio::sync::watch;

use crate::{
    error::{Error, Result},
    service::{Cache, Consistency, Ctx, ReplicaInfo, TxnResult},
    state::{Answer, Applied, Command, Query, WriteNumber},
};

/// Refuses requests, with the reason, until the node runs. Then it passes them on.
pub struct DeferredCache {
    cache: OnceLock<Arc<dyn Cache>>,
    waiting_for: watch::Receiver<Option<String>>,
}

impl DeferredCache {
    /// `waiting_for` has the reason why the node does not run yet.
    pub fn new(waiting_for: watch::Receiver<Option<String>>) -> Arc<Self> {
        Arc::new(Self { cache: OnceLock::new(), waiting_for })
    }

    /// Starts serving requests from `cache`. Only the first call counts.
    pub fn set(&self, cache: Arc<dyn Cache>) {
        let _ = self.cache.set(cache);
    }

    /// The error while the node does not run.
    pub(crate) fn starting(&self) -> Error {
        Error::Starting(
            self.waiting_for.borrow().clone().unwrap_or_else(|| "it is starting".into()),
        )
    }

    /// The future of the cache, without another one around it.
    fn pass_on<'a, T: Send + 'a>(
        &'a self,
        call: impl FnOnce(&'a dyn Cache) -> BoxFuture<'a, Result<T>>,
    ) -> BoxFuture<'a, Result<T>> {
        match self.cache.get() {
            Some(cache) => call(&**cache),
            None => ready(Err(self.starting())).boxed(),
        }
    }
}

impl Cache for DeferredCache {
    fn write<'a: 'f, 'f>(&'a self, command: Command, ctx: Ctx) -> BoxFuture<'f, Result<Applied>> {
        self.pass_on(|cache| cache.write(command, ctx))
    }

    fn run_on_leader<'a: 'f, 'f>(
        &'a self,
        commands: Bytes,
        caller: Option<WriteNumber>,
        ctx: Ctx,
    ) -> BoxFuture<'f, Result<TxnResult>> {
        self.pass_on(|cache| cache.run_on_leader(commands, caller, ctx))
    }

    fn commit_batch<'a: 'f, 'f>(
        &'a self,
        round: Command,
        term: u64,
        ctx: Ctx,
    ) -> BoxFuture<'f, Result<Applied>> {
        self.pass_on(|cache| cache.commit_batch(round, term, ctx))
    }

    fn read<'a: 'f, 'f>(
        &'a self,
        query: Query,
        consistency: Consistency,
        ctx: Ctx,
    ) -> BoxFuture<'f, Result<Answer>> {
        self.pass_on(|cache| cache.read(query, consistency, ctx))
    }

    fn read_at_call<'a: 'f, 'f>(&'a self, query: Query, ctx: Ctx) -> BoxFuture<'f, Result<Answer>> {
        self.pass_on(|cache| cache.read_at_call(query, ctx))
    }

    fn keyspace<'a: 'f, 'b: 'f, 'f>(
        &'a self,
        name: &'b str,
        ctx: Ctx,
    ) -> BoxFuture<'f, Result<u32>> {
        self.pass_on(|cache| cache.keyspace(name, ctx))
    }

    fn replica(&self) -> &dyn ReplicaInfo {
        match self.cache.get() {
            Some(cache) => cache.replica(),
            None => &NotRunning,
        }
    }
}

/// The replica of a node that has not joined its cluster yet.
struct NotRunning;

impl ReplicaInfo for NotRunning {
    fn feature_level(&self) -> u32 {
        1
    }
}
