//! Every read honours its consistency level: without a leader, only `local` reads work, and they
//! hide expired keys.

use futures::future::select_ok;
use larder::proto::v1::Consistency::{self, Lease, Linearizable, Local};

use super::probes::{Probe, Read, Reader, Way, ask, databases, expire, fill, reads};
use crate::{
    harness::{Installation, Node, PATIENCE, Redis, converges, eventually},
    hostile::honest::allow_files,
};

/// Long enough to kill the voters first. If the machine is too slow for that, they expire the keys.
const TTL_MS: u64 = 2000;

/// Two shards, each with a voter and a read replica.
async fn start(args: &[&str]) -> Installation {
    let mut all = Installation::prepare(&[2, 2], &[&["--seeds", "0"], args].concat());
    all.shards.iter_mut().for_each(|shard| shard.nodes[1].args.push("--read-replica".into()));
    all.started().await
}

fn replica(all: &Installation) -> &Node {
    &all.shards[0].nodes[1]
}

async fn kill_voters(all: &mut Installation) {
    all.converged().await;
    all.shards.iter_mut().for_each(|shard| shard.nodes[0].kill());
}

async fn becomes(redis: &mut Redis, line: &str, expected: &str) {
    converges(line, PATIENCE, async || {
        let reply = ask(redis, line).await?;
        (reply == expected).then_some(()).ok_or(reply)
    })
    .await;
}

/// The reads that must fail without a leader, each with its own connections.
async fn needing_a_leader(
    node: &Node,
    database: u32,
    level: Consistency,
    probes: &[Probe],
) -> Vec<(Reader, Read)> {
    // Each refusal takes seconds, so they all run at once.
    allow_files();
    let mut refused = Vec::new();
    for probe in probes {
        refused.push((Reader::connect(node, database, level).await, probe.read.clone()));
    }
    // It may write, so it needs a leader at any level.
    let pop = Read::Redis(Way::Alone, "LMPOP 1 none LEFT".into());
    refused.push((Reader::connect(node, database, Local).await, pop));
    refused
}

/// Runs all reads at once. Returns the first that succeeds, with its reply.
async fn first_served(reads: &mut [(Reader, Read)]) -> Option<String> {
    let replies = reads.iter_mut().map(|(reader, read)| {
        Box::pin(async move { reader.run(read).await.map(|reply| format!("{read:?}: {reply}")) })
    });
    select_ok(replies).await.ok().map(|(served, _)| served)
}

#[cfg(debug_assertions)]
#[tokio::test(flavor = "multi_thread")]
async fn the_judge_finds_a_planted_read_that_ignores_its_level() {
    let mut all = Installation::prepare(&[2], &["--seeds", "0", "--plant=ignored-level"]);
    all.nodes_mut().for_each(|node| node.program = env!("CARGO_BIN_EXE_larder").into());
    all.shards[0].nodes[1].args.push("--read-replica".into());
    all.start_all().await;
    let reads = reads(all.node(0)).await;
    let probes = Reader::connect(all.node(0), 0, Linearizable).await.probes(&reads).await;
    let mut refused = needing_a_leader(replica(&all), 0, Linearizable, &probes).await;
    kill_voters(&mut all).await;
    let served = first_served(&mut refused).await.expect("the judge misses the bug");
    assert!(!served.starts_with("Redis"), "it finds something else: {served}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_local_reads_work_and_they_hide_expired_keys() {
    let mut all = start(&[]).await;
    let reads = reads(all.node(0)).await;
    let (mut filled, mut refused) = (Vec::new(), Vec::new());
    for database in databases(&all).await {
        let mut writer = Reader::connect(all.node(0), database, Linearizable).await;
        let probes = writer.probes(&reads).await;
        fill(&mut writer.redis).await;
        refused.extend(needing_a_leader(replica(&all), database, Linearizable, &probes).await);
        filled.push((database, probes));
    }
    kill_voters(&mut all).await;
    assert_eq!(first_served(&mut refused).await, None, "it needs no leader");
    for (database, probes) in &filled {
        let mut reader = Reader::connect(replica(&all), *database, Local).await;
        reader.assert_all(probes, true).await;
        becomes(&mut reader.redis, "XREAD BLOCK 1 STREAMS {t}stream $", "nothing").await;
        becomes(&mut reader.redis, &format!("SCRIPT EXISTS {:040}", 0), "[0]").await;
    }

    all.start_all().await;
    let mut writers = Vec::new();
    for (database, _) in &filled {
        let mut redis = Reader::connect(all.node(0), *database, Linearizable).await.redis;
        becomes(&mut redis, "EXISTS {t}string", "1").await;
        writers.push(redis);
    }
    for redis in &mut writers {
        // The hash ends with its only field, before the other keys do.
        ask(redis, &format!("HPEXPIRE {{t}}hash {} FIELDS 1 a", TTL_MS - 100)).await.unwrap();
        expire(redis, TTL_MS).await;
        ask(redis, "PERSIST {t}hash").await.unwrap();
    }
    kill_voters(&mut all).await;
    for (database, probes) in &filled {
        let mut reader = Reader::connect(replica(&all), *database, Local).await;
        becomes(&mut reader.redis, "EXISTS {t}string", "0").await;
        reader.assert_all(probes, false).await;
    }
    // The reads have not changed the state.
    all.start_all().await;
    all.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_reads_need_a_leader() {
    let mut all = start(&["--redis-consistency", "lease"]).await;
    let reads = reads(all.node(0)).await;
    let mut refused = Vec::new();
    for database in databases(&all).await {
        let mut writer = Reader::connect(all.node(0), database, Lease).await;
        let probes = writer.probes(&reads).await;
        fill(&mut writer.redis).await;
        Reader::connect(replica(&all), database, Lease).await.assert_all(&probes, true).await;
        refused.extend(needing_a_leader(replica(&all), database, Lease, &probes).await);
    }
    kill_voters(&mut all).await;
    assert_eq!(first_served(&mut refused).await, None, "it needs no leader");
}

#[tokio::test(flavor = "multi_thread")]
async fn local_reads_hide_expired_fields_also_after_a_restart() {
    let mut all = start(&[]).await;
    let redis = &mut Redis::connect(&all.node(0).socket(3)).await.unwrap();
    ask(redis, "HSET hash early 1 late 2").await.unwrap();
    ask(redis, "HEXPIRE hash 3600 FIELDS 1 late").await.unwrap();
    ask(redis, &format!("HSETEX emptied PX {TTL_MS} FIELDS 1 only 1")).await.unwrap();
    ask(redis, &format!("HPEXPIRE hash {TTL_MS} FIELDS 1 early")).await.unwrap();
    kill_voters(&mut all).await;
    for restarts in [false, true] {
        let node = &mut all.shards[0].nodes[1];
        if restarts {
            node.terminate();
            node.exit(PATIENCE).await;
            node.start();
            eventually("a PING", PATIENCE, async || Redis::connect(&node.socket(3)).await).await;
        }
        let redis = &mut Reader::connect(node, 0, Local).await.redis;
        becomes(redis, "HLEN hash", "1").await;
        let many = format!("EXISTS hash{}", " emptied".repeat(2000));
        assert_eq!(ask(redis, &many).await.unwrap(), "1");
        for line in ["HGETALL hash", "EVAL_RO return(redis.call('hgetall','hash')) 0"] {
            assert_eq!(ask(redis, line).await.unwrap(), "[late, 2]");
        }
    }
}
