//! Bad input and wrong settings are refused before anything changes.

use larder::proto::v1 as pb;
use tonic::Code;

use super::support::*;
use crate::harness::{Cluster, Failure, Installation, Options, PATIENCE, converges, only, within};

/// Checks the code of a refusal, and that its message has these words.
#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Failure>, code: Code, words: &[&str]) {
    let refused = result.unwrap_err();
    assert!(refused.code == code && refused.surely_not_applied, "{refused:?}");
    for word in words {
        assert!(names(&refused.text, word), "{word} is missing in: {refused}");
    }
}

/// The shard, the name and the move of every keyspace.
async fn placement(all: &Installation) -> Vec<(u32, String, Option<pb::KeyspaceMove>)> {
    let shards = all.list(0).await.unwrap().into_iter();
    shards
        .flat_map(|s| s.keyspaces.into_iter().map(move |k| (s.number, k.name, k.moving)))
        .collect()
}

fn move_to(name: &str, shard: u32) -> pb::MoveKeyspaceRequest {
    pb::MoveKeyspaceRequest { name: name.into(), shard, cancel: false }
}

fn create(name: &str, shard: u32, cap_bytes: u64) -> pb::CreateKeyspaceRequest {
    pb::CreateKeyspaceRequest { name: name.into(), shard, cap_bytes, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn impossible_moves_and_places_are_refused() {
    let all = two_shards().await;
    let (before, invalid) = (placement(&all).await, Code::InvalidArgument);
    for client in [all.at(0), all.at(1)] {
        for shard in [7, u32::MAX] {
            let words = ["shard", &shard.to_string()];
            assert_refused(client.call(move_to("1", shard)).await, invalid, &words);
            assert_refused(client.call(create("new", shard, 0)).await, invalid, &words);
        }
        for name in ["default", ""] {
            assert_refused(client.call(move_to(name, 1)).await, invalid, &["default"]);
        }
        assert_refused(client.call(move_to("missing", 1)).await, Code::NotFound, &["keyspace"]);
    }
    assert_eq!(placement(&all).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_shards_is_shard_0() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let client = cluster.client(0);
    let status = client.status().await.unwrap();
    assert_eq!((status.shard, status.shards), (0, 1));
    assert_eq!(status.shard_cluster_id, status.header.unwrap().cluster_id);
    client.call(create("here", 0, 0)).await.unwrap();
    client.call(move_to("here", 0)).await.unwrap();
    let shards = client.call(pb::ListShardsRequest {}).await.unwrap().shards;
    assert!(shards.len() == 1 && shards[0].answers && shards[0].keyspaces.len() == 2, "{shards:?}");
    assert_refused(client.call(move_to("here", 1)).await, Code::InvalidArgument, &["shard", "1"]);
    assert_refused(client.call(create("far", 1, 0)).await, Code::InvalidArgument, &["shard", "1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_without_room_is_refused() {
    let all = Installation::start(&[1, 1]).await;
    let client = all.at(1);
    client.call(pb::SetLimitsRequest { cap_bytes: 64 << 20, evict: false }).await.unwrap();
    // The two caps together are above that of one shard.
    for (name, shard) in [("first", 0), ("second", 1)] {
        client.call(create(name, shard, 40 << 20)).await.unwrap();
        all.settled(name, shard).await;
    }
    fill(&client, "first", 10).await;
    for shard in all.list(0).await.unwrap() {
        assert_eq!(shard.cap_bytes, 64 << 20);
        assert!((1..=24 << 20).contains(&shard.available_bytes.unwrap()), "{shard:?}");
    }
    let before = placement(&all).await;
    assert_refused(client.call(move_to("first", 1)).await, Code::InvalidArgument, &["shard", "1"]);
    assert_eq!(
        client.call(create("third", 1, 40 << 20)).await.unwrap_err().reason,
        "CAPS_TOO_LARGE"
    );
    assert_eq!(placement(&all).await, before);

    client.call(pb::DropKeyspaceRequest { name: "second".into() }).await.unwrap();
    all.move_to("first", 1).await;
    // The room at the source is free again.
    client.call(create("third", 0, 40 << 20)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_the_wrong_number_does_not_start() {
    let mut all = Installation::start(&[1, 1, 1]).await;
    all.create("far", 1).await;
    all.at(0).call(set("far", "key", "value")).await.unwrap();
    for (own, wrong) in [(1, "2"), (1, "0"), (0, "1")] {
        let node = &mut all.shards[own].nodes[0];
        node.kill();
        node.set_arg("--shard", wrong.to_owned());
        node.start();
        let (exit, own) = (node.exit(PATIENCE).await, own.to_string());
        let explains =
            |line: &str| line.contains("shard") && names(line, &own) && names(line, wrong);
        assert!(exit.code.is_some_and(|code| code != 0), "{exit:?}");
        assert!(exit.log.lines().any(explains), "{}", exit.log);
        node.set_arg("--shard", own);
        all.start_all().await;
    }
    let found = converges("the key", PATIENCE, async || Ok(value(&all.at(0), "far", "key").await?));
    assert_eq!(found.await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_cluster_cannot_claim_the_number_of_a_shard() {
    let all = two_shards().await;
    all.at(0).call(set("1", "key", "value")).await.unwrap();
    let id = all.at(1).status().await.unwrap().shard_cluster_id;

    let mut second = Cluster::prepare(&Options { nodes: 1, ..Options::with("--shard", 1) });
    let list = format!("0={},1={}", all.node(0).endpoint(), second.nodes[0].endpoint());
    second.nodes[0].args.extend(["--shards".to_owned(), list]);
    second.start_all();
    second.leader().await;
    let client = only(&second.nodes[0]);
    throughout("that the second cluster is not ready", 3 * A_WHILE, async || {
        ensure(second.nodes[0].ready().await.is_err(), "it is ready")?;
        let listed = all.list(0).await?.remove(1);
        ensure(listed.cluster_id == id && listed.problem.is_empty(), format!("{listed:?}"))
    })
    .await;
    let why = client.status().await.unwrap().not_ready_because.join("\n");
    assert!(why.contains("shard"), "{why}");
    let write = client.send(within(A_WHILE, set("1", "key", "of the second cluster"))).await;
    assert!(write.is_err(), "{write:?}");
    assert_everywhere(&all, "1", "key", Some("value")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_of_another_installation_at_a_listed_address_is_refused() {
    let (mut ours, mut theirs) = tokio::join!(two_shards(), two_shards());
    ours.at(0).call(set("1", "key", "ours")).await.unwrap();
    theirs.at(0).call(set("1", "key", "theirs")).await.unwrap();
    let address = ours.node(1).endpoint();
    ours.shards[1].kill_all();
    let stranger = &mut theirs.shards[1].nodes[0];
    stranger.kill();
    stranger.set_arg("--client-addr", address);
    stranger.start();

    converges("the problem of shard 1", PATIENCE, async || {
        let problem = ours.list(0).await?.remove(1).problem;
        ensure(problem.contains("installation"), problem)
    })
    .await;
    let client = ours.at(0);
    let read = client.send(within(A_WHILE, get("1", "key"))).await;
    let write = client.send(within(A_WHILE, set("1", "stray", "value"))).await;
    let moved = client.call(move_to("2", 1)).await;
    assert!(read.is_err() && write.is_err() && moved.is_err(), "{read:?} {write:?} {moved:?}");

    let stranger = &mut theirs.shards[1].nodes[0];
    stranger.kill();
    stranger.set_arg("--client-addr", stranger.endpoint());
    for (all, expected) in [(&mut theirs, "theirs"), (&mut ours, "ours")] {
        all.start_all().await;
        let found =
            converges("the key", PATIENCE, async || Ok(value(&all.at(0), "1", "key").await?));
        assert_eq!(found.await.as_deref(), Some(expected));
    }
    assert_everywhere(&theirs, "1", "stray", None).await;
}
