//! Lost volumes: all of them, or all but one.

use larder::{
    kubernetes::{ApiError, Kubernetes},
    service::{Administration, Role},
};

use super::fleet::{Fleet, Options, assert_written, converges, eventually, stays, write};

const SEEDS: [u32; 3] = [0, 1, 2];

fn none_is_in_a_cluster(fleet: &Fleet, ordinals: &[u32]) -> Result<(), String> {
    match ordinals.iter().find(|ordinal| !fleet.cluster_id(**ordinal).is_empty()) {
        Some(ordinal) => {
            Err(format!("node {ordinal} is in the cluster {}", fleet.cluster_id(*ordinal)))
        }
        None => Ok(()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_seeds_wait_while_the_bootstrap_record_exists() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    write(&fleet.client(), 0..20).await;
    let cluster = fleet.cluster_id(0);
    assert_eq!(
        fleet.api.bootstrap_record().await,
        Ok(None),
        "a cluster of seeds needs no bootstrap record"
    );

    // The bootstrap record must exist before the first member that is not a seed is added.
    fleet.api.fail(Some(ApiError::Unreachable("no route".into())));
    fleet.scale(4);
    fleet.start(3).await;
    let not_added = || match fleet.members(0).len() {
        3 => Ok(()),
        count => Err(format!("{count} members")),
    };
    stays("node 3 is not added without a bootstrap record", not_added).await;
    fleet.api.fail(None);
    fleet.ready(&[3]).await;
    assert_eq!(fleet.api.bootstrap_record().await, Ok(Some(cluster.clone())));
    fleet.settled(&[0, 1, 2, 3]).await;

    // The operator replaces the StatefulSet, to enlarge the volumes.
    fleet.api.orphan_bootstrap_record();
    let next = (fleet.leader().await + 1) % 3;
    fleet.view(0).transfer_leader(&next.to_string()).await.unwrap();
    eventually("the bootstrap record to have an owner", async || {
        fleet.api.owns_bootstrap_record().then_some(()).ok_or_else(|| "not yet".to_owned())
    })
    .await;

    // All volumes are lost except that of node 3, which is stopped.
    fleet.stop(&[0, 1, 2, 3]).await;
    SEEDS.iter().for_each(|ordinal| fleet.wipe(*ordinal));
    fleet.start_all(&SEEDS).await;
    fleet.says(&SEEDS, &format!("names their earlier cluster {cluster}")).await;
    stays("no seed founds a cluster", || none_is_in_a_cluster(&fleet, &SEEDS)).await;

    // Node 3 returns but cannot lead alone. The seeds wait for its cluster and found no other.
    fleet.start(3).await;
    fleet.says(&SEEDS, &format!("joining cluster {cluster} through node 3")).await;
    fleet.says(&SEEDS, "without a leader").await;
    stays("no seed founds a cluster", || none_is_in_a_cluster(&fleet, &SEEDS)).await;
    assert_eq!(fleet.cluster_id(3), cluster);

    // Node 3 is gone for good, and the operator deletes the bootstrap record.
    fleet.stop(&[3]).await;
    fleet.says(&SEEDS, &format!("names their earlier cluster {cluster}")).await;
    fleet.says(&SEEDS, "kubectl --namespace cache delete configmap larder-cluster").await;
    fleet.api.delete_bootstrap_record();
    fleet.ready(&SEEDS).await;
    fleet.settled(&SEEDS).await;
    assert_ne!(fleet.cluster_id(0), cluster);
    assert_eq!(fleet.status(0).keys, 0);
}

/// Starts a cluster of nodes without persistent disks, and writes data. Two nodes then crash at the
/// same time and return as new incarnations.
async fn left_alone(rule: &'static str) -> (Fleet, String) {
    let mut fleet =
        Fleet::formed(Options { on_majority_lost: Some(rule), ..Options::replicas(3) }).await;
    write(&fleet.client(), 0..20).await;
    // Node 0 must hold all keys, including those that only the others know to be committed.
    converges("node 0 to have it", async || match fleet.status(0).keys {
        20 => Ok(()),
        count => Err(count.to_string()),
    })
    .await;
    let cluster = fleet.cluster_id(0);
    let old = [1, 2].map(|ordinal| fleet.incarnation(ordinal));
    fleet.crash(&[1, 2]).await;
    // Silence does not prove that the data of the others is lost.
    fleet.says(&[0], "a majority of the 3 voters must be up and connected").await;
    stays("node 0 waits for the silent nodes", || match fleet.cluster_id(0) == cluster {
        true => Ok(()),
        false => Err(fleet.cluster_id(0)),
    })
    .await;
    fleet.start_all(&[1, 2]).await;
    for (ordinal, old) in [1, 2].into_iter().zip(old) {
        assert_ne!(fleet.incarnation(ordinal), old);
    }
    (fleet, cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_survivor_recovers_if_configured() {
    let (fleet, cluster) = left_alone("recover").await;
    fleet.ready(&SEEDS).await;
    let members = fleet.settled(&SEEDS).await;
    assert_eq!(members.len(), 3);
    assert_ne!(fleet.cluster_id(0), cluster);
    assert_eq!(
        SEEDS.map(|ordinal| fleet.cluster_id(ordinal)),
        [(); 3].map(|()| fleet.cluster_id(0))
    );
    let client = fleet.client();
    assert_written(&client, 0..20).await;
    write(&client, 20..30).await;
    assert_written(&client, 0..30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_survivor_waits_by_default() {
    let (fleet, cluster) = left_alone("wait").await;
    fleet.says(&[0], "nodes 1, 2 have lost their data directories").await;
    fleet.says(&[0], "larder recover").await;
    assert_ne!(fleet.status(0).raft.role, Role::Leader, "a leader needs a majority");
    let waits = || match (fleet.cluster_id(0) == cluster, none_is_in_a_cluster(&fleet, &[1, 2])) {
        (true, Ok(())) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    stays("all nodes wait", waits).await;
    assert_eq!(fleet.status(0).keys, 20, "the survivor keeps its data");
}
