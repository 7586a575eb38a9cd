//! Transactions and scans on whole clusters.
//!
//! Money that many clients transfer is never lost or created, whichever node leads. The pages of a
//! scan show one moment while others write, or fail with an explicit error. Scanning or deleting
//! very many keys does not block other requests.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use larder::proto::v1::{self as pb, batch_operation::Operation as Op, compare::Test};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{Instant, interval},
};
use tonic::Code;

use crate::harness::{
    Cluster, Failure, Options, Rpc, assert_in_time, eventually, released, timed, within,
};

const PATIENCE: Duration = Duration::from_secs(60);
/// The timeout of one request, generous because the machine may be busy.
const SHORT: Duration = Duration::from_secs(30);

const ACCOUNTS: usize = 20;
const EACH: i64 = 1_000;

fn account(n: usize) -> Bytes {
    format!("account/{n:02}").into()
}

fn set(key: Bytes, value: impl Into<Bytes>) -> Op {
    Op::Set(pb::SetRequest { key, value: value.into(), ..Default::default() })
}

fn operation(operation: Op) -> pb::BatchOperation {
    pb::BatchOperation { operation: Some(operation) }
}

fn number(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// Transfers money if both accounts are as they were read. Returns whether it did.
async fn transfer(client: &Rpc, from: usize, to: usize, amount: i64) -> Result<bool, Failure> {
    let mut held = Vec::new();
    for n in [from, to] {
        let read = client.read("", account(n), pb::ReadOptions::default(), SHORT).await?;
        held.push((number(&read.value), read.version));
    }
    let compare = |n, version| pb::Compare {
        key: account(n),
        test: Some(Test::Version(version)),
        relation: 0,
    };
    let request = pb::TxnRequest {
        compares: vec![compare(from, held[0].1), compare(to, held[1].1)],
        then: vec![
            operation(set(account(from), (held[0].0 - amount).to_string())),
            operation(Op::Increment(pb::IncrementRequest {
                key: account(to),
                delta: amount,
                ..Default::default()
            })),
        ],
        otherwise: vec![operation(Op::Get(pb::GetRequest {
            key: account(from),
            ..Default::default()
        }))],
        ..Default::default()
    };
    Ok(client.cache().txn(timed(request)).await?.into_inner().succeeded)
}

/// The sum of all accounts at one moment.
async fn sum(client: &Rpc) -> Result<i64, Failure> {
    let request = pb::ScanRequest { prefix: "account/".into(), ..Default::default() };
    let (entries, _) = client.scan(request, SHORT).await?;
    assert_eq!(entries.len(), ACCOUNTS);
    Ok(entries.iter().map(|entry| number(&entry.value)).sum())
}

#[tokio::test(flavor = "multi_thread")]
async fn money_is_neither_lost_nor_created_while_leaders_are_killed() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let accounts = (0..ACCOUNTS).map(|n| (account(n), EACH.to_string().into())).collect();
    cluster.client(0).set_all(accounts).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let counters: [Arc<AtomicU64>; 3] = Default::default();
    let [moved, conflicts, sums] = counters.clone();
    let mut clients = JoinSet::new();
    for number in 0..6 {
        let (mut client, stop) = (cluster.client(number), stop.clone());
        let (moved, conflicts) = (moved.clone(), conflicts.clone());
        clients.spawn(async move {
            let mut rng = StdRng::seed_from_u64(number as u64);
            let mut patience = interval(Duration::from_millis(20));
            while !stop.load(Ordering::Relaxed) {
                let (from, step) = (rng.random_range(0..ACCOUNTS), rng.random_range(1..ACCOUNTS));
                match transfer(&client, from, (from + step) % ACCOUNTS, rng.random_range(1..100))
                    .await
                {
                    Ok(true) => moved.fetch_add(1, Ordering::Relaxed),
                    Ok(false) => conflicts.fetch_add(1, Ordering::Relaxed),
                    // The sum is the same whether the transfer was applied or not.
                    Err(_) => {
                        client.rotate();
                        patience.tick().await;
                        0
                    }
                };
            }
        });
    }
    for number in 0..2 {
        let (mut client, stop, sums) = (cluster.client(number), stop.clone(), sums.clone());
        clients.spawn(async move {
            let mut patience = interval(Duration::from_millis(20));
            while !stop.load(Ordering::Relaxed) {
                match sum(&client).await {
                    Ok(sum) => {
                        assert_eq!(sum, ACCOUNTS as i64 * EACH);
                        sums.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(_) => {
                        patience.tick().await;
                    }
                }
                client.rotate();
            }
        });
    }
    let more = async |what: &str| {
        let before = [&moved, &sums].map(|counter| counter.load(Ordering::Relaxed));
        eventually(what, PATIENCE, async || {
            let now = [&moved, &sums].map(|counter| counter.load(Ordering::Relaxed));
            if now[0] >= before[0] + 100 && now[1] >= before[1] + 20 {
                Ok(())
            } else {
                Err(format!("{before:?}, {now:?}"))
            }
        })
        .await;
    };
    for _ in 0..3 {
        more("transfers and sums before a kill").await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        more("transfers and sums while it is down").await;
        cluster.nodes[leader].start();
        cluster.wait_ready().await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(ended) = clients.join_next().await {
        ended.unwrap();
    }
    let [moved, conflicts, sums] = counters.map(|counter| counter.load(Ordering::Relaxed));
    println!("{moved} transfers, {conflicts} that met another one, {sums} sums");
    assert!(conflicts > 0, "the compares were never needed");
    for ordinal in 0..3 {
        assert_eq!(sum(&cluster.client(ordinal)).await.unwrap(), ACCOUNTS as i64 * EACH);
    }
    cluster.converged().await;
}

/// Each transaction writes all of these keys, so at any moment they all have the same value.
const TOGETHER: usize = 100;

fn together(n: usize) -> Bytes {
    format!("together/{n:03}").into()
}

async fn write_together(client: &Rpc, round: u64) -> Result<(), Failure> {
    let then = (0..TOGETHER).map(|n| operation(set(together(n), round.to_string()))).collect();
    client.cache().txn(timed(pb::TxnRequest { then, ..Default::default() })).await?;
    Ok(())
}

fn page(token: Bytes) -> pb::ScanRequest {
    pb::ScanRequest {
        prefix: "together/".into(),
        limit: 7,
        page: true,
        page_token: token,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_are_as_of_one_revision_while_writers_write_and_expire_with_the_node_that_keeps_it() {
    let mut cluster = Cluster::start(&Options::default()).await;
    let first = cluster.client(0);
    eventually("a write", PATIENCE, async || {
        write_together(&first, 0).await.map_err(|e| e.to_string())
    })
    .await;
    let stop = Arc::new(AtomicBool::new(false));
    let rounds = Arc::new(AtomicU64::new(0));
    let writer = tokio::spawn({
        let (client, stop, rounds) = (cluster.client(0), stop.clone(), rounds.clone());
        async move {
            while !stop.load(Ordering::Relaxed) {
                // The write failed or its outcome is unknown: the machine is busy. Writing the same
                // values again does not affect the invariant.
                let round = rounds.load(Ordering::Relaxed) + 1;
                if write_together(&client, round).await.is_ok() {
                    rounds.store(round, Ordering::Relaxed);
                }
            }
        }
    });
    for ordinal in 0..3 {
        let client = cluster.client(ordinal);
        for _ in 0..5 {
            let (mut token, mut seen, mut revisions) = (Bytes::new(), BTreeMap::new(), Vec::new());
            loop {
                // Another round is written between any two pages.
                let before = rounds.load(Ordering::Relaxed);
                eventually("a write", PATIENCE, async || match rounds.load(Ordering::Relaxed) {
                    now if now > before => Ok(()),
                    now => Err(format!("{now}")),
                })
                .await;
                let (entries, last) = client.scan(page(token), SHORT).await.unwrap();
                revisions.push(last.header.unwrap().revision);
                seen.extend(entries.into_iter().map(|entry| (entry.key, entry.value)));
                token = last.next_page_token;
                if token.is_empty() {
                    break;
                }
            }
            assert_eq!(seen.len(), TOGETHER);
            let first = seen.values().next().unwrap();
            assert!(
                seen.values().all(|value| value == first),
                "pages of more than one moment: {seen:?}"
            );
            assert!(revisions.iter().all(|revision| *revision == revisions[0]), "{revisions:?}");
        }
    }
    stop.store(true, Ordering::Relaxed);
    writer.await.unwrap();

    // One node keeps the read point in memory. Another node, or the same one after a restart,
    // refuses its token.
    let client = cluster.client(0);
    let (_, last) = client.scan(page(Bytes::new()), SHORT).await.unwrap();
    eventually("a write", PATIENCE, async || {
        write_together(&client, 0).await.map_err(|e| e.to_string())
    })
    .await;
    let expired = async |client: Rpc| {
        // Until a node has applied the last write, its state is that of the token.
        client.get(together(0)).await.unwrap();
        let token = last.next_page_token.clone();
        let failure = client.scan(page(token), SHORT).await.unwrap_err();
        assert_eq!((failure.code, &*failure.reason), (Code::Aborted, "PAGE_EXPIRED"), "{failure}");
    };
    expired(cluster.client(1)).await;
    client.scan(page(last.next_page_token.clone()), SHORT).await.unwrap();
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.wait_ready().await;
    expired(cluster.client(0)).await;
}

/// Enough keys that copying them would show in the process's memory: a million in a release build.
/// Debug builds are too slow for that.
fn how_many() -> usize {
    if released() { 1_000_000 } else { 200_000 }
}

const VALUE_BYTES: usize = 100;
/// The number of keys that begin with `many/00`, which are deleted at once.
const DELETED: usize = 100_000;

fn many(n: usize) -> Bytes {
    format!("many/{n:07}").into()
}

/// Writes keys in large batches, several in flight.
async fn write_many(cluster: &Cluster, keys: std::ops::Range<usize>) {
    let leader = cluster.leader().await;
    let next = Arc::new(AtomicU64::new(keys.start as u64));
    let mut writers = JoinSet::new();
    for _ in 0..4 {
        let (client, next, end) = (cluster.client(leader), next.clone(), keys.end);
        writers.spawn(async move {
            let (began, mut patience) = (Instant::now(), interval(Duration::from_millis(20)));
            loop {
                let first = next.fetch_add(1_000, Ordering::Relaxed) as usize;
                if first >= end {
                    return;
                }
                let sets =
                    (first..end.min(first + 1_000)).map(|n| (many(n), vec![7; VALUE_BYTES].into()));
                let sets: Vec<_> = sets.collect();
                while let Err(failure) = client.set_all(sets.clone()).await {
                    assert_in_time(&format!("retrying {failure}"), began.elapsed(), 5 * PATIENCE);
                    patience.tick().await;
                }
            }
        });
    }
    while let Some(ended) = writers.join_next().await {
        ended.unwrap();
    }
}

/// How much a process may grow while it streams all keys: some chunks for each stream, and what the
/// allocator keeps.
const SCAN_BYTES: u64 = 32 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_million_keys_are_scanned_in_little_memory_and_deleted_under_writes() {
    let cluster = Cluster::start(&Options { nodes: 1, ..Options::default() }).await;
    let client = cluster.client(0);
    let began = Instant::now();
    let many_keys = how_many();
    write_many(&cluster, 0..many_keys).await;
    println!("{many_keys} keys written in {:?}", began.elapsed());

    let node = &cluster.nodes[0];
    let before = node.resident_bytes();
    let request = pb::ScanRequest { prefix: "many/".into(), ..Default::default() };
    let (began, mut next, mut most) = (Instant::now(), 0, before);
    let mut chunks = client.cache().scan(within(PATIENCE, request)).await.unwrap().into_inner();
    while let Some(chunk) = chunks.message().await.unwrap() {
        for entry in &chunk.entries {
            assert_eq!(entry.key, many(next));
            next += 1;
        }
        most = most.max(node.resident_bytes());
        assert!(!chunk.done || next == many_keys, "{next}");
    }
    assert_eq!(next, many_keys);
    println!(
        "scanned in {:?}; resident {} MiB before, {} MiB at most",
        began.elapsed(),
        before >> 20,
        most >> 20
    );
    assert!(most <= before + SCAN_BYTES, "{before} bytes before, {most} bytes while it scanned");

    // Deletes a prefix, then flushes the keyspace, while other clients write. Their writes are not
    // blocked, and their keys stay.
    for flush in [false, true] {
        if flush {
            write_many(&cluster, 0..DELETED).await;
        }
        let prefix = if flush { "many/" } else { "many/00" };
        let stop = Arc::new(AtomicBool::new(false));
        let others = tokio::spawn({
            let (client, stop) = (cluster.client(0), stop.clone());
            async move {
                let mut written = 0_u64;
                while !stop.load(Ordering::Relaxed) || written < 10 {
                    // The key has the prefix and is deleted. A failed write may have been applied.
                    drop(client.set(many(written as usize), "new").await);
                    written += 1;
                }
                written
            }
        });
        let deleted = if flush {
            let request = pb::FlushKeyspaceRequest { name: String::new() };
            let answer = client.keyspaces().flush_keyspace(within(PATIENCE, request)).await;
            answer.unwrap().into_inner().deleted
        } else {
            let request =
                pb::DeletePrefixRequest { prefix: prefix.into(), keyspace: String::new() };
            let answer = client.cache().delete_prefix(within(PATIENCE, request)).await;
            answer.unwrap().into_inner().deleted
        };
        stop.store(true, Ordering::Relaxed);
        let written = others.await.unwrap();
        let request =
            pb::ScanRequest { prefix: prefix.into(), keys_only: true, ..Default::default() };
        let (left, _) = client.scan(request, SHORT).await.unwrap();
        println!("{deleted} deleted while {written} were written; {} left", left.len());
        assert!(
            left.len() as u64 <= written,
            "{} are left of {written} written meanwhile",
            left.len()
        );
        assert!(deleted >= DELETED as u64 - written && written >= 10, "{deleted} of {DELETED}");
    }
}
