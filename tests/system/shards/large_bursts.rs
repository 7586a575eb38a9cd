//! Large messages and changes of large values reach the subscribers on all nodes.

use futures::future::try_join_all;

use super::resp::Redis;
use crate::harness::{
    Installation, Node,
    network::{Network, Way},
    signal,
};

/// The history of such a node has less than 20 MB.
const MEMORY: [&str; 2] = ["--memory-limit", "512Mi"];

async fn connect(node: &Node) -> Redis {
    Redis::try_at(&node.socket(3), "0").await.unwrap()
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Burst {
    Pipeline,
    Transaction,
    Script,
}

/// Publishes numbered messages on the first node, and checks that they arrive on all.
async fn assert_all_arrive(nodes: &[&Node], burst: Burst, count: usize, bytes: usize) {
    let (channel, mut readers) = (format!("{burst:?}-{count}"), Vec::new());
    for node in nodes {
        let (mut subscriber, channel) = (connect(node).await, channel.clone());
        subscriber.is(&format!("SUBSCRIBE {channel}"), &format!("[subscribe {channel} 1]")).await;
        readers.push(tokio::spawn(async move {
            for number in 0..count {
                let message = subscriber.next().await;
                let message = message.unwrap_or_else(|| panic!("{channel}: closed at {number}"));
                let text = message.items()[2].to_string();
                assert_eq!(text[bytes..], number.to_string(), "{channel}");
            }
        }));
    }
    let (mut publisher, padding) = (connect(nodes[0]).await, "x".repeat(bytes));
    let subscribers = format!("[{channel} {}]", nodes.len());
    publisher.becomes(&format!("PUBSUB NUMSUB {channel}"), &subscribers).await;
    if burst == Burst::Transaction {
        publisher.is("MULTI", "OK").await;
    }
    if burst == Burst::Script {
        let script = "for n = 0, ARGV[2] - 1 do redis.call('PUBLISH', ARGV[1], ARGV[3] .. n) end";
        publisher.send_words(&["EVAL", script, "0", &channel, &count.to_string(), &padding]).await;
        publisher.gets("nil").await;
    } else {
        for number in 0..count {
            publisher.send_words(&["PUBLISH", &channel, &format!("{padding}{number}")]).await;
        }
        for _ in 0..count {
            let reply = publisher.next().await.unwrap().to_string();
            assert!(!reply.starts_with('-'), "{reply}");
        }
    }
    if burst == Burst::Transaction {
        assert_eq!(publisher.reply("EXEC").await.items().len(), count);
    }
    try_join_all(readers).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_of_messages_reaches_all_healthy_nodes() {
    let mut all = Installation::prepare(&[3, 1], &MEMORY).with_network(1);
    let network = Network::between(&mut all.shards[0], 1);
    all.start_all().await;
    let nodes: Vec<_> = all.nodes().collect();
    assert_all_arrive(&nodes, Burst::Pipeline, 5, 3_000_000).await;
    for wire in [network.wire(0, 1), all.calls_to(1)] {
        wire.set(Way::Narrow);
        assert_all_arrive(&nodes, Burst::Pipeline, 48, 500_000).await;
        wire.set(Way::Open);
    }
    assert_all_arrive(&nodes, Burst::Transaction, 28, 500_000).await;
    assert_all_arrive(&nodes, Burst::Script, 28, 500_000).await;

    // Neither a frozen member nor a dead one stops the publisher.
    let leader = all.shards[0].leader().await;
    all.shards[1].kill_all();
    let node = |offset: usize| &all.shards[0].nodes[(leader + offset) % 3];
    signal("STOP", node(2).pid());
    assert_all_arrive(&[node(0), node(1)], Burst::Pipeline, 40, 500_000).await;
    signal("CONT", node(2).pid());
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_that_overflow_the_history_are_reported() {
    let all = Installation::prepare(&[1, 1], &MEMORY).started().await;
    let (mut writer, keys) = (Redis::connect(&all, 0).await, ["a", "b", "c", "d"]);
    for key in keys {
        writer.becomes(&format!("SETRANGE {key} 6999999 x"), "7000000").await;
    }
    let mut clients = Vec::new();
    for node in all.nodes() {
        let (mut subscriber, mut cache) = (connect(node).await, connect(node).await);
        subscriber.is("PSUBSCRIBE __keyevent@0__:*", "[psubscribe __keyevent@0__:* 1]").await;
        cache.ask("HELLO 3").await;
        cache.script("CLIENT TRACKING ON => OK\nGET cached => nil").await;
        clients.push((subscriber, cache));
    }
    let expire = keys.map(|key| format!("EXPIRE {key} 1000")).join("\n");
    let transaction = format!("MULTI\nRPUSH list x\nSET new x EX 1000\n{expire}\nEXEC");
    assert_eq!(writer.try_ask(&transaction).await.unwrap(), "[1 OK 1 1 1 1]");
    writer.script("DEL a b c d => 4\nSET cached x => OK").await;
    for (subscriber, cache) in &mut clients {
        let small = [("rpush", "list"), ("set", "new"), ("expire", "new")];
        let large = ["expire", "del"].map(|event| keys.map(|key| (event, key))).concat();
        for (event, key) in small.into_iter().chain(large).chain([("set", "cached")]) {
            subscriber
                .gets(&format!("[pmessage __keyevent@0__:* __keyevent@0__:{event} {key}]"))
                .await;
        }
        cache.gets("[invalidate [cached]]").await;
    }
}
