//! The leader and `larder check --deep` notice members that differ, and only those.

use larder::proto::v1 as pb;
use serde_json::Value;

use crate::harness::{
    Cluster, Installation, Load, Node, Options, PATIENCE, Workload, converges, eventually, larder,
    only, released, said, timed,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it is slow; the long run has it"]
async fn the_members_of_busy_shards_are_equal() {
    let mut all = Installation::start(&[3, 1]).await;
    let load = Load::start(&all.shards[0], Workload { clients: 2, ..Workload::default() });
    let (code, text) = check_deep(all.node(1)).await;
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("shard 0: 3 members have the digest"), "{text}");
    assert!(text.contains("shard 1: node 0 has the digest"), "{text}");
    load.finish(&all.shards[0]).await;

    let cluster = &mut all.shards[0];
    let leader = cluster.leader().await;
    assert_eq!(differing(&cluster.nodes[leader]).await, Ok(0));
    cluster.nodes[(leader + 1) % 3].kill();
    let (code, text) = check_within("5s", &cluster.nodes[leader]).await;
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("2 members have the digest") && text.contains("unreachable"), "{text}");
    assert!(text.contains("not all members were compared") && !text.contains("differ"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_altered_value_raises_the_alarm_until_its_member_is_replaced() {
    if released() {
        return println!("skipped: a release build has no planted bugs");
    }
    let mut cluster = Cluster::start(&Options::with("--snapshot-log-bytes", 1 << 20)).await;
    let leader = cluster.leader().await;
    let (client, odd) = (cluster.client(leader), (leader + 1) % 3);
    client.set("a", "1").await.unwrap();
    cluster.nodes[odd].kill();
    let at_kill = cluster.status(leader).await.unwrap().last_log_index;
    eventually("the log below the follower's end to be purged", PATIENCE, async || {
        for _ in 0..10 {
            client.set("filler", vec![0_u8; 100_000]).await.map_err(|e| e.to_string())?;
        }
        let first = cluster.status(leader).await?.first_log_index;
        (first > at_kill + 1).then_some(()).ok_or(format!("the log begins at {first}"))
    })
    .await;
    cluster.nodes[odd].args.push("--plant=altered-install".into());
    cluster.nodes[odd].start();
    cluster.nodes[odd].wait_ready(PATIENCE).await;
    // The state hashes are equal.
    let index = cluster.converged().await;
    assert_eq!(cluster.client(odd).get("a").await.unwrap().unwrap(), "2");

    let (code, text) = check_deep(&cluster.nodes[leader]).await;
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("the members differ; follow"), "{text}");
    assert!(text.contains(&format!("node {odd} has the digest")), "{text}");
    let event = alarm(&cluster, leader).await;
    assert_eq!((&event["member"], &event["evidence"]), (&odd.to_string().into(), &"digest".into()));
    assert!(event["index"].as_u64() >= Some(index), "{event}");

    // The next leader needs no second check, and the member keeps running.
    let next = (leader + 2) % 3;
    alarm(&cluster, next).await;
    cluster.nodes[odd].ready().await.unwrap();

    replace(&mut cluster, odd).await;
    let (code, text) = check_deep(&cluster.nodes[next]).await;
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("3 members have the digest"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_notices_another_state_hash_by_itself() {
    if released() {
        return println!("skipped: a release build has no planted bugs");
    }
    let mut cluster = Cluster::start(&Options::default()).await;
    let leader = cluster.leader().await;
    let odd = (leader + 1) % 3;
    cluster.nodes[odd].kill();
    // The member applies this entry later than the others.
    cluster.client(leader).set("a", "1").await.unwrap();
    cluster.nodes[odd].args.push("--plant=local-clock".into());
    cluster.nodes[odd].start();
    let event = alarm(&cluster, leader).await;
    assert_eq!(event["member"], odd.to_string());
    assert_eq!(event["evidence"], "state hash");
    replace(&mut cluster, odd).await;
}

/// The exit code and the output of `larder check --deep`.
async fn check_deep(node: &Node) -> (Option<i32>, String) {
    check_within("30s", node).await
}

async fn check_within(timeout: &str, node: &Node) -> (Option<i32>, String) {
    let mut command = larder();
    command.args(["check", "--deep", "--timeout", timeout, "--endpoints", &node.endpoint()]);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    (output.status.code(), format!("{}{}", String::from_utf8_lossy(&output.stdout), said(&output)))
}

async fn differing(node: &Node) -> Result<u64, String> {
    let (_, metrics) = node.http("/metrics").await?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("larder_differing_members "));
    Ok(value.unwrap().parse().unwrap())
}

/// Makes a node the leader, and waits for its metric and its event. Returns the event's details.
async fn alarm(cluster: &Cluster, leader: usize) -> Value {
    let node = &cluster.nodes[leader];
    converges("the metric and the event", PATIENCE, async || {
        let transfer = pb::TransferLeaderRequest { name: leader.to_string() };
        only(node).call(transfer).await?;
        match differing(node).await? {
            1 => {}
            count => return Err(format!("{count} members differ")),
        }
        let request = timed(pb::EventsRequest::default());
        let mut stream = only(node).cluster().events(request).await.unwrap().into_inner();
        while let Some(part) = stream.message().await.unwrap() {
            if let Some(event) = part.events.iter().find(|one| one.kind == "member_differs") {
                return Ok(serde_json::from_str(&event.details).unwrap());
            }
        }
        Err("no event".into())
    })
    .await
}

/// Replaces the member with the planted bug as the runbook says, and waits for the alarm to end.
async fn replace(cluster: &mut Cluster, odd: usize) {
    let node = &mut cluster.nodes[odd];
    node.kill();
    node.wipe();
    node.args.pop();
    node.start();
    node.wait_ready(PATIENCE).await;
    converges("the end of the alarm", PATIENCE, async || {
        match differing(&cluster.nodes[cluster.leader().await]).await? {
            0 => Ok(()),
            count => Err(format!("{count} members differ")),
        }
    })
    .await;
}
