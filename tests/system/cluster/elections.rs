//! Elections: pre-vote and leader transfer. openraft has defaults for these network calls that do
//! nothing, so each must be seen to work.

use std::time::Duration;

use crate::harness::{Cluster, Options, eventually};

/// Without pre-vote, an isolated node raises its term at every election timeout, and disturbs a
/// healthy leader when it returns. openraft's default grants every pre-vote without asking a peer,
/// so a stable term shows that peers were asked.
#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_node_repeats_pre_vote_and_never_raises_its_term() {
    // Only openraft's warnings name the peers that it asked. The default log filter hides them.
    let mut cluster = Cluster::start(&Options::with("--log-level", "info,openraft=warn")).await;
    let leader = cluster.leader().await;
    let alone = (leader + 1) % 3;
    let before = cluster.status(alone).await.unwrap().term;
    for ordinal in (0..3).filter(|ordinal| *ordinal != alone) {
        cluster.nodes[ordinal].kill();
    }
    eventually("the node to stand for election five times", Duration::from_secs(30), async || {
        // Each pre-vote asks both peers.
        match cluster.nodes[alone].output().matches("while requesting pre-vote").count() {
            asked if asked >= 10 => Ok(()),
            asked => Err(format!("asked {asked} times")),
        }
    })
    .await;
    assert_eq!(
        cluster.status(alone).await.unwrap().term,
        before,
        "{}",
        cluster.nodes[alone].output()
    );
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.converged().await;
}

/// openraft's default for this call reports the target as unreachable. So only a takeover by the
/// target shows that the call was made.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_goes_to_the_node_that_was_named() {
    let cluster = Cluster::start(&Options::default()).await;
    let leader = cluster.leader().await;
    let target = (leader + 1) % 3;
    // Asks the third node, which forwards the request to the leader.
    let asked = cluster.client((leader + 2) % 3);
    let request = larder::proto::v1::TransferLeaderRequest { name: target.to_string() };
    let answer = asked.cluster().transfer_leader(request).await.unwrap().into_inner();
    assert_eq!(answer.leader.unwrap().name, target.to_string());
    assert_eq!(cluster.leader().await, target);
    let nobody = larder::proto::v1::TransferLeaderRequest { name: "7".into() };
    let refused = asked.cluster().transfer_leader(nobody).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
}
