//! A node may learn of a database long after its changes began. Its subscribers then get these
//! changes, or lose their connection.

use larder::proto::v1 as pb;

use super::{
    resp::Redis,
    support::{A_WHILE, endure, set},
};
use crate::harness::{
    Cluster, Installation, Options, PATIENCE, converges,
    network::{Network, Way},
    signal, within,
};

/// The node of shard 1 that has the subscriber.
const LATE: usize = 2;

/// Subscribes to the events of "key" in a database, once the node accepts that.
async fn subscribe(socket: &str, database: &str) -> Redis {
    converges("a subscription", PATIENCE, async || {
        let mut client = Redis::try_at(socket, "0").await.ok_or("it does not serve")?;
        let reply = client.ask(&format!("SUBSCRIBE __keyspace@{database}__:key")).await;
        if reply.starts_with("[subscribe") { Ok(client) } else { Err(reply) }
    })
    .await
}

fn event_in(database: &str) -> String {
    format!("[message __keyspace@{database}__:key set]")
}

async fn assert_no_silence(mut subscriber: Redis, database: &str) {
    let found = subscriber.next().await.map(|message| message.to_string());
    assert!(found.as_ref().is_none_or(|found| *found == event_in(database)), "{found:?}");
}

/// Creates the database 7 on shard 0, and sets "key" in it.
async fn create_and_write(all: &Installation) {
    let create = pb::CreateKeyspaceRequest { name: "7".into(), ..Default::default() };
    all.at(0).send(within(PATIENCE, create)).await.unwrap();
    all.at(0).call(set("7", "key", "value")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lags_reports_the_first_change_of_a_new_database() {
    let mut all = Installation::prepare(&[1, 3], &[]);
    let network = Network::between(&mut all.shards[1], 1);
    all.start_all().await;
    let mut subscriber = subscribe(&all.shards[1].nodes[LATE].socket(3), "7").await;
    network.around(LATE, Way::Cut);
    create_and_write(&all).await;
    // Meanwhile it hears from shard 0, whose revision is past the change.
    endure(3 * A_WHILE).await;
    network.heal();
    subscriber.gets(&event_in("7")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_skips_no_change() {
    let mut all = Installation::prepare(&[1, 3], &[]);
    let network = Network::between(&mut all.shards[1], 1);
    all.start_all().await;
    all.create("7", 0).await;
    let node = &mut all.shards[1].nodes[LATE];
    node.kill();
    node.wipe();
    network.set_incoming(LATE, Way::Slow);
    node.start();
    let subscriber = subscribe(&node.socket(3), "7").await;
    all.at(0).call(set("7", "key", "value")).await.unwrap();
    network.heal();
    assert_no_silence(subscriber, "7").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_never_heard_from_a_shard_skips_no_change() {
    let mut all = Installation::prepare(&[1, 1], &[]).with_network(1).started().await;
    all.create("7", 1).await;
    all.shards[0].nodes[0].kill();
    all.calls_to(1).set(Way::Cut);
    all.shards[0].nodes[0].start();
    let subscriber = subscribe(&all.node(0).socket(3), "7").await;
    all.at(1).call(set("7", "key", "value")).await.unwrap();
    all.set_wires(Way::Open);
    assert_no_silence(subscriber, "7").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_misses_a_creation_and_a_move_skips_no_change() {
    let all = Installation::start(&[1, 3]).await;
    all.create("busy", 1).await;
    // The revisions of the target are ahead of those of the source.
    for number in 0..100 {
        all.at(1).call(set("busy", number, "")).await.unwrap();
    }
    let node = &all.shards[1].nodes[LATE];
    let subscriber = subscribe(&node.socket(3), "7").await;
    signal("STOP", node.pid());
    create_and_write(&all).await;
    converges("the beginning of the move", PATIENCE, async || Ok(all.begin_move("7", 1).await?))
        .await;
    converges("the move", PATIENCE, async || {
        let shards = all.list(0).await?;
        let places = Installation::places(&shards, "7");
        if matches!(places[..], [(1, _)]) { Ok(()) } else { Err(format!("{places:?}")) }
    })
    .await;
    signal("CONT", node.pid());
    assert_no_silence(subscriber, "7").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_getting_a_second_shard_reports_a_new_database() {
    let cluster = Cluster::start(&Options::default()).await;
    let follower = (cluster.leader().await + 1) % 3;
    let new = Cluster::prepare(&Options { nodes: 1, ..Options::default() });
    let mut all = Installation::of(vec![cluster, new]);
    // Only this node knows of shard 1, so shard 0 has no table yet.
    let node = &mut all.shards[0].nodes[follower];
    node.kill();
    node.start();
    node.wait_ready(PATIENCE).await;
    let mut subscriber = subscribe(&node.socket(3), "7").await;
    create_and_write(&all).await;
    subscriber.gets(&event_in("7")).await;
}
