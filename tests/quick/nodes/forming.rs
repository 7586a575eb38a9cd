//! Three nodes form one cluster without help. Nodes that cannot form one wait, and say for which
//! nodes.

use std::{fs, path::Path, time::Duration};

use crate::harness::{Cluster, Options, converges, eventually};

/// Long enough for a wrong decision to show.
const STEADY: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn a_write_through_one_node_is_read_through_the_others() {
    let cluster = Cluster::start(&Options::default()).await;
    for writer in 0..3 {
        let key = format!("from-{writer}");
        cluster.client(writer).set(key.clone(), "value").await.unwrap();
        for reader in 0..3 {
            let value = cluster.client(reader).get(key.clone()).await.unwrap();
            assert_eq!(
                value.as_deref(),
                Some(b"value".as_slice()),
                "set on {writer}, read on {reader}"
            );
        }
    }
    let mut ids = Vec::new();
    for ordinal in 0..3 {
        let status = cluster.status(ordinal).await.unwrap();
        let header = status.header.unwrap();
        assert_eq!(header.node.unwrap().name, ordinal.to_string());
        ids.push(header.cluster_id);
    }
    assert!(ids[0].len() == 32 && ids.iter().all(|id| *id == ids[0]), "one cluster: {ids:?}");
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_is_a_cluster_and_keeps_its_data() {
    let mut cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    cluster.client(0).set("key", "value").await.unwrap();
    cluster.nodes[0].kill();
    cluster.start_all();
    cluster.wait_ready().await;
    assert_eq!(cluster.client(0).get("key").await.unwrap().as_deref(), Some(b"value".as_slice()));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_seeds_wait_and_name_the_missing_one() {
    let mut cluster = Cluster::prepare(&Options::default());
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    for ordinal in [0, 1] {
        // The list of those that are missing begins with seed 2 once the other two have met.
        not_ready_naming(&cluster, ordinal, "bootstrap one: seed 2 is missing").await;
        assert_eq!(
            cluster.nodes[ordinal].http("/livez").await.unwrap().0,
            200,
            "a waiting node is live"
        );
    }
    let refused = cluster.client(0).set("key", "value").await.unwrap_err();
    assert!(refused.surely_not_applied, "a node without a cluster takes no write: {refused}");

    cluster.nodes[2].start();
    cluster.wait_ready().await;
    cluster.client(2).set("key", "value").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_joins_only_once_the_others_have_a_majority() {
    let mut cluster = Cluster::start(&Options::default()).await;
    cluster.client(0).set("before", "value").await.unwrap();
    let wiped = cluster.leader().await;
    let survivor = (wiped + 1) % 3;
    for ordinal in (0..3).filter(|ordinal| *ordinal != survivor) {
        cluster.nodes[ordinal].kill();
    }
    cluster.nodes[wiped].wipe();
    cluster.nodes[wiped].start();
    // One of three nodes with data is no majority: it admits no member, and no new cluster is
    // founded.
    not_ready_naming(&cluster, wiped, "joining cluster").await;
    let refused = cluster.client(wiped).set("key", "value").await.unwrap_err();
    assert!(refused.surely_not_applied, "the wiped node takes no write: {refused}");

    cluster.start_all();
    cluster.wait_ready().await;
    let value = cluster.client(wiped).get("before").await.unwrap();
    assert_eq!(
        value.as_deref(),
        Some(b"value".as_slice()),
        "what was acknowledged is at the wiped node"
    );
    cluster.converged().await;
}

/// After a power cut, the nodes start before their disks are mounted.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_whose_disks_are_missing_wait_for_them_and_found_nothing() {
    let mut cluster = Cluster::prepare(&Options::default());
    for node in &mut cluster.nodes {
        let record = node.data.with_extension("record").display().to_string();
        node.args.extend(["--bootstrap-record".to_owned(), record]);
    }
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).set("key", "value").await.unwrap();
    let disks: Vec<_> = cluster.nodes.iter().map(|node| node.data.clone()).collect();
    let elsewhere = |disk: &Path| disk.with_extension("unmounted");
    for node in &mut cluster.nodes {
        node.kill();
        fs::rename(&node.data, elsewhere(&node.data)).unwrap();
    }
    cluster.start_all();
    for (ordinal, disk) in disks.iter().enumerate() {
        let record = disk.with_extension("record");
        let remedy = format!("on every host, rm {}", record.display());
        not_ready_naming(&cluster, ordinal, &remedy).await;
    }

    for disk in &disks {
        fs::rename(disk, disk.with_extension("empty")).unwrap();
        fs::rename(elsewhere(disk), disk).unwrap();
    }
    cluster.wait_ready().await;
    assert_eq!(cluster.client(1).get("key").await.unwrap().as_deref(), Some(b"value".as_slice()));

    // A new beginning, on request.
    for node in &mut cluster.nodes {
        node.kill();
        node.wipe();
        fs::remove_file(node.data.with_extension("record")).unwrap();
    }
    cluster.start_all();
    cluster.wait_ready().await;
    assert_eq!(cluster.client(2).get("key").await.unwrap(), None);
}

/// Waits until the node's `/readyz` names the reason, and checks that it then stays at 503.
async fn not_ready_naming(cluster: &Cluster, ordinal: usize, reason: &str) {
    let ask = async || {
        let (code, body) = cluster.nodes[ordinal].http("/readyz").await?;
        if code == 503 && body.contains(reason) { Ok(()) } else { Err(format!("{code} {body}")) }
    };
    converges(
        &format!("/readyz of node {ordinal} to say {reason:?}"),
        Duration::from_secs(20),
        ask,
    )
    .await;
    let start = tokio::time::Instant::now();
    eventually("the same answer for a while", STEADY * 5, async || {
        let (code, now) = cluster.nodes[ordinal].http("/readyz").await?;
        assert_eq!(code, 503, "node {ordinal} became ready: {now}");
        if start.elapsed() > STEADY { Ok(()) } else { Err("not long enough".to_owned()) }
    })
    .await;
}
