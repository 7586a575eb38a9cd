//! The memory cap holds on every node at every moment, while several times as much is written and
//! leaders are killed.
//!
//! Every node evicts the same keys, keys that are read often stay, and the process never exceeds
//! its memory limit. The test with a control group, whose limit the kernel enforces, is in `host`,
//! because it needs root.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use larder::proto::v1::{self as pb, Consistency, batch_operation::Operation as Op};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};

use crate::harness::{Cluster, Options, Rpc, assert_in_time, only, released, timed};

const PATIENCE: Duration = Duration::from_secs(400);
const MIB: u64 = 1 << 20;

/// The memory limit of each node. Debug builds are too slow for the larger one.
fn memory_limit() -> u64 {
    if released() { 256 * MIB } else { 128 * MIB }
}
/// Bytes that an entry counts besides its key and value.
const OVERHEAD: u64 = 96;
/// Keys that are read all the time.
const HOT: usize = 200;

fn hot(n: usize) -> Bytes {
    format!("hot/{n:03}").into()
}

fn set(key: Bytes, value: Bytes) -> Op {
    Op::Set(pb::SetRequest { key, value, ..Default::default() })
}

async fn limits(client: &Rpc) -> pb::GetLimitsResponse {
    client.keyspaces().get_limits(timed(pb::GetLimitsRequest {})).await.unwrap().into_inner()
}

/// Writes new keys as fast as they are answered, until told to stop.
async fn write(mut client: Rpc, seed: u64, written: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut patience = interval(Duration::from_millis(20));
    let content = Bytes::from(vec![7; 16 * 1024]);
    let mut round = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        round += 1;
        let sets: Vec<_> = (0..200)
            .map(|n| {
                let size = [100, 1_000, 4_000, 16_000][rng.random_range(0..4)];
                set(format!("cold/{seed}/{round}/{n}").into(), content.slice(..size))
            })
            .collect();
        let size = |operation: &Op| match operation {
            Op::Set(set) => OVERHEAD + (set.key.len() + set.value.len()) as u64,
            _ => 0,
        };
        let bytes: u64 = sets.iter().map(size).sum();
        match client.batch(sets, Duration::from_secs(5)).await {
            Ok(results) => {
                assert!(
                    results.iter().all(|result| matches!(
                        result.result,
                        Some(pb::batch_result::Result::Set(_))
                    ))
                );
                written.fetch_add(bytes, Ordering::Relaxed);
            }
            Err(_) => {
                client.rotate();
                patience.tick().await;
            }
        }
    }
}

/// Reads the hot keys through one node until told to stop.
async fn read(client: Rpc, stop: Arc<AtomicBool>) {
    let mut ticks = interval(Duration::from_millis(200));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        let get = |n| pb::BatchOperation {
            operation: Some(pb::batch_operation::Operation::Get(pb::GetRequest {
                key: hot(n),
                ..Default::default()
            })),
        };
        let read = pb::ReadOptions { consistency: Consistency::Local.into(), ..Default::default() };
        let request = pb::BatchRequest {
            operations: (0..HOT).map(get).collect(),
            read: Some(read),
            session: None,
        };
        drop(client.cache().batch(timed(request)).await);
    }
}

/// The maxima seen of one node.
#[derive(Debug, Default, Clone, Copy)]
struct Most {
    counted: u64,
    resident: u64,
    resident_while_snapshot: u64,
    looks: u64,
    looks_while_snapshot: u64,
}

#[tokio::test(flavor = "multi_thread")]
async fn four_times_the_cap_is_written_and_the_cap_holds_on_every_node() {
    the_cap_holds(3, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn ten_times_the_cap_is_written_and_the_cap_holds_on_every_node() {
    the_cap_holds(4, 2).await;
}

/// Kills so many leaders, and writes so many times the cap before each kill and after the last.
async fn the_cap_holds(leaders: u64, caps_between: u64) {
    let limit = memory_limit();
    let cap = larder::admission::memory_budget::MemoryBudget::of(limit).entries;
    let args =
        ["--memory-limit", &limit.to_string(), "--snapshot-log-bytes", "32Mi"].map(str::to_owned);
    let mut cluster = Cluster::start(&Options { args: args.to_vec(), ..Options::default() }).await;
    cluster.client(0).evict_any_key().await;
    let at_start: Vec<u64> = cluster.nodes.iter().map(|node| node.resident_bytes()).collect();
    for ordinal in 0..3 {
        let limits = limits(&cluster.client(ordinal)).await;
        assert_eq!(
            (limits.cap_bytes, limits.budget_bytes, limits.effective_cap_bytes),
            (0, cap, cap)
        );
    }
    let pairs = (0..HOT).map(|n| (hot(n), Bytes::from(vec![1; 1000]))).collect();
    cluster.client(0).set_all(pairs).await.unwrap();

    let began = Instant::now();
    let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let (enough, step) = (Arc::new(AtomicBool::new(false)), caps_between * cap);
    let goal = (leaders + 1) * step;
    let (mut writers, mut readers) = (JoinSet::new(), JoinSet::new());
    for number in 0..4 {
        writers.spawn(write(
            cluster.client(number),
            number as u64,
            written.clone(),
            enough.clone(),
        ));
    }
    for node in &cluster.nodes {
        readers.spawn(read(only(node), stop.clone()));
    }
    let mut most = [Most::default(); 3];
    let mut kills = 0;
    let mut looks = interval(Duration::from_millis(20));
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !writers.is_empty() {
        while let Some(ended) = writers.try_join_next() {
            ended.unwrap();
        }
        let progress = format!("writing {} of {goal}", written.load(Ordering::Relaxed));
        assert_in_time(&progress, began.elapsed(), PATIENCE);
        looks.tick().await;
        for (node, most) in cluster.nodes.iter().zip(&mut most) {
            let snapshot = node.writes_snapshot();
            let (resident, most_resident) = (node.resident_bytes(), node.most_resident_bytes());
            // A node that was just started may not answer.
            if let Ok(status) = cluster.client(node.ordinal).status().await {
                assert!(
                    status.bytes <= cap,
                    "{} bytes at node {} and the cap is {cap}",
                    status.bytes,
                    node.ordinal
                );
                most.counted = most.counted.max(status.bytes);
            }
            most.looks += 1;
            most.resident = most.resident.max(most_resident);
            if snapshot {
                most.looks_while_snapshot += 1;
                most.resident_while_snapshot = most.resident_while_snapshot.max(resident);
            }
        }
        let is_due = written.load(Ordering::Relaxed) > (kills + 1) * step;
        if is_due && kills == leaders {
            enough.store(true, Ordering::Relaxed);
        } else if is_due {
            let leader = cluster.leader().await;
            cluster.nodes[leader].kill();
            cluster.nodes[leader].start();
            cluster.wait_ready().await;
            kills += 1;
        }
    }
    let took = began.elapsed();
    stop.store(true, Ordering::Relaxed);
    while let Some(ended) = readers.join_next().await {
        ended.unwrap();
    }
    cluster.converged().await;
    let mib = |bytes: u64| bytes / MIB;
    println!(
        "{} MiB written in {took:?}, {kills} kills; cap {} MiB, limit {} MiB",
        mib(written.load(Ordering::Relaxed)),
        mib(cap),
        mib(limit)
    );
    for (ordinal, most) in most.iter().enumerate() {
        println!(
            "node {ordinal}: counted at most {} MiB; resident {} MiB at the start, at most {} MiB, while it wrote a snapshot \
             {} MiB ({} of {} looks)",
            mib(most.counted),
            mib(at_start[ordinal]),
            mib(most.resident),
            mib(most.resident_while_snapshot),
            most.looks_while_snapshot,
            most.looks
        );
    }
    // Only release builds are held to the limit: debug builds use more memory.
    let most_resident = most.iter().map(|most| most.resident).max().unwrap();
    assert!(
        !released() || most_resident < limit,
        "{most_resident} bytes were resident, and the limit is {limit}"
    );
    let client = cluster.client(0);
    let mut kept = 0;
    for n in 0..HOT {
        kept += usize::from(client.get(hot(n)).await.unwrap().is_some());
    }
    println!("{kept} of {HOT} keys that were read are there");
    assert!(kept * 10 >= HOT * 9, "{kept} of {HOT} keys that were read all the time stayed");
    assert!(kills >= 3, "{kills} kills");
    let most_counted = most.iter().map(|most| most.counted).max().unwrap();
    assert!(most_counted > cap * 95 / 100, "it was full: {most_counted} of {cap}");
}
