//! The first start: names that do not resolve, pods that cannot reach each other, and seeds with
//! different configurations.

use std::collections::BTreeMap;

use futures::future::join_all;
use larder::{kubernetes::ApiError, store::FoundingSet};

use super::fleet::{Fleet, Options, assert_written, eventually, stays, write};

const SEEDS: [u32; 3] = [0, 1, 2];

fn none_founded(fleet: &Fleet) -> Result<(), String> {
    match fleet.running().into_iter().find(|ordinal| !fleet.cluster_id(*ordinal).is_empty()) {
        Some(ordinal) => {
            Err(format!("node {ordinal} is in the cluster {}", fleet.cluster_id(ordinal)))
        }
        None => Ok(()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_wait_for_dns_without_exiting() {
    let mut fleet = Fleet::new(Options::replicas(3));
    fleet.dns.refuse_first(&SEEDS, 40);
    fleet.start_all(&SEEDS).await;
    let first: Vec<_> = SEEDS
        .map(|ordinal| (fleet.incarnation(ordinal), fleet.status(ordinal).boot_counter))
        .into();
    fleet.says(&SEEDS, "does not resolve: the name server is not ready").await;
    for ordinal in SEEDS {
        let answer = fleet.http(ordinal, "/readyz").await;
        assert!(answer.contains(" 503 ") && answer.contains("does not resolve"), "{answer}");
        assert!(fleet.http(ordinal, "/livez").await.contains(" 200 "), "the node is alive");
    }
    assert!(fleet.dns.refusals_left() > 0, "the reason was reported before names resolved");
    none_founded(&fleet).unwrap();

    fleet.ready(&SEEDS).await;
    assert_eq!(fleet.dns.refusals_left(), 0, "no cluster while a name did not resolve");
    fleet.settled(&SEEDS).await;
    let now: Vec<_> = SEEDS
        .map(|ordinal| (fleet.incarnation(ordinal), fleet.status(ordinal).boot_counter))
        .into();
    assert_eq!(now, first, "no node restarted");
}

/// The six directed links between the seeds. Each can be cut.
const WAYS: [(u32, u32); 6] = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];

async fn forms_after_the_network_heals(cuts: u8) {
    let mut fleet = Fleet::new(Options::replicas(3));
    let cuts: Vec<_> = WAYS
        .iter()
        .enumerate()
        .filter(|(at, _)| cuts >> at & 1 == 1)
        .map(|(_, way)| *way)
        .collect();
    cuts.iter().for_each(|(by, ordinal)| fleet.dns.cut(*by, *ordinal));
    fleet.start_all(&SEEDS).await;
    let set =
        FoundingSet(SEEDS.map(|ordinal| (ordinal.to_string(), fleet.incarnation(ordinal))).into());
    // Wait until every seed is as far as it can get.
    for (by, ordinal) in &cuts {
        fleet.says(&[*by], &format!("seed {ordinal} is missing")).await;
    }
    for ordinal in SEEDS.iter().filter(|ordinal| cuts.iter().all(|(by, _)| by != *ordinal)) {
        fleet.says(&[*ordinal], "has not agreed on the same seeds yet").await;
    }
    none_founded(&fleet).unwrap();

    fleet.dns.heal();
    fleet.ready(&SEEDS).await;
    for ordinal in SEEDS {
        // The cluster id follows from the first incarnations, so no node was ever bound to another
        // cluster.
        assert_eq!(
            fleet.cluster_id(ordinal),
            set.cluster_id().to_string(),
            "node {ordinal}, cut: {cuts:?}"
        );
        assert_eq!(
            fleet.incarnation(ordinal),
            set.0[&ordinal.to_string()],
            "node {ordinal}, cut: {cuts:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_third_of_all_partitions_at_the_first_start_lead_to_one_cluster() {
    partitions_lead_to_one_cluster(3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn any_partition_at_the_first_start_leads_to_one_cluster() {
    partitions_lead_to_one_cluster(1).await;
}

/// Tries one of every `step` ways to cut connections, nine at the same time.
async fn partitions_lead_to_one_cluster(step: usize) {
    let all: Vec<u8> = (1..1 << WAYS.len()).step_by(step).collect();
    assert_eq!(all.len(), 63 / step);
    for some in all.chunks(9) {
        join_all(some.iter().map(|cuts| forms_after_the_network_heals(*cuts))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_wiped_seed_waits_and_never_founds() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    write(&fleet.client(), 0..10).await;
    let (cluster, members) = (fleet.cluster_id(0), fleet.settled(&SEEDS).await);
    let old = fleet.incarnation(0);
    fleet.stop(&[0]).await;
    fleet.wipe(0);
    fleet.dns.cut(0, 1);
    fleet.dns.cut(0, 2);
    fleet.start(0).await;
    fleet.says(&[0], "seed 1 is missing").await;
    fleet.says(&[0], "seed 2 is missing").await;
    let waits = || match (fleet.cluster_id(0).as_str(), fleet.members(1) == members) {
        ("", true) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    stays("node 0 waits", waits).await;
    write(&fleet.client_of(&[1, 2]), 10..20).await;

    fleet.dns.heal();
    fleet.ready(&SEEDS).await;
    let now = fleet.settled(&SEEDS).await;
    assert_eq!(fleet.cluster_id(0), cluster);
    assert_ne!(fleet.incarnation(0), old);
    assert_eq!(
        now.difference(&members).count(),
        1,
        "only node 0 has a new id: {members:?}, {now:?}"
    );
    assert_written(&fleet.client(), 0..20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn seeds_with_different_lists_found_nothing_and_name_both_lists() {
    let seeds_of = BTreeMap::from([(2, "0,2,3"), (3, "0,2,3")]);
    let mut fleet = Fleet::new(Options { seeds_of, ..Options::replicas(4) });
    fleet.start_all(&[0, 1, 2, 3]).await;
    let differ = |ours: &str, ordinal: u32, theirs: &str| {
        format!("the seeds of this node are {ours}, but those of seed {ordinal} are {theirs}")
    };
    for ordinal in [0, 1] {
        fleet.says(&[ordinal], &differ("0, 1, 2", 2, "0, 2, 3")).await;
    }
    for ordinal in [2, 3] {
        fleet.says(&[ordinal], &differ("0, 2, 3", 0, "0, 1, 2")).await;
    }
    stays("no seed founds a cluster", || none_founded(&fleet)).await;

    // Giving all nodes the same list is enough.
    fleet.stop(&[2, 3]).await;
    fleet.forget_seeds_of_nodes();
    fleet.start_all(&[2, 3]).await;
    fleet.ready(&[0, 1, 2, 3]).await;
    fleet.settled(&[0, 1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn seeds_wait_for_a_silent_api_but_not_for_one_that_denies_access() {
    let mut fleet = Fleet::new(Options::replicas(3));
    fleet.api.fail(Some(ApiError::Unreachable("connection refused".into())));
    fleet.start_all(&SEEDS).await;
    fleet.says(&SEEDS, "cannot tell whether these seeds had one before").await;
    fleet.says(&SEEDS, "connection refused").await;
    stays("no seed founds a cluster", || none_founded(&fleet)).await;

    fleet.api.fail(Some(ApiError::Denied("configmaps \"larder-cluster\" is forbidden".into())));
    fleet.ready(&SEEDS).await;
    fleet.settled(&SEEDS).await;
    // Other members can join as well.
    fleet.scale(4);
    fleet.start(3).await;
    fleet.ready(&[3]).await;
    eventually("four members", async || match fleet.members(0).len() {
        4 => Ok(()),
        count => Err(count.to_string()),
    })
    .await;
}
