//! Redis clients that cache what they read, and clients that end or pause others.

use std::time::Duration;

use bytes::Bytes;
use larder::{
    api::grpc::Limits,
    error::Error,
    state::{Command, Condition, Operation, Policy, Ttl, ValueType},
};

use super::{
    node::Node,
    ports::Ports,
    redis::{Client, denied, grant_parts},
    support::{MachineCache, Server},
};

fn set(key: &str, ttl: Ttl) -> Command {
    Command::new(Operation::Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::from_static(b"1"),
        value_type: ValueType::String,
        condition: Condition::None,
        ttl,
        return_previous: false,
    })
}

/// The message for a client in version 3 of the protocol.
fn invalidate(key: &str) -> String {
    format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n${}\r\n{key}\r\n", key.len())
}

const ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// A client in version 3 of the protocol.
async fn third_version(server: &Ports) -> Client {
    let mut client = Client::new(server).await;
    assert!(client.reply("HELLO 3").await.starts_with("%7"));
    client
}

#[tokio::test]
async fn a_client_learns_of_every_change_of_what_it_has_cached() {
    let server = Server::start().await;
    let create = Operation::CreateKeyspace { name: "3".into(), cap: 0, policy: Policy::AllKeys };
    server.cache.behind_its_back(Command::new(create));
    let mut client = third_version(&server).await;
    client.ask("CLIENT TRACKING ON", "+OK").await;
    // Another node writes.
    client.ask("GET a", "_").await;
    server.cache.behind_its_back(set("a", Ttl::After(50)));
    client.expect(&invalidate("a"), "a write").await;
    // The key expires.
    client.ask("GET a", "$1\n1").await;
    server.cache.pass(60);
    client.expect(&invalidate("a"), "the end of its time to live").await;
    // The node no longer knows all changes.
    client.ask("GET a", "_").await;
    server.cache.script([Some(Error::Compacted { oldest: 7 })]);
    client.expect(ALL, "changes that are missing").await;
    // The node does not know this database yet, so nothing in it may be cached.
    client.ask("SELECT 3", "+OK").await;
    client.ask("GET b", "_").await;
    client.expect(&invalidate("b"), "a database that is not followed").await;
    server.stop().await;
}

#[tokio::test]
async fn clients_learn_only_of_keys_that_they_may_read() {
    let server = Node::start().await;
    grant_parts(&server);
    let (mut owner, mut client) =
        (Client::new(&server).await, third_version_of_reader(&server).await);
    owner.ask("AUTH sesame", "+OK").await;
    client.ask("CLIENT TRACKING ON BCAST", "+OK").await;
    owner.ask("MSET secret 1 open:1 1", "+OK").await;
    client.expect(&invalidate("open:1"), "BCAST").await;
    client.ask("CLIENT TRACKING OFF", "+OK").await;
    client.ask("CLIENT TRACKING ON", "+OK").await;
    let refused = denied("reader", "read this in the keyspace \"default\"");
    client.ask("GET secret", &refused).await;
    client.ask("GET open:2", "_").await;
    owner.ask("MSET secret 2 open:2 2", "+OK").await;
    client.expect(&invalidate("open:2"), "a key that it has read").await;
    // Messages for another role would name keys to it.
    let missing = "-ERR The client ID you want redirect to does not exist";
    let id = owner.reply("CLIENT ID").await.trim().replace(':', "");
    client.ask(&format!("CLIENT TRACKING ON REDIRECT {id}"), missing).await;
    server.stop().await;
}

async fn third_version_of_reader(server: &Ports) -> Client {
    let mut client = Client::new(server).await;
    let hello = client.reply("HELLO 3 AUTH reader the-token-of-reader").await;
    assert!(hello.starts_with("%7"), "{hello}");
    client
}

#[tokio::test]
async fn only_an_administrator_sees_and_ends_other_clients() {
    let server = Node::start().await;
    grant_parts(&server);
    server.access.set_tokens(&["sesame".into()], &["the-token-of-admin".into()]);
    let (mut admin, mut client) = (Client::new(&server).await, Client::new(&server).await);
    admin.ask("AUTH the-token-of-admin", "+OK").await;
    client.ask("AUTH sesame", "+OK").await;
    client.ask("CLIENT SETNAME worker", "+OK").await;
    let [all, own] = [admin.reply("CLIENT LIST").await, client.reply("CLIENT LIST").await];
    assert_eq!((all.matches("id=").count(), own.matches("id=").count()), (2, 1), "{all}{own}");
    assert!(all.contains("name=worker") && all.contains("user=data"), "{all}");
    let ending = denied("data", "close the connections of other clients");
    for line in ["CLIENT KILL TYPE normal", "CLIENT KILL ID 999", "CLIENT KILL 1.2.3.4:5"] {
        client.ask(line, &ending).await;
    }
    let pausing = denied("data", "pause other clients");
    client.ask("CLIENT PAUSE 1000", &pausing).await;
    client.ask("CLIENT UNPAUSE", &pausing).await;
    admin.ask("CLIENT KILL USER data", ":1").await;
    client.expect_end("a killed client").await;
    // A client may end itself.
    let mut client = Client::new(&server).await;
    client.ask("AUTH sesame", "+OK").await;
    let id = client.reply("CLIENT ID").await.trim().replace(':', "");
    client.ask(&format!("CLIENT KILL ID {id} SKIPME no"), ":1").await;
    client.expect_end("a client that has ended itself").await;
    server.stop().await;
}

#[tokio::test]
async fn a_killed_client_finishes_its_command_and_begins_no_other() {
    const KEYS: usize = 5000;
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let keys: Vec<_> = (0..KEYS).map(|number| format!("key{number}")).collect();
    for key in &keys {
        server.cache.behind_its_back(set(key, Ttl::Never));
    }
    let (mut admin, mut client) = (Client::new(&server).await, Client::new(&server).await);
    let id = client.reply("CLIENT ID").await.trim().replace(':', "");
    let later = "EVAL \"return redis.call('incr', 'later')\" 0";
    client.send(format!("DEL {}\r\n{later}\r\n", keys.join(" ")).as_bytes()).await;
    // The first of several log entries is on its way.
    server.cache.entered.subscribe().wait_for(|entered| *entered == 1).await.unwrap();
    admin.ask(&format!("CLIENT KILL ID {id}"), ":1").await;
    admin.ask(&format!("CLIENT KILL ID {id}"), ":0").await;
    server.cache.gate.close();
    client.read_to_end().await;
    admin.ask("DBSIZE", ":0").await;
    server.stop().await;
}

#[tokio::test]
async fn a_refused_message_of_a_transaction_or_script_is_counted() {
    let server = Node::start().await;
    grant_parts(&server);
    let mut client = Client::new(&server).await;
    client.ask("AUTH reader the-token-of-reader", "+OK").await;
    let count = |expected| {
        let line = format!("larder_denied_total{{reason=\"no_right\"}} {expected}\n");
        assert!(server.metrics.encode().contains(&line), "{}", server.metrics.encode());
    };
    client.ask("MULTI", "+OK").await;
    client.ask("PUBLISH news x", "+QUEUED").await;
    assert!(client.reply("EXEC").await.contains("-NOPERM"));
    count(1);
    let script = "EVAL \"return redis.pcall('publish', 'news', 'x')\" 0";
    assert!(client.reply(script).await.contains("-NOPERM"));
    count(2);
    server.stop().await;
}

#[tokio::test]
async fn a_paused_client_can_be_killed() {
    let server = Node::start().await;
    let (mut admin, mut client) = (Client::new(&server).await, Client::new(&server).await);
    let id = client.reply("CLIENT ID").await.trim().replace(':', "");
    admin.ask("CLIENT PAUSE 600000 WRITE", "+OK").await;
    client.send(b"INCR a\r\n").await;
    admin.ask(&format!("CLIENT KILL ID {id}"), ":1").await;
    client.expect_end("a paused client").await;
    admin.ask("CLIENT UNPAUSE", "+OK").await;
    admin.ask("GET a", "$-1").await;
    // The end of the node does not wait for the end of a pause.
    admin.ask("CLIENT PAUSE 600000", "+OK").await;
    admin.send(b"GET a\r\n").await;
    tokio::time::timeout(Duration::from_secs(60), server.stop()).await.expect("it stops");
}
