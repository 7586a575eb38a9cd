//! A backup has the keyspaces of all shards, each exactly once.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use larder::proto::v1 as pb;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{interrupted::half_copied, resp::Redis, support::*};
use crate::harness::{Cluster, Installation, Options, PATIENCE, Rpc, converges, larder, only};

/// The entries of a keyspace without their versions, which a restore does not keep.
pub async fn contents(client: &Rpc, name: &str) -> Vec<pb::Entry> {
    dump(client, name).await.into_iter().map(|entry| pb::Entry { version: 0, ..entry }).collect()
}

/// Makes a backup through a shard, restores it into one cluster, and compares these keyspaces.
async fn assert_restores(all: &Installation, through: u32, names: &[&str]) {
    let file = all.shards[0].home().join(format!("through-{through}.backup"));
    let file = file.to_str().unwrap();
    cli(all.node(through), &["backup", file]).await;
    let single = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    cli(&single.nodes[0], &["restore", file]).await;
    let restored = only(&single.nodes[0]);
    let mut highest = 0;
    for name in names {
        assert_same(&contents(&restored, name).await, &contents(&all.at(0), name).await);
        highest = dump(&all.at(0), name).await.iter().map(|e| e.version).fold(highest, Ord::max);
    }
    let version = restored.call(set("", "new", "value")).await.unwrap().version;
    assert!(version > highest, "version {version} is not above those of all shards: {highest}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_through_any_shard_has_all_shards() {
    let all = two_shards().await;
    for database in 0..3 {
        let data = format!("SET key {database} EX 3600 => OK\nRPUSH list a {database} => 2");
        Redis::at(&all, 0, database).await.script(&data).await;
    }
    fill(&all.at(0), "1", 600).await;
    for through in 0..2 {
        assert_restores(&all, through, &["default", "1", "2"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_during_a_move_has_nothing_of_the_copy() {
    let all = half_copied(&[1, 1], &[]).await;
    Redis::at(&all, 0, 1).await.script("DEL key-00000 => 1\nSET key-00001 changed => OK").await;
    assert_restores(&all, 1, &["1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_without_one_shard_fails() {
    let mut all = two_shards().await;
    all.shards[1].kill_all();
    let file = all.shards[0].home().join("partial.backup");
    let mut command = larder();
    command.args(["--endpoints", &all.node(0).endpoint(), "backup"]).arg(&file);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(!output.status.success() && !file.exists(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_keyspace_is_spread_again_with_its_settings() {
    let install = async || {
        let declared = ["--keyspaces", "jobs:1Mi:allkeys"];
        let all = Installation::prepare(&[1, 1], &declared).started().await;
        all.settled("jobs", 0).await;
        all
    };
    let lost = install().await;
    cli(lost.node(0), &["keyspace", "spread", "jobs", "--split-multi"]).await;
    // More than one shard holds.
    fill(&lost.at(0), "jobs", 300).await;
    let file = lost.shards[0].home().join("drill.backup");
    cli(lost.node(0), &["backup", file.to_str().unwrap()]).await;
    let new = install().await;
    cli(new.node(0), &["restore", file.to_str().unwrap()]).await;
    assert_same(&contents(&new.at(0), "jobs").await, &contents(&lost.at(0), "jobs").await);
    converges("--split-multi", PATIENCE, async || {
        let spread = new.at(0).call(pb::ListShardsRequest {}).await?.spread;
        ensure(spread.iter().any(|keyspace| keyspace.split_multi), format!("{spread:?}"))
    })
    .await;
}

/// Forwards connections to a node. Once armed, it closes the first one that carries `marker`.
async fn break_once(
    listener: TcpListener,
    node: String,
    marker: &'static str,
    armed: Arc<AtomicBool>,
) {
    while let Ok((mut client, _)) = listener.accept().await {
        let Ok(mut node) = TcpStream::connect(&node).await else { continue };
        let _ = (client.set_nodelay(true), node.set_nodelay(true));
        let armed = armed.clone();
        tokio::spawn(async move {
            let ((mut requests, mut to_client), (mut replies, mut to_node)) =
                (client.split(), node.split());
            let forward = async {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length @ 1..) = requests.read(&mut buffer).await {
                    let breaks =
                        text(&buffer[..length]).contains(marker) && armed.swap(false, Relaxed);
                    if breaks || to_node.write_all(&buffer[..length]).await.is_err() {
                        break;
                    }
                }
            };
            tokio::select! {
                () = forward => {}
                _ = io::copy(&mut replies, &mut to_client) => {}
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_into_a_spread_keyspace_survives_a_broken_connection() {
    // The slot rule also holds on one shard, and no partition has to move.
    let mut all = Installation::prepare(&[1, 1], &["--active-shards", "1"]);
    let armed = Arc::new(AtomicBool::new(false));
    let mut proxies = Vec::new();
    for node in all.nodes_mut() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(break_once(listener, node.endpoint(), "restored value", armed.clone()));
        node.args.extend(["--advertise-client".into(), address.clone()]);
        proxies.push(address);
    }
    let all = all.started().await;
    cli(all.node(0), &["keyspace", "spread", "default"]).await;
    for key in 0..10 {
        all.at(0).call(set("", key, "restored value")).await.unwrap();
    }
    let file = all.shards[0].home().join("spread.backup");
    cli(all.node(0), &["backup", file.to_str().unwrap()]).await;
    cli(all.node(0), &["keyspace", "flush", "default"]).await;
    armed.store(true, Relaxed);
    let mut command = larder();
    command.args(["--endpoints", &proxies[0], "restore"]).arg(&file);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(output.status.success() && !armed.load(Relaxed), "{output:?}");
    assert_eq!(dump(&all.at(0), "default").await.len(), 10);
}
