//! [`KeyspaceList`]: the keyspaces of all shards, with their hits and misses.

use futures::future::OptionFuture;
use tokio::time::Instant;

use crate::{
    error::Result,
    service::{ClusterView, Ctx, Frontend, queries::ListKeyspaces},
    state::KeyspaceInfo,
    time::UnixMillis,
};

/// The keyspaces that a caller may use.
#[derive(Debug)]
pub struct KeyspaceList {
    /// The revision of this node's shard.
    pub revision: u64,
    /// The replicated clock at that revision.
    pub clock: UnixMillis,
    /// Sorted by name.
    pub keyspaces: Vec<KeyspaceUsage>,
    /// The members whose hits and misses are missing.
    pub unanswered: Vec<String>,
}

/// A keyspace, where it is, and how often it was read.
#[derive(Debug)]
pub struct KeyspaceUsage {
    /// Its settings and counts.
    pub info: KeyspaceInfo,
    /// Its shard, or that of its first partition.
    pub shard: u32,
    /// Whether it has partitions.
    pub is_spread: bool,
    /// The reads that found their key.
    pub hits: u64,
    /// The other reads.
    pub misses: u64,
}

impl KeyspaceList {
    /// Asks all shards, and the members of this one.
    ///
    /// # Errors
    /// As [`Frontend::query`].
    pub async fn gather(frontend: &Frontend, cluster: &dyn ClusterView, ctx: Ctx) -> Result<Self> {
        let begun = Instant::now();
        let router = frontend.sharded();
        let elsewhere = OptionFuture::from(router.map(|router| router.survey(ctx))).await;
        let answer = frontend.query(ListKeyspaces {}, ctx.remaining(begun)).await?;
        let mut reads = cluster.reads(ctx.remaining(begun)).await;
        let mut elsewhere = elsewhere.unwrap_or_default();
        reads.unanswered.append(&mut elsewhere.unanswered);
        let keyspaces = answer.found.into_iter().map(|info| {
            let shard = router.map_or(0, |router| router.first_owner(info.id));
            let spread = cluster.router().is_some_and(|all| all.is_spread(info.id));
            let (here, there) = (reads.of(info.id), elsewhere.of(info.id));
            let (hits, misses) = match shard == cluster.shard() {
                _ if spread => (here.hits + there.hits, here.misses + there.misses),
                true => (here.hits, here.misses),
                false => (there.hits, there.misses),
            };
            KeyspaceUsage { info, shard, is_spread: spread, hits, misses }
        });
        let keyspaces = keyspaces.collect();
        Ok(Self {
            revision: answer.revision,
            clock: answer.clock,
            keyspaces,
            unanswered: reads.unanswered,
        })
    }
}
