//! Watches: every change once and in order, from any position that is still kept.

use bytes::Bytes;
use larder::{
    proto::v1::{self as pb, ChangeReason, batch_operation::Operation as Op},
    state::{Command, Operation, Policy},
};
use tonic::{Code, Streaming};

use super::{
    node::Node,
    ports::Ports,
    support::{MachineCache, Server, verdict},
};

fn keys(prefix: &'static str) -> pb::WatchRequest {
    let range = pb::WatchRange { prefix: prefix.into(), ..Default::default() };
    pb::WatchRequest { ranges: vec![range], previous: true, ..Default::default() }
}

/// A watch that has begun. Also returns its first response.
async fn begin(
    server: &Ports,
    request: pb::WatchRequest,
) -> (Streaming<pb::WatchResponse>, pb::WatchResponse) {
    let mut stream = server.cache_client().watch(request).await.unwrap().into_inner();
    let first = stream.message().await.unwrap().unwrap();
    (stream, first)
}

async fn set(server: &Ports, key: &'static str, value: &'static str, ttl_ms: Option<i64>) {
    let (key, value) = (Bytes::from(key), Bytes::from(value));
    let set = pb::SetRequest { key, value, ttl_ms, ..Default::default() };
    server.cache_client().set(set).await.unwrap();
}

async fn delete(server: &Ports, key: &'static str) {
    let delete = pb::DeleteRequest { key: key.into(), ..Default::default() };
    server.cache_client().delete(delete).await.unwrap();
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The reason, the key, what it had before and what it has now.
fn shown(change: &pb::WatchedChange) -> String {
    let entry = change.entry.as_ref().unwrap();
    let before = change.previous.as_ref().map_or("-".into(), |before| text(&before.value));
    let now = if entry.version == 0 { "-".into() } else { text(&entry.value) };
    format!("{:?} {} {before}>{now}", change.reason(), text(&entry.key))
}

/// The next `count` changes.
async fn next(stream: &mut Streaming<pb::WatchResponse>, count: usize) -> Vec<pb::WatchedChange> {
    let mut changes = Vec::new();
    while changes.len() < count {
        changes.extend(stream.message().await.unwrap().unwrap().changes);
    }
    assert_eq!(changes.len(), count);
    changes
}

async fn refusal(server: &Ports, request: pb::WatchRequest) -> (Code, String, String) {
    match server.cache_client().watch(request).await {
        Ok(stream) => verdict(&stream.into_inner().message().await.unwrap_err()),
        Err(status) => verdict(&status),
    }
}

#[tokio::test]
async fn a_watch_gets_every_change_with_its_reason() {
    let server = Node::start().await;
    set(&server, "user:0", "old", None).await;
    let (mut stream, first) = begin(&server, keys("user:")).await;
    assert_eq!((first.changes.len(), first.position.unwrap().revision), (0, 1));
    set(&server, "user:1", "a", Some(50)).await;
    set(&server, "other", "x", None).await;
    set(&server, "user:0", "new", None).await;
    server.pass(60).await;
    delete(&server, "user:0").await;
    let changes = next(&mut stream, 4).await;
    assert_eq!(
        changes.iter().map(shown).collect::<Vec<_>>(),
        ["Set user:1 ->a", "Set user:0 old>new", "Expired user:1 a>-", "Deleted user:0 new>-"]
    );
    let revisions = changes.iter().map(|change| change.position.unwrap().revision);
    assert_eq!(revisions.collect::<Vec<_>>(), [2, 4, 5, 6]);
    assert_eq!(changes[0].keyspace, "default");
    assert!((1..=50).contains(&changes[0].entry.as_ref().unwrap().ttl_ms.unwrap()));
    server.stop().await;
}

#[tokio::test]
async fn a_watch_goes_on_after_any_change_of_a_transaction() {
    let server = Node::start().await;
    let set = |key: &'static str| pb::BatchOperation {
        operation: Some(Op::Set(pb::SetRequest { key: key.into(), ..Default::default() })),
    };
    let then = vec![set("a"), set("b"), set("c")];
    server.cache_client().txn(pb::TxnRequest { then, ..Default::default() }).await.unwrap();
    let from = |after| pb::WatchRequest { after: Some(after), ..keys("") };
    let (_, first) = begin(&server, from(pb::WatchPosition::default())).await;
    assert_eq!(first.changes.len(), 3);
    for (done, change) in first.changes.iter().enumerate() {
        let (_, rest) = begin(&server, from(change.position.unwrap())).await;
        assert_eq!(rest.changes, first.changes[done + 1..]);
    }
    let (_, rest) = begin(&server, from(first.position.unwrap())).await;
    assert!(rest.changes.is_empty());
    server.stop().await;
}

#[tokio::test]
async fn present_entries_come_first_and_then_what_changed_since() {
    let server = Node::start().await;
    set(&server, "k1", "1", None).await;
    set(&server, "k2", "2", None).await;
    let (mut stream, first) = begin(&server, pb::WatchRequest { present: true, ..keys("k") }).await;
    assert_eq!(
        first.changes.iter().map(shown).collect::<Vec<_>>(),
        ["Present k1 ->1", "Present k2 ->2"]
    );
    assert!(first.changes.iter().all(|change| change.reason() == ChangeReason::Present));
    assert_eq!(first.position.unwrap().revision, 2);
    set(&server, "k1", "3", None).await;
    assert_eq!(shown(&next(&mut stream, 1).await[0]), "Set k1 1>3");
    server.stop().await;
}

#[tokio::test]
async fn one_key_and_several_keyspaces_can_be_watched() {
    let server = Node::start().await;
    let create =
        Operation::CreateKeyspace { name: "two".into(), cap: 0, policy: Policy::default() };
    server.write(Command::new(create)).await;
    let ranges = vec![
        pb::WatchRange { key: "k".into(), ..Default::default() },
        pb::WatchRange { keyspace: "two".into(), start: "m".into(), ..Default::default() },
    ];
    let (mut stream, _) = begin(&server, pb::WatchRequest { ranges, ..Default::default() }).await;
    for (keyspace, key) in [("", "k1"), ("two", "k"), ("", "k"), ("two", "x")] {
        let keyspace = keyspace.to_owned();
        let set = pb::SetRequest { key: key.into(), keyspace, ..Default::default() };
        server.cache_client().set(set).await.unwrap();
    }
    let changes = next(&mut stream, 2).await;
    let places = changes.iter().map(|one| (&*one.keyspace, text(&one.entry.as_ref().unwrap().key)));
    assert_eq!(places.collect::<Vec<_>>(), [("default", "k".into()), ("two", "x".into())]);
    // A dropped keyspace ends the watch.
    server.write(Command { keyspace: 1, ..Command::new(Operation::DropKeyspace) }).await;
    let ended = loop {
        // Reports of the position may come first.
        if let Err(status) = stream.message().await {
            break status;
        }
    };
    assert_eq!(verdict(&ended), (Code::NotFound, "NO_KEYSPACE".into(), "NO".into()));
    server.stop().await;
}

#[tokio::test]
async fn watches_that_cannot_be_served_get_a_typed_error() {
    let server = Server::start_with(MachineCache::open(), Default::default()).await;
    set(&server, "k", "v", None).await;
    let invalid = (Code::InvalidArgument, "INVALID".to_owned(), "NO".to_owned());
    let range = pb::WatchRange::default;
    let after = |revision| Some(pb::WatchPosition { revision, ..Default::default() });
    for request in [
        pb::WatchRequest::default(),
        pb::WatchRequest { ranges: vec![range(); 65], ..Default::default() },
        pb::WatchRequest { after: after(2), ..keys("") },
        pb::WatchRequest { after: after(1), present: true, ..keys("") },
        pb::WatchRequest { ranges: vec![range(); 2], present: true, ..Default::default() },
        pb::WatchRequest {
            ranges: vec![pb::WatchRange { key: "k".into(), prefix: "k".into(), ..range() }],
            ..Default::default()
        },
        pb::WatchRequest {
            ranges: vec![pb::WatchRange { key: vec![0; 5000].into(), ..range() }],
            ..Default::default()
        },
    ] {
        assert_eq!(refusal(&server, request.clone()).await, invalid, "{request:?}");
    }
    let unknown = pb::WatchRange { keyspace: "none".into(), ..range() };
    let request = pb::WatchRequest { ranges: vec![unknown], ..Default::default() };
    assert_eq!(refusal(&server, request).await.1, "NO_KEYSPACE");

    // Only 64 bytes are kept, and so nothing.
    server.cache.set_budget(1024);
    set(&server, "k", "v", None).await;
    let missed = pb::WatchRequest { after: after(1), ..keys("") };
    assert_eq!(refusal(&server, missed).await, (Code::OutOfRange, "COMPACTED".into(), "NO".into()));
    server.stop().await;
}

#[tokio::test]
async fn a_watch_outlasts_a_history_that_only_other_keys_have_filled() {
    let server = Server::start().await;
    let create = Operation::CreateKeyspace { name: "1".into(), cap: 0, policy: Policy::AllKeys };
    server.cache.behind_its_back(Command::new(create));
    // The history has 1 MiB.
    server.cache.set_budget(16 << 20);
    let (mut idle, first) = begin(&server, keys("idle")).await;
    let mut redis = super::redis::Client::new(&server).await;
    for database in ["0", "1"] {
        redis.ask(&format!("SELECT {database}"), "+OK").await;
        for key in ["a", "z"] {
            redis.ask(&format!("SETRANGE {key} 899999 x"), ":900000").await;
        }
        redis.ask("DEL a z", ":2").await;
    }
    set(&server, "idle", "v", None).await;
    assert_eq!(shown(&next(&mut idle, 1).await[0]), "Set idle ->v");
    let resumed = |prefix| pb::WatchRequest { after: first.position, ..keys(prefix) };
    assert_eq!(shown(&begin(&server, resumed("idle")).await.1.changes[0]), "Set idle ->v");
    assert_eq!(refusal(&server, resumed("a")).await.1, "COMPACTED");
    server.stop().await;
}

#[tokio::test]
async fn a_watch_that_asks_for_collections_does_not_report_them_as_deleted() {
    let server = Node::start().await;
    let mut redis = super::redis::Client::new(&server).await;
    redis.ask("SADD q:set a", ":1").await;
    let asking = pb::WatchRequest { collections: true, present: true, ..keys("q:") };
    let (mut asking, first) = begin(&server, asking).await;
    let (mut plain, _) = begin(&server, keys("q:")).await;
    for command in ["RPUSH q:list a", "PEXPIRE q:list 99000", "DEL q:list"] {
        redis.ask(command, ":1").await;
    }
    let told = |change: &pb::WatchedChange| {
        let exists = change.entry.as_ref().unwrap().version > 0;
        (change.reason(), exists, change.is_collection, change.previous_omitted)
    };
    let changes = [first.changes, next(&mut asking, 3).await].concat();
    assert_eq!(
        changes.iter().map(told).collect::<Vec<_>>(),
        [
            (ChangeReason::Present, true, true, false),
            (ChangeReason::Elements, true, true, false),
            (ChangeReason::Touched, true, true, true),
            (ChangeReason::Deleted, false, false, true),
        ]
    );
    assert!(changes.iter().all(|change| change.entry.as_ref().unwrap().value.is_empty()));
    let as_before = next(&mut plain, 3).await.iter().map(told).collect::<Vec<_>>();
    assert_eq!(as_before, [(ChangeReason::Deleted, false, false, false); 3]);
    server.stop().await;
}

#[tokio::test]
async fn watches_leave_room_for_other_calls_on_their_channel() {
    let server = Node::start().await;
    let (mut client, mut watches) = (server.cache_client(), Vec::new());
    for _ in 0..480 {
        watches.push(client.watch(keys("user:")).await.unwrap());
    }
    let calls = async {
        let refused = client.watch(keys("user:")).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(refused.message().contains("open another channel"), "{refused}");
        client.get(pb::GetRequest { key: "key".into(), ..Default::default() }).await.unwrap();
        watches.pop();
        while client.watch(keys("user:")).await.is_err() {}
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), calls).await.unwrap();
}
