//! gRPC clients and values above 1 MiB. A released program takes responses of up to 4 MiB, and must
//! neither lose a value nor take it for an empty one.

use bytes::Bytes;
use larder::proto::v1::{
    self as pb, batch_operation::Operation as Step, batch_result, pipeline_request,
    pipeline_response,
};
use tonic::{Code, Request, Status};

use super::{
    node::Node,
    ports::{Options, Ports},
};

const MIB: usize = 1 << 20;
const LIST: i32 = pb::ElementsType::List as i32;

/// A node whose memory allows values of 8 MiB, and a value of that size.
async fn server() -> Node {
    let server = Node::serve(Options::default(), Some(512 << 20)).await;
    server.cache_client().set(set("large", 8 * MIB)).await.unwrap();
    server
}

fn set(key: &'static str, bytes: usize) -> pb::SetRequest {
    pb::SetRequest { key: key.into(), value: vec![7; bytes].into(), ..Default::default() }
}

fn get(key: &'static str) -> pb::GetRequest {
    pb::GetRequest { key: key.into(), ..Default::default() }
}

fn taking_any<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("larder-large-values", 1.into());
    request
}

#[track_caller]
fn assert_names_header<T>(result: Result<T, Status>, code: Code) {
    let Err(status) = result else { panic!("the response has come") };
    assert!(status.code() == code && status.message().contains("larder-large-values"), "{status}");
}

#[tokio::test]
async fn a_released_program_gets_an_error_for_that_key_only() {
    let server = server().await;
    let mut client = server.cache_client();
    client.set(set("fits", 3 * MIB)).await.unwrap();
    assert_eq!(client.get(get("fits")).await.unwrap().into_inner().value.len(), 3 * MIB);
    assert_names_header(client.get(get("large")).await, Code::InvalidArgument);

    let requests = [(1, "large"), (2, "fits")].map(|(id, key)| pb::PipelineRequest {
        id,
        operation: Some(pipeline_request::Operation::Get(get(key))),
    });
    let mut responses =
        client.pipeline(futures::stream::iter(requests)).await.unwrap().into_inner();
    let mut results = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        results.extend(response.result);
    }
    let [pipeline_response::Result::Error(error), pipeline_response::Result::Get(fits)] =
        &results[..]
    else {
        panic!("{} other results", results.len());
    };
    assert!(error.message.contains("larder-large-values") && fits.value.len() == 3 * MIB);
}

#[tokio::test]
async fn its_scan_and_its_watch_end_before_a_large_value() {
    let server = server().await;
    let mut client = server.cache_client();
    let mut chunks = client.scan(pb::ScanRequest::default()).await.unwrap().into_inner();
    assert_names_header(chunks.message().await, Code::InvalidArgument);

    let range = pb::WatchRange { key: "next".into(), ..Default::default() };
    let watch = pb::WatchRequest { ranges: vec![range], ..Default::default() };
    let mut stream = client.watch(watch).await.unwrap().into_inner();
    stream.message().await.unwrap();
    client.set(set("next", 5 * MIB)).await.unwrap();
    let end = loop {
        match stream.message().await {
            Ok(Some(response)) => assert_eq!(response.changes.len(), 0),
            end => break end,
        }
    };
    assert_names_header(end, Code::InvalidArgument);
}

#[tokio::test]
async fn its_take_leaves_the_element_for_a_new_program() {
    let server = server().await;
    let mut client = server.cache_client().max_decoding_message_size(usize::MAX);
    let value = Bytes::from(vec![7; 5 * MIB]);
    let elements = vec![pb::Element { value: value.clone(), ..Default::default() }];
    let edit = Some(pb::edit_request::Edit::Add(pb::ElementList { elements }));
    let push = pb::EditRequest { key: "list".into(), r#type: LIST, edit, ..Default::default() };
    client.edit(push).await.unwrap();
    let take = pb::TakeRequest { key: "list".into(), r#type: LIST, ..Default::default() };
    assert_eq!(client.take(take.clone()).await.unwrap_err().code(), Code::FailedPrecondition);
    let taken = client.take(taking_any(take)).await.unwrap().into_inner();
    assert!(taken.elements[0].value == value);
}

#[tokio::test]
async fn a_new_program_reads_any_size() {
    let server = server().await;
    let mut client = server.cache_client().max_decoding_message_size(usize::MAX);
    let found = client.get(taking_any(get("large"))).await.unwrap().into_inner();
    let mut chunks = client.scan(taking_any(Default::default())).await.unwrap().into_inner();
    let scanned = chunks.message().await.unwrap().unwrap().entries.remove(0);
    let swap = pb::SetRequest { return_previous: true, ..set("large", 6 * MIB) };
    let previous = client.set(taking_any(swap.clone())).await.unwrap().into_inner().previous;
    let lengths = [found.value, scanned.value, previous.unwrap().value].map(|value| value.len());
    assert_eq!(lengths, [8 * MIB; 3]);
    assert_names_header(client.set(swap).await, Code::Unknown);
}

#[tokio::test]
async fn beyond_the_limit_the_error_names_the_memory_that_would_do() {
    let server = server().await;
    for (bytes, memory) in [(8 * MIB + 1, "513Mi"), (32 * MIB, "2049Mi")] {
        let status = server.cache_client().set(set("key", bytes)).await.unwrap_err();
        assert!(status.code() == Code::InvalidArgument && status.message().ends_with(memory));
    }
}

fn steps(steps: impl IntoIterator<Item = Step>) -> Vec<pb::BatchOperation> {
    steps.into_iter().map(|step| pb::BatchOperation { operation: Some(step) }).collect()
}

fn batch(all: impl IntoIterator<Item = Step>, session: Option<pb::Session>) -> pb::BatchRequest {
    pb::BatchRequest { operations: steps(all), session, ..Default::default() }
}

fn txn(all: impl IntoIterator<Item = Step>, session: Option<pb::Session>) -> pb::TxnRequest {
    pb::TxnRequest { then: steps(all), session, ..Default::default() }
}

/// The error of each operation of a batch.
fn errors(response: pb::BatchResponse) -> Vec<Option<String>> {
    let error = |one: pb::BatchResult| match one.result.unwrap() {
        batch_result::Result::Error(error) => Some(error.message),
        _ => None,
    };
    response.results.into_iter().map(error).collect()
}

/// The first write of a new session.
async fn session(server: &Ports) -> Option<pb::Session> {
    let opened = server.cache_client().open_session(pb::OpenSessionRequest::default()).await;
    let session = opened.unwrap().into_inner().session;
    Some(pb::Session { session, sequence: 1, first_unacknowledged: 1 })
}

async fn stored_bytes(server: &Ports, key: &'static str) -> usize {
    server.cache_client().get(taking_any(get(key))).await.unwrap().into_inner().value.len()
}

/// Pushes an element of 8 MiB, and returns a Look and a Take for it.
async fn large_element(server: &Ports) -> [Step; 2] {
    let (key, r#type) = (Bytes::from("list"), LIST);
    let elements = vec![pb::Element { value: vec![7; 8 * MIB].into(), ..Default::default() }];
    let edit = Some(pb::edit_request::Edit::Add(pb::ElementList { elements }));
    let push = pb::EditRequest { key: key.clone(), r#type, edit, ..Default::default() };
    server.cache_client().edit(push).await.unwrap();
    let part = Some(pb::part::Part::Places(pb::Places { first: 0, last: 0 }));
    let look = Some(pb::look_request::Look::Part(pb::Part { part }));
    [
        Step::Look(pb::LookRequest { key: key.clone(), r#type, look, ..Default::default() }),
        Step::Take(pb::TakeRequest { key, r#type, ..Default::default() }),
    ]
}

fn swap() -> pb::SetRequest {
    pb::SetRequest { return_previous: true, ..set("large", 1) }
}

#[track_caller]
fn assert_names_get(message: &str) {
    assert!(message.contains("its own Get"), "{message}");
}

#[tokio::test]
async fn a_batch_and_a_transaction_write_a_large_value() {
    let server = server().await;
    let mut client = server.cache_client();
    for in_session in [false, true] {
        let bytes = 8 * MIB - usize::from(in_session);
        let writes = |key| [set("before", 1), set(key, bytes), set("after", 1)].map(Step::Set);
        let first = session(&server).await.filter(|_| in_session);
        let response = client.batch(batch(writes("batch"), first)).await.unwrap().into_inner();
        assert_eq!(errors(response), [None, None, None]);
        let second = session(&server).await.filter(|_| in_session);
        assert!(client.txn(txn(writes("txn"), second)).await.unwrap().into_inner().succeeded);
        for key in ["batch", "txn"] {
            assert_eq!(stored_bytes(&server, key).await, bytes);
        }
    }
    let writes = || [set("never", 1), set("txn", 8 * MIB + 1)].map(Step::Set);
    let refused = [
        client.batch(batch(writes(), None)).await.unwrap_err(),
        client.txn(txn(writes(), None)).await.unwrap_err(),
    ];
    assert!(refused.iter().all(|status| status.message().ends_with("513Mi")), "{refused:?}");
    assert_eq!(stored_bytes(&server, "never").await, 0);
}

#[tokio::test]
async fn a_batch_refuses_the_read_of_a_large_value_and_names_get() {
    let server = server().await;
    let mut client = server.cache_client();
    let [look, take] = large_element(&server).await;
    let (read, write) = (Step::Get(get("small")), Step::Set(set("small", 1)));
    for large in [Step::Get(get("large")), look, take] {
        // Reads between enough writes share their log entry.
        for others in [vec![read.clone()], vec![write.clone()], vec![write.clone(), read.clone()]] {
            let others = || others.iter().cloned().cycle().take(16);
            let request = batch(others().chain([large.clone()]).chain(others()), None);
            for request in [Request::new(request.clone()), taking_any(request)] {
                let mut errors = errors(client.batch(request).await.unwrap().into_inner());
                assert_names_get(&errors.remove(16).unwrap());
                for (index, (error, step)) in errors.iter().zip(others().cycle()).enumerate() {
                    // A refused Look counts towards the size of the response.
                    let may_fail = index >= 16 && step == read && matches!(large, Step::Look(_));
                    assert!(error.is_none() || may_fail, "{index}: {error:?}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_transaction_that_reads_a_large_value_changes_nothing_and_names_get() {
    let server = server().await;
    let [look, take] = large_element(&server).await;
    let revision = server.revision();
    for large in [Step::Get(get("large")), Step::Set(swap()), look, take] {
        for session in [None, session(&server).await] {
            let request = txn([Step::Set(set("small", 1)), large.clone()], session);
            let Err(status) = server.cache_client().txn(taking_any(request)).await else {
                panic!("the response has come");
            };
            assert_eq!(status.code(), Code::FailedPrecondition);
            assert_names_get(status.message());
        }
    }
    assert_eq!(server.revision(), revision);
}

#[tokio::test]
async fn a_session_refuses_to_return_a_large_value_and_names_get() {
    let server = server().await;
    let mut client = server.cache_client();
    let [_, Step::Take(take)] = large_element(&server).await else { unreachable!() };
    let revision = server.revision();
    let alone = pb::SetRequest { session: session(&server).await, ..swap() };
    assert_names_get(client.set(taking_any(alone)).await.map(drop).unwrap_err().message());
    let alone = pb::TakeRequest { session: session(&server).await, ..take.clone() };
    assert_names_get(client.take(taking_any(alone)).await.map(drop).unwrap_err().message());
    for large in [Step::Set(swap()), Step::Take(take)] {
        let request = taking_any(batch([large], session(&server).await));
        let mut errors = errors(client.batch(request).await.unwrap().into_inner());
        assert_names_get(&errors.remove(0).unwrap());
    }
    assert_eq!(server.revision(), revision);
}

#[tokio::test]
async fn a_batch_in_a_session_takes_an_element_of_1_mib() {
    let server = server().await;
    let (key, r#type) = (Bytes::from("list"), LIST);
    let elements = vec![pb::Element { value: vec![7; MIB].into(), ..Default::default() }];
    let edit = Some(pb::edit_request::Edit::Add(pb::ElementList { elements }));
    let push = pb::EditRequest { key: key.clone(), r#type, edit, ..Default::default() };
    let take = pb::TakeRequest { key, r#type, ..Default::default() };
    let request = batch([Step::Edit(push), Step::Take(take)], session(&server).await);
    let mut results = server.cache_client().batch(request).await.unwrap().into_inner().results;
    let Some(batch_result::Result::Elements(taken)) = results.remove(1).result else {
        panic!("the Take has failed");
    };
    assert_eq!(taken.elements[0].value.len(), MIB);
}

#[tokio::test]
async fn a_pipeline_refuses_only_the_value_beyond_the_limit() {
    let server = Node::smallest().await;
    let writes = [1, 1, 3 * MIB, 1, 3 * MIB, 1].map(|bytes| set("key", bytes));
    let requests = (1..).zip(writes).map(|(id, write)| pb::PipelineRequest {
        id,
        operation: Some(pipeline_request::Operation::Set(write)),
    });
    let mut responses =
        server.cache_client().pipeline(futures::stream::iter(requests)).await.unwrap().into_inner();
    let mut refused = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        if let Some(pipeline_response::Result::Error(_)) = response.result {
            refused.push(response.id);
        }
    }
    assert_eq!(refused, [3, 5]);
}
