//! Every read consistency on every node: in a healthy cluster, while leaders fail, and without a
//! quorum.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use larder::{
    error::{Error, Result},
    service::{Cache, Consistency, Ctx},
    state::{Command, Found, Operation, Outcome, Query},
};

use super::fleet::{ELECTION_MAX, Fleet, HEARTBEAT, Options, SOON, converges, eventually};

const KEY: &[u8] = b"counter";
const SOON_ENOUGH: Ctx = Ctx::within(SOON);
const AT_ONCE: Ctx = Ctx::within(Duration::from_millis(300));

fn local(min_revision: u64, max_staleness_ms: Option<u64>) -> Consistency {
    Consistency::Local { min_revision, max_staleness: max_staleness_ms.map(Duration::from_millis) }
}

/// Adds one. Returns the new value and its revision.
pub async fn increment(cache: &dyn Cache, ctx: Ctx) -> Result<(u64, u64)> {
    let key = Bytes::from_static(KEY);
    let operation = Operation::Increment { key, delta: 1, initial: 0, ttl_ms: None };
    let applied = cache.write(Command::new(operation), ctx).await?;
    match applied.outcome {
        Outcome::Incremented { value, .. } => Ok((value.try_into().unwrap(), applied.revision)),
        other => panic!("{other:?}"),
    }
}

/// The counter as a node reads it.
pub async fn counter(cache: &dyn Cache, consistency: Consistency, ctx: Ctx) -> Result<u64> {
    let query = Query::Get { keyspace: 0, keys: vec![Bytes::from_static(KEY)] };
    match cache.read(query, consistency, ctx).await?.found {
        Found::Values { values, .. } => Ok(values[0]
            .as_ref()
            .map_or(0, |v| std::str::from_utf8(&v.value.contiguous()).unwrap().parse().unwrap())),
        other => panic!("{other:?}"),
    }
}

fn unavailable(result: Result<u64>) -> String {
    match result {
        Err(Error::Unavailable(why)) => why,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_consistency_works_on_every_node() {
    let fleet = Fleet::formed(Options::replicas(3)).await;
    let caches = [0, 1, 2].map(|ordinal| fleet.cache(ordinal));
    for round in 1..=60 {
        let writer = &caches[round as usize % 3];
        let (value, revision) = increment(&**writer, SOON_ENOUGH).await.unwrap();
        assert_eq!(value, round);
        for cache in &caches {
            for consistency in
                [Consistency::Lease, Consistency::Linearizable, local(revision, None)]
            {
                let read = counter(&**cache, consistency, SOON_ENOUGH).await.unwrap();
                assert_eq!(read, round, "{consistency:?}");
            }
            let read =
                counter(&**cache, local(revision, Some(SOON.as_millis() as u64)), SOON_ENOUGH)
                    .await;
            assert_eq!(read.unwrap(), round);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_reads_are_never_stale_while_leaders_fail() {
    let mut fleet = Fleet::formed(Options::replicas(3)).await;
    let acknowledged = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let reads = Arc::new(AtomicU64::new(0));
    for _ in 0..4 {
        let leader = fleet.leader().await;
        let mut tasks = Vec::new();
        stop.store(false, Ordering::SeqCst);
        for ordinal in 0..3 {
            let (cache, acknowledged, stop) =
                (fleet.cache(ordinal), acknowledged.clone(), stop.clone());
            let (counted, write) = (reads.clone(), ordinal != leader);
            tasks.push(tokio::spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    if write && let Ok((value, _)) = increment(&*cache, AT_ONCE).await {
                        acknowledged.fetch_max(value, Ordering::SeqCst);
                    }
                    let before = acknowledged.load(Ordering::SeqCst);
                    if let Ok(read) = counter(&*cache, Consistency::Lease, AT_ONCE).await {
                        assert!(
                            read >= before,
                            "node {ordinal} reads {read} after {before} was acknowledged"
                        );
                        counted.fetch_add(1, Ordering::SeqCst);
                    }
                    // A stopped node refuses at once, and would keep this thread busy.
                    tokio::task::yield_now().await;
                }
            }));
        }
        let before = acknowledged.load(Ordering::SeqCst);
        let goes_on = |goal: u64| {
            let acknowledged = acknowledged.clone();
            async move {
                eventually("writes to go on", async || match acknowledged.load(Ordering::SeqCst) {
                    value if value >= goal => Ok(()),
                    value => Err(format!("{value} of {goal}")),
                })
                .await;
            }
        };
        goes_on(before + 50).await;
        fleet.crash(&[leader]).await;
        let before = acknowledged.load(Ordering::SeqCst);
        goes_on(before + 50).await;
        stop.store(true, Ordering::SeqCst);
        for task in tasks {
            task.await.unwrap();
        }
        fleet.start(leader).await;
        fleet.ready(&[0, 1, 2]).await;
    }
    assert!(reads.load(Ordering::SeqCst) > 500);
}

#[tokio::test(flavor = "multi_thread")]
async fn local_reads_wait_for_their_revision() {
    let fleet = Fleet::formed(Options::replicas(3)).await;
    let (_, revision) = increment(&*fleet.cache(0), SOON_ENOUGH).await.unwrap();
    for ordinal in 0..3 {
        let why =
            unavailable(counter(&*fleet.cache(ordinal), local(revision + 7, None), AT_ONCE).await);
        assert!(why.contains(&format!("revision {}", revision + 7)), "{why}");
        let why =
            unavailable(counter(&*fleet.cache(ordinal), local(u64::MAX, None), AT_ONCE).await);
        assert!(why.contains(&u64::MAX.to_string()), "{why}");
    }
    let waiting: Vec<_> = (0..3)
        .map(|ordinal| {
            let cache = fleet.cache(ordinal);
            tokio::spawn(
                async move { counter(&*cache, local(revision + 1, None), SOON_ENOUGH).await },
            )
        })
        .collect();
    increment(&*fleet.cache(1), SOON_ENOUGH).await.unwrap();
    for read in waiting {
        assert_eq!(read.await.unwrap().unwrap(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_leases_expire_and_errors_name_the_staleness() {
    // The survivor is the leader in the first run and a follower in the second.
    for stays in [true, false] {
        let mut fleet = Fleet::formed(Options::replicas(3)).await;
        increment(&*fleet.cache(0), SOON_ENOUGH).await.unwrap();
        let leader = fleet.leader().await;
        let survivor = if stays { leader } else { (leader + 1) % 3 };
        let cache = fleet.cache(survivor);
        // The node is fresh enough once it has applied the write.
        eventually("a fresh node", async || {
            counter(&*cache, local(1, Some(10 * HEARTBEAT.as_millis() as u64)), AT_ONCE)
                .await
                .map_err(|e| e.to_string())
        })
        .await;
        let others: Vec<u32> = (0..3).filter(|ordinal| *ordinal != survivor).collect();
        fleet.crash(&others).await;
        converges("the lease to run out", async || {
            match counter(&*cache, Consistency::Lease, AT_ONCE).await {
                Err(Error::Unavailable(why)) => Ok(why),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        let limit = ELECTION_MAX.as_millis() as u64;
        let why = converges("what it holds to be old", async || {
            match counter(&*cache, local(0, Some(limit)), AT_ONCE).await {
                Err(Error::Unavailable(why)) => Ok(why),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        let age: u64 = why
            .split_once("data is ")
            .unwrap()
            .1
            .split_once(" ms stale")
            .unwrap()
            .0
            .parse()
            .unwrap();
        assert!(age > limit && why.contains(&format!("allows {limit} ms")), "{why}");
        // Reads without a staleness limit, or with a large one, still succeed.
        for consistency in [Consistency::LOCAL, local(0, Some(3_600_000))] {
            assert_eq!(counter(&*cache, consistency, AT_ONCE).await.unwrap(), 1);
        }
        fleet.crash(&[survivor]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_is_never_stale() {
    let fleet = Fleet::formed(Options::replicas(1)).await;
    increment(&*fleet.cache(0), SOON_ENOUGH).await.unwrap();
    for consistency in
        [Consistency::Lease, Consistency::Linearizable, local(1, Some(0)), local(0, Some(1))]
    {
        assert_eq!(
            counter(&*fleet.cache(0), consistency, SOON_ENOUGH).await.unwrap(),
            1,
            "{consistency:?}"
        );
    }
}
