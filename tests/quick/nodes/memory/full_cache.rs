//! A full cache takes scripts, function libraries and new keyspaces.

use super::{connect, fill, keyspace, one_node, run};
use crate::harness::Cluster;

const LIBRARY: &str = "#!lua name=a\nredis.register_function('f', function() return 7 end)";

/// Leaves not a single byte free.
async fn full_cache(mebibytes: usize) -> Cluster {
    let cluster = Cluster::start(&one_node("256Mi")).await;
    cluster.client(0).evict_any_key().await;
    run(&cluster, &format!("limits set --max-memory {mebibytes}MiB")).unwrap();
    fill(&cluster, "0", 0..mebibytes * 32 + 1, 32 * 1024 - 8 - 96).await;
    assert_eq!(keyspace(&cluster, "default").await.bytes, (mebibytes as u64) << 20);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_and_libraries_evict_few_keys() {
    for mebibytes in [2, 8] {
        let cluster = full_cache(mebibytes).await;
        let mut redis = connect(&cluster).await;
        let sha1 = redis.ask(&["SCRIPT", "LOAD", "return 5"]).await.unwrap();
        assert_eq!(redis.ask(&["EVALSHA", &sha1, "0"]).await.unwrap(), "5");
        redis.ask(&["FUNCTION", "LOAD", LIBRARY]).await.unwrap();
        assert_eq!(redis.ask(&["FCALL", "f", "0"]).await.unwrap(), "7");
        assert!(keyspace(&cluster, "default").await.keys >= mebibytes as u64 * 27);
        let comment = "-".repeat(600_000);
        redis.ask(&["SCRIPT", "LOAD", &comment]).await.unwrap();
        redis.ask(&["FUNCTION", "LOAD", "REPLACE", &[LIBRARY, &comment].concat()]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_eviction_only_scripts_are_taken() {
    let cluster = full_cache(8).await;
    run(&cluster, "keyspace set default --policy noeviction").unwrap();
    let mut redis = connect(&cluster).await;
    redis.ask(&["SCRIPT", "LOAD", "return 5"]).await.unwrap();
    let refusal = redis.ask(&["FUNCTION", "LOAD", LIBRARY]).await.unwrap_err();
    assert!(refusal.contains("OOM"), "{refusal}");
    assert_eq!(keyspace(&cluster, "default").await.keys, 8 * 32);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_keyspace_evicts_only_on_request() {
    let cluster = full_cache(2).await;
    let refusal = run(&cluster, "keyspace create new --max-memory 1MiB").unwrap_err();
    assert!(refusal.contains("--evict"), "{refusal}");
    run(&cluster, "keyspace create new --max-memory 9MiB --evict").unwrap_err();
    run(&cluster, "keyspace create new --max-memory 1MiB --evict").unwrap();
    assert_eq!(keyspace(&cluster, "new").await.effective_cap_bytes, 1 << 20);
}
