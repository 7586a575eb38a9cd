//! A cluster that was replaced comes back, with its quorum and its old data.

use larder::proto::v1 as pb;

use super::support::*;
use crate::harness::{Cluster, Installation, Options, PATIENCE, converges, eventually, within};

/// The index of the spare cluster, whose address is listed after that of the first one.
const SPARE: usize = 2;

/// Two shards, and a stopped spare cluster for the one with the keyspace "1". "key" is "old".
async fn with_spare(shard: usize) -> Installation {
    let mut all = Installation::prepare(&[1, 1], &[]);
    let mut spare = Cluster::prepare(&Options { nodes: 1, ..Options::with("--shard", shard) });
    let [first, second] = [0, 1].map(|shard| all.shards[shard].nodes[0].endpoint());
    let list = format!("0={first},1={second},{shard}={}", spare.nodes[0].endpoint());
    all.nodes_mut().for_each(|node| node.set_arg("--shards", list.clone()));
    spare.nodes[0].args.extend(["--shards".to_owned(), list]);
    all.start_all().await;
    all.create("1", shard as u32).await;
    all.at(0).call(set("1", "key", "old")).await.unwrap();
    all.shards.push(spare);
    all
}

/// The spare has replaced the stopped cluster of a shard. "key" is "new".
async fn replaced(shard: usize) -> Installation {
    let mut all = with_spare(shard).await;
    all.shards[shard].kill_all();
    all.shards[SPARE].start_all();
    let client = all.at(1 - shard as u32);
    eventually("a write", PATIENCE, async || Ok(client.call(set("1", "key", "new")).await?)).await;
    all
}

fn restart(cluster: &mut Cluster) {
    cluster.kill_all();
    cluster.start_all();
}

/// Checks the first reply through a cluster, and all others for a while.
async fn assert_stays(all: &Installation, through: usize, expected: &str) {
    let client = all.at(through as u32);
    throughout("the acknowledged value", A_WHILE, async || {
        let read = async || Ok(value(&client, "1", "key").await?);
        let found = eventually("a reply", PATIENCE, read).await;
        ensure(found.as_deref() == Some(expected), format!("{found:?}"))
    })
    .await;
}

async fn assert_refuses(all: &Installation, through: usize) {
    all.shards[through].leader().await;
    let client = all.at(through as u32);
    let (read, write, scan) = tokio::join!(
        client.send(within(A_WHILE, get("1", "key"))),
        client.send(within(A_WHILE, set("1", "other", "value"))),
        client.scan(pb::ScanRequest { keyspace: "1".into(), ..Default::default() }, A_WHILE),
    );
    assert!(read.is_err() && write.is_err() && scan.is_err(), "{read:?} {write:?} {scan:?}");
}

async fn assert_is_fenced(all: &Installation, cluster: usize) {
    converges("the cluster to know of its successor", PATIENCE, async || {
        let why = all.at(cluster as u32).status().await?.not_ready_because.join("\n");
        ensure(why.contains("has replaced this one"), why)
    })
    .await;
    assert_refuses(all, cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_cluster_is_not_admitted_again() {
    for (shard, other) in [(1, 0), (0, 1)] {
        let mut all = replaced(shard).await;
        all.shards[shard].start_all();
        all.shards[shard].leader().await;
        restart(&mut all.shards[other]);
        assert_stays(&all, other, "new").await;
        assert_is_fenced(&all, shard).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_cluster_that_reaches_no_other_shard_gets_no_request() {
    let mut all = replaced(1).await;
    let old = &mut all.shards[1].nodes[0];
    old.set_arg("--shards", format!("0={},1={}", old.socket(9), old.endpoint()));
    all.shards[0].kill_all();
    all.shards[SPARE].kill_all();
    all.shards[1].start_all();
    eventually("the wrong address to count", PATIENCE, async || {
        ensure(all.node(1).output().contains("the log has the addresses"), "not yet")
    })
    .await;
    restart(&mut all.shards[1]);
    all.shards[1].wait_ready().await;
    all.shards[0].start_all();
    assert_refuses(&all, 0).await;
    all.shards[SPARE].start_all();
    assert_stays(&all, 0, "new").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_outlasts_the_loss_of_the_shard_that_saw_it() {
    let mut all = replaced(1).await;
    all.shards[1].start_all();
    all.shards[1].leader().await;
    assert_stays(&all, 0, "new").await;
    eventually("the old cluster to stop serving", PATIENCE, async || {
        ensure(all.node(1).ready().await.is_err(), "it is ready")
    })
    .await;
    all.shards[0].kill_all();
    all.shards[0].nodes[0].wipe();
    all.shards[0].start_all();
    assert_stays(&all, 0, "new").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_does_not_replace_one_that_serves() {
    let mut all = replaced(1).await;
    all.shards[1].nodes[0].wipe();
    all.shards[1].start_all();
    eventually("the empty cluster to wait for its admission", PATIENCE, async || {
        let why = all.at(1).status().await?.not_ready_because.join("\n");
        ensure(why.contains("knows another cluster"), why)
    })
    .await;
    restart(&mut all.shards[0]);
    all.shards[0].wait_ready().await;
    // A request would turn shard 0 to the next address.
    throughout("an empty cluster that waits", 2 * A_WHILE, async || {
        ensure(all.node(1).ready().await.is_err(), "it is ready")
    })
    .await;
    assert_stays(&all, 0, "new").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_operator_goes_back_to_the_old_data() {
    let mut all = replaced(1).await;
    all.shards[SPARE].kill_all();
    all.shards[1].start_all();
    all.shards[1].leader().await;
    assert_refuses(&all, 0).await;
    assert_is_fenced(&all, 1).await;
    eventually("the fence to be committed", PATIENCE, async || {
        ensure(all.node(1).output().contains("the log has the addresses"), "not yet")
    })
    .await;
    let id = all.at(1).status().await.unwrap().shard_cluster_id;
    cli(all.node(1), &["recover", "--confirm", &id]).await;
    assert_stays(&all, 0, "old").await;
    all.shards[SPARE].start_all();
    assert_is_fenced(&all, SPARE).await;
}
