//! The allocator's rounding in one keyspace evicts no keys of another.

use super::{fill, keyspace, one_node, run};
use crate::harness::{Cluster, PATIENCE, eventually};

/// The allocator adds a quarter to such a value.
const VALUE_BYTES: usize = 16 * 1024;
/// The max memory of the keyspace "1". The usable memory is 21 MiB.
const CAP: u64 = 16 << 20;

async fn start() -> Cluster {
    let cluster = Cluster::start(&one_node("160Mi")).await;
    cluster.client(0).evict_any_key().await;
    run(&cluster, &format!("keyspace create 1 --max-memory {CAP}")).unwrap();
    cluster
}

/// Waits until the two keyspaces have less than `most` together, and are within their caps.
async fn wait_for_caps_below(cluster: &Cluster, most: u64) {
    eventually("lower caps", PATIENCE, async || {
        let both = [keyspace(cluster, "default").await, keyspace(cluster, "1").await];
        let caps: u64 = both.iter().map(|keyspace| keyspace.effective_cap_bytes).sum();
        let fit = both.iter().all(|keyspace| keyspace.bytes <= keyspace.effective_cap_bytes);
        (caps < most && fit).then_some(()).ok_or_else(|| format!("{both:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_pays_for_its_rounding_until_it_is_flushed() {
    let cluster = start().await;
    fill(&cluster, "0", 0..330, VALUE_BYTES).await;
    let idle = keyspace(&cluster, "default").await;
    fill(&cluster, "1", 0..1100, VALUE_BYTES).await;
    wait_for_caps_below(&cluster, 19 << 20).await;
    assert_eq!(keyspace(&cluster, "default").await.keys, idle.keys);
    run(&cluster, "keyspace flush 1").unwrap();
    eventually("the whole max memory", PATIENCE, async || {
        let cap = keyspace(&cluster, "1").await.effective_cap_bytes;
        (cap == CAP).then_some(()).ok_or_else(|| cap.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_memory_pays_first_and_is_not_taken_back() {
    let cluster = start().await;
    fill(&cluster, "1", 0..1100, VALUE_BYTES).await;
    wait_for_caps_below(&cluster, 19 << 20).await;
    fill(&cluster, "0", 0..330, VALUE_BYTES).await;
    wait_for_caps_below(&cluster, 18_800 << 10).await;
    assert_eq!(keyspace(&cluster, "1").await.effective_cap_bytes, CAP);
}
