//! Redis clients that leave before their replies. The clock of these tests moves only on request.

// The runtime's clock is paused, so only the real one can end a test that hangs.
#![allow(clippy::disallowed_methods)]

use std::{
    net::Shutdown,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::FutureExt;
use larder::{
    api::grpc::Limits,
    error::Error,
    state::{Found, Position, Query, WatchedRange},
};
use socket2::SockRef;
use tokio::{
    io::AsyncReadExt,
    task::yield_now,
    time::{advance, pause, resume},
};

use super::{
    redis::Client,
    support::{MachineCache, Server},
};

const PATIENCE: Duration = Duration::from_secs(60);
/// Longer than a client waits before its departure counts.
const LONG: Duration = Duration::from_millis(1100);

/// Keeps the runtime busy, because a paused clock jumps ahead when it is idle.
async fn until(what: &str, holds: impl Fn() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < PATIENCE, "{what}");
        yield_now().await;
    }
}

/// Advances the clock in small steps, so that one timer can start the next.
async fn pass(time: Duration) {
    for _ in 0..200 {
        advance(time / 200).await;
    }
}

/// How many writes have tried to put jobs back.
fn put_backs(cache: &MachineCache) -> usize {
    cache.calls.lock().unwrap().iter().filter(|(_, ctx)| ctx.puts_back).count()
}

/// Sends a pipeline, and resets the connection when its first command has waited for so long.
/// Returns whether the command with the key `marker` has run.
async fn runs_to_its_end(pipeline: &str, waited: Duration) -> bool {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let mut client = Client::new(&server).await;
    client.send(b"PING\r\n").await;
    // A reply that was not read when the client leaves makes it reset the connection.
    client.0.readable().await.unwrap();
    pause();
    client.send(pipeline.as_bytes()).await;
    until("the first command begins", || *server.cache.entered.borrow() == 1).await;
    advance(waited).await;
    drop(client);
    server.cache.gate.close();
    let is_closed = || server.metrics.encode().contains("larder_redis_connections_open 0");
    until("the connection ends", is_closed).await;
    resume();
    let has_run = server.cache.calls.lock().unwrap().iter().any(|call| call.0.contains("marker"));
    server.stop().await;
    has_run
}

#[tokio::test]
async fn the_commands_of_a_client_that_has_gone_run_only_while_they_are_fresh() {
    let script = "EVAL \"redis.call('SET', KEYS[1], 1)\" 1";
    for pipeline in [
        "SET a 1\r\nGET a\r\nSET marker old\r\nGET a\r\n",
        "SET a 1\r\nPUBLISH news 1\r\nSET b 1\r\nPUBLISH news 2\r\nRPUSH marker job\r\n",
        // PING ends a batch.
        "APPEND a 1\r\nPING\r\nAPPEND marker old\r\n",
        &format!("{script} a\r\nPING\r\n{script} marker\r\n"),
        "APPEND a 1\r\nPING\r\nMULTI\r\nAPPEND marker old\r\nEXEC\r\n",
        // More than one read takes.
        &format!("SET a 1\r\n{}SET marker 1\r\n", "PUBLISH news hello\r\n".repeat(500)),
    ] {
        assert!(!runs_to_its_end(pipeline, LONG).await, "{pipeline:.80}");
        assert!(runs_to_its_end(pipeline, Duration::ZERO).await, "{pipeline:.80}");
    }
}

/// Sends pops, and closes the client's side when they have waited for so long. Returns the client,
/// and another one.
async fn pop_and_close(
    server: &Server,
    pops: &str,
    waited: Duration,
    how: Shutdown,
) -> (Client, Client) {
    let (mut worker, mut other) = (Client::new(server).await, Client::new(server).await);
    server.cache.gate.add_permits(1);
    other.ask("RPUSH list a b c\r\nZADD sorted 1.5 a -inf b 3e-9 c", ":3\n:3").await;
    let entered = *server.cache.entered.borrow();
    pause();
    worker.send(format!("{pops}\r\n").as_bytes()).await;
    until("the pop begins", || *server.cache.entered.borrow() > entered).await;
    advance(waited).await;
    SockRef::from(&worker.0).shutdown(how).unwrap();
    // The node goes on before it has polled its sockets, as after a stall.
    server.cache.gate.close();
    until("a reply or the end", || worker.0.readable().now_or_never().is_some()).await;
    resume();
    let is_closed = || server.metrics.encode().contains("larder_redis_connections_open 1");
    until("the connection ends", is_closed).await;
    (worker, other)
}

#[tokio::test]
async fn a_pop_goes_back_if_its_client_has_given_up() {
    const READ: &str = "LRANGE list 0 -1\r\nZRANGE sorted 0 -1 WITHSCORES";
    let pops = [
        "LPOP list",
        "RPOP list 2",
        "LMPOP 2 none list RIGHT COUNT 2",
        "ZPOPMIN sorted",
        "ZPOPMAX sorted 2",
        "ZMPOP 2 none sorted MIN COUNT 3",
        "RPOP list\r\nRPOP list\r\nLPOP none\r\nZPOPMIN sorted",
    ];
    let all = "*3 $1 a $1 b $1 c *6 $1 b $4 -inf $1 c $4 3e-9 $1 a $3 1.5 ".replace(' ', "\r\n");
    let cases = [(2, Shutdown::Write), (3, Shutdown::Both)];
    for (pop, (version, how)) in pops.into_iter().flat_map(|pop| cases.map(|case| (pop, case))) {
        let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
        let pop = if version == 3 { format!("HELLO 3\r\n{pop}") } else { pop.to_owned() };
        let (_worker, mut other) = pop_and_close(&server, &pop, LONG, how).await;
        let (begun, mut found) = (Instant::now(), String::new());
        while found != all {
            assert!(begun.elapsed() < PATIENCE / 6, "{pop}: {found}");
            found = other.reply(READ).await;
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn a_pop_goes_back_after_each_refusal_that_may_pass() {
    for refusal in [
        Error::no_memory(1 << 20),
        Error::Unavailable("no quorum".into()),
        Error::DeadlineExceeded("still waiting".into()),
    ] {
        let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
        // The push and the pop. Then the first read of the history is refused, and the first write.
        let refused = || Some(refusal.clone());
        server.cache.script([None, None, refused(), None, None, refused()]);
        let (_worker, mut other) = pop_and_close(&server, "LPOP list", LONG, Shutdown::Write).await;
        until(&format!("a second write after: {refusal}"), || put_backs(&server.cache) == 2).await;
        other.ask("LLEN list", ":3").await;
        server.stop().await;
    }
}

#[tokio::test]
async fn a_client_that_closes_its_side_at_once_gets_its_job() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let (mut worker, mut other) =
        pop_and_close(&server, "LPOP list", Duration::ZERO, Shutdown::Write).await;
    worker.expect("$1\r\na\r\n", "the job").await;
    other.ask("LLEN list", ":2").await;
    server.stop().await;
}

#[tokio::test]
async fn a_transaction_is_never_undone() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let (_worker, mut other) =
        pop_and_close(&server, "MULTI\r\nLPOP list\r\nEXEC", LONG, Shutdown::Write).await;
    other.ask("RPUSH list d", ":3").await;
    server.stop().await;
}

#[tokio::test]
async fn a_quick_pop_is_final_once_its_reply_is_written() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let (mut client, cache) = (Client::new(&server).await, Arc::clone(&server.cache));
    pause();
    client.send(b"RPUSH list a b c d\r\nLPOP list\r\n").await;
    drop(client);
    until("the pop begins", || *cache.entered.borrow() == 1).await;
    cache.gate.close();
    let is_closed = || server.metrics.encode().contains("larder_redis_connections_open 0");
    until("the connection ends", is_closed).await;
    resume();
    server.stop().await;
    assert_eq!((*cache.entered.borrow(), put_backs(&cache)), (1, 0));
}

#[tokio::test]
async fn a_client_that_has_left_and_still_reads_gets_an_error_for_each_command() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let stale =
        ["SET k old", "APPEND k old", "LPOP list", "BLPOP list 0", "PING", "PUBLISH news 1"];
    let pipeline = format!("GET k\r\n{}", stale.join("\r\n"));
    let (mut client, mut other) = pop_and_close(&server, &pipeline, LONG, Shutdown::Write).await;
    let mut replies = String::new();
    client.0.read_to_string(&mut replies).await.unwrap();
    let is_refusal = |line: &str| line.starts_with("-TRYAGAIN") && line.contains("had no effect");
    let refusals = Vec::from_iter(replies.lines().map(is_refusal));
    assert_eq!(refusals, [&[false][..], &stale.map(|_| true)].concat(), "{replies}");
    other.ask("EXISTS k\r\nLLEN list", ":0\n:3").await;
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_sends_without_a_pause_may_close_its_side_at_the_end() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let mut client = Client::new(&server).await;
    pause();
    client.send(b"INCR n\r\n").await;
    // The next command always arrives before the node has run the last one.
    for begun in 1..=8 {
        until("the next command begins", || *server.cache.entered.borrow() == begun).await;
        client.send(b"INCR n\r\n").await;
        if begun == 8 {
            SockRef::from(&client.0).shutdown(Shutdown::Write).unwrap();
        }
        advance(LONG / 5).await;
        server.cache.gate.add_permits(1);
    }
    server.cache.gate.close();
    resume();
    client.expect(&String::from_iter((1..=9).map(|n| format!(":{n}\r\n"))), "all replies").await;
    server.stop().await;
}

/// Among the commands of another client: so many writes that the history loses all earlier ones.
const FLOOD: &str = "FLOOD";

async fn flood(cache: &MachineCache, client: &mut Client, before_pop: u64) {
    let after = Some(Position::after(before_pop));
    let query = Query::Changes { ranges: [WatchedRange::default()].into(), after };
    let reaches_back =
        || !matches!(cache.machine.lock().unwrap().read(&query).found, Found::Compacted { .. });
    assert!(reaches_back());
    cache.set_budget(1 << 20);
    let write = format!("SET flood {}", "x".repeat(10_000));
    for _ in 0..20 {
        client.ask(&write, "+OK").await;
    }
    assert!(!reaches_back());
}

/// A worker gives up on `pops` from a list `a b c` with a TTL of 100 s. Before its node notices,
/// another client runs commands, and then so many milliseconds pass. Returns the list and its TTL
/// after the node has stopped, and how many writes have put jobs back.
async fn after_giving_up(pops: &str, meanwhile: &[&str], ms: i64) -> (String, usize) {
    let server = Server::start_with(MachineCache::open(), Limits::default()).await;
    let (mut worker, mut other) = (Client::new(&server).await, Client::new(&server).await);
    other.ask("RPUSH list a b c\r\nEXPIRE list 100", ":3\n:1").await;
    let (cache, before) = (Arc::clone(&server.cache), server.cache.revision());
    let hold = cache.hold_next_reply();
    worker.send(format!("{pops}\r\n").as_bytes()).await;
    until("the pop is applied", || cache.revision() > before).await;
    for command in meanwhile {
        match *command {
            FLOOD => flood(&cache, &mut other, before).await,
            _ => {
                let reply = other.reply(command).await;
                assert!(!reply.starts_with('-'), "{command}: {reply}");
            }
        }
    }
    cache.pass(ms);
    pause();
    advance(LONG).await;
    resume();
    drop((worker, other, hold));
    server.stop().await;

    let server = Server::start_with(cache.copy(), Limits::default()).await;
    let mut reader = Client::new(&server).await;
    let found = reader.reply("LRANGE list 0 -1").await + &reader.reply("TTL list").await;
    drop(reader);
    server.stop().await;
    let words = found.lines().filter(|line| !line.starts_with(['*', '$']));
    (Vec::from_iter(words).join(" "), put_backs(&cache))
}

#[tokio::test]
async fn a_job_shares_the_fate_of_its_key() {
    let cases: [(&[&str], i64, &str); 16] = [
        (&[], 0, "a b c :100"),
        (&["RPOP list 2"], 40_000, "a :60"),
        (&["EXPIRE list 500"], 200_000, "a b c :300"),
        (&["PERSIST list", "RPOP list 2"], 200_000, "a :-1"),
        (&["RPOP list 2", "RPUSH list d"], 0, "a d :-1"),
        (&[], 100_000, ":-2"),
        (&["RPOP list 2"], 100_000, ":-2"),
        (&["RPOP list 2", "RPUSH list d"], 100_000, "d :-1"),
        (&["DEL list", "RPUSH list d"], 0, "d :-1"),
        (&["RPOP list 2", "DEL list"], 0, ":-2"),
        (&["RPOP list 2", "FLUSHDB"], 0, ":-2"),
        (&["EXPIRE list 0"], 0, ":-2"),
        (&["RPOP list 2", "EXPIREAT list 1"], 0, ":-2"),
        (&["EXPIRE list 0 NX"], 0, "a b c :100"),
        (&["EXPIREAT list 99999999999", "EXPIRE list 50"], 0, "a b c :50"),
        (&["DEL other", "SELECT 1", "DEL list", "FLUSHDB"], 0, "a b c :100"),
    ];
    for pop in ["LPOP list", "BLPOP list 0", "LMPOP 1 list LEFT"] {
        for (meanwhile, ms, expected) in cases {
            let (found, _) = after_giving_up(pop, meanwhile, ms).await;
            assert_eq!(found, expected, "{pop}, {meanwhile:?}, {ms} ms");
        }
    }
    for (meanwhile, ms, expected) in cases {
        let (found, _) = after_giving_up("LPOP list", &[meanwhile, &[FLOOD]].concat(), ms).await;
        assert_eq!(found, expected, "{meanwhile:?}, {ms} ms, without a history");
    }
}

#[tokio::test]
async fn a_job_stays_away_if_a_script_has_deleted_its_key() {
    for (pop, call) in [
        ("LPOP list 3", "'DEL', KEYS[1]"),
        ("LPOP list 3", "'UNLINK', KEYS[1]"),
        ("BLPOP list 0", "'EXPIRE', KEYS[1], 0"),
    ] {
        let script = format!("EVAL \"return redis.call({call})\" 1 list");
        assert_eq!(after_giving_up(pop, &[&script], 0).await, (":-2".into(), 0), "{call}");
    }
}

#[tokio::test]
async fn a_job_goes_back_if_its_key_was_renamed_or_replaced() {
    for (meanwhile, expected) in [
        (&["RENAME list other"][..], "a :100"),
        (&["RPUSH other d", "SORT other ALPHA STORE list"], "a d :-1"),
        // Storing an empty result is a deletion.
        (&["SORT none STORE list"], ":-2"),
    ] {
        assert_eq!(after_giving_up("LPOP list", meanwhile, 0).await.0, expected, "{meanwhile:?}");
    }
}

#[tokio::test]
async fn the_pops_of_a_pipeline_go_back_in_one_write_unless_it_deletes_their_key() {
    for (pops, expected, writes) in [
        ("RPOP list\r\nRPOP list\r\nRPOP list", "a b c :100", 1),
        ("RPOP list\r\nLPOP list 2", "a b c :100", 2),
        ("LPOP list 3\r\nDEL list", ":-2", 0),
        ("LPOP list\r\nDEL list\r\nRPUSH list d", "d :-1", 0),
        ("DEL list\r\nRPUSH list d\r\nLPOP list", "d :-1", 1),
        ("RPUSH from d\r\nDEL list\r\nLMOVE from list LEFT LEFT\r\nRPOP list", "d :-1", 1),
        ("LPOP list\r\nPEXPIRE list 0", ":-2", 0),
    ] {
        assert_eq!(after_giving_up(pops, &[], 0).await, (expected.into(), writes), "{pops}");
    }
}

#[tokio::test]
async fn a_job_expires_with_its_key_although_its_pipeline_has_filled_that_again() {
    for (pops, expected) in [
        ("LPOP list 3\r\nRPUSH list d", "d :-1"),
        ("LPOP list 3\r\nRPUSH list d e\r\nLPOP list", "d e :-1"),
    ] {
        assert_eq!(after_giving_up(pops, &[], 100_000).await.0, expected, "{pops}");
    }
}

#[tokio::test]
async fn a_graceful_stop_waits_for_a_pop_beyond_the_drain_time() {
    for (pop, leaves) in
        ["LPOP list", "LMPOP 1 list LEFT"].into_iter().flat_map(|pop| [(pop, true), (pop, false)])
    {
        let limits = Limits { drain: LONG, ..Limits::default() };
        let mut server = Server::start_with(MachineCache::open(), limits).await;
        let mut worker = Client::new(&server).await;
        worker.ask("RPUSH list job", ":1").await;
        let (cache, before) = (Arc::clone(&server.cache), server.cache.revision());
        let hold = cache.hold_next_reply();
        worker.send(format!("{pop}\r\n").as_bytes()).await;
        until("the pop is applied", || cache.revision() > before).await;
        if leaves {
            SockRef::from(&worker.0).shutdown(Shutdown::Write).unwrap();
        }
        server.begin_stop();
        pause();
        pass(10 * LONG).await;
        resume();
        drop(hold);
        let mut reply = String::new();
        worker.0.read_to_string(&mut reply).await.unwrap();
        drop(worker);
        server.stop().await;
        let fate = (reply.contains("\r\njob\r\n"), put_backs(&cache));
        assert_eq!(fate, (!leaves, leaves.into()), "{pop}: {reply}");
    }
}

#[tokio::test]
async fn a_graceful_stop_ends_although_a_pop_never_does() {
    let mut server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let mut worker = Client::new(&server).await;
    worker.send(b"LPOP list\r\n").await;
    until("the pop begins", || *server.cache.entered.borrow() == 1).await;
    pause();
    server.begin_stop();
    pass(PATIENCE + LONG).await;
    let is_closed = || server.metrics.encode().contains("larder_redis_connections_open 0");
    until("the connection ends", is_closed).await;
    resume();
    server.stop().await;
}

#[tokio::test]
async fn a_late_pop_that_stays_is_answered_and_ends_its_pipeline() {
    for (pop, reply) in [
        ("RPOPLPUSH list other", "$1\r\nc\r\n"),
        ("ZPOPMIN none", "*0\r\n"),
        ("MULTI\r\nLPOP list\r\nEXEC", "+OK\r\n+QUEUED\r\n*1\r\n$1\r\na\r\n"),
    ] {
        let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
        let pipeline = format!("{pop}\r\nPING\r\nSET marker old");
        let (mut worker, mut other) =
            pop_and_close(&server, &pipeline, LONG, Shutdown::Write).await;
        worker.expect(reply, pop).await;
        other.ask("EXISTS marker", ":0").await;
        server.stop().await;
    }
}

#[tokio::test]
async fn a_job_that_was_read_stays_taken_if_a_later_reply_is_refused() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let (mut worker, mut other) = (Client::new(&server).await, Client::new(&server).await);
    server.cache.gate.add_permits(1);
    other.ask("RPUSH list a b", ":2").await;
    pause();
    worker.send(b"LPOP list\r\nPING\r\nAPPEND later 1\r\n").await;
    SockRef::from(&worker.0).shutdown(Shutdown::Write).unwrap();
    server.cache.gate.add_permits(1);
    until("the job", || worker.0.readable().now_or_never().is_some()).await;
    advance(LONG / 2).await;
    resume();
    worker.expect("$1\r\na\r\n+PONG\r\n", "the job").await;
    drop(worker);
    server.cache.gate.close();
    let is_closed = || server.metrics.encode().contains("larder_redis_connections_open 1");
    until("the connection ends", is_closed).await;
    other.ask("RPUSH list c", ":2").await;
    server.stop().await;
}
