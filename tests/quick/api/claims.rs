//! Locks, and loading a missing key only once.

use std::time::Duration;

use larder::{
    proto::v1::{
        self as pb, condition::Condition as Rule, keep_fill_request::Action,
        locks_client::LocksClient,
    },
    state::{Command, Operation, Policy},
};
use tokio::{task::JoinHandle, time::timeout};
use tonic::{Code, transport::Channel};

use super::{
    node::Node,
    ports::Ports,
    support::{Server, verdict},
};

type Refusal = (Code, String, String);

fn fill(key: &'static str, refresh_ms: i64) -> pb::GetRequest {
    let fill = Some(pb::Fill { lease_ms: 1000, refresh_ms });
    pb::GetRequest { key: key.into(), fill, ..Default::default() }
}

async fn get(server: &Ports, request: pb::GetRequest) -> pb::GetResponse {
    server.cache_client().get(request).await.unwrap().into_inner()
}

/// Gets a key in the background. The answer comes once another client has filled it.
fn waiting(server: &Ports, key: &'static str) -> JoinHandle<pb::GetResponse> {
    let mut client = server.cache_client();
    tokio::spawn(async move { client.get(fill(key, 0)).await.unwrap().into_inner() })
}

async fn set(
    server: &Ports,
    key: &'static str,
    token: u64,
    ttl_ms: Option<i64>,
) -> Result<(), Refusal> {
    let condition =
        (token != 0).then_some(pb::Condition { condition: Some(Rule::FillToken(token)) });
    let value = "v".into();
    let set = pb::SetRequest { key: key.into(), value, condition, ttl_ms, ..Default::default() };
    server.cache_client().set(set).await.map(drop).map_err(|status| verdict(&status))
}

fn refused(verdict: Result<(), Refusal>) -> String {
    verdict.unwrap_err().1
}

fn locks(server: &Ports) -> LocksClient<Channel> {
    LocksClient::new(server.channel())
}

fn lock(wait_ms: i64, token: u64) -> pb::LockRequest {
    pb::LockRequest { name: "job".into(), ttl_ms: 1000, wait_ms, token, ..Default::default() }
}

async fn take(server: &Ports, request: pb::LockRequest) -> Result<(bool, u64), String> {
    let taken = locks(server).lock(request).await.map(|answer| answer.into_inner());
    taken.map(|answer| (answer.held, answer.token)).map_err(|status| verdict(&status).1)
}

async fn unlock(server: &Ports, token: u64) -> Result<(), String> {
    let request = pb::UnlockRequest { name: "job".into(), token, ..Default::default() };
    locks(server).unlock(request).await.map(drop).map_err(|status| verdict(&status).1)
}

#[tokio::test]
async fn one_caller_fills_a_missing_key_and_the_others_wait() {
    let server = Node::start().await;
    let token = get(&server, fill("k", 0)).await.fill_token;
    assert_ne!(token, 0);
    let others: Vec<_> = (0..50).map(|_| waiting(&server, "k")).collect();
    assert_eq!(refused(set(&server, "k", token + 1, None).await), "NOT_HELD", "a foreign token");
    set(&server, "k", token, None).await.unwrap();
    for other in others {
        let other = other.await.unwrap();
        assert_eq!((other.fill_token, &other.value[..]), (0, &b"v"[..]));
    }
    assert_eq!(refused(set(&server, "k", token, None).await), "NOT_HELD", "a used token");
    server.stop().await;
}

#[tokio::test]
async fn a_loaded_value_without_a_ttl_expires_after_30_days() {
    let server = Node::start().await;
    let mut redis = super::redis::Client::new(&server).await;
    for (key, ttl_ms, seconds) in [("a", None, 30 * 24 * 3600), ("b", Some(5000), 5)] {
        let token = get(&server, fill(key, 0)).await.fill_token;
        set(&server, key, token, ttl_ms).await.unwrap();
        redis.ask(&format!("TTL {key}"), &format!(":{seconds}")).await;
    }
    set(&server, "a", 0, None).await.unwrap();
    redis.ask("TTL a", ":-1").await;
    server.stop().await;
}

#[tokio::test]
async fn a_caller_that_is_too_slow_loses_its_token_to_the_next() {
    let server = Node::start().await;
    let late = get(&server, fill("k", 0)).await.fill_token;
    let next = waiting(&server, "k");
    server.pass(1000).await;
    let next = next.await.unwrap();
    assert!(!next.found && next.fill_token > late);
    assert_eq!(refused(set(&server, "k", late, None).await), "NOT_HELD");
    // So does one whose value may be outdated, because the key was deleted meanwhile.
    let delete = pb::DeleteRequest { key: "k".into(), ..Default::default() };
    server.cache_client().delete(delete).await.unwrap();
    assert_eq!(refused(set(&server, "k", next.fill_token, None).await), "NOT_HELD");
    assert!(!get(&server, pb::GetRequest { fill: None, ..fill("k", 0) }).await.found);
    server.stop().await;
}

#[tokio::test]
async fn a_lease_is_renewed_and_ended_only_by_its_token() {
    let server = Node::start().await;
    let keep = async |fill_token, action| {
        let request =
            pb::KeepFillRequest { key: "k".into(), fill_token, action, ..Default::default() };
        let kept = server.cache_client().keep_fill(request).await;
        kept.map(drop).map_err(|status| verdict(&status))
    };
    let (renew, end) = (Some(Action::LeaseMs(1000)), Some(Action::End(true)));
    let first = get(&server, fill("k", 0)).await.fill_token;
    for _ in 0..3 {
        server.pass(900).await;
        keep(first, renew).await.unwrap();
    }
    for invalid in [None, Some(Action::End(false)), Some(Action::LeaseMs(0))] {
        assert_eq!(keep(first, invalid).await.unwrap_err().0, Code::InvalidArgument);
    }
    let next = waiting(&server, "k");
    keep(first, end).await.unwrap();
    let next = next.await.unwrap().fill_token;
    for action in [renew, end] {
        assert_eq!(refused(keep(first, action).await), "NOT_HELD");
    }
    keep(next, renew).await.unwrap();
    let delete = pb::DeleteRequest { key: "k".into(), ..Default::default() };
    server.cache_client().delete(delete).await.unwrap();
    assert_eq!(refused(keep(next, renew).await), "NOT_HELD", "an invalidated lease");
    server.stop().await;
}

#[tokio::test]
async fn a_deadline_in_the_past_ends_the_fill_of_a_missing_key() {
    let server = Node::start().await;
    let mut redis = super::redis::Client::new(&server).await;
    for (command, ends) in [
        ("EXPIRE k 0", true),
        ("PEXPIREAT k -1", true),
        ("EVAL \"return redis.call('EXPIRE', 'k', -1)\" 0", true),
        ("EXPIRE k 100", false),
    ] {
        let token = get(&server, fill("k", 0)).await.fill_token;
        redis.ask(command, ":0").await;
        assert_eq!(set(&server, "k", token, None).await.is_err(), ends, "{command}");
    }
    server.stop().await;
}

#[tokio::test]
async fn one_caller_renews_a_key_that_expires_soon() {
    let server = Node::start().await;
    set(&server, "k", 0, Some(100)).await.unwrap();
    assert_eq!(get(&server, fill("k", 50)).await.fill_token, 0, "it is not old yet");
    server.pass(60).await;
    let first = get(&server, fill("k", 50)).await;
    assert!(first.found && first.fill_token > 0);
    let second = get(&server, fill("k", 50)).await;
    assert!(second.found && second.fill_token == 0, "the others need not wait");
    set(&server, "k", first.fill_token, Some(100)).await.unwrap();
    assert_eq!(get(&server, fill("k", 50)).await.fill_token, 0);
    server.stop().await;
}

#[tokio::test]
async fn a_lock_goes_from_one_client_to_the_next() {
    let server = Node::start().await;
    let (held, first) = take(&server, lock(0, 0)).await.unwrap();
    assert!(held);
    assert_eq!(take(&server, lock(0, 0)).await.unwrap_err(), "HELD");
    let (held, second) = take(&server, lock(1, 0)).await.unwrap();
    assert!(!held && second > first, "a place in the queue");
    let (held, third) = take(&server, lock(1, 0)).await.unwrap();
    assert!(!held && third > second);

    let (mut client, request) = (locks(&server), lock(60_000, third));
    let waits = tokio::spawn(async move { client.lock(request).await.unwrap().into_inner() });
    unlock(&server, first).await.unwrap();
    assert_eq!(unlock(&server, first).await.unwrap_err(), "NOT_HELD");
    assert_eq!(take(&server, lock(60_000, second)).await, Ok((true, second)));
    // The holder of the lock does not answer any more.
    server.pass(999).await;
    let keep = pb::KeepAliveRequest {
        name: "job".into(),
        token: third,
        ttl_ms: 1000,
        ..Default::default()
    };
    assert!(!locks(&server).keep_alive(keep).await.unwrap().into_inner().held);
    server.pass(1).await;
    let waited = waits.await.unwrap();
    assert_eq!((waited.held, waited.token), (true, third));
    assert!(!write_as(&server, second).await, "the write of the late holder");
    assert!(write_as(&server, third).await);
    server.stop().await;
}

/// Writes on condition of the lock.
async fn write_as(server: &Ports, lock_token: u64) -> bool {
    let set = pb::SetRequest { key: "guarded".into(), ..Default::default() };
    let txn = pb::TxnRequest {
        compares: vec![pb::Compare {
            key: "job".into(),
            test: Some(pb::compare::Test::LockToken(lock_token)),
            ..Default::default()
        }],
        then: vec![pb::BatchOperation {
            operation: Some(pb::batch_operation::Operation::Set(set)),
        }],
        ..Default::default()
    };
    server.cache_client().txn(txn).await.unwrap().into_inner().succeeded
}

#[tokio::test]
async fn a_client_that_goes_away_leaves_the_queue() {
    let server = Server::start().await;
    let (_, first) = take(&server, lock(0, 0)).await.unwrap();
    let (mut client, request) = (locks(&server), lock(60_000, 0));
    let revision = server.cache.revision();
    let gone = tokio::spawn(async move { client.lock(request).await });
    let mut changes = server.cache.entered.subscribe();
    while server.cache.revision() == revision {
        changes.changed().await.unwrap();
    }
    gone.abort();
    unlock(&server, first).await.unwrap();
    // The lock is free as soon as the node has noticed.
    while take(&server, lock(0, 0)).await.is_err() {
        changes.changed().await.unwrap();
    }
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_goes_away_after_an_adoption_leaves_the_queue() {
    let server = Server::start().await;
    let request = |wait_ms, token| pb::LockRequest { keyspace: "5".into(), ..lock(wait_ms, token) };
    let (_, first) = take(&server, request(0, 0)).await.unwrap();
    let (mut client, waits) = (locks(&server), request(60_000, 0));
    let mut changes = server.cache.entered.subscribe();
    let gone = tokio::spawn(async move { client.lock(waits).await });
    while server.cache.revision() == first {
        changes.changed().await.unwrap();
    }
    let place = server.cache.revision();
    let create = Operation::CreateKeyspace { name: "5".into(), cap: 0, policy: Policy::NoEviction };
    server.cache.behind_its_back(Command::new(create));
    assert_eq!(take(&server, request(0, place)).await, Ok((false, place)));
    gone.abort();
    let left = async { while take(&server, request(0, place)).await.is_ok() {} };
    timeout(Duration::from_secs(30), left).await.expect("the waiter leaves the queue");
    server.stop().await;
}

#[tokio::test]
async fn bad_claims_are_refused_and_change_nothing() {
    let server = Node::start().await;
    let before = server.state_hash().await;
    let long = "n".repeat(4097);
    for request in [
        pb::LockRequest { name: "".into(), ..lock(0, 0) },
        pb::LockRequest { name: long.into(), ..lock(0, 0) },
        pb::LockRequest { ttl_ms: 999, ..lock(0, 0) },
        pb::LockRequest { ttl_ms: 3_600_001, ..lock(0, 0) },
        pb::LockRequest { wait_ms: -1, ..lock(0, 0) },
        pb::LockRequest { keyspace: "No".into(), ..lock(0, 0) },
    ] {
        assert_eq!(take(&server, request).await.unwrap_err(), "INVALID");
    }
    let bad = |lease_ms, refresh_ms| pb::GetRequest {
        fill: Some(pb::Fill { lease_ms, refresh_ms }),
        ..fill("k", 0)
    };
    for request in [bad(-1, 0), bad(3_600_001, 0), bad(0, -1)] {
        let status = server.cache_client().get(request).await.unwrap_err();
        assert_eq!(verdict(&status).1, "INVALID");
    }
    let get = pb::batch_operation::Operation::Get(fill("k", 0));
    let operations = vec![pb::BatchOperation { operation: Some(get) }];
    let batch = pb::BatchRequest { operations, ..Default::default() };
    let status = server.cache_client().batch(batch).await.unwrap_err();
    assert!(status.message().contains("`fill` is only for a call of Get"), "{status}");
    assert_eq!(take(&server, lock(0, 77)).await.unwrap_err(), "NOT_HELD");
    assert_eq!(server.revision(), 0);
    assert_ne!(server.state_hash().await, before, "the log has the command with the wrong token");
    server.stop().await;
}

#[tokio::test]
async fn waiting_calls_leave_room_for_the_call_that_ends_their_wait() {
    use futures::{StreamExt, stream::FuturesUnordered};
    let server = Node::start().await;
    let channel = server.channel();
    let mut cache = pb::cache_client::CacheClient::new(channel.clone());
    let token = cache.get(fill("key", 0)).await.unwrap().into_inner().fill_token;
    let calls = (0..600).map(|_| {
        let mut cache = cache.clone();
        let mut request = tonic::Request::new(fill("key", 0));
        request.set_timeout(std::time::Duration::from_secs(60));
        async move { cache.get(request).await }
    });
    let mut calls: FuturesUnordered<_> = calls.collect();
    for _ in 480..600 {
        let refused = calls.next().await.unwrap().unwrap_err();
        assert!(refused.message().contains("open another channel"), "{refused}");
    }
    let mut locks = LocksClient::new(channel);
    assert!(locks.lock(lock(60_000, 0)).await.unwrap().get_ref().held, "it need not wait");
    let refused = locks.lock(lock(60_000, 0)).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    let condition = Some(pb::Condition { condition: Some(Rule::FillToken(token)) });
    cache.set(pb::SetRequest { key: "key".into(), condition, ..Default::default() }).await.unwrap();
    assert!(calls.all(async |answer| answer.unwrap().get_ref().found).await);
}

#[tokio::test]
async fn a_wait_beyond_the_deadline_ends_with_a_place_in_the_queue() {
    let node = Node::start().await;
    let holder = pb::LockRequest { ttl_ms: 600_000, ..lock(0, 0) };
    assert!(locks(&node).lock(holder).await.unwrap().into_inner().held);
    let mut request = tonic::Request::new(pb::LockRequest { ttl_ms: 600_000, ..lock(60_000, 0) });
    request.set_timeout(Duration::from_secs(4));
    let place = locks(&node).lock(request).await.unwrap().into_inner();
    assert!(!place.held && place.token > 0, "{place:?}");
    node.stop().await;
}
