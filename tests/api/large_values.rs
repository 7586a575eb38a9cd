//! gRPC clients and values above 1 MiB. A released program takes responses of up to 4 MiB, and must
//! neither lose a value nor take it for an empty one.

use bytes::Bytes;
use larder::{
    proto::v1::{self as pb, pipeline_request, pipeline_response},
    state::{Command, Operation},
};
use tonic::{Code, Request, Status};

use super::support::{MachineCache, Server};

const MIB: usize = 1 << 20;
const LIST: i32 = pb::ElementsType::List as i32;

/// A server with a limit of 8 MiB, and a value of that size.
async fn server() -> Server {
    let cache = MachineCache::open();
    cache.behind_its_back(Command::new(Operation::SetValueLimit(8 << 20)));
    let server = Server::start_with(cache, Default::default()).await;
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
