//! Each limit of a request, tested just below, at, and just above its value.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, stream};
use larder::{
    api::grpc::Limits,
    proto::v1::{self as pb, batch_operation::Operation as Op},
};
use tonic::{Code, Status};

use super::{node::Node, ports::Ports, support::verdict};

async fn fixed(server: &Ports) -> BTreeMap<String, u64> {
    let limits =
        server.keyspaces_client().get_limits(pb::GetLimitsRequest {}).await.unwrap().into_inner();
    limits.fixed.into_iter().map(|limit| (limit.name, limit.value)).collect()
}

fn bytes(count: u64) -> Bytes {
    vec![b'x'; count as usize].into()
}

fn set(key: Bytes, value: Bytes) -> pb::SetRequest {
    pb::SetRequest { key, value, ..Default::default() }
}

fn one(operation: Op) -> pb::BatchOperation {
    pb::BatchOperation { operation: Some(operation) }
}

/// Sets whose keys and values have `total` bytes together.
fn sets(total: u64) -> Vec<pb::BatchOperation> {
    let mut left = total;
    let mut operations = Vec::new();
    while left > 0 {
        let size = left.min(1024 * 1024);
        operations.push(one(Op::Set(set("k".into(), bytes(size - 1)))));
        left -= size;
    }
    operations
}

/// Sends a request of this size in bytes, or with this number of parts.
async fn send(server: &Ports, limit: &str, size: u64) -> Result<(), Status> {
    let mut client = server.cache_client();
    match limit {
        "key_bytes" => client.set(set(bytes(size), Bytes::new())).await.map(drop),
        "value_bytes" => client.set(set("k".into(), bytes(size))).await.map(drop),
        "ttl_ms" => {
            let ttl_ms = Some(size as i64);
            client.set(pb::SetRequest { ttl_ms, ..set("k".into(), Bytes::new()) }).await.map(drop)
        }
        "batch_operations" => {
            let operations = vec![one(Op::Set(set("k".into(), Bytes::new()))); size as usize];
            client.batch(pb::BatchRequest { operations, ..Default::default() }).await.map(drop)
        }
        "batch_bytes" => client
            .batch(pb::BatchRequest { operations: sets(size), ..Default::default() })
            .await
            .map(drop),
        "batch_previous" => {
            let set = pb::SetRequest { return_previous: true, ..set("k".into(), Bytes::new()) };
            let operations = vec![one(Op::Set(set)); size as usize];
            client.batch(pb::BatchRequest { operations, ..Default::default() }).await.map(drop)
        }
        "txn_operations" => {
            let otherwise = vec![one(Op::Set(set("k".into(), Bytes::new()))); size as usize];
            client.txn(pb::TxnRequest { otherwise, ..Default::default() }).await.map(drop)
        }
        "txn_bytes" => {
            client.txn(pb::TxnRequest { then: sets(size), ..Default::default() }).await.map(drop)
        }
        "scan_page" => client
            .scan(pb::ScanRequest { page: true, limit: size, ..Default::default() })
            .await
            .map(drop),
        "keyspace_name_bytes" => {
            let name = "n".repeat(size as usize);
            let create = pb::CreateKeyspaceRequest { name, ..Default::default() };
            server.keyspaces_client().create_keyspace(create).await.map(drop)
        }
        "session_idle_ms" => {
            client.open_session(pb::OpenSessionRequest { idle_ms: size as i64 }).await.map(drop)
        }
        other => panic!("no test sends {other}"),
    }
}

#[tokio::test]
async fn every_limit_is_exact_to_the_byte() {
    let server = Node::start().await;
    let fixed = fixed(&server).await;
    for (name, in_sentence) in [
        ("key_bytes", true),
        ("value_bytes", true),
        ("ttl_ms", true),
        ("batch_operations", true),
        ("batch_bytes", true),
        ("batch_previous", true),
        ("txn_operations", true),
        ("txn_bytes", true),
        ("scan_page", true),
        ("keyspace_name_bytes", true),
        ("session_idle_ms", true),
    ] {
        let limit = fixed[name];
        for size in [limit - 1, limit] {
            send(&server, name, size)
                .await
                .unwrap_or_else(|status| panic!("{name} {size}: {status:?}"));
        }
        let before = server.state_hash().await;
        let status = send(&server, name, limit + 1).await.expect_err(name);
        assert_eq!(
            verdict(&status),
            (Code::InvalidArgument, "INVALID".into(), "NO".into()),
            "{name}"
        );
        let named = status.message().contains(&limit.to_string());
        assert_eq!(named, in_sentence, "{name}: {}", status.message());
        assert_eq!(server.state_hash().await, before, "{name}: nothing is changed");
    }
    server.stop().await;
}

#[tokio::test]
async fn minimum_values_are_limits_too() {
    let server = Node::start().await;
    let least = fixed(&server).await["session_idle_least_ms"];
    for (name, least) in [
        ("key_bytes", 1),
        ("ttl_ms", 1),
        ("batch_operations", 1),
        ("txn_operations", 1),
        ("scan_page", 1),
        ("keyspace_name_bytes", 1),
        ("session_idle_ms", least),
    ] {
        send(&server, name, least).await.unwrap_or_else(|status| panic!("{name}: {status:?}"));
        let status = send(&server, name, least - 1).await.expect_err(name);
        assert_eq!(
            verdict(&status),
            (Code::InvalidArgument, "INVALID".into(), "NO".into()),
            "{name}"
        );
    }
    send(&server, "value_bytes", 0).await.expect("an empty value is a value");
    send(&server, "session_idle_ms", 0).await.expect("the default");
    server.stop().await;
}

/// The replicated state counts keyspaces and sessions.
#[tokio::test]
#[ignore = "it is slow; the long run has it"]
async fn keyspaces_are_bounded() {
    let server = Node::start().await;
    let most = fixed(&server).await["keyspaces"];
    let create = |i: u64| {
        let mut client = server.keyspaces_client();
        let create = pb::CreateKeyspaceRequest { name: format!("n{i}"), ..Default::default() };
        async move { client.create_keyspace(create).await }
    };
    // The keyspace "default" counts too.
    for i in 1..most {
        create(i).await.unwrap();
    }
    let status = create(most).await.unwrap_err();
    assert_eq!(verdict(&status), (Code::ResourceExhausted, "TOO_MANY".into(), "NO".into()));
    assert!(status.message().contains(&most.to_string()), "{status:?}");
    server.stop().await;
}

/// The node refuses them by their prefix, while the rest is on its way.
#[tokio::test]
#[ignore = "it is slow; the long run has it"]
async fn thousands_of_refused_requests_leave_their_connection_open() {
    let server = Node::smallest().await;
    let too_long = set("k".into(), bytes(fixed(&server).await["request_bytes"]));
    let client = server.cache_client();
    let refused = stream::repeat(too_long).take(3000).map(|request| {
        let mut client = client.clone();
        async move { client.set(request).await.unwrap_err() }
    });
    let mut refused = refused.buffer_unordered(100);
    while let Some(status) = refused.next().await {
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }
    server.stop().await;
}

#[tokio::test]
async fn documented_limits_and_reported_limits_are_the_same() {
    let limits = Limits { scans: 7, in_flight_bytes: 70_000, ..Limits::default() };
    let server = Node::start_with(limits).await;
    let fixed = fixed(&server).await;
    assert_eq!((fixed["scans"], fixed["in_flight_bytes"]), (7, 70_000), "as this node was started");
    let text = std::fs::read_to_string("docs/limits.md").unwrap();
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    let documented: Vec<&str> = rows.map(|(name, _)| name).collect();
    let mut sorted = documented.clone();
    sorted.sort_unstable();
    assert_eq!(sorted, fixed.keys().collect::<Vec<_>>());
    server.stop().await;
}

/// The value of a cell such as "4,032 KiB"; `None` if the cell is a formula.
fn figure(cell: &str) -> Option<u64> {
    let (number, unit) = cell.split_once(' ').unwrap_or((cell, ""));
    let factor: u64 = match unit {
        "" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "s" => 1000,
        "hour" | "hours" => 3_600_000,
        "years" => 366 * 24 * 3_600_000,
        _ => return None,
    };
    Some(number.replace(',', "").parse::<u64>().ok()? * factor)
}

#[tokio::test]
async fn documented_figures_are_those_of_a_node() {
    let server = Node::start().await;
    let fixed = fixed(&server).await;
    let page = std::fs::read_to_string("docs/limits.md").unwrap();
    let mut compared = 0;
    for (name, cells) in page.lines().filter_map(|row| row.strip_prefix("| `")?.split_once("` | "))
    {
        if let Some(documented) = cells.split(" |").next().and_then(figure) {
            assert_eq!(documented, fixed[name], "`{name}` in docs/limits.md");
            compared += 1;
        }
    }
    assert!(compared >= 28, "only {compared} rows of docs/limits.md have a figure");
    let calls = format!("serves {} calls at a time", fixed["streams_per_connection"]);
    let parts = format!("at most {} nested messages", fixed["request_parts"]);
    for (file, sentence) in [("cache", &calls), ("lock", &calls), ("cache", &parts)] {
        let text = std::fs::read_to_string(format!("proto/larder/v1/{file}.proto")).unwrap();
        assert!(text.replace(',', "").contains(sentence), "{file}.proto lacks `{sentence}`");
    }
    server.stop().await;
}
