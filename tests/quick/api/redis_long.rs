//! Requests of Redis clients that take long, and what other clients notice of them.

use std::{
    fmt::Write,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{join, join_all},
};
use larder::api::grpc::Limits;
use larder_harness::eventually;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::{node::Node, ports::Ports};

/// How long a test may take. Only a node that waits for ever takes so long.
const PATIENCE: Duration = Duration::from_secs(120);

struct Client(BufReader<TcpStream>);

impl Client {
    async fn new(server: &Ports) -> Self {
        Self(BufReader::new(TcpStream::connect(&server.redis_address).await.unwrap()))
    }

    async fn send(&mut self, commands: &str) {
        self.0.write_all(commands.as_bytes()).await.unwrap();
    }

    /// The next reply, without the elements if it is an array.
    async fn reply(&mut self) -> String {
        let mut first = String::new();
        timeout(PATIENCE, self.0.read_line(&mut first)).await.unwrap().unwrap();
        let count = first.strip_prefix('*').map_or(0, |count| count.trim().parse().unwrap());
        for _ in 0..count {
            let mut line = String::new();
            self.0.read_line(&mut line).await.unwrap();
            let length: usize = line.strip_prefix('$').unwrap().trim().parse().unwrap();
            self.0.read_exact(&mut vec![0; length + 2]).await.unwrap();
        }
        first.trim_end().to_owned()
    }

    async fn ask(&mut self, command: &str) -> String {
        self.send(&format!("{command}\r\n")).await;
        self.reply().await
    }

    /// Whether a reply has arrived.
    fn has_reply(&mut self) -> bool {
        self.0.fill_buf().now_or_never().is_some()
    }

    /// Sends a transaction with these commands, and reads the replies before that of `EXEC`.
    async fn exec(&mut self, commands: impl IntoIterator<Item = String>) {
        let commands: Vec<_> = commands.into_iter().collect();
        self.send(&format!("MULTI\r\n{}\r\n", commands.join("\r\n"))).await;
        assert_eq!(self.reply().await, "+OK");
        for _ in commands {
            assert_eq!(self.reply().await, "+QUEUED");
        }
        self.send("EXEC\r\n").await;
    }

    /// Runs a script that returns a number.
    async fn eval(&mut self, script: &str) {
        let reply = self.ask(&format!("EVAL \"{script}\" 0")).await;
        assert!(reply.starts_with(':'), "{script}: {reply}");
    }

    /// The first line of the next reply.
    async fn line(&mut self) -> String {
        let mut line = String::new();
        timeout(PATIENCE, self.0.read_line(&mut line)).await.unwrap().unwrap();
        line.trim_end().to_owned()
    }

    /// Creates a sorted set.
    async fn fill(&mut self, key: &str, members: usize) {
        for part in (0..members).collect::<Vec<_>>().chunks(5_000) {
            let mut command = format!("*{}\r\n$4\r\nZADD\r\n", 2 + 2 * part.len());
            write!(command, "${}\r\n{key}\r\n", key.len()).unwrap();
            part.iter().for_each(|n| write!(command, "$1\r\n1\r\n$7\r\nm{n:06}\r\n").unwrap());
            self.send(&command).await;
            assert_eq!(self.reply().await, format!(":{}", part.len()));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_small_read_overtakes_large_ones() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    client.fill("large", 10_000).await;
    // A busy host can decide any race. A server that answers in order loses them all.
    eventually("a small read that overtakes", PATIENCE, async || race(&server, &mut client).await)
        .await;
    server.stop().await;
}

async fn race(server: &Ports, client: &mut Client) -> Result<(), String> {
    const LARGE: usize = 30;
    let mut others = Vec::new();
    for _ in 0..LARGE {
        others.push(Client::new(server).await);
    }
    for other in &mut others {
        other.send("ZRANGE large 0 -1\r\n").await;
    }
    let done = AtomicUsize::new(0);
    let read = |mut other: Client| {
        let done = &done;
        async move {
            // On a busy machine, the last ones miss their deadline.
            let reply = other.reply().await;
            assert!(reply == "*10000" || reply.starts_with("-TRYAGAIN"), "{reply}");
            done.fetch_add(usize::from(reply == "*10000"), Relaxed);
        }
    };
    let small = async {
        assert_eq!(client.ask("GET small").await, "$-1");
        done.load(Relaxed)
    };
    let (before, _) = join(small, join_all(others.into_iter().map(read))).await;
    let done = done.load(Relaxed);
    let has_overtaken = done > 0 && before < LARGE / 2;
    has_overtaken.then_some(()).ok_or(format!("{before} of {done} large reads came first"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "it is slow; the long run has it"]
async fn a_transaction_that_takes_too_long_says_so() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    client.fill("a", 50_000).await;
    client.fill("b", 50_000).await;
    // Each has time enough, and all of them would take a minute.
    client.send(&format!("MULTI\r\n{}", "ZINTERCARD 2 a b\r\n".repeat(1000))).await;
    assert_eq!(client.reply().await, "+OK");
    for _ in 0..1000 {
        assert_eq!(client.reply().await, "+QUEUED");
    }
    let reply = client.ask("EXEC").await;
    assert!(reply.starts_with("-ERR the request takes longer than 2.8s"), "{reply}");
    server.stop().await;
}

/// A server with the buffers of a node that has 512 MiB.
async fn small_server() -> Node {
    let limits = Limits { answer_bytes: 8 << 20, work_bytes: 32 << 20, ..Limits::default() };
    Node::start_with(limits).await
}

fn times(count: usize, command: &str) -> Vec<String> {
    vec![command.to_owned(); count]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn work_on_large_values_leaves_the_thread_of_the_connections() {
    let server = Node::start().await;
    let mut other = Client::new(&server).await;
    assert_eq!(other.ask("SETBIT bits 8000000 1").await, ":0");
    eventually("replies during a transaction", PATIENCE, async || {
        let mut long = Client::new(&server).await;
        long.exec(times(9_000, "BITPOS bits 1")).await;
        for _ in 0..20 {
            assert_eq!(other.ask("PING").await, "+PONG");
        }
        (!long.has_reply()).then_some(()).ok_or("the other client has waited".into())
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_long_read_passes_endless_scripts() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    client.fill("set", 5_000).await;
    eventually("reads beside scripts", PATIENCE, async || {
        let mut endless = join_all((0..8).map(|_| Client::new(&server))).await;
        for one in &mut endless {
            one.send("EVAL_RO \"while true do end\" 0\r\n").await;
        }
        let mut replies = Vec::new();
        for _ in 0..3 {
            replies.push(client.ask("ZRANGE set 0 -1").await);
        }
        if replies == ["*5000"; 3] && !endless.iter_mut().any(Client::has_reply) {
            return Ok(());
        }
        // The next attempt must not meet these scripts.
        join_all(endless.iter_mut().map(Client::line)).await;
        Err(format!("a read has waited for a script: {replies:?}"))
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_that_needs_too_much_memory_changes_nothing() {
    // So little that a busy machine reaches it long before the deadline.
    let limits = Limits { answer_bytes: 4 << 20, work_bytes: 6 << 20, ..Limits::default() };
    let server = Node::start_with(limits).await;
    let mut client = Client::new(&server).await;
    client
        .eval("for n = 1, 200 do redis.call('rpush', 'l', n .. ('x'):rep(2000)) end return 1")
        .await;
    for (gets, limit) in [(1_000, "MiB"), (5_000, "1000000 elements")] {
        let reply = client.ask(&format!("SORT l ALPHA {} STORE out", "GET # ".repeat(gets))).await;
        assert!(reply.starts_with("-ERR") && reply.contains(limit), "{reply}");
    }
    client.exec((0..600).map(|n| format!("SETBIT bits:{n} 8000000 1"))).await;
    let reply = client.line().await;
    assert!(reply.starts_with("-ERR"), "{reply}");
    client.exec(["SET written 1".to_owned()].into_iter().chain(times(1_000, "COMMAND"))).await;
    assert!(client.line().await.contains("outside of MULTI"));
    assert_eq!(client.ask("DBSIZE").await, ":1");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "it is slow; the long run has it"]
async fn a_client_whose_request_has_arrived_keeps_its_connection() {
    let server = small_server().await;
    let mut waiting = Client::new(&server).await;
    for _ in 0..4 {
        waiting.eval("for n = 1, 5 do redis.call('rpush', 'l', ('x'):rep(1e6)) end return 1").await;
    }
    let mut greedy = join_all((0..4).map(|_| Client::new(&server))).await;
    let script = "while true do end";
    let head = format!("*4\r\n$7\r\nEVAL_RO\r\n$17\r\n{script}\r\n$1\r\n0\r\n$60000\r\n");
    for piece in [head + &"x".repeat(30_000), "x".repeat(30_000) + "\r\n"] {
        waiting.send(&piece).await;
        assert_eq!(greedy[0].ask("PING").await, "+PONG");
    }
    // These never read, so the node closes the least active connection that keeps it waiting.
    for one in &mut greedy {
        one.send("LRANGE l 0 -1\r\n").await;
    }
    assert!(waiting.line().await.starts_with('-'), "the connection is closed");
    assert_eq!(waiting.ask("PING").await, "+PONG");
    drop(greedy);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_few_elements_cost_little_however_many_there_are() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    client.fill("places", 60_000).await;
    for command in [
        "GEOSEARCH places FROMMEMBER m000000 BYRADIUS 1 km COUNT 1 ANY",
        "SORT_RO places BY nosort LIMIT 0 10",
    ] {
        // All of them have the time of one request.
        eventually(command, PATIENCE, async || {
            let mut client = Client::new(&server).await;
            client.exec(times(500, command)).await;
            let line = client.line().await;
            (line == "*500").then_some(()).ok_or(line)
        })
        .await;
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn many_writes_of_a_large_string_have_the_result_of_all() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    let bits = "for n = 1, 200 do redis.call('setbit', 'k', n, 1) end";
    let ttls = "for n = 1, 200 do redis.call('expire', 'k', 1000 + n) end";
    for (script, count, ttl) in [
        (bits, ":201", ":500"),
        (ttls, ":1", ":1200"),
        (&format!("{ttls} {bits}"), ":201", ":1200"),
        (&format!("{bits} redis.call('persist', 'k')"), ":201", ":-1"),
        (&format!("{bits} redis.call('del', 'k')"), ":0", ":-2"),
        (&format!("{bits} redis.call('rename', 'k', 'moved')"), ":0", ":-2"),
    ] {
        let fresh = "redis.call('del', 'k') redis.call('setbit', 'k', 8e6, 1)";
        client.eval(&format!("{fresh} return redis.call('expire', 'k', 500)")).await;
        client.eval(&format!("{script} return 1")).await;
        assert_eq!([client.ask("BITCOUNT k").await, client.ask("TTL k").await], [count, ttl]);
    }
    assert_eq!(client.ask("BITCOUNT moved").await, ":201");
    server.stop().await;
}

#[tokio::test]
async fn commands_that_need_no_value_work_on_any_number_of_large_ones() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    assert_eq!(client.ask("SETBIT k 8000000 1").await, ":0");
    assert_eq!(client.ask(&format!("EXISTS {}", "k ".repeat(500))).await, ":500");
    client.exec(times(500, "STRLEN k")).await;
    assert_eq!(client.line().await, "*500");
    for _ in 0..500 {
        assert_eq!(client.line().await, ":1000001");
    }
    server.stop().await;
}

#[tokio::test]
async fn patterns_have_a_limit() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    assert_eq!(client.ask("SADD set member").await, ":1");
    let long = "*a".repeat(25_000);
    for command in ["KEYS", "SCAN 0 MATCH", "SSCAN set 0 MATCH", "HSCAN hash 0 MATCH"] {
        let reply = client.ask(&format!("{command} {long}")).await;
        assert!(reply.starts_with("-ERR the pattern has 50000 bytes"), "{command}: {reply}");
    }
    server.stop().await;
}
