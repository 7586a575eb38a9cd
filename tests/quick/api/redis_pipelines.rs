//! Redis clients that send many commands at once: their limits, their order, and their end.

use std::{fmt::Write, fs, time::Duration};

use larder::{api::grpc::Limits, state::MAX_TXN_OPERATIONS};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::{
    node::Node,
    ports::Ports,
    support::{MachineCache, Server},
};

/// How long a test may take. Only a node that waits for ever takes so long.
const PATIENCE: Duration = Duration::from_secs(120);

/// A command as an array of texts.
fn command(words: &[&str]) -> String {
    let mut command = format!("*{}\r\n", words.len());
    words.iter().for_each(|word| write!(command, "${}\r\n{word}\r\n", word.len()).unwrap());
    command
}

/// Reads the next reply, which is no array: its first line, and the length of its value.
async fn reply(stream: &mut BufReader<TcpStream>) -> (String, usize) {
    let mut line = String::new();
    while !line.ends_with("\r\n") {
        line.push(char::from(stream.read_u8().await.unwrap()));
    }
    let length = line.strip_prefix('$').and_then(|length| length.trim().parse::<usize>().ok());
    if let Some(length) = length {
        stream.read_exact(&mut vec![0; length + 2]).await.unwrap();
    }
    (line.trim_end().to_owned(), length.unwrap_or(0))
}

async fn connect(server: &Ports) -> BufReader<TcpStream> {
    BufReader::new(TcpStream::connect(&server.redis_address).await.unwrap())
}

/// Sends everything, and only then reads as many replies.
async fn exchange(server: &Ports, commands: &str, count: usize) -> Vec<(String, usize)> {
    let exchange = async {
        let mut stream = connect(server).await;
        stream.write_all(commands.as_bytes()).await.unwrap();
        let mut replies = Vec::new();
        for _ in 0..count {
            replies.push(reply(&mut stream).await);
        }
        replies
    };
    timeout(PATIENCE, exchange).await.expect("the node replies")
}

fn calls(server: &Server) -> Vec<String> {
    server.cache.calls.lock().unwrap().iter().map(|(call, _)| call.clone()).collect()
}

#[tokio::test]
async fn a_client_may_send_everything_before_it_reads() {
    let server = Node::start().await;
    let value = "v".repeat(1_000_000);
    let pair = command(&["SET", "a", &value]) + &command(&["GET", "a"]);
    let replies = exchange(&server, &pair.repeat(30), 60).await;
    assert!(replies.chunks(2).all(|pair| pair[0].0 == "+OK" && pair[1].1 == value.len()));
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_leaves_too_much_unread_gets_errors_and_goes_on() {
    let limits = Limits { answer_bytes: 8 << 20, ..Limits::default() };
    let server = Node::start_with(limits).await;
    let value = "v".repeat(1_000_000);
    let pair = command(&["SET", "a", &value]) + &command(&["GET", "a"]);
    let replies = exchange(&server, &(pair.repeat(60) + &command(&["PING"])), 121).await;
    let refused = |(line, _): &(String, usize)| line.starts_with("-TRYAGAIN refused, because");
    assert!(!replies[..8].iter().any(refused) && replies.iter().any(refused));
    for pair in replies[..120].chunks(2) {
        assert!(pair[0].0 == "+OK" || refused(&pair[0]), "{}", pair[0].0);
        assert!(pair[1].1 == value.len() || refused(&pair[1]), "{}", pair[1].0);
    }
    assert_eq!(replies[120].0, "+PONG");
    assert_eq!(exchange(&server, &command(&["GET", "a"]), 1).await[0].1, value.len());
    server.stop().await;
}

#[tokio::test]
async fn each_reply_leaves_before_the_next_command_is_done() {
    let script = "return redis.call('INCR', KEYS[1])";
    for next in [
        &[&["INCR", "a"][..]][..],
        &[&["EVAL", script, "1", "a"]],
        &[&["MULTI"], &["EVAL", script, "1", "a"], &["EXEC"]],
        &[&["SETRANGE", "b", "1", "x"]],
        &[&["BLPOP", "none", "0"]],
        &[&["WATCH", "a"]],
    ] {
        let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
        let mut stream = connect(&server).await;
        let commands: String = next.iter().map(|words| command(words)).collect();
        let commands = command(&["EVAL", script, "1", "a"]) + &commands;
        stream.write_all(commands.as_bytes()).await.unwrap();
        // The first command is done, and the next one waits for the cache.
        let wrote = |calls: &[String]| calls.iter().any(|call| call.starts_with("write"));
        let mut steps = server.cache.steps();
        while !wrote(&calls(&server)[..steps.taken()]) {
            steps.next().await;
        }
        let first = timeout(PATIENCE, reply(&mut stream)).await;
        assert_eq!(first.expect("the first reply").0, ":1", "{next:?}");
        server.cache.gate.close();
        drop(stream);
        server.stop().await;
    }
}

#[tokio::test]
async fn the_end_of_the_input_drops_nothing() {
    let server = Node::start().await;
    let mut stream = connect(&server).await;
    let commands: String = (0..100)
        .map(|i| command(&["SET", "a", &i.to_string()]) + &command(&["GET", "a"]))
        .collect();
    stream.write_all(commands.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut replies = String::new();
    timeout(PATIENCE, stream.read_to_string(&mut replies)).await.unwrap().unwrap();
    let expected: String =
        (0..100).map(|i: u32| format!("+OK\r\n${}\r\n{i}\r\n", i.to_string().len())).collect();
    assert_eq!(replies, expected);
    server.stop().await;
}

#[tokio::test]
async fn reads_between_writes_share_their_log_entry_and_keep_their_place() {
    let server = Server::start().await;
    let step = |i: usize| {
        command(&["SET", "a", &i.to_string()])
            + &command(&["GET", "a"])
            + &command(&["INCR", "b"])
            + &command(&["GET", "none"])
    };
    let replies = exchange(&server, &(0..500).map(step).collect::<String>(), 2000).await;
    for (i, replies) in replies.chunks(4).enumerate() {
        let lines: Vec<_> = replies.iter().map(|(line, _)| line.clone()).collect();
        let length = format!("${}", i.to_string().len());
        assert_eq!(lines, ["+OK".to_owned(), length, format!(":{}", i + 1), "$-1".to_owned()]);
    }
    let writes = calls(&server).iter().filter(|call| call.starts_with("write")).count();
    assert!(writes < 20, "{writes} log entries");
    // Few reads between writes stay out of the log, and so do those after the last write.
    server.cache.calls.lock().unwrap().clear();
    let sets = command(&["SET", "a", "1"]).repeat(50);
    exchange(&server, &(sets + &command(&["GET", "a"]).repeat(50)), 100).await;
    let calls = calls(&server);
    assert!(calls.iter().all(|call| !call.contains("Txn")), "{calls:?}");
    server.stop().await;
}

#[tokio::test]
async fn writes_that_return_or_search_little_share_a_command() {
    let server = Server::start().await;
    let multi = ["MULTI", "HINCRBY h n 1", "HGET h n", "LREM none 0 x", "EXEC"];
    for (step, replies) in [
        (&["SET a 1 GET", "GETEX a EX 100", "GETDEL a"][..], 3),
        (&["LPUSH l x", "LREM l 0 x", "LPUSH l y", "LPOP l"], 4),
        (&multi, 8),
    ] {
        server.cache.calls.lock().unwrap().clear();
        let step: String = step.iter().map(|line| format!("{line}\r\n")).collect();
        let replies = exchange(&server, &step.repeat(100), 100 * replies).await;
        assert!(replies.iter().all(|(line, _)| !line.starts_with('-')), "{replies:?}");
        let writes = calls(&server).iter().filter(|call| call.starts_with("write")).count();
        assert!(writes < 5, "{writes} commands for {step}");
    }
    server.stop().await;
}

#[tokio::test]
async fn the_writes_after_large_results_run_once_and_in_order() {
    let server = Node::start().await;
    exchange(&server, &command(&["SET", "large", &"v".repeat(600_000)]), 1).await;
    let step = "GETEX large EX 100\r\nINCR n\r\nAPPEND large x\r\n";
    let replies = exchange(&server, &step.repeat(30), 90).await;
    for (nth, replies) in replies.chunks(3).enumerate() {
        assert_eq!((replies[0].1, &replies[1].0), (600_000 + nth, &format!(":{}", nth + 1)));
    }
    server.stop().await;
}

#[tokio::test]
async fn the_keys_of_a_deferred_command_stay_together() {
    let server = Server::start().await;
    exchange(&server, &command(&["SET", "large", &"v".repeat(600_000)]), 1).await;
    let commands = "GETEX large EX 100\r\n".repeat(3) + "DEL first second third\r\n";
    assert_eq!(exchange(&server, &commands, 4).await[3].0, ":0");
    let mut calls = calls(&server);
    calls
        .retain(|call| call.starts_with("write Delete") || call.starts_with("write Batch([Delete"));
    assert!(matches!(&calls[..], [only] if only.contains("first")), "{calls:?}");
    server.stop().await;
}

#[tokio::test]
async fn a_stop_is_invisible_beside_refused_reads() {
    let server = Node::start().await;
    server.access.set_tokens(&["sesame".into()], &[]);
    let roles = tempfile::NamedTempFile::new().unwrap();
    fs::write(&roles, "[roles.anonymous]\nwrite = [\"default/large\"]\n").unwrap();
    server.access.read_file(roles.path()).unwrap();
    exchange(&server, &command(&["SET", "large", &"v".repeat(600_000)]), 1).await;
    let replies = exchange(&server, &"GETEX large EX 100\r\nGET secret\r\n".repeat(8), 16).await;
    assert!(replies.chunks(2).all(|two| two[0].1 == 600_000 && two[1].0.starts_with("-NO")));
    server.stop().await;
}

#[tokio::test]
async fn a_refused_command_does_not_fail_others() {
    let server = Node::start().await;
    server.access.set_tokens(&["sesame".into()], &[]);
    let roles = tempfile::NamedTempFile::new().unwrap();
    fs::write(&roles, "[roles.anonymous]\nwrite = [\"default/cart:\"]\n").unwrap();
    server.access.read_file(roles.path()).unwrap();
    let sets = [
        &["SET", "cart:a", "1"][..],
        &["SET", "price:1", "1"],
        &["SET", "cart:b", "22"],
        &["GET", "cart:a"],
        &["GET", "price:1"],
        &["GET", "cart:b"],
        // Refused as a whole.
        &["DEL", "cart:a", "price:1"],
        &["EXISTS", "cart:a"],
    ];
    let replies = exchange(&server, &sets.map(command).concat().repeat(10), 80).await;
    for replies in replies.chunks(8) {
        let words: Vec<_> = replies.iter().map(|(line, _)| &line[..3.min(line.len())]).collect();
        assert_eq!(words, ["+OK", "-NO", "+OK", "$1", "-NO", "$2", "-NO", ":1"]);
    }
    server.stop().await;
}

/// The limit of a cluster that accepts no large values yet.
#[tokio::test]
async fn a_transaction_has_up_to_ten_thousand_steps() {
    let server = Server::start().await;
    let most = MAX_TXN_OPERATIONS;
    let sets = |count: usize| -> String {
        (0..count).map(|i| command(&["SETEX", &format!("key{i}"), "100", "v"])).collect()
    };
    let multi = command(&["MULTI"]) + &sets(most) + &command(&["EXEC"]);
    let replies = exchange(&server, &multi, most + 2).await;
    assert_eq!(replies[most + 1].0, format!("*{most}"));
    // One more is refused when it is queued.
    let multi = command(&["MULTI"]) + &sets(most + 1) + &command(&["EXEC"]);
    let replies = exchange(&server, &multi, most + 3).await;
    assert!(replies[1..=most].iter().all(|(line, _)| line == "+QUEUED"));
    assert!(replies[most + 1].0.contains("may have 10000 keys"), "{}", replies[most + 1].0);
    assert!(replies[most + 2].0.starts_with("-EXECABORT"), "{}", replies[most + 2].0);

    let pairs: Vec<_> = (0..most).flat_map(|i| [format!("key{i}"), "w".repeat(400)]).collect();
    let words: Vec<_> = ["MSET"].into_iter().chain(pairs.iter().map(|word| &**word)).collect();
    assert_eq!(exchange(&server, &command(&words), 1).await[0].0, "+OK");
    let script = "for i = 1, 1100 do redis.call('set', 'key' .. i, i) end";
    assert_eq!(exchange(&server, &command(&["EVAL", script, "0"]), 1).await[0].0, "$-1");
    server.stop().await;
}

#[tokio::test]
async fn a_script_that_changes_nothing_writes_nothing() {
    let server = Server::start().await;
    // Only DEL enters the log all the same, because it keeps popped jobs from going back.
    let script = "return redis.call('lrem', 'a', 0, 'x') + redis.call('expire', 'a', 100) \
                  + redis.call('hdel', 'a', 'f')";
    assert_eq!(exchange(&server, &command(&["EVAL", script, "0"]), 1).await[0].0, ":0");
    let calls = calls(&server);
    assert!(calls.iter().all(|call| call.starts_with("read")), "{calls:?}");
    server.stop().await;
}

#[tokio::test]
async fn reads_that_arrive_together_share_a_read_index() {
    let server = Server::start().await;
    exchange(&server, &command(&["SET", "a", "1"]), 1).await;
    let confirmations = async |commands: String, count| {
        let before = calls(&server).len();
        exchange(&server, &commands, count).await;
        calls(&server)[before..].iter().filter(|call| call.contains("Linearizable")).count()
    };
    let reads = command(&["DUMP", "a"]) + &command(&["XRANGE", "s", "-", "+"]);
    assert_eq!(confirmations(reads.repeat(20), 40).await, 1);
    // Plain reads and errors between them share it too.
    let mixed = [&["XLEN", "s"][..], &["GET", "a"], &["XREAD", "STREAMS", "s", "0"], &["XLEN"]];
    let mixed: String = mixed.into_iter().map(command).collect();
    assert_eq!(confirmations(mixed.repeat(20), 80).await, 1);
    let replies = exchange(&server, &mixed.repeat(20), 80).await;
    let kinds: String = replies.iter().map(|(line, _)| &line[..2]).collect();
    assert_eq!(kinds, ":0$1*--E".repeat(20));
    // The command in between may have seen a later state.
    let apart = [command(&["DUMP", "a"]), command(&["SET", "a", "2"]), command(&["DUMP", "a"])];
    assert_eq!(confirmations(apart.concat(), 3).await, 2);
    // Long reads leave the shared copy, but keep its read index and their places.
    let members: Vec<_> = (0..20_000).map(|member| member.to_string()).collect();
    let add: Vec<_> =
        ["SADD", "set"].into_iter().chain(members.iter().map(String::as_str)).collect();
    exchange(&server, &command(&add), 1).await;
    let long = command(&["SINTERCARD", "2", "set", "set"]) + &command(&["XLEN", "s"]);
    assert_eq!(confirmations(long.repeat(3), 6).await, 1);
    let replies = exchange(&server, &(long.repeat(2) + &command(&["DEL", "set"]) + &long), 7).await;
    let lines: Vec<_> = replies.iter().map(|(line, _)| &line[1..]).collect();
    assert_eq!(lines, ["20000", "0", "20000", "0", "1", "0", "0"]);
    // A later read must see what was written meanwhile.
    let (mut stream, before) = (connect(&server).await, calls(&server).len());
    for _ in 0..2 {
        stream.write_all(command(&["DUMP", "a"]).as_bytes()).await.unwrap();
        reply(&mut stream).await;
    }
    assert_eq!(calls(&server)[before..].iter().filter(|it| it.contains("Linearizable")).count(), 2);
    server.stop().await;
}
