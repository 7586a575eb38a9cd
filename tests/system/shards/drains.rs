//! Shards that are drained, stopped and removed.

use larder::proto::v1 as pb;

use super::support::*;
use crate::harness::{Installation, PATIENCE, eventually, within};

/// Restarts shard 0 with further arguments.
async fn restart_first(all: &mut Installation, args: &[&str]) {
    all.shards[0].kill_all();
    all.shards[0].nodes[0].args.extend(args.iter().map(|arg| (*arg).to_owned()));
    all.shards[0].start_all();
    all.shards[0].wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drains_that_would_evict_wait_until_they_may() {
    let mut all = Installation::start(&[1, 1, 1]).await;
    let policy = pb::Policy::AllKeys.into();
    let create =
        pb::CreateKeyspaceRequest { name: "1".into(), shard: 0, policy, cap_bytes: 1 << 20 };
    all.at(0).send(within(PATIENCE, create)).await.unwrap();
    all.spread("1").await;
    // The keys of either draining shard would fit into shard 0, but not those of both.
    fill(&all.at(0), "1", 300).await;
    restart_first(&mut all, &["--active-shards", "1"]).await;
    for shard in 1..3 {
        let why = format!("shard {shard} is stalled: keyspace 1: the drain would evict keys");
        check_fails(all.node(shard), &why).await;
    }
    assert_eq!(dump(&all.at(0), "1").await.len(), 300);

    restart_first(&mut all, &["--drain-evicts"]).await;
    eventually("the drain to go on", PATIENCE, async || {
        let spread = all.at(0).call(pb::ListShardsRequest {}).await?.spread;
        // Two thirds of the 256 partitions must move.
        ensure(spread[0].moves_left < 160, format!("{spread:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_and_restore_work_while_a_drained_shard_is_stopped() {
    let mut all = two_shards().await;
    fill(&all.at(0), "1", 10).await;
    restart_first(&mut all, &["--active-shards", "1"]).await;
    all.settled("1", 0).await;
    all.shards[1].kill_all();
    let file = all.shards[0].home().join("all.backup").display().to_string();
    cli(all.node(0), &["backup", &file, "--timeout", "60s"]).await;
    cli(all.node(0), &["restore", &file, "--keyspace", "1=2", "--timeout", "60s"]).await;
    assert_eq!(dump(&all.at(0), "2").await.len(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_shard_is_unready_until_it_is_added_again() {
    let mut all = Installation::start(&[1, 1]).await;
    let listed = [0, 1].map(|shard| format!("{shard}={}", all.node(shard).endpoint()));
    all.shards[0].nodes[0].set_arg("--shards", listed[0].clone());
    restart_first(&mut all, &[]).await;
    eventually("an unready shard", PATIENCE, async || {
        let why = all.at(1).status().await?.not_ready_because.join("\n");
        ensure(why.contains("was removed from the installation"), why)
    })
    .await;
    all.shards[0].nodes[0].set_arg("--shards", listed.join(","));
    restart_first(&mut all, &[]).await;
    all.shards[1].wait_ready().await;
}
