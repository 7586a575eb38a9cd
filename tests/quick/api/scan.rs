//! Scans: every chunk shows the same revision, the last one is marked, and open views are limited.

use bytes::Bytes;
use larder::api::grpc::Limits;
use larder::proto::v1 as pb;
use tonic::Code;

use super::{node::Node, ports::Ports, support::verdict};

const KEYS: usize = 300;

async fn filled(limits: Limits) -> Node {
    let server = Node::start_with(limits).await;
    let mut client = server.cache_client();
    for i in 0..KEYS {
        let value = Bytes::from(vec![i as u8; 30_000]);
        let set = pb::SetRequest { key: format!("k/{i:04}").into(), value, ..Default::default() };
        client.set(set).await.unwrap();
    }
    client.set(pb::SetRequest { key: "other".into(), ..Default::default() }).await.unwrap();
    server
}

async fn scan(server: &Ports, request: pb::ScanRequest) -> Vec<pb::ScanResponse> {
    let mut stream = server.cache_client().scan(request).await.unwrap().into_inner();
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.message().await.unwrap() {
        let header = chunk.header.as_ref().unwrap();
        assert_eq!((&header.cluster_id, header.revision), (&server.cluster_id(), KEYS as u64 + 1));
        chunks.push(chunk);
    }
    let (last, others) = chunks.split_last().unwrap();
    assert!(last.done && others.iter().all(|chunk| !chunk.done));
    chunks
}

fn keys(chunks: &[pb::ScanResponse]) -> Vec<String> {
    let entries = chunks.iter().flat_map(|chunk| &chunk.entries);
    entries.map(|entry| String::from_utf8(entry.key.to_vec()).unwrap()).collect()
}

fn all_keys() -> impl DoubleEndedIterator<Item = String> {
    (0..KEYS).map(|i| format!("k/{i:04}"))
}

#[tokio::test]
async fn a_scan_is_chunked_ordered_and_complete() {
    let server = filled(Limits::default()).await;
    let prefix = || pb::ScanRequest { prefix: "k/".into(), ..Default::default() };
    let chunks = scan(&server, prefix()).await;
    assert!(chunks.len() >= 9, "9 MB in {} chunks", chunks.len());
    for chunk in &chunks {
        let bytes: usize =
            chunk.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum();
        assert!(bytes <= 1024 * 1024, "{bytes}");
    }
    assert!(keys(&chunks).into_iter().eq(all_keys()));
    let entry = &chunks[0].entries[7];
    assert_eq!((entry.version, &entry.value[..]), (8, &[7; 30_000][..]));

    let rest = scan(&server, pb::ScanRequest { start_after: "k/0289".into(), ..prefix() }).await;
    assert!(keys(&rest).into_iter().eq(all_keys().skip(290)));
    let first = scan(&server, pb::ScanRequest { limit: 5, keys_only: true, ..prefix() }).await;
    assert!(keys(&first).into_iter().eq(all_keys().take(5)));
    assert!(first[0].entries.iter().all(|entry| entry.value.is_empty() && entry.version > 0));
    let none =
        scan(&server, pb::ScanRequest { prefix: "nothing".into(), ..Default::default() }).await;
    assert_eq!((none.len(), none[0].entries.len()), (1, 0));
    let everything = scan(&server, pb::ScanRequest::default()).await;
    assert_eq!(keys(&everything).len(), KEYS + 1);
    server.stop().await;
}

#[tokio::test]
async fn concurrent_scans_are_limited_and_a_dropped_one_makes_room() {
    let server = filled(Limits { scans: 1, ..Limits::default() }).await;
    let request = || pb::ScanRequest::default();
    let held = server.cache_client().scan(request()).await.unwrap();
    let status = server.cache_client().scan(request()).await.unwrap_err();
    assert_eq!(
        verdict(&status),
        (Code::ResourceExhausted, "RESOURCE_EXHAUSTED".into(), "NO".into())
    );
    assert!(status.message().contains("limit of 1 scans"), "{status:?}");
    drop(held);
    // The server notices the dropped scan with a delay.
    while server.cache_client().scan(request()).await.is_err() {
        tokio::task::yield_now().await;
    }
    server.stop().await;
}

#[tokio::test]
async fn an_unread_scan_is_cut_off_after_too_many_writes() {
    let server = filled(Limits { scan_view_bytes: 1_000_000, ..Limits::default() }).await;
    let mut stream =
        server.cache_client().scan(pb::ScanRequest::default()).await.unwrap().into_inner();
    assert!(!stream.message().await.unwrap().unwrap().done);
    for i in 0..50 {
        let value = Bytes::from(vec![1; 30_000]);
        let set = pb::SetRequest { key: format!("k/{i:04}").into(), value, ..Default::default() };
        server.cache_client().set(set).await.unwrap();
    }
    let status = loop {
        match stream.message().await {
            Ok(chunk) => {
                assert!(!chunk.expect("a scan that is cut off must not look complete").done)
            }
            Err(status) => break status,
        }
    };
    assert_eq!(verdict(&status), (Code::Aborted, "PAGE_EXPIRED".into(), "NO".into()));
    assert!(status.message().contains("too much was written"), "{status:?}");
    server.stop().await;
}
