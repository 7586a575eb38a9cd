//! TTLs, Touch, Txn, sessions, DeletePrefix and read consistency.

use bytes::Bytes;
use larder::{
    error::Error,
    proto::v1::{
        self as pb, batch_operation::Operation as Op, batch_result::Result as Res, compare::Test,
        touch_request::Change,
    },
    state::{Command, DELETE_SLICE, MAX_SESSION_OUTCOMES, MAX_VALUE_BYTES, Operation, ValueType},
};
use tonic::Code;

use super::{
    node::{Node, START_MS},
    ports::Ports,
    support::{Server, verdict},
};

fn set(key: &'static str, value: &'static str) -> pb::SetRequest {
    pb::SetRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn get(key: &'static str) -> pb::GetRequest {
    pb::GetRequest { key: key.into(), ..Default::default() }
}

fn touch(key: &'static str, change: Change) -> pb::TouchRequest {
    pb::TouchRequest { key: key.into(), change: Some(change), ..Default::default() }
}

fn one(operation: Op) -> pb::BatchOperation {
    pb::BatchOperation { operation: Some(operation) }
}

async fn ttl(server: &Ports, key: &'static str) -> (bool, Option<i64>) {
    let found = server.cache_client().get(get(key)).await.unwrap().into_inner();
    (found.found, found.ttl_ms)
}

fn refused(status: &tonic::Status, code: Code, reason: &str) {
    assert_eq!(verdict(status), (code, reason.into(), "NO".into()), "{status:?}");
}

#[tokio::test]
async fn a_key_expires_after_its_ttl_and_reads_return_the_rest() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    let with = |ttl_ms, keep_ttl| pb::SetRequest { ttl_ms, keep_ttl, ..set("k", "v") };
    client.set(with(Some(1000), false)).await.unwrap();
    assert_eq!(ttl(&server, "k").await, (true, Some(1000)));
    server.pass(400).await;
    assert_eq!(ttl(&server, "k").await, (true, Some(600)));
    client.set(with(None, true)).await.unwrap();
    assert_eq!(ttl(&server, "k").await, (true, Some(600)), "kept");
    server.pass(599).await;
    assert_eq!(ttl(&server, "k").await, (true, Some(1)));
    server.pass(1).await;
    assert_eq!(ttl(&server, "k").await, (false, None));
    client.set(with(None, true)).await.unwrap();
    assert_eq!(ttl(&server, "k").await, (true, None), "a new key has nothing to keep");
    client.set(with(Some(5), false)).await.unwrap();
    client.set(with(None, false)).await.unwrap();
    assert_eq!(ttl(&server, "k").await, (true, None), "a plain Set takes it away");

    let count =
        |ttl_ms| pb::IncrementRequest { key: "n".into(), delta: 1, ttl_ms, ..Default::default() };
    client.increment(count(Some(300))).await.unwrap();
    server.pass(100).await;
    client.increment(count(Some(900))).await.unwrap();
    assert_eq!(ttl(&server, "n").await, (true, Some(200)), "only a key made here gets it");
    let header = client.get(get("n")).await.unwrap().into_inner().header.unwrap();
    assert_eq!(header.clock_ms, START_MS + 1100);
    server.stop().await;
}

#[tokio::test]
async fn touch_moves_the_time_to_live_and_leaves_value_and_version() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    let version = client.set(set("k", "v")).await.unwrap().into_inner().version;
    let missing = client.touch(touch("missing", Change::SetTtlMs(5))).await.unwrap().into_inner();
    assert_eq!((missing.found, missing.ttl_ms, missing.version), (false, None, 0));
    for (change, left) in [
        (Change::ExtendMs(50), None),
        (Change::SetTtlMs(100), Some(100)),
        (Change::ExtendMs(50), Some(150)),
        (Change::Remove(true), None),
    ] {
        let touched = client.touch(touch("k", change)).await.unwrap().into_inner();
        assert_eq!((touched.found, touched.ttl_ms), (true, left), "{change:?}");
        assert_eq!((touched.value, touched.version), (Bytes::new(), 0), "not asked for");
        assert_eq!(ttl(&server, "k").await, (true, left));
        assert_eq!(touched.header.unwrap().cluster_id, server.cluster_id());
    }
    let asked = pb::TouchRequest { return_value: true, ..touch("k", Change::SetTtlMs(7)) };
    let touched = client.touch(asked).await.unwrap().into_inner();
    assert_eq!((touched.value, touched.version, touched.ttl_ms), ("v".into(), version, Some(7)));
    // A batch gives the same answers as single calls.
    let operations = vec![one(Op::Touch(touch("k", Change::SetTtlMs(70)))), one(Op::Get(get("k")))];
    let batch = pb::BatchRequest { operations, ..Default::default() };
    let results = client.batch(batch).await.unwrap().into_inner().results;
    assert!(
        matches!(&results[0].result, Some(Res::Touch(t)) if t.found && t.ttl_ms == Some(70) && t.header.is_none())
    );
    assert!(matches!(&results[1].result, Some(Res::Get(g)) if g.ttl_ms == Some(70)), "{results:?}");
    server.stop().await;
}

fn compare(key: &'static str, test: Test, relation: pb::Relation) -> pb::Compare {
    pb::Compare { key: key.into(), test: Some(test), relation: relation.into() }
}

#[tokio::test]
async fn a_txn_applies_one_branch_at_one_revision() {
    use pb::Relation::{Equal, Greater, Less, NotEqual, Unspecified};
    let server = Node::start().await;
    let mut client = server.cache_client();
    let version = client.set(set("a", "m")).await.unwrap().into_inner().version;
    for (test, relation, holds) in [
        (Test::Exists(true), Unspecified, true),
        (Test::Exists(false), Unspecified, false),
        (Test::Version(version), Unspecified, true),
        (Test::Version(version), NotEqual, false),
        (Test::Version(version + 1), Less, true),
        (Test::Version(0), Greater, true),
        (Test::Value("m".into()), Equal, true),
        (Test::Value("n".into()), Less, true),
        (Test::Value("n".into()), Greater, false),
        (Test::Value("n".into()), NotEqual, true),
    ] {
        let txn = pb::TxnRequest {
            compares: vec![compare("a", test.clone(), relation)],
            then: vec![one(Op::Get(get("a")))],
            ..Default::default()
        };
        let answer = client.txn(txn).await.unwrap().into_inner();
        assert_eq!(answer.succeeded, holds, "{test:?} {relation:?}");
        assert_eq!(answer.results.len(), usize::from(holds), "the other branch is empty");
    }
    let revision = server.revision();
    let delete = pb::DeleteRequest { key: "a".into(), return_previous: true, ..Default::default() };
    let increment = pb::IncrementRequest { key: "n".into(), delta: 5, ..Default::default() };
    let txn = pb::TxnRequest {
        compares: vec![
            compare("a", Test::Exists(true), Unspecified),
            compare("b", Test::Version(0), Unspecified),
        ],
        then: vec![
            one(Op::Set(pb::SetRequest { ttl_ms: Some(50), ..set("b", "new") })),
            one(Op::Get(get("b"))),
            one(Op::Delete(delete)),
            one(Op::Increment(increment)),
            one(Op::Touch(touch("n", Change::SetTtlMs(9)))),
            one(Op::Get(get("a"))),
        ],
        otherwise: vec![one(Op::Set(set("c", "never")))],
        ..Default::default()
    };
    let answer = client.txn(txn.clone()).await.unwrap().into_inner();
    assert!(answer.succeeded);
    let header = answer.header.unwrap();
    assert_eq!((header.revision, server.revision()), (revision + 1, revision + 1));
    let results: Vec<Res> =
        answer.results.into_iter().map(|result| result.result.unwrap()).collect();
    assert!(
        matches!(&results[0], Res::Set(set) if set.version == revision + 1 && set.header.is_none())
    );
    assert!(matches!(&results[1], Res::Get(get) if get.value == "new" && get.ttl_ms == Some(50)));
    assert!(
        matches!(&results[2], Res::Delete(d) if d.deleted && d.previous.as_ref().unwrap().value == "m")
    );
    assert!(matches!(&results[3], Res::Increment(n) if n.value == 5 && n.version == revision + 1));
    assert!(matches!(&results[4], Res::Touch(t) if t.found && t.ttl_ms == Some(9)));
    assert!(matches!(&results[5], Res::Get(get) if !get.found && get.header.is_none()));
    let other = client.txn(txn).await.unwrap().into_inner();
    assert!(!other.succeeded && other.results.len() == 1);
    server.stop().await;
}

#[tokio::test]
async fn a_txn_with_a_rejected_operation_changes_nothing_and_names_it() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    client.set(set("text", "abc")).await.unwrap();
    for i in 0..4 {
        let key = format!("large/{i}");
        let value = vec![0; MAX_VALUE_BYTES].into();
        client.set(pb::SetRequest { key: key.into(), value, ..Default::default() }).await.unwrap();
    }
    let revision = server.revision();
    let increment = pb::IncrementRequest { key: "text".into(), delta: 5, ..Default::default() };
    let txn = pb::TxnRequest {
        then: vec![one(Op::Set(set("a", "1"))), one(Op::Increment(increment))],
        ..Default::default()
    };
    let status = client.txn(txn).await.unwrap_err();
    refused(&status, Code::FailedPrecondition, "NOT_A_NUMBER");
    assert!(status.message().contains("operation 1 of the branch"), "{status:?}");
    let gets = ["large/0", "large/1", "large/2", "large/3"].map(|key| one(Op::Get(get(key))));
    let status =
        client.txn(pb::TxnRequest { then: gets.into(), ..Default::default() }).await.unwrap_err();
    refused(&status, Code::FailedPrecondition, "ANSWER_TOO_LARGE");
    let absent = pb::TxnRequest {
        keyspace: "absent".into(),
        then: vec![one(Op::Get(get("a")))],
        ..Default::default()
    };
    refused(&client.txn(absent).await.unwrap_err(), Code::NotFound, "NO_KEYSPACE");
    assert_eq!(server.revision(), revision);
    assert_eq!(ttl(&server, "a").await, (false, None));
    server.stop().await;
}

async fn open(server: &Ports, idle_ms: i64) -> u64 {
    server
        .cache_client()
        .open_session(pb::OpenSessionRequest { idle_ms })
        .await
        .unwrap()
        .into_inner()
        .session
}

#[tokio::test]
async fn a_repeated_session_write_is_applied_once_with_the_same_answer() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    let session = open(&server, 0).await;
    let id = |sequence| Some(pb::Session { session, sequence, first_unacknowledged: 1 });
    let count = |sequence| pb::IncrementRequest {
        key: "n".into(),
        delta: 1,
        session: id(sequence),
        ..Default::default()
    };
    let first = client.increment(count(1)).await.unwrap().into_inner();
    client.set(set("other", "moves the revision on")).await.unwrap();
    assert_eq!(
        client.increment(count(1)).await.unwrap().into_inner(),
        first,
        "the very same answer"
    );
    assert_eq!(client.increment(count(2)).await.unwrap().into_inner().value, 2);

    // Sends each kind of write twice.
    let revision = |answer: &Option<pb::ResponseHeader>| answer.as_ref().unwrap().revision;
    let put = || pb::SetRequest { session: id(3), ..set("k", "v") };
    let (a, b) = (
        client.set(put()).await.unwrap().into_inner(),
        client.set(put()).await.unwrap().into_inner(),
    );
    assert_eq!((a.version, revision(&a.header)), (b.version, revision(&b.header)));
    let soon = || pb::TouchRequest { session: id(4), ..touch("k", Change::SetTtlMs(1000)) };
    let first = client.touch(soon()).await.unwrap().into_inner();
    server.pass(10).await;
    let again = client.touch(soon()).await.unwrap().into_inner();
    assert_eq!(
        (first.ttl_ms, again.ttl_ms),
        (Some(1000), Some(1000)),
        "the TTL of the first answer"
    );
    assert_eq!(ttl(&server, "k").await, (true, Some(990)), "not touched again");
    let gone = || pb::DeleteRequest { key: "k".into(), session: id(5), ..Default::default() };
    assert!(client.delete(gone()).await.unwrap().into_inner().deleted);
    assert!(client.delete(gone()).await.unwrap().into_inner().deleted, "as the first time");
    let batch = || pb::BatchRequest {
        operations: vec![
            one(Op::Increment(pb::IncrementRequest { session: None, ..count(0) })),
            one(Op::Set(set("b", "1"))),
        ],
        session: id(6),
        read: None,
    };
    let first = client.batch(batch()).await.unwrap().into_inner();
    assert_eq!(client.batch(batch()).await.unwrap().into_inner(), first);
    let txn = || pb::TxnRequest {
        then: vec![one(Op::Increment(pb::IncrementRequest { session: None, ..count(0) }))],
        session: id(7),
        ..Default::default()
    };
    let first = client.txn(txn()).await.unwrap().into_inner();
    assert_eq!(client.txn(txn()).await.unwrap().into_inner(), first);
    assert_eq!(client.get(get("n")).await.unwrap().into_inner().value, "4");
    // A retry of a rejected write is rejected for the original reason.
    let absent = || pb::SetRequest {
        condition: Some(pb::Condition {
            condition: Some(pb::condition::Condition::IfAbsent(true)),
        }),
        session: id(8),
        ..set("n", "x")
    };
    refused(&client.set(absent()).await.unwrap_err(), Code::FailedPrecondition, "CONDITION_FAILED");
    client.delete(pb::DeleteRequest { key: "n".into(), ..Default::default() }).await.unwrap();
    refused(&client.set(absent()).await.unwrap_err(), Code::FailedPrecondition, "CONDITION_FAILED");
    server.stop().await;
}

#[tokio::test]
async fn the_id_of_a_session_cannot_be_guessed() {
    let server = Node::start().await;
    for _ in 0..4 {
        // A random number is smaller only once in four billion times.
        assert!(open(&server, 0).await > u64::from(u32::MAX));
    }
    server.stop().await;
}

#[tokio::test]
async fn a_missing_session_and_an_old_sequence_are_errors() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    let session = open(&server, 1000).await;
    let put = |sequence, first_unacknowledged| pb::SetRequest {
        session: Some(pb::Session { session, sequence, first_unacknowledged }),
        ..set("k", "v")
    };
    client.set(put(1, 1)).await.unwrap();
    client.set(put(2, 2)).await.unwrap();
    let status = client.set(put(1, 1)).await.unwrap_err();
    refused(&status, Code::FailedPrecondition, "SEQUENCE_EXPIRED");
    // The sequence number was already used by another kind of write.
    let delete =
        pb::DeleteRequest { key: "k".into(), session: put(2, 2).session, ..Default::default() };
    let status = client.delete(delete).await.unwrap_err();
    refused(&status, Code::InvalidArgument, "INVALID");
    assert!(status.message().contains("sequence 2"), "{status:?}");
    assert!(!status.message().contains(&session.to_string()), "the id is a secret: {status:?}");
    let batch = pb::BatchRequest {
        operations: vec![one(Op::Set(set("k", "w")))],
        session: put(2, 2).session,
        read: None,
    };
    refused(&client.batch(batch).await.unwrap_err(), Code::InvalidArgument, "INVALID");
    assert_eq!(client.get(get("k")).await.unwrap().into_inner().value, "v");

    server.pass(1000).await;
    let revision = server.revision();
    let status = client.set(put(3, 3)).await.unwrap_err();
    refused(&status, Code::Aborted, "SESSION_EXPIRED");
    assert!(status.message().contains("open a new session"), "{status:?}");
    let batch = pb::BatchRequest {
        operations: vec![one(Op::Set(set("k", "w")))],
        session: put(4, 4).session,
        read: None,
    };
    refused(&client.batch(batch).await.unwrap_err(), Code::Aborted, "SESSION_EXPIRED");
    let close = |session| pb::CloseSessionRequest { session };
    refused(
        &client.close_session(close(session)).await.unwrap_err(),
        Code::Aborted,
        "SESSION_EXPIRED",
    );
    let other = open(&server, 86_400_000).await;
    assert_ne!(other, session);
    client.close_session(close(other)).await.unwrap();
    refused(
        &client.close_session(close(other)).await.unwrap_err(),
        Code::Aborted,
        "SESSION_EXPIRED",
    );
    assert_eq!(server.revision(), revision);
    server.stop().await;
}

#[tokio::test]
async fn a_session_keeps_a_limited_number_of_outcomes() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    let session = open(&server, 0).await;
    let put = |sequence, first_unacknowledged| pb::SetRequest {
        session: Some(pb::Session { session, sequence, first_unacknowledged }),
        ..set("k", "v")
    };
    for sequence in 1..=MAX_SESSION_OUTCOMES as u64 {
        client.set(put(sequence, 1)).await.unwrap();
    }
    let next = MAX_SESSION_OUTCOMES as u64 + 1;
    refused(&client.set(put(next, 1)).await.unwrap_err(), Code::ResourceExhausted, "TOO_MANY");
    client.set(put(next, 2)).await.expect("one was acknowledged");
    server.stop().await;
}

fn prefix(prefix: &'static str) -> pb::DeletePrefixRequest {
    pb::DeletePrefixRequest { prefix: prefix.into(), ..Default::default() }
}

async fn fill(server: &Ports, count: usize) {
    let mut operations = (0..count).map(|i| {
        one(Op::Set(pb::SetRequest { key: format!("p/{i:06}").into(), ..Default::default() }))
    });
    loop {
        let operations: Vec<_> = operations.by_ref().take(1024).collect();
        if operations.is_empty() {
            return;
        }
        server
            .cache_client()
            .batch(pb::BatchRequest { operations, ..Default::default() })
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_prefix_is_deleted_in_slices_to_the_end() {
    let server = Server::start().await;
    let mut client = server.cache_client();
    fill(&server, 2 * DELETE_SLICE + 10).await;
    for other in ["p", "p0", "o/1"] {
        client.set(set(other, "stays")).await.unwrap();
    }
    let before = server.cache.calls.lock().unwrap().len();
    let done = client.delete_prefix(prefix("p/")).await.unwrap().into_inner();
    assert_eq!(done.deleted, 2 * DELETE_SLICE as u64 + 10);
    assert_eq!(server.cache.calls.lock().unwrap().len() - before, 3, "in three slices");
    assert_eq!(done.header.unwrap().revision, server.cache.revision(), "the last slice's point");
    assert_eq!(client.delete_prefix(prefix("p/")).await.unwrap().into_inner().deleted, 0);
    let left = client
        .scan(pb::ScanRequest::default())
        .await
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap();
    assert_eq!(left.unwrap().entries.len(), 3);
    server.stop().await;
}

#[tokio::test]
async fn an_error_midway_says_how_many_keys_were_deleted() {
    let server = Server::start().await;
    let mut client = server.cache_client();
    fill(&server, 2 * DELETE_SLICE + 10).await;
    server.cache.script([Some(Error::Unavailable("no leader".into()))]);
    refused(
        &client.delete_prefix(prefix("p/")).await.unwrap_err(),
        Code::Unavailable,
        "UNAVAILABLE",
    );
    let revision = server.cache.revision();
    server.cache.script([None, Some(Error::DeadlineExceeded("late".into()))]);
    let status = client.delete_prefix(prefix("p/")).await.unwrap_err();
    assert_eq!(verdict(&status), (Code::Unknown, "OUTCOME_UNKNOWN".into(), "UNKNOWN".into()));
    assert!(status.message().contains(&format!("{DELETE_SLICE} keys were deleted")), "{status:?}");
    assert_eq!(server.cache.revision(), revision + 1, "one slice was done");
    let rest = client.delete_prefix(prefix("p/")).await.unwrap().into_inner().deleted;
    assert_eq!(rest, DELETE_SLICE as u64 + 10, "the same call goes on");
    server.stop().await;
}

/// The deadline covers the whole call, not each slice.
#[tokio::test]
async fn a_deadline_in_the_middle_of_slices_ends_them() {
    let server =
        Server::start_with(super::support::MachineCache::gated(), Default::default()).await;
    for i in 0..DELETE_SLICE + 1 {
        let key = format!("p/{i:06}").into();
        let set = Operation::Set {
            key,
            value: Bytes::new(),
            condition: Default::default(),
            ttl: Default::default(),
            value_type: ValueType::String,
            return_previous: false,
        };
        server.cache.behind_its_back(Command::new(set));
    }
    let mut entered = server.cache.entered.subscribe();
    let mut client = server.patient_client().await;
    let timeout = std::time::Duration::from_millis(50);
    let call = tokio::spawn(async move {
        let mut request = tonic::Request::new(prefix("p/"));
        request.set_timeout(timeout);
        client.delete_prefix(request).await
    });
    entered.wait_for(|entered| *entered == 1).await.unwrap();
    tokio::time::timeout(timeout, std::future::pending::<()>()).await.unwrap_err();
    server.cache.gate.add_permits(1);
    let status = call.await.unwrap().unwrap_err();
    assert_eq!(verdict(&status), (Code::Unknown, "OUTCOME_UNKNOWN".into(), "UNKNOWN".into()));
    assert!(status.message().contains(&format!("{DELETE_SLICE} keys")), "{status:?}");
    assert!(status.message().contains("deadline"), "{status:?}");
    assert_eq!(server.cache.calls.lock().unwrap().len(), 1, "no second slice was begun");
    server.stop().await;
}

#[tokio::test]
async fn a_read_passes_its_consistency_to_the_service() {
    let server = Server::start().await;
    let mut client = server.cache_client();
    let read = |consistency: pb::Consistency, min_revision, max_staleness_ms| {
        Some(pb::ReadOptions { consistency: consistency.into(), min_revision, max_staleness_ms })
    };
    use pb::Consistency::{Lease, Linearizable, Local, Unspecified};
    for (options, expected) in [
        (None, "Linearizable"),
        (read(Unspecified, 0, 0), "Linearizable"),
        (read(Linearizable, 0, 0), "Linearizable"),
        (read(Lease, 0, 0), "Lease"),
        (read(Local, 0, 0), "Local { min_revision: 0, max_staleness: None }"),
        (read(Local, 7, 250), "Local { min_revision: 7, max_staleness: Some(250ms) }"),
    ] {
        server.cache.calls.lock().unwrap().clear();
        client.get(pb::GetRequest { read: options, ..get("k") }).await.unwrap();
        let batch = pb::BatchRequest {
            operations: vec![one(Op::Get(get("k")))],
            read: options,
            session: None,
        };
        client.batch(batch).await.unwrap();
        client.scan(pb::ScanRequest { read: options, ..Default::default() }).await.unwrap();
        let calls = server.cache.calls.lock().unwrap().clone();
        assert_eq!(calls.len(), 3);
        for (call, _) in calls {
            assert!(call.starts_with(&format!("read {expected} ")), "{call}");
        }
    }
    server.stop().await;
}
