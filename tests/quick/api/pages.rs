//! Pages of a scan: all show the same revision, or the call fails with an explicit error.

use larder::{api::grpc::Limits, proto::v1 as pb};
use tonic::{Code, Status};

use super::{
    node::Node,
    ports::Ports,
    support::{MachineCache, Server, verdict},
};

const KEYS: usize = 25;

fn key(i: usize) -> String {
    format!("k/{i:04}")
}

async fn set(server: &Ports, key: String, value: &str, ttl_ms: Option<i64>) {
    let request = pb::SetRequest {
        key: key.into(),
        value: value.to_owned().into(),
        ttl_ms,
        ..Default::default()
    };
    server.cache_client().set(request).await.unwrap();
}

async fn filled() -> Node {
    let server = Node::start().await;
    fill(&server).await;
    server
}

async fn fill(server: &Ports) {
    for i in 0..KEYS {
        set(server, key(i), "old", None).await;
    }
}

fn first(limit: u64) -> pb::ScanRequest {
    pb::ScanRequest { prefix: "k/".into(), limit, page: true, ..Default::default() }
}

struct Page {
    keys: Vec<String>,
    values: Vec<bytes::Bytes>,
    header: pb::ResponseHeader,
    next: bytes::Bytes,
}

async fn page(server: &Ports, request: pb::ScanRequest) -> Result<Page, Status> {
    let mut stream = server.cache_client().scan(request).await?.into_inner();
    let (mut keys, mut values, mut last) = (Vec::new(), Vec::new(), None);
    while let Some(chunk) = stream.message().await? {
        for entry in &chunk.entries {
            keys.push(String::from_utf8(entry.key.to_vec()).unwrap());
            values.push(entry.value.clone());
        }
        assert!(chunk.done || chunk.next_page_token.is_empty(), "only the last chunk has a token");
        last = Some(chunk);
    }
    let last = last.unwrap();
    assert!(last.done);
    Ok(Page { keys, values, header: last.header.unwrap(), next: last.next_page_token })
}

fn expired(status: &Status) {
    assert_eq!(verdict(status), (Code::Aborted, "PAGE_EXPIRED".into(), "NO".into()), "{status:?}");
    assert!(status.message().contains("start a new scan"), "{status:?}");
}

#[tokio::test]
async fn all_pages_are_at_one_revision_while_writes_go_on() {
    let server = filled().await;
    for reverse in [false, true] {
        let mut request = pb::ScanRequest { reverse, ..first(7) };
        let (mut keys, mut pages, mut revision) = (Vec::new(), 0, None);
        let before = server.revision();
        loop {
            let page = page(&server, request.clone()).await.unwrap();
            assert_eq!(*revision.get_or_insert(page.header.revision), page.header.revision);
            assert_eq!(page.header.revision, before);
            assert!(page.values.iter().all(|value| if reverse {
                value == "new"
            } else {
                value == "old"
            }));
            keys.extend(page.keys);
            pages += 1;
            if page.next.is_empty() {
                break;
            }
            request.page_token = page.next;
            // Changes, adds and removes keys that the next pages would show.
            for i in 0..KEYS {
                set(&server, key(i), "new", None).await;
            }
            set(&server, format!("k/{:04}x{pages}{reverse}", KEYS / 2), "new", None).await;
        }
        assert_eq!(pages, 4);
        let mut expected: Vec<String> = (0..KEYS).map(key).collect();
        if reverse {
            expected.extend((1..4).map(|page| format!("k/0012x{page}false")));
            expected.sort();
            expected.reverse();
        }
        assert_eq!(keys, expected);
    }
    server.stop().await;
}

#[tokio::test]
async fn pages_end_where_the_keys_end() {
    let server = filled().await;
    for (limit, sizes) in
        [(25, vec![25]), (26, vec![25]), (24, vec![24, 1]), (5, vec![5; 5]), (10_000, vec![25])]
    {
        let mut request = first(limit);
        let mut got = Vec::new();
        loop {
            let page = page(&server, request.clone()).await.unwrap();
            got.push(page.keys.len());
            if page.next.is_empty() {
                break;
            }
            request.page_token = page.next;
        }
        assert_eq!(got, sizes, "{limit}");
    }
    let none =
        page(&server, pb::ScanRequest { prefix: "nothing".into(), ..first(5) }).await.unwrap();
    assert!(none.keys.is_empty() && none.next.is_empty());
    // A limit without `page` returns no token.
    let limited = page(&server, pb::ScanRequest { page: false, ..first(5) }).await.unwrap();
    assert!(limited.keys.len() == 5 && limited.next.is_empty());
    server.stop().await;
}

#[tokio::test]
async fn a_page_is_cut_by_every_bound_and_begins_after_the_last_key() {
    let server = filled().await;
    let between = pb::ScanRequest {
        start: key(3).into(),
        end: key(20).into(),
        start_after: key(4).into(),
        keys_only: true,
        ..first(6)
    };
    let one = page(&server, between.clone()).await.unwrap();
    assert_eq!(one.keys, (5..11).map(key).collect::<Vec<_>>());
    assert!(one.values.iter().all(|value| value.is_empty()));
    let two =
        page(&server, pb::ScanRequest { page_token: one.next, ..between.clone() }).await.unwrap();
    assert_eq!(two.keys, (11..17).map(key).collect::<Vec<_>>());
    let three = page(&server, pb::ScanRequest { page_token: two.next, ..between }).await.unwrap();
    assert_eq!((three.keys, three.next.len()), ((17..20).map(key).collect::<Vec<_>>(), 0));
    server.stop().await;
}

#[tokio::test]
async fn all_pages_show_the_time_of_the_first() {
    let server = filled().await;
    set(&server, key(KEYS), "brief", Some(50)).await;
    let request = first(KEYS as u64);
    let one = page(&server, request.clone()).await.unwrap();
    server.pass(1000).await;
    let next = pb::ScanRequest { page_token: one.next, ..request.clone() };
    let two = page(&server, next).await.unwrap();
    assert_eq!(
        (two.keys, two.header.clock_ms),
        (vec![key(KEYS)], one.header.clock_ms),
        "it lived then"
    );
    assert!(page(&server, request).await.unwrap().next.is_empty(), "it does not now");
    server.stop().await;
}

#[tokio::test]
async fn a_token_of_another_scan_and_a_damaged_one_are_refused() {
    let server = Server::start().await;
    fill(&server).await;
    let token = page(&server, first(5)).await.unwrap().next;
    let with = |request: pb::ScanRequest| pb::ScanRequest { page_token: token.clone(), ..request };
    let others = [
        pb::ScanRequest { prefix: "k".into(), ..first(5) },
        pb::ScanRequest { start: "k/".into(), ..first(5) },
        pb::ScanRequest { end: "l".into(), ..first(5) },
        pb::ScanRequest { start_after: "k/".into(), ..first(5) },
        pb::ScanRequest { reverse: true, ..first(5) },
        pb::ScanRequest { keys_only: true, ..first(5) },
        pb::ScanRequest { keyspace: "other".into(), ..first(5) },
        first(6),
    ];
    for other in others {
        let status =
            page(&server, with(other.clone())).await.map(|_| ()).expect_err(&format!("{other:?}"));
        assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
        assert!(status.message().contains("another scan"), "{status:?}");
    }
    for bit in 0..token.len() * 8 {
        let mut damaged = token.to_vec();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let request = pb::ScanRequest { page_token: damaged.into(), ..first(5) };
        let status = page(&server, request).await.map(|_| ()).expect_err("it is damaged");
        assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
    }
    let read =
        Some(pb::ReadOptions { consistency: pb::Consistency::Local.into(), ..Default::default() });
    let same = with(pb::ScanRequest { read, keyspace: "default".into(), ..first(5) });
    assert_eq!(page(&server, same).await.unwrap().keys[0], key(5), "`read` is not looked at");
    // The token belongs to another cluster.
    *server.cluster.cluster_id.lock().unwrap() = "ff".repeat(16);
    let other = Server::start_as(&server, MachineCache::copy(&server.cache)).await;
    let status = page(&other, with(first(5)))
        .await
        .map(|_| ())
        .expect_err("the token is from another cluster");
    assert!(status.message().contains("another scan"), "{status:?}");
    other.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn a_page_is_served_by_another_node_as_long_as_nothing_changes() {
    let server = Server::start().await;
    fill(&server).await;
    let brief = key(KEYS);
    set(&server, brief.clone(), "brief", Some(50)).await;
    let request = first(KEYS as u64);
    let token = page(&server, request.clone()).await.unwrap().next;
    let next = || pb::ScanRequest { page_token: token.clone(), ..request.clone() };
    let other = Server::start_as(&server, server.cache.copy()).await;
    let two = page(&other, next()).await.unwrap();
    assert_eq!(two.keys, [brief]);
    let calls = other.cache.calls.lock().unwrap().clone();
    assert!(
        calls[0].0.starts_with(&format!("read Local {{ min_revision: {}", KEYS + 1)),
        "{calls:?}"
    );
    set(&other, "unrelated".into(), "x", None).await;
    expired(&page(&other, next()).await.map(|_| ()).unwrap_err());
    assert_eq!(
        page(&server, next()).await.unwrap().keys.len(),
        1,
        "the node that issued the token knows it"
    );
    other.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn a_page_fails_once_its_view_made_room_for_newer_ones() {
    let server = filled().await;
    let token = page(&server, first(5)).await.unwrap().next;
    let next = || pb::ScanRequest { page_token: token.clone(), ..first(5) };
    let others = |count: usize| {
        let server = &server;
        async move {
            for i in 0..count {
                set(server, format!("other/{i}"), "x", None).await;
                assert!(!page(server, first(5)).await.unwrap().next.is_empty());
            }
        }
    };
    others(15).await;
    page(&server, next()).await.expect("sixteen are kept");
    others(15).await;
    page(&server, next()).await.expect("the use counted");
    others(16).await;
    expired(&page(&server, next()).await.map(|_| ()).unwrap_err());
    server.stop().await;
}

#[tokio::test]
async fn a_view_that_retains_too_much_memory_expires() {
    let limits = Limits { scan_view_bytes: 50_000, ..Limits::default() };
    let server = Node::start_with(limits).await;
    for i in 0..KEYS {
        set(&server, key(i), &"old".repeat(1000), None).await;
    }
    let token = page(&server, first(5)).await.unwrap().next;
    let next = || pb::ScanRequest { page_token: token.clone(), ..first(5) };
    set(&server, key(7), "new", None).await;
    assert_eq!(page(&server, next()).await.unwrap().values[2], "old".repeat(1000));
    for i in 0..KEYS {
        set(&server, key(i), "new", None).await;
    }
    let status = loop {
        // The server drops the view shortly after the limit is passed.
        match page(&server, next()).await {
            Ok(page) => assert_eq!(page.values[2], "old".repeat(1000)),
            Err(status) => break status,
        }
    };
    expired(&status);
    server.stop().await;
}

/// Creates a keyspace with four keys.
async fn create(server: &Ports, name: &str) {
    let create = pb::CreateKeyspaceRequest { name: name.into(), ..Default::default() };
    server.keyspaces_client().create_keyspace(create).await.unwrap();
    for i in 0..4 {
        let request =
            pb::SetRequest { key: key(i).into(), keyspace: name.into(), ..Default::default() };
        server.cache_client().set(request).await.unwrap();
    }
}

#[tokio::test]
async fn a_dropped_keyspace_ends_its_scans() {
    let server = filled().await;
    create(&server, "a").await;
    let request = || pb::ScanRequest { keyspace: "a".into(), ..first(3) };
    let token = page(&server, request()).await.unwrap().next;
    let next = || pb::ScanRequest { page_token: token.clone(), ..request() };
    assert_eq!(page(&server, next()).await.unwrap().keys, [key(3)]);
    let drop = pb::DropKeyspaceRequest { name: "a".into() };
    server.keyspaces_client().drop_keyspace(drop).await.unwrap();
    let status = page(&server, next()).await.map(|_| ()).unwrap_err();
    assert_eq!(verdict(&status), (Code::NotFound, "NO_KEYSPACE".into(), "NO".into()));
    create(&server, "a").await;
    expired(&page(&server, next()).await.map(|_| ()).unwrap_err());
    server.stop().await;
}

#[tokio::test]
async fn a_forged_token_reads_no_other_keyspace() {
    let server = filled().await;
    create(&server, "secret").await;
    let token = page(&server, first(2)).await.unwrap().next;
    // The keyspace's number follows the version, the revision and the clock.
    let mut forged = token[..token.len() - 4].to_vec();
    assert_eq!(forged[17..21], 0_u32.to_le_bytes());
    forged[17..21].copy_from_slice(&1_u32.to_le_bytes());
    forged.extend(crc32c::crc32c(&forged).to_le_bytes());
    let next = pb::ScanRequest { page_token: forged.into(), ..first(2) };
    expired(&page(&server, next).await.map(|page| page.keys).unwrap_err());
    server.stop().await;
}

#[tokio::test]
async fn a_large_page_comes_in_chunks_and_its_scan_counts_as_one_under_way() {
    let server = Node::start_with(Limits { scans: 1, ..Limits::default() }).await;
    let value = "v".repeat(200_000);
    for i in 0..KEYS {
        set(&server, key(i), &value, None).await;
    }
    let mut stream = server.cache_client().scan(first(20)).await.unwrap().into_inner();
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.message().await.unwrap() {
        chunks.push(chunk);
    }
    assert!(chunks.len() >= 4, "4 MB in {} chunks", chunks.len());
    let (last, before) = chunks.split_last().unwrap();
    assert!(
        !last.next_page_token.is_empty()
            && before.iter().all(|chunk| chunk.next_page_token.is_empty())
    );
    drop(stream);
    let next = pb::ScanRequest { page_token: last.next_page_token.clone(), ..first(20) };
    let rest = loop {
        // The server notices with a delay that the previous stream has ended.
        match page(&server, next.clone()).await {
            Ok(rest) => break rest,
            Err(status) => assert_eq!(status.code(), Code::ResourceExhausted),
        }
        tokio::task::yield_now().await;
    };
    assert_eq!(rest.keys.len(), 5);
    server.stop().await;
}
