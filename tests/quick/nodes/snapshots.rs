//! A follower whose missing log entries were purged recovers by snapshot (F12), and a restarted
//! node starts from its own snapshot.

use std::time::Duration;

use bytes::Bytes;
use larder::proto::v1 as pb;
use tonic::{Code, Status};

use crate::harness::{Cluster, Options, PATIENCE, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_the_purged_log_recovers_by_snapshot() {
    let mut cluster = Cluster::start(&Options::with("--snapshot-log-bytes", 1 << 20)).await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    let at_kill = cluster.status(behind).await.unwrap().last_log_index;
    cluster.nodes[behind].kill();

    let client = cluster.client(leader);
    let mut round = 0_u32;
    let purged = eventually(
        "the log below the follower's end to be purged",
        Duration::from_secs(60),
        async || {
            for _ in 0..20 {
                let pairs =
                    (0..64).map(|i| (format!("key-{}", i % 32).into(), value(round, i))).collect();
                client.set_all(pairs).await.map_err(|e| e.to_string())?;
                round += 1;
            }
            let status = cluster.status(leader).await?;
            let first = status.first_log_index;
            if first > at_kill + 1 {
                Ok(first)
            } else {
                Err(format!("the log begins at {first}; {status:?}"))
            }
        },
    )
    .await;
    println!("{round} batches; the log begins at {purged}, the follower ended at {at_kill}");

    cluster.nodes[behind].start();
    cluster.nodes[behind].wait_ready(Duration::from_secs(30)).await;
    cluster.converged().await;
    let status = cluster.status(behind).await.unwrap();
    assert!(status.snapshot_index > at_kill, "it recovered by snapshot: {status:?}");
    read_all(&cluster, behind, round).await;

    // All nodes start from their own snapshots.
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    for ordinal in 0..3 {
        read_all(&cluster, ordinal, round).await;
    }
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_take_their_snapshots_one_after_another() {
    const INTERVAL: usize = 12 << 20;
    let cluster = Cluster::start(&Options::with("--snapshot-log-bytes", INTERVAL)).await;
    let client = cluster.client(cluster.leader().await);
    // The intervals are 10, 11 and 12 MiB. Each step ends half a MiB after one of them.
    for (ordinal, writes) in [(2, 42), (1, 4), (0, 4)] {
        for _ in 0..writes {
            client.set("key", vec![7_u8; 256 << 10]).await.unwrap();
        }
        eventually("the next member's snapshot", PATIENCE, async || {
            let status = cluster.status(ordinal).await?;
            (status.snapshot_index > 0).then_some(()).ok_or(format!("{status:?}"))
        })
        .await;
        for later in 0..ordinal {
            assert_eq!(cluster.status(later).await.unwrap().snapshot_index, 0, "node {later}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_an_idle_keyspace_resumes_on_a_follower_that_recovered_by_snapshot() {
    // With so little memory, the history has less than 1 MiB.
    let args = ["--snapshot-log-bytes", "1Mi", "--memory-limit", "128Mi"].map(String::from).into();
    let mut cluster = Cluster::start(&Options { args, ..Options::default() }).await;
    let leader = cluster.leader().await;
    let (client, behind) = (cluster.client(leader), (leader + 1) % 3);
    let name = "idle".into();
    let create = pb::CreateKeyspaceRequest { name, cap_bytes: 1 << 20, ..Default::default() };
    client.keyspaces().create_keyspace(create).await.unwrap();
    let idle = watch(&cluster, behind, "idle", None).await.unwrap();
    let busy = watch(&cluster, behind, "default", None).await.unwrap();
    cluster.nodes[behind].kill();
    let at_kill = cluster.status(leader).await.unwrap().last_log_index;

    eventually("the log below the follower's end to be purged", PATIENCE, async || {
        for _ in 0..40 {
            client.set("busy", vec![0_u8; 100_000]).await.map_err(|e| e.to_string())?;
        }
        let first = cluster.status(leader).await?.first_log_index;
        (first > at_kill + 1).then_some(()).ok_or(format!("the log begins at {first}"))
    })
    .await;
    cluster.nodes[behind].start();
    cluster.nodes[behind].wait_ready(PATIENCE).await;
    cluster.converged().await;

    let ended = watch(&cluster, behind, "default", busy).await.unwrap_err();
    assert_eq!(ended.code(), Code::OutOfRange, "{ended}");
    watch(&cluster, behind, "idle", idle).await.unwrap();
}

/// The position in the first response of a watch.
async fn watch(
    cluster: &Cluster,
    ordinal: usize,
    keyspace: &str,
    after: Option<pb::WatchPosition>,
) -> Result<Option<pb::WatchPosition>, Status> {
    let range = pb::WatchRange { keyspace: keyspace.into(), ..Default::default() };
    let request = pb::WatchRequest { ranges: vec![range], after, ..Default::default() };
    let client = cluster.client(ordinal);
    let mut stream = client.cache().watch(request).await?.into_inner();
    Ok(stream.message().await?.unwrap().position)
}

fn value(round: u32, i: u32) -> Bytes {
    format!("{round}-{i}-{}", "x".repeat(500)).into()
}

/// Checks that every key has its value of the last round.
async fn read_all(cluster: &Cluster, ordinal: usize, rounds: u32) {
    for key in 0..32 {
        let found = cluster.client(ordinal).get(format!("key-{key}")).await.unwrap();
        assert_eq!(found, Some(value(rounds - 1, 32 + key)), "key-{key} at node {ordinal}");
    }
}
