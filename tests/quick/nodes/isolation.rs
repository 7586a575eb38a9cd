//! A node that is cut off sends away the clients that need a quorum.

use std::time::Duration;

use larder::{
    client::{self, Client, Endpoint},
    proto::v1 as pb,
};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::harness::{
    Cluster, Options, PATIENCE, Redis, Rpc, eventually,
    network::{Network, Way},
    within,
};

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_and_local_readers_stay_on_an_isolated_node() {
    let mut cluster = Cluster::prepare(&Options { nodes: 3, ..Options::default() });
    let network = Network::between(&mut cluster, 1);
    cluster.start_all();
    cluster.wait_ready().await;
    let node = &cluster.nodes[0];
    let client = async |commands: &[&[&str]]| {
        eventually("a served client", PATIENCE, async || {
            let mut redis = Redis::connect(&node.socket(3)).await?;
            for command in commands {
                redis.ask(command).await?;
            }
            Ok(redis)
        })
        .await
    };
    let mut local = client(&[&["READONLY"], &["SET", "key", "1"], &["GET", "key"]]).await;
    let mut admin = client(&[&["CLIENT", "ID"]]).await;
    let writer = client(&[&["SET", "other", "1"]]).await;
    let subscriber = client(&[&["READONLY"], &["SUBSCRIBE", "news"]]).await;

    network.around(0, Way::Cut);
    let grpc = Rpc::new(vec![node.socket(0)], 0);
    let get = pb::GetRequest { key: "key".into(), ..Default::default() };
    eventually("three closed connections", PATIENCE, async || {
        drop(grpc.cache().get(within(Duration::from_secs(1), get.clone())).await);
        let closed = std::fs::read_to_string(&node.log)
            .unwrap()
            .matches("its client should try another")
            .count();
        (closed >= 3).then_some(()).ok_or(format!("{closed} are closed"))
    })
    .await;
    for mut redis in [writer, subscriber] {
        timeout(PATIENCE, redis.reply()).await.unwrap().unwrap_err();
    }
    assert_eq!(local.ask(&["GET", "key"]).await.unwrap(), "1");
    admin.ask(&["CLIENT", "ID"]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_node_sends_away_a_client_that_only_watches_its_health() {
    let mut cluster = Cluster::prepare(&Options { nodes: 3, ..Options::default() });
    let network = Network::between(&mut cluster, 1);
    cluster.start_all();
    cluster.wait_ready().await;
    let node = &cluster.nodes[0];
    let address = Channel::from_shared(format!("http://{}", node.socket(0))).unwrap();
    let mut health = HealthClient::new(address.connect().await.unwrap());
    let _watch = health.watch(HealthCheckRequest::default()).await.unwrap();

    network.around(0, Way::Cut);
    eventually("the end of the connection", PATIENCE, async || {
        let log = std::fs::read_to_string(&node.log).unwrap();
        log.contains("its client should try another").then_some(()).ok_or("it is open".into())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_patient_client_leaves_an_isolated_leader() {
    let mut cluster = Cluster::prepare(&Options { nodes: 3, ..Options::default() });
    let network = Network::between(&mut cluster, 1);
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let endpoints = (0..3).map(|step| cluster.nodes[(leader + step) % 3].socket(0));
    let endpoints = Endpoint::list(&endpoints.collect::<Vec<_>>().join(",")).unwrap();
    let options = client::Options { timeout: 10 * PATIENCE, ..client::Options::default() };
    let client = Client::new(endpoints, options).unwrap().exactly_once();
    assert_eq!(client.increment("visits", 1).await.unwrap().value, 1);

    network.around(leader, Way::Cut);
    // The node itself gives up after a minute.
    let second = timeout(PATIENCE / 2, client.increment("visits", 1)).await;
    assert_eq!(second.expect("the call stays at the isolated leader").unwrap().value, 2);
}
