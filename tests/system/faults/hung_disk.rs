//! The syncs of a node hang. Nothing fails, so the node must say so itself. Reads go on.

use std::time::Duration;

use larder::proto::v1 as pb;
use tokio::time::Instant;

use super::rig::Rig;
use crate::harness::{
    Cluster, Node, Options, Rpc, assert_in_time, converges, eventually, larder,
    machine::{Machine, Syncs},
    only, said, timed_out, within,
};

const PATIENCE: Duration = Duration::from_secs(60);

/// Runs a command on the cluster. Returns both of its outputs, and whether it succeeded.
fn run(node: &Node, args: &[&str]) -> (String, bool) {
    let output = larder().args(args).args(["--endpoints", &node.endpoint()]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &said(&output);
    (text, output.status.success())
}

/// Waits until a text contains all these words.
async fn shows(what: &str, words: &[&str], text: impl AsyncFn() -> String) {
    converges(what, PATIENCE, async || {
        let text = text().await;
        if words.iter().all(|word| text.contains(word)) { Ok(()) } else { Err(text) }
    })
    .await;
}

/// Lets the disk of the leader hang. Another node then leads, and everything that operators look at
/// names the disk.
pub async fn of_the_leader() {
    let rig = Rig::start(&[]).await;
    let hung = rig.cluster.leader().await;
    let (node, other) = (&rig.cluster.nodes[hung], &rig.cluster.nodes[(hung + 1) % 3]);
    let client = rig.cluster.client((hung + 1) % 3);
    rig.machines[hung].set_syncs(Syncs::Hang);
    eventually("another leader", PATIENCE, async || {
        client.set("key", "value").await.map_err(|e| e.to_string())?;
        let leader = client.status().await.map_err(|e| e.to_string())?.leader;
        match leader {
            Some(leader) if leader.name != hung.to_string() => Ok(()),
            known => Err(format!("{known:?}")),
        }
    })
    .await;

    let http = async |path: &str| node.http(path).await.map_or_else(|e| e, |(_, body)| body);
    shows("/readyz", &["[-]disk: ", "not ready"], async || http("/readyz").await).await;
    let metrics = http("/metrics").await;
    let seconds = metrics.lines().find_map(|line| line.strip_prefix("larder_disk_hung_seconds "));
    assert!(seconds.unwrap().parse::<u64>().unwrap() >= 3, "{seconds:?}");
    let status = async || run(other, &["status", "--output", "json"]).0;
    shows("larder status", &["the disk has not responded", "disk_hung_ms"], status).await;
    let (checked, healthy) = run(other, &["check", "--timeout", "1s"]);
    assert!(!healthy && checked.contains("the disk has not responded"), "{checked}");
    let event = format!("the disk of node {hung} does not answer");
    shows("larder events", &[&event], async || run(other, &["events"]).0).await;

    rig.machines[hung].set_syncs(Syncs::Work);
    rig.cluster.wait_ready().await;
    let event = format!("the disk of node {hung} answers again");
    shows("larder events", &[&event], async || run(other, &["events"]).0).await;
    rig.cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_a_hung_disk_confirms_reads_and_can_be_removed() {
    let rig = Rig::start(&[]).await;
    let leader = rig.cluster.leader().await;
    let (node, followers) = (&rig.cluster.nodes[leader], [1, 2].map(|step| (leader + step) % 3));
    let client = only(node);
    client.set("key", "value").await.unwrap();
    followers.iter().for_each(|follower| rig.machines[*follower].set_syncs(Syncs::Hang));
    eventually("both disks to hang", PATIENCE, async || {
        let write = pb::SetRequest { key: "other".into(), ..Default::default() };
        drop(client.cache().set(within(Duration::from_secs(1), write)).await);
        let works = followers.iter().find(|follower| rig.machines[**follower].hits() == 0);
        works.map_or(Ok(()), |follower| Err(format!("no sync of node {follower} hangs")))
    })
    .await;
    let read = async || client.get("key").await.map_err(|error| error.to_string());
    assert_eq!(eventually("a read", PATIENCE, read).await.unwrap(), "value");

    rig.machines[followers[0]].set_syncs(Syncs::Work);
    eventually("the removal of the other follower", PATIENCE, async || {
        let request = pb::RetireMemberRequest { name: followers[1].to_string() };
        client.call(request).await.map_err(|error| error.to_string())
    })
    .await;
}

/// Lets the disks hang at these distances from the leader, with a write in flight. Returns the
/// cluster and its leader. The default timeouts keep a busy host from causing an election.
async fn hang_during_a_write(offsets: &[usize]) -> (Cluster, usize) {
    let mut cluster = Cluster::prepare(&Options::default());
    let machines: Vec<_> = cluster.nodes.iter_mut().map(Machine::below).collect();
    cluster.start_all();
    cluster.wait_ready().await;
    let leader = cluster.leader().await;
    let client = cluster.client(leader);
    client.set("key", "value").await.unwrap();
    let applied = cluster.converged().await;

    let hung: Vec<_> = offsets.iter().map(|offset| &machines[(leader + offset) % 3]).collect();
    for machine in &hung {
        machine.set_syncs(Syncs::Hang);
    }
    tokio::spawn(async move { client.set("other", "value").await });
    eventually("the syncs of the write to hang", PATIENCE, async || {
        let is_appended = cluster.status(leader).await?.last_log_index > applied;
        let hangs = is_appended && hung.iter().all(|machine| machine.hits() > 0);
        hangs.then_some(()).ok_or("not yet".into())
    })
    .await;
    (cluster, leader)
}

/// One linearizable read, without a retry. Only a wrong value cannot be the fault of a busy host.
async fn read_at_once(client: &Rpc) {
    let begun = Instant::now();
    let found = client.get("key").await.unwrap_or_else(|error| timed_out(error));
    assert_eq!(found.unwrap(), "value");
    assert_in_time("a read", begun.elapsed(), Duration::from_secs(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_read_waits_for_the_disks_of_the_followers() {
    let (cluster, leader) = hang_during_a_write(&[1, 2]).await;
    let client = cluster.client(leader);
    eventually("a disk that has hung for 5 s", PATIENCE, async || {
        read_at_once(&client).await;
        let hung_ms = cluster.status((leader + 1) % 3).await?.disk_hung_ms;
        (hung_ms >= 5000).then_some(()).ok_or("not yet".into())
    })
    .await;
}

/// The reads end before the leader transfers leadership.
#[tokio::test(flavor = "multi_thread")]
async fn no_read_waits_for_the_disk_of_the_leader() {
    let (cluster, leader) = hang_during_a_write(&[0]).await;
    let client = cluster.client(leader);
    for _ in 0..10 {
        read_at_once(&client).await;
    }
}

/// Without any write, only `larder check` finds out, about the leader and about a follower.
pub async fn of_an_idle_cluster() {
    for offset in [0, 1] {
        let rig = Rig::start(&[]).await;
        let hung = (rig.cluster.leader().await + offset) % 3;
        rig.cluster.converged().await;
        rig.machines[hung].set_syncs(Syncs::Hang);
        let (checked, healthy) = run(&rig.cluster.nodes[hung], &["check", "--timeout", "1s"]);
        let wrong = checked.lines().find(|line| line.starts_with("[-]data: "));
        let names_it = wrong.is_some_and(|line| line.contains(&format!("node {hung} ")));
        assert!(!healthy && names_it, "node {hung} hangs: {checked}");
    }
}
