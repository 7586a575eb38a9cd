//! The commands of Redis, byte by byte.

use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use larder::{
    api::redis::documentation,
    error::{Error, Rejection},
    service::{Cache, Consistency, Ctx, Published},
    state::{Command, Found, MAX_KEYSPACES, Operation, Policy, Query},
};
use ring::digest::{SHA256, digest};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::{interval, timeout},
};

use super::{node::Node, ports::Ports, support::Server};

/// How long a reply may take. Only a wrong one takes so long.
const PATIENCE: Duration = Duration::from_secs(5);

/// A client that sends lines and knows the replies.
pub struct Client(pub TcpStream);

impl Client {
    pub async fn new(server: &Ports) -> Self {
        Self(TcpStream::connect(&server.redis_address).await.unwrap())
    }

    /// A client of the port for Redis Cluster.
    pub async fn of_cluster(server: &Ports) -> Self {
        Self(TcpStream::connect(&server.cluster_address).await.unwrap())
    }

    pub async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Reads as many bytes as expected, and compares them.
    pub async fn expect(&mut self, expected: &str, what: &str) {
        let mut found = vec![0; expected.len()];
        let mut count = 0;
        while count < found.len() {
            match timeout(PATIENCE, self.0.read(&mut found[count..])).await {
                Ok(Ok(more)) if more > 0 => count += more,
                _ => break,
            }
        }
        let found = String::from_utf8_lossy(&found[..count]).into_owned();
        assert_eq!(found, expected, "{what}");
    }

    pub async fn ask(&mut self, line: &str, expected: &str) {
        self.send(format!("{line}\r\n").as_bytes()).await;
        self.expect(&format!("{}\r\n", expected.replace('\n', "\r\n")), line).await;
    }

    /// The whole reply to a request, whatever it is.
    pub async fn reply(&mut self, request: &str) -> String {
        // Each call has its own marker, because the slow log repeats earlier ones.
        static CALLS: AtomicU64 = AtomicU64::new(0);
        let marker = format!("end-{:08}", CALLS.fetch_add(1, Relaxed));
        let end = format!("$12\r\n{marker}\r\n");
        self.send(format!("{request}\r\nECHO {marker}\r\n").as_bytes()).await;
        let mut found = Vec::new();
        while !found.ends_with(end.as_bytes()) {
            let read = timeout(PATIENCE, self.0.read_buf(&mut found)).await;
            assert!(matches!(read, Ok(Ok(1..))), "{request}: {}", String::from_utf8_lossy(&found));
        }
        found.truncate(found.len() - end.len());
        String::from_utf8_lossy(&found).into_owned()
    }

    /// The server closes the connection, whatever it sends before.
    pub async fn read_to_end(mut self) {
        let mut rest = Vec::new();
        // It may reset the connection.
        let _ = timeout(PATIENCE, self.0.read_to_end(&mut rest)).await.expect("it closes");
    }

    /// The server sends nothing more, and closes the connection.
    pub async fn expect_end(mut self, what: &str) {
        let mut rest = Vec::new();
        let _ = timeout(PATIENCE, self.0.read_to_end(&mut rest)).await.expect("it closes");
        assert_eq!(String::from_utf8_lossy(&rest), "", "{what}");
    }
}

/// An array of texts, as a message is in version 2.
fn message(parts: &[&str]) -> String {
    let texts = parts.iter().map(|part| format!("${}\r\n{part}\r\n", part.len()));
    format!("*{}\r\n{}", parts.len(), texts.collect::<String>())
}

/// The client and the request in a line of a script.
fn parse(line: &str) -> Option<(usize, &str)> {
    let (client, request) = line.split_once("> ")?;
    let client = if client.is_empty() { 0 } else { client.parse().ok()? };
    Some((client, request))
}

/// Runs a script: `> ` begins a request and `N> ` one of another client. The lines after it are the
/// reply, with `\\` for an empty one. `pass MS` advances the clock, and `#` begins a comment.
/// `{id}` and `{id1}` stand for the ids of the two clients.
async fn run(name: &str, script: &str) {
    let server = Node::smallest().await;
    let create = Operation::CreateKeyspace { name: "3".into(), cap: 0, policy: Policy::AllKeys };
    server.write(Command::new(create)).await;
    let mut clients = vec![Client::new(&server).await, Client::new(&server).await];
    let mut script = script.to_owned();
    for (client, placeholder) in clients.iter_mut().zip(["{id}", "{id1}"]) {
        if script.contains(placeholder) {
            let id = client.reply("CLIENT ID").await;
            script = script.replace(placeholder, id.trim_start_matches(':').trim_end());
        }
    }
    let mut lines = script.lines().enumerate().peekable();
    while let Some((number, line)) = lines.next() {
        if let Some(ms) = line.strip_prefix("pass ") {
            server.pass(ms.parse().unwrap()).await;
            continue;
        }
        let Some((client, request)) = parse(line) else {
            assert!(line.is_empty() || line.starts_with('#'), "{name}:{}: {line}", number + 1);
            continue;
        };
        clients[client].send(format!("{request}\r\n").as_bytes()).await;
        let mut expected = String::new();
        let is_reply = |line: &str| {
            !line.is_empty()
                && parse(line).is_none()
                && !["# ", "pass "].iter().any(|other| line.starts_with(other))
        };
        while let Some((_, line)) = lines.next_if(|(_, line)| is_reply(line)) {
            let line = if line == "\\" { "" } else { line };
            expected.push_str(&line.replace("\\r", "\r").replace("\\n", "\n").replace("\\0", "\0"));
            expected.push_str("\r\n");
        }
        let what = format!("{name}:{}: {request}", number + 1);
        // On a very busy host, the request ends before its script has had its CPU time.
        if expected.starts_with("-ERR the script ran longer") {
            let mut found = String::new();
            BufReader::new(&mut clients[client].0).read_line(&mut found).await.unwrap();
            let is_late = found.starts_with("-ERR the request takes longer than 1");
            assert!(found == expected || is_late, "{what}: {found}");
            continue;
        }
        clients[client].expect(&expected, &what).await;
    }
    for mut client in clients {
        client.send(b"QUIT\r\n").await;
        client.expect("+OK\r\n", name).await;
        client.expect_end(name).await;
    }
    check_route(&server, name, &script).unwrap();
    server.stop().await;
}

/// Checks that the transactions of a script have run in the leader's batch. The fallback for older
/// releases has the same replies, so only the metrics can tell.
fn check_route(server: &Ports, name: &str, script: &str) -> Result<(), String> {
    // The client's node runs an EXEC with a PUBLISH, whose reply counts that node's subscribers.
    let publishing = usize::from(name == "pubsub.txt");
    let local = server.routed("local_batch");
    if local != publishing {
        return Err(format!("{name}: {local} transactions ran in a local batch, not {publishing}"));
    }
    let has_transactions = ["> EXEC", "> EVAL"].iter().any(|request| script.contains(request));
    // A local batch counts as a batch, too.
    if has_transactions && server.routed("batch") == local {
        return Err(format!("{name}: the leader's batch has run nothing"));
    }
    Ok(())
}

/// The fake cache has no leader, so it takes the fallback.
#[tokio::test]
async fn the_check_of_the_route_finds_the_fallback() {
    let server = Server::start().await;
    let request = "EVAL \"return redis.call('incr', 'a')\" 0";
    Client::new(&server).await.ask(request, ":1").await;
    let found = check_route(&server, "fake", &format!("> {request}"));
    assert_eq!(found.unwrap_err(), "fake: 1 transactions ran in a local batch, not 0");
    server.stop().await;
}

#[tokio::test]
async fn replies_are_those_of_the_scripts() {
    let folder = crate::harness::repository().join("tests/quick/api/redis");
    let mut count = 0;
    for file in fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        run(&path.file_name().unwrap().to_string_lossy(), &fs::read_to_string(&path).unwrap())
            .await;
        count += 1;
    }
    assert!(count > 3);
}

#[tokio::test]
async fn commands_in_one_packet_share_requests_and_keep_their_order() {
    let server = Server::start().await;
    let mut client = Client::new(&server).await;
    client.send(b"SET a 1\r\nINCR a\r\nGET a\r\nMGET a b\r\nGET b c\r\nSET b 2\r\nGET b\r\n").await;
    let replies = "+OK\r\n:2\r\n$1\r\n2\r\n*2\r\n$1\r\n2\r\n$-1\r\n\
                   -ERR wrong number of arguments for 'get' command\r\n+OK\r\n$1\r\n2\r\n";
    client.expect(replies, "in order").await;
    // A batch, a query, a write and a query.
    assert_eq!(server.cache.calls.lock().unwrap().len(), 4);
    server.stop().await;
}

#[tokio::test]
async fn a_scan_of_elements_has_small_cursors_and_finds_all_that_stay() {
    const MEMBERS: usize = 3_000;
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    for (add, scan, remove) in
        [("SADD k", "SSCAN", "SREM"), ("HSET k", "HSCAN", "HDEL"), ("ZADD k", "ZSCAN", "ZREM")]
    {
        let member = |n: usize| match scan {
            "HSCAN" => format!(" member-{n} x"),
            "ZSCAN" => format!(" {n} member-{n}"),
            _ => format!(" member-{n}"),
        };
        for from in (0..MEMBERS).step_by(1000) {
            let members: String = (from..from + 1000).map(member).collect();
            client.ask(&format!("{add}{members}"), ":1000").await;
        }
        let (mut cursor, mut found, mut step) = (0_u64, BTreeSet::new(), 0);
        loop {
            let call = match step % 2 {
                0 => format!("{scan} k {cursor} COUNT 50"),
                _ => format!("EVAL \"return redis.call('{scan}', 'k', '{cursor}')\" 0"),
            };
            let reply = client.reply(&call).await;
            let mut lines = reply.lines().filter(|line| !line.starts_with(['$', '*']));
            cursor = lines.next().unwrap().parse().unwrap();
            found.extend(lines.filter(|line| line.starts_with("member-")).map(str::to_owned));
            if cursor == 0 {
                break;
            }
            assert!(cursor < 1 << 31, "{call}: {cursor}");
            // Others come and go meanwhile.
            step += 1;
            client.ask(&format!("{add}{}", member(MEMBERS + step)), ":1").await;
            client.ask(&format!("{remove} k member-{step}"), ":1").await;
        }
        let missing = (step + 1..MEMBERS).find(|n| !found.contains(&format!("member-{n}")));
        assert_eq!(missing, None, "{scan}");
        client.ask("DEL k", ":1").await;
    }
    server.stop().await;
}

#[tokio::test]
async fn a_command_that_fails_midway_changes_nothing() {
    let server = Node::smallest().await;
    let mut client = Client::new(&server).await;
    let streams: Vec<String> = (0..40).map(|number| format!("s{number}")).collect();
    for stream in &streams {
        client.ask(&format!("XGROUP CREATE {stream} g 0 MKSTREAM"), "+OK").await;
        client.ask(&format!("XADD {stream} 1-1 f 1"), "$3\n1-1").await;
    }
    // Each stream notes the name, and the last ones exceed what a transaction may write.
    let name = "x".repeat(900_000);
    let mut words = vec!["XREADGROUP", "GROUP", "g", &name, "STREAMS"];
    words.extend(streams.iter().map(String::as_str));
    words.extend(vec![">"; streams.len()]);
    let reply = client.reply(message(&words).trim_end()).await;
    assert!(reply.starts_with("-ERR one transaction may write at most"), "{reply:.200}");
    client.ask("XPENDING s0 g", "*4\n:0\n$-1\n$-1\n*-1").await;
    let script =
        "redis.pcall('XREADGROUP', unpack(ARGV)) return redis.call('XPENDING', 's0', 'g')[1]";
    let message = message(&[&["EVAL", script, "0"], &words[1..]].concat());
    let reply = client.reply(message.trim_end()).await;
    assert!(reply.starts_with("-ERR one transaction may write at most"), "{reply:.200}");
    client.ask("XPENDING s0 g", "*4\n:0\n$-1\n$-1\n*-1").await;
    server.stop().await;
}

#[tokio::test]
async fn errors_do_not_invite_to_repeat_a_write() {
    let server = Server::start().await;
    let mut client = Client::new(&server).await;
    let unknown = "the outcome of the write is unknown: x; read the key before writing again";
    for (error, expected) in [
        (Error::OutcomeUnknown("x".into()), &*format!("-OUTCOMEUNKNOWN {unknown}")),
        (
            Error::DeadlineExceeded("x".into()),
            "-TRYAGAIN the deadline passed before the request was processed; nothing was applied: x",
        ),
        (Error::Unavailable("x".into()), "-MASTERDOWN unavailable: x"),
        (Error::ResourceExhausted("x".into()), "-TRYAGAIN x"),
        (
            Rejection::NoRoom { needed: 2, cap: 1 }.into(),
            "-OOM command not allowed when used memory > 'maxmemory'. To make room, give keys a \
             TTL or delete some, raise the max memory, or let the keyspace evict any key, also the \
             newest, with `larder keyspace set NAME --policy allkeys` (NAME is `default` for a \
             Redis database without a keyspace of its own)",
        ),
    ] {
        server.cache.script([Some(error)]);
        client.ask("INCR a", expected).await;
    }
    client.ask("INCR a", ":1").await;
    server.stop().await;
}

#[tokio::test]
async fn strangers_must_show_a_token() {
    let server = Node::start().await;
    server.access.set_tokens(&["sesame".into()], &["root".into()]);
    let mut client = Client::new(&server).await;
    let wrong = "-WRONGPASS invalid username-password pair or user is disabled.";
    client.ask("GET a", "-NOAUTH Authentication required.").await;
    client.ask("AUTH nonsense", wrong).await;
    client.ask("AUTH admin sesame", wrong).await;
    client.ask("GET a", "-NOAUTH Authentication required.").await;
    client.ask("AUTH sesame", "+OK").await;
    client.ask("SET a 1", "+OK").await;
    client.ask("RESET", "+RESET").await;
    client.ask("GET a", "-NOAUTH Authentication required.").await;
    client.ask("AUTH default sesame", "+OK").await;
    client.ask("AUTH data sesame", "+OK").await;
    client.ask("GET a", "$1\n1").await;
    let mut stranger = Client::new(&server).await;
    stranger.ask("*11", "-ERR Protocol error: unauthenticated multibulk length").await;
    stranger.expect_end("a stranger").await;
    server.stop().await;
}

#[tokio::test]
async fn reads_are_as_fresh_as_the_port_says() {
    let server = Server::start_reading(Consistency::Lease).await;
    let mut client = Client::new(&server).await;
    for line in ["GET a", "READONLY", "GET a", "READWRITE", "MGET a"] {
        let expected = match line {
            "GET a" => "$-1",
            "MGET a" => "*1\n$-1",
            _ => "+OK",
        };
        client.ask(line, expected).await;
    }
    let calls = server.cache.calls.lock().unwrap().clone();
    let levels: Vec<_> =
        calls.iter().map(|(call, _)| call.split_whitespace().nth(1).unwrap()).collect();
    assert_eq!(levels, ["Lease", "Local", "Lease"]);
    server.stop().await;
}

#[tokio::test]
async fn what_is_no_command_ends_the_connection() {
    let server = Server::start().await;
    for (sent, expected) in [
        ("*1000000000\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        ("*1\r\n*1\r\n", "-ERR Protocol error: expected '$', got '*'\r\n"),
        ("*1\r\n$-5\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        ("POST / HTTP/1.1\r\nHost: x\r\n\r\nSET a 1\r\n", ""),
        (&"x".repeat(70_000), "-ERR Protocol error: too big inline request\r\n"),
    ] {
        let mut client = Client::new(&server).await;
        client.send(sent.as_bytes()).await;
        client.expect(expected, sent).await;
        client.expect_end(sent).await;
    }
    assert_eq!(server.cache.calls.lock().unwrap().len(), 0);
    server.stop().await;
}

/// The table of commands in the documentation is that of the code.
#[test]
fn the_documentation_has_all_commands() {
    let page = crate::harness::repository().join("docs/redis-commands.md");
    let table = documentation();
    let text = fs::read_to_string(&page).unwrap();
    assert!(text.contains(&table), "{} must have this table:\n{table}", page.display());
}

#[tokio::test]
async fn a_transaction_returns_a_limited_amount() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    client.ask("SETRANGE large 1048575 x", ":1048576").await;
    client.ask("MULTI", "+OK").await;
    client.ask("APPEND small x", "+QUEUED").await;
    for _ in 0..65 {
        client.ask("GET large", "+QUEUED").await;
    }
    let why = "-ERR the values have more than 64 MiB; get them by several commands";
    client.ask("EXEC", why).await;
    client.ask("EXISTS small", ":0").await;
}

#[tokio::test]
async fn changes_of_keys_are_messages() {
    let server = Node::start().await;
    let (mut listener, mut client) = (Client::new(&server).await, Client::new(&server).await);
    listener
        .ask("SUBSCRIBE __keyspace@0__:a", "*3\n$9\nsubscribe\n$16\n__keyspace@0__:a\n:1")
        .await;
    let pattern = "__keyevent@*__:*";
    listener
        .ask("PSUBSCRIBE __keyevent@*__:*", "*3\n$10\npsubscribe\n$16\n__keyevent@*__:*\n:2")
        .await;
    let events = |key: &str, events: &[&str]| {
        let both = events.iter().map(|event| {
            let of_key = message(&["message", &format!("__keyspace@0__:{key}"), event]);
            let of_event = message(&["pmessage", pattern, &format!("__keyevent@0__:{event}"), key]);
            if key == "a" { of_key + &of_event } else { of_event }
        });
        both.collect::<String>()
    };
    for (line, reply, key, expected) in [
        ("SET a 1", "+OK", "a", &["set"][..]),
        ("SET a 1 EX 100", "+OK", "a", &["set", "expire"]),
        ("INCR a", ":2", "a", &["incrby"]),
        ("PERSIST a", ":1", "a", &["persist"]),
        ("EXPIRE a 7", ":1", "a", &["expire"]),
        ("DEL a", ":1", "a", &["del"]),
        ("HSET b f 1", ":1", "b", &["hset"]),
        ("SET a 1 PX 50", "+OK", "a", &["set", "expire"]),
    ] {
        client.ask(line, reply).await;
        listener.expect(&events(key, expected), line).await;
    }
    server.pass(60).await;
    listener.expect(&events("a", &["expired"]), "the time to live of a").await;
    // The notifications end with the last subscription, and begin again with the next one.
    listener.send(b"RESET\r\n").await;
    listener.expect("+RESET\r\n", "RESET").await;
    listener
        .ask("SUBSCRIBE __keyevent@0__:del", "*3\n$9\nsubscribe\n$18\n__keyevent@0__:del\n:1")
        .await;
    client.ask("DEL b", ":1").await;
    listener.expect(&message(&["message", "__keyevent@0__:del", "b"]), "DEL b").await;
    server.stop().await;
}

#[tokio::test]
async fn a_new_database_has_notifications_from_its_first_change_on() {
    let server = Server::start().await;
    let (mut listener, mut client) = (Client::new(&server).await, Client::new(&server).await);
    listener.ask("PSUBSCRIBE __keyevent@*", "*3\n$10\npsubscribe\n$12\n__keyevent@*\n:1").await;
    let set = |number: u32, key: &str| {
        message(&["pmessage", "__keyevent@*", &format!("__keyevent@{number}__:set"), key])
    };
    let create = Operation::CreateKeyspace { name: "3".into(), cap: 0, policy: Policy::AllKeys };
    server.cache.behind_its_back(Command::new(create));
    client.ask("SELECT 3", "+OK").await;
    client.ask("SET a 1", "+OK").await;
    client.ask("SELECT 0", "+OK").await;
    client.ask("SET b 1", "+OK").await;
    listener.expect(&set(0, "b"), "SET b").await;
    // This node learns of the keyspace after changes in it.
    let all = server.cache.read(Query::Keyspaces, Consistency::LOCAL, Ctx::default()).await;
    let Found::Keyspaces(all) = all.unwrap().found else { panic!("no keyspaces") };
    *server.cluster.keyspaces.lock().unwrap() = all;
    listener.expect(&set(3, "a"), "SET a").await;
    client.ask("SET c 1", "+OK").await;
    listener.expect(&set(0, "c"), "SET c").await;
    server.stop().await;
}

#[tokio::test]
#[ignore = "it is slow; the long run has it"]
async fn as_many_databases_as_can_exist_have_notifications() {
    let server = Node::start().await;
    for name in (1..MAX_KEYSPACES).map(|number| number.to_string()) {
        let create = Operation::CreateKeyspace { name, cap: 0, policy: Policy::AllKeys };
        server.write(Command::new(create)).await;
    }
    let (mut listener, mut client) = (Client::new(&server).await, Client::new(&server).await);
    listener.ask("PSUBSCRIBE __keyevent@*", "*3\n$10\npsubscribe\n$12\n__keyevent@*\n:1").await;
    let databases = || (0..MAX_KEYSPACES).rev().step_by(11);
    for number in databases() {
        client.ask(&format!("SELECT {number}"), "+OK").await;
        client.ask("SET a 1", "+OK").await;
    }
    for channel in databases().map(|number| format!("__keyevent@{number}__:set")) {
        listener.expect(&message(&["pmessage", "__keyevent@*", &channel, "a"]), &channel).await;
    }
    // This database is beyond the first 64, by number and by name.
    let mut cache = Client::new(&server).await;
    assert!(cache.reply("HELLO 3").await.starts_with("%7"));
    cache.ask("SELECT 999", "+OK").await;
    cache.ask("CLIENT TRACKING ON BCAST PREFIX b", "+OK").await;
    client.ask("SELECT 999", "+OK").await;
    client.ask("SET b 1", "+OK").await;
    cache.expect(">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nb\r\n", "BCAST").await;
    server.stop().await;
}

#[tokio::test]
async fn a_subscriber_that_misses_changes_of_keys_loses_its_connection() {
    let server = Server::start().await;
    let (mut listener, mut client) = (Client::new(&server).await, Client::new(&server).await);
    listener
        .ask("SUBSCRIBE __keyevent@0__:del", "*3\n$9\nsubscribe\n$18\n__keyevent@0__:del\n:1")
        .await;
    client.ask("SUBSCRIBE news", "*3\n$9\nsubscribe\n$4\nnews\n:1").await;
    server.cache.script([Some(Error::Compacted { oldest: 7 })]);
    listener.expect_end("the subscriber to changes").await;
    client.ask("PING", "*2\n$4\npong\n$0\n").await;
    server.stop().await;
}

#[tokio::test]
async fn lost_notifications_of_one_database_spare_the_subscribers_of_others() {
    let server = Server::start().await;
    for name in ["1", "2", "10"].map(String::from) {
        let create = Operation::CreateKeyspace { name, cap: 0, policy: Policy::AllKeys };
        server.cache.behind_its_back(Command::new(create));
    }
    let all = server.cache.read(Query::Keyspaces, Consistency::LOCAL, Ctx::default()).await;
    let Found::Keyspaces(all) = all.unwrap().found else { panic!("no keyspaces") };
    *server.cluster.keyspaces.lock().unwrap() = all;
    // The history has 1 MiB.
    server.cache.set_budget(16 << 20);
    let listen = async |command: &str| {
        let mut listener = Client::new(&server).await;
        let (kind, name) = command.split_once(' ').unwrap();
        let (kind, lengths) = (kind.to_lowercase(), (kind.len(), name.len()));
        let reply = format!("*3\n${}\n{kind}\n${}\n{name}\n:1", lengths.0, lengths.1);
        listener.ask(command, &reply).await;
        listener
    };
    let mut exact = listen("SUBSCRIBE __keyevent@0__:incrby").await;
    let mut prefix = listen("PSUBSCRIBE __keyevent@10__:*").await;
    let of_key = listen("SUBSCRIBE __keyspace@1__:a").await;
    let of_all = listen("PSUBSCRIBE __keyevent@[0-9]__:del").await;

    // The node sees none of these changes before all are applied.
    let apply = |name, operation| {
        let keyspace = server.cache.machine.lock().unwrap().keyspace_id(name).unwrap();
        server.cache.behind_its_back(Command { keyspace, ..Command::new(operation) });
    };
    // The keys alone are more than the node keeps.
    for _ in 0..600 {
        let key = "k".repeat(4000).into();
        apply("1", Operation::Increment { key, delta: 1, initial: 0, ttl_ms: None });
    }
    for key in ["during", "after"] {
        let count = Operation::Increment { key: key.into(), delta: 1, initial: 0, ttl_ms: None };
        apply("default", count.clone());
        apply("10", count);
        exact.expect(&message(&["message", "__keyevent@0__:incrby", key]), key).await;
        let event = ["pmessage", "__keyevent@10__:*", "__keyevent@10__:incrby", key];
        prefix.expect(&message(&event), key).await;
    }
    of_key.expect_end("the subscriber to a key of that database").await;
    of_all.expect_end("the subscriber to all databases").await;
    server.stop().await;
}

#[tokio::test]
async fn messages_go_to_the_other_members_and_come_from_them() {
    let server = Server::start().await;
    let (mut listener, mut client) = (Client::new(&server).await, Client::new(&server).await);
    listener.ask("SUBSCRIBE news", "*3\n$9\nsubscribe\n$4\nnews\n:1").await;
    client.ask("PUBLISH news hello", ":1").await;
    listener.expect(&message(&["message", "news", "hello"]), "from this node").await;
    assert_eq!(*server.cluster.published.lock().unwrap(), [Published::copied(b"news", b"hello")]);
    let messages = vec![Published::copied(b"news", b"bye")];
    let delivery =
        server.cluster.subscribers.lock().unwrap()[0](larder::service::Delivered::Sent(messages));
    delivery.await;
    listener.expect(&message(&["message", "news", "bye"]), "from another member").await;
    assert_eq!(server.cluster.published.lock().unwrap().len(), 1, "it goes no further");
    server.stop().await;
}

#[tokio::test]
async fn subscribers_get_only_what_their_role_may_read() {
    let server = Node::start().await;
    server.access.set_tokens(&["sesame".into()], &[]);
    let roles = tempfile::NamedTempFile::new().unwrap();
    fs::write(&roles, "[roles.anonymous]\nread = [\"default/cart:\"]\n").unwrap();
    server.access.read_file(roles.path()).unwrap();
    let (mut listener, mut client) = (Client::new(&server).await, Client::new(&server).await);
    for (line, right) in [("SUBSCRIBE news", "read"), ("PUBLISH cart:news x", "write")] {
        let channel = line.split(' ').nth(1).unwrap();
        let why = format!(
            "-NOPERM the role anonymous may not {right} the channel {channel:?}; ask an \
             administrator for permission to {right} a key of this name in the keyspace \"default\""
        );
        listener.ask(line, &why).await;
    }
    listener.ask("PSUBSCRIBE *", "*3\n$10\npsubscribe\n$1\n*\n:1").await;
    listener.ask("PSUBSCRIBE __key*", "*3\n$10\npsubscribe\n$6\n__key*\n:2").await;
    client.ask("AUTH sesame", "+OK").await;
    client.ask("PUBLISH news x", ":0").await;
    client.ask("PUBLISH cart:news x", ":1").await;
    listener.expect(&message(&["pmessage", "*", "cart:news", "x"]), "PUBLISH").await;
    client.ask("MSET secret 1 cart:7 1", "+OK").await;
    let events = [("__keyspace@0__:cart:7", "set"), ("__keyevent@0__:set", "cart:7")];
    for (channel, text) in events {
        listener.expect(&message(&["pmessage", "__key*", channel, text]), "SET").await;
    }
    server.stop().await;
}

#[tokio::test]
async fn only_monitors_see_the_commands_of_others() {
    let server = Node::start().await;
    let (mut listener, mut client) = (Client::new(&server).await, Client::new(&server).await);
    let mut monitor = Client::new(&server).await;
    listener.ask("PSUBSCRIBE *", "*3\n$10\npsubscribe\n$1\n*\n:1").await;
    monitor.ask("MONITOR", "+OK").await;
    client.ask("SET secret 1", "+OK").await;
    client.ask("PUBLISH news x", ":1").await;
    listener.expect(&message(&["pmessage", "*", "news", "x"]), "PUBLISH").await;
    server.stop().await;
}

/// Adds three roles: `other` has no right in `default`, `reader` may read `open:`, and `cart` may
/// also write `cart:`.
pub fn grant_parts(server: &Ports) {
    let tokens = |token: &str| {
        let digest = digest(&SHA256, token.as_bytes());
        digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let roles = tempfile::NamedTempFile::new().unwrap();
    let text = format!(
        "[roles.other]\ntokens = [\"sha256:{}\"]\nwrite = [\"elsewhere\"]\n\
         [roles.reader]\ntokens = [\"sha256:{}\"]\nread = [\"default/open:\"]\n\
         [roles.cart]\ntokens = [\"sha256:{}\"]\nread = [\"default/open:\"]\n\
         write = [\"default/cart:\"]\n",
        tokens("the-token-of-other"),
        tokens("the-token-of-reader"),
        tokens("the-token-of-cart"),
    );
    fs::write(&roles, text).unwrap();
    server.access.set_tokens(&["sesame".into()], &[]);
    server.access.read_file(roles.path()).unwrap();
}

/// What a command replies whose role lacks a right.
pub fn denied(role: &str, what: &str) -> String {
    format!("-NOPERM the role {role} may not {what}; ask an administrator for the permission")
}

#[tokio::test]
async fn rights_are_checked_before_a_key_is_touched() {
    let server = Node::start().await;
    grant_parts(&server);
    let (mut owner, mut client) = (Client::new(&server).await, Client::new(&server).await);
    owner.ask("AUTH sesame", "+OK").await;
    owner.ask("SETRANGE secret 1048575 x", ":1048576").await;
    owner.ask("HSET hidden f x", ":1").await;
    client.ask("AUTH cart the-token-of-cart", "+OK").await;
    let reading = denied("cart", "read this in the keyspace \"default\"");
    let writing = denied("cart", "write this in the keyspace \"default\"");
    // The reply is the same whether the key is large, a hash, or missing.
    for key in ["secret", "hidden", "none"] {
        for command in [
            "APPEND @ x",
            "SETRANGE @ 1048570 xxxxxxxx",
            "INCRBYFLOAT @ x",
            "HINCRBYFLOAT @ f 1",
            "DELIFEQ @ x",
            "SET @ x NX GET",
            "MSETNX @ x",
            "COPY @ cart:1",
            "RENAME @ cart:1",
            "WATCH @",
            "EVAL \"return redis.call('get', KEYS[1])\" 1 @",
        ] {
            client.ask(&command.replace('@', key), &reading).await;
        }
    }
    client.ask("SET cart:1 x", "+OK").await;
    client.ask("COPY cart:1 secret", &reading).await;
    client.ask("COPY cart:1 open:1", &writing).await;
    // A transaction ends there.
    client.ask("MULTI", "+OK").await;
    client.ask("APPEND secret x", "+QUEUED").await;
    client.ask("EVAL \"while true do end\" 0", "+QUEUED").await;
    client.ask("EXEC", &reading).await;
    // So it does at a channel, even in `pcall`.
    let publishing = "-NOPERM the role cart may not write the channel \"news\"; ask an \
                      administrator for permission to write a key of this name in the keyspace \
                      \"default\"";
    client.ask("MULTI", "+OK").await;
    client.ask("DEL cart:1", "+QUEUED").await;
    client.ask("PUBLISH news x", "+QUEUED").await;
    client.ask("EXEC", publishing).await;
    let script = "redis.call('del', 'cart:1') redis.pcall('publish', 'news', 'x')";
    client.ask(&format!("EVAL \"{script}\" 0"), publishing).await;
    client.ask("GET cart:1", "$1\nx").await;
    server.stop().await;
}

#[tokio::test]
async fn scripts_need_rights() {
    let server = Node::start().await;
    grant_parts(&server);
    let sha1 = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let mut client = Client::new(&server).await;
    client.ask("AUTH other the-token-of-other", "+OK").await;
    for command in ["EVAL \"return 1\" 0", &format!("EVALSHA {sha1} 0")] {
        client.ask(command, &denied("other", "run scripts here")).await;
    }
    client.ask("MULTI", "+OK").await;
    client.ask("EVAL \"return 1\" 0", "+QUEUED").await;
    client.ask("EXEC", &denied("other", "run scripts here")).await;

    client.ask("AUTH reader the-token-of-reader", "+OK").await;
    client.ask("EVAL \"return redis.call('get', 'open:1')\" 0", "$-1").await;
    client.ask("SCRIPT LOAD \"return 1\"", &denied("reader", "load scripts")).await;
    client.ask("AUTH cart the-token-of-cart", "+OK").await;
    client.ask("SCRIPT LOAD \"return 1\"", &format!("$40\n{sha1}")).await;
    client.ask("SCRIPT FLUSH", &denied("cart", "delete the scripts of all roles")).await;
    client.ask(&format!("EVALSHA {sha1} 0"), ":1").await;
    client.ask("AUTH sesame", "+OK").await;
    client.ask("SCRIPT FLUSH", "+OK").await;
    client
        .ask(&format!("EVALSHA {sha1} 0"), "-NOSCRIPT No matching script. Please use EVAL.")
        .await;
    server.stop().await;
}

#[tokio::test]
async fn flushall_needs_the_right_to_all_databases() {
    let server = Node::start().await;
    let create = Operation::CreateKeyspace { name: "3".into(), cap: 0, policy: Policy::AllKeys };
    server.write(Command::new(create)).await;
    server.access.set_tokens(&["sesame".into()], &[]);
    let roles = tempfile::NamedTempFile::new().unwrap();
    let text = "[roles.anonymous]\nwrite = [\"default\"]\nread = [\"3\"]\n";
    fs::write(&roles, text).unwrap();
    server.access.read_file(roles.path()).unwrap();
    let mut client = Client::new(&server).await;
    client.ask("SET a 1", "+OK").await;
    client.ask("FLUSHALL", &denied("anonymous", "write all keys of \"3\"")).await;
    client.ask("GET a", "$1\n1").await;
    client.ask("FLUSHDB", "+OK").await;
    client.ask("GET a", "$-1").await;
    client.ask("AUTH sesame", "+OK").await;
    client.ask("FLUSHALL", "+OK").await;
    server.stop().await;
}

#[tokio::test]
async fn hidden_channels_have_no_subscribers() {
    let server = Node::start().await;
    grant_parts(&server);
    let (mut owner, mut client) = (Client::new(&server).await, Client::new(&server).await);
    owner.ask("AUTH sesame", "+OK").await;
    owner.ask("SUBSCRIBE secret", "*3\n$9\nsubscribe\n$6\nsecret\n:1").await;
    owner.ask("SUBSCRIBE open:1", "*3\n$9\nsubscribe\n$6\nopen:1\n:2").await;
    client.ask("AUTH reader the-token-of-reader", "+OK").await;
    let counts = "*4\n$6\nsecret\n:0\n$6\nopen:1\n:1";
    client.ask("PUBSUB NUMSUB secret open:1", counts).await;
    server.stop().await;
}

#[tokio::test]
async fn a_login_that_cannot_be_checked_yet_ends_the_connection() {
    let server = Node::start().await;
    let roles = tempfile::NamedTempFile::new().unwrap();
    let text = "[roles.price]\nservice_accounts = [\"shop/price\"]\nread = [\"shop\"]\n";
    fs::write(&roles, text).unwrap();
    server.access.set_tokens(&["sesame".into()], &[]);
    server.access.read_file(roles.path()).unwrap();
    for login in ["AUTH a.b.c\r\n", "HELLO 3 AUTH default a.b.c\r\n"] {
        let mut client = Client::new(&server).await;
        client.send(login.as_bytes()).await;
        client.expect("-LOADING", login).await;
        client.read_to_end().await;
    }
    server.stop().await;
}

#[tokio::test]
async fn a_node_that_does_not_serve_yet_says_so() {
    let server = Server::start().await;
    server.cluster.set_check("member", Some("it waits for seeds"));
    let mut client = Client::new(&server).await;
    let why = "-LOADING this node does not serve requests yet: it waits for seeds";
    client.ask("PING", why).await;
    client.ask("PING x", why).await;
    server.cluster.set_check("member", None);
    client.ask("PING", "+PONG").await;
    server.stop().await;
}

#[tokio::test]
async fn info_shows_the_selected_database_and_the_present_rate() {
    let server = Node::start().await;
    let name = "3".into();
    let create = Operation::CreateKeyspace { name, cap: 0, policy: Policy::NoEviction };
    server.write(Command::new(create)).await;
    let mut client = Client::new(&server).await;
    client.send(&b"INCR a\r\n".repeat(5000)).await;
    for (database, policy) in [("0", "volatile-lru"), ("3", "noeviction")] {
        client.reply(&format!("SELECT {database}")).await;
        let expected = format!("*2\n$16\nmaxmemory-policy\n${}\n{policy}", policy.len());
        client.ask("CONFIG GET maxmemory-policy", &expected).await;
        let info = client.reply("INFO memory").await;
        assert!(info.contains(&format!("maxmemory_policy:{policy}\r\n")), "{info}");
    }
    let mut polls = interval(Duration::from_millis(100));
    let mut until = async |name: &str, holds: fn(f64) -> bool| {
        loop {
            polls.tick().await;
            let info = client.reply("INFO stats").await;
            let rate = info.split(name).nth(1).expect(name).lines().next().unwrap();
            if holds(rate[1..].parse().unwrap()) {
                return;
            }
        }
    };
    let changes = async {
        until("instantaneous_input_kbps", |rate| rate > 0.0).await;
        until("instantaneous_output_kbps", |rate| rate > 0.0).await;
        // The average since the start takes minutes to fall.
        until("instantaneous_ops_per_sec", |rate| rate < 100.0).await;
    };
    timeout(PATIENCE, changes).await.expect("the rates rise and fall");
    server.stop().await;
}

/// Every subcommand that HELP names exists.
#[tokio::test]
async fn help_names_the_subcommands() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    let commands = [
        "ACL", "CLIENT", "COMMAND", "CONFIG", "FUNCTION", "LATENCY", "MEMORY", "MODULE", "OBJECT",
        "PUBSUB", "SCRIPT", "SLOWLOG",
    ];
    for command in commands {
        let help = client.reply(&format!("{command} HELP")).await;
        let lines: Vec<_> = help.lines().skip(1).collect();
        assert!(lines[0].starts_with(&format!("+{command} <subcommand> ")), "{help}");
        assert_eq!(lines[lines.len() - 2], "+HELP");
        for usage in lines[1..].iter().filter(|line| !line.starts_with("+ ")) {
            let name = usage[1..].split(' ').next().unwrap();
            if !name.starts_with('(') {
                let reply = client.reply(&format!("{command} {name}")).await;
                assert!(!reply.contains("unknown subcommand"), "{command} {name}: {reply}");
            }
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn random_fields_are_limited_by_the_size_of_the_reply() {
    let server = Node::start().await;
    let mut client = Client::new(&server).await;
    client.ask(&format!("HSET wide f 1 g {}", "x".repeat(60_000)), ":2").await;
    client.ask("HSET small f 1", ":1").await;
    client.ask("HRANDFIELD small -2 WITHVALUES", "*4\n$1\nf\n$1\n1\n$1\nf\n$1\n1").await;
    assert!(client.reply("HRANDFIELD small -1000000").await.starts_with("-ERR the response"));
    client.ask("HRANDFIELD none -4000000000000000000", "*0").await;
    client.send(b"HRANDFIELD wide -200\r\n").await;
    client.expect("*200\r\n$1\r\n", "the names alone are short").await;
    server.stop().await;
}
