//! Apply pauses, with and without the state's lock, while clients and operators keep asking.

use std::{fs, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use crate::harness::{Cluster, Options, PATIENCE, assert_in_time, converges, eventually};

/// The files of `crates/core/src/raft/storage/pauses.rs`.
const PAUSES: [&str; 2] = ["lock", "apply"];
const PROBES: [&str; 3] = ["/livez", "/startupz", "/readyz"];

/// The pace of each kind of request.
fn pace() -> Interval {
    let mut pace = interval(Duration::from_millis(250));
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pace
}

async fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&Options::default());
    for ordinal in 0..3 {
        let pauses = format!("SIM_PAUSES={}", cluster.folder(&format!("p{ordinal}")).display());
        cluster.nodes[ordinal].wrapper.extend(["env".into(), pauses]);
    }
    cluster.start_all();
    cluster.wait_ready().await;
    cluster
}

async fn term(cluster: &Cluster) -> u64 {
    cluster.accepts_write(0).await;
    cluster.converged().await;
    cluster.status(0).await.unwrap().term
}

/// Pauses these nodes during `work`. Every node gets writes, and requests for its status.
async fn paused(cluster: &Cluster, pause: &str, nodes: &[usize], work: impl Future<Output = ()>) {
    let file = |ordinal: &usize| cluster.home().join(format!("p{ordinal}/{pause}"));
    nodes.iter().for_each(|ordinal| fs::write(file(ordinal), "").unwrap());
    let ask = async |(ordinal, request): (usize, &str)| {
        let (client, mut pace) = (cluster.client(ordinal), pace());
        loop {
            match request {
                "set" => drop(client.set("key", "value").await),
                "status" => drop(client.status().await),
                path => drop(cluster.nodes[ordinal].http(path).await),
            }
            pace.tick().await;
        }
    };
    let requests = |node| ["set", "status", "/status.json", "/metrics"].map(|one| (node, one));
    let pausing = async {
        eventually("the pause to begin", PATIENCE, async || {
            let has_begun = |ordinal| fs::read(file(ordinal)).unwrap() == b"begun";
            nodes.iter().all(has_begun).then_some(()).ok_or("not yet".into())
        })
        .await;
        work.await;
    };
    tokio::select! {
        _ = join_all((0..3).flat_map(requests).map(ask)) => {}
        () = pausing => {}
    }
    nodes.iter().for_each(|ordinal| fs::remove_file(file(ordinal)).unwrap());
}

/// Sends all probes to all nodes for this time.
async fn probe(cluster: &Cluster, time: Duration) {
    let (end, mut pace) = (Instant::now() + time, pace());
    while Instant::now() < end {
        for (node, path) in cluster.nodes.iter().flat_map(|node| PROBES.map(|path| (node, path))) {
            let begun = Instant::now();
            let reply = node.http(path).await;
            assert_in_time(path, begun.elapsed(), Duration::from_secs(1));
            assert!(reply.unwrap().0 == 200 || path == "/readyz");
        }
        pace.tick().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn five_seconds_cause_no_election_and_delay_no_probe() {
    let cluster = start().await;
    let first = term(&cluster).await;
    for pause in PAUSES {
        for nodes in [&[0][..], &[1], &[2], &[0, 1, 2]] {
            paused(&cluster, pause, nodes, probe(&cluster, Duration::from_secs(5))).await;
            assert_eq!(term(&cluster).await, first, "{pause} of {nodes:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_gives_way_after_ten_seconds_unless_all_are_paused() {
    let cluster = start().await;
    for pause in PAUSES {
        let first = term(&cluster).await;
        paused(&cluster, pause, &[0, 1, 2], probe(&cluster, Duration::from_secs(13))).await;
        assert_eq!(term(&cluster).await, first, "{pause} of all");

        let leader = cluster.leader().await;
        let replaced = converges("another leader", Duration::from_secs(20), async || {
            let status = cluster.status((leader + 1) % 3).await?;
            let known = status.leader.map(|known| known.name);
            known.filter(|name| *name != leader.to_string()).map(drop).ok_or("none".into())
        });
        paused(&cluster, pause, &[leader], replaced).await;
    }
}
