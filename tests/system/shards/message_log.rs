//! Pub/Sub messages are writes of the log: a connected subscriber gets each acknowledged one once.

use super::{
    message_order::{connect, next, run, subscribe},
    resp::Redis,
};
use crate::harness::{
    Installation, Node,
    network::{Network, Way},
    signal,
};

/// Three nodes with a network between them, and their ordinals with the leader's first.
async fn three_nodes(args: &[&str]) -> (Installation, Network, [usize; 3]) {
    let mut all = Installation::prepare(&[3], args);
    let network = Network::between(&mut all.shards[0], 1);
    let all = all.started().await;
    let leader = all.shards[0].leader().await;
    (all, network, [0, 1, 2].map(|step| (leader + step) % 3))
}

/// How many log entries a node has applied.
async fn entries(node: &Node) -> u64 {
    let page = node.http("/metrics").await.unwrap().1;
    let found = page.lines().find_map(|line| line.strip_prefix("larder_raft_applied_index "));
    found.unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_acknowledged_only_by_a_quorum() {
    let (all, network, [leader, ..]) = three_nodes(&[]).await;
    let mut client = connect(&all.shards[0].nodes[leader]).await;
    run(&mut client, "PUBLISH news 1").await;
    network.set_outgoing(leader, Way::Cut);
    let reply = client.try_ask("PUBLISH news 2").await;
    assert!(reply.as_ref().is_none_or(|reply| reply.starts_with('-')), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_subscriber_gets_no_message_that_was_committed_before() {
    let (all, network, [leader, behind, _]) = three_nodes(&[]).await;
    let nodes = &all.shards[0].nodes;
    let (mut first, mut client) = (subscribe(&nodes[leader]).await, connect(&nodes[leader]).await);
    network.wire(leader, behind).set(Way::Slow);
    for number in 1..=10 {
        run(&mut client, &format!("PUBLISH news {}", 2 * number)).await;
        assert_eq!(next(&mut first).await.0, 2 * number);
        let mut moved = subscribe(&nodes[behind]).await;
        run(&mut client, &format!("PUBLISH news {}", 2 * number + 1)).await;
        for subscriber in [&mut first, &mut moved] {
            assert_eq!(next(subscriber).await.0, 2 * number + 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_ends_the_connections_of_subscribers() {
    let (all, _network, [leader, behind, _]) = three_nodes(&["--snapshot-log-bytes", "1Mi"]).await;
    let nodes = &all.shards[0].nodes;
    let (mut subscriber, mut client) =
        (subscribe(&nodes[behind]).await, connect(&nodes[leader]).await);
    // A node that is cut off would close the connection for the lack of a quorum.
    signal("STOP", nodes[behind].pid());
    let (filler, status) = ("x".repeat(100_000), async || all.shards[0].status(leader).await);
    let stopped_at = status().await.unwrap().last_log_index;
    // The sockets of the stopped node take some entries too.
    for sent in 0.. {
        if status().await.unwrap().first_log_index >= stopped_at + 100 {
            break;
        }
        assert!(sent < 5000, "the leader does not purge its log");
        client.try_words(&["PUBLISH", "other", &filler]).await.unwrap();
    }
    signal("CONT", nodes[behind].pid());
    all.converged().await;
    run(&mut client, "PUBLISH news 2").await;
    assert_eq!(subscriber.next().await.map(|message| message.to_string()), None);
    assert!(nodes[behind].output().contains("caught up from a snapshot"));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_share_entries_with_writes_and_need_no_memory() {
    const ROUNDS: usize = 100;
    let all = Installation::start(&[1]).await;
    let request = larder::proto::v1::CreateKeyspaceRequest {
        name: "1".into(),
        cap_bytes: 1 << 20,
        policy: larder::proto::v1::Policy::NoEviction.into(),
        ..Default::default()
    };
    all.at(0).call(request).await.unwrap();
    let (mut subscriber, mut client) = (subscribe(all.node(0)).await, Redis::at(&all, 0, 1).await);
    for form in ["SET k v", "GET k", "MULTI\nINCR n\nEXEC"] {
        let before = entries(all.node(0)).await;
        let lines: Vec<_> = (0..ROUNDS).map(|n| format!("{form}\nPUBLISH news {n}")).collect();
        client.try_all(&lines.join("\n")).await.unwrap();
        let taken = entries(all.node(0)).await - before;
        assert!(taken < ROUNDS as u64 / 4, "{form}: {taken} entries");
        for number in 0..ROUNDS {
            assert_eq!(next(&mut subscriber).await.0, number);
        }
    }
    for key in 0.. {
        let reply = client.ask(&format!("SET {key} {}", "x".repeat(10_000))).await;
        if reply.starts_with("-OOM") {
            break;
        }
    }
    let large = "7".repeat(2_000_000);
    let script = "return redis.call('PUBLISH', 'news', redis.call('GET', KEYS[1]) .. ARGV[1])";
    for words in [&["PUBLISH", "news", &large][..], &["EVAL", script, "1", "k", &large]] {
        assert_eq!(client.try_words(words).await.unwrap().to_string(), "1");
        assert!(subscriber.next().await.unwrap().items()[2].to_string().ends_with(&large));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_pass_through_the_shard_of_their_node_and_survive_its_leader() {
    const MESSAGES: usize = 40;
    let mut all = Installation::prepare(&[3, 1], &[]).with_network(1).started().await;
    all.create("1", 1).await;
    let leader = all.shards[0].leader().await;
    let follower = &all.shards[0].nodes[(leader + 1) % 3];
    let mut subscribers = [subscribe(follower).await, subscribe(all.node(1)).await];
    let mut client = Redis::try_at(&follower.socket(3), "1").await.unwrap();
    let lines: Vec<_> = (0..MESSAGES).map(|n| format!("INCR n\nPUBLISH news {n}")).collect();
    client.try_all(&lines.join("\n")).await.unwrap();
    for number in 0..MESSAGES {
        assert_eq!(next(&mut subscribers[1]).await.0, number);
    }
    // The leader dies while one message is on its way to the other shard, and one still waits.
    all.calls_to(1).set(Way::Cut);
    for number in MESSAGES..MESSAGES + 2 {
        run(&mut client, &format!("PUBLISH news {number}")).await;
    }
    for number in 0..MESSAGES + 2 {
        assert_eq!(next(&mut subscribers[0]).await.0, number);
    }
    all.shards[0].nodes[leader].kill();
    all.calls_to(1).set(Way::Open);
    for number in MESSAGES..MESSAGES + 2 {
        assert_eq!(next(&mut subscribers[1]).await.0, number);
    }
}
