//! Pub/Sub has the order of one Redis server, on every node.

use futures::future::join_all;

use super::resp::Redis;
use crate::harness::{
    Installation, Node,
    network::{Network, Way},
    signal,
};

/// Counts in a key, and publishes the count with so many kB of padding.
const COUNT: &str = "EVAL \"redis.call('PUBLISH', 'news', redis.call('INCR', KEYS[1]) .. ' ' .. \
                     ('x'):rep(1000):rep(ARGV[1]))\" 1 count";
/// Publishes the count, and writes nothing.
const READ: &str =
    "EVAL \"redis.call('PUBLISH', 'news', redis.call('GET', KEYS[1]) .. ' read')\" 1 count";

/// The arguments of nodes that stay at feature level 7, where the leader relays messages.
const RELAY: &[&str] = &["--plant", "previous-level"];

/// Only the binary that is built with the tests can stay at that level.
fn prepare(sizes: &[usize], args: &[&str]) -> Installation {
    let mut all = Installation::prepare(sizes, args);
    if args == RELAY {
        all.nodes_mut().for_each(|node| node.program = env!("CARGO_BIN_EXE_larder").into());
    }
    all
}

pub(super) async fn connect(node: &Node) -> Redis {
    Redis::try_at(&node.socket(3), "0").await.unwrap()
}

pub(super) async fn subscribe(node: &Node) -> Redis {
    let mut subscriber = connect(node).await;
    subscriber.is("SUBSCRIBE news", "[subscribe news 1]").await;
    subscriber
}

/// The number at the start of the next message, and whether a script has only read it.
pub(super) async fn next(subscriber: &mut Redis) -> (usize, bool) {
    let message = subscriber.next().await.unwrap().items()[2].to_string();
    (message.split(' ').next().unwrap().parse().unwrap(), message.ends_with("read"))
}

pub(super) async fn run(client: &mut Redis, commands: &str) {
    let reply = client.try_ask(commands).await.unwrap();
    assert!(!reply.contains('-'), "{commands}: {reply}");
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_transactions_have_the_order_of_their_commits() {
    transactions_publish(&[]).await;
    transactions_publish(RELAY).await;
}

async fn transactions_publish(args: &[&str]) {
    const ROUNDS: usize = 4;
    let all = prepare(&[3, 1], args).started().await;
    let mut subscribers = join_all(all.nodes().map(subscribe)).await;
    let mut first = connect(all.node(0)).await;
    first.becomes("PUBSUB NUMSUB news", "[news 4]").await;
    first.is("SET count 0", "OK").await;
    // The leader's batch, a batch of the client's node, large messages, and a script that only
    // reads.
    let forms = [
        format!("{COUNT} 1"),
        format!("MULTI\n{COUNT} 1\nPUBLISH other x\nEXEC"),
        format!("{COUNT} 100"),
        format!("{COUNT} 300"),
        READ.to_owned(),
    ];
    let writers = join_all(all.nodes().enumerate().map(async |(place, node)| {
        let mut writer = connect(node).await;
        for form in forms.iter().cycle().skip(place).take(ROUNDS * forms.len()) {
            // On a busy machine, a script on a hot key may miss its deadline.
            writer.try_ask(form).await.unwrap();
        }
    }));
    let write = async {
        writers.await;
        first.becomes("PUBLISH news 0", "4").await;
    };
    let read = join_all(subscribers.iter_mut().map(async |subscriber| {
        let mut last = 0;
        loop {
            match next(subscriber).await {
                (0, false) => break assert!(last >= ROUNDS * forms.len(), "only {last} counts"),
                (count, is_read) => {
                    assert_eq!(count, last + usize::from(!is_read));
                    last = count;
                }
            }
        }
    }));
    tokio::join!(write, read);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_of_an_answered_command_come_first() {
    tokio::join!(clients_take_turns(&[]), clients_take_turns(RELAY));
}

async fn clients_take_turns(args: &[&str]) {
    const MESSAGES: usize = 24;
    let mut all = prepare(&[3], args);
    let network = Network::between(&mut all.shards[0], 1);
    let all = all.started().await;
    let (leader, nodes) = (all.shards[0].leader().await, &all.shards[0].nodes);
    let mut subscribers = join_all(nodes.iter().map(subscribe)).await;
    let mut clients = join_all(nodes.iter().map(connect)).await;
    network.wire((leader + 1) % 3, (leader + 2) % 3).set(Way::Slow);
    for number in 1..=MESSAGES {
        let command = match number % 4 {
            0 => format!("SET count {}\n{COUNT} 1", number - 1),
            1 => format!("EVAL \"redis.call('PUBLISH', 'news', {number})\" 0"),
            2 => format!("MULTI\nPUBLISH news {number}\nEXEC"),
            _ => format!("PUBLISH news {number}"),
        };
        run(&mut clients[number % 3], &command).await;
    }
    for subscriber in &mut subscribers {
        for number in 1..=MESSAGES {
            assert_eq!(next(subscriber).await.0, number);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn relayed_messages_need_no_leader_and_a_restart_repeats_none() {
    let mut all = prepare(&[3], RELAY).started().await;
    let leader = all.shards[0].leader().await;
    let [survivor, restarted] = [1, 2].map(|step| (leader + step) % 3);
    let nodes = &mut all.shards[0].nodes;
    let (subscriber, mut client) =
        (subscribe(&nodes[survivor]).await, connect(&nodes[survivor]).await);
    run(&mut client, &format!("{COUNT} 1")).await;
    nodes[restarted].kill();
    run(&mut client, &format!("{COUNT} 1")).await;
    signal("STOP", nodes[leader].pid());
    for number in 3..6 {
        run(&mut client, &format!("PUBLISH news {number}")).await;
    }
    // The old leader still gets the call with message 3, and relays it.
    signal("CONT", nodes[leader].pid());
    nodes[restarted].start();
    all.shards[0].wait_ready().await;
    let late = subscribe(&all.shards[0].nodes[restarted]).await;
    all.shards[0].nodes[leader].kill();
    client.becomes("SET count 5", "OK").await;
    run(&mut client, &format!("{COUNT} 1")).await;
    for (mut subscriber, first) in [(subscriber, 1), (late, 6)] {
        for number in first..=6 {
            assert_eq!(next(&mut subscriber).await.0, number);
        }
    }
}

/// A leader dies when it has sent the messages of `before` to one node only, whose client then
/// sends `after`. With `has_successor`, the other nodes can elect a new leader.
async fn a_leader_dies(args: &[&str], before: &[&str], after: &[&str], has_successor: bool) {
    let size = if has_successor { 3 } else { 4 };
    let mut all = prepare(&[size], args);
    let network = Network::between(&mut all.shards[0], 1);
    let mut all = all.started().await;
    let leader = all.shards[0].leader().await;
    let [ahead, behind, last] = [1, 2, 3].map(|step| (leader + step) % size);
    let nodes = &mut all.shards[0].nodes;
    let (mut subscriber, mut client) =
        (subscribe(&nodes[behind]).await, connect(&nodes[ahead]).await);
    run(&mut client, "SET count 1\nPUBLISH news 1").await;
    assert_eq!(next(&mut subscriber).await.0, 1);
    network.wire(leader, behind).set(Way::Cut);
    for command in before {
        run(&mut client, command).await;
    }
    nodes[leader].kill();
    if !has_successor {
        nodes[last].kill();
    }
    for command in after {
        run(&mut client, command).await;
    }
    for number in 0..before.len() + after.len() {
        assert_eq!(next(&mut subscriber).await.0, 2 + number);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_delivers_the_answered_messages_of_the_old_one() {
    let mixed = [&format!("{COUNT} 1"), "PUBLISH news 3"];
    tokio::join!(
        a_leader_dies(&[], &mixed, &["PUBLISH news 4"], true),
        a_leader_dies(&[], &["PUBLISH news 2", "PUBLISH news 3"], &[], true),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_of_a_new_leader_delivers_the_answered_messages_of_the_old_one() {
    let mixed = [&format!("{COUNT} 1"), "PUBLISH news 3"];
    tokio::join!(
        a_leader_dies(RELAY, &mixed, &["PUBLISH news 4"], true),
        // Without a write, the node that is behind may become the leader.
        a_leader_dies(RELAY, &["PUBLISH news 2", "PUBLISH news 3"], &[], true),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_new_leader_the_other_nodes_relay_the_answered_messages() {
    let mixed = [&format!("{COUNT} 1"), "PUBLISH news 3"];
    tokio::join!(
        a_leader_dies(RELAY, &mixed, &["PUBLISH news 4"], false),
        a_leader_dies(RELAY, &mixed, &[], false),
    );
}
