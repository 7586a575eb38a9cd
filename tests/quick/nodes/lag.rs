//! A node that lags is unready, unless the quorum needs it.

use crate::harness::{
    Cluster, Options, PATIENCE, content, eventually,
    network::{Network, Way},
};

const REPLICA: usize = 3;

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_node_is_unready_while_a_quorum_is_caught_up() {
    let mut cluster = Cluster::prepare(&Options { nodes: 4, ..Options::default() });
    let network = Network::between(&mut cluster, 1);
    cluster.nodes[REPLICA].args.push("--read-replica".into());
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let slow = [(leader + 1) % 3, REPLICA];
    slow.iter().for_each(|node| network.set_incoming(*node, Way::Slow));
    // The slow links take over a minute for these values.
    for number in 0..100 {
        eventually("a write", PATIENCE, async || {
            Ok(cluster.client(leader).set("key", content(number, 100_000)).await?)
        })
        .await;
    }
    let lag_of = async |cluster: &Cluster, node: usize| {
        let (_, metrics) = cluster.nodes[node].http("/metrics").await.unwrap();
        let lag = metrics.lines().find_map(|line| line.strip_prefix("larder_raft_lag_seconds "));
        lag.unwrap().parse::<u64>().unwrap()
    };
    for node in slow {
        eventually("an unready node", PATIENCE, async || {
            let (code, why) = cluster.nodes[node].http("/readyz").await?;
            (code == 503 && why.contains("lags behind")).then_some(()).ok_or(why)
        })
        .await;
        assert!(lag_of(&cluster, node).await >= 1);
    }

    let leader = cluster.leader().await;
    let fast = (0..3).find(|node| *node != leader && !slow.contains(node)).unwrap();
    cluster.nodes[fast].kill();
    eventually("a ready voter that lags", PATIENCE, async || {
        cluster.nodes[slow[0]].ready().await?;
        (lag_of(&cluster, slow[0]).await >= 3).then_some(()).ok_or("it has caught up".into())
    })
    .await;

    network.heal();
    cluster.start_all();
    cluster.converged().await;
    cluster.wait_ready().await;
}
