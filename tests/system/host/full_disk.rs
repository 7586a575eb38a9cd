//! Full volumes (etcd#14497). If only the leader's is full, another node leads and writes go on. If
//! all are, writes get a typed error, reads continue, no node exits or fails its liveness probe,
//! and writes resume once there is free space.

use std::{fs, io::Write, path::PathBuf, time::Duration};

use super::harness::{Cluster, Failure, Node, Options, converges, disk::Disk, eventually};

const SOON: Duration = Duration::from_secs(30);
/// Small, so that it fills up soon. The watermark for free space is at its minimum, 16 MiB.
const SIZE: &str = "128M";

/// A cluster with one disk for each node.
async fn on_small_disks() -> (Cluster, Vec<Disk>) {
    let mut cluster = Cluster::prepare(&Options::default());
    let disks = Disk::below(&mut cluster, SIZE);
    cluster.start_all();
    cluster.wait_ready().await;
    (cluster, disks)
}

/// Fills a disk to the last block, as another program on the volume might.
fn fill(disk: &Disk) -> PathBuf {
    let path = disk.mount.join("something-else");
    let mut file = fs::File::create(&path).unwrap();
    for block in [1 << 20, 4096, 1] {
        let block = vec![0xAB; block];
        while file.write_all(&block).is_ok() {}
    }
    file.sync_all().unwrap();
    path
}

/// Waits until a node knows that its disk is full.
async fn notices(node: &Node) {
    converges("a node to notice that its disk is full", SOON, async || {
        match node.output().contains("too little disk space") {
            true => Ok(()),
            false => Err(format!("node {} has not noticed", node.ordinal)),
        }
    })
    .await;
}

/// Waits until the log on a disk has a spare file, which is full of zeros. On a full disk, the
/// entries of an election go there.
async fn has_spare(disk: &Disk) {
    let disk_size = rustix::fs::statvfs(&disk.mount).unwrap();
    let segment_bytes = disk_size.f_blocks * disk_size.f_frsize / 64;
    let is_spare = |path: PathBuf| {
        fs::read(path)
            .is_ok_and(|file| file.len() as u64 >= segment_bytes && file.starts_with(&[0; 8]))
    };
    eventually("a spare file of the log", SOON, async || {
        let files = fs::read_dir(disk.mount.join("data/log")).map_err(|e| e.to_string())?;
        match files.flatten().any(|file| is_spare(file.path())) {
            true => Ok(()),
            false => Err("there is none yet".to_owned()),
        }
    })
    .await;
}

/// Checks that a node reads the value that each test writes first.
async fn reads(cluster: &Cluster, ordinal: usize) {
    eventually("a read", SOON, async || {
        let found = cluster.client(ordinal).get("key").await.map_err(|e| e.to_string())?;
        assert_eq!(found.as_deref(), Some(b"value".as_slice()));
        Ok(())
    })
    .await;
}

/// Checks that no node has ended.
fn all_run(cluster: &mut Cluster) {
    for node in &mut cluster.nodes {
        assert!(!node.ended(), "node {} ended: {}", node.ordinal, node.output());
    }
}

async fn alive(node: &Node) {
    let (code, body) = node.http("/livez").await.unwrap();
    assert_eq!(code, 200, "node {} is alive: {body}", node.ordinal);
}

async fn refused(cluster: &Cluster, ordinal: usize) -> Failure {
    converges("a write to be refused for lack of space", SOON, async || {
        match cluster.client(ordinal).set("refused", "value").await {
            Err(failure) if failure.reason == "RESOURCE_EXHAUSTED" => Ok(failure),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

pub async fn writes_are_refused_while_reads_continue_and_writes_resume() {
    let (mut cluster, disks) = on_small_disks().await;
    cluster.client(0).set("key", "value").await.unwrap();
    // One node is down while its disk fills up. The others run.
    let restarted = (cluster.leader().await + 1) % 3;
    cluster.nodes[restarted].kill();
    let fillers: Vec<_> = disks.iter().map(fill).collect();
    cluster.nodes[restarted].start();
    // Whether this node can catch up depends on what the full leader still writes. So reads are
    // checked only on the others.
    eventually("a start on a full disk", SOON, async || {
        match cluster.nodes[restarted].http("/startupz").await {
            Ok((200, _)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let other = (restarted + 1) % 3;
    assert_eq!(
        cluster.client(other).get("key").await.unwrap().as_deref(),
        Some(b"value".as_slice())
    );
    for ordinal in 0..3 {
        let failure = refused(&cluster, ordinal).await;
        assert_eq!(failure.code, tonic::Code::ResourceExhausted, "{failure}");
        assert!(failure.surely_not_applied, "it says that it was not applied: {failure}");
        assert!(failure.text.contains("free space"), "it says what to do: {failure}");
        println!("a write at {ordinal}: {failure}");
    }
    for ordinal in 0..3 {
        alive(&cluster.nodes[ordinal]).await;
        if ordinal == restarted {
            continue;
        }
        let found = cluster.client(ordinal).get("key").await.unwrap();
        assert_eq!(found.as_deref(), Some(b"value".as_slice()), "reads go on");
        assert_eq!(
            cluster.client(ordinal).get("refused").await.unwrap(),
            None,
            "it was not applied"
        );
    }

    for filler in fillers {
        fs::remove_file(filler).unwrap();
    }
    for ordinal in 0..3 {
        eventually("a write with room again", SOON, async || {
            cluster
                .client(ordinal)
                .set(format!("again-{ordinal}"), "value")
                .await
                .map_err(|e| e.to_string())
        })
        .await;
    }
    cluster.wait_ready().await;
    cluster.converged().await;
    all_run(&mut cluster);
}

pub async fn leadership_moves_to_a_node_with_room() {
    let (mut cluster, disks) = on_small_disks().await;
    cluster.client(0).set("key", "value").await.unwrap();
    let full = cluster.leader().await;
    has_spare(&disks[full]).await;
    let filler = fill(&disks[full]);
    converges("another leader", SOON, async || match cluster.leader().await {
        leader if leader == full => Err(format!("node {leader} still leads")),
        _ => Ok(()),
    })
    .await;
    for ordinal in 0..3 {
        cluster.client(ordinal).set(format!("key-{ordinal}"), "value").await.unwrap();
    }
    // Now only one node with room is left. It leads, refuses writes, and answers reads.
    let gone = cluster.leader().await;
    cluster.nodes[gone].kill();
    refused(&cluster, full).await;
    assert_ne!(cluster.leader().await, full);
    for ordinal in cluster.running() {
        reads(&cluster, ordinal).await;
    }
    alive(&cluster.nodes[full]).await;
    fs::remove_file(filler).unwrap();
    cluster.nodes[gone].start();
    cluster.wait_ready().await;
    cluster.converged().await;
    all_run(&mut cluster);
}

pub async fn full_nodes_elect_a_leader_for_reads() {
    let (mut cluster, disks) = on_small_disks().await;
    cluster.client(0).set("key", "value").await.unwrap();
    for disk in &disks {
        has_spare(disk).await;
    }
    let fillers: Vec<_> = disks.iter().map(fill).collect();
    for node in &cluster.nodes {
        notices(node).await;
    }
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    for ordinal in cluster.running() {
        reads(&cluster, ordinal).await;
    }
    fillers.into_iter().for_each(|filler| fs::remove_file(filler).unwrap());
    cluster.nodes[leader].start();
    cluster.wait_ready().await;
    cluster.converged().await;
    all_run(&mut cluster);
}

pub async fn a_full_follower_does_not_delay_the_others() {
    let (mut cluster, disks) = on_small_disks().await;
    let leader = cluster.leader().await;
    let full = (leader + 1) % 3;
    let filler = fill(&disks[full]);
    notices(&cluster.nodes[full]).await;
    for n in 0..100 {
        cluster.client(leader).set(format!("key-{n}"), "value").await.unwrap();
    }
    alive(&cluster.nodes[full]).await;
    fs::remove_file(filler).unwrap();
    cluster.converged().await;
    all_run(&mut cluster);
}
