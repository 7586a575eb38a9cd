//! Data of earlier releases keep opening, unchanged, and nodes of two releases form one cluster.
//!
//! Each folder here is named after the commit of a release. It has the data directories of three
//! nodes that the release's own binary wrote, and what that binary said about copies of them. The
//! tests open further copies with the present binary, on the day on which the data were made, and
//! compare. `tests/releases/add` adds a release.

mod content;
mod eviction;
mod facts;
mod level_gate;
mod mixed;
mod shards;
mod upgrade;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Mutex,
    time::Duration,
};

use larder::{
    state::min_serving_level,
    time::{Clock, SystemClock},
};

use crate::harness::{self, Cluster, Node, Options, eventually, machine::Machine, said};
use content::Clients;

/// How long any expected event may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);
/// The first line of a release's facts.
const MADE: &str = "made ";

/// The settings of the nodes. Small snapshots, so that the data have one.
fn options() -> Options {
    let args = ["--snapshot-log-bytes", "1Mi", "--memory-limit", "256Mi", "--redis-scripts"];
    Options { args: args.map(str::to_owned).to_vec(), ..Options::default() }
}

/// The program of the release with this folder, built from the history of this repository.
fn built(folder: &Path) -> PathBuf {
    // Two builds of one release would remove each other's files.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap();
    let script = harness::repository().join("tests/releases/build");
    let built = Command::new(script).arg(folder.file_name().unwrap()).output().unwrap();
    assert!(built.status.success(), "{}", said(&built));
    String::from_utf8(built.stdout).unwrap().trim_end().into()
}

/// The folders of all releases.
fn releases() -> Vec<PathBuf> {
    let here = harness::repository().join("tests/releases");
    let entries = fs::read_dir(here).unwrap().map(|entry| entry.unwrap().path());
    let releases: Vec<_> = entries.filter(|path| path.join("facts").exists()).collect();
    assert!(!releases.is_empty(), "no release has data");
    releases
}

/// The folder of the latest release.
fn last_release() -> PathBuf {
    releases().into_iter().max_by_key(|release| made_ms(release)).unwrap()
}

/// When the data of a release were made.
fn made_ms(release: &Path) -> i64 {
    let facts = fs::read_to_string(release.join("facts")).unwrap();
    facts.lines().next().and_then(|line| line.strip_prefix(MADE)).unwrap().parse().unwrap()
}

/// A cluster with copies of the data, whose nodes have not started. Also returns how far its wall
/// clocks are from this machine's, in milliseconds: they show the time at which the data were made.
fn opened(release: &Path, made_ms: i64) -> (Cluster, i64) {
    let mut cluster = Cluster::prepare(&options());
    let unpacked = Command::new("tar")
        .args(["--extract", "--gzip", "--file"])
        .arg(release.join("data.tar.gz"))
        .arg("--directory")
        .arg(cluster.home())
        .status();
    assert!(unpacked.unwrap().success(), "tar could not unpack the data in {}", release.display());
    let ahead_seconds = (made_ms - SystemClock::new().wall().0) / 1000;
    for node in &mut cluster.nodes {
        Machine::below(node).set_clock(ahead_seconds);
    }
    (cluster, ahead_seconds * 1000)
}

/// Makes a node act as a release that knows feature level 6, and serves below level 7.
fn run_earlier_level(node: &mut Node) {
    node.program = env!("CARGO_BIN_EXE_larder").into();
    node.args.extend(["--plant", "earlier-level"].map(str::to_owned));
}

/// What the nodes say: first as a cluster, and then each alone.
async fn told(release: &Path, made_ms: i64) -> Vec<String> {
    let (mut cluster, ahead_ms) = opened(release, made_ms);
    let mut told = vec![format!("{MADE}{made_ms}"), "[cluster]".to_owned()];
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    let memory = async || facts::of_memory(&cluster.nodes[0]).await;
    told.extend(eventually("a leader among two nodes", PATIENCE, memory).await);
    let is_gated = cluster.status(0).await.unwrap().feature_level < min_serving_level();
    cluster.start_all();
    cluster.wait_ready().await;
    told.extend(facts::of_cluster(&cluster, made_ms, ahead_ms).await);
    drop(cluster);
    let (mut cluster, _) = opened(release, made_ms);
    for node in &mut cluster.nodes {
        // A node alone cannot raise the level, and would show no keys.
        if is_gated {
            run_earlier_level(node);
        }
        node.start();
        eventually("the state of a node without the others", PATIENCE, async || {
            let status = harness::only(node).status().await?;
            if status.applied_index > 0 { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
        told.push(format!("[node {}]", node.ordinal));
        told.extend(facts::of_node(node).await);
        node.kill();
    }
    told
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_every_release_open_unchanged() {
    for release in releases() {
        let expected = fs::read_to_string(release.join("facts")).unwrap();
        let found = told(&release, made_ms(&release)).await.join("\n");
        let differences = facts::differences(&expected, &found);
        assert!(
            differences.is_empty(),
            "data of release {} changed when this release opened them (-: expected, +: found).\n\
             Data must keep opening: mend the cause, or add a migration. The files never \
             change.\n\n{}",
            release.display(),
            differences.join("\n")
        );
    }
}

/// Makes the data and facts of a release. `tests/releases/add` runs it with the release's binary.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes data for later releases"]
async fn data_of_a_release_are_made() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("release");
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).unwrap();
    let mut cluster = Cluster::start(&options()).await;
    let mut clients = Clients::of(&cluster.nodes[0]).await.unwrap();
    clients.write_everything().await.unwrap();
    let written = cluster.status(0).await.unwrap().applied_index;
    eventually("a snapshot of everything on every node", PATIENCE, async || {
        clients.write_the_largest().await?;
        for node in 0..3 {
            let index = cluster.status(node).await?.snapshot_index;
            if index < written {
                return Err(format!("node {node} has one up to {index}, not to {written}"));
            }
        }
        Ok(())
    })
    .await;
    // A log behind the snapshot, of which one node misses the end.
    let revision = cluster.status(0).await.unwrap().header.unwrap().revision;
    clients.know("revision", revision).await.unwrap();
    clients.write_a_little().await.unwrap();
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.nodes[behind].kill();
    let mut clients = Clients::of(&cluster.nodes[leader]).await.unwrap();
    clients.write_a_little().await.unwrap();
    let revision = cluster.status(leader).await.unwrap().header.unwrap().revision;
    clients.know("end", revision).await.unwrap();
    for ordinal in cluster.running() {
        cluster.nodes[ordinal].terminate();
        cluster.nodes[ordinal].exit(PATIENCE).await;
    }
    let made_ms = SystemClock::new().wall().0;
    let mut pack = Command::new("tar");
    pack.args(["--create", "--sparse", "--hole-detection=raw", "--sort=name", "--owner=0"])
        .args(["--group=0", "--use-compress-program=gzip -9", "--file"])
        .arg(folder.join("data.tar.gz"))
        .arg("--directory")
        .arg(cluster.home())
        .args((0..3).map(|node| format!("data-{node}")));
    assert!(pack.status().unwrap().success());
    let told = told(&folder, made_ms).await;
    fs::write(folder.join("facts"), told.join("\n") + "\n").unwrap();
    println!("made {}", folder.display());
}
