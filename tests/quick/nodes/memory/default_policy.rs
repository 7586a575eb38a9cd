//! By default, a key without a TTL is never evicted.

use larder::proto::v1 as pb;

use super::{connect, fill, keyspace, one_node, run};
use crate::harness::{Cluster, Options, Redis};

async fn limited() -> Cluster {
    let cluster = Cluster::start(&one_node("256Mi")).await;
    run(&cluster, "limits set --max-memory 1MiB").unwrap();
    cluster
}

async fn fill_with_jobs(redis: &mut Redis) {
    for bytes in [30_000, 1000, 1] {
        let value = "v".repeat(bytes);
        for job in 0.. {
            match redis.ask(&["SET", &format!("{bytes} {job}"), &value]).await {
                Err(refusal) if refusal.contains("OOM") => break,
                written => drop(written.unwrap()),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_database_refuses_writes_and_names_the_ways_out() {
    let cluster = limited().await;
    let mut redis = connect(&cluster).await;
    redis.ask(&["SET", "lock", "token", "NX", "PX", "600000"]).await.unwrap();
    fill(&cluster, "0", 0..14, 64 * 1024 - 8 - 96).await;
    fill(&cluster, "1", 0..1, 64 * 1024 - 8 - 96).await;
    let value = "v".repeat(64 * 1024 - 4 - 96);
    let by_redis = redis.ask(&["SET", "more", &value]).await.unwrap_err();
    let by_grpc = run(&cluster, &format!("set more {value}")).unwrap_err();
    for way_out in ["TTL", "raise the max memory", "--policy allkeys"] {
        assert!(by_redis.contains(way_out) && by_grpc.contains(way_out), "{by_redis}\n{by_grpc}");
    }
    assert_eq!(redis.ask(&["GET", "lock"]).await.unwrap(), "token");
    assert_eq!(keyspace(&cluster, "default").await.evictions, 0);

    let node = &cluster.nodes[0];
    let metrics = node.http("/metrics").await.unwrap().1;
    assert!(metrics.contains("larder_keyspace_unevictable_ratio{keyspace=\"default\"} 0.9375\n"));
    assert!(node.http("/status.json").await.unwrap().1.contains("\"unevictable_ratio\":0.9375"));
    run(&cluster, "keyspace set default --policy allkeys").unwrap();
    redis.ask(&["SET", "more", &value]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_drain_a_full_database_and_evict_no_lock() {
    const ENTRIES: usize = 2000;
    let cluster = limited().await;
    let mut redis = connect(&cluster).await;
    let script = format!("for n = 1, {ENTRIES} do redis.call('XADD', 's', n, 'f', 'v') end");
    redis.ask(&["EVAL", &script, "0"]).await.unwrap();
    redis.ask(&["XGROUP", "CREATE", "s", "g", "0"]).await.unwrap();
    redis.ask(&["SET", "lock", "token", "NX", "PX", "600000"]).await.unwrap();
    fill_with_jobs(&mut redis).await;
    let work = "local all = redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', 's', '>') \
                return tostring(#all[1][2])";
    let delivered: usize = redis.ask(&["EVAL", work, "0"]).await.unwrap().parse().unwrap();
    assert!((1..ENTRIES).contains(&delivered), "{delivered}");
    redis.ask(&["SCRIPT", "LOAD", "return 1"]).await.unwrap();
    // Each write is an entry, in which a keyspace above its max memory would shrink.
    redis.ask(&["DEL", "none"]).await.unwrap();
    assert_eq!(redis.ask(&["GET", "lock"]).await.unwrap(), "token");
}

#[tokio::test(flavor = "multi_thread")]
async fn lua_code_takes_no_database_above_its_max_memory() {
    const LIBRARY: &str = "#!lua name=a\nredis.register_function('f', function() return 7 end)";
    let options = Options::default();
    let (source, target) = tokio::join!(Cluster::start(&options), limited());
    run(&source, "limits set --max-memory 1MiB").unwrap();
    let mut redis = connect(&source).await;
    redis.ask(&["SET", "lock", "token", "NX", "PX", "600000"]).await.unwrap();
    fill_with_jobs(&mut redis).await;
    let sha1 = redis.ask(&["SCRIPT", "LOAD", "return 5"]).await.unwrap();
    let mut other = Redis::connect(&source.nodes[1].socket(3)).await.unwrap();
    assert_eq!(other.ask(&["EVALSHA", &sha1, "0"]).await.unwrap(), "5");
    let library = redis.ask(&["FUNCTION", "LOAD", LIBRARY]).await;
    let full = keyspace(&source, "default").await;
    assert!(full.bytes <= full.effective_cap_bytes && full.evictions == 0, "{full:?}");
    assert!(library.unwrap_err().contains("OOM"));

    let file = source.home().join("backup").display().to_string();
    run(&source, &format!("backup {file}")).unwrap();
    run(&target, &format!("restore {file}")).unwrap();
    assert_eq!(keyspace(&target, "default").await.keys, full.keys);

    run(&source, "keyspace flush default").unwrap();
    redis.ask(&["FUNCTION", "LOAD", LIBRARY]).await.unwrap();
    redis.ask(&["SCRIPT", "LOAD", "return 5"]).await.unwrap();
    assert_eq!(keyspace(&source, "redis-scripts").await.keys, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_takes_the_policy_of_a_backup() {
    let (source, target) = tokio::join!(limited(), limited());
    let file = source.home().join("backup").display().to_string();
    run(&source, "keyspace set default --policy allkeys").unwrap();
    run(&source, "set key value").unwrap();
    run(&source, &format!("backup {file}")).unwrap();
    run(&target, "set other value").unwrap();
    for policy in [pb::Policy::Volatile, pb::Policy::AllKeys] {
        run(&target, &format!("restore {file}")).unwrap();
        assert_eq!(keyspace(&target, "default").await.policy(), policy);
        run(&target, "keyspace flush default").unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_that_is_too_large_does_not_blame_the_max_memory() {
    let cluster = Cluster::start(&one_node("512Mi")).await;
    let mut redis = connect(&cluster).await;
    let script = |bytes: usize| "-".repeat(bytes);
    let refusal = redis.ask(&["SCRIPT", "LOAD", &script(4 << 20)]).await.unwrap_err();
    assert!(refusal.contains("stores at most 4193280") && refusal.contains("EVAL"), "{refusal}");
    redis.ask(&["EVAL", &script(4 << 20), "0"]).await.unwrap();
    for bytes in [4_000_000, 4_193_280] {
        redis.ask(&["SCRIPT", "LOAD", &script(bytes)]).await.unwrap();
    }
}
