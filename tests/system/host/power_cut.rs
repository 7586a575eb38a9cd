//! Power cuts under load (F13, F14). Acknowledged writes are on the disks of a majority, so a power
//! cut loses none.
//!
//! kill -9 cannot show that, because the kernel still writes what a killed process had written.

use std::{fs, io::Write, time::Duration};

use super::harness::{
    Cluster, Load, Options, Workload,
    disk::{self, Disk},
};

/// Successful operations before, during and after each power cut (A8).
const ENOUGH: u64 = 100;

/// Shows that a cut loses unsynced data. Otherwise the tests below could pass without any cut.
pub fn a_cut_loses_unsynced_data() {
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = Disk::create(home.path(), "disk", disk::SIZE).unwrap();
    let mut synced = fs::File::create(disk.mount.join("synced")).unwrap();
    synced.write_all(&[1; 100_000]).unwrap();
    synced.sync_all().unwrap();
    fs::File::open(&disk.mount).unwrap().sync_all().unwrap();
    fs::write(disk.mount.join("not-synced"), [2; 100_000]).unwrap();
    disk.cut().unwrap();
    drop(synced);
    disk.restore().unwrap();
    assert_eq!(
        fs::read(disk.mount.join("synced")).unwrap(),
        [1; 100_000],
        "what was synced is there"
    );
    assert!(!disk.mount.join("not-synced").exists(), "what was not synced is lost");
}

/// Cuts the power of one node, always the leader.
pub async fn one_node(cuts: usize) {
    let (mut cluster, disks) = cluster_on_disks();
    cluster.start_all();
    cluster.wait_ready().await;
    let load = Load::start(&cluster, workload(13));
    for _ in 0..cuts {
        load.more("before the cut", ENOUGH).await;
        let leader = cluster.leader().await;
        disks[leader].cut().unwrap();
        cluster.nodes[leader].strike();
        cluster.nodes[leader].reap();
        load.more("while one is without power", ENOUGH).await;
        disks[leader].restore().unwrap();
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_ready(Duration::from_secs(30)).await;
    }
    load.more("after the cuts", ENOUGH).await;
    judge(load, &cluster).await;
}

/// Cuts the power of all nodes as close to one moment as possible.
pub async fn all_nodes_at_once(cuts: usize) {
    let (mut cluster, disks) = cluster_on_disks();
    cluster.start_all();
    cluster.wait_ready().await;
    let load = Load::start(&cluster, workload(14));
    for _ in 0..cuts {
        load.more("before the cut", ENOUGH).await;
        // Starts all cuts before it waits for any, and cuts disks before it kills processes, so
        // that nothing is written after a kill.
        std::thread::scope(|scope| {
            for disk in &disks {
                scope.spawn(|| disk.cut().unwrap());
            }
        });
        cluster.kill_all();
        for disk in &disks {
            disk.restore().unwrap();
        }
        cluster.start_all();
        cluster.wait_ready().await;
        load.more("after the cut", ENOUGH).await;
    }
    judge(load, &cluster).await;
}

/// Values of all sizes up to the limit, and frequent snapshots, so that power cuts interrupt those
/// too.
fn workload(seed: u64) -> Workload {
    let sizes = vec![8, 100, 100, 3000, 7000, 8000, 50_000, 1 << 20];
    Workload { clients: 8, keys: 40, sizes, reads_percent: 20, seed, ..Workload::default() }
}

fn cluster_on_disks() -> (Cluster, Vec<Disk>) {
    let mut cluster = Cluster::prepare(&Options::with("--snapshot-log-bytes", 16 << 20));
    let disks = Disk::below(&mut cluster, disk::SIZE);
    (cluster, disks)
}

async fn judge(load: Load, cluster: &Cluster) {
    let seen = load.finish(cluster).await;
    println!("{} operations judged, {} failures", seen.ops.len(), seen.failures.len());
    cluster.converged().await;
}
