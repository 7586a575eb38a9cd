//! A leader of five voters reaches only one follower.

use crate::harness::{
    Cluster, Options, PATIENCE, eventually,
    network::{Network, Way},
    only,
};

/// The cluster with its network, and its nodes in an order that begins with the leader.
async fn five_voters() -> (Cluster, Network, [usize; 5]) {
    let mut cluster = Cluster::prepare(&Options { nodes: 5, ..Options::default() });
    let network = Network::between(&mut cluster, 1);
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    // The last voters may be ready before their promotion is committed, which takes two entries.
    for _ in 0..2 {
        cluster.accepts_write(leader).await;
        cluster.converged().await;
    }
    (cluster, network, [0, 1, 2, 3, 4].map(|offset| (leader + offset) % 5))
}

#[tokio::test(flavor = "multi_thread")]
async fn three_connected_followers_elect_a_leader_although_one_hears_the_old_one() {
    let (mut cluster, network, [leader, loyal, first, second, dead]) = five_voters().await;
    cluster.nodes[dead].kill();
    for node in [first, second] {
        network.wire(leader, node).set(Way::Cut);
        network.wire(node, leader).set(Way::Cut);
    }
    // This entry gives the loyal follower the longest log of the three, so it must campaign itself.
    let pending = only(&cluster.nodes[loyal]);
    let writes = async {
        for node in [first, second, loyal] {
            cluster.accepts_write(node).await;
        }
    };
    drop(tokio::join!(pending.set("pending", "value"), writes));

    network.heal();
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_is_unready_while_its_leader_has_no_quorum() {
    let (mut cluster, _network, [_, loyal, others @ ..]) = five_voters().await;
    for node in others {
        cluster.nodes[node].kill();
    }
    eventually("an unready follower", PATIENCE, async || {
        let (code, why) = cluster.nodes[loyal].http("/readyz").await?;
        (code == 503 && why.contains("leader")).then_some(()).ok_or(why)
    })
    .await;

    cluster.nodes[others[0]].start();
    cluster.nodes[loyal].wait_ready(PATIENCE).await;
}
