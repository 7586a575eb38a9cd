//! A shard or a node has missed the creation or the drop of a keyspace. Its answers about that name
//! are right, or may be retried.

use larder::proto::v1 as pb;
use tonic::Code;

use super::{resp::Redis, support::*};
use crate::harness::{
    Installation, PATIENCE, converges,
    network::{Network, Way},
    only, within,
};

async fn create(all: &Installation, name: &str) {
    let request = pb::CreateKeyspaceRequest { name: name.into(), ..Default::default() };
    all.at(0).send(within(PATIENCE, request)).await.unwrap();
}

/// Shard 0 has the database 5 with a key, and shard 1 does not hear shard 0.
async fn missed_creation() -> Installation {
    let all = Installation::prepare(&[1, 1], &[]).with_network(1).started().await;
    all.answers_of(0).set(Way::Cut);
    create(&all, "5").await;
    all.at(0).call(set("5", "key", "value")).await.unwrap();
    all
}

/// Sends a command to shard 1, which may hear shard 0 only after that.
async fn ask_before_it_hears(all: &Installation, command: &str) {
    let mut client = Redis::connect(all, 1).await;
    client.send(command).await;
    client.waits().await;
    all.set_wires(Way::Open);
    client.gets("OK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn select_finds_a_database_that_its_shard_has_missed() {
    let all = missed_creation().await;
    create(&all, "16").await;
    ask_before_it_hears(&all, "SELECT 16").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_has_missed_a_creation_does_not_read_an_empty_database() {
    let all = missed_creation().await;
    let mut client = Redis::at(&all, 1, 5).await;
    client.send("GET key").await;
    client.waits().await;
    all.set_wires(Way::Open);
    client.gets("value").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flushall_empties_a_database_that_its_shard_has_missed() {
    let all = missed_creation().await;
    ask_before_it_hears(&all, "FLUSHALL").await;
    Redis::at(&all, 0, 5).await.is("DBSIZE", "0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_has_all_keyspaces_or_says_that_shard_0_is_silent() {
    let all = missed_creation().await;
    let client = all.at(1);
    let open = async {
        endure(A_WHILE / 4).await;
        all.set_wires(Way::Open);
    };
    let (listed, ()) = tokio::join!(client.call(pb::ListKeyspacesRequest {}), open);
    let pb::ListKeyspacesResponse { keyspaces, unanswered, .. } = listed.unwrap();
    assert!(keyspaces.iter().any(|one| one.name == "5") || unanswered == ["shard 0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_keyspace_does_not_exist_for_a_creation() {
    let all = Installation::prepare(&[1, 1], &[]).with_network(1).started().await;
    all.create("gone", 1).await;
    all.answers_of(1).set(Way::Cut);
    let drop = pb::DropKeyspaceRequest { name: "gone".into() };
    all.at(1).send(within(PATIENCE, drop)).await.unwrap();
    let request = pb::CreateKeyspaceRequest { name: "gone".into(), ..Default::default() };
    let refused = all.at(0).send(within(A_WHILE, request.clone())).await.unwrap_err();
    assert_eq!(refused.code, Code::Unavailable, "{refused}");
    all.set_wires(Way::Open);
    converges("the creation", PATIENCE, async || Ok(all.at(0).call(request.clone()).await?)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_finds_a_keyspace_that_was_created_again() {
    let mut all = Installation::prepare(&[3], &[]);
    let network = Network::between(&mut all.shards[0], 1);
    all.start_all().await;
    all.create("again", 0).await;
    let leader = all.shards[0].leader().await;
    let lagging = if leader == 2 { 1 } else { 2 };
    network.set_incoming(lagging, Way::Cut);
    all.at(0).call(pb::DropKeyspaceRequest { name: "again".into() }).await.unwrap();
    create(&all, "again").await;
    let range = pb::WatchRange { keyspace: "again".into(), ..Default::default() };
    let request = pb::WatchRequest { ranges: vec![range], ..Default::default() };
    let mut cache = only(&all.shards[0].nodes[lagging]).cache();
    let mut first = Box::pin(async { cache.watch(request).await?.into_inner().message().await });
    assert_waits(&mut first).await;
    network.heal();
    first.await.unwrap().expect("a watch ends only with an error");
}
