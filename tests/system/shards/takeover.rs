//! The old cluster of a shard comes back after a recovery, before the new one is admitted.

use larder::proto::v1 as pb;
use tonic::Code;

use super::support::*;
use crate::harness::{Cluster, Installation, Node, PATIENCE, eventually, only, within};

/// The nodes of the shard that is recovered: its only voter, and the read replica that survives.
const OLD: usize = 0;
const SURVIVOR: usize = 1;

/// Recovers the shard with the keyspace "1" while all other nodes are down. "key" is "before".
async fn recovered(shards: usize, shard: usize) -> Installation {
    let sizes: Vec<_> = (0..shards).map(|number| 1 + usize::from(number == shard)).collect();
    let mut all = Installation::prepare(&sizes, &["--seeds", "0"]);
    all.shards[shard].nodes[SURVIVOR].args.push("--read-replica".into());
    all.start_all().await;
    all.create("1", shard as u32).await;
    write(all.node(0), "before").await;
    all.converged().await;
    all.shards.iter_mut().for_each(|cluster| cluster.nodes[OLD].kill());
    let survivor = &mut all.shards[shard].nodes[SURVIVOR];
    recover(survivor).await;
    survivor.args.pop();
    all
}

async fn recover(node: &Node) {
    let client = only(node);
    let id = async || Ok::<_, String>(client.status().await?.shard_cluster_id);
    let old_id = eventually("the id of the cluster", PATIENCE, id).await;
    eventually("a new cluster with a leader", PATIENCE, async || {
        let status = client.status().await?;
        if status.shard_cluster_id == old_id {
            client
                .send(within(PATIENCE, pb::RecoverRequest { cluster_id: old_id.clone() }))
                .await?;
        }
        ensure(status.shard_cluster_id != old_id && status.role() == pb::Role::Leader, "not yet")
    })
    .await;
}

async fn write(node: &Node, value: &str) {
    let client = only(node);
    eventually("a write", PATIENCE, async || Ok(client.call(set("1", "key", value)).await?)).await;
}

async fn read(node: &Node) -> String {
    let client = only(node);
    eventually("a read", PATIENCE, async || Ok(value(&client, "1", "key").await?)).await.unwrap()
}

/// Waits until a node that is never ready gives this reason.
async fn assert_unready(node: &Node, reason: &str) {
    eventually(reason, PATIENCE, async || {
        let status = only(node).status().await?;
        assert!(!status.ready, "the node is ready, and should say: {reason}");
        let why = status.not_ready_because.join("\n");
        ensure(why.contains(reason), why)
    })
    .await;
}

/// Stops the survivor, and lets the old cluster take one write through another shard.
async fn write_at_old_cluster(all: &mut Installation, shard: usize, through: usize) {
    all.shards[shard].nodes[SURVIVOR].kill();
    all.shards[through].start_all();
    all.shards[through].wait_ready().await;
    all.shards[shard].nodes[OLD].start();
    write(all.node(through as u32), "after").await;
    all.shards[shard].nodes[OLD].kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_gives_up_if_the_old_cluster_has_served_again() {
    for (shard, other) in [(1, 0), (0, 1)] {
        let mut all = recovered(2, shard).await;
        write_at_old_cluster(&mut all, shard, other).await;
        all.shards[shard].nodes[SURVIVOR].start();
        let survivor = &all.shards[shard].nodes[SURVIVOR];
        assert_unready(survivor, "the recovery was given up").await;
        assert!(only(survivor).send(within(A_WHILE, get("1", "key"))).await.is_err());
        all.shards[shard].nodes[OLD].start();
        assert_eq!(read(all.node(other as u32)).await, "after");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_evidence_outlasts_a_restart_and_yields_to_another_recovery() {
    let mut all = recovered(2, 1).await;
    write_at_old_cluster(&mut all, 1, 0).await;
    eventually("the contact to be committed", PATIENCE, async || {
        ensure(all.node(0).output().contains("the log has a contact"), "not yet")
    })
    .await;
    all.shards[0].kill_all();
    all.shards[0].start_all();
    all.shards[1].nodes[SURVIVOR].start();
    assert_unready(all.node(1), "the recovery was given up").await;
    recover(all.node(1)).await;
    assert_eq!(read(all.node(0)).await, "before");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_shard_0_is_unready_until_it_is_admitted() {
    let mut all = recovered(2, 0).await;
    assert_unready(all.node(0), "it waits for shard 1").await;
    all.shards[1].start_all();
    all.node(0).wait_ready(PATIENCE).await;
    assert_eq!(read(all.node(1)).await, "before");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_gives_up_although_a_third_shard_has_admitted_it() {
    let mut all = recovered(3, 1).await;
    all.shards[0].start_all();
    assert_unready(all.node(1), "it waits for shard 2").await;
    all.shards[0].kill_all();
    write_at_old_cluster(&mut all, 1, 2).await;
    all.shards[0].start_all();
    all.shards[1].nodes[SURVIVOR].start();
    assert_unready(all.node(1), "the recovery was given up").await;

    all.shards[1].nodes[OLD].start();
    eventually("the old cluster to be fenced", PATIENCE, async || {
        let why = all.at(1).status().await?.not_ready_because.join("\n");
        ensure(why.contains("has replaced this one"), why)
    })
    .await;
    recover(all.node(1)).await;
    for shard in 0..3 {
        assert_eq!(read(all.node(shard)).await, "after");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_keyspace_is_denied_while_shard_0_waits() {
    let mut all = Installation::prepare(&[2, 1, 1], &["--seeds", "0"]);
    all.shards[0].nodes[SURVIVOR].args.push("--read-replica".into());
    all.start_all().await;
    all.shards[1..].iter_mut().for_each(Cluster::kill_all);
    let create = pb::CreateKeyspaceRequest { name: "1".into(), ..Default::default() };
    all.at(0).send(within(PATIENCE, create)).await.unwrap();
    write(all.node(0), "before").await;
    all.shards[0].converged().await;
    all.shards[0].nodes[OLD].kill();
    recover(all.node(0)).await;
    all.shards[1].start_all();
    assert_unready(all.node(0), "it waits for shard 2").await;
    let refused = all.at(1).send(within(A_WHILE, get("1", "key"))).await.unwrap_err();
    assert_eq!(refused.code, Code::Unavailable, "{refused}");
    let listed = all.at(1).call(pb::ListKeyspacesRequest {}).await.unwrap();
    assert!(listed.unanswered.contains(&"shard 0".into()), "{listed:?}");
    all.shards[2].start_all();
    assert_eq!(read(all.node(1)).await, "before");
}
