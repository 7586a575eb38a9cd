//! A new node answers no `local` read before it has caught up once.

use larder::proto::v1::Consistency::{Linearizable, Local};

use super::probes::{Reader, ask, fill, reads};
use crate::harness::{
    Cluster, Installation, Options, PATIENCE, Redis, content, eventually,
    network::{Network, Way},
};

const LISTS: [&str; 3] = ["CLUSTER NODES", "CLUSTER SLOTS", "CLUSTER SHARDS"];

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_is_loading_until_it_has_caught_up() {
    let mut cluster = Cluster::prepare(&Options { nodes: 2, ..Options::with("--seeds", 0) });
    let network = Network::between(&mut cluster, 1);
    for node in &mut cluster.nodes {
        let address = node.socket(4);
        node.args.extend(["--redis-cluster-addr".into(), address]);
    }
    cluster.nodes[1].args.push("--read-replica".into());
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready(PATIENCE).await;
    let reads = reads(&cluster.nodes[0]).await;
    let mut writer = Reader::connect(&cluster.nodes[0], 0, Linearizable).await;
    let probes = writer.probes(&reads).await;
    for number in 0..8 {
        cluster.client(0).set("large", content(number, 500_000)).await.unwrap();
    }
    fill(&mut writer.redis).await;

    let wire = network.wire(0, 1);
    wire.cut_after(3_000_000);
    cluster.nodes[1].start();
    eventually("the copy to stall", PATIENCE, async || {
        wire.is_cut().then_some(()).ok_or("not yet".into())
    })
    .await;
    let replica = &cluster.nodes[1];
    let mut reader = Reader::connect(replica, 0, Local).await;
    for probe in &probes {
        let reply = reader.run(&probe.read).await;
        let is_loading = |error: &String| error.contains("does not serve requests yet");
        assert!(reply.as_ref().is_err_and(is_loading), "{:?}: {reply:?}", probe.read);
    }
    for line in ["PING", "GET large"] {
        assert!(ask(&mut reader.redis, line).await.unwrap_err().starts_with("LOADING"), "{line}");
    }
    let info = ask(&mut reader.redis, "INFO").await.unwrap();
    assert!(info.contains("loading:1") && info.contains("master_repl_offset:0"), "{info}");
    let topology = &mut Redis::open(&replica.socket(4)).await.unwrap();
    assert!(ask(topology, "CLUSTER SHARDS").await.unwrap().contains("loading"));
    let id = ask(topology, "CLUSTER MYID").await.unwrap();
    let slots = ask(topology, "CLUSTER SLOTS").await.unwrap();
    assert!(!slots.contains(&id), "{slots}");
    let nodes = ask(topology, "CLUSTER NODES").await.unwrap();
    let own = nodes.split("\\n").find(|line| line.contains("myself")).unwrap();
    assert!(own.ends_with(" connected"), "it has slots: {nodes}");
    assert!(replica.ready().await.is_err());

    // The leader omits an unreachable node anyway. On a busy host, the copy may end meanwhile.
    wire.set(Way::Slow);
    let leader = &mut Redis::connect(&cluster.nodes[0].socket(4)).await.unwrap();
    for line in LISTS {
        let listed = ask(leader, line).await.unwrap();
        let is_loading = ask(&mut reader.redis, "INFO").await.unwrap().contains("loading:1");
        assert!(!is_loading || !listed.contains(&id), "{line}: {listed}");
    }

    wire.set(Way::Open);
    eventually("a PING", PATIENCE, async || ask(&mut reader.redis, "PING").await).await;
    // The node may just have sent the gRPC client away.
    Reader::connect(replica, 0, Local).await.assert_all(&probes, true).await;
    assert!(!ask(topology, "CLUSTER SHARDS").await.unwrap().contains("loading"));
    assert!(!ask(&mut reader.redis, "INFO").await.unwrap().contains("master_repl_offset:0"));
    for line in LISTS {
        eventually("the leader to list the replica", PATIENCE, async || {
            let listed = ask(leader, line).await?;
            listed.contains(&id).then_some(()).ok_or(listed)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_replica_that_has_not_heard_of_a_move_is_loading() {
    let mut all = Installation::prepare(&[1, 2], &["--seeds", "0"]);
    let network = Network::between(&mut all.shards[1], 1);
    all.shards[1].nodes[1].args.push("--read-replica".into());
    all.shards.iter_mut().for_each(|shard| shard.nodes[0].start());
    for shard in &all.shards {
        shard.nodes[0].wait_ready(PATIENCE).await;
    }
    all.create("1", 1).await;
    let mut writer = Reader::connect(all.node(1), 1, Linearizable).await;
    for _ in 0..8 {
        writer.redis.ask(&["SET", "large", &"x".repeat(500_000)]).await.unwrap();
    }
    all.spread("default").await;
    let reads = reads(all.node(0)).await;
    let mut writer = Reader::connect(all.node(0), 0, Linearizable).await;
    let probes = writer.probes(&reads).await;

    let wire = network.wire(0, 1);
    wire.cut_after(3_000_000);
    all.shards[1].nodes[1].start();
    eventually("the copy to stall", PATIENCE, async || {
        wire.is_cut().then_some(()).ok_or("not yet".into())
    })
    .await;
    let mut reader = Reader::connect(&all.shards[1].nodes[1], 0, Local).await;
    for probe in &probes {
        let reply = reader.run(&probe.read).await;
        let is_loading = |error: &String| error.contains("does not serve requests yet");
        assert!(reply.as_ref().is_err_and(is_loading), "{:?}: {reply:?}", probe.read);
    }
}
