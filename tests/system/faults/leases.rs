//! Read leases: followers answer without the leader, and never with stale data.

use std::time::Duration;

use larder::proto::v1 as pb;
use tokio::time::Instant;

use super::{Verdict, rig::Rig};
use crate::harness::{
    Node, PATIENCE, assert_in_time, eventually, machine::Syncs, network::Way, only, signal,
};

/// The timeout of a read that may fail.
const SHORT: Duration = Duration::from_secs(1);
/// A follower learns of a commit half of this later than the leader.
const ROUND_TRIP: Duration = Duration::from_millis(60);
/// Timeouts that leave a lease its whole length, and suit the round trip.
const TIMING: [(&str, u32); 3] = [
    ("--heartbeat-ms", 200),
    ("--election-timeout-min-ms", 600),
    ("--election-timeout-max-ms", 1200),
];
/// A busy machine may hide a planted bug in one attempt.
const ATTEMPTS: usize = 3;

async fn start(args: &[&str]) -> Rig {
    let mut rig = Rig::prepare(&[&["--read-leases"], args].concat(), 1);
    for node in &mut rig.cluster.nodes {
        TIMING.iter().for_each(|(flag, ms)| node.set_arg(flag, ms.to_string()));
    }
    rig.network.set_round_trip(ROUND_TRIP);
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;
    rig
}

/// The value of a key by a LEASE read; empty if it is missing.
async fn read(node: &Node, key: &str) -> Result<String, String> {
    let read = pb::ReadOptions { consistency: pb::Consistency::Lease.into(), ..Default::default() };
    let answer = only(node).read("", key.to_owned(), read, SHORT).await;
    Ok(String::from_utf8_lossy(&answer.map_err(|error| error.to_string())?.value).into_owned())
}

async fn write(node: &Node, value: &str) {
    eventually("a write", PATIENCE, async || {
        only(node).set("key", value.to_owned()).await.map_err(|error| error.to_string())
    })
    .await;
}

/// The LEASE reads of a node with this outcome.
pub async fn counted(node: &Node, outcome: &str) -> u64 {
    let metrics = node.http("/metrics").await.unwrap().1;
    let name = format!("larder_lease_reads_total{{outcome=\"{outcome}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

/// The leader, and a follower that holds a lease.
async fn holder(rig: &Rig) -> (usize, usize) {
    let leader = rig.cluster.leader().await;
    let node = &rig.cluster.nodes[(leader + 1) % 3];
    let before = counted(node, "local").await;
    eventually("a local read", PATIENCE, async || {
        read(node, "other").await?;
        (counted(node, "local").await > before).then_some(()).ok_or("none yet".into())
    })
    .await;
    (leader, node.ordinal)
}

/// As [`super::prove`], with read leases.
async fn prove(bug: &str, scenario: impl AsyncFn(&Rig) -> Verdict) {
    scenario(&start(&[]).await).await.unwrap();
    if cfg!(debug_assertions) {
        let found = scenario(&start(&["--plant", bug]).await).await;
        println!("found {bug}: {}", found.expect_err("the scenario misses the bug"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_is_cut_off_answers_no_stale_read() {
    prove("commit-before-holders", async |rig| {
        for value in (0..ATTEMPTS).map(|attempt| attempt.to_string()) {
            let (leader, follower) = holder(rig).await;
            rig.network.around(follower, Way::Cut);
            write(&rig.cluster.nodes[leader], &value).await;
            if let Ok(found) = read(&rig.cluster.nodes[follower], "key").await {
                return Err(format!("a stale read: {found:?} after {value:?}"));
            }
            rig.network.heal();
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_waits_for_the_write_of_its_key() {
    prove("unapplied-ignored", async |rig| {
        let waited = async |node| counted(node, "pending_write").await;
        eventually("reads that wait for a write", PATIENCE, async || {
            let (leader, follower) = holder(rig).await;
            let (node, value) = (&rig.cluster.nodes[follower], format!("{:?}", Instant::now()));
            write(&rig.cluster.nodes[leader], &value).await;
            match read(node, "key").await? {
                found if found != value => Ok(Err(format!("a stale read: {found:?}"))),
                _ if waited(node).await >= ATTEMPTS as u64 => Ok(Ok(())),
                _ => Err("too few".into()),
            }
        })
        .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_has_expired_on_the_leader_is_missing_on_a_holder() {
    let rig = start(&[]).await;
    eventually("a read that waits for an expiry", PATIENCE, async || {
        let (leader, follower) = holder(&rig).await;
        let [leader, follower] = [leader, follower].map(|node| &rig.cluster.nodes[node]);
        let (key, value, ttl_ms) = ("key".into(), "there".into(), Some(300));
        let set = pb::SetRequest { key, value, ttl_ms, ..Default::default() };
        only(leader).call(set).await.map_err(|error| error.to_string())?;
        while !read(leader, "key").await?.is_empty() {}
        assert_eq!(read(follower, "key").await?, "");
        (counted(follower, "pending_expiry").await > 0).then_some(()).ok_or("none yet".into())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_holder_answers_no_stale_read_when_it_resumes() {
    let rig = start(&[]).await;
    for value in (0..ATTEMPTS).map(|attempt| attempt.to_string()) {
        let (leader, follower) = holder(&rig).await;
        let node = &rig.cluster.nodes[follower];
        signal("STOP", node.pid());
        // The read must be all that it finds when it resumes.
        rig.network.set_incoming(follower, Way::Cut);
        write(&rig.cluster.nodes[leader], &value).await;
        let (found, ()) = tokio::join!(read(node, "key"), async { signal("CONT", node.pid()) });
        assert!(found.is_err(), "a stale read: {found:?} after {value:?}");
        rig.network.heal();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_fails_pauses_writes_for_one_lease_at_most() {
    let mut rig = start(&[]).await;
    let timed_write = async |rig: &Rig, leader: usize| {
        let begun = Instant::now();
        write(&rig.cluster.nodes[leader], "value").await;
        begun.elapsed()
    };
    let (leader, follower) = holder(&rig).await;
    rig.machines[follower].set_syncs(Syncs::Hang);
    assert_in_time("a write beside a hung disk", timed_write(&rig, leader).await, SHORT);
    rig.machines[follower].set_syncs(Syncs::Work);

    let (leader, follower) = holder(&rig).await;
    rig.cluster.nodes[follower].kill();
    assert_in_time("a write after a kill", timed_write(&rig, leader).await, SHORT);
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;

    let (leader, follower) = holder(&rig).await;
    rig.cluster.nodes[follower].terminate();
    rig.cluster.nodes[follower].exit(PATIENCE).await;
    assert_in_time("a write after a stop", timed_write(&rig, leader).await, 3 * ROUND_TRIP);
}
