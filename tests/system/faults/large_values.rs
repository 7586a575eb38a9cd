//! Large values on links of 100 Mbit/s.

use std::time::Duration;

use tokio::time::Instant;

use crate::harness::{
    Cluster, Options, Redis,
    network::{Network, Way},
};

/// Each link needs longer for it than an election timeout.
const BYTES: usize = 24 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_large_write_causes_no_election_and_lets_small_ones_pass() {
    let mut cluster = Cluster::prepare(&Options { nodes: 3, args: Vec::new() });
    let network = Network::between(&mut cluster, 1);
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.unwrap().term;
    (0..3).for_each(|node| network.set_outgoing(node, Way::Narrow));
    let follower = cluster.nodes[(leader + 1) % 3].socket(3);
    let (mut large, mut small) =
        (Redis::connect(&follower).await.unwrap(), Redis::connect(&follower).await.unwrap());

    let (value, begun) = ("x".repeat(BYTES), Instant::now());
    let beside = async {
        loop {
            small.ask(&["INCR", "small"]).await.unwrap();
            let length = small.ask(&["STRLEN", "large"]).await.unwrap();
            if length != "0" {
                break length;
            }
        }
    };
    let set = ["SET", "large", &value];
    let (written, length) = tokio::join!(async { large.ask(&set).await.unwrap() }, beside);
    assert_eq!((&*written, length), ("OK", BYTES.to_string()));
    assert!(begun.elapsed() > Duration::from_secs(3), "the links were not narrow");
    assert_eq!(cluster.status(leader).await.unwrap().term, term);
}
