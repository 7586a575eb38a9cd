//! A node restarts with less memory after max memory was lowered, and otherwise says what it needs.

use super::{fill, keyspace, one_node, run};
use crate::harness::{Cluster, PATIENCE, eventually};

async fn wait_for_snapshot(cluster: &Cluster, after: u64) {
    eventually("a snapshot", PATIENCE, async || {
        let status = cluster.status(0).await?;
        (status.snapshot_index > after).then_some(()).ok_or_else(|| format!("{status:?}"))
    })
    .await;
}

/// Stops the node gracefully, so that its next start replays the whole log.
async fn restart(cluster: &mut Cluster, memory_limit: &str) {
    if cluster.nodes[0].runs() {
        cluster.nodes[0].terminate();
        cluster.nodes[0].exit(PATIENCE).await;
    }
    cluster.nodes[0].set_arg("--memory-limit", memory_limit.into());
    cluster.start_all();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_does_not_fit_names_a_limit_and_the_steps_work() {
    let mut cluster = Cluster::start(&one_node("512Mi")).await;
    cluster.client(0).evict_any_key().await;
    fill(&cluster, "0", 0..130, 1_000_000).await;
    restart(&mut cluster, "128Mi").await;
    let exit = cluster.nodes[0].exit(PATIENCE).await;
    assert!(exit.log.contains("do not fit into the memory limit of 128Mi"), "{}", exit.log);

    restart(&mut cluster, "512Mi").await;
    cluster.wait_ready().await;
    assert_eq!(keyspace(&cluster, "default").await.keys, 130);
    let before = cluster.status(0).await.unwrap().last_log_index;
    run(&cluster, "limits set --max-memory 5MiB --evict").unwrap();
    wait_for_snapshot(&cluster, before).await;
    restart(&mut cluster, "160Mi").await;
    cluster.wait_ready().await;
    assert_eq!(keyspace(&cluster, "default").await.keys, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_causes_no_snapshot_until_max_memory_is_lowered() {
    let mut cluster = Cluster::start(&one_node("256Mi")).await;
    fill(&cluster, "0", 0..10, 1_000_000).await;
    run(&cluster, "keyspace flush default").unwrap();
    restart(&mut cluster, "256Mi").await;
    cluster.wait_ready().await;
    assert_eq!(cluster.status(0).await.unwrap().snapshot_index, 0);
    run(&cluster, "limits set --max-memory 1MiB").unwrap();
    wait_for_snapshot(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_smaller_keyspace_causes_a_snapshot() {
    let mut cluster = Cluster::start(&one_node("256Mi")).await;
    run(&cluster, "keyspace create 1 --max-memory 20MiB --policy allkeys").unwrap();
    fill(&cluster, "1", 0..10, 1_000_000).await;
    restart(&mut cluster, "256Mi").await;
    cluster.wait_ready().await;
    run(&cluster, "keyspace set 1 --max-memory 1MiB --evict").unwrap();
    wait_for_snapshot(&cluster, 0).await;
}
