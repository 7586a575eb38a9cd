//! A voter catches up behind a slow link, and a silent connection does not delay its return.

use std::time::Duration;

use larder::proto::v1 as pb;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    time::Instant,
};

use crate::harness::{
    Cluster, Options, PATIENCE, assert_in_time, content, eventually,
    network::{Network, Way},
    only,
    proxy::{Proxy, Wire},
};

const VOTER: usize = 2;
/// The slow link takes 7 s for a value of this size.
const LARGE: usize = 900_000;
const FREQUENT_SNAPSHOTS: [&str; 4] = ["--snapshot-log-bytes", "1Mi", "--memory-limit", "256Mi"];

fn prepare(args: &[&str]) -> Cluster {
    let args = args.iter().map(|arg| (*arg).to_owned()).collect();
    Cluster::prepare(&Options { nodes: 3, args })
}

/// Starts the cluster, kills the voter, and writes two large values. Returns the leader.
async fn leave_behind(cluster: &mut Cluster) -> usize {
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.nodes[VOTER].kill();
    let client = cluster.client(cluster.leader().await);
    for number in 0..2 {
        eventually("a write", PATIENCE, async || {
            Ok(client.set(number.to_string(), content(number, LARGE)).await?)
        })
        .await;
    }
    cluster.leader().await
}

/// Writes until only a snapshot has the earlier writes.
pub async fn purge(cluster: &Cluster, leader: usize) {
    let last = cluster.status(leader).await.unwrap().last_log_index;
    let client = cluster.client(leader);
    eventually("a purged log", PATIENCE, async || {
        client.set("other", vec![0; 100_000]).await?;
        let first = cluster.status(leader).await?.first_log_index;
        (first > last).then_some(()).ok_or("not yet".into())
    })
    .await;
}

async fn snapshot_arrives(cluster: &Cluster) {
    eventually("the snapshot to arrive", PATIENCE, async || {
        let snapshot = cluster.status(VOTER).await?.snapshot_index;
        (snapshot > 0).then_some(()).ok_or("not yet".into())
    })
    .await;
}

async fn catch_up_by_snapshot(way: Way, is_wiped: bool) {
    let mut cluster = prepare(&FREQUENT_SNAPSHOTS);
    let network = Network::between(&mut cluster, 1);
    let leader = leave_behind(&mut cluster).await;
    purge(&cluster, leader).await;
    if is_wiped {
        cluster.nodes[VOTER].wipe();
    }
    network.set_incoming(VOTER, way);
    cluster.nodes[VOTER].start();
    snapshot_arrives(&cluster).await;
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_voter_copies_a_snapshot_over_a_slow_link() {
    catch_up_by_snapshot(Way::Slow, false).await;
}

/// The node refuses the calls for the lost member, so the leader reconnects during the transfer.
#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_voter_copies_a_snapshot_over_a_slow_link() {
    catch_up_by_snapshot(Way::Slow, true).await;
}

/// The transfer delays the heartbeats so much that their connection fails again and again.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_arrives_through_a_long_queue() {
    catch_up_by_snapshot(Way::Congested, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_copies_large_entries_over_a_slow_link() {
    let mut cluster = prepare(&[]);
    let network = Network::between(&mut cluster, 1);
    leave_behind(&mut cluster).await;
    network.set_incoming(VOTER, Way::Slow);
    cluster.nodes[VOTER].start();
    cluster.converged().await;
    assert_eq!(cluster.status(VOTER).await.unwrap().snapshot_index, 0, "it got a snapshot");
}

/// The voter answers heartbeats at once, but no tick commits until it has caught up.
async fn read_while_the_quorum_waits(fills_disk: bool) {
    const TTL: Duration = Duration::from_secs(2);
    let mut cluster = prepare(&["--disk-limit", "72Mi"]);
    let network = Network::between(&mut cluster, 1);
    let leader = leave_behind(&mut cluster).await;
    let client = only(&cluster.nodes[leader]);
    let ttl_ms = Some(TTL.as_millis() as i64);
    let login = pb::SetRequest { key: "login".into(), ttl_ms, ..Default::default() };
    client.call(login).await.unwrap();
    cluster.nodes[1 - leader].kill();
    if fills_disk {
        let node = &cluster.nodes[leader];
        let other = vec![1; (64 << 20) - node.disk_bytes() as usize];
        std::fs::write(node.data.join("other"), other).unwrap();
    }
    let begun = Instant::now();
    eventually("the key to be long expired", PATIENCE, async || {
        (begun.elapsed() > 3 * TTL).then_some(()).ok_or("not yet".into())
    })
    .await;

    network.set_incoming(VOTER, Way::Slow);
    cluster.nodes[VOTER].start();
    let first = eventually("the first read", PATIENCE, async || Ok(client.get("login").await?));
    assert_eq!(first.await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_expired_key_is_read_while_the_quorum_waits_for_a_slow_voter() {
    read_while_the_quorum_waits(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_expired_key_is_read_then_from_a_leader_with_a_full_disk() {
    read_while_the_quorum_waits(true).await;
}

/// Leads each new connection to the present address, as the name of a pod does.
async fn follow(name: TcpListener, address: watch::Receiver<String>) {
    while let Ok((mut caller, _)) = name.accept().await {
        let address = address.borrow().clone();
        tokio::spawn(async move {
            let mut node = TcpStream::connect(address).await?;
            caller.set_nodelay(true)?;
            node.set_nodelay(true)?;
            copy_bidirectional(&mut caller, &mut node).await
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_vanishes_during_a_snapshot_is_served_at_its_new_address() {
    let mut cluster = prepare(&FREQUENT_SNAPSHOTS);
    let (host, direct) = (cluster.nodes[VOTER].address.clone(), cluster.nodes[VOTER].socket(1));
    let (there, back) = (Wire::new(Way::Open, 1), Wire::new(Way::Open, 2));
    let old = Proxy::start(&host, direct.clone(), there.clone(), back.clone());
    let name = TcpListener::bind((host.as_str(), 0)).await.unwrap();
    let (first, second) = (cluster.nodes[0].socket(1), cluster.nodes[1].socket(1));
    let peers = format!("0={first},1={second},2={}", name.local_addr().unwrap());
    cluster.nodes[..VOTER].iter_mut().for_each(|node| node.set_arg("--peers", peers.clone()));
    let address = watch::Sender::new(old.address.clone());
    tokio::spawn(follow(name, address.subscribe()));

    let leader = leave_behind(&mut cluster).await;
    purge(&cluster, leader).await;
    there.set(Way::Slow);
    cluster.nodes[VOTER].start();
    eventually("the transfer", PATIENCE, async || {
        cluster.nodes[VOTER].writes_snapshot().then_some(()).ok_or("not yet".into())
    })
    .await;

    // The leader never learns that the old connections have ended.
    there.set(Way::Cut);
    back.set(Way::Cut);
    cluster.nodes[VOTER].kill();
    address.send_replace(direct);
    let begun = Instant::now();
    cluster.nodes[VOTER].start();
    snapshot_arrives(&cluster).await;
    cluster.converged().await;
    assert_in_time("the return of the voter", begun.elapsed(), Duration::from_secs(10));
}
