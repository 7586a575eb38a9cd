//! A cluster of the last release and this one: leader transfers with read leases.

use larder::proto::v1 as pb;

use super::{built, last_release};
use crate::harness::{Cluster, Load, Node, Options, PATIENCE, Workload, eventually, only};

#[tokio::test(flavor = "multi_thread")]
async fn leadership_moves_between_releases_under_read_leases() {
    let released = built(&last_release());
    for released_nodes in [1, 2] {
        println!("{released_nodes} of 3 nodes run the last release");
        let options = Options { args: vec!["--read-leases".into()], ..Options::default() };
        let mut cluster = Cluster::prepare(&options);
        for node in &mut cluster.nodes[..released_nodes] {
            node.program.clone_from(&released);
        }
        cluster.start_all();
        cluster.wait_ready().await;
        let workload = Workload {
            clients: 3,
            sizes: vec![8, 100],
            reads_percent: 70,
            consistency: pb::Consistency::Lease,
            ..Workload::default()
        };
        let load = Load::start(&cluster, workload);
        // Each node transfers leadership to each other node.
        lead_in_turn(&cluster, &load, &[0, 1, 2, 0, 2, 1, 0]).await;
        // Now the target needs the vote of a leader of the other release, despite its lease.
        cluster.nodes[1].kill();
        lead_in_turn(&cluster, &load, &[0, 2, 0]).await;
        cluster.start_all();
        cluster.wait_ready().await;
        load.finish(&cluster).await;
        cluster.converged().await;
    }
}

async fn lead_in_turn(cluster: &Cluster, load: &Load, leaders: &[usize]) {
    for (&from, &to) in leaders.iter().zip(&leaders[1..]) {
        let step = format!("a transfer from node {from} to node {to}");
        // A busy host may cause an election at any time.
        eventually(&step, PATIENCE, async || {
            transfer(cluster, from, to).await.inspect_err(|why| println!("{step}: {why}"))
        })
        .await;
        load.more(&format!("after {step}"), 100).await;
    }
}

/// Transfers leadership while all followers hold read leases. The target must lead in the next
/// term: if the voters refuse the transfer, an ordinary election needs a later one.
async fn transfer(cluster: &Cluster, from: usize, to: usize) -> Result<(), String> {
    let before = make_leader(cluster, from).await?;
    for follower in cluster.nodes.iter().filter(|node| node.runs() && node.ordinal != from) {
        wait_for_lease(follower).await?;
    }
    let after = make_leader(cluster, to).await?;
    if after == before + 1 { Ok(()) } else { Err(format!("term {after} follows term {before}")) }
}

/// Requests a transfer to `target`, and returns the term in which that node leads.
async fn make_leader(cluster: &Cluster, target: usize) -> Result<u64, String> {
    let request = pb::TransferLeaderRequest { name: target.to_string() };
    cluster.client(target).call(request).await.map_err(|error| error.to_string())?;
    match cluster.leader().await {
        leader if leader == target => Ok(cluster.status(target).await?.term),
        leader => Err(format!("node {leader} leads instead of node {target}")),
    }
}

/// Waits until a follower serves a read under its lease.
async fn wait_for_lease(node: &Node) -> Result<(), String> {
    let before = local_reads(node).await?;
    eventually("a read under a read lease", PATIENCE, async || {
        let consistency = pb::Consistency::Lease.into();
        let read = pb::ReadOptions { consistency, ..Default::default() };
        only(node).read("", "absent", read, PATIENCE).await.map_err(|error| error.to_string())?;
        if only(node).status().await?.role() == pb::Role::Leader {
            return Ok(Err(format!("node {} was elected", node.ordinal)));
        }
        (local_reads(node).await? > before).then_some(Ok(())).ok_or("none yet".into())
    })
    .await
}

async fn local_reads(node: &Node) -> Result<u64, String> {
    let (_, metrics) = node.http("/metrics").await?;
    let name = "larder_lease_reads_total{outcome=\"local\"} ";
    Ok(metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap())
}
