//! Watches on whole clusters: whatever happens to the nodes, a watch misses nothing and sees
//! nothing twice.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::TryStreamExt;
use larder::{
    client::{Client, Endpoint, Options as ClientOptions, WatchOptions},
    proto::v1 as pb,
};
use tokio::{task::JoinSet, time::timeout};

use crate::harness::{Cluster, Node, Options, eventually};

const PATIENCE: Duration = Duration::from_secs(60);

/// A client that begins with the node `first`.
fn client(cluster: &Cluster, first: usize) -> Client {
    let mut endpoints: Vec<_> = cluster.nodes.iter().map(Node::endpoint).collect();
    endpoints.rotate_left(first);
    let options = ClientOptions { timeout: PATIENCE, ..ClientOptions::default() };
    Client::new(Endpoint::list(&endpoints.join(",")).unwrap(), options).unwrap()
}

/// Kills and restarts the leader again and again, each time after so much more was done.
pub async fn kill_leaders(cluster: &mut Cluster, kills: u64, each: u64, done: &AtomicU64) {
    for round in 1..=kills {
        eventually("more work", PATIENCE, async || match done.load(Ordering::Relaxed) {
            enough if enough >= each * round => Ok(()),
            few => Err(format!("{few} so far")),
        })
        .await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        cluster.nodes[leader].start();
        cluster.wait_ready().await;
    }
}

/// Increments a counter while leaders are killed. A watch at each node must see every sum.
async fn watch_through(kills: usize) {
    // Small logs, so that restarted nodes also get their state from snapshots.
    let mut cluster = Cluster::start(&Options::with("--snapshot-log-bytes", "1Mi")).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut watchers = JoinSet::new();
    for first in 0..cluster.nodes.len() {
        let options =
            WatchOptions { prefix: "counter".into(), previous: true, ..WatchOptions::default() };
        let mut changes = client(&cluster, first).watch(options).await.unwrap();
        watchers.spawn(async move {
            for sum in 1_u64.. {
                // A change that never arrives is lost, so this is no timeout of the test.
                let next = timeout(PATIENCE, changes.try_next()).await;
                let next = next.unwrap_or_else(|_| panic!("change {sum} never arrives"));
                let change = next.unwrap().expect("a watch never ends by itself");
                if change.key == "counter-end" {
                    return sum - 1;
                }
                let value = |entry: Option<larder::client::Entry>| entry.map(|entry| entry.value);
                assert_eq!(value(change.entry).unwrap(), sum.to_string());
                let before = (sum > 1).then(|| (sum - 1).to_string().into());
                assert_eq!(value(change.previous), before);
            }
            unreachable!()
        });
    }
    let once = client(&cluster, 0).exactly_once();
    let done = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for _ in 0..8 {
        let (once, stop, done) = (once.clone(), Arc::clone(&stop), Arc::clone(&done));
        writers.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                once.increment("counter", 1).await.unwrap();
                done.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    kill_leaders(&mut cluster, kills as u64, 500, &done).await;
    stop.store(true, Ordering::Relaxed);
    writers.join_all().await;
    let counter = client(&cluster, 0).get("counter").await.unwrap().found.unwrap().value;
    let sum: u64 = std::str::from_utf8(&counter).unwrap().parse().unwrap();
    once.set("counter-end", "").await.unwrap();
    assert!(watchers.join_all().await.into_iter().all(|seen| seen == sum));
    println!("{kills} leaders killed; each of 3 watches saw all {sum} changes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_misses_nothing_while_leaders_are_killed() {
    watch_through(5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn a_watch_misses_nothing_through_fifty_leaders() {
    watch_through(50).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_when_another_cluster_has_its_address() {
    let mut cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let mut changes = client(&cluster, 0).watch(WatchOptions::default()).await.unwrap();
    cluster.client(0).set("old", "value").await.unwrap();
    let last = changes.try_next().await.unwrap().unwrap();
    cluster.kill_all();
    cluster.nodes[0].wipe();
    cluster.start_all();
    cluster.wait_ready().await;
    let resumed = WatchOptions { after: last.position, origin: last.origin, ..Default::default() };
    // Before and after the new revision has overtaken the old one.
    for _ in 0..3 {
        let refused = client(&cluster, 0).watch(resumed.clone()).await.unwrap_err();
        assert!(refused.is_compacted(), "{refused}");
        cluster.client(0).set("new", "value").await.unwrap();
    }
    let end = timeout(PATIENCE, changes.try_next()).await.unwrap().unwrap_err();
    assert!(end.is_compacted() && end.to_string().contains("another cluster"), "{end}");
}

#[tokio::test(flavor = "multi_thread")]
async fn old_connections_end_without_a_failed_call_or_a_missed_change() {
    let options = Options { nodes: 1, ..Options::with("--max-connection-age", "300ms") };
    let cluster = Cluster::start(&options).await;
    let client = client(&cluster, 0);
    let mut changes = client.watch(WatchOptions::default()).await.unwrap();
    let mut count = 0;
    // Each round lasts until a watch that does not resume has ended.
    for _ in 0..4 {
        let ranges = vec![pb::WatchRange { prefix: "other".into(), ..Default::default() }];
        let request = pb::WatchRequest { ranges, ..Default::default() };
        let mut plain = cluster.client(0).cache().watch(request).await.unwrap().into_inner();
        let end = tokio::spawn(timeout(PATIENCE, async move {
            loop {
                if let Err(end) = plain.message().await {
                    break end;
                }
            }
        }));
        while !end.is_finished() {
            count += 1;
            client.set("key", count.to_string()).await.unwrap();
            let change = timeout(PATIENCE, changes.try_next()).await.unwrap().unwrap().unwrap();
            assert_eq!(change.entry.unwrap().value, count.to_string());
        }
        let end = end.await.unwrap().unwrap();
        assert!(end.message().contains("maximum age"), "{end}");
    }
}
