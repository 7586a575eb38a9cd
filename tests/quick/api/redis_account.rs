//! What Redis clients make a node hold is one sum with a limit, and those that do not go on give
//! way.

use std::{fmt::Write, fs, time::Duration};

use larder::api::grpc::Limits;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, timeout},
};

use super::{
    node::Node,
    ports::Ports,
    redis::{Client, grant_parts},
    support::Server,
};

/// More than a command may take. Only a wrong node takes so long.
const PATIENCE: Duration = Duration::from_secs(60);
const CLIENT_BYTES: usize = 2 << 20;

fn command(words: &[&str]) -> String {
    let mut command = format!("*{}\r\n", words.len());
    words.iter().for_each(|word| write!(command, "${}\r\n{word}\r\n", word.len()).unwrap());
    command
}

/// Sends a request and returns the first line of the reply.
async fn ask(stream: &mut TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n") {
        let read = timeout(PATIENCE, stream.read_u8()).await.expect("it replies");
        line.push(read.expect("it keeps the connection"));
    }
    String::from_utf8(line).unwrap()
}

async fn connect(server: &Ports) -> TcpStream {
    TcpStream::connect(&server.redis_address).await.unwrap()
}

/// Each kind of thing that a client can leave in a node: what comes before, and what then takes
/// about 64 KiB.
fn kinds() -> Vec<(&'static str, Vec<String>, String)> {
    let names = |prefix: &str, count: usize| -> Vec<String> {
        (0..count).map(|number| format!("{prefix}{number:04}{}", "x".repeat(3900))).collect()
    };
    let many = |first: &[&str], names: &[String]| {
        command(&first.iter().copied().chain(names.iter().map(|name| &**name)).collect::<Vec<_>>())
    };
    let keys = names("key", 16);
    let mut prefixes = vec!["CLIENT", "TRACKING", "ON", "BCAST"];
    keys.iter().for_each(|key| prefixes.extend(["PREFIX", key]));
    vec![
        ("a transaction", vec![command(&["MULTI"])], command(&["SET", "a", &"v".repeat(64 << 10)])),
        ("watched keys", vec![], many(&["WATCH"], &keys)),
        ("subscriptions", vec![command(&["HELLO", "3"])], many(&["SUBSCRIBE"], &keys)),
        ("prefixes", vec![command(&["HELLO", "3"])], command(&prefixes)),
    ]
}

#[tokio::test]
async fn all_that_clients_keep_is_one_sum() {
    let limits = Limits { client_bytes: CLIENT_BYTES, ..Limits::default() };
    let server = Node::start_with(limits).await;
    let mut clients = Vec::new();
    let mut refused = 0;
    // Each kind alone would fit.
    for round in 0..CLIENT_BYTES / (64 << 10) {
        // A transaction would wait once the account is full.
        for (what, before, request) in kinds().into_iter().skip(usize::from(round >= 4)) {
            let mut client = connect(&server).await;
            for request in before {
                client.write_all(request.as_bytes()).await.unwrap();
                // The reply may have several lines.
                client.readable().await.unwrap();
                let mut rest = vec![0; 4096];
                let _ = client.read(&mut rest).await.unwrap();
            }
            let reply = ask(&mut client, &request).await;
            if reply.starts_with("-TRYAGAIN") {
                assert!(reply.contains("try another node"), "{what}: {reply}");
                refused += 1;
                if ["subscriptions", "prefixes"].contains(&what) {
                    let next = timeout(PATIENCE, client.read_u8()).await.unwrap();
                    assert!(next.is_err(), "{what}: the connection is half set up");
                }
            } else {
                assert!(!reply.starts_with('-'), "{what}: {reply}");
            }
            clients.push(client);
        }
    }
    let (accepted, most) = (clients.len() - refused, CLIENT_BYTES / (60 << 10));
    assert!((most / 2..=most).contains(&accepted), "{accepted} clients of {}", clients.len());
    // Small use needs no room, and the room comes back.
    let mut honest = Client::new(&server).await;
    for (line, reply) in
        [("CLIENT SETNAME me", "+OK"), ("WATCH a", "+OK"), ("MULTI", "+OK"), ("SET a 1", "+QUEUED")]
    {
        honest.ask(line, reply).await;
    }
    honest.ask("EXEC", "*1\n+OK").await;
    drop(clients);
    let (mut again, large) = (connect(&server).await, "v".repeat(1 << 20));
    let begun = Instant::now();
    loop {
        ask(&mut again, &command(&["MULTI"])).await;
        let queued = ask(&mut again, &command(&["SET", "a", &large])).await;
        ask(&mut again, &command(&["DISCARD"])).await;
        if queued == "+QUEUED\r\n" {
            break;
        }
        assert!(begun.elapsed() < PATIENCE, "{queued}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_transaction_that_stalls_with_the_overdraft_gives_way() {
    let limits = Limits { client_bytes: 100_000, ..Limits::default() };
    let server = Node::start_with(limits).await;
    let set = command(&["SET", "a", &"v".repeat(200_000)]);
    let mut clients = Vec::new();
    for (end, reply) in [("DISCARD", "+OK"), ("NO", "-ERR"), ("PING", "+QUEUED"), ("EXEC", "*1")] {
        let mut client = connect(&server).await;
        ask(&mut client, "MULTI\r\n").await;
        assert_eq!(ask(&mut client, &set).await, "+QUEUED\r\n");
        assert!(ask(&mut client, &command(&[end])).await.starts_with(reply), "{end}");
        clients.push(client);
    }
    assert_eq!(ask(&mut clients[0], "PING\r\n").await, "+PONG\r\n");
    assert!(ask(&mut clients[1], "EXEC\r\n").await.starts_with("-EXECABORT"));
    assert!(timeout(PATIENCE, clients[2].read_u8()).await.unwrap().is_err(), "it is closed");
    server.stop().await;
}

#[tokio::test]
async fn names_are_short() {
    let server = Node::start().await;
    let mut client = connect(&server).await;
    let long = "n".repeat(257);
    for words in [
        &["CLIENT", "SETNAME"][..],
        &["CLIENT", "SETINFO", "LIB-NAME"],
        &["CLIENT", "SETINFO", "LIB-VER"],
        &["HELLO", "2", "SETNAME"],
    ] {
        let reply = ask(&mut client, &command(&[words, &[&long]].concat())).await;
        let expected = "-ERR the name has 257 bytes and the limit is 256; choose a shorter one\r\n";
        assert_eq!(reply, expected);
    }
    assert_eq!(ask(&mut client, &command(&["CLIENT", "SETNAME", &long[1..]])).await, "+OK\r\n");
    server.stop().await;
}

/// The time passes by itself while all tasks wait.
#[tokio::test(start_paused = true)]
async fn a_request_ends_if_it_makes_no_progress_for_ten_seconds() {
    let server = Server::start().await;
    let [mut idle, mut stalled, mut slow] =
        [connect(&server).await, connect(&server).await, connect(&server).await];
    assert_eq!(ask(&mut idle, "PING\r\n").await, "+PONG\r\n");
    let value = "v".repeat(100);
    let whole = command(&["SET", "a", &value]);
    stalled.write_all(&whole.as_bytes()[..50]).await.unwrap();
    for part in whole.as_bytes().chunks(40) {
        slow.write_all(part).await.unwrap();
        let reply = timeout(Duration::from_secs(9), slow.read_u8()).await;
        assert_eq!(reply.is_ok(), whole.as_bytes().ends_with(part));
    }
    let mut reply = String::new();
    timeout(PATIENCE, stalled.read_to_string(&mut reply)).await.unwrap().unwrap();
    assert!(reply.starts_with("-ERR the rest of the command did not arrive within 10s"), "{reply}");
    assert_eq!(ask(&mut idle, "PING\r\n").await, "+PONG\r\n");
    server.stop().await;
}

#[tokio::test]
async fn a_large_write_is_accepted_while_others_stall() {
    let limits = Limits { in_flight_bytes: 8 << 20, ..Limits::default() };
    let server = Node::start_with(limits).await;
    let mut others = Vec::new();
    for number in 0..60 {
        let size = 900_000 - number * 15_000;
        let whole = command(&["SET", "a", &"v".repeat(size)]);
        let mut client = connect(&server).await;
        // The node may have no room, and read only a part.
        let sent = client.write_all(&whole.as_bytes()[..whole.len() - 10]);
        let _ = timeout(Duration::from_millis(20), sent).await;
        others.push(client);
    }
    let (begun, mut honest) = (Instant::now(), connect(&server).await);
    let reply = ask(&mut honest, &command(&["SET", "b", &"v".repeat(1 << 20)])).await;
    assert_eq!((&*reply, begun.elapsed() < Duration::from_secs(10)), ("+OK\r\n", true));
    server.stop().await;
}

#[tokio::test]
async fn a_command_that_is_too_large_aborts_its_transaction() {
    let server = Node::smallest().await;
    let mut client = connect(&server).await;
    let too_large = command(&["SET", "b", &"v".repeat(6 << 20)]);
    for (request, expected) in [
        ("MULTI\r\n", "+OK"),
        ("SET a 1\r\n", "+QUEUED"),
        (&too_large, "-ERR the value has"),
        ("EXEC\r\n", "-EXECABORT"),
        ("EXISTS a\r\n", ":0"),
    ] {
        let reply = ask(&mut client, request).await;
        assert!(reply.starts_with(expected), "{reply}");
    }
    server.stop().await;
}

#[tokio::test]
async fn clients_that_wait_leave_room_for_large_writes() {
    let limits = Limits { in_flight_bytes: 8 << 20, ..Limits::default() };
    let server = Node::start_with(limits).await;
    let keys: Vec<String> = (0..1000).map(|n| format!("{n:04}{}", "k".repeat(4000))).collect();
    let words = ["BLPOP"].into_iter().chain(keys.iter().map(|key| &**key)).chain(["0"]);
    let request = command(&words.collect::<Vec<_>>());
    let mut waiting = Vec::new();
    for _ in 0..2 {
        let mut client = connect(&server).await;
        client.write_all(request.as_bytes()).await.unwrap();
        waiting.push(client);
    }
    let mut honest = Client::new(&server).await;
    while !honest.reply("INFO clients").await.contains("blocked_clients:2\r\n") {}
    let mut client = connect(&server).await;
    for _ in 0..3 {
        let pairs = ["a", "b", "c", "d"].map(|key| [key.to_owned(), "v".repeat(1_000_000)]);
        let words = ["MSET"].into_iter().chain(pairs.as_flattened().iter().map(|word| &**word));
        let reply = ask(&mut client, &command(&words.collect::<Vec<_>>())).await;
        assert_eq!(reply, "+OK\r\n");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_client_with_few_rights_gets_the_keys_that_another_one_must_drop() {
    let server = Node::start().await;
    grant_parts(&server);
    let mut listener = Client::new(&server).await;
    listener.ask("AUTH the-token-of-cart", "+OK").await;
    let id = listener.reply("CLIENT ID").await.trim().trim_start_matches(':').to_owned();
    let subscribed = "*3\n$9\nsubscribe\n$20\n__redis__:invalidate\n:1";
    listener.ask("SUBSCRIBE __redis__:invalidate", subscribed).await;
    let mut client = Client::new(&server).await;
    client.ask("AUTH the-token-of-cart", "+OK").await;
    client.ask(&format!("CLIENT TRACKING ON REDIRECT {id}"), "+OK").await;
    client.ask("GET cart:a", "$-1").await;
    let mut writer = Client::new(&server).await;
    writer.ask("AUTH the-token-of-cart", "+OK").await;
    writer.ask("SET cart:a 1", "+OK").await;
    let message = "*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$6\r\ncart:a\r\n";
    listener.expect(message, "the key that has changed").await;
    server.stop().await;
}

#[tokio::test]
async fn the_name_of_a_role_adds_no_lines_to_the_list_of_clients() {
    let server = Node::start().await;
    let roles = tempfile::NamedTempFile::new().unwrap();
    let hash = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
    let text =
        format!("[roles.\"a\\nid=7 name=b\"]\ntokens = [\"sha256:{hash}\"]\nwrite = [\"*\"]\n");
    fs::write(&roles, text).unwrap();
    server.access.set_tokens(&["sesame".into()], &[]);
    server.access.read_file(roles.path()).unwrap();
    let mut client = Client::new(&server).await;
    client.ask("AUTH test", "+OK").await;
    let list = client.reply("CLIENT LIST").await;
    assert_eq!(list.matches("id=").count(), 2, "{list}");
    assert!(list.contains(r" user=a\u{a}id=7\u{20}name=b redir="), "{list}");
    server.stop().await;
}
