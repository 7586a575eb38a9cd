//! Operators learn that eviction takes queues, and how to prevent it.

use super::{connect, fill, keyspace, one_node, run};
use crate::harness::{Cluster, PATIENCE, eventually, larder};

#[tokio::test(flavor = "multi_thread")]
async fn the_eviction_of_a_queue_is_reported() {
    let cluster = Cluster::start(&one_node("160Mi")).await;
    let node = &cluster.nodes[0];
    run(&cluster, "keyspace create 1 --max-memory 1MiB --policy allkeys").unwrap();
    let mut redis = connect(&cluster).await;
    let queues = ["RPUSH list job", "ZADD sorted 1 job", "XADD stream * job 1"];
    let others = ["SADD set member", "RPUSH cached item", "EXPIRE cached 1000"];
    for command in ["SELECT 1"].iter().chain(&queues).chain(&others) {
        redis.ask(&command.split(' ').collect::<Vec<_>>()).await.unwrap();
    }
    fill(&cluster, "1", 0..3000, 2000).await;
    assert!(keyspace(&cluster, "1").await.evictions > 2000);
    assert_eq!(
        redis.ask(&["EXISTS", "list", "sorted", "stream", "set", "cached"]).await.unwrap(),
        "0"
    );

    let metrics = node.http("/metrics").await.unwrap().1;
    assert!(metrics.contains("larder_keyspace_queue_evictions_total{keyspace=\"1\"} 3\n"));
    assert!(node.http("/status.json").await.unwrap().1.contains("\"queue_evictions\":3"));
    const REMEDY: &str = "keyspace set 1 --policy noeviction";
    eventually("the event", PATIENCE, async || {
        let output = larder().args(["events", "--endpoints", &node.endpoint()]).output().unwrap();
        let events = String::from_utf8_lossy(&output.stdout).into_owned();
        (events.matches(REMEDY).count() == 1).then_some(()).ok_or(events)
    })
    .await;
    run(&cluster, REMEDY).unwrap();
}
