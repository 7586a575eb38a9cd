//! An operator drops a spread keyspace during faults, and creates it again. Once the drop is
//! acknowledged, no node may use the old keys: its writes would vanish with them.

use std::time::Duration;

use futures::future::join_all;
use larder::proto::v1::{self as pb, batch_operation::Operation, batch_result::Result as Reply};
use rand::{random, random_range};
use tonic::Code;

use super::report;
use crate::{
    harness::{Installation, PATIENCE, Rpc, only},
    shards::support::*,
};

/// Enough that one of the first partitions to move has a key.
const KEYS: usize = 64;
/// The value of each key before the drop. Later increments do not reach it.
const OLD: i64 = 1000;

pub struct SpreadDrop {
    /// Each drop has its own name, because a request without a reply may still take effect.
    name: String,
    shards: u32,
    clients: Vec<Rpc>,
}

impl SpreadDrop {
    /// Creates the keyspace, and lets its first keys move. The installation must have no fault.
    /// `None` if a request fails.
    pub async fn prepare(all: &Installation) -> Option<Self> {
        let (name, shards) = (format!("spread-{}", random::<u32>()), all.shards.len() as u32);
        let this = Self { name, shards, clients: all.nodes().map(only).collect() };
        this.create().await?;
        let writes = (0..KEYS).map(|key| Operation::Set(set(&this.name, key, OLD)));
        let written = this.client().batch(writes.collect(), PATIENCE).await.ok()?;
        written.iter().all(|one| matches!(one.result, Some(Reply::Set(_)))).then_some(())?;
        all.begin_spread(&this.name).await.ok()?;
        for _ in 0..20 {
            endure(Duration::from_millis(150)).await;
            let listed = all.list(0).await.unwrap_or_default();
            let places = Installation::places(&listed, &this.name);
            if places.iter().filter(|(_, found)| found.keys > 1).count() > 1 {
                break;
            }
        }
        Some(this)
    }

    pub async fn run(self) {
        self.drop_keyspace().await;
        report(format!("DropSpread of {}", self.name));
        tokio::join!(self.assert_no_old_key(), async {
            self.create().await;
            self.assert_no_old_key().await;
        });
        self.drop_keyspace().await;
    }

    fn client(&self) -> &Rpc {
        &self.clients[random_range(0..self.clients.len())]
    }

    async fn create(&self) -> Option<()> {
        let (name, shard) = (self.name.clone(), random_range(0..self.shards));
        let request = pb::CreateKeyspaceRequest { name, shard, ..Default::default() };
        self.client().call(request).await.ok().map(drop)
    }

    async fn drop_keyspace(&self) {
        let patience = Patience::new(2 * PATIENCE);
        let request = pb::DropKeyspaceRequest { name: self.name.clone() };
        while let Err(failure) = self.client().call(request.clone()).await
            && failure.code != Code::NotFound
        {
            assert!(patience.lasts(), "{} cannot be dropped: {failure}", self.name);
            endure(Duration::from_millis(200)).await;
            back_off().await;
        }
    }

    /// Reads and writes through all nodes. A paused node finds the requests as soon as it resumes.
    async fn assert_no_old_key(&self) {
        let name = &self.name;
        let read = |key: usize| Operation::Get(get(name, key));
        let write = |key: usize| Operation::Increment(increment(name, &key.to_string(), None));
        let batches: [Vec<_>; 2] = [(0..KEYS).map(read).collect(), (0..KEYS).map(write).collect()];
        let requests = self.clients.iter().flat_map(|client| {
            batches.iter().map(|batch| client.batch(batch.clone(), 10 * A_WHILE))
        });
        for one in join_all(requests).await.into_iter().flatten().flatten() {
            let value = match &one.result {
                Some(Reply::Get(reply)) => text(&reply.value).parse().unwrap_or(0),
                Some(Reply::Increment(reply)) => reply.value,
                _ => 0,
            };
            assert!(value < OLD, "a key has outlasted the drop of {name}: {one:?}");
        }
    }
}
