//! Redis clients that ask about the clients of other members.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    redis::Client,
    support::{FakeCluster, MachineCache, Server},
};

/// Asks until the reply is this one: members learn of subscriptions a little later.
async fn until(client: &mut Client, request: &str, expected: &str) {
    let expected = format!("{}\r\n", expected.replace('\n', "\r\n"));
    let mut last = String::new();
    let found = async {
        while last != expected {
            last = client.reply(request).await;
        }
    };
    let found = timeout(Duration::from_secs(20), found).await;
    assert!(found.is_ok(), "{request}: {last}");
}

#[tokio::test]
async fn clients_see_those_of_all_members() {
    // The third member has an earlier release.
    let (cluster, cache) = (FakeCluster::of(3, 2), MachineCache::open());
    let first = Server::start_member(1, Arc::clone(&cache), Arc::clone(&cluster)).await;
    let second = Server::start_member(2, cache, cluster).await;
    let (mut listener, mut client) = (Client::new(&first).await, Client::new(&second).await);
    listener.ask("CLIENT SETNAME worker", "+OK").await;
    let id = listener.reply("CLIENT ID").await.trim().replace(':', "");
    listener.ask("SUBSCRIBE news", "*3\n$9\nsubscribe\n$4\nnews\n:1").await;
    listener.ask("PSUBSCRIBE n*", "*3\n$10\npsubscribe\n$2\nn*\n:2").await;
    until(&mut client, "PUBSUB NUMPAT", ":1").await;
    client.ask("PUBSUB NUMSUB news none", "*4\n$4\nnews\n:1\n$4\nnone\n:0").await;
    client.ask("PUBSUB CHANNELS", "*1\n$4\nnews").await;
    client.ask("PUBLISH news hello", ":2").await;
    client.ask("EVAL \"return redis.call('PUBLISH', 'news', 'x')\" 0", ":2").await;
    let all = client.reply("CLIENT LIST").await;
    assert!(all.matches("id=").count() == 2 && all.contains("name=worker"), "{all}");
    client.ask("CLIENT KILL TYPE normal", ":0").await;
    client.ask(&format!("CLIENT KILL ID {id}"), ":1").await;
    client.ask("CLIENT KILL 1.2.3.4:5", "-ERR No such client").await;
    until(&mut client, "PUBSUB NUMSUB news", "*2\n$4\nnews\n:0").await;
    client.ask("PUBLISH news hello", ":0").await;

    let mut worker = Client::new(&first).await;
    let id = worker.reply("CLIENT ID").await.trim().replace(':', "");
    worker.send(b"BLPOP q 0\r\n").await;
    until(&mut client, &format!("CLIENT UNBLOCK {id}"), ":1").await;
    worker.expect("*-1\r\n", "unblocked").await;
    first.stop().await;
    second.stop().await;
}

/// Two members of one cluster.
async fn two_members() -> [Server; 2] {
    let (cluster, cache) = (FakeCluster::of(3, 2), MachineCache::open());
    let first = Server::start_member(1, Arc::clone(&cache), Arc::clone(&cluster)).await;
    [first, Server::start_member(2, cache, cluster).await]
}

#[tokio::test]
async fn a_role_sees_its_own_clients_on_all_members() {
    let (members, mut clients) = (two_members().await, Vec::new());
    for member in &members {
        member.access.set_tokens(&["application".into()], &["root".into()]);
        for token in ["root", "application", "application"] {
            let mut client = Client::new(member).await;
            client.ask(&format!("AUTH {token}\r\nCLIENT SETNAME {token}"), "+OK\n+OK").await;
            clients.push(client);
        }
    }
    let own = clients[1].reply("CLIENT LIST TYPE normal").await;
    assert_eq!([own.matches("id=").count(), own.matches("name=application").count()], [4; 2]);
    assert_eq!(clients[0].reply("CLIENT LIST").await.matches("id=").count(), 6);
    for member in members {
        member.stop().await;
    }
}

#[tokio::test]
async fn only_memory_limits_the_channels_of_a_connection() {
    let server = Server::start().await;
    let mut client = Client::new(&server).await;
    client.reply("HELLO 3").await;
    for first in (0..20_000).step_by(1000) {
        let names: String = (first..first + 1000).map(|task| format!(" task-{task}")).collect();
        let replies = client.reply(&format!("SUBSCRIBE{names}")).await;
        assert!(replies.ends_with(&format!(":{}\r\n", first + 1000)), "{replies:.200}");
    }
    drop(client);
    until(&mut Client::new(&server).await, "PUBSUB NUMSUB task-9", "*2\n$6\ntask-9\n:0").await;
    server.stop().await;
}

#[tokio::test]
async fn a_transaction_finds_a_script_that_another_member_has_run() {
    const EXEC: &str = "MULTI\r\nEVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0\r\nEXEC";
    let members = two_members().await;
    let (mut first, mut second) = (Client::new(&members[0]).await, Client::new(&members[1]).await);
    first.ask("EVAL \"return 1\" 0", ":1").await;
    second.ask(EXEC, "+OK\n+QUEUED\n*1\n:1").await;
    second.ask("SCRIPT FLUSH", "+OK").await;
    for client in [&mut second, &mut first] {
        client.ask(EXEC, "+OK\n+QUEUED\n*1\n-NOSCRIPT No matching script. Please use EVAL.").await;
    }
    for member in members {
        member.stop().await;
    }
}
