//! Random histories: keyspaces move back and forth while nodes of both shards are killed, wiped,
//! paused and cut off. `clients` and `promises` judge what the clients see.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use larder::proto::v1 as pb;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use tokio::{task::JoinSet, time::Instant};

use super::{
    clients::{Clients, all_kinds},
    promises::Promises,
    rig::{self, Fault, Rig},
    support::*,
};
use crate::harness::{Installation, PATIENCE, Rpc, converges, eventually, within};

/// The keyspaces. Each begins on the shard with its index.
const NAMES: [&str; 2] = ["1", "2"];

/// Operators who move each keyspace to the other shard again and again, and give up some moves.
pub struct Movers {
    /// How often each keyspace has changed its shard.
    arrivals: Vec<Arc<AtomicU64>>,
    _running: JoinSet<()>,
}

impl Movers {
    pub fn start(all: &Installation, names: &[&'static str], seed: u64) -> Self {
        let (mut arrivals, mut running) = (Vec::new(), JoinSet::new());
        for (index, name) in names.iter().enumerate() {
            let (count, rng) = (Arc::default(), StdRng::seed_from_u64(seed ^ index as u64));
            running.spawn(keep_moving(all.anywhere(index), name, rng, Arc::clone(&count)));
            arrivals.push(count);
        }
        Self { arrivals, _running: running }
    }

    fn counts(&self) -> Vec<u64> {
        self.arrivals.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Waits until each keyspace has moved so many more times.
    pub async fn more(&self, count: u64) {
        let before = self.counts();
        eventually("more moves of each keyspace", PATIENCE, async || {
            let now = self.counts();
            let enough = now.iter().zip(&before).all(|(now, before)| *now >= before + count);
            ensure(enough, format!("{now:?} after {before:?}"))
        })
        .await;
    }
}

async fn keep_moving(mut client: Rpc, name: &str, mut rng: StdRng, arrivals: Arc<AtomicU64>) {
    // Only an arrival at the shard that was asked for counts, and not a stale list.
    let (mut ticks, mut wanted) = (pace(50), None);
    loop {
        ticks.tick().await;
        client.rotate();
        let Ok(listed) = client.send(within(2 * A_WHILE, pb::ListShardsRequest {})).await else {
            continue;
        };
        let [(shard, found)] = Installation::places(&listed.shards, name)[..] else { continue };
        if !listed.shards.iter().all(|shard| shard.answers) {
            continue;
        }
        if wanted == Some(shard) {
            arrivals.fetch_add(1, Ordering::Relaxed);
            wanted = None;
        }
        if found.moving.is_some() && !rng.random_ratio(1, 20) {
            continue;
        }
        let cancel = found.moving.is_some();
        let request = pb::MoveKeyspaceRequest { name: name.into(), shard: 1 - shard, cancel };
        wanted = Some(1 - shard);
        // A request that fails is repeated after the next look.
        if client.send(within(2 * A_WHILE, request)).await.is_ok() && rng.random_ratio(1, 8) {
            let cancel = pb::MoveKeyspaceRequest { name: name.into(), shard: 0, cancel: true };
            let _ = client.send(within(2 * A_WHILE, cancel)).await;
        }
    }
}

/// Runs rounds of faults for this long, and at least until each fault has struck.
async fn run(length: Duration, args: &[&str]) {
    let seed = rig::seed();
    let (mut rig, mut rng) = (Rig::start(2, seed, args).await, StdRng::seed_from_u64(seed));
    for (shard, name) in (0..).zip(NAMES) {
        rig.all.create(name, shard).await;
        fill(&rig.all.at(shard), name, 20).await;
    }
    let ballast = dump(&rig.all.at(0), NAMES[0]).await;
    let clients = Clients::start(&rig.all, &NAMES, &all_kinds(), seed).await;
    let promises = Promises::start(&rig.all, seed);
    let movers = Movers::start(&rig.all, &NAMES, seed);
    clients.more("before the faults").await;

    let (end, mut unused) = (Instant::now() + length, Fault::ALL.to_vec());
    unused.shuffle(&mut rng);
    while Instant::now() < end || !unused.is_empty() {
        println!("moves: {:?}", movers.counts());
        rig.round(&mut unused, &mut rng).await;
        clients.more("after the faults").await;
        movers.more(1).await;
    }

    let moves = movers.counts();
    drop(movers);
    let summary = clients.finish().await.unwrap_or_else(|wrong| panic!("seed {seed}:\n{wrong}"));
    println!("seed {seed}: {moves:?} moves, {summary}");
    for name in NAMES {
        converges("one shard for the keyspace, and no move", PATIENCE, async || {
            let shards = rig.all.list(0).await?;
            let places = Installation::places(&shards, name);
            ensure(matches!(places[..], [(_, k)] if k.moving.is_none()), format!("{shards:?}"))
        })
        .await;
    }
    let summary = promises.finish(&rig.all).await;
    println!("{}", summary.unwrap_or_else(|wrong| panic!("seed {seed}:\n{wrong}")));
    let mut kept = dump(&rig.all.at(1), NAMES[0]).await;
    kept.retain(|entry| entry.key.starts_with(b"key-"));
    assert_same(&kept, &ballast);
    rig.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspaces_move_under_random_faults_while_followers_hold_read_leases() {
    run(Duration::ZERO, &["--read-leases"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 5 minutes, so only the exhaustive run has it"]
async fn keyspaces_move_back_and_forth_under_random_faults_for_minutes() {
    run(Duration::from_secs(300), &[]).await;
}
