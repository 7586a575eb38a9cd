//! kill -9 under load (F01-F03): no acknowledged write is lost, no read is stale, and every history
//! is linearizable.

use std::time::Duration;

use tokio::time::Instant;

use crate::harness::{Cluster, Load, Options, Workload, assert_in_time};

/// Successful operations before, during and after each fault (A8).
const ENOUGH: u64 = 100;

#[tokio::test(flavor = "multi_thread")]
async fn each_node_in_turn_is_killed_under_load() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let load = Load::start(&cluster, Workload { seed: 2, ..Workload::default() });
    for ordinal in 0..3 {
        load.more("before the kill", ENOUGH).await;
        cluster.nodes[ordinal].kill();
        let took = cluster.accepts_write((ordinal + 1) % 3).await;
        println!("node {ordinal} killed: a write succeeded {took:?} later");
        load.more("while it is down", ENOUGH).await;
        cluster.nodes[ordinal].start();
        cluster.nodes[ordinal].wait_ready(Duration::from_secs(30)).await;
        load.more("after it is back", ENOUGH).await;
    }
    let seen = load.finish(&cluster).await;
    println!("{} operations judged, {} failures", seen.ops.len(), seen.failures.len());
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_is_killed_under_load_again_and_again() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let load = Load::start(&cluster, Workload { seed: 3, ..Workload::default() });
    for round in 0..5 {
        load.more("before the kill", ENOUGH).await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        let took = cluster.accepts_write((leader + 1) % 3).await;
        println!("round {round}: leader {leader} killed, a write succeeded {took:?} later");
        load.more("while it is down", ENOUGH).await;
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_ready(Duration::from_secs(30)).await;
    }
    load.more("after it all", ENOUGH).await;
    load.finish(&cluster).await;
    cluster.converged().await;
}

/// The killed leader's connections close, so the others do not wait for an election timeout in
/// addition to its lease. They still do not vote before the lease has ended.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_once_its_lease_ends() {
    let timeouts = ["--election-timeout-min-ms", "4000", "--election-timeout-max-ms", "4001"];
    let options = Options { args: timeouts.map(str::to_owned).to_vec(), ..Options::default() };
    let mut cluster = Cluster::start(&options).await;
    let leader = cluster.leader().await;
    // This write renews the lease, however late the kill comes.
    let renewed = Instant::now();
    cluster.accepts_write(leader).await;
    cluster.nodes[leader].kill();
    let took = cluster.accepts_write((leader + 1) % 3).await;
    println!("leader {leader} killed, a write succeeded {took:?} later");
    let passed = renewed.elapsed();
    assert!(passed > Duration::from_millis(3500), "the lease was not over: {passed:?}");
    // An election timeout of 4 s would have begun when the lease ended.
    assert_in_time("the election at the end of the lease", took, Duration::from_millis(7500));
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_at_once_are_killed_under_load() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let load = Load::start(&cluster, Workload { seed: 4, ..Workload::default() });
    for _ in 0..3 {
        load.more("before the kill", ENOUGH).await;
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_ready().await;
        load.more("after the restart", ENOUGH).await;
    }
    load.finish(&cluster).await;
    cluster.converged().await;
}
