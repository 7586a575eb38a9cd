//! Requests that can never succeed: each is refused with a code, a reason and a message, and
//! changes no state.

use bytes::Bytes;
use larder::proto::v1::{self as pb, condition::Condition as Wire};
use larder::state::{MAX_KEY_BYTES, MAX_TTL_MS, MAX_VALUE_BYTES};
use tonic::{Code, Request, Status, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

use super::{
    node::Node,
    ports::Ports,
    support::{Server, verdict},
};

/// One bad request: its name, the request, and words that the error message must contain.
struct Case {
    name: &'static str,
    request: Bad,
    words: &'static [&'static str],
}

#[derive(Clone)]
enum Bad {
    Get(pb::GetRequest),
    Set(pb::SetRequest),
    Delete(pb::DeleteRequest),
    Increment(pb::IncrementRequest),
    Batch(pb::BatchRequest),
    Scan(pb::ScanRequest),
    Touch(pb::TouchRequest),
    Txn(pb::TxnRequest),
    OpenSession(i64),
    CloseSession(u64),
    DeletePrefix(pb::DeletePrefixRequest),
    CreateKeyspace(pb::CreateKeyspaceRequest),
    SetKeyspace(pb::SetKeyspaceRequest),
    DropKeyspace(&'static str),
    FlushKeyspace(&'static str),
}

fn set() -> pb::SetRequest {
    pb::SetRequest { key: "k".into(), value: "v".into(), ..Default::default() }
}

fn get() -> pb::GetRequest {
    pb::GetRequest { key: "k".into(), ..Default::default() }
}

fn delete() -> pb::DeleteRequest {
    pb::DeleteRequest { key: "k".into(), ..Default::default() }
}

fn increment() -> pb::IncrementRequest {
    pb::IncrementRequest { key: "k".into(), delta: 1, ..Default::default() }
}

fn condition(condition: Wire) -> Option<pb::Condition> {
    Some(pb::Condition { condition: Some(condition) })
}

fn read(change: impl FnOnce(&mut pb::ReadOptions)) -> Option<pb::ReadOptions> {
    let mut read = pb::ReadOptions::default();
    change(&mut read);
    Some(read)
}

fn batch(operations: Vec<pb::batch_operation::Operation>) -> pb::BatchRequest {
    let operations = operations
        .into_iter()
        .map(|operation| pb::BatchOperation { operation: Some(operation) })
        .collect();
    pb::BatchRequest { operations, ..Default::default() }
}

fn invalid(name: &'static str, words: &'static [&'static str], request: Bad) -> Case {
    Case { name, request, words }
}

fn sizes() -> Vec<Case> {
    let long = Bytes::from(vec![b'k'; MAX_KEY_BYTES + 1]);
    let large = Bytes::from(vec![0; MAX_VALUE_BYTES + 1]);
    let too_long: &[&str] = &["4097", "4096"];
    vec![
        invalid(
            "empty key, Get",
            &["empty"],
            Bad::Get(pb::GetRequest { key: Bytes::new(), ..get() }),
        ),
        invalid(
            "empty key, Set",
            &["empty"],
            Bad::Set(pb::SetRequest { key: Bytes::new(), ..set() }),
        ),
        invalid(
            "empty key, Delete",
            &["empty"],
            Bad::Delete(pb::DeleteRequest { key: Bytes::new(), ..delete() }),
        ),
        invalid(
            "empty key, Increment",
            &["empty"],
            Bad::Increment(pb::IncrementRequest { key: Bytes::new(), ..increment() }),
        ),
        invalid("long key, Get", too_long, Bad::Get(pb::GetRequest { key: long.clone(), ..get() })),
        invalid("long key, Set", too_long, Bad::Set(pb::SetRequest { key: long.clone(), ..set() })),
        invalid(
            "long key, Delete",
            too_long,
            Bad::Delete(pb::DeleteRequest { key: long.clone(), ..delete() }),
        ),
        invalid(
            "long prefix",
            &["prefix", "4097", "4096"],
            Bad::Scan(pb::ScanRequest { prefix: long.clone(), ..Default::default() }),
        ),
        invalid(
            "long start_after",
            &["start_after", "4097"],
            Bad::Scan(pb::ScanRequest { start_after: long, ..Default::default() }),
        ),
        invalid(
            "large value",
            &["1048577", "1048576"],
            Bad::Set(pb::SetRequest { value: large.clone(), ..set() }),
        ),
        invalid(
            "far too large a value",
            &["limit", "bytes"],
            Bad::Set(pb::SetRequest { value: vec![0; 6 << 20].into(), ..set() }),
        ),
        invalid("empty batch", &["0 operations", "1024"], Bad::Batch(batch(vec![]))),
        invalid(
            "too many operations",
            &["1025 operations", "1024"],
            Bad::Batch(batch(vec![pb::batch_operation::Operation::Get(get()); 1025])),
        ),
        invalid(
            "too many bytes",
            &["4194304"],
            Bad::Batch(batch(vec![
                pb::batch_operation::Operation::Set(pb::SetRequest {
                    value: large.slice(1..),
                    ..set()
                });
                4
            ])),
        ),
        invalid(
            "too many previous values",
            &["ask for a value", "at most 4"],
            Bad::Batch(batch(vec![
                pb::batch_operation::Operation::Set(pb::SetRequest {
                    return_previous: true,
                    ..set()
                });
                5
            ])),
        ),
    ]
}

fn values() -> Vec<Case> {
    use pb::batch_operation::Operation as Op;
    vec![
        invalid(
            "if_absent false",
            &["if_absent", "true"],
            Bad::Set(pb::SetRequest { condition: condition(Wire::IfAbsent(false)), ..set() }),
        ),
        invalid(
            "if_present false",
            &["if_present", "true"],
            Bad::Set(pb::SetRequest { condition: condition(Wire::IfPresent(false)), ..set() }),
        ),
        invalid(
            "if_version 0",
            &["if_version", "1 or more"],
            Bad::Set(pb::SetRequest { condition: condition(Wire::IfVersion(0)), ..set() }),
        ),
        invalid(
            "no such consistency",
            &["77", "LINEARIZABLE"],
            Bad::Get(pb::GetRequest { read: read(|r| r.consistency = 77), ..get() }),
        ),
        invalid(
            "negative staleness",
            &["max_staleness_ms", "negative"],
            Bad::Get(pb::GetRequest { read: read(|r| r.max_staleness_ms = -1), ..get() }),
        ),
        invalid(
            "an empty operation, after a good one",
            &["operation 1", "get, set, delete, increment, touch"],
            Bad::Batch(pb::BatchRequest {
                operations: vec![
                    pb::BatchOperation { operation: Some(Op::Set(set())) },
                    pb::BatchOperation { operation: None },
                ],
                ..Default::default()
            }),
        ),
        invalid(
            "a bad operation, after a good one",
            &["operation 1", "empty"],
            Bad::Batch(batch(vec![Op::Set(set()), Op::Delete(pb::DeleteRequest::default())])),
        ),
        invalid(
            "read inside of a batch",
            &["operation 0", "`read`"],
            Bad::Batch(batch(vec![Op::Get(pb::GetRequest { read: read(|_| {}), ..get() })])),
        ),
    ]
}

fn times_to_live() -> Vec<Case> {
    use pb::touch_request::Change;
    let most = MAX_TTL_MS as i64;
    let limit: &[&str] = &["ttl_ms", "3162240000000"];
    let touch =
        |change| Bad::Touch(pb::TouchRequest { key: "k".into(), change, ..Default::default() });
    vec![
        invalid(
            "ttl 0, Set",
            &["ttl_ms", "1 ms or more"],
            Bad::Set(pb::SetRequest { ttl_ms: Some(0), ..set() }),
        ),
        invalid("negative ttl, Set", limit, Bad::Set(pb::SetRequest { ttl_ms: Some(-1), ..set() })),
        invalid(
            "least ttl, Set",
            limit,
            Bad::Set(pb::SetRequest { ttl_ms: Some(i64::MIN), ..set() }),
        ),
        invalid(
            "ttl past the limit, Set",
            limit,
            Bad::Set(pb::SetRequest { ttl_ms: Some(most + 1), ..set() }),
        ),
        invalid(
            "overflowing ttl, Set",
            limit,
            Bad::Set(pb::SetRequest { ttl_ms: Some(i64::MAX), ..set() }),
        ),
        invalid(
            "ttl and keep_ttl",
            &["ttl_ms", "keep_ttl"],
            Bad::Set(pb::SetRequest { ttl_ms: Some(5), keep_ttl: true, ..set() }),
        ),
        invalid(
            "ttl 0, Increment",
            &["ttl_ms"],
            Bad::Increment(pb::IncrementRequest { ttl_ms: Some(0), ..increment() }),
        ),
        invalid(
            "negative ttl, Increment",
            &["ttl_ms", "-5"],
            Bad::Increment(pb::IncrementRequest { ttl_ms: Some(-5), ..increment() }),
        ),
        invalid(
            "overflowing ttl, Increment",
            limit,
            Bad::Increment(pb::IncrementRequest { ttl_ms: Some(most + 1), ..increment() }),
        ),
        invalid("touch without a change", &["set_ttl_ms, extend_ms, remove"], touch(None)),
        invalid("touch, remove false", &["remove", "true"], touch(Some(Change::Remove(false)))),
        invalid("touch 0", &["set_ttl_ms"], touch(Some(Change::SetTtlMs(0)))),
        invalid("negative touch", &["set_ttl_ms", "-1"], touch(Some(Change::SetTtlMs(-1)))),
        invalid(
            "overflowing touch",
            &["set_ttl_ms", "limit"],
            touch(Some(Change::SetTtlMs(most + 1))),
        ),
        invalid("extend by 0", &["extend_ms"], touch(Some(Change::ExtendMs(0)))),
        invalid("extend by less", &["extend_ms", "-9"], touch(Some(Change::ExtendMs(-9)))),
        invalid(
            "overflowing extension",
            &["extend_ms", "limit"],
            touch(Some(Change::ExtendMs(i64::MAX))),
        ),
        invalid(
            "touch of no key",
            &["empty"],
            Bad::Touch(pb::TouchRequest {
                change: Some(Change::Remove(true)),
                ..Default::default()
            }),
        ),
    ]
}

fn sessions() -> Vec<Case> {
    use pb::batch_operation::Operation as Op;
    let session = |session, sequence, first_unacknowledged| {
        Some(pb::Session { session, sequence, first_unacknowledged })
    };
    let with = |operations| pb::BatchRequest { session: session(1, 1, 1), ..batch(operations) };
    let previous = || Op::Set(pb::SetRequest { return_previous: true, ..set() });
    let other = || Op::Set(pb::SetRequest { keyspace: "other".into(), ..set() });
    vec![
        invalid(
            "session 0",
            &["session 0"],
            Bad::Set(pb::SetRequest { session: session(0, 1, 1), ..set() }),
        ),
        invalid(
            "sequence 0",
            &["sequence 0", "from 1"],
            Bad::Delete(pb::DeleteRequest { session: session(1, 0, 0), ..delete() }),
        ),
        invalid(
            "first unacknowledged 0",
            &["first unacknowledged 0"],
            Bad::Increment(pb::IncrementRequest { session: session(1, 1, 0), ..increment() }),
        ),
        invalid(
            "first unacknowledged past the sequence",
            &["sequence 5", "first unacknowledged 6"],
            Bad::Set(pb::SetRequest { session: session(1, 5, 6), ..set() }),
        ),
        invalid(
            "session of one operation of a batch",
            &["operation 1 of the batch", "`session`"],
            Bad::Batch(batch(vec![
                Op::Set(set()),
                Op::Set(pb::SetRequest { session: session(1, 1, 1), ..set() }),
            ])),
        ),
        invalid(
            "get in a session",
            &["operation 1", "get"],
            Bad::Batch(with(vec![Op::Set(set()), Op::Get(get())])),
        ),
        invalid(
            "two keyspaces in a session",
            &["operation 1", "keyspace"],
            Bad::Batch(with(vec![Op::Set(set()), other()])),
        ),
        invalid(
            "two values in a session",
            &["2 operations", "at most 1"],
            Bad::Batch(with(vec![previous(), previous()])),
        ),
        invalid(
            "sequence 0, batch",
            &["sequence 0"],
            Bad::Batch(pb::BatchRequest {
                session: session(1, 0, 1),
                ..batch(vec![Op::Set(set())])
            }),
        ),
        invalid("idle for less than nothing", &["idle_ms", "-1"], Bad::OpenSession(-1)),
        invalid("idle for too short", &["1000", "999"], Bad::OpenSession(999)),
        invalid("idle for too long", &["86400000", "86400001"], Bad::OpenSession(86_400_001)),
        invalid("closing session 0", &["session 0"], Bad::CloseSession(0)),
    ]
}

fn txns() -> Vec<Case> {
    use pb::{batch_operation::Operation as Op, compare::Test};
    let one = |operation| pb::BatchOperation { operation: Some(operation) };
    let then = |operation| pb::TxnRequest { then: vec![one(operation)], ..Default::default() };
    let compare = |test, relation| {
        let compare = pb::Compare { key: "k".into(), test, relation };
        Bad::Txn(pb::TxnRequest { compares: vec![compare], ..then(Op::Set(set())) })
    };
    let session = Some(pb::Session { session: 1, sequence: 1, first_unacknowledged: 1 });
    let large = || Op::Set(pb::SetRequest { value: vec![0; MAX_VALUE_BYTES].into(), ..set() });
    vec![
        invalid("empty txn", &["no operations"], Bad::Txn(pb::TxnRequest::default())),
        invalid(
            "txn with an empty operation",
            &["operation 1 of `otherwise`", "empty"],
            Bad::Txn(pb::TxnRequest {
                otherwise: vec![one(Op::Set(set())), pb::BatchOperation::default()],
                ..Default::default()
            }),
        ),
        invalid(
            "keyspace inside of a txn",
            &["operation 0 of `then`", "`keyspace`"],
            Bad::Txn(then(Op::Set(pb::SetRequest { keyspace: "default".into(), ..set() }))),
        ),
        invalid(
            "read inside of a txn",
            &["operation 0 of `then`", "`read`"],
            Bad::Txn(then(Op::Get(pb::GetRequest { read: read(|_| {}), ..get() }))),
        ),
        invalid(
            "session inside of a txn",
            &["operation 0 of `then`", "`session`"],
            Bad::Txn(then(Op::Delete(pb::DeleteRequest { session, ..delete() }))),
        ),
        invalid(
            "bad key inside of a txn",
            &["operation 0 of `then`", "empty"],
            Bad::Txn(then(Op::Get(pb::GetRequest::default()))),
        ),
        invalid("compare of nothing", &["compare 0", "exists, version, value"], compare(None, 0)),
        invalid(
            "relation of exists",
            &["compare 0", "`relation`"],
            compare(Some(Test::Exists(true)), 1),
        ),
        invalid("no such relation", &["compare 0", "77"], compare(Some(Test::Version(1)), 77)),
        invalid(
            "compare of no key",
            &["compare 1", "empty"],
            Bad::Txn(pb::TxnRequest {
                compares: vec![
                    pb::Compare { key: "k".into(), test: Some(Test::Exists(true)), relation: 0 },
                    pb::Compare { test: Some(Test::Exists(true)), ..Default::default() },
                ],
                ..then(Op::Set(set()))
            }),
        ),
        invalid(
            "large compare",
            &["1048577", "1048576"],
            compare(Some(Test::Value(vec![0; MAX_VALUE_BYTES + 1].into())), 1),
        ),
        invalid(
            "too many operations",
            &["10001 operations", "10000"],
            Bad::Txn(pb::TxnRequest {
                then: vec![one(Op::Get(get())); 10_001],
                ..Default::default()
            }),
        ),
        invalid(
            "too many bytes",
            &["transaction", "4194304"],
            Bad::Txn(pb::TxnRequest { then: vec![one(large()); 4], ..Default::default() }),
        ),
    ]
}

fn reads() -> Vec<Case> {
    use pb::batch_operation::Operation as Op;
    let scan = || pb::ScanRequest { page: true, limit: 10, ..Default::default() };
    vec![
        invalid(
            "min_revision of a linearizable read",
            &["min_revision", "LOCAL"],
            Bad::Get(pb::GetRequest { read: read(|r| r.min_revision = 3), ..get() }),
        ),
        invalid(
            "max_staleness of a lease read",
            &["max_staleness_ms", "LOCAL"],
            Bad::Batch(pb::BatchRequest {
                read: read(|r| {
                    r.set_consistency(pb::Consistency::Lease);
                    r.max_staleness_ms = 3;
                }),
                ..batch(vec![Op::Get(get())])
            }),
        ),
        invalid(
            "negative staleness of a local read",
            &["max_staleness_ms", "negative"],
            Bad::Get(pb::GetRequest {
                read: read(|r| {
                    r.set_consistency(pb::Consistency::Local);
                    r.max_staleness_ms = -3;
                }),
                ..get()
            }),
        ),
        invalid(
            "a page of nothing",
            &["limit", "10000"],
            Bad::Scan(pb::ScanRequest { limit: 0, ..scan() }),
        ),
        invalid(
            "too large a page",
            &["10001", "10000"],
            Bad::Scan(pb::ScanRequest { limit: 10_001, ..scan() }),
        ),
        invalid(
            "a token without a page",
            &["page_token", "`page`"],
            Bad::Scan(pb::ScanRequest { page: false, page_token: "x".into(), ..scan() }),
        ),
        invalid(
            "a token that is none",
            &["page_token", "damaged"],
            Bad::Scan(pb::ScanRequest { page_token: "x".into(), ..scan() }),
        ),
        invalid(
            "long start",
            &["start has 4097"],
            Bad::Scan(pb::ScanRequest { start: vec![1; 4097].into(), ..scan() }),
        ),
        invalid(
            "long end",
            &["end has 4097"],
            Bad::Scan(pb::ScanRequest { end: vec![1; 4097].into(), ..scan() }),
        ),
    ]
}

fn keyspaces() -> Vec<Case> {
    use pb::batch_operation::Operation as Op;
    let name = || "Not-Allowed".to_owned();
    let create = |name: &str| {
        Bad::CreateKeyspace(pb::CreateKeyspaceRequest { name: name.into(), ..Default::default() })
    };
    vec![
        invalid(
            "bad name, Get",
            &["Not-Allowed", "a-z"],
            Bad::Get(pb::GetRequest { keyspace: name(), ..get() }),
        ),
        invalid(
            "bad name, Set",
            &["Not-Allowed"],
            Bad::Set(pb::SetRequest { keyspace: name(), ..set() }),
        ),
        invalid(
            "bad name, Delete",
            &["Not-Allowed"],
            Bad::Delete(pb::DeleteRequest { keyspace: name(), ..delete() }),
        ),
        invalid(
            "bad name, Increment",
            &["Not-Allowed"],
            Bad::Increment(pb::IncrementRequest { keyspace: name(), ..increment() }),
        ),
        invalid(
            "bad name, Touch",
            &["Not-Allowed"],
            Bad::Touch(pb::TouchRequest { keyspace: name(), ..Default::default() }),
        ),
        invalid(
            "bad name, Txn",
            &["Not-Allowed"],
            Bad::Txn(pb::TxnRequest { keyspace: name(), ..Default::default() }),
        ),
        invalid(
            "bad name, Scan",
            &["Not-Allowed"],
            Bad::Scan(pb::ScanRequest { keyspace: name(), ..Default::default() }),
        ),
        invalid(
            "bad name, Batch",
            &["operation 1", "Not-Allowed"],
            Bad::Batch(batch(vec![
                Op::Set(set()),
                Op::Set(pb::SetRequest { keyspace: name(), ..set() }),
            ])),
        ),
        invalid(
            "no prefix",
            &["prefix", "flush"],
            Bad::DeletePrefix(pb::DeletePrefixRequest::default()),
        ),
        invalid(
            "long prefix, DeletePrefix",
            &["4097", "4096"],
            Bad::DeletePrefix(pb::DeletePrefixRequest {
                prefix: vec![1; 4097].into(),
                ..Default::default()
            }),
        ),
        invalid("no name", &["1 to 63"], create("")),
        invalid("upper case", &["\"Upper\""], create("Upper")),
        invalid("a dash first", &["-a"], create("-a")),
        invalid("a space", &["a b"], create("a b")),
        invalid("not ASCII", &["1 to 63"], create("käse")),
        invalid(
            "no such policy",
            &["77", "VOLATILE"],
            Bad::CreateKeyspace(pb::CreateKeyspaceRequest {
                name: "a".into(),
                policy: 77,
                ..Default::default()
            }),
        ),
        invalid(
            "nothing to change",
            &["cap_bytes", "policy"],
            Bad::SetKeyspace(pb::SetKeyspaceRequest { name: "a".into(), ..Default::default() }),
        ),
        invalid(
            "a cap for default",
            &["\"default\"", "own max memory"],
            Bad::SetKeyspace(pb::SetKeyspaceRequest { cap_bytes: Some(0), ..Default::default() }),
        ),
        invalid("dropping default", &["cannot be dropped", "flush"], Bad::DropKeyspace("default")),
        invalid("dropping no name", &["cannot be dropped"], Bad::DropKeyspace("")),
        invalid("dropping a bad name", &["1 to 63"], Bad::DropKeyspace("..")),
        invalid("flushing a bad name", &["1 to 63"], Bad::FlushKeyspace("A")),
    ]
}

async fn send(server: &Ports, bad: Bad) -> Result<String, Status> {
    fn show<T: std::fmt::Debug>(answer: tonic::Response<T>) -> String {
        format!("{:?}", answer.into_inner())
    }
    let mut client = server.cache_client();
    match bad {
        Bad::Get(request) => client.get(request).await.map(show),
        Bad::Set(request) => client.set(request).await.map(show),
        Bad::Delete(request) => client.delete(request).await.map(show),
        Bad::Increment(request) => client.increment(request).await.map(show),
        Bad::Batch(request) => client.batch(request).await.map(show),
        Bad::Scan(request) => client.scan(request).await.map(|_| "a stream".to_owned()),
        Bad::Touch(request) => client.touch(request).await.map(show),
        Bad::Txn(request) => client.txn(request).await.map(show),
        Bad::OpenSession(idle_ms) => {
            client.open_session(pb::OpenSessionRequest { idle_ms }).await.map(show)
        }
        Bad::CloseSession(session) => {
            client.close_session(pb::CloseSessionRequest { session }).await.map(show)
        }
        Bad::DeletePrefix(request) => client.delete_prefix(request).await.map(show),
        Bad::CreateKeyspace(request) => {
            server.keyspaces_client().create_keyspace(request).await.map(show)
        }
        Bad::SetKeyspace(request) => {
            server.keyspaces_client().set_keyspace(request).await.map(show)
        }
        Bad::DropKeyspace(name) => {
            let request = pb::DropKeyspaceRequest { name: name.into() };
            server.keyspaces_client().drop_keyspace(request).await.map(show)
        }
        Bad::FlushKeyspace(name) => {
            let request = pb::FlushKeyspaceRequest { name: name.into() };
            server.keyspaces_client().flush_keyspace(request).await.map(show)
        }
    }
}

#[tokio::test]
async fn invalid_requests_are_refused_and_change_nothing() {
    let server = Server::start().await;
    let before = server.cache.state_hash();
    let cases = [sizes(), values(), times_to_live(), sessions(), txns(), reads(), keyspaces()];
    for Case { name, request, words } in cases.into_iter().flatten() {
        let status = send(&server, request).await.expect_err(name);
        // Only the cache knows the limit for values.
        if words.contains(&"1048577") {
            server.cache.calls.lock().unwrap().clear();
        }
        assert!(server.cache.calls.lock().unwrap().is_empty(), "{name} has reached the cache");
        let expected = (Code::InvalidArgument, "INVALID".to_owned(), "NO".to_owned());
        assert_eq!(verdict(&status), expected, "{name}: {status:?}");
        for word in words {
            assert!(
                status.message().contains(word),
                "{name}: {word:?} is not in: {}",
                status.message()
            );
        }
    }
    assert_eq!(server.cache.state_hash(), before);
    server.stop().await;
}

#[tokio::test]
async fn a_write_rejected_by_the_state_is_a_failed_precondition() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    client.set(set()).await.unwrap();
    client
        .set(pb::SetRequest { key: "max".into(), value: "9223372036854775807".into(), ..set() })
        .await
        .unwrap();
    let revision = server.revision();
    let absent = pb::SetRequest { condition: condition(Wire::IfAbsent(true)), ..set() };
    let at_nine = pb::DeleteRequest { if_version: 9, ..delete() };
    let past = pb::IncrementRequest { key: "max".into(), ..increment() };
    for (status, reason, word) in [
        (client.set(absent).await.unwrap_err(), "CONDITION_FAILED", "version 1"),
        (client.delete(at_nine).await.unwrap_err(), "CONDITION_FAILED", "version 1"),
        (client.increment(increment()).await.unwrap_err(), "NOT_A_NUMBER", "decimal"),
        (client.increment(past).await.unwrap_err(), "OUT_OF_RANGE", "unchanged"),
    ] {
        assert_eq!(
            verdict(&status),
            (Code::FailedPrecondition, reason.to_owned(), "NO".to_owned())
        );
        assert!(status.message().contains(word), "{status:?}");
    }
    assert_eq!(server.revision(), revision);
    server.stop().await;
}

/// Calls a method with a message of the test's choice.
async fn raw(channel: Channel, path: &'static str, message: pb::BatchOperation) -> Status {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.unwrap();
    let codec = ProstCodec::<pb::BatchOperation, pb::SetResponse>::default();
    grpc.unary(Request::new(message), path.parse().unwrap(), codec).await.expect_err(path)
}

#[tokio::test]
async fn a_wrong_message_type_and_an_unknown_method_get_a_clear_error() {
    let server = Server::start().await;
    // Sends a message where field 1 expects bytes, and invalid bytes where field 4 expects a
    // message.
    let nonsense = pb::BatchOperation {
        operation: Some(pb::batch_operation::Operation::Increment(pb::IncrementRequest {
            key: vec![0xff; 40].into(),
            ..Default::default()
        })),
    };
    let status = raw(server.channel(), "/larder.v1.Cache/Set", nonsense.clone()).await;
    assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
    assert!(status.message().contains("cannot be read"), "{status:?}");
    for path in
        ["/larder.v1.Cache/Steal", "/larder.v1.Cluster/Break", "/larder.raft.v1.Peer/Append", "/x"]
    {
        let status = raw(server.channel(), path, nonsense.clone()).await;
        assert_eq!(
            verdict(&status),
            (Code::Unimplemented, "UNIMPLEMENTED".into(), "NO".into()),
            "{path}"
        );
        assert!(status.message().contains(path), "{status:?}");
    }
    assert!(server.cache.calls.lock().unwrap().is_empty());
    server.stop().await;
}

#[tokio::test]
async fn a_deadline_that_cannot_be_read_is_refused() {
    let server = Node::start().await;
    let mut request = Request::new(set());
    request.metadata_mut().insert("grpc-timeout", "soon".parse().unwrap());
    let status = server.cache_client().set(request).await.unwrap_err();
    assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
    server.stop().await;
}

/// Bytes that are not gRPC end at most their own connection.
#[tokio::test]
async fn other_protocols_and_noise_end_their_connection_and_nothing_else() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let server = Node::start().await;
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let noise: Vec<u8> =
        (0..4096_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    for bytes in [
        b"GET /readyz HTTP/1.1\r\nHost: node\r\n\r\n".to_vec(),
        b"*1\r\n$4\r\nPING\r\n".repeat(8),
        noise.clone(),
        [&preface[..], &noise].concat(),
        // The header of a frame that claims to be 16 MiB long.
        [&preface[..], &[0xff, 0xff, 0xff, 1, 4, 0, 0, 0, 1], &noise].concat(),
    ] {
        for address in [&server.grpc_address, &server.http_address] {
            let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
            // The server may close the connection while this side still writes.
            let _ = stream.write_all(&bytes).await;
            let _ = stream.shutdown().await;
            let mut answer = Vec::new();
            let _ = stream.read_to_end(&mut answer).await;
        }
    }
    server.cache_client().set(set()).await.expect("the port still serves");
    server.stop().await;
}
