//! Acknowledged writes of both protocols survive a failover and a restart.

use larder::client::{Client, Endpoint, Options as ClientOptions};

use crate::harness::{Cluster, Load, Node, Options, PATIENCE, Redis, Workload, eventually};

/// Sends an idempotent Redis command until it succeeds: on a busy machine, an election can begin at
/// any time.
async fn redis(node: &Node, command: &[&str]) -> String {
    let ask = async || Redis::connect(&node.socket(3)).await?.ask(command).await;
    eventually("a reply", PATIENCE, ask).await
}

fn grpc(node: &Node) -> Client {
    let options = ClientOptions { timeout: PATIENCE, ..ClientOptions::default() };
    Client::new(Endpoint::list(&node.endpoint()).unwrap(), options).unwrap().exactly_once()
}

async fn write(node: &Node, value: &'static str) {
    grpc(node).set("from-grpc", value).await.unwrap();
    assert_eq!(redis(node, &["SET", "from-redis", value]).await, "OK");
}

/// Reads each key through the protocol that did not write it.
async fn assert_reads(node: &Node, value: &str) {
    assert_eq!(redis(node, &["GET", "from-grpc"]).await, value);
    assert_eq!(grpc(node).get("from-redis").await.unwrap().found.unwrap().value, value);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_of_both_protocols_survive_a_failover_and_a_restart() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let leader = cluster.leader().await;
    write(&cluster.nodes[leader], "before").await;

    cluster.nodes[leader].kill();
    let survivor = &cluster.nodes[(leader + 1) % 3];
    assert_reads(survivor, "before").await;
    write(survivor, "after").await;

    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    for node in &cluster.nodes {
        assert_reads(node, "after").await;
    }
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_of_a_failover_is_linearizable() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let load = Load::start(&cluster, Workload::default());
    load.more("before the kill", 100).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    load.more("while the old leader is down", 100).await;
    cluster.start_all();
    cluster.wait_ready().await;
    load.more("after its restart", 100).await;
    load.finish(&cluster).await;
    cluster.converged().await;
}
