//! Disk use is bounded by the live data and the retained log, not by the total written.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout};

use crate::harness::{Cluster, Node, Options, Redis, content, converges, eventually};

/// Keys that are overwritten again and again.
#[derive(Clone, Copy)]
struct Data {
    keys: u64,
    value_bytes: usize,
    /// Sets in one batch.
    batch: usize,
}

impl Data {
    const SMALL: Self = Self { keys: 10_000, value_bytes: 100, batch: 1024 };
    /// As many bytes, in a fifth of the operations.
    const LARGE: Self = Self { keys: 2000, value_bytes: 580, batch: 200 };

    /// The batch that begins with this write.
    fn pairs(self, from: u64) -> Vec<(Bytes, Bytes)> {
        let Self { keys, value_bytes, batch } = self;
        let pair = |n: u64| {
            let value = format!("{}{n:020}", "0".repeat(value_bytes - 20));
            (Bytes::from(format!("key-{:05}", n % keys)), Bytes::from(value))
        };
        (from..from + batch as u64).map(pair).collect()
    }
}

/// The log bytes between two snapshots.
const SNAPSHOT_LOG_BYTES: u64 = 16 << 20;
/// The bound for each node: the log of two snapshot intervals, as many bytes in spare segments, and
/// two snapshots of the data (2 MB each). The overwrites alone are 240 MB.
const BOUND: u64 = 160 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn overwrites_stay_below_the_bound() {
    overwrite(Data::LARGE, 400_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn two_million_overwrites_of_ten_thousand_keys_stay_below_the_bound() {
    overwrite(Data::SMALL, 2_000_000).await;
}

async fn overwrite(data: Data, overwrites: u64) {
    let cluster = Cluster::start(&Options::with("--snapshot-log-bytes", SNAPSHOT_LOG_BYTES)).await;
    let start = Instant::now();
    let leader = cluster.leader().await;
    let client = cluster.client(leader);
    let batches = stream::iter((0..overwrites).step_by(data.batch));
    let writing = batches.for_each_concurrent(8, async |from| {
        eventually("a batch", Duration::from_secs(30), async || {
            client.set_all(data.pairs(from)).await.map_err(|e| e.to_string())
        })
        .await;
    });
    tokio::pin!(writing);
    // Watches the disk use all the time, because the bound applies to the maximum.
    let mut most = 0;
    let mut look = tokio::time::interval(Duration::from_millis(500));
    loop {
        tokio::select! {
            () = &mut writing => break,
            _ = look.tick() => most = cluster.nodes.iter().map(Node::disk_bytes).fold(most, Ord::max),
        }
    }
    let written = start.elapsed();
    let last: Vec<_> = cluster.nodes.iter().map(|n| n.disk_bytes() >> 20).collect();
    println!(
        "{overwrites} overwrites in {written:?}: at most {} MiB a node, {last:?} MiB at the end",
        most >> 20
    );
    assert!(
        most < BOUND,
        "a data directory grew to {} MiB, the bound is {} MiB",
        most >> 20,
        BOUND >> 20
    );
    let status = cluster.status(leader).await.unwrap();
    assert_eq!(status.keys, data.keys);
    assert!(status.snapshot_index > 0 && status.first_log_index > 1, "the log was cut: {status:?}");
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn values_at_the_limit_survive_a_kill_of_all() {
    let mut cluster =
        Cluster::start(&Options::with("--snapshot-log-bytes", SNAPSHOT_LOG_BYTES)).await;
    let leader = cluster.leader().await;
    let client = cluster.client(leader);
    let big = |n: u8| Bytes::from(vec![n; 1 << 20]);
    for n in 0..48 {
        client.set(format!("big-{}", n % 6), big(n)).await.unwrap();
    }
    let refused = client.set("too-big", vec![0; (64 << 20) + 1]).await.unwrap_err();
    assert_eq!(refused.code, tonic::Code::InvalidArgument, "{refused}");
    cluster.converged().await;
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    for n in 42..48 {
        let found = cluster.client(leader).get(format!("big-{}", n % 6)).await.unwrap();
        assert!(found == Some(big(n)), "big-{} is not what was written last", n % 6);
    }
}

/// Guards against a log that keeps writing to the disk after the load has ended.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_stops_writing_to_disk() {
    let cluster = Cluster::start(&Options::with("--snapshot-log-bytes", SNAPSHOT_LOG_BYTES)).await;
    let client = cluster.client(cluster.leader().await);
    stream::iter((0..80_000).step_by(Data::LARGE.batch))
        .for_each_concurrent(8, async |from| {
            client.set_all(Data::LARGE.pairs(from)).await.unwrap();
        })
        .await;
    cluster.converged().await;
    let written = || cluster.nodes.iter().map(Node::written_bytes).collect::<Vec<_>>();
    let mut quiet = (Instant::now(), written());
    converges("ten quiet seconds", Duration::from_secs(90), async || {
        let now = written();
        let new: Vec<_> = now.iter().zip(&quiet.1).map(|(now, before)| now - before).collect();
        // 100 kB per minute.
        if new.iter().any(|bytes| *bytes > 100_000 / 6) {
            quiet = (Instant::now(), now);
        }
        if quiet.0.elapsed() > Duration::from_secs(10) {
            Ok(())
        } else {
            Err(format!("{new:?} bytes"))
        }
    })
    .await;
}

/// Kubernetes ends a pod whose volume takes more than its limit, although the filesystem has room.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_refuses_writes_before_it_takes_more_than_its_limit() {
    const LIMIT: u64 = 512 << 20;
    /// A disk without room for so long is full.
    const FULL_AFTER: Duration = Duration::from_secs(15);
    let args = ["--disk-limit", "512Mi", "--snapshot-log-bytes", "8Mi"].map(str::to_owned);
    let mut cluster = Cluster::start(&Options { nodes: 1, args: args.to_vec() }).await;
    let client = cluster.client(0);
    let set = async |cluster: &Cluster, n: u64| {
        // Random, so that snapshots cannot compress it.
        let written = client.set(format!("key-{n}"), content(n, 1_000_000)).await;
        let used = cluster.nodes[0].disk_bytes();
        assert!(used < LIMIT, "{used} bytes after {n} writes");
        written
    };
    // The node also refuses writes while a snapshot has yet to replace the log.
    let fits = async |n: u64| {
        let written = converges("room for a write", 10 * FULL_AFTER, async || {
            set(&cluster, n).await.map_err(|refused| {
                assert_eq!(refused.reason, "RESOURCE_EXHAUSTED", "{refused}");
                refused.to_string()
            })
        });
        timeout(FULL_AFTER, written).await.is_ok()
    };
    // 100 MB go to keys with 10 MB. Afterwards each snapshot has 64 MiB of changes for watches.
    for n in 0..100 {
        assert!(fits(n % 10).await, "no room for write {n}");
    }
    let mut taken = 10;
    while fits(taken).await {
        taken += 1;
    }
    println!("{taken} MB of values fit below {} MB", LIMIT / 1_000_000);
    assert!(taken > 75, "a seventh of the limit fits: {taken}");
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    assert!(client.get("key-0").await.unwrap().is_some(), "reads go on");
    assert!(cluster.nodes[0].disk_bytes() < LIMIT);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_log_that_is_slow_to_replay_gets_a_snapshot() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap();
    let ids: Vec<_> = (0..100_000).map(|id| id.to_string()).collect();
    for ids in ids.chunks(5000) {
        let push = ["RPUSH", "ids"].into_iter().chain(ids.iter().map(String::as_str));
        redis.ask(&push.collect::<Vec<_>>()).await.unwrap();
    }
    let search: [&[&str]; 2] = [&["LREM", "ids", "0", "7"], &["LPUSH", "ids", "7"]];
    eventually("a snapshot", Duration::from_secs(40), async || {
        redis.ask_all(&search.repeat(100)).await?;
        let status = cluster.status(0).await?;
        (status.snapshot_index > 0).then_some(()).ok_or(format!("{status:?}"))
    })
    .await;
}
