//! A full cluster of the last release evicts while it is upgraded. Each feature level has its own
//! victims, and all members must choose the same.

use std::ops::Range;

use larder::{proto::v1 as pb, state::FEATURE_LEVEL};

use super::{PATIENCE, built, last_release};
use crate::harness::{Cluster, Options, Redis, converges, eventually, larder, said};

/// The keys that fill the max memory of 256 KiB, about.
const CAPACITY: u64 = 250;

fn run(cluster: &Cluster, command: &str) -> String {
    let flags = ["--timeout", "1m", "--endpoints", &cluster.nodes[0].endpoint()];
    let output = larder().args(command.split(' ')).args(flags).output().unwrap();
    assert!(output.status.success(), "{command}: {}", said(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Writes keys with and without a TTL to these databases, and uses most of them again.
async fn overflow(cluster: &Cluster, databases: u64, keys: Range<u64>) {
    let value = "v".repeat(1000);
    for first in keys.step_by(50) {
        let names: Vec<_> = (first..first + 50).map(|key| key.to_string()).collect();
        let database = (first / 50 % databases).to_string();
        let mut commands = vec![vec!["SELECT", &database]];
        for (at, name) in names.iter().enumerate() {
            commands.push(vec!["SET", name, &value]);
            match at % 5 {
                0 => {}
                1 | 2 => commands.push(vec!["EXPIRE", name, "3600"]),
                _ => commands.extend([vec!["SETRANGE", name, "0", "w"], vec!["GET", name]]),
            }
        }
        let commands: Vec<_> = commands.iter().map(Vec::as_slice).collect();
        eventually("writes", PATIENCE, async || {
            let mut redis = Redis::connect(&cluster.nodes[first as usize % 3].socket(3)).await?;
            redis.ask_all(&commands).await?.into_iter().try_for_each(|reply| reply.map(drop))
        })
        .await;
    }
}

async fn assert_equal_members(cluster: &Cluster) {
    cluster.converged().await;
    let compared = run(cluster, "check --deep");
    assert!(!compared.contains("has no digest"), "{compared}");
}

/// Stops a node gracefully, and starts it with this release.
async fn restart(cluster: &mut Cluster, ordinal: usize) {
    let node = &mut cluster.nodes[ordinal];
    node.terminate();
    assert_eq!(node.exit(PATIENCE).await.code, Some(0));
    node.program = larder().get_program().into();
    node.start();
    node.wait_ready(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_cluster_keeps_equal_members_through_its_upgrade() {
    let released = built(&last_release());
    let mut cluster = Cluster::prepare(&Options::default());
    cluster.nodes.iter_mut().for_each(|node| node.program.clone_from(&released));
    // Node 2 writes no snapshot, so each start replays its log from the first entry.
    for (node, bytes) in cluster.nodes.iter_mut().zip(["1Mi", "1Mi", "1Gi"]) {
        node.args.extend(["--snapshot-log-bytes", bytes].map(str::to_owned));
    }
    cluster.start_all();
    cluster.wait_ready().await;
    run(&cluster, "limits set --max-memory 256KiB");
    let mut rounds = (0..).map(|round| round * 2 * CAPACITY..(round + 1) * 2 * CAPACITY);
    let mut next = || rounds.next().unwrap();
    // "default" evicts alone at first, and then as a group with other databases.
    overflow(&cluster, 1, next()).await;
    overflow(&cluster, 3, next()).await;
    for ordinal in [2, 0, 1] {
        restart(&mut cluster, ordinal).await;
        overflow(&cluster, 3, next()).await;
        assert_equal_members(&cluster).await;
    }

    run(&cluster, "upgrade finish");
    converges("the new feature level", PATIENCE, async || {
        let level = cluster.status(2).await?.feature_level;
        if level == FEATURE_LEVEL { Ok(()) } else { Err(level.to_string()) }
    })
    .await;
    for ordinal in [2, 0] {
        overflow(&cluster, 3, next()).await;
        restart(&mut cluster, ordinal).await;
    }
    overflow(&cluster, 3, next()).await;
    assert_equal_members(&cluster).await;
    assert_eq!(cluster.status(2).await.unwrap().snapshot_index, 0);
    assert!(cluster.status(0).await.unwrap().snapshot_index > 0);
    let all = cluster.client(0).call(pb::ListKeyspacesRequest {}).await.unwrap().keyspaces;
    assert!(all.iter().all(|one| one.policy() == pb::Policy::AllKeys), "{all:?}");
    assert!(all.iter().map(|one| one.evictions).sum::<u64>() > 14 * CAPACITY, "{all:?}");
    assert!(!run(&cluster, "events --since=1h").contains("member_differs"));
}
