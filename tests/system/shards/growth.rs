//! A cluster gets more shards by a rolling restart, while its clients go on.

use larder::proto::v1 as pb;

use super::support::*;
use crate::harness::{
    Cluster, Installation, Load, Node, Options, PATIENCE, Workload, converges, eventually,
};

async fn restart(node: &mut Node) {
    node.terminate();
    let exit = node.exit(PATIENCE).await;
    assert_eq!(exit.code, Some(0), "{}", exit.log);
    node.start();
    node.wait_ready(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_in_use_grows_to_two_shards() {
    let cluster = Cluster::start(&Options::default()).await;
    let client = cluster.client(0);
    let id = client.status().await.unwrap().header.unwrap().cluster_id;
    client
        .call(pb::CreateKeyspaceRequest { name: "1".into(), ..Default::default() })
        .await
        .unwrap();
    fill(&client, "1", 200).await;
    let session = open_session(&client).await;
    client.call(increment("1", "n", nth(session, 1))).await.unwrap();
    let token = client.call(lock("1", "lock", 0)).await.unwrap().token;
    let before = dump(&client, "1").await;
    let load =
        Load::start(&cluster, Workload { clients: 3, sizes: vec![8], ..Workload::default() });

    // Each node is ready before the next one restarts, although shard 1 does not run yet.
    let new = Cluster::prepare(&Options { nodes: 1, ..Options::default() });
    let mut all = Installation::of(vec![cluster, new]);
    for node in &mut all.shards[0].nodes {
        restart(node).await;
        load.more("after a restart", 50).await;
    }
    all.start_all().await;
    eventually("shard 1 to serve", PATIENCE, async || {
        let shards = all.list(0).await?;
        let serves = shards.get(1).is_some_and(|new| new.answers && new.problem.is_empty());
        ensure(serves, format!("{shards:?}"))
    })
    .await;
    all.move_to("1", 1).await;
    load.more("after the move", 50).await;
    load.finish(&all.shards[0]).await;

    for client in [all.at(0), all.at(1)] {
        assert_eq!(client.status().await.unwrap().header.unwrap().cluster_id, id);
        assert_eq!(client.call(increment("1", "n", nth(session, 1))).await.unwrap().value, 1);
        assert_same(&dump(&client, "1").await, &before);
    }
    all.at(1).call(unlock("1", "lock", token)).await.unwrap();
    all.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_shards_grow_to_three() {
    let mut all = Installation::prepare(&[1, 1, 1], &[]);
    let listed = [0, 1, 2].map(|n| format!("{n}={}", all.shards[n].nodes[0].endpoint()));
    for shard in &mut all.shards[..2] {
        shard.nodes[0].set_arg("--shards", listed[..2].join(","));
        shard.start_all();
    }
    all.shards[0].wait_ready().await;
    all.shards[1].wait_ready().await;
    all.create("1", 1).await;
    all.at(0).call(set("1", "key", "value")).await.unwrap();

    all.shards[2].start_all();
    for shard in &mut all.shards[..2] {
        shard.nodes[0].set_arg("--shards", listed.join(","));
        restart(&mut shard.nodes[0]).await;
    }
    all.start_all().await;
    all.move_to("1", 2).await;
    assert_everywhere(&all, "1", "key", Some("value")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_shard_is_not_ready_before_it_has_heard_shard_0() {
    let mut all = Installation::prepare(&[1, 1], &[]);
    all.shards[1].start_all();
    converges("the reason", PATIENCE, async || {
        let why = all.at(1).status().await?.not_ready_because.join("\n");
        ensure(why.contains("shard"), why)
    })
    .await;
    throughout("a node that is not ready", A_WHILE, async || {
        ensure(all.node(1).ready().await.is_err(), "it is ready")
    })
    .await;
    all.start_all().await;
    all.at(1).call(set("", "key", "value")).await.unwrap();
    assert_eq!(keyspace(&all.at(0), "default").await.keys, 1);
}

#[cfg(debug_assertions)]
#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_is_finished_on_all_shards_through_any_of_them() {
    use larder::state::FEATURE_LEVEL;

    let mut all = Installation::start(&[1, 1]).await;
    for node in all.nodes_mut() {
        node.program = env!("CARGO_BIN_EXE_larder").into();
        node.args.extend(["--plant", "next-level"].map(str::to_owned));
        restart(node).await;
    }
    let level = async |shard| all.at(shard).status().await.unwrap().feature_level;
    assert_eq!([level(0).await, level(1).await], [FEATURE_LEVEL; 2]);
    cli(all.node(1), &["upgrade", "finish"]).await;
    assert_eq!([level(0).await, level(1).await], [FEATURE_LEVEL + 1; 2]);
}
