//! Redis clients that wait for elements of lists and sorted sets.

use std::time::Duration;

use larder::{
    api::grpc::Limits,
    state::{Command, Edit, End, EntryId, Operation, ValueType},
};
use socket2::SockRef;
use tokio::{io::AsyncReadExt, time::Instant};

use super::{
    node::Node,
    redis::Client,
    support::{MachineCache, Server, Steps},
};

/// The reply to BLPOP.
fn popped(key: &str, element: &str) -> String {
    format!("*2\r\n${}\r\n{key}\r\n${}\r\n{element}\r\n", key.len(), element.len())
}

/// Begins to wait, and returns once the server says so.
async fn wait(client: &mut Client, request: &str, other: &mut Client, clients: usize) {
    client.send(format!("{request}\r\n").as_bytes()).await;
    let waiting = format!("blocked_clients:{clients}\r\n");
    while !other.reply("INFO clients").await.contains(&waiting) {}
}

fn push(element: &'static str) -> Command {
    let edit = Edit::Push { end: End::Last, elements: vec![element.into()], creates: true };
    Command::new(Operation::Edit { key: "q".into(), value_type: ValueType::List, edit })
}

#[tokio::test]
async fn elements_go_to_the_oldest_client_that_waits() {
    let server = Node::start().await;
    let mut clients = vec![];
    for _ in 0..4 {
        clients.push(Client::new(&server).await);
    }
    let [first, second, third, other] = &mut clients[..] else { panic!() };
    wait(first, "BLPOP p q 0", other, 1).await;
    wait(second, "BRPOP q 0", other, 2).await;
    wait(third, "BLMOVE q done LEFT RIGHT 0", other, 3).await;
    // What another node pushes counts, too.
    server.write(push("1")).await;
    first.expect(&popped("q", "1"), "the oldest client").await;
    other.ask("RPUSH q 2 3", ":2").await;
    second.expect(&popped("q", "3"), "the second client, from its end").await;
    third.expect("$1\r\n2\r\n", "the third client").await;
    other.ask("LRANGE done 0 -1", "*1\n$1\n2").await;
    other.ask("EXISTS q", ":0").await;
    // A client that waits keeps what it has sent.
    first.send(b"BZPOPMIN z 0\r\nPING\r\n").await;
    other.ask("ZADD z 1.5 m", ":1").await;
    first.expect("*3\r\n$1\r\nz\r\n$1\r\nm\r\n$3\r\n1.5\r\n+PONG\r\n", "a sorted set").await;
    server.stop().await;
}

#[tokio::test]
async fn clients_get_elements_that_arrive_at_once_in_their_order() {
    let server = Node::start().await;
    let mut other = Client::new(&server).await;
    let mut clients = vec![];
    for number in 1..=6 {
        let mut client = Client::new(&server).await;
        let request = if number == 1 { "BLMPOP 0 1 q LEFT COUNT 3" } else { "BLPOP q 0" };
        wait(&mut client, request, &mut other, number).await;
        clients.push(client);
    }
    other.ask("RPUSH q 1 2 3 4 5 6 7", ":7").await;
    let first = "*2\r\n$1\r\nq\r\n*3\r\n$1\r\n1\r\n$1\r\n2\r\n$1\r\n3\r\n";
    clients[0].expect(first, "as many as it wants").await;
    for (client, element) in clients[1..5].iter_mut().zip(["4", "5", "6", "7"]) {
        client.expect(&popped("q", element), "the next one").await;
    }
    other.ask("EXISTS q", ":0").await;
    server.stop().await;
}

/// Takes an element for a client while `end` ends its connection.
async fn lose(setup: &str, end: impl AsyncFnOnce(&Server, &mut Steps<'_>, &mut Client, &str)) {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    server.access.set_tokens(&["sesame".into()], &["root".into()]);
    let (mut client, mut other) = (Client::new(&server).await, Client::new(&server).await);
    other.ask("AUTH root", "+OK").await;
    client.ask("AUTH sesame", "+OK").await;
    let id = client.reply("CLIENT ID").await.trim().replace(':', "");
    client.send(setup.as_bytes()).await;
    client.send(b"BLPOP q 0\r\n").await;
    server.cache.behind_its_back(push("job"));
    let mut steps = server.cache.steps();
    while !steps.next_call().await.starts_with("write Take") {
        steps.next().await;
    }
    end(&server, &mut steps, &mut other, &id).await;
    server.cache.gate.close();
    client.read_to_end().await;
    let begun = Instant::now();
    while other.reply("LRANGE q 0 -1").await != "*1\r\n$3\r\njob\r\n" {
        assert!(begun.elapsed() < Duration::from_secs(20), "the job is lost");
    }
    server.stop().await;
}

#[tokio::test]
async fn an_element_goes_back_whatever_ends_the_connection() {
    const SUBSCRIBE: &str = "HELLO 3\r\nSUBSCRIBE news\r\n";
    let kill = async |other: &mut Client, id: &str| {
        other.ask(&format!("CLIENT KILL ID {id}"), ":1").await;
    };
    // It leaves too many messages unread.
    let cut_off = async |other: &mut Client| {
        let publish = format!("PUBLISH news {}", "x".repeat(60_000));
        while other.reply(&publish).await == ":1\r\n" {}
    };
    lose("", async |_, _, other, id| kill(other, id).await).await;
    // Its token is gone.
    lose("", async |server, _, _, _| server.access.set_tokens(&[], &["root".into()])).await;
    lose(SUBSCRIBE, async |_, _, other, _| cut_off(other).await).await;
    // The element is on its way back.
    lose(SUBSCRIBE, async |_, steps, other, id| {
        kill(other, id).await;
        while !steps.next_call().await.starts_with("write Edit") {
            steps.next().await;
        }
        cut_off(other).await;
    })
    .await;
}

#[tokio::test]
async fn a_killed_client_gets_an_element_or_it_goes_back() {
    const COUNT: usize = 19;
    let server = Node::start().await;
    let mut other = Client::new(&server).await;
    let value = "x".repeat(200_000);
    let bulk = format!("${}\r\n{value}\r\n", value.len());
    other.send(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{bulk}").as_bytes()).await;
    other.expect("+OK\r\n", "a large value").await;
    let all = COUNT * bulk.len() + popped("q", &value).len();
    // The buffers of the network have room for a part of the replies. So at one of these moments,
    // the reply with the element is on its way.
    for rest in (0..all).step_by(all / 40) {
        other.send(format!("*3\r\n$5\r\nRPUSH\r\n$1\r\nq\r\n{bulk}").as_bytes()).await;
        other.expect(":1\r\n", "an element").await;
        let mut client = Client::new(&server).await;
        SockRef::from(&client.0).set_recv_buffer_size(64 * 1024).unwrap();
        let id = client.reply("CLIENT ID").await.trim().replace(':', "");
        client.send(format!("{}BLPOP q 0\r\n", "GET k\r\n".repeat(COUNT)).as_bytes()).await;
        client.0.read_exact(&mut vec![0; all - rest]).await.unwrap();
        other.ask(&format!("CLIENT KILL ID {id}"), ":1").await;
        let mut last = Vec::new();
        // The server may reset the connection.
        let _ = client.0.read_to_end(&mut last).await;
        let is_there = other.reply("LLEN q").await == ":1\r\n";
        assert_eq!(is_there, last.len() < rest, "{} of {rest} bytes arrived", last.len());
        other.reply("DEL q").await;
    }
    server.stop().await;
}

#[tokio::test]
async fn all_clients_that_wait_get_an_entry_of_a_stream() {
    let server = Node::start().await;
    let mut clients = vec![];
    for _ in 0..4 {
        clients.push(Client::new(&server).await);
    }
    let [first, second, third, other] = &mut clients[..] else { panic!() };
    other.ask("XADD s 1-1 a 1", "$3\n1-1").await;
    wait(first, "XREAD BLOCK 0 STREAMS s $", other, 1).await;
    wait(second, "XREAD BLOCK 0 STREAMS none s 0 1-1", other, 2).await;
    wait(third, "XREAD BLOCK 0 STREAMS s 1-2", other, 3).await;
    let entry = |id: &str| {
        format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n{id}\r\n*2\r\n$1\r\nb\r\n$1\r\n2\r\n")
    };
    other.ask("XADD s 1-2 b 2", "$3\n1-2").await;
    first.expect(&entry("1-2"), "a client that waits for the next one").await;
    second.expect(&entry("1-2"), "a client that knows the last one").await;
    other.ask("XADD s 1-3 b 2", "$3\n1-3").await;
    third.expect(&entry("1-3"), "a client that waits for a later one").await;
    first.send(b"HELLO 3\r\nXREAD BLOCK 10 STREAMS s 1-2\r\n").await;
    let reply = first.reply("PING").await;
    assert!(reply.contains("%1\r\n$1\r\ns\r\n*1\r\n"), "{reply}");
    server.stop().await;
}

#[tokio::test]
async fn a_reader_gets_what_is_added_after_its_command() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let mut client = Client::new(&server).await;
    client.send(b"XREAD BLOCK 0 STREAMS s $\r\n").await;
    // The node asks the leader where the stream ends.
    server.cache.steps().next_call().await;
    let id = EntryId { ms: 1, number: 1 };
    let elements = vec![id.entry([(&b"f"[..], &b"1"[..])])];
    let edit = Edit::Push { end: End::Last, elements, creates: true };
    let value_type = ValueType::Stream;
    let push = Command::new(Operation::Edit { key: "s".into(), value_type, edit });
    server.cache.behind_its_back(push);
    server.cache.gate.close();
    let entry = "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n$1\r\n1\r\n";
    client.expect(entry, "the entry").await;
    server.stop().await;
}

#[tokio::test]
async fn an_entry_goes_to_one_consumer_of_each_group() {
    let server = Node::start().await;
    let mut clients = vec![];
    for _ in 0..5 {
        clients.push(Client::new(&server).await);
    }
    let [first, second, third, reader, other] = &mut clients[..] else { panic!() };
    other.ask("XGROUP CREATE s g $ MKSTREAM", "+OK").await;
    other.ask("XGROUP CREATE s h $", "+OK").await;
    wait(first, "XREADGROUP GROUP g a BLOCK 0 STREAMS s >", other, 1).await;
    wait(second, "XREADGROUP GROUP g b BLOCK 0 STREAMS s >", other, 2).await;
    wait(third, "XREADGROUP GROUP h a BLOCK 0 STREAMS s >", other, 3).await;
    wait(reader, "XREAD BLOCK 0 STREAMS s $", other, 4).await;
    let read = |id| {
        format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n{id}\r\n*2\r\n$1\r\nf\r\n$1\r\n1\r\n")
    };
    other.ask("XADD s 1-1 f 1", "$3\n1-1").await;
    first.expect(&read("1-1"), "the oldest consumer").await;
    third.expect(&read("1-1"), "the other group").await;
    reader.expect(&read("1-1"), "a client without a group").await;
    other.ask("XADD s 2-1 f 1", "$3\n2-1").await;
    second.expect(&read("2-1"), "the second consumer").await;
    // A consumer that has left does not hold up the next one.
    let id = first.reply("CLIENT ID").await.trim().replace(':', "");
    wait(first, "XREADGROUP GROUP g a BLOCK 0 STREAMS s >", other, 1).await;
    wait(second, "XREADGROUP GROUP g b BLOCK 0 STREAMS s >", other, 2).await;
    other.ask(&format!("CLIENT KILL ID {id}"), ":1").await;
    while !other.reply("INFO clients").await.contains("blocked_clients:1\r\n") {}
    other.ask("XADD s 3-1 f 1", "$3\n3-1").await;
    second.expect(&read("3-1"), "the second consumer").await;
    wait(second, "XREADGROUP GROUP g b BLOCK 0 STREAMS s >", other, 1).await;
    other.ask("XGROUP DESTROY s g", ":1").await;
    let gone = "-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option\r\n";
    second.expect(gone, "the group was deleted").await;
    server.stop().await;
}

#[tokio::test]
async fn a_stream_that_is_named_often_does_not_fill_the_memory() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    client.send(format!("XADD s 1 f {}\r\n", "x".repeat(60_000)).as_bytes()).await;
    client.expect("$3\r\n1-0\r\n", "an entry").await;
    let request = format!("XREAD STREAMS{}{}", " s".repeat(2_000), " 0".repeat(2_000));
    assert!(client.reply(&request).await.starts_with("-ERR"));
    server.stop().await;
}

#[tokio::test]
async fn a_wait_ends_in_time_by_others_and_with_its_client() {
    let server = Node::start().await;
    let (mut client, mut other) = (Client::new(&server).await, Client::new(&server).await);
    client.ask("BLPOP q 0.01", "*-1").await;
    client.ask("BLPOP q -1", "-ERR timeout is negative").await;
    client.ask("SET text 1", "+OK").await;
    client
        .ask("BLPOP text q 0", "-WRONGTYPE Operation against a key holding the wrong kind of value")
        .await;
    // Nothing waits in a transaction or a script.
    client.ask("MULTI", "+OK").await;
    client.ask("BLPOP q 0", "+QUEUED").await;
    client.ask("BLMOVE q r LEFT LEFT 0", "+QUEUED").await;
    client.ask("EXEC", "*2\n*-1\n$-1").await;
    client.ask("EVAL \"return redis.call('BRPOP', 'q', '0')\" 0", "$-1").await;
    let id = client.reply("CLIENT ID").await.trim().trim_start_matches(':').to_owned();
    wait(&mut client, "BLPOP q 0", &mut other, 1).await;
    assert!(other.reply("CLIENT LIST").await.contains("flags=b"));
    other.ask(&format!("CLIENT UNBLOCK {id}"), ":1").await;
    client.expect("*-1\r\n", "unblocked").await;
    wait(&mut client, "BLPOP q 0", &mut other, 1).await;
    other.ask(&format!("CLIENT UNBLOCK {id} ERROR"), ":1").await;
    client.expect("-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n", "with an error").await;
    other.ask(&format!("CLIENT UNBLOCK {id}"), ":0").await;
    // A client that has gone takes nothing.
    wait(&mut client, "BLPOP q 0", &mut other, 1).await;
    drop(client);
    other.ask("RPUSH q job", ":1").await;
    while !other.reply("INFO clients").await.contains("blocked_clients:0\r\n") {}
    other.ask("LLEN q", ":1").await;
    server.stop().await;
}

#[tokio::test]
async fn a_node_that_stops_closes_the_connections_of_those_that_wait() {
    let server = Node::start().await;
    let (mut client, mut other) = (Client::new(&server).await, Client::new(&server).await);
    wait(&mut client, "BLPOP q 0", &mut other, 1).await;
    drop(other);
    server.stop().await;
    client.expect_end("no reply, which would look like a timeout").await;
}

#[tokio::test]
async fn clients_that_cannot_take_hold_up_nobody() {
    let server = Node::start().await;
    let (mut other, mut scores, mut worker) =
        (Client::new(&server).await, Client::new(&server).await, Client::new(&server).await);
    wait(&mut scores, "BZPOPMIN q 0", &mut other, 1).await;
    wait(&mut worker, "BLPOP q 0", &mut other, 2).await;
    other.ask("RPUSH q job", ":1").await;
    worker.expect(&popped("q", "job"), "the list suits only this client").await;

    other.ask("SET text x", "+OK").await;
    wait(&mut worker, "BLMOVE from text LEFT RIGHT 0", &mut other, 2).await;
    other.ask("RPUSH from job", ":1").await;
    worker.expect("-WRONGTYPE", "the target is no list").await;
    other.ask("LLEN from", ":1").await;
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_sent_much_and_left_takes_nothing() {
    let server = Node::start().await;
    let (mut other, mut client) = (Client::new(&server).await, Client::new(&server).await);
    wait(&mut client, "BLPOP q 0", &mut other, 1).await;
    client.send(&b"PING\r\n".repeat(50_000)).await;
    drop(client);
    let left = Instant::now();
    while !other.reply("INFO clients").await.contains("blocked_clients:0\r\n") {}
    // After a minute, the system itself would end the connection.
    assert!(left.elapsed() < Duration::from_secs(50));
    other.ask("RPUSH q job", ":1").await;
    other.ask("LLEN q", ":1").await;
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_waits_learns_of_changed_keys() {
    let server = Node::start().await;
    let (mut other, mut client) = (Client::new(&server).await, Client::new(&server).await);
    client.reply("HELLO 3").await;
    client.ask("CLIENT TRACKING ON", "+OK").await;
    client.ask("GET cached", "_").await;
    wait(&mut client, "BLPOP q 0", &mut other, 1).await;
    other.ask("SET cached 1", "+OK").await;
    client.expect(">2\r\n$10\r\ninvalidate\r\n*1\r\n$6\r\ncached\r\n", "at once").await;
    server.stop().await;
}
