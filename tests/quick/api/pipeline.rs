//! Pipelines: order, ids, limits, and what the end of a stream means.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{Stream, StreamExt, stream};
use larder::{
    api::grpc::Limits,
    error::Error,
    proto::v1::{
        self as pb, condition::Condition as Wire, pipeline_request::Operation as Op,
        pipeline_response::Result as Res,
    },
    state::MAX_VALUE_BYTES,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use super::{
    node::Node,
    ports::Ports,
    support::{CLUSTER_ID, MachineCache, Server, verdict},
};

/// How long a node may take. Only one that waits for ever takes so long.
const PATIENCE: Duration = Duration::from_secs(120);

fn set(key: &str, value: &str) -> Op {
    Op::Set(pb::SetRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    })
}

fn get(key: &str) -> Op {
    Op::Get(pb::GetRequest { key: key.to_owned().into(), ..Default::default() })
}

fn increment(key: &str, delta: i64) -> Op {
    Op::Increment(pb::IncrementRequest { key: key.to_owned().into(), delta, ..Default::default() })
}

fn request(id: u64, operation: Op) -> pb::PipelineRequest {
    pb::PipelineRequest { id, operation: Some(operation) }
}

/// Numbers the operations from 1.
fn numbered(operations: impl IntoIterator<Item = Op>) -> Vec<pb::PipelineRequest> {
    operations.into_iter().zip(1..).map(|(operation, id)| request(id, operation)).collect()
}

async fn open(
    server: &Ports,
    requests: impl Stream<Item = pb::PipelineRequest> + Send + 'static,
) -> Streaming<pb::PipelineResponse> {
    server.cache_client().pipeline(requests).await.unwrap().into_inner()
}

/// Sends all requests, half-closes the stream and reads all responses. The stream must end without
/// an error.
async fn exchange(server: &Ports, requests: Vec<pb::PipelineRequest>) -> Vec<(u64, Res)> {
    let mut answers = open(server, stream::iter(requests)).await;
    let mut all = Vec::new();
    while let Some(answer) = answers.message().await.unwrap() {
        all.push((answer.id, answer.result.unwrap()));
    }
    all
}

fn error(result: &Res) -> &pb::PipelineError {
    match result {
        Res::Error(error) => error,
        other => panic!("no error: {other:?}"),
    }
}

/// The names of the calls that the cache received, without their arguments.
fn calls(server: &Server) -> Vec<String> {
    server.cache.calls.lock().unwrap().iter().map(|(call, _)| call.clone()).collect()
}

#[tokio::test]
async fn an_edit_of_a_hash_has_its_result_alone_in_a_batch_and_in_a_transaction() {
    let server = Node::start().await;
    let edit = |name: &'static str| {
        let elements = vec![pb::Element { name: name.into(), value: "v".into(), score: 0.0 }];
        let edit = Some(pb::edit_request::Edit::Add(pb::ElementList { elements }));
        let r#type = pb::ElementsType::Hash.into();
        pb::EditRequest { key: "hash".into(), r#type, edit, ..Default::default() }
    };
    let part = |name| {
        let operation = Some(pb::batch_operation::Operation::Edit(edit(name)));
        vec![pb::BatchOperation { operation }]
    };
    let batch = Op::Batch(pb::BatchRequest { operations: part("b"), ..Default::default() });
    let txn = Op::Txn(pb::TxnRequest { then: part("c"), ..Default::default() });
    let answers = exchange(&server, numbered([Op::Edit(edit("a")), batch, txn])).await;
    let [(_, Res::Elements(alone)), (_, Res::Batch(batch)), (_, Res::Txn(txn))] = &answers[..]
    else {
        panic!("{answers:?}")
    };
    assert_eq!(alone.number, Some(1));
    let added = pb::ElementsResponse { number: Some(1), ..Default::default() };
    let added = pb::BatchResult { result: Some(pb::batch_result::Result::Elements(added)) };
    assert_eq!([&batch.results[..], &txn.results[..]].concat(), [added.clone(), added]);
    server.stop().await;
}

#[tokio::test]
async fn ten_thousand_mixed_writes_of_one_key_are_applied_in_order() {
    let server = Server::start().await;
    let operation = |i: i64| match i % 10 {
        0 => set("n", &i.to_string()),
        7 => Op::Delete(pb::DeleteRequest {
            key: "n".into(),
            return_previous: true,
            ..Default::default()
        }),
        _ => increment("n", 1),
    };
    let mut requests = numbered((0..10_000).map(operation));
    requests.push(request(20_000, get("n")));
    let answers = exchange(&server, requests).await;
    assert_eq!(answers.len(), 10_001);
    for (i, (id, result)) in (0..).zip(&answers[..10_000]) {
        assert_eq!(*id, i as u64 + 1);
        match result {
            Res::Set(set) => assert_eq!((i % 10, set.version), (0, i as u64 + 1)),
            Res::Delete(delete) => {
                assert_eq!(delete.previous.as_ref().unwrap().value, (i - 1).to_string());
            }
            // The deletion resets the counter.
            Res::Increment(sum) if i % 10 > 7 => assert_eq!(sum.value, i % 10 - 7),
            Res::Increment(sum) => assert_eq!(sum.value, i),
            other => panic!("{i}: {other:?}"),
        }
    }
    let (id, Res::Get(last)) = answers.last().unwrap() else { panic!("{:?}", answers.last()) };
    assert_eq!((*id, last.value.as_ref(), last.version), (20_000, &b"2"[..], 10_000));
    assert_eq!(last.header.as_ref().unwrap().cluster_id, CLUSTER_ID);
    // One command holds at most four deletions that return a value.
    assert!(calls(&server).len() < 1_000, "{} commands", calls(&server).len());
    server.stop().await;
}

#[tokio::test]
async fn a_run_starts_after_the_previous_one_is_done() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let operations = [set("a", "1"), get("a"), get("b"), set("a", "2"), set("b", "2"), get("a")];
    let mut answers = open(&server, stream::iter(numbered(operations))).await;
    let mut entered = server.cache.entered.subscribe();
    for run in 1..=4 {
        entered.wait_for(|entered| *entered >= run).await.unwrap();
        assert_eq!(server.cache.calls.lock().unwrap().len(), run);
        server.cache.gate.add_permits(1);
    }
    let mut values = Vec::new();
    while let Some(answer) = answers.message().await.unwrap() {
        if let Res::Get(get) = answer.result.unwrap() {
            values.push(get.value);
        }
    }
    assert_eq!(values, ["1", "", "2"], "a read sees the writes before it, and no later one");
    let calls = calls(&server);
    let kinds: Vec<_> = calls.iter().map(|call| &call[..5]).collect();
    assert_eq!(kinds, ["write", "read ", "write", "read "]);
    assert!(calls[2].contains("Batch"), "{}", calls[2]);
    server.stop().await;
}

#[tokio::test]
async fn a_local_read_asks_for_the_revision_of_the_streams_own_writes() {
    let server = Server::start().await;
    let read = pb::ReadOptions { consistency: pb::Consistency::Local.into(), ..Default::default() };
    let local = Op::Get(pb::GetRequest { key: "a".into(), read: Some(read), ..Default::default() });
    let operations = [local.clone(), set("a", "1"), set("a", "2"), local];
    exchange(&server, numbered(operations)).await;
    let reads: Vec<_> =
        calls(&server).into_iter().filter(|call| call.starts_with("read")).collect();
    assert!(
        reads[0].contains("min_revision: 0") && reads[1].contains("min_revision: 2"),
        "{reads:?}"
    );
    server.stop().await;
}

#[tokio::test]
async fn ids_out_of_order_end_the_stream_after_the_accepted_operations() {
    let server = Node::start().await;
    for wrong in [7, 6, 0] {
        let before = server.revision();
        let requests = [(5, "1"), (7, "2"), (wrong, "3"), (9, "4")]
            .map(|(id, value)| request(id, set("a", value)));
        let mut answers = open(&server, stream::iter(requests)).await;
        for id in [5, 7] {
            let answer = answers.message().await.unwrap().unwrap();
            assert!(answer.id == id && matches!(answer.result, Some(Res::Set(_))), "{answer:?}");
        }
        let status = answers.message().await.unwrap_err();
        assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
        assert!(status.message().contains(&format!("id {wrong} came after id 7")), "{status:?}");
        assert_eq!(server.revision(), before + 2);
    }
    server.stop().await;
}

#[tokio::test]
async fn an_operation_that_fails_is_answered_in_its_place_and_the_stream_goes_on() {
    let server = Node::start().await;
    let absent = Op::Set(pb::SetRequest {
        key: "a".into(),
        value: "x".into(),
        condition: Some(pb::Condition { condition: Some(Wire::IfAbsent(true)) }),
        ..Default::default()
    });
    let nothing = pb::PipelineRequest { id: 6, operation: None };
    let batch = pb::BatchRequest {
        operations: vec![
            pb::BatchOperation {
                operation: Some(pb::batch_operation::Operation::Set(Default::default()))
            };
            2
        ],
        ..Default::default()
    };
    let mut requests =
        numbered([set("a", "1"), absent, increment("a", i64::MAX), set("", "1"), Op::Batch(batch)]);
    requests.extend([nothing, request(7, set("a", "2"))]);
    let answers = exchange(&server, requests).await;
    let verdicts: Vec<_> = answers
        .iter()
        .map(|(_, result)| match result {
            Res::Error(error) => {
                (error.reason.as_str(), error.applied.as_str(), Code::from(error.code))
            }
            _ => ("", "YES", Code::Ok),
        })
        .collect();
    assert_eq!(
        verdicts,
        [
            ("", "YES", Code::Ok),
            ("CONDITION_FAILED", "NO", Code::FailedPrecondition),
            ("OUT_OF_RANGE", "NO", Code::FailedPrecondition),
            ("INVALID", "NO", Code::InvalidArgument),
            ("INVALID", "NO", Code::InvalidArgument),
            ("INVALID", "NO", Code::InvalidArgument),
            ("", "YES", Code::Ok),
        ]
    );
    assert!(error(&answers[5].1).message.contains("give one of"), "{answers:?}");
    let metrics = server.metrics.encode();
    for (labels, count) in [
        ("method=\"Set\",code=\"OK\"", 2),
        ("method=\"Set\",code=\"FAILED_PRECONDITION\"", 1),
        ("method=\"Set\",code=\"INVALID_ARGUMENT\"", 1),
    ] {
        let line = format!("larder_requests_total{{{labels}}} {count}");
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_failed_run_fails_each_of_its_operations_and_no_other() {
    let server = Server::start().await;
    server.cache.script([
        Some(Error::OutcomeUnknown("the leader was lost".into())),
        None,
        Some(Error::Unavailable("no leader".into())),
    ]);
    let answers = exchange(
        &server,
        numbered([set("a", "1"), set("a", "2"), get("a"), set("a", "3"), get("a")]),
    )
    .await;
    for (_, result) in &answers[..2] {
        let unknown = error(result);
        assert_eq!(
            (unknown.reason.as_str(), unknown.applied.as_str()),
            ("OUTCOME_UNKNOWN", "UNKNOWN")
        );
    }
    assert!(matches!(answers[2].1, Res::Get(_)));
    assert_eq!(error(&answers[3].1).applied, "NO");
    assert!(matches!(&answers[4].1, Res::Get(get) if !get.found));
    server.stop().await;
}

#[tokio::test]
async fn batches_are_operations_of_a_stream_and_keep_its_order() {
    let server = Node::start().await;
    let inner = |key: &'static str| pb::BatchOperation {
        operation: Some(pb::batch_operation::Operation::Increment(pb::IncrementRequest {
            key: key.into(),
            delta: 1,
            ..Default::default()
        })),
    };
    let batch = pb::BatchRequest {
        operations: vec![inner("n"), inner("m"), inner("n")],
        ..Default::default()
    };
    let answers = exchange(
        &server,
        numbered([increment("n", 1), Op::Batch(batch), increment("n", 1), get("m")]),
    )
    .await;
    let Res::Batch(batch) = &answers[1].1 else { panic!("{answers:?}") };
    let sums: Vec<_> = batch
        .results
        .iter()
        .map(|result| match &result.result {
            Some(pb::batch_result::Result::Increment(sum)) => sum.value,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(sums, [2, 1, 3]);
    assert!(matches!(&answers[2].1, Res::Increment(sum) if sum.value == 4));
    assert!(matches!(&answers[3].1, Res::Get(get) if get.value == "1"));
    server.stop().await;
}

#[tokio::test]
async fn reads_of_more_than_an_answer_holds_are_all_answered() {
    let server = Node::start().await;
    let large = Op::Set(pb::SetRequest {
        key: "large".into(),
        value: vec![1; MAX_VALUE_BYTES].into(),
        ..Default::default()
    });
    let mut operations = vec![large];
    operations.extend((0..20).map(|_| get("large")));
    let answers = exchange(&server, numbered(operations)).await;
    let found =
        |result: &Res| matches!(result, Res::Get(get) if get.value.len() == MAX_VALUE_BYTES);
    assert!(answers[1..].iter().all(|(_, result)| found(result)));
    assert!(answers.iter().map(|(id, _)| *id).eq(1..=21));
    server.stop().await;
}

/// Counts the messages that the transport takes from a stream.
fn counted<S: Stream>(
    requests: S,
    taken: &Arc<AtomicUsize>,
) -> impl Stream<Item = S::Item> + use<S> {
    let taken = Arc::clone(taken);
    requests.inspect(move |_| {
        taken.fetch_add(1, Ordering::SeqCst);
    })
}

/// Waits until the transport has taken at least `least` messages.
async fn until_taken(taken: &AtomicUsize, least: usize) {
    while taken.load(Ordering::SeqCst) < least {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_client_that_does_not_read_is_not_read_from() {
    let server = Server::start().await;
    let large = pb::SetRequest {
        key: "large".into(),
        value: vec![1; MAX_VALUE_BYTES].into(),
        ..Default::default()
    };
    server.cache_client().set(large).await.unwrap();
    server.cache.calls.lock().unwrap().clear();
    let taken = Arc::default();
    // Keys of 3 KiB, so that HTTP/2's flow-control windows hold only a few requests.
    let padded = format!("{:3000}", "missing");
    let all = 10_000;
    let operations = (0..all).map(move |i| if i < 50 { get("large") } else { get(&padded) });
    let requests = operations.zip(1..).map(|(operation, id)| request(id, operation));
    let mut answers = open(&server, counted(stream::iter(requests), &taken)).await;
    server.cache.entered.subscribe().wait_for(|entered| *entered >= 2).await.unwrap();
    // Other requests come and go, so a server that kept reading would have had the time to. Only
    // after a second it reads on.
    let mut other = server.cache_client();
    for _ in 0..50 {
        other.get(pb::GetRequest { key: "b".into(), ..Default::default() }).await.unwrap();
    }
    let unread = taken.load(Ordering::SeqCst);
    assert!(unread < 4_000, "{unread} of {all} were taken though no answer was");
    let runs = calls(&server).iter().filter(|call| call.contains("large")).count();
    assert!(runs <= 2, "{runs} runs were done though no answer was taken");
    for id in 1..=all {
        assert_eq!(answers.message().await.unwrap().unwrap().id, id);
    }
    assert!(answers.message().await.unwrap().is_none());
    server.stop().await;
}

/// Opens a stream with so many operations, and waits until all are sent before it reads.
async fn send_first(server: &Ports, all: usize) -> Streaming<pb::PipelineResponse> {
    let large = "v".repeat(MAX_VALUE_BYTES);
    server
        .cache_client()
        .set(pb::SetRequest { key: "large".into(), value: large.into(), ..Default::default() })
        .await
        .unwrap();
    let taken = Arc::default();
    let padded = format!("{:3000}", "missing");
    let operations = (0..all).map(move |i| if i < 50 { get("large") } else { get(&padded) });
    let requests = operations.zip(1..).map(|(operation, id)| request(id, operation));
    let answers = open(server, counted(stream::iter(requests), &taken)).await;
    timeout(PATIENCE, until_taken(&taken, all)).await.expect("the node reads everything");
    answers
}

#[tokio::test]
async fn a_client_may_send_everything_before_it_reads() {
    let server = Node::start().await;
    let mut answers = send_first(&server, 10_000).await;
    for id in 1..=10_000 {
        assert_eq!(answers.message().await.unwrap().unwrap().id, id);
    }
    assert!(answers.message().await.unwrap().is_none());
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_leaves_too_much_unread_gets_an_error() {
    let unread = Duration::from_secs(2);
    let limits = Limits { answer_bytes: 8 << 20, unread, ..Limits::default() };
    let server = Node::start_with(limits).await;
    let mut answers = send_first(&server, 10_000).await;
    let mut next = 1;
    let status = loop {
        match answers.message().await {
            Ok(answer) => assert_eq!(answer.unwrap().id, next),
            Err(status) => break status,
        }
        next += 1;
    };
    assert!(next > 1000, "{next}");
    assert_eq!(
        verdict(&status),
        (Code::ResourceExhausted, "RESOURCE_EXHAUSTED".into(), "NO".into())
    );
    assert!(status.message().contains("read responses while you send"), "{status:?}");
    server.stop().await;
}

#[tokio::test]
async fn unread_hashes_count_with_their_fields() {
    let server = Server::start().await;
    let field = |i: u32| pb::HashField { name: i.to_string().into(), ..Default::default() };
    let hash = pb::Hash { fields: (0..10_000).map(field).collect() };
    let set = pb::SetRequest { key: "hash".into(), hash: Some(hash), ..Default::default() };
    server.cache_client().set(set).await.unwrap();
    server.cache.calls.lock().unwrap().clear();
    let mut answers = open(&server, stream::iter(numbered((0..60).map(|_| get("hash"))))).await;
    server.cache.entered.subscribe().wait_for(|entered| *entered >= 2).await.unwrap();
    for id in 1..=60 {
        let answer = answers.message().await.unwrap().unwrap();
        let Some(Res::Get(get)) = answer.result else { panic!("{answer:?}") };
        assert_eq!((answer.id, get.hash.unwrap().fields.len()), (id, 10_000));
    }
    // Each run has 4 MiB of values at most, and a field takes 64 bytes.
    let runs = calls(&server).len();
    assert!(runs > 60 / 7, "{runs} runs");
    server.stop().await;
}

#[tokio::test]
async fn a_stream_is_not_read_past_its_byte_limit() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let taken = Arc::default();
    let value = "v".repeat(100_000);
    let operations = (0..1000).map(move |_| set("a", &value));
    let requests = operations.zip(1..).map(|(operation, id)| request(id, operation));
    let mut answers = open(&server, counted(stream::iter(requests), &taken)).await;
    server.cache.entered.subscribe().wait_for(|entered| *entered == 1).await.unwrap();
    until_taken(&taken, 80).await;
    let mut cluster = server.cluster_client();
    for _ in 0..200 {
        cluster.status(pb::StatusRequest {}).await.unwrap();
    }
    // 8 MiB hold 84 requests. HTTP/2 and the client's buffers hold a few more.
    let held = taken.load(Ordering::SeqCst);
    assert!(held < 200, "{held} were taken while the first was on its way");
    server.cache.gate.close();
    for id in 1..=1000 {
        let answer = answers.message().await.unwrap().unwrap();
        assert!(answer.id == id && matches!(answer.result, Some(Res::Set(_))), "{answer:?}");
    }
    assert!(answers.message().await.unwrap().is_none());
    server.stop().await;
}

#[tokio::test]
async fn a_stopping_node_answers_accepted_requests_and_rejects_the_rest() {
    let mut server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let (requests, sent) = mpsc::channel(8);
    let mut answers = open(&server, ReceiverStream::new(sent)).await;
    requests.send(request(1, set("a", "1"))).await.unwrap();
    server.cache.entered.subscribe().wait_for(|entered| *entered == 1).await.unwrap();
    server.begin_stop();
    server.cache.gate.close();
    let answer = answers.message().await.unwrap().unwrap();
    assert!(answer.id == 1 && matches!(answer.result, Some(Res::Set(_))), "{answer:?}");
    let status = answers.message().await.unwrap_err();
    assert_eq!(verdict(&status), (Code::Unavailable, "SHUTDOWN".into(), "NO".into()));
    let cache = Arc::clone(&server.cache);
    // The server does not wait until the client closes the stream.
    server.stop().await;
    assert_eq!(cache.revision(), 1);
    drop(requests);
}

#[tokio::test]
async fn an_idle_stream_does_not_hold_up_a_node_that_stops() {
    let server = Node::start().await;
    let mut answers = open(&server, stream::pending()).await;
    let ended = tokio::spawn(async move { answers.message().await.unwrap_err() });
    server.stop().await;
    assert_eq!(verdict(&ended.await.unwrap()), (Code::Unavailable, "SHUTDOWN".into(), "NO".into()));
}

#[tokio::test]
async fn pipelines_are_bounded_and_one_that_is_cut_makes_room() {
    let limits = Limits { pipelines: 1, ..Limits::default() };
    let server = Server::start_with(MachineCache::gated(), limits).await;
    let (requests, sent) = mpsc::channel(8);
    let first = open(&server, ReceiverStream::new(sent)).await;
    requests.send(request(1, set("a", "1"))).await.unwrap();
    server.cache.entered.subscribe().wait_for(|entered| *entered == 1).await.unwrap();
    let refused = server.cache_client().pipeline(stream::empty()).await.unwrap_err();
    assert_eq!(
        verdict(&refused),
        (Code::ResourceExhausted, "RESOURCE_EXHAUSTED".into(), "NO".into())
    );
    // Drops both directions, which resets the stream while its write is in flight.
    drop((first, requests));
    server.cache.gate.close();
    while server.cache_client().pipeline(stream::empty()).await.is_err() {
        tokio::task::yield_now().await;
    }
    let metrics = server.metrics.encode();
    let cancelled = "larder_requests_total{method=\"Pipeline\",code=\"CANCELLED\"} 1";
    assert!(metrics.contains(cancelled), "{metrics}");
    server.stop().await;
}

#[tokio::test]
async fn a_stream_waits_for_its_own_answers_when_the_node_is_full() {
    let limits = Limits { in_flight_bytes: 100_000, ..Limits::default() };
    let server = Server::start_with(MachineCache::open(), limits).await;
    let value = "v".repeat(60_000);
    let answers = exchange(&server, numbered((0..100).map(|_| set("a", &value)))).await;
    assert!(answers.iter().all(|(_, result)| matches!(result, Res::Set(_))), "{answers:?}");
    assert!(calls(&server).len() >= 50, "never more than two at once: {}", calls(&server).len());
    server.stop().await;
}

#[tokio::test]
async fn a_message_that_is_too_long_ends_the_stream_with_a_clear_error() {
    let server = Node::smallest().await;
    let long = "v".repeat(5 << 20);
    let mut answers = open(&server, stream::iter(numbered([set("a", "1"), set("b", &long)]))).await;
    assert_eq!(answers.message().await.unwrap().unwrap().id, 1);
    let status = answers.message().await.unwrap_err();
    assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
    assert!(status.message().contains("split it"), "{status:?}");
    server.stop().await;
}

#[tokio::test]
async fn a_pipeline_supports_everything_that_unary_calls_do() {
    let server = Node::start().await;
    let name = pb::CreateKeyspaceRequest { name: "other".into(), ..Default::default() };
    server.keyspaces_client().create_keyspace(name).await.unwrap();
    let opened =
        server.cache_client().open_session(pb::OpenSessionRequest::default()).await.unwrap();
    let session = |sequence| {
        Some(pb::Session { session: opened.get_ref().session, sequence, first_unacknowledged: 1 })
    };
    let set_in = |keyspace: &str, ttl_ms| {
        Op::Set(pb::SetRequest {
            key: "a".into(),
            value: keyspace.to_owned().into(),
            keyspace: keyspace.into(),
            ttl_ms,
            ..Default::default()
        })
    };
    let get_in = |keyspace: &str| {
        Op::Get(pb::GetRequest { key: "a".into(), keyspace: keyspace.into(), ..Default::default() })
    };
    let once = |sequence| {
        Op::Increment(pb::IncrementRequest {
            key: "n".into(),
            delta: 1,
            session: session(sequence),
            ..Default::default()
        })
    };
    let touch = Op::Touch(pb::TouchRequest {
        key: "a".into(),
        change: Some(pb::touch_request::Change::Remove(true)),
        return_value: true,
        ..Default::default()
    });
    let compare = pb::Compare {
        key: "n".into(),
        test: Some(pb::compare::Test::Value("1".into())),
        ..Default::default()
    };
    let one = |operation| vec![pb::BatchOperation { operation: Some(operation) }];
    let txn = Op::Txn(pb::TxnRequest {
        compares: vec![compare],
        then: one(pb::batch_operation::Operation::Get(pb::GetRequest {
            key: "a".into(),
            ..Default::default()
        })),
        ..Default::default()
    });
    let other_kind = Op::Delete(pb::DeleteRequest {
        key: "n".into(),
        session: session(1),
        ..Default::default()
    });
    let answers = exchange(
        &server,
        numbered([
            set_in("", Some(100_000)),
            set_in("other", None),
            get_in("default"),
            get_in("other"),
            get_in("none"),
            touch,
            once(1),
            once(1),
            txn,
            other_kind,
            once(2),
        ]),
    )
    .await;
    let results: Vec<_> = answers.into_iter().map(|(_, result)| result).collect();
    assert!(
        matches!(&results[2], Res::Get(get) if get.value.is_empty() && get.ttl_ms.is_some()),
        "{results:?}"
    );
    assert!(matches!(&results[3], Res::Get(get) if get.value == "other"), "{results:?}");
    assert_eq!(error(&results[4]).reason, "NO_KEYSPACE");
    assert!(
        matches!(&results[5], Res::Touch(touch) if touch.found && touch.ttl_ms.is_none()),
        "{results:?}"
    );
    for once in &results[6..8] {
        assert!(matches!(once, Res::Increment(sum) if sum.value == 1), "{results:?}");
    }
    let Res::Txn(txn) = &results[8] else { panic!("{results:?}") };
    assert!(txn.succeeded && txn.results.len() == 1);
    assert!(error(&results[9]).message.contains("another operation"), "{results:?}");
    assert!(matches!(&results[10], Res::Increment(sum) if sum.value == 2), "{results:?}");
    server.stop().await;
}
