//! gRPC clients and hashes that outgrow one value. Clients of the first release know only Get, Scan
//! and Watch of whole hashes.

use bytes::Bytes;
use larder::proto::v1::{self as pb, ChangeReason, edit_request::Edit};
use tonic::Code;

use super::{node::Node, ports::Ports, support::verdict};

const HASH: i32 = pb::ElementsType::Hash as i32;

fn name(number: usize) -> Bytes {
    // Not in the order of their bytes.
    format!("{}-{number}", number % 7).into()
}

/// Sets fields of 1 KB, or removes them.
async fn edit(server: &Ports, fields: std::ops::Range<usize>, sets: bool) -> Option<i64> {
    let element = |number| match sets {
        true => pb::Element { name: name(number), value: vec![b'x'; 1000].into(), score: 0.0 },
        false => pb::Element { value: name(number), ..Default::default() },
    };
    let list = pb::ElementList { elements: fields.map(element).collect() };
    let edit = Some(if sets { Edit::Add(list) } else { Edit::Remove(list) });
    let request = pb::EditRequest { key: "jobs".into(), r#type: HASH, edit, ..Default::default() };
    server.cache_client().edit(request).await.unwrap().into_inner().number
}

fn names(hash: Option<pb::Hash>) -> Vec<Bytes> {
    hash.unwrap().fields.into_iter().map(|field| field.name).collect()
}

async fn get(server: &Ports) -> Result<Vec<Bytes>, tonic::Status> {
    let request = pb::GetRequest { key: "jobs".into(), ..Default::default() };
    Ok(names(server.cache_client().get(request).await?.into_inner().hash))
}

async fn scan(server: &Ports, elements: bool) -> Result<Vec<pb::Entry>, tonic::Status> {
    let request = pb::ScanRequest { elements, ..Default::default() };
    let mut chunks = server.cache_client().scan(request).await?.into_inner();
    let mut entries = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        entries.extend(chunk.entries);
    }
    Ok(entries)
}

#[tokio::test]
async fn older_clients_read_a_large_hash_in_its_order() {
    let server = Node::start().await;
    assert_eq!(edit(&server, 0..500, true).await, Some(500));
    let all: Vec<_> = (0..500).map(name).collect();
    assert_eq!(get(&server).await.unwrap(), all);
    let entries = scan(&server, false).await.unwrap();
    assert_eq!(names(entries[0].hash.clone()), all);

    let range = pb::WatchRange { key: "jobs".into(), ..Default::default() };
    let watch = pb::WatchRequest { ranges: vec![range], previous: true, ..Default::default() };
    let mut stream = server.cache_client().watch(watch).await.unwrap().into_inner();
    stream.message().await.unwrap();
    assert_eq!(edit(&server, 3..499, false).await, Some(496));
    let change = loop {
        if let Some(change) = stream.message().await.unwrap().unwrap().changes.pop() {
            break change;
        }
    };
    assert_eq!((change.reason(), change.previous), (ChangeReason::Set, None));
    assert!(change.previous_omitted);
    let left = [0, 1, 2, 499].map(name);
    assert_eq!(names(change.entry.unwrap().hash), left);
    assert_eq!(get(&server).await.unwrap(), left);
    server.stop().await;
}

#[tokio::test]
async fn a_hash_that_is_written_at_once_keeps_its_order() {
    let server = Node::start().await;
    let field = |number| pb::Element { name: name(number), ..Default::default() };
    let elements = pb::Elements { r#type: HASH, elements: (0..100).map(field).collect() };
    let elements = Some(elements);
    let set = pb::SetRequest { key: "jobs".into(), elements, ..Default::default() };
    server.cache_client().set(set).await.unwrap();
    assert_eq!(get(&server).await.unwrap(), (0..100).map(name).collect::<Vec<_>>());
    server.stop().await;
}

#[tokio::test]
async fn a_hash_above_1_mib_is_read_in_parts() {
    let server = Node::start().await;
    for part in 0..3 {
        assert_eq!(edit(&server, part * 1000..(part + 1) * 1000, true).await, Some(1000));
    }
    let refused = get(&server).await.unwrap_err();
    let (code, reason, _) = verdict(&refused);
    assert_eq!((code, &*reason), (Code::FailedPrecondition, "HASH_TOO_LARGE"));
    assert_eq!(scan(&server, false).await.unwrap_err().code(), Code::Unimplemented);
    let entries = scan(&server, true).await.unwrap();
    assert!(entries.len() > 2 && entries.iter().all(|entry| entry.key == "jobs"));
    let parts = entries.into_iter().flat_map(|entry| entry.elements.unwrap().elements);
    assert!(parts.map(|field| field.name).eq((0..3000).map(name)));
    server.stop().await;
}
