//! What clients and operators learn while a node or a whole shard is down.

use std::time::Duration;

use larder::proto::v1 as pb;
use tokio::{task::spawn_blocking, time::Instant};

use super::{resp::Redis, support::*};
use crate::harness::{Installation, Node, PATIENCE, converges, eventually, larder, said};

/// What a command says that must fail.
async fn refusal(node: &Node, arguments: &[&str]) -> String {
    let mut command = larder();
    command.args(["--endpoints", &node.endpoint()]).args(arguments);
    let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(!output.status.success(), "larder {arguments:?}: {}", said(&output));
    text(&[output.stdout, output.stderr].concat())
}

/// Waits until a command is refused long before its deadline of 2.8 s.
async fn is_refused_at_once(client: &mut Redis, command: &str) {
    converges(&format!("a quick refusal of {command}"), PATIENCE, async || {
        let begun = Instant::now();
        let reply = client.ask(command).await;
        let is_quick = begun.elapsed() < Duration::from_secs(1);
        ensure(is_quick && reply.contains("MASTERDOWN") && reply.contains("shard 1"), reply)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_without_a_quorum_delays_no_other() {
    let mut all = Installation::start(&[1, 3]).await;
    all.create("1", 1).await;
    let mut client = Redis::at(&all, 0, 1).await;
    client.is("SET key value", "OK").await;
    all.shards[1].converged().await;
    for dead in [&[0, 1][..], &[2]] {
        dead.iter().for_each(|node| all.shards[1].nodes[*node].kill());
        for command in ["GET key", "SET key other", "XADD s * f v", "EVAL \"return 1\" 0", "DBSIZE"]
        {
            is_refused_at_once(&mut client, command).await;
        }
        if all.shards[1].nodes[2].runs() {
            // A local read needs no quorum.
            client.script("READONLY => OK\nGET key => value\nREADWRITE => OK").await;
        }
    }
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    let why = refusal(all.node(0), &["backup", file.to_str().unwrap(), "--timeout", "2s"]).await;
    assert!(why.contains("shard 1"), "{why}");
    let events = text(&cli(all.node(0), &["events"]).await.stdout);
    assert!(!events.contains("make a backup"), "{events}");

    all.start_all().await;
    client.becomes("GET key", "value").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_of_another_shard_is_visible() {
    let mut all = Installation::start(&[1, 3]).await;
    let dead = (all.shards[1].leader().await + 1) % 3;
    all.shards[1].nodes[dead].kill();
    converges("a degraded shard", PATIENCE, async || {
        let output = cli(all.node(0), &["shards"]).await;
        let shown = text(&[output.stdout, output.stderr].concat());
        let note = format!("node {dead} of shard 1 is unreachable");
        ensure(["degraded", "2/3", &note].iter().all(|words| shown.contains(words)), shown)
    })
    .await;
    let port = Node::port(all.shards[1].leader().await, 2);
    converges("the same on the status page", PATIENCE, async || {
        let page = all.node(0).http("/status.json").await?.1;
        let page: serde_json::Value = serde_json::from_str(&page).unwrap();
        let shard = &page["shards"][1];
        let silent = serde_json::json!([dead.to_string()]);
        ensure(shard["silent"] == silent && shard["http_port"] == port, shard)
    })
    .await;
    // It is down, and not merely at another address.
    let why = refusal(all.node(0), &["check", "--timeout", "1s"]).await;
    assert!(why.contains("is unreachable") && !why.contains("DNS"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_ends_with_an_event_that_names_its_keyspace() {
    let all = two_shards().await;
    all.move_to("2", 1).await;
    eventually("the event", PATIENCE, async || {
        let events = text(&cli(all.node(0), &["events"]).await.stdout);
        ensure(events.contains("keyspace 2 has moved to shard 1"), events)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_tells_a_stale_address_from_a_dead_node() {
    let mut all = Installation::prepare(&[3], &[]);
    let stale = all.shards[0].nodes[2].socket(9);
    all.shards[0].nodes[2].args.extend(["--advertise-client".to_owned(), stale]);
    all.start_all().await;
    converges("the cause", PATIENCE, async || {
        let why = refusal(all.node(0), &["check", "--timeout", "1s"]).await;
        ensure(why.contains("node 2 is unreachable") && why.contains("DNS"), why)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn monitor_and_the_slow_log_see_all_ways_of_a_command() {
    let all = two_shards().await;
    let mut monitor = Redis::connect(&all, 0).await;
    monitor.is("MONITOR", "OK").await;
    // A script runs on the leader of either shard. After WATCH, it runs for the client's node.
    for (database, watches) in [(2, false), (1, false), (2, true), (1, true)] {
        let mut client = Redis::at(&all, 0, database).await;
        if watches {
            client.is("WATCH other", "OK").await;
        }
        client.is("EVAL \"return redis.call('set', 'k', 'v')\" 0", "OK").await;
        let wanted = format!("[{database} lua] \"set\" \"k\" \"v\"");
        while !monitor.next().await.unwrap().to_string().contains(&wanted) {}
    }
    let mut client = Redis::connect(&all, 0).await;
    client.is("CONFIG SET slowlog-log-slower-than 0", "OK").await;
    let _: pb::SetResponse = all.at(0).call(set("1", "key", "value")).await.unwrap();
    let log = client.ask("SLOWLOG GET 1").await;
    assert!(log.contains("[grpc Set]"), "{log}");
}
