//! Keyspaces and memory limits.

use std::collections::BTreeMap;

use larder::{
    observe::ReadCount,
    proto::v1::{self as pb, batch_operation::Operation as Op, batch_result::Result as Res},
    service::ReadCounts,
    state::{Command, DELETE_SLICE, Operation, Policy},
};
use tonic::{Code, Status};

use super::{
    node::Node,
    ports::Ports,
    support::{Server, verdict},
};

fn refused(status: &Status, code: Code, reason: &str) {
    assert_eq!(verdict(status), (code, reason.into(), "NO".into()), "{status:?}");
}

fn set(keyspace: &str, key: &str, value: &str) -> pb::SetRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    pb::SetRequest { keyspace: keyspace.into(), key, value, ..Default::default() }
}

fn get(keyspace: &str, key: &str) -> pb::GetRequest {
    pb::GetRequest { keyspace: keyspace.into(), key: key.to_owned().into(), ..Default::default() }
}

async fn create(server: &Ports, name: &str, cap_bytes: u64) -> Result<(), Status> {
    let request = pb::CreateKeyspaceRequest { name: name.into(), cap_bytes, policy: 0, shard: 0 };
    let answer = server.keyspaces_client().create_keyspace(request).await?.into_inner();
    assert_eq!(answer.header.unwrap().cluster_id, server.cluster_id());
    Ok(())
}

async fn drop_keyspace(server: &Ports, name: &str) -> Result<(), Status> {
    server
        .keyspaces_client()
        .drop_keyspace(pb::DropKeyspaceRequest { name: name.into() })
        .await
        .map(drop)
}

async fn list(server: &Ports) -> BTreeMap<String, pb::Keyspace> {
    let answer =
        server.keyspaces_client().list_keyspaces(pb::ListKeyspacesRequest {}).await.unwrap();
    let answer = answer.into_inner();
    assert!(answer.keyspaces.is_sorted_by_key(|keyspace| keyspace.name.clone()));
    answer.keyspaces.into_iter().map(|keyspace| (keyspace.name.clone(), keyspace)).collect()
}

#[tokio::test]
async fn a_keyspace_is_created_listed_changed_and_dropped() {
    let server = Node::start().await;
    let mut client = server.keyspaces_client();
    create(&server, "a", 0).await.unwrap();
    let request = pb::CreateKeyspaceRequest {
        name: "b.1".into(),
        cap_bytes: 5000,
        policy: pb::Policy::Volatile.into(),
        shard: 0,
    };
    client.create_keyspace(request).await.unwrap();
    for taken in ["a", "b.1", "default"] {
        refused(
            &create(&server, taken, 0).await.unwrap_err(),
            Code::AlreadyExists,
            "KEYSPACE_EXISTS",
        );
    }
    server.cache_client().set(set("b.1", "k", "value")).await.unwrap();
    let listed = list(&server).await;
    assert_eq!(listed.keys().collect::<Vec<_>>(), ["a", "b.1", "default"]);
    let b = &listed["b.1"];
    assert_eq!(
        (b.cap_bytes, b.effective_cap_bytes, b.policy()),
        (5000, 5000, pb::Policy::Volatile)
    );
    assert_eq!((b.keys, b.bytes), (1, 96 + 6));
    assert_eq!((listed["a"].policy(), listed["a"].effective_cap_bytes), (pb::Policy::Volatile, 0));

    let change = |name: &str, cap_bytes, policy: pb::Policy, evict| pb::SetKeyspaceRequest {
        name: name.into(),
        cap_bytes,
        policy: policy.into(),
        evict,
    };
    use pb::Policy::{NoEviction, Unspecified, VolatileTtl};
    client.set_keyspace(change("b.1", None, VolatileTtl, false)).await.unwrap();
    client.set_keyspace(change("", None, NoEviction, false)).await.unwrap();
    let status =
        client.set_keyspace(change("b.1", Some(50), Unspecified, false)).await.unwrap_err();
    refused(&status, Code::FailedPrecondition, "CAP_BELOW_USAGE");
    assert!(
        status.message().contains("a max memory of 50 would evict 52 of them"),
        "it says what would be evicted: {status:?}"
    );
    let listed = list(&server).await;
    assert_eq!((listed["b.1"].cap_bytes, listed["b.1"].policy()), (5000, VolatileTtl), "unchanged");
    assert_eq!(listed["default"].policy(), NoEviction);
    client.set_keyspace(change("b.1", Some(50), pb::Policy::AllKeys, true)).await.unwrap();
    server.pass(1).await;
    let listed = list(&server).await;
    assert_eq!((listed["b.1"].keys, listed["b.1"].evictions), (0, 1));
    let status =
        client.set_keyspace(change("none", Some(50), Unspecified, false)).await.unwrap_err();
    refused(&status, Code::NotFound, "NO_KEYSPACE");

    drop_keyspace(&server, "b.1").await.unwrap();
    refused(&drop_keyspace(&server, "b.1").await.unwrap_err(), Code::NotFound, "NO_KEYSPACE");
    assert_eq!(list(&server).await.keys().collect::<Vec<_>>(), ["a", "default"]);
    server.stop().await;
}

#[tokio::test]
async fn the_same_key_is_another_one_in_each_keyspace() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    create(&server, "other", 0).await.unwrap();
    for keyspace in ["", "other"] {
        client.set(set(keyspace, "k", keyspace)).await.unwrap();
    }
    for (name, value) in [("", ""), ("default", ""), ("other", "other")] {
        let found = client.get(get(name, "k")).await.unwrap().into_inner();
        assert_eq!((found.found, found.value), (true, value.to_owned().into()), "{name}");
    }
    let keyspace = || "other".to_owned();
    let count = pb::IncrementRequest {
        key: "n".into(),
        delta: 2,
        keyspace: keyspace(),
        ..Default::default()
    };
    client.increment(count).await.unwrap();
    let change = Some(pb::touch_request::Change::SetTtlMs(50));
    let touch =
        pb::TouchRequest { key: "n".into(), keyspace: keyspace(), change, ..Default::default() };
    assert_eq!(client.touch(touch).await.unwrap().into_inner().ttl_ms, Some(50));
    let then = vec![pb::BatchOperation { operation: Some(Op::Get(get("", "n"))) }];
    let txn = pb::TxnRequest { keyspace: keyspace(), then, ..Default::default() };
    let results = client.txn(txn).await.unwrap().into_inner().results;
    assert!(matches!(&results[0].result, Some(Res::Get(get)) if get.value == "2"), "{results:?}");
    let scan = pb::ScanRequest { keyspace: keyspace(), ..Default::default() };
    let chunk = client.scan(scan).await.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!(chunk.entries.iter().map(|entry| &entry.key[..]).collect::<Vec<_>>(), [b"k", b"n"]);
    let delete = pb::DeleteRequest { key: "k".into(), keyspace: keyspace(), ..Default::default() };
    assert!(client.delete(delete).await.unwrap().into_inner().deleted);
    assert!(
        client.get(get("", "k")).await.unwrap().into_inner().found,
        "the same key in another keyspace stays"
    );
    let prefix = pb::DeletePrefixRequest { prefix: "n".into(), keyspace: keyspace() };
    assert_eq!(client.delete_prefix(prefix).await.unwrap().into_inner().deleted, 1);
    server.stop().await;
}

#[tokio::test]
async fn every_method_reports_a_missing_keyspace() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    let keyspace = || "absent".to_owned();
    let key = || "k".into();
    let change = Some(pb::touch_request::Change::Remove(true));
    let statuses = [
        client.get(get("absent", "k")).await.unwrap_err(),
        client.set(set("absent", "k", "v")).await.unwrap_err(),
        client
            .delete(pb::DeleteRequest { key: key(), keyspace: keyspace(), ..Default::default() })
            .await
            .unwrap_err(),
        client
            .increment(pb::IncrementRequest {
                key: key(),
                keyspace: keyspace(),
                ..Default::default()
            })
            .await
            .unwrap_err(),
        client
            .touch(pb::TouchRequest {
                key: key(),
                keyspace: keyspace(),
                change,
                ..Default::default()
            })
            .await
            .unwrap_err(),
        client
            .delete_prefix(pb::DeletePrefixRequest { prefix: key(), keyspace: keyspace() })
            .await
            .unwrap_err(),
        client
            .scan(pb::ScanRequest { keyspace: keyspace(), ..Default::default() })
            .await
            .map(drop)
            .unwrap_err(),
        server
            .keyspaces_client()
            .flush_keyspace(pb::FlushKeyspaceRequest { name: keyspace() })
            .await
            .unwrap_err(),
    ];
    for status in statuses {
        refused(&status, Code::NotFound, "NO_KEYSPACE");
    }
    assert_eq!(server.revision(), 0);
    server.stop().await;
}

fn batch(operations: impl IntoIterator<Item = Op>) -> pb::BatchRequest {
    let operations = operations
        .into_iter()
        .map(|operation| pb::BatchOperation { operation: Some(operation) })
        .collect();
    pb::BatchRequest { operations, ..Default::default() }
}

#[tokio::test]
async fn a_batch_spans_keyspaces_and_a_missing_one_fails_only_its_operations() {
    let server = Server::start().await;
    create(&server, "other", 0).await.unwrap();
    server.cache.calls.lock().unwrap().clear();
    let operations = [
        Op::Set(set("", "a", "1")),
        Op::Set(set("default", "b", "1")),
        Op::Set(set("other", "a", "2")),
        Op::Get(get("absent", "a")),
        Op::Get(get("other", "a")),
        Op::Get(get("", "a")),
        Op::Set(set("absent", "a", "3")),
        Op::Set(set("", "c", "1")),
    ];
    let results =
        server.cache_client().batch(batch(operations)).await.unwrap().into_inner().results;
    let results: Vec<Res> = results.into_iter().map(|result| result.result.unwrap()).collect();
    assert!([0, 1, 2, 7].iter().all(|i| matches!(results[*i], Res::Set(_))), "{results:?}");
    for i in [3, 6] {
        let Res::Error(error) = &results[i] else { panic!("{results:?}") };
        assert_eq!((error.code, error.reason.as_str()), (Code::NotFound as i32, "NO_KEYSPACE"));
    }
    assert!(matches!(&results[4], Res::Get(get) if get.value == "2"));
    assert!(matches!(&results[5], Res::Get(get) if get.value == "1"));
    let calls: Vec<_> =
        server.cache.calls.lock().unwrap().iter().map(|(call, _)| call[..5].to_owned()).collect();
    assert_eq!(
        calls,
        ["write", "write", "read ", "read ", "write"],
        "split where the keyspace changes"
    );
    let status =
        server.cache_client().batch(batch([Op::Get(get("absent", "a"))])).await.unwrap_err();
    refused(&status, Code::NotFound, "NO_KEYSPACE");
    server.stop().await;
}

/// The node that resolves a keyspace's name may lag behind the node that applies the write.
#[tokio::test]
async fn a_recreated_keyspace_is_looked_up_again_once() {
    let server = Server::start().await;
    let mut client = server.cache_client();
    create(&server, "a", 0).await.unwrap();
    drop_keyspace(&server, "a").await.unwrap();
    let stale =
        |times| server.cache.stale_keyspaces.lock().unwrap().extend(std::iter::repeat_n(1, times));
    stale(2);
    let status = client.set(set("a", "k", "v")).await.unwrap_err();
    refused(&status, Code::NotFound, "NO_KEYSPACE");
    create(&server, "a", 0).await.unwrap();
    server.cache.stale_keyspaces.lock().unwrap().clear();
    stale(1);
    client.set(set("a", "k", "v")).await.expect("the new keyspace takes the write");
    stale(1);
    assert!(client.get(get("a", "k")).await.unwrap().into_inner().found);
    stale(1);
    client.batch(batch([Op::Set(set("a", "k2", "v"))])).await.unwrap();
    stale(1);
    client.scan(pb::ScanRequest { keyspace: "a".into(), ..Default::default() }).await.unwrap();
    stale(1);
    let flush = pb::FlushKeyspaceRequest { name: "a".into() };
    assert_eq!(
        server.keyspaces_client().flush_keyspace(flush).await.unwrap().into_inner().deleted,
        2
    );
    let writes =
        server.cache.calls.lock().unwrap().iter().filter(|(call, _)| call.contains("Set")).count();
    assert_eq!(writes, 1 + 2 + 2, "each was sent again at most once");
    server.stop().await;
}

#[tokio::test]
async fn a_retried_session_write_keeps_its_first_outcome_after_its_keyspace_is_dropped() {
    let server = Node::start().await;
    create(&server, "a", 0).await.unwrap();
    let open = pb::OpenSessionRequest { idle_ms: 0 };
    let session = server.cache_client().open_session(open).await.unwrap().into_inner().session;
    let write = async |sequence| {
        let session = Some(pb::Session { session, sequence, first_unacknowledged: 1 });
        let request = pb::SetRequest { session, ..set("a", "k", "value") };
        server.cache_client().set(request).await.map(tonic::Response::into_inner)
    };
    let first = write(1).await.unwrap();
    drop_keyspace(&server, "a").await.unwrap();
    assert_eq!(write(1).await.unwrap(), first);
    refused(&write(2).await.unwrap_err(), Code::NotFound, "NO_KEYSPACE");
    server.stop().await;
}

#[tokio::test]
async fn a_flush_removes_every_key_of_one_keyspace() {
    let server = Node::start().await;
    create(&server, "a", 0).await.unwrap();
    let operations = (0..DELETE_SLICE).map(|i| Op::Set(set("a", &format!("{i:05}"), "v")));
    server.cache_client().batch(batch(operations)).await.unwrap();
    server.cache_client().set(set("a", "~", "v")).await.unwrap();
    server.cache_client().set(set("", "stays", "v")).await.unwrap();
    let request = |name: &str| pb::FlushKeyspaceRequest { name: name.into() };
    let flushed =
        server.keyspaces_client().flush_keyspace(request("a")).await.unwrap().into_inner();
    assert_eq!(flushed.deleted, DELETE_SLICE as u64 + 1);
    let listed = list(&server).await;
    assert_eq!((listed["a"].keys, listed["default"].keys), (0, 1));
    let flushed = server.keyspaces_client().flush_keyspace(request("")).await.unwrap().into_inner();
    assert_eq!(flushed.deleted, 1);
    server.stop().await;
}

#[tokio::test]
async fn hits_and_misses_are_counted_where_a_read_is_served() {
    let server = Server::start().await;
    let mut client = server.cache_client();
    create(&server, "other", 0).await.unwrap();
    client.set(set("", "k", "v")).await.unwrap();
    client.set(set("other", "k", "v")).await.unwrap();
    client.get(get("", "k")).await.unwrap();
    client.get(get("", "missing")).await.unwrap();
    client.get(get("absent", "k")).await.unwrap_err();
    let reads = [get("other", "k"), get("other", "k"), get("other", "missing"), get("", "k")];
    client.batch(batch(reads.map(Op::Get))).await.unwrap();
    let count = |hits, misses| ReadCount { hits, misses, cross_slot: 0 };
    assert_eq!(server.metrics.reads.all(), [(0, count(2, 1)), (1, count(2, 1))]);

    // The response sums the members' counts and names the members that did not answer.
    let counts = BTreeMap::from([(0, count(10, 20)), (1, count(3, 4)), (77, count(9, 9))]);
    *server.cluster.reads.lock().unwrap() = ReadCounts { counts, unanswered: vec!["2".into()] };
    let answer =
        server.keyspaces_client().list_keyspaces(pb::ListKeyspacesRequest {}).await.unwrap();
    let answer = answer.into_inner();
    assert_eq!(answer.unanswered, ["2"]);
    let shown: Vec<_> =
        answer.keyspaces.iter().map(|k| (k.name.as_str(), k.hits, k.misses)).collect();
    assert_eq!(shown, [("default", 10, 20), ("other", 3, 4)]);
    server.stop().await;
}

#[test]
fn the_counts_of_members_are_summed() {
    let count = |hits, misses| ReadCount { hits, misses, cross_slot: 0 };
    let mut all = ReadCounts::default();
    all.add([(0, count(1, 2)), (5, count(1, 0))]);
    all.add([(0, count(10, u64::MAX))]);
    assert_eq!(all.counts, BTreeMap::from([(0, count(11, u64::MAX)), (5, count(1, 0))]));
}

#[tokio::test]
async fn limits_on_memory_are_set_shown_and_kept() {
    let server = Server::start().await;
    let mut client = server.keyspaces_client();
    let get_limits = || pb::GetLimitsRequest {};
    server.cache.set_budget(1_000_000);
    server.cache_client().set(set("", "k", &"v".repeat(39_903))).await.unwrap();
    server.cache_client().open_session(pb::OpenSessionRequest { idle_ms: 0 }).await.unwrap();
    let set_limits = |cap_bytes, evict| pb::SetLimitsRequest { cap_bytes, evict };
    client.set_limits(set_limits(500_000, false)).await.unwrap();
    let limits = client.get_limits(get_limits()).await.unwrap().into_inner();
    assert_eq!(
        (limits.cap_bytes, limits.budget_bytes, limits.effective_cap_bytes),
        (500_000, 1_000_000, 500_000)
    );
    assert_eq!((limits.bytes, limits.sessions, limits.session_bytes), (40_000, 1, 448));
    assert_eq!(limits.header.unwrap().revision, 1);

    refused(
        &create(&server, "free", 0).await.unwrap_err(),
        Code::FailedPrecondition,
        "CAPS_TOO_LARGE",
    );
    let status = create(&server, "a", 468_751).await.unwrap_err();
    refused(&status, Code::FailedPrecondition, "CAPS_TOO_LARGE");
    assert!(status.message().contains("468750 bytes are available"), "{status:?}");
    refused(
        &create(&server, "a", 468_750).await.unwrap_err(),
        Code::FailedPrecondition,
        "CAP_BELOW_USAGE",
    );
    create(&server, "a", 400_000).await.unwrap();
    assert_eq!(list(&server).await["default"].effective_cap_bytes, 100_000);
    let status = client.set_limits(set_limits(426_665, true)).await.unwrap_err();
    refused(&status, Code::FailedPrecondition, "CAPS_TOO_LARGE");
    let status = client.set_limits(set_limits(426_666, false)).await.unwrap_err();
    refused(&status, Code::FailedPrecondition, "CAP_BELOW_USAGE");
    assert!(status.message().contains("40000 bytes are stored"), "{status:?}");
    client.set_limits(set_limits(426_666, true)).await.unwrap();
    server.cache.pass(1);
    assert_eq!(list(&server).await["default"].evictions, 1);

    // A keyspace at its cap whose policy evicts nothing.
    let (cache, name) = (&server.cache, "full".to_owned());
    cache.behind_its_back(Command::new(Operation::SetLimits { cap: 0, evict: false }));
    cache.behind_its_back(Command::new(Operation::CreateKeyspace {
        name,
        cap: 150,
        policy: Policy::NoEviction,
    }));
    server.cache_client().set(set("full", "k", "v")).await.unwrap();
    let status = server.cache_client().set(set("full", "k2", "v")).await.unwrap_err();
    refused(&status, Code::ResourceExhausted, "NO_ROOM");
    server.stop().await;
}

#[tokio::test]
async fn only_the_restore_of_an_administrator_exceeds_a_cap() {
    const TOKEN: &str = "the-token-of-an-application";
    let server = Node::start().await;
    for name in ["a", "b"] {
        let (cap_bytes, policy) = (64_000, pb::Policy::NoEviction.into());
        let request = pb::CreateKeyspaceRequest { name: name.into(), cap_bytes, policy, shard: 0 };
        server.keyspaces_client().create_keyspace(request).await.unwrap();
        server.cache_client().set(set(name, "first", &"x".repeat(60_000))).await.unwrap();
    }
    let write = async |keyspace: &str, bytes: usize, metadata: u32| {
        let mut request = tonic::Request::new(set(keyspace, "key", &"x".repeat(bytes)));
        request.metadata_mut().insert("authorization", format!("Bearer {TOKEN}").parse().unwrap());
        request.metadata_mut().insert("larder-restored-metadata", metadata.into());
        server.cache_client().set(request).await
    };
    let no_room = |written: Result<_, Status>| {
        refused(&written.unwrap_err(), Code::ResourceExhausted, "NO_ROOM");
    };
    // Without credentials, each client is an administrator.
    no_room(write("a", 5_000, 500).await);
    no_room(write("a", 6_000, u32::MAX).await);
    write("a", 5_000, u32::MAX).await.unwrap();
    server.access.set_tokens(&[TOKEN.to_owned()], &[]);
    no_room(write("b", 5_000, u32::MAX).await);
}
