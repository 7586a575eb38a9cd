//! `local` reads of another shard's keys go to its nearest member.

use std::time::Duration;

use larder::proto::v1 as pb;
use tokio::time::timeout;

use super::{resp::Redis, support::*};
use crate::harness::{
    Installation, PATIENCE, eventually, only,
    proxy::{Proxy, Way, Wire},
    within,
};

/// No reply of the leader of shard 1 reaches shard 0 sooner.
const DISTANCE: Duration = Duration::from_millis(400);

/// Waits until a read succeeds sooner than the leader could answer it.
async fn comes_near(what: &str, mut read: impl AsyncFnMut() -> bool) {
    eventually(what, PATIENCE, async || {
        ensure(timeout(DISTANCE, read()).await == Ok(true), "no reply in time")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_reads_go_to_the_replica_nearby_while_it_runs() {
    let mut all = Installation::prepare(&[2, 2], &["--seeds", "0", "--redis-consistency", "local"]);
    all.shards.iter_mut().for_each(|shard| shard.nodes[1].args.push("--read-replica".into()));
    let (leader, replies) = (&mut all.shards[1].nodes[0], Wire::new(Way::Open, 1));
    let proxy =
        Proxy::start(&leader.address, leader.endpoint(), Wire::new(Way::Open, 0), replies.clone());
    leader.args.extend(["--advertise-client".into(), proxy.address.clone()]);
    let list = format!("0={},1={}", all.shards[0].nodes[0].endpoint(), proxy.address);
    all.nodes_mut().for_each(|node| node.set_arg("--shards", list.clone()));
    all.start_all().await;
    all.create("1", 1).await;
    all.at(0).send(within(PATIENCE, set("1", "key", "value"))).await.unwrap();
    replies.set_latency(DISTANCE);

    let (client, port) = (only(&all.shards[0].nodes[1]), all.shards[0].nodes[1].socket(3));
    let read =
        Some(pb::ReadOptions { consistency: pb::Consistency::Local.into(), ..Default::default() });
    let finds = async || {
        client.call(pb::GetRequest { read, ..get("1", "key") }).await.is_ok_and(|got| got.found)
    };
    comes_near("a Get", finds).await;
    comes_near("a Scan", async || {
        let scan = pb::ScanRequest { keyspace: "1".into(), read, ..Default::default() };
        client.scan(scan, PATIENCE).await.is_ok_and(|found| found.0.len() == 1)
    })
    .await;
    for line in ["GET key", "LCS key key"] {
        comes_near(line, async || {
            let Some(mut redis) = Redis::try_at(&port, "1").await else { return false };
            redis.try_ask(line).await.is_some_and(|reply| reply == "value")
        })
        .await;
    }
    all.shards[1].nodes[1].kill();
    eventually("a reply of the leader", PATIENCE, async || ensure(finds().await, "none")).await;
}
