//! Keys that are read while nobody writes outlast the next wave of new keys.

use std::ops::Range;

use super::{keyspace, run};
use crate::harness::{Cluster, Options, PATIENCE, Redis, eventually};

/// Sends a command for each 200 of the keys, with these words after each key.
async fn on_keys(redis: &mut Redis, name: &str, keys: Range<usize>, after: &[&str]) -> String {
    let (keys, mut replies): (Vec<_>, _) =
        (keys.map(|key| format!("{key:08}")).collect(), String::new());
    for keys in keys.chunks(200) {
        let arguments =
            keys.iter().flat_map(|key| [&key[..]].into_iter().chain(after.iter().copied()));
        let command: Vec<_> = [name].into_iter().chain(arguments).collect();
        replies += &eventually(name, PATIENCE, async || redis.ask(&command).await).await;
    }
    replies
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it is slow; the long run has it"]
async fn keys_that_were_read_survive_an_import() {
    const KEYS: usize = 24_000;
    let hot = KEYS / 6..KEYS / 2;
    let cluster = Cluster::start(&Options::default()).await;
    run(&cluster, "keyspace create 1 --max-memory 1GiB --policy allkeys").unwrap();
    let follower = (cluster.leader().await + 1) % 3;
    let mut redis = Redis::connect(&cluster.nodes[follower].socket(3)).await.unwrap();
    redis.ask(&["SELECT", "1"]).await.unwrap();
    on_keys(&mut redis, "MSET", 0..KEYS, &["x"]).await;
    let full = keyspace(&cluster, "1").await.bytes;
    run(&cluster, &format!("keyspace set 1 --max-memory {full}")).unwrap();
    cluster.converged().await;

    let count_hot_keys = async |redis: &mut Redis| {
        on_keys(redis, "MGET", hot.clone(), &[]).await.matches('x').count()
    };
    let applied = async || cluster.status(follower).await.unwrap().applied_index;
    let before = applied().await;
    assert_eq!(count_hot_keys(&mut redis).await, hot.len());
    eventually("entries for the access hints", PATIENCE, async || {
        let entries = (applied().await - before) as usize;
        (entries >= hot.len() / 512).then_some(()).ok_or(format!("{entries} entries"))
    })
    .await;

    on_keys(&mut redis, "MSET", KEYS..KEYS + KEYS / 2, &["x"]).await;
    let kept = count_hot_keys(&mut redis).await;
    assert!(kept >= hot.len() * 99 / 100, "{kept} of {} keys", hot.len());
}
