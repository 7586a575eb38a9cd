//! Redis clients that leave before their replies. The clock of these tests moves only on request.

// The runtime's clock is paused, so only the real one can end a test that hangs.
#![allow(clippy::disallowed_methods)]

use std::{
    net::Shutdown,
    time::{Duration, Instant},
};

use futures::FutureExt;
use larder::{api::grpc::Limits, error::Error};
use socket2::SockRef;
use tokio::{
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
        "APPEND a 1\r\nMULTI\r\nAPPEND marker old\r\nEXEC\r\n",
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
#[ignore = "it is slow; the long run has it"]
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
    // To a node that was stalled, a pop seems quick although its client has given up long ago.
    let cases = [
        (2, LONG, Shutdown::Write),
        (3, LONG, Shutdown::Write),
        (2, Duration::ZERO, Shutdown::Both),
    ];
    for (pop, (version, waited, how)) in
        pops.into_iter().flat_map(|pop| cases.map(|case| (pop, case)))
    {
        let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
        let pop = if version == 3 { format!("HELLO 3\r\n{pop}") } else { pop.to_owned() };
        let (_worker, mut other) = pop_and_close(&server, &pop, waited, how).await;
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
        // The push, the pop, and the first attempt to put the job back.
        server.cache.script([None, None, Some(refusal.clone())]);
        let (_worker, mut other) = pop_and_close(&server, "LPOP list", LONG, Shutdown::Write).await;
        let begun = Instant::now();
        while other.reply("LLEN list").await != ":3\r\n" {
            assert!(begun.elapsed() < PATIENCE / 6, "the job is lost after: {refusal}");
        }
        let calls = server.cache.calls.lock().unwrap().clone();
        let attempts = calls.iter().filter(|(_, ctx)| ctx.puts_back).count();
        assert_eq!(attempts, 2, "{refusal}");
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
async fn no_pop_begins_for_a_client_that_has_gone() {
    for pop in ["GETDEL marker", "RPOPLPUSH list marker", "MULTI\r\nLPOP marker\r\nEXEC"] {
        let pipeline = format!("RPUSH list 1\r\nLLEN list\r\n{pop}\r\n");
        assert!(!runs_to_its_end(&pipeline, Duration::ZERO).await, "{pop}");
    }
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
