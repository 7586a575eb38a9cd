//! Below feature level 7 a node serves no application, until all shards are wholly upgraded.

use std::path::{Path, PathBuf};

use larder::{
    proto::v1 as pb,
    state::{FEATURE_LEVEL, min_serving_level},
};
use tonic::Code;

use super::{built, made_ms, opened, run_earlier_level};
use crate::harness::{
    self, Cluster, Installation, Node, Options, PATIENCE, Redis, converges, eventually, larder,
    only, said,
};

/// The commit of release 0.6, whose data have feature level 6.
const RELEASE_0_6: &str = "e6d46f42";
/// A part of every refusal.
const WHY: &str = "serves no application below level 7";

/// Runs `larder` against one node. Returns its output if it fails.
fn run(node: &Node, words: &[&str]) -> Result<(), String> {
    let output = larder().args(words).args(["--endpoints", &node.endpoint()]).output().unwrap();
    output.status.success().then_some(()).ok_or_else(|| said(&output))
}

/// Restarts a node with another program, and without a planted level.
async fn install(node: &mut Node, program: &Path) {
    node.terminate();
    node.exit(PATIENCE).await;
    node.program = program.into();
    node.args.retain(|arg| !["--plant", "earlier-level"].contains(&arg.as_str()));
    node.start();
}

fn this_release() -> PathBuf {
    larder().get_program().into()
}

/// Waits until one of these nodes is unready for this reason, and has logged it.
async fn waits_for(nodes: &[Node], reason: &str) {
    converges(&format!("a node to say `{reason}`"), PATIENCE, async || {
        let mut answers = Vec::new();
        for node in nodes.iter().filter(|node| node.runs()) {
            let (code, text) = node.http("/readyz").await?;
            if code == 503 && text.contains(reason) && node.output().contains(reason) {
                return Ok(());
            }
            answers.push(text);
        }
        Err(answers.join("\n"))
    })
    .await;
}

/// Checks that a node refuses applications on both protocols, and says why.
async fn assert_refuses(node: &Node, keyspace: &str) {
    waits_for(std::slice::from_ref(node), WHY).await;
    let (client, keyspace) = (only(node), keyspace.to_owned());
    let set = pb::SetRequest { key: "k".into(), keyspace: keyspace.clone(), ..Default::default() };
    let mut refusals = vec![client.call(set).await.unwrap_err()];
    for level in [pb::Consistency::Linearizable, pb::Consistency::Lease, pb::Consistency::Local] {
        let read = pb::ReadOptions { consistency: level.into(), ..Default::default() };
        refusals.push(client.read(&keyspace, "k", read, PATIENCE).await.unwrap_err());
    }
    refusals.push(client.call(pb::FinishUpgradeRequest {}).await.unwrap_err());
    for refusal in refusals {
        assert_eq!(refusal.code, Code::Unavailable, "{refusal:?}");
        assert!(refusal.surely_not_applied && refusal.text.contains(WHY), "{refusal:?}");
    }
    for command in
        ["PING", "GET k", "SET k v", "APPEND k v", "KEYS *", "PUBLISH c m", "SUBSCRIBE c"]
    {
        let mut redis = Redis::open(&node.socket(3)).await.unwrap();
        let reply = redis.ask(&Vec::from_iter(command.split(' '))).await;
        assert!(format!("{reply:?}").contains(WHY), "{command}: {reply:?}");
    }
}

/// The feature levels of the running nodes.
async fn levels<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Vec<u32> {
    let mut levels = Vec::new();
    for node in nodes.into_iter().filter(|node| node.runs()) {
        levels.push(only(node).status().await.unwrap().feature_level);
    }
    levels
}

/// Retires node 2, which is down. The others must then serve at level 7, and not above.
async fn retire_the_last(cluster: &Cluster) {
    let retire = async || run(&cluster.nodes[0], &["member", "retire", "2"]);
    eventually("the removal of node 2", PATIENCE, retire).await;
    for node in &cluster.nodes[..2] {
        node.wait_ready(PATIENCE).await;
    }
    cluster.accepts_write(0).await;
    cluster.converged().await;
    assert_eq!(levels(&cluster.nodes).await, [min_serving_level(); 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_the_first_release_serve_once_an_absent_member_is_retired() {
    let release = harness::repository().join("tests/releases/d7499e5");
    let (mut cluster, _) = opened(&release, made_ms(&release));
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    waits_for(&cluster.nodes, "it waits for node 2 (unreachable)").await;
    for node in &cluster.nodes[..2] {
        assert_refuses(node, "").await;
    }
    let backup = cluster.home().join("backup");
    run(&cluster.nodes[0], &["backup", backup.to_str().unwrap()]).unwrap();
    assert_eq!(levels(&cluster.nodes).await, [1; 2]);
    retire_the_last(&cluster).await;
    run(&cluster.nodes[0], &["upgrade", "finish"]).unwrap();
    cluster.converged().await;
    assert_eq!(levels(&cluster.nodes).await, [FEATURE_LEVEL; 2]);
    // A wiped member replays the log or gets a snapshot, and needs no upgrade.
    cluster.nodes[2].wipe();
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.accepts_write(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_shard_rises_before_all_members_of_all_shards_are_upgraded() {
    let mut all = Installation::prepare(&[1, 2], &["--upgrade-hold", "0"]);
    all.nodes_mut().for_each(run_earlier_level);
    all.start_all().await;
    all.create("far", 1).await;
    let set = pb::SetRequest { key: "k".into(), keyspace: "far".into(), ..Default::default() };
    all.at(0).call(set).await.unwrap();
    all.begin_move("far", 0).await.unwrap();

    install(&mut all.shards[0].nodes[0], &this_release()).await;
    install(&mut all.shards[1].nodes[0], &this_release()).await;
    waits_for(&all.shards[0].nodes, "it waits for shard 1 (not all members run this").await;
    assert_refuses(all.node(0), "far").await;
    all.shards[1].kill_all();
    waits_for(&all.shards[0].nodes, "it waits for shard 1 (unreachable)").await;
    assert_eq!(levels(all.nodes()).await, [6]);

    // Each shard now waits for the other one. Without a hold, both go on to the highest level.
    all.shards[1].start_all();
    install(&mut all.shards[1].nodes[1], &this_release()).await;
    all.start_all().await;
    all.settled("far", 0).await;
    for node in all.nodes() {
        let read = only(node).read("far", "k", pb::ReadOptions::default(), PATIENCE).await;
        assert!(read.unwrap().found);
    }
    converges("the highest level", PATIENCE, async || {
        let levels = levels(all.nodes()).await;
        (levels == [FEATURE_LEVEL; 3]).then_some(()).ok_or(format!("{levels:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_above_the_level_neither_uses_nor_holds_up_one_below_it() {
    let mut all = Installation::prepare(&[1, 1], &[]);
    run_earlier_level(&mut all.shards[0].nodes[0]);
    all.shards.iter_mut().for_each(Cluster::start_all);
    converges("shard 1 to refuse a request for shard 0", PATIENCE, async || {
        let refusal = all.at(1).call(pb::OpenSessionRequest::default()).await.unwrap_err();
        refusal.text.contains("it is at feature level 6").then_some(()).ok_or(refusal.text)
    })
    .await;
    install(&mut all.shards[0].nodes[0], &this_release()).await;
    all.start_all().await;
    all.shards[1].accepts_write(0).await;
    assert_eq!(levels(all.nodes()).await, [min_serving_level(), FEATURE_LEVEL]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds release 0.6, which takes minutes"]
async fn release_0_6_reopens_its_data_until_the_level_rises() {
    let earlier = built(Path::new(RELEASE_0_6));
    let mut cluster = Cluster::prepare(&Options::default());
    cluster.nodes.iter_mut().for_each(|node| node.program.clone_from(&earlier));
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).set("kept", "value").await.unwrap();

    for node in &mut cluster.nodes[..2] {
        install(node, &this_release()).await;
    }
    eventually("a leader of this release", PATIENCE, async || {
        run(&cluster.nodes[2], &["transfer-leader", "0"])
    })
    .await;
    waits_for(&cluster.nodes, "it waits for node 2 (earlier release)").await;
    assert_refuses(&cluster.nodes[1], "").await;

    for node in &mut cluster.nodes[..2] {
        install(node, &earlier).await;
    }
    cluster.wait_ready().await;
    cluster.accepts_write(0).await;
    cluster.converged().await;
    assert_eq!(levels(&cluster.nodes).await, [6; 3]);

    cluster.nodes[2].kill();
    for node in &mut cluster.nodes[..2] {
        install(node, &this_release()).await;
    }
    waits_for(&cluster.nodes, "it waits for node 2 (unreachable)").await;
    retire_the_last(&cluster).await;
    assert_eq!(cluster.client(1).get("kept").await.unwrap().unwrap(), "value");
}
