//! The port for clients of Redis Cluster.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    redis::Client,
    support::{FakeCluster, MachineCache, Server},
};

/// Two of three members. The second one leads, and the third one has an earlier release.
async fn two_members() -> [Server; 2] {
    let (cluster, cache) = (FakeCluster::of(3, 2), MachineCache::open());
    let first = Server::start_member(1, Arc::clone(&cache), Arc::clone(&cluster)).await;
    [first, Server::start_member(2, cache, cluster).await]
}

/// Asks until the reply begins like this: members learn each other's addresses a little later.
async fn until(client: &mut Client, request: &str, expected: &str) {
    let mut last = String::new();
    let found = async {
        while !last.starts_with(expected) {
            last = client.reply(request).await;
        }
    };
    let found = timeout(Duration::from_secs(20), found).await;
    assert!(found.is_ok(), "{request}: {last}");
}

#[tokio::test]
async fn clients_of_a_cluster_are_sent_to_the_leader() {
    let [first, second] = two_members().await;
    let (mut client, mut leader) =
        (Client::of_cluster(&first).await, Client::of_cluster(&second).await);
    let moved = format!("-MOVED 12182 {}", second.cluster_address);
    until(&mut client, "SET foo 1", &moved).await;
    leader.ask("SET foo 2", "+OK").await;
    for keyed in ["GET foo", "MGET foo bar", "EVAL \"return 1\" 1 foo", "WATCH foo", "BLPOP foo 0"]
    {
        client.ask(keyed, &moved).await;
    }
    // Commands without keys run on every node.
    client.ask("EVAL \"return 1\" 0", ":1").await;
    client.ask("DBSIZE", ":1").await;
    client.ask("PUBLISH foo x", ":0").await;

    // Reads, but no writes.
    client.ask("READONLY", "+OK").await;
    client.ask("GET foo", "$1\n2").await;
    client.ask("EVAL_RO \"return 1\" 1 foo", ":1").await;
    client.ask("EVAL \"return 1\" 1 foo", &moved).await;
    client.ask("INCR foo", &moved).await;
    client.ask("READWRITE", "+OK").await;
    client.ask("GET foo", &moved).await;
    client.ask("READONLY", "+OK").await;
    client.ask("RESET", "+RESET").await;
    client.ask("GET foo", &moved).await;

    // As in Redis, the refused command ends its transaction.
    client.ask("MULTI", "+OK").await;
    client.ask("SET foo 3", &moved).await;
    let aborted = "-EXECABORT Transaction discarded because of previous errors.";
    client.ask("EXEC", aborted).await;

    // A transaction that has begun stays on its node, even if that no longer leads.
    leader.ask("WATCH foo", "+OK").await;
    first.cluster.lead(1);
    leader.ask("GET foo", "$1\n2").await;
    leader.ask("MULTI", "+OK").await;
    leader.ask("SET foo 4", "+QUEUED").await;
    leader.ask("INCR foo", "+QUEUED").await;
    leader.ask("EXEC", "*2\n+OK\n:5").await;
    leader.ask("INCR foo", &format!("-MOVED 12182 {}", first.cluster_address)).await;
    client.ask("INCR foo", ":6").await;

    // While nobody leads, every node tries. The third one cannot be reached.
    for id in [0, 3] {
        first.cluster.lead(id);
        client.ask("INCR foo", &format!(":{}", if id == 0 { 7 } else { 9 })).await;
        leader.ask("INCR foo", &format!(":{}", if id == 0 { 8 } else { 10 })).await;
    }

    // On the usual port, no client is ever sent elsewhere.
    first.cluster.lead(2);
    let mut usual = Client::new(&first).await;
    usual.ask("INCR foo", ":11").await;
    usual.ask("CLUSTER SLOTS", "-ERR This instance has cluster support disabled").await;
    usual.ask("ASKING", "-ERR This instance has cluster support disabled").await;
    assert!(usual.reply("INFO").await.contains("cluster_enabled:0"));
    first.stop().await;
    second.stop().await;
}

#[tokio::test]
async fn clients_of_a_cluster_find_its_nodes() {
    let [first, second] = two_members().await;
    let mut client = Client::of_cluster(&first).await;
    let id = |id: u64| format!("{id:040x}");
    let node = |server: &Server, number: u64| {
        let (host, port) = server.cluster_address.rsplit_once(':').unwrap();
        format!("*4\n${}\n{host}\n:{port}\n$40\n{}\n*0", host.len(), id(number))
    };
    let slots = |nodes: [String; 2]| format!("*1\n*4\n:0\n:16383\n{}", nodes.join("\n"));
    let expected = slots([node(&second, 2), node(&first, 1)]).replace('\n', "\r\n");
    until(&mut client, "CLUSTER SLOTS", &expected).await;
    let nodes = client.reply("CLUSTER NODES").await;
    let lines: Vec<_> = nodes.lines().skip(1).collect();
    let (own, other) = (&first.cluster_address, &second.cluster_address);
    assert_eq!(
        lines,
        [
            format!("{} {other}@0 master - 0 0 7 connected 0-16383", id(2)),
            format!("{} {own}@0 myself,slave {} 0 0 7 connected", id(1), id(2)),
            String::new(),
        ]
    );
    client.ask("CLUSTER MYID", &format!("$40\n{}", id(1))).await;
    client.ask("CLUSTER KEYSLOT {foo}bar", ":12182").await;
    client.ask("CLUSTER REPLICAS x", "-ERR Unknown node x").await;
    let not_leading = "-ERR The specified node is not a master";
    client.ask(&format!("CLUSTER REPLICAS {}", id(1)), not_leading).await;
    let replicas = client.reply(&format!("CLUSTER REPLICAS {}", id(2))).await;
    assert!(replicas.starts_with("*1\r\n") && replicas.contains(lines[1]), "{replicas}");
    let shards = client.reply("CLUSTER SHARDS").await;
    assert_eq!((shards.matches("master").count(), shards.matches("replica\r").count()), (1, 1));
    let info = client.reply("CLUSTER INFO").await;
    assert!(info.contains("cluster_state:ok") && info.contains("known_nodes:2"), "{info}");
    let info = client.reply("INFO").await;
    assert!(info.contains("cluster_enabled:1") && info.contains("redis_mode:cluster"), "{info}");
    assert!(client.reply("HELLO").await.contains("$4\r\nmode\r\n$7\r\ncluster"));
    client.ask("ASKING", "+OK").await;
    client
        .ask("CLUSTER NODES x", "-ERR wrong number of arguments for 'cluster|nodes' command")
        .await;
    client.ask("CLUSTER MEET x 1", "-ERR unknown subcommand 'MEET'. Try CLUSTER HELP.").await;

    // The other node is the first again once nobody leads, from its own point of view.
    first.cluster.lead(0);
    let expected = slots([node(&first, 1), node(&second, 2)]);
    client.ask("CLUSTER SLOTS", &expected).await;
    first.stop().await;
    second.stop().await;
}

#[tokio::test]
async fn each_node_has_one_role_and_counts_its_own_subscribers() {
    let [first, second] = two_members().await;
    let (mut replica, mut primary) =
        (Client::of_cluster(&first).await, Client::of_cluster(&second).await);
    until(&mut replica, "ROLE", "*5\r\n$5\r\nslave").await;
    until(&mut primary, "ROLE", "*3\r\n$6\r\nmaster\r\n:0\r\n*1").await;
    let port = second.cluster_address.rsplit_once(':').unwrap().1;
    let info = replica.reply("INFO replication").await;
    assert!(info.contains("role:slave") && info.contains(&format!("master_port:{port}")), "{info}");
    assert!(primary.reply("INFO replication").await.contains("connected_slaves:1"));
    assert!(replica.reply("HELLO").await.contains("role\r\n$7\r\nreplica"));
    let mut usual = Client::new(&first).await;
    usual.ask("ROLE", "*3\n$6\nmaster\n:0\n*0").await;
    for missing in ["CLUSTER LINKS", "SENTINEL MASTERS"] {
        assert!(primary.reply(missing).await.contains("Larder"), "{missing}");
    }

    let mut subscribers = [Client::of_cluster(&first).await, Client::of_cluster(&second).await];
    for subscriber in &mut subscribers {
        subscriber.ask("SUBSCRIBE news", "*3\n$9\nsubscribe\n$4\nnews\n:1").await;
    }
    subscribers[0].ask("PSUBSCRIBE n*", "*3\n$10\npsubscribe\n$2\nn*\n:2").await;
    for server in [&first, &second] {
        let mut usual = Client::new(server).await;
        until(&mut usual, "PUBSUB NUMSUB news", "*2\r\n$4\r\nnews\r\n:2").await;
        until(&mut usual, "PUBSUB NUMPAT", ":1").await;
    }
    for (client, patterns) in [(&mut replica, ":1"), (&mut primary, ":0")] {
        client.ask("PUBSUB NUMSUB news", "*2\n$4\nnews\n:1").await;
        client.ask("PUBSUB NUMPAT", patterns).await;
    }
    first.stop().await;
    second.stop().await;
}
