//! A node in a control group (v1 and v2) with a memory limit. It derives its memory cap from the
//! limit, fills up, evicts, and survives snapshots and a restart while full. The kernel does not
//! kill it.

use std::time::Duration;

use bytes::Bytes;
use larder::{admission::memory_budget::MemoryBudget, proto::v1 as pb};

use super::{
    cgroup::{Group, LIMIT, Version},
    harness::{Cluster, Options, Rpc, eventually, timed},
};

const MIB: u64 = 1 << 20;
/// Several times the usable memory.
const WRITTEN: u64 = 384 * MIB;
const PATIENCE: Duration = Duration::from_secs(60);

async fn default_keyspace(client: &Rpc) -> pb::Keyspace {
    let answer =
        client.keyspaces().list_keyspaces(timed(pb::ListKeyspacesRequest {})).await.unwrap();
    answer.into_inner().keyspaces.into_iter().find(|keyspace| keyspace.name == "default").unwrap()
}

pub async fn it_fills_evicts_and_survives_snapshots(version: Version) {
    // The group must outlive the node in it.
    let group = Group::make(version, LIMIT).unwrap();
    let args = ["--snapshot-log-bytes", "16Mi"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args });
    cluster.nodes[0].wrapper = group.wrapper();
    cluster.start_all();
    cluster.wait_ready().await;
    let client = cluster.client(0);
    client.evict_any_key().await;
    let cap = MemoryBudget::of(LIMIT).entries;
    let limits =
        client.keyspaces().get_limits(timed(pb::GetLimitsRequest {})).await.unwrap().into_inner();
    assert_eq!((limits.budget_bytes, limits.effective_cap_bytes), (cap, cap), "{limits:?}");

    let value = Bytes::from(vec![7; 4_000]);
    let (mut resident_while_snapshot, mut full_at) = (0, None);
    for batch in 0..WRITTEN / (256 * 4_000) {
        let pairs =
            || (0..256).map(|n| (format!("key-{batch}-{n}").into(), value.clone())).collect();
        eventually("a batch to be written", PATIENCE, async || {
            client.set_all(pairs()).await.map_err(|e| e.to_string())
        })
        .await;
        if cluster.nodes[0].writes_snapshot() {
            resident_while_snapshot =
                resident_while_snapshot.max(cluster.nodes[0].resident_bytes());
        }
        let status = cluster.status(0).await.unwrap();
        assert!(status.bytes <= cap, "{status:?}");
        if status.bytes > cap * 95 / 100 && full_at.is_none() {
            full_at = Some(status.applied_index);
        }
    }
    let full_at = full_at.expect("it was full");
    let before = cluster.status(0).await.unwrap();
    assert!(before.snapshot_index > full_at, "a snapshot was taken when it was full: {before:?}");
    let keyspace = default_keyspace(&client).await;
    assert!(keyspace.evictions > 0, "{keyspace:?}");

    let resident = cluster.nodes[0].most_resident_bytes();
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.wait_ready().await;
    let after = cluster.status(0).await.unwrap();
    assert_eq!((after.keys, after.bytes), (before.keys, before.bytes));
    eventually("a write after the restart", PATIENCE, async || {
        client.set_all(vec![("last".into(), value.clone())]).await.map_err(|e| e.to_string())
    })
    .await;
    assert!(!cluster.nodes[0].ended(), "it was killed: {}", cluster.nodes[0].output());
    assert_eq!(group.killed(), 0, "the kernel killed no process");
    let resident_after_restart = cluster.nodes[0].most_resident_bytes();
    assert!(
        resident.max(resident_after_restart) < LIMIT,
        "{resident}, after the restart {resident_after_restart}"
    );
    println!(
        "cgroup {version:?}: limit {} MiB, cap {} MiB: resident at most {} MiB, while it wrote a snapshot {} MiB, after a \
         restart {} MiB; the most that was charged to the group, files included: {}",
        LIMIT / MIB,
        cap / MIB,
        resident / MIB,
        resident_while_snapshot / MIB,
        resident_after_restart / MIB,
        match version {
            Version::One => group.read("memory.max_usage_in_bytes"),
            Version::Two => group.read("memory.peak"),
        }
        .trim()
    );
    cluster.nodes[0].kill();
}
