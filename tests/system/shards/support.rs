//! Requests and data that many tests need.

use std::{process::Output, time::Duration};

use bytes::Bytes;
use larder::proto::v1::{self as pb, batch_operation::Operation};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

pub use super::pacing::*;
use crate::harness::{
    Failure, Installation, Node, PATIENCE, Rpc, converges, eventually, larder, said,
};

/// An hour in milliseconds: a time to live that outlasts every test.
pub const HOUR_MS: i64 = 3_600_000;
/// How long a test waits for something that must not happen.
pub const A_WHILE: Duration = Duration::from_secs(1);
/// The size of the values that [`fill`] writes.
pub const VALUE_BYTES: usize = 4096;

/// Two shards of one node, with the keyspaces "1" on shard 1 and "2" on shard 0.
pub async fn two_shards() -> Installation {
    let all = Installation::start(&[1, 1]).await;
    all.create("1", 1).await;
    all.create("2", 0).await;
    all
}

pub fn bytes(text: impl ToString) -> Bytes {
    text.to_string().into()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub fn get(keyspace: &str, key: impl ToString) -> pb::GetRequest {
    pb::GetRequest { keyspace: keyspace.into(), key: bytes(key), ..Default::default() }
}

pub fn set(keyspace: &str, key: impl ToString, value: impl ToString) -> pb::SetRequest {
    let (keyspace, key, value) = (keyspace.into(), bytes(key), bytes(value));
    pb::SetRequest { keyspace, key, value, ..Default::default() }
}

/// A Set with a condition.
pub fn set_if(request: pb::SetRequest, condition: pb::condition::Condition) -> pb::SetRequest {
    pb::SetRequest { condition: Some(pb::Condition { condition: Some(condition) }), ..request }
}

pub fn increment(keyspace: &str, key: &str, session: Option<pb::Session>) -> pb::IncrementRequest {
    let (keyspace, key) = (keyspace.into(), bytes(key));
    pb::IncrementRequest { keyspace, key, delta: 1, session, ..Default::default() }
}

/// Adds elements to a set or a list.
pub fn add(
    keyspace: &str,
    key: &str,
    kind: pb::ElementsType,
    values: impl IntoIterator<Item = u64>,
) -> pb::EditRequest {
    let element = |value| pb::Element { value: bytes(value), ..Default::default() };
    let elements = pb::ElementList { elements: values.into_iter().map(element).collect() };
    pb::EditRequest {
        keyspace: keyspace.into(),
        key: bytes(key),
        r#type: kind.into(),
        edit: Some(pb::edit_request::Edit::Add(elements)),
        session: None,
    }
}

/// Takes the first elements of a list.
pub fn take(keyspace: &str, key: &str, count: u64) -> pb::TakeRequest {
    let (keyspace, key, r#type) = (keyspace.into(), bytes(key), pb::ElementsType::List.into());
    pb::TakeRequest { keyspace, key, r#type, count, ..Default::default() }
}

/// Takes a lock for an hour.
pub fn lock(keyspace: &str, name: &str, wait_ms: i64) -> pb::LockRequest {
    let (keyspace, name) = (keyspace.into(), bytes(name));
    pb::LockRequest { keyspace, name, ttl_ms: HOUR_MS, wait_ms, ..Default::default() }
}

pub fn unlock(keyspace: &str, name: &str, token: u64) -> pb::UnlockRequest {
    pb::UnlockRequest { keyspace: keyspace.into(), name: bytes(name), token, session: None }
}

/// A transaction with one compare, which then sets the key.
pub fn guarded(keyspace: &str, key: &str, test: pb::compare::Test, value: &str) -> pb::TxnRequest {
    pb::TxnRequest {
        keyspace: keyspace.into(),
        compares: vec![pb::Compare { key: bytes(key), test: Some(test), ..Default::default() }],
        then: vec![pb::BatchOperation { operation: Some(Operation::Set(set("", key, value))) }],
        ..Default::default()
    }
}

/// A Get that claims the right to fill the key for an hour, or waits for the value.
pub fn get_or_claim(keyspace: &str, key: &str) -> pb::GetRequest {
    pb::GetRequest {
        fill: Some(pb::Fill { lease_ms: HOUR_MS, refresh_ms: 0 }),
        ..get(keyspace, key)
    }
}

/// The write with this number in a session that has acknowledged nothing.
pub fn nth(session: u64, sequence: u64) -> Option<pb::Session> {
    Some(pb::Session { session, sequence, first_unacknowledged: 1 })
}

pub async fn open_session(client: &Rpc) -> u64 {
    client.call(pb::OpenSessionRequest { idle_ms: HOUR_MS }).await.unwrap().session
}

/// The value of a key, or `None` if the key is missing.
pub async fn value(client: &Rpc, keyspace: &str, key: &str) -> Result<Option<String>, Failure> {
    let found = client.call(get(keyspace, key)).await?;
    Ok(found.found.then(|| text(&found.value)))
}

/// Checks the value of a key through every shard.
pub async fn assert_everywhere(all: &Installation, keyspace: &str, key: &str, is: Option<&str>) {
    for shard in 0..all.shards.len() as u32 {
        let found = value(&all.at(shard), keyspace, key).await.unwrap();
        assert_eq!(found.as_deref(), is, "{key} in {keyspace:?} through shard {shard}");
    }
}

/// Writes `count` keys with values that cannot be compressed.
pub async fn fill(client: &Rpc, keyspace: &str, count: usize) {
    let mut noise = vec![0; 128 * VALUE_BYTES];
    StdRng::seed_from_u64(1).fill(&mut noise[..]);
    let (noise, numbers) = (Bytes::from(noise), (0..count).collect::<Vec<_>>());
    let write = |n: &usize| {
        let value = noise.slice(n % 128 * VALUE_BYTES..(n % 128 + 1) * VALUE_BYTES);
        Operation::Set(pb::SetRequest { value, ..set(keyspace, format!("key-{n:05}"), "") })
    };
    for numbers in numbers.chunks(128) {
        for result in client.batch(numbers.iter().map(write).collect(), PATIENCE).await.unwrap() {
            assert!(matches!(result.result, Some(pb::batch_result::Result::Set(_))), "{result:?}");
        }
    }
}

/// All entries of a keyspace, in a form that a move must not change. A time to live only shows
/// that the key has one.
pub async fn dump(client: &Rpc, keyspace: &str) -> Vec<pb::Entry> {
    let scan = pb::ScanRequest { keyspace: keyspace.into(), elements: true, ..Default::default() };
    let mut entries = Vec::<pb::Entry>::new();
    for entry in client.scan(scan, PATIENCE).await.unwrap().0 {
        match entries.last_mut().filter(|last| last.continues) {
            Some(last) => {
                last.continues = entry.continues;
                last.elements.as_mut().unwrap().elements.extend(entry.elements.unwrap().elements);
            }
            None => entries.push(pb::Entry { ttl_ms: entry.ttl_ms.map(|_| 0), ..entry }),
        }
    }
    for elements in entries.iter_mut().filter_map(|entry| entry.elements.as_mut()) {
        if elements.r#type() == pb::ElementsType::Set {
            elements.elements.sort_by(|a, b| a.value.cmp(&b.value));
        }
    }
    entries
}

/// Compares two dumps, without printing megabytes if they differ.
#[track_caller]
pub fn assert_same(found: &[pb::Entry], expected: &[pb::Entry]) {
    assert!(!expected.is_empty(), "there is nothing to compare");
    for (found, expected) in found.iter().zip(expected) {
        let short = |entry: &pb::Entry| format!("{:.600}", format!("{entry:?}"));
        assert!(found == expected, "found {}\nexpected {}", short(found), short(expected));
    }
    assert_eq!(found.len(), expected.len(), "the number of keys");
}

/// The keyspaces that a node lists.
pub async fn keyspaces(client: &Rpc) -> Vec<pb::Keyspace> {
    client.call(pb::ListKeyspacesRequest {}).await.unwrap().keyspaces
}

/// One keyspace, as a node lists it.
pub async fn keyspace(client: &Rpc, name: &str) -> pb::Keyspace {
    let mut found = keyspaces(client).await;
    found.retain(|keyspace| keyspace.name == name);
    assert_eq!(found.len(), 1, "keyspace {name} is listed once: {found:?}");
    found.remove(0)
}

/// Waits until a shard has freed the memory of all keys.
pub async fn emptied(all: &Installation, shard: u32) {
    converges(&format!("shard {shard} without data"), PATIENCE, async || {
        let listed = all.list(shard).await?[shard as usize].bytes;
        let counted = all.at(shard).status().await?.bytes;
        ensure((listed, counted) == (0, 0), format!("{listed} bytes listed, {counted} counted"))
    })
    .await;
}

/// Polls `condition` for this long. Panics at the first `Err`.
pub async fn throughout(
    what: &str,
    length: Duration,
    mut condition: impl AsyncFnMut() -> Result<(), String>,
) {
    let (end, mut ticks) = (Instant::now() + length, pace(20));
    while Instant::now() < end {
        ticks.tick().await;
        if let Err(why) = condition().await {
            panic!("expected for {length:?}: {what}; seen: {why}");
        }
    }
}

/// A condition for `eventually` and `throughout`.
pub fn ensure(holds: bool, seen: impl ToString) -> Result<(), String> {
    if holds { Ok(()) } else { Err(seen.to_string()) }
}

/// Whether a message has this word or number. Parts of addresses and times do not count.
pub fn names(message: &str, word: &str) -> bool {
    let words = message.split(|c: char| c.is_whitespace() || c == '=');
    words.map(|found| found.trim_matches(|c: char| !c.is_alphanumeric())).any(|found| found == word)
}

/// Checks that a request goes on waiting.
pub async fn assert_waits<T: std::fmt::Debug>(request: impl Future<Output = T>) {
    let early = timeout(Duration::from_millis(300), request).await;
    assert!(early.is_err(), "the request does not wait: {early:?}");
}

/// Waits until `larder check` fails with this text.
pub async fn check_fails(node: &Node, why: &str) {
    eventually(&format!("larder check to say: {why}"), PATIENCE, async || {
        let mut command = larder();
        command.args(["--endpoints", &node.endpoint(), "check", "--timeout", "2s"]);
        let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
        let findings = text(&output.stdout);
        ensure(output.status.code() == Some(1) && findings.contains(why), findings)
    })
    .await;
}

/// Runs `larder` with the endpoint of one node. The command must succeed.
pub async fn cli(node: &Node, arguments: &[&str]) -> Output {
    let output = try_cli(node, arguments).await;
    assert!(output.status.success(), "larder {arguments:?}: {}", said(&output));
    output
}

/// The same for a command that may fail.
pub async fn try_cli(node: &Node, arguments: &[&str]) -> Output {
    let mut command = larder();
    command.args(["--endpoints", &node.endpoint()]).args(arguments);
    spawn_blocking(move || command.output().unwrap()).await.unwrap()
}
