//! Faults under load. Meanwhile every read and write is recorded, and judged after each round.
//!
//! A round counts only if its faults had an effect, and if operations succeeded before, during and
//! after them. With two nodes at work, they must succeed during the faults as well.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::pending,
    time::Duration,
};

use larder::proto::v1 as pb;
use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use tokio::time::{Instant, timeout};

use super::{
    fault::{Fault, heal},
    leases,
    rig::{BETWEEN_ZONES, Rig},
};
use crate::harness::{
    Load, PATIENCE, Workload,
    disk::{self, Disk},
    eventually,
};

/// Successful operations before, during and after each fault.
const ENOUGH: u64 = 100;
/// The most resident memory and open files of a node after a round.
const MOST_RESIDENT_BYTES: u64 = 512 << 20;
const MOST_OPEN_FILES: usize = 500;
/// With this flag, the load has LEASE reads.
const READ_LEASES: &str = "--read-leases";

/// A cluster under load.
struct Mix {
    rig: Rig,
    load: Load,
    seen: Summary,
}

/// What all rounds have shown.
#[derive(Default)]
struct Summary {
    rounds: u64,
    faults: BTreeMap<Fault, u64>,
    operations: u64,
    failures: usize,
    slowest_write: Duration,
    most_resident_bytes: u64,
    most_open_files: usize,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} rounds, {} operations judged, {} requests failed; with a quorum, a write succeeded \
             at most {:?} after a fault; at most {} MiB resident and {} open files; faults: {:?}",
            self.rounds,
            self.operations,
            self.failures,
            self.slowest_write,
            self.most_resident_bytes >> 20,
            self.most_open_files,
            self.faults
        )
    }
}

impl Mix {
    async fn start(mut rig: Rig, seed: u64) -> Self {
        rig.cluster.start_all();
        rig.cluster.wait_ready().await;
        let mut workload = Workload { sizes: vec![8, 100, 3000], seed, ..Workload::default() };
        if rig.cluster.nodes[0].args.iter().any(|arg| arg == READ_LEASES) {
            (workload.consistency, workload.reads_percent) = (pb::Consistency::Lease, 70);
        }
        let load = Load::through(rig.network.endpoints.clone(), workload);
        Self { rig, load, seen: Summary::default() }
    }

    /// Strikes each of these nodes with its fault, ends all faults after `length`, and judges what
    /// the clients saw.
    async fn round(&mut self, faults: &[(Fault, usize)], length: Duration) {
        self.load.more("before the fault", ENOUGH).await;
        let mut struck = Vec::new();
        for &(fault, node) in faults {
            struck.push((fault, node, fault.effects(&self.rig, node)));
            fault.strike(&mut self.rig, node);
            *self.seen.faults.entry(fault).or_default() += 1;
        }
        let disabled: BTreeSet<_> =
            faults.iter().flat_map(|(fault, node)| fault.disables(*node)).collect();
        if disabled.len() <= 1 {
            let other = (0..3).find(|node| !disabled.contains(node)).unwrap();
            let took = self.rig.cluster.accepts_write(other).await;
            self.seen.slowest_write = self.seen.slowest_write.max(took);
            self.load.more("during the fault", ENOUGH).await;
            for (fault, node, before) in struck {
                eventually("an effect of the fault", Duration::from_secs(30), async || match fault
                    .effects(&self.rig, node)
                {
                    now if now.is_none() || now > before => Ok(()),
                    _ => Err(format!("{fault:?} of node {node} had none")),
                })
                .await;
            }
        }
        // The length of a fault is part of the test.
        let _ = timeout(length, pending::<()>()).await;
        heal(&mut self.rig).await;
        self.load.more("after the fault", ENOUGH).await;
        self.judge().await;
    }

    /// Transfers leadership while a follower holds a read lease. Returns the new leader once a
    /// follower holds one again.
    async fn transfer_beside_holders(&self) -> usize {
        let cluster = &self.rig.cluster;
        let local_reads = async || {
            let counts = cluster.nodes.iter().map(|node| leases::counted(node, "local"));
            futures::future::join_all(counts).await.into_iter().sum::<u64>()
        };
        let wait_for_holder = async || {
            let before = local_reads().await;
            eventually("local reads", PATIENCE, async || {
                (local_reads().await > before).then_some(()).ok_or("none".into())
            })
            .await;
        };
        wait_for_holder().await;
        eventually("a transfer of leadership", PATIENCE, async || {
            let request = pb::TransferLeaderRequest::default();
            cluster.client(0).call(request).await.map_err(|error| error.to_string())
        })
        .await;
        wait_for_holder().await;
        cluster.leader().await
    }

    async fn judge(&mut self) {
        let (cluster, seen) = (&mut self.rig.cluster, &mut self.seen);
        let judged = self.load.judge(cluster).await;
        cluster.converged().await;
        seen.rounds += 1;
        seen.operations = self.load.succeeded();
        seen.failures += judged.failures.len();
        for node in &mut cluster.nodes {
            assert!(!node.ended(), "node {} ended: {}", node.ordinal, node.output());
            let (bytes, files) = (node.resident_bytes(), node.open_files());
            assert!(bytes <= MOST_RESIDENT_BYTES, "node {} takes {bytes} bytes", node.ordinal);
            assert!(files <= MOST_OPEN_FILES, "node {} has {files} open files", node.ordinal);
            seen.most_resident_bytes = seen.most_resident_bytes.max(bytes);
            seen.most_open_files = seen.most_open_files.max(files);
        }
        self.load.resume(&judged.ops);
    }

    /// Checks that no process has panicked.
    fn finish(self) -> Summary {
        for node in &self.rig.cluster.nodes {
            let log = String::from_utf8_lossy(&std::fs::read(&node.log).unwrap()).into_owned();
            let panic = log.lines().find(|line| line.contains("panicked at"));
            assert_eq!(panic, None, "node {} panicked", node.ordinal);
        }
        self.seen
    }
}

/// Strikes the leader with each fault that no other test has.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_serves_while_its_leader_has_a_bad_network_or_disk() {
    let mut mix = Mix::start(Rig::prepare(&[], 1), 1).await;
    for fault in Fault::ALL.into_iter().take(8) {
        let (leader, begin) = (mix.rig.cluster.leader().await, Instant::now());
        mix.round(&[(fault, leader)], Duration::ZERO).await;
        println!("{fault:?}: {:?}", begin.elapsed());
    }
    println!("{}", mix.finish());
}

/// A fault, and the distance of its node from the leader.
type Strike = (Fault, usize);

fn of_leader_and_follower(faults: &[Fault]) -> Vec<Strike> {
    faults.iter().flat_map(|&fault| [(fault, 0), (fault, 1)]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_in_three_zones_stays_linearizable() {
    in_three_zones(&[(Fault::Isolated, 0), (Fault::Paused, 0), (Fault::Killed, 1)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn a_cluster_in_three_zones_stays_linearizable_whichever_node_fails() {
    in_three_zones(&of_leader_and_follower(&[Fault::Isolated, Fault::Paused, Fault::Killed])).await;
}

/// Several entries and rounds of reads are in flight when each fault strikes.
async fn in_three_zones(strikes: &[Strike]) {
    let rig = Rig::prepare(&[], 2);
    rig.network.set_round_trip(BETWEEN_ZONES);
    let mut mix = Mix::start(rig, 2).await;
    for &(fault, offset) in strikes {
        let node = (mix.rig.cluster.leader().await + offset) % 3;
        mix.round(&[(fault, node)], Duration::ZERO).await;
    }
    println!("{}", mix.finish());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_read_leases_stays_linearizable() {
    let strikes = [(Fault::Isolated, 0), (Fault::Paused, 1), (Fault::Killed, 0), (Fault::Wiped, 1)];
    with_read_leases(&strikes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn a_cluster_with_read_leases_stays_linearizable_whichever_node_fails() {
    let faults = [Fault::Isolated, Fault::Paused, Fault::Killed, Fault::Wiped];
    with_read_leases(&of_leader_and_follower(&faults)).await;
}

/// Followers answer reads from their own state when each fault strikes. A wiped node changes the
/// membership.
async fn with_read_leases(strikes: &[Strike]) {
    let rig = Rig::prepare(&[READ_LEASES], 3);
    rig.network.set_round_trip(BETWEEN_ZONES);
    let mut mix = Mix::start(rig, 3).await;
    for &(fault, offset) in strikes {
        let leader = mix.transfer_beside_holders().await;
        mix.round(&[(fault, (leader + offset) % 3)], Duration::ZERO).await;
    }
    println!("{}", mix.finish());
}

/// Reads a number that `tests/system/faults/long` sets.
fn setting(name: &str) -> u64 {
    let text =
        std::env::var(name).unwrap_or_else(|_| panic!("tests/system/faults/long sets {name}"));
    text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tests/system/faults/long runs it"]
async fn a_random_mix() {
    let (minutes, seed) = (setting("LONG_MINUTES"), setting("LONG_SEED"));
    let args: &[&str] = if seed % 4 < 2 { &[] } else { &[READ_LEASES] };
    let (mut rig, mut all) = (Rig::prepare(args, seed), Fault::ALL.to_vec());
    if seed % 2 == 0 {
        rig.network.set_round_trip(BETWEEN_ZONES);
    }
    match disk::missing() {
        Some(missing) => println!("SKIPPED: power cuts: {missing}"),
        None => {
            rig.disks = Disk::below(&mut rig.cluster, disk::SIZE);
            all.extend(Fault::OF_DISKS);
        }
    }
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut mix = Mix::start(rig, seed).await;
    while Instant::now() < end {
        // Different faults of different nodes.
        let mut nodes = vec![0, 1, 2];
        nodes.shuffle(&mut rng);
        let count = rng.random_range(1..=2);
        let faults: Vec<_> = all.sample(&mut rng, count).copied().zip(nodes).collect();
        let length = Duration::from_millis(rng.random_range(0..5000));
        println!("round {}: {faults:?} for {length:?}", mix.seen.rounds);
        mix.round(&faults, length).await;
    }
    println!("{minutes} minutes with seed {seed}: {}", mix.finish());
}
