//! A node with less memory than the members costs no keys when it joins.

use larder::proto::v1 as pb;

use crate::harness::{Cluster, Node, Options, PATIENCE, Redis, eventually, larder};

/// More megabytes than a node of 128 MiB has usable memory.
const KEYS: u64 = 9;

/// Starts a node that must be refused. Returns the reason, and the memory limit that it names.
async fn refusal(small: &mut Node, limit: &str) -> (String, String) {
    small.set_arg("--memory-limit", limit.into());
    small.start();
    let refusal = eventually("a refusal", PATIENCE, async || {
        let (code, why) = small.http("/readyz").await?;
        assert_ne!(code, 200, "the node has joined");
        let advice = why.split_once("memory limit of at least ").ok_or(&why)?.1;
        let needed = advice.split(',').next().unwrap().to_owned();
        Ok((why, needed))
    })
    .await;
    small.kill();
    refusal
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_only_if_a_keyspace_without_eviction_keeps_its_size() {
    let options = Options { nodes: 2, ..Options::with("--memory-limit", "512Mi") };
    let mut cluster = Cluster::prepare(&options);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready(PATIENCE).await;
    let (cap_bytes, policy) = (50 << 20, pb::Policy::NoEviction.into());
    let jobs =
        pb::CreateKeyspaceRequest { name: "jobs".into(), cap_bytes, policy, ..Default::default() };
    cluster.client(0).call(jobs).await.unwrap();

    let replica = &mut cluster.nodes[1];
    replica.args.push("--read-replica".into());
    let (why, needed) = refusal(replica, "128Mi").await;
    assert!(why.contains("\"jobs\"") && !why.contains("missing seeds"), "{why}");
    let less = format!("{}Mi", needed.trim_end_matches("Mi").parse::<u64>().unwrap() - 1);
    assert_eq!(refusal(replica, &less).await.1, needed, "it is the least limit");
    replica.set_arg("--memory-limit", needed);
    replica.start();
    replica.wait_ready(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_only_if_it_can_hold_the_data() {
    let options = Options { nodes: 5, ..Options::with("--memory-limit", "512Mi") };
    let mut cluster = Cluster::prepare(&options);
    cluster.nodes[..3].iter_mut().for_each(|seed| seed.start());
    cluster.nodes[0].wait_ready(PATIENCE).await;
    for key in 0..KEYS {
        eventually("a write", PATIENCE, async || {
            let mut redis = Redis::connect(&cluster.nodes[0].socket(3)).await?;
            redis.ask(&["SETRANGE", &key.to_string(), "1000000", "x"]).await
        })
        .await;
    }

    cluster.nodes[4].args.push("--read-replica".into());
    let mut needed = String::new();
    for small in &mut cluster.nodes[3..] {
        needed = refusal(small, "128Mi").await.1;
    }

    cluster.nodes[4].set_arg("--memory-limit", needed);
    cluster.nodes[4].start();
    cluster.nodes[4].wait_ready(PATIENCE).await;
    eventually("an event that names the member", PATIENCE, async || {
        let events =
            larder().args(["--endpoints", &cluster.nodes[0].endpoint(), "events"]).output();
        let events = String::from_utf8(events.unwrap().stdout).unwrap();
        events.contains("node 4 lowers the usable memory").then_some(()).ok_or(events)
    })
    .await;
    cluster.converged().await;
    let status = cluster.status(4).await.unwrap();
    assert_eq!((status.keys, status.over_cap_bytes), (KEYS, 0));
}
