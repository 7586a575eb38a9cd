//! Any node takes any request of gRPC, wherever the keyspace lives.

use std::{collections::BTreeSet, pin::pin};

use larder::{
    client::{Client, Options as ClientOptions},
    proto::v1::{
        self as pb, batch_operation::Operation, batch_result::Result as Outcome, compare::Test,
        condition::Condition, pipeline_request, pipeline_response,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

use super::support::*;
use crate::harness::{Installation, PATIENCE, converges, eventually, only, timed_out, within};

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_show_one_installation() {
    let all = Installation::start(&[1, 3, 1]).await;
    all.create("far", 2).await;
    all.at(1).call(set("far", "key", "value")).await.unwrap();
    let id = all.at(0).status().await.unwrap().header.unwrap().cluster_id;
    let mut own_ids = Vec::new();
    for shard in 0..3 {
        own_ids.push(all.at(shard).status().await.unwrap().shard_cluster_id);
    }
    assert_eq!(own_ids.iter().filter(|id| id.len() == 32).collect::<BTreeSet<_>>().len(), 3);

    for (number, shard) in all.shards.iter().enumerate() {
        for client in shard.nodes.iter().map(only) {
            let status = client.status().await.unwrap();
            assert_eq!((status.shard, status.shards), (number as u32, 3));
            assert_eq!(status.shard_cluster_id, own_ids[number]);
            let listed = client.call(pb::ListShardsRequest {}).await.unwrap();
            let headers = [
                status.header,
                listed.header,
                client.call(pb::MembersRequest {}).await.unwrap().header,
                client.call(get("far", "key")).await.unwrap().header,
                client.call(set("", "key", "value")).await.unwrap().header,
                client.call(pb::ListKeyspacesRequest {}).await.unwrap().header,
            ];
            for header in headers {
                assert_eq!(header.unwrap().cluster_id, id, "on shard {number}");
            }
            let expected = [(1, vec!["default"]), (3, vec![]), (1, vec!["far"])];
            assert_eq!(listed.shards.len(), 3);
            for (n, (found, (members, names))) in listed.shards.iter().zip(expected).enumerate() {
                assert_eq!((found.number, &found.cluster_id), (n as u32, &own_ids[n]));
                assert_eq!((found.answers, &*found.problem), (true, ""));
                assert_eq!(found.members.len(), members, "{found:?}");
                assert_eq!(found.keyspaces.iter().map(|k| &k.name).collect::<Vec<_>>(), names);
            }
            let far = keyspace(&client, "far").await;
            assert_eq!((far.shard, far.keys, far.bytes), (2, 1, 3 + 5 + 96));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_works_through_every_shard() {
    let all = two_shards().await;
    for (through, name) in [(0, "1"), (1, "1"), (1, "2"), (1, "")] {
        let (client, key) = (all.at(through), format!("key-{through}"));
        let written = client.call(set(name, &key, "first")).await.unwrap();
        assert_everywhere(&all, name, &key, Some("first")).await;

        let stale = set_if(set(name, &key, "no"), Condition::IfVersion(written.version + 1));
        let refused = client.call(stale).await.unwrap_err();
        assert!(refused.reason == "CONDITION_FAILED" && refused.surely_not_applied, "{refused}");
        let refused = client.call(increment(name, &key, None)).await.unwrap_err();
        assert_eq!((refused.code, &*refused.reason), (Code::FailedPrecondition, "NOT_A_NUMBER"));

        let touch = pb::TouchRequest {
            keyspace: name.into(),
            key: bytes(&key),
            change: Some(pb::touch_request::Change::SetTtlMs(HOUR_MS)),
            ..Default::default()
        };
        assert!(client.call(touch).await.unwrap().found);
        let found = client.call(get(name, &key)).await.unwrap();
        assert_eq!(found.version, written.version);
        assert!((HOUR_MS - 60_000..=HOUR_MS).contains(&found.ttl_ms.unwrap()), "{found:?}");

        for (value, succeeds) in [("second", true), ("third", false)] {
            let txn = guarded(name, &key, Test::Version(written.version), value);
            assert_eq!(client.call(txn).await.unwrap().succeeded, succeeds);
        }
        let rename = pb::MoveRequest {
            keyspace: name.into(),
            from: bytes(&key),
            to: bytes("renamed"),
            ..Default::default()
        };
        assert_eq!(client.call(rename).await.unwrap().number, Some(1));
        assert_everywhere(&all, name, "renamed", Some("second")).await;
        let delete = pb::DeleteRequest {
            keyspace: name.into(),
            key: bytes("renamed"),
            ..Default::default()
        };
        assert!(client.call(delete).await.unwrap().deleted);
        assert_everywhere(&all, name, "renamed", None).await;

        let pushed = client.call(add(name, "list", pb::ElementsType::List, 1..=3)).await.unwrap();
        assert_eq!(pushed.number, Some(3));
        let taken = client.call(take(name, "list", 5)).await.unwrap().elements;
        assert_eq!(taken.iter().map(|e| text(&e.value)).collect::<Vec<_>>(), ["1", "2", "3"]);

        let largest = "x".repeat(larder::state::MAX_VALUE_BYTES);
        client.call(set(name, "large", &largest)).await.unwrap();
        assert!(value(&client, name, "large").await.unwrap() == Some(largest));

        let missing = client.call(get("nowhere", "key")).await.unwrap_err();
        assert_eq!((missing.code, &*missing.reason), (Code::NotFound, "NO_KEYSPACE"));
    }
}

/// The revisions of two shards cannot be compared, so the read must not wait for its own node.
#[tokio::test(flavor = "multi_thread")]
async fn a_local_read_through_another_shard_sees_the_write_that_it_names() {
    let all = two_shards().await;
    fill(&all.at(1), "1", 200).await;
    for n in 0..20 {
        let version = all.at(1).call(set("1", "key", n)).await.unwrap().version;
        let read = pb::ReadOptions {
            consistency: pb::Consistency::Local.into(),
            min_revision: version,
            max_staleness_ms: 0,
        };
        let found = all.at(0).call(pb::GetRequest { read: Some(read), ..get("1", "key") }).await;
        assert_eq!(found.unwrap().version, version);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_over_several_shards_keeps_its_order() {
    let all = two_shards().await;
    all.at(0).call(set("1", "word", "no number")).await.unwrap();
    for through in 0..2 {
        let (key, mut operations, mut expected) = (format!("n-{through}"), vec![], vec![]);
        for round in 1..=10 {
            for name in ["1", "", "2"] {
                operations.push(Operation::Increment(increment(name, &key, None)));
                operations.push(Operation::Get(get(name, &key)));
                expected.extend([round.to_string(), round.to_string()]);
            }
            operations.push(Operation::Increment(increment("1", "word", None)));
            expected.push("NOT_A_NUMBER".to_owned());
        }
        let results = all.at(through).batch(operations, PATIENCE).await.unwrap();
        let shown = results.into_iter().map(|result| match result.result.unwrap() {
            Outcome::Increment(sum) => sum.value.to_string(),
            Outcome::Get(found) => text(&found.value),
            Outcome::Error(error) => error.reason,
            other => panic!("{other:?}"),
        });
        assert_eq!(shown.collect::<Vec<_>>(), expected, "through shard {through}");
    }

    // An operation that can never succeed stops the parts for all shards.
    let operations = [set("1", "early", "v"), set("2", "early", "v"), set("1", "", "no key")];
    let refused = all.at(0).batch(operations.map(Operation::Set).into(), PATIENCE).await;
    assert_eq!(refused.unwrap_err().code, Code::InvalidArgument);
    assert_everywhere(&all, "1", "early", None).await;
    assert_everywhere(&all, "2", "early", None).await;
}

/// Each sum and each read shows the place of its operation in the stream.
#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_over_several_shards_keeps_its_order_while_keyspaces_move() {
    let all = two_shards().await;
    let (requests, queued) = mpsc::unbounded_channel();
    let mut cache = all.at(0).cache();
    let mut answers =
        cache.pipeline(UnboundedReceiverStream::new(queued)).await.unwrap().into_inner();
    let mut moves = pin!(async {
        for (name, shard) in [("1", 0), ("2", 1), ("1", 1), ("2", 0)] {
            all.move_to(name, shard).await;
        }
    });
    let (mut id, mut sum, mut has_moved) = (0, 0, false);
    while !has_moved {
        let burst = async {
            let mut expected = std::collections::BTreeMap::new();
            for _ in 0..20 {
                sum += 1;
                for name in ["1", "", "2"] {
                    let write = pipeline_request::Operation::Increment(increment(name, "n", None));
                    for operation in [write, pipeline_request::Operation::Get(get(name, "n"))] {
                        id += 1;
                        let operation = Some(operation);
                        requests.send(pb::PipelineRequest { id, operation }).unwrap();
                        expected.insert(id, sum);
                    }
                }
            }
            let mut last_write = 0;
            while !expected.is_empty() {
                let answer = tokio::time::timeout(PATIENCE, answers.message()).await;
                let answer = answer.unwrap_or_else(|_| panic!("an operation has no answer"));
                let answer = answer.unwrap().unwrap();
                let sum = expected.remove(&answer.id).expect("one answer for each operation");
                match answer.result.unwrap() {
                    pipeline_response::Result::Increment(found) => {
                        assert_eq!(found.value, sum, "operation {}", answer.id);
                        assert!(answer.id > last_write, "writes are answered in order");
                        last_write = answer.id;
                    }
                    // A read may also see later writes.
                    pipeline_response::Result::Get(found) => {
                        assert!(text(&found.value).parse::<i64>().unwrap() >= sum, "{found:?}");
                    }
                    other => panic!("operation {}: {other:?}", answer.id),
                }
            }
        };
        let mut burst = pin!(burst);
        tokio::select! {
            () = &mut burst => {}
            () = &mut moves => {
                has_moved = true;
                burst.await;
            }
        }
    }
    for name in ["1", "", "2"] {
        assert_everywhere(&all, name, "n", Some(&sum.to_string())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pages_of_a_scan_through_another_shard_show_one_moment() {
    let all = two_shards().await;
    let client = all.at(0);
    fill(&client, "1", 600).await;
    let before = dump(&all.at(1), "1").await;
    assert_eq!(before.len(), 600);
    assert_same(&dump(&client, "1").await, &before);

    let mut request =
        pb::ScanRequest { keyspace: "1".into(), page: true, limit: 250, ..Default::default() };
    let (mut entries, mut sizes) = (Vec::new(), Vec::new());
    loop {
        let (page, last) = client.scan(request.clone(), PATIENCE).await.unwrap();
        sizes.push(page.len());
        entries.extend(page);
        client.call(set("1", "key-00599", "changed")).await.unwrap();
        request.page_token = last.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    assert_eq!(sizes, [250, 250, 100]);
    assert_same(&entries, &before);
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspaces_are_managed_through_any_shard() {
    let all = Installation::start(&[1, 1, 1]).await;
    let (client, name) = (all.at(1), || "far".to_owned());
    let create = |shard| pb::CreateKeyspaceRequest { name: name(), shard, ..Default::default() };
    client.call(create(2)).await.unwrap();
    // The node that has created the keyspace can use it at once.
    fill(&client, "far", 1500).await;
    for shard in 0..3 {
        assert_eq!(client.call(create(shard)).await.unwrap_err().code, Code::AlreadyExists);
    }

    let prefix = pb::DeletePrefixRequest { keyspace: name(), prefix: bytes("key-01") };
    assert_eq!(client.call(prefix).await.unwrap().deleted, 500);
    let change = |cap| pb::SetKeyspaceRequest {
        name: name(),
        cap_bytes: Some(cap),
        policy: pb::Policy::NoEviction.into(),
        evict: false,
    };
    assert_eq!(client.call(change(1 << 20)).await.unwrap_err().reason, "CAP_BELOW_USAGE");
    client.call(change(5 << 20)).await.unwrap();
    for shard in 0..3 {
        converges("the new settings", PATIENCE, async || {
            let found = keyspace(&all.at(shard), "far").await;
            let seen = (found.shard, found.keys, found.cap_bytes, found.policy());
            ensure(seen == (2, 1000, 5 << 20, pb::Policy::NoEviction), format!("{found:?}"))
        })
        .await;
    }
    let large = set("far", "large", "x".repeat(1 << 20));
    assert_eq!(client.call(large).await.unwrap_err().reason, "NO_ROOM");
    assert_eq!(client.call(pb::FlushKeyspaceRequest { name: name() }).await.unwrap().deleted, 1000);

    // A later keyspace with the same name has nothing of the earlier one.
    client.call(set("far", "key", "earlier")).await.unwrap();
    client.call(pb::DropKeyspaceRequest { name: name() }).await.unwrap();
    for shard in 0..3 {
        converges("the keyspace to be gone", PATIENCE, async || {
            let found = all.at(shard).call(get("far", "key")).await;
            ensure(found.as_ref().is_err_and(|e| e.code == Code::NotFound), format!("{found:?}"))
        })
        .await;
    }
    all.create("far", 1).await;
    assert_everywhere(&all, "far", "key", None).await;
    emptied(&all, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_different_shards_share_locks_and_fills() {
    let all = two_shards().await;
    for (first, second) in [(0, 1), (1, 0)] {
        let (key, first, second) = (format!("key-{first}"), all.at(first), all.at(second));
        let held = first.call(lock("1", &key, 0)).await.unwrap();
        assert_eq!(second.call(lock("1", &key, 0)).await.unwrap_err().reason, "HELD");
        let mut waiting = pin!(second.send(within(PATIENCE, lock("1", &key, 50_000))));
        assert_waits(&mut waiting).await;
        first.call(unlock("1", &key, held.token)).await.unwrap();
        let next = waiting.await.unwrap();
        assert!(next.held && next.token > held.token, "{next:?} after {held:?}");
        let late = guarded("1", &key, Test::LockToken(held.token), "late");
        assert!(!first.call(late).await.unwrap().succeeded);

        let token = first.call(get_or_claim("1", &key)).await.unwrap().fill_token;
        let mut waiting = pin!(second.send(within(PATIENCE, get_or_claim("1", &key))));
        assert_waits(&mut waiting).await;
        first.call(set_if(set("1", &key, "loaded"), Condition::FillToken(token))).await.unwrap();
        let found = waiting.await.unwrap();
        assert_eq!((&*text(&found.value), found.fill_token), ("loaded", 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_takes_the_nodes_of_all_shards_as_one_cluster() {
    let all = two_shards().await;
    let endpoints = all.nodes().map(|node| node.endpoint().parse().unwrap()).collect();
    let client = Client::new(endpoints, ClientOptions::default()).unwrap().exactly_once();
    for (sum, shard) in [(1, 0), (2, 1), (3, 0)] {
        for name in ["1", "2", "default"] {
            assert_eq!(client.keyspace(name).increment("n", 1).await.unwrap().value, sum);
        }
        all.move_to("1", shard).await;
    }
}

/// Five nodes each have 5 MB in flight, and the owner has room for 16 MB.
#[tokio::test(flavor = "multi_thread")]
async fn more_large_writes_than_the_owner_has_room_for_get_clear_answers() {
    let all = Installation::prepare(&[1, 5], &["--memory-limit", "512Mi"]).started().await;
    let write = async |number: usize| {
        let client = all.shards[1].client(number % 5);
        let request = set("", number, "x".repeat(1_000_000));
        eventually("room for a large write", PATIENCE, async || {
            let Err(refused) = client.call(request.clone()).await else { return Ok(()) };
            if matches!(refused.code, Code::Cancelled | Code::DeadlineExceeded) {
                timed_out(&refused);
            }
            assert!(refused.surely_not_applied, "{refused:?}");
            Err(refused.text)
        })
        .await;
    };
    futures::future::join_all((0..25).map(write)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_shard_shows_the_limit_for_values() {
    let all = Installation::start(&[1, 1]).await;
    for shard in 0..2 {
        converges("a limit above 1 MiB", PATIENCE, async || {
            let output = try_cli(all.node(shard), &["limits", "get", "--output", "json"]).await;
            let limits: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
            let bytes = limits["fixed"]["value_bytes"].as_u64().unwrap();
            if bytes > 1 << 20 { Ok(()) } else { Err(format!("{bytes} bytes")) }
        })
        .await;
    }
}
