//! Pods that stop and return as the same members, with new addresses or with those of other pods.

use std::time::Duration;

use larder::{
    error::Error,
    service::{Consistency, Ctx},
};
use tokio::time::Instant;

use super::{
    fleet::{ELECTION_MAX, Fleet, Options, SOON, assert_written, converges, write},
    reads::{counter, increment},
};
use crate::harness::wait::assert_in_time;

/// How long it may take until nodes that start one after another in this process look for a leader.
const START_UP: Duration = Duration::from_secs(5);

/// The reason for which a node refuses a call that was meant for another member.
const MISDIRECTED: &str = "WRONG_ADDRESSEE";

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_all_pods_with_new_addresses_changes_only_the_term() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    write(&fleet.client(), 0..20).await;
    let members = fleet.settled(&[0, 1, 2]).await;
    let cluster = fleet.cluster_id(0);
    let addresses = [0, 1, 2].map(|ordinal| fleet.dns.address(ordinal));
    let mut memberships = Vec::new();
    let mut terms = Vec::new();

    for _ in 0..2 {
        terms.push(
            [0, 1, 2].map(|ordinal| fleet.status(ordinal).raft.term).into_iter().max().unwrap(),
        );
        fleet.stop(&[0, 1, 2]).await;
        memberships.push([0, 1, 2].map(|ordinal| fleet.memberships(ordinal)));
        let begun = Instant::now();
        fleet.start_all(&[0, 1, 2]).await;
        fleet.leader().await;
        let took = begun.elapsed();
        assert_in_time("the election after a restart", took, START_UP + 3 * ELECTION_MAX);
        fleet.ready(&[0, 1, 2]).await;
    }

    let term = fleet.status(fleet.leader().await).raft.term;
    for (before, after) in terms.iter().zip(terms[1..].iter().chain([&term])) {
        // Every failed election would raise the term.
        assert!(*after > *before && *after <= before + 3, "the terms {terms:?}, then {term}");
    }
    assert_eq!(fleet.settled(&[0, 1, 2]).await, members, "the same ids");
    assert_eq!(
        [0, 1, 2].map(|ordinal| fleet.cluster_id(ordinal)),
        [(); 3].map(|()| cluster.clone())
    );
    for (ordinal, before) in (0..).zip(addresses) {
        assert_ne!(fleet.dns.address(ordinal).ip(), before.ip(), "the addresses have changed");
    }
    assert_written(&fleet.client(), 0..20).await;
    fleet.stop(&[0, 1, 2]).await;
    memberships.push([0, 1, 2].map(|ordinal| fleet.memberships(ordinal)));
    assert_eq!(memberships[0][0].len(), 1, "only the founding membership");
    assert!(
        memberships.iter().flatten().all(|found| *found == memberships[0][0]),
        "{memberships:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_with_exchanged_addresses_are_not_confused() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    write(&fleet.client(), 0..20).await;
    let (members, cluster) = (fleet.settled(&[0, 1, 2]).await, fleet.cluster_id(0));
    assert_eq!(fleet.refused(1, MISDIRECTED).await + fleet.refused(2, MISDIRECTED).await, 0);

    // DNS still returns the old addresses, so each name leads to the other pod.
    fleet.stop(&[0, 1, 2]).await;
    fleet.start_all(&[1, 2]).await;
    fleet.dns.swap(1, 2);
    fleet.start(0).await;
    // Which of the two refuses depends on the leader: nobody else calls both.
    converges("a call that was meant for the other node to be refused", async || {
        match fleet.refused(1, MISDIRECTED).await + fleet.refused(2, MISDIRECTED).await {
            0 => Err(format!("{:?}", [0, 1, 2].map(|ordinal| fleet.status(ordinal).raft.leader))),
            _ => Ok(()),
        }
    })
    .await;
    for ordinal in [0, 1, 2] {
        assert_eq!(fleet.cluster_id(ordinal), cluster);
        assert!(fleet.members(ordinal).is_empty() || fleet.members(ordinal) == members);
    }

    fleet.dns.swap(1, 2);
    fleet.ready(&[0, 1, 2]).await;
    assert_eq!(fleet.settled(&[0, 1, 2]).await, members);
    let client = fleet.client();
    write(&client, 20..30).await;
    assert_written(&client, 0..30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_reused_by_another_cluster_does_no_harm() {
    let mut ours = Fleet::formed(Options::replicas(3)).await;
    let theirs = Fleet::formed(Options::replicas(3)).await;
    write(&ours.client(), 0..20).await;
    write(&theirs.client(), 100..105).await;
    let members = ours.settled(&[0, 1, 2]).await;

    ours.crash(&[1]).await;
    ours.dns.set(1, theirs.dns.address(1));
    converges("the other cluster to refuse what was meant for ours", async || {
        match theirs.refused(1, "CLUSTER").await {
            0 => Err(theirs.http(1, "/metrics").await),
            _ => Ok(()),
        }
    })
    .await;
    write(&ours.client(), 20..30).await;

    ours.start(1).await;
    ours.ready(&[0, 1, 2]).await;
    assert_eq!(ours.settled(&[0, 1, 2]).await, members);
    assert_written(&ours.client(), 0..30).await;
    // A follower applies the last of its own keys a moment after their client had its answer.
    let held = || match theirs.status(0).keys {
        5 => Ok(()),
        keys => Err(format!("{keys} keys")),
    };
    converges("the other cluster to hold its own 5 keys and none of ours", async || held()).await;
    assert_ne!(ours.cluster_id(1), theirs.cluster_id(1));
}

/// The entry is in the log, and another node may hold it. So no client may be told that it was not
/// applied.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_in_flight_when_its_leader_fails_has_an_unknown_outcome() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    let ctx = Ctx::within(SOON);
    // An entry of the cluster may be in flight instead of the write. Then the write was not
    // applied, and its error must say so.
    for _ in 0..20 {
        let leader = fleet.leader().await;
        let cache = fleet.cache(leader);
        let (mut last, _) = increment(&*cache, ctx).await.unwrap();
        // The node ends, but this process does not, so the writer waits for its deadline.
        let soon = Ctx::within(Duration::from_secs(5));
        let writer = tokio::spawn(async move {
            loop {
                match increment(&*cache, soon).await {
                    Ok((value, _)) => last = value,
                    Err(error) => return (last, error),
                }
            }
        });
        // Without the others, the leader still appends a write under its lease, but never commits
        // it.
        let others: Vec<u32> = (0..3).filter(|ordinal| *ordinal != leader).collect();
        fleet.crash(&others).await;
        fleet.crash(&[leader]).await;
        let (acknowledged, error) = writer.await.unwrap();

        fleet.start_all(&[0, 1, 2]).await;
        fleet.ready(&[0, 1, 2]).await;
        let cache = fleet.cache(fleet.leader().await);
        let value = counter(&*cache, Consistency::default(), ctx).await.unwrap();
        if matches!(error, Error::OutcomeUnknown(_)) {
            assert!((acknowledged..=acknowledged + 1).contains(&value), "{value}, {acknowledged}");
            return;
        }
        assert_eq!(value, acknowledged, "{error:?}");
    }
    panic!("no write was in flight in 20 attempts");
}
