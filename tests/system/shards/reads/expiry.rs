//! Every way of reading agrees on when a key has expired.
//!
//! A key with a TTL of 1 ms is overdue at once, and stays until the leader's next tick. In that
//! time, a read that goes by another clock misses a key that the next read finds.

use larder::proto::v1::Consistency::{Lease, Linearizable};

use super::probes::{Probe, Read, Reader, ask, databases, expire, fill, reads};
use crate::{
    faults::leases::counted,
    harness::{Cluster, Installation, Options, PATIENCE, Redis, converges, timed_out},
};

/// Runs each probe on overdue keys. The database must be empty, and is so again after an `Ok`.
async fn judge(reader: &mut Reader, probes: &[Probe]) -> Result<(), String> {
    let mut exist = false;
    for probe in probes {
        if !exist {
            fill(&mut reader.redis).await;
            expire(&mut reader.redis, 1).await;
        }
        let found = reader.finds(probe).await.unwrap();
        exist = reader.has_keys().await;
        if exist && !found {
            return Err(format!("{:?} misses a key", probe.read));
        }
    }
    converges("the keys to expire", PATIENCE, async || {
        (!reader.has_keys().await).then_some(()).ok_or("they exist".into())
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_one_read_has_missed_never_comes_back() {
    let all = Installation::start(&[1, 1]).await;
    let reads = [reads(all.node(0)).await, vec![Read::Txn]].concat();
    for database in databases(&all).await {
        let mut reader = Reader::connect(all.node(0), database, Linearizable).await;
        let probes = reader.probes(&reads).await;
        assert_eq!(judge(&mut reader, &probes).await, Ok(()), "in database {database}");
        reader.assert_all(&probes, false).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_one_lease_read_has_missed_never_comes_back() {
    let args = vec!["--redis-consistency=lease".into(), "--read-leases".into()];
    let cluster = Cluster::start(&Options { nodes: 3, args }).await;
    let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
    let reads = reads(follower).await;
    let mut reader = Reader::connect(follower, 0, Lease).await;
    let probes = reader.probes(&reads).await;
    let before = counted(follower, "local").await;
    assert_eq!(judge(&mut reader, &probes).await, Ok(()));
    let after = counted(follower, "local").await;
    reader.assert_all(&probes, false).await;
    if after == before {
        timed_out("the follower never had a read lease");
    }
}

#[cfg(debug_assertions)]
#[tokio::test(flavor = "multi_thread")]
async fn the_judge_finds_a_planted_second_clock() {
    use crate::{harness::eventually, shards::planted::with_bug};

    let all = with_bug("two-clocks").await;
    let reads = reads(all.node(0)).await;
    let mut reader = Reader::connect(all.node(0), 0, Linearizable).await;
    let probes = reader.probes(&reads).await;
    let missed = async || judge(&mut reader, &probes).await.err().ok_or("none".to_owned());
    println!("{}", eventually("a key that comes back", 3 * PATIENCE, missed).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_that_may_write_use_the_clock_of_reads() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let redis = &mut Redis::connect(&cluster.nodes[0].socket(3)).await.unwrap();
    for _ in 0..20 {
        ask(redis, "SET k v PX 1").await.unwrap();
        let in_script = ask(redis, "EVAL return(redis.call('get','k')) 1 k").await.unwrap();
        ask(redis, "WATCH k").await.unwrap();
        let found = ask(redis, "GET k").await.unwrap() == "v";
        assert!(in_script == "v" || !found, "the key came back");
        for line in ["MULTI", "SET k 42 KEEPTTL", "EXEC"] {
            ask(redis, line).await.unwrap();
        }
        assert!(!found || ask(redis, "PTTL k").await.unwrap() != "-1", "the key lost its TTL");
    }
}
