//! Random histories: keyspaces are spread over three shards and gathered again, while nodes of all
//! shards are killed, wiped, paused and cut off. `clients`, `promises` and `witnesses` judge what
//! the clients see.

use std::time::Duration;

use larder::proto::v1::{self as pb, batch_operation::Operation};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use tokio::time::Instant;

use super::{
    clients::{Clients, all_kinds},
    promises::Promises,
    rig::{self, Fault, Rig},
    support::*,
    witnesses::Witnesses,
};
use crate::harness::{Installation, PATIENCE, eventually};

/// The spread keyspaces. The keyspace "2" stays whole.
const NAMES: [&str; 2] = ["default", "1"];
const BALLAST: usize = 300;

/// Spreads a keyspace, or gathers it on a shard.
async fn ask_for(all: &Installation, name: &str, shard: Option<u32>) {
    eventually("the operator's request", PATIENCE, async || match shard {
        Some(shard) => Ok(all.begin_move(name, shard).await?),
        None => Ok(all.begin_spread(name).await?),
    })
    .await;
}

/// Takes the revision of one shard far beyond the others. A move only raises that of its target.
async fn run_ahead(all: &Installation, shard: u32) {
    let write = Operation::Increment(increment(&format!("ahead-{shard}"), "n", None));
    for _ in 0..8 {
        drop(all.at(shard).batch(vec![write.clone(); 1000], PATIENCE).await);
    }
}

/// Runs for this long, and at least until each fault has struck, and the keyspaces are gathered.
async fn run(length: Duration) {
    let seed = rig::seed();
    let (mut rig, mut rng) = (Rig::start(3, seed, &[]).await, StdRng::seed_from_u64(seed));
    rig.all.create("1", 1).await;
    rig.all.create("2", 2).await;
    for shard in 0..3 {
        rig.all.create(&format!("ahead-{shard}"), shard).await;
    }
    fill(&rig.all.at(0), "", BALLAST).await;
    let ballast = dump(&rig.all.at(0), "").await;
    let clients = Clients::start(&rig.all, &NAMES, &all_kinds(), seed).await;
    let promises = Promises::start(&rig.all, seed);
    let mut witnesses = Witnesses::start(&rig.all, BALLAST, seed);
    clients.more("before the faults").await;

    let (end, mut unused) = (Instant::now() + length, Fault::ALL.to_vec());
    unused.shuffle(&mut rng);
    // Each keyspace is spread, gathered, spread again, and so on.
    let mut switches = [0_u32; 2];
    for name in NAMES {
        ask_for(&rig.all, name, None).await;
    }
    while Instant::now() < end || !unused.is_empty() || switches.contains(&0) {
        run_ahead(&rig.all, rng.random_range(0..3)).await;
        rig.round(&mut unused, &mut rng).await;
        clients.more("after the faults").await;
        witnesses.more("after the faults").await;
        let listed = rig.all.at(0).call(pb::ListShardsRequest {}).await;
        for progress in listed.map(|listed| listed.spread).unwrap_or_default() {
            println!("{}: {} moves left {}", progress.name, progress.moves_left, progress.waiting);
            let at = NAMES.iter().position(|name| *name == progress.name).unwrap();
            // An operator may turn around before the last move.
            let is_time = progress.moves_left < 40 || length.is_zero() && unused.len() < 3;
            let may_switch = switches[at] == 0 || !length.is_zero();
            if is_time && may_switch && progress.undivided_keys.is_none() {
                switches[at] += 1;
                let shard = (switches[at] % 2 == 1).then_some(at as u32);
                ask_for(&rig.all, NAMES[at], shard).await;
            }
        }
    }
    for name in NAMES {
        rig.all.balanced(name).await;
    }

    let judged =
        [witnesses.finish().await, clients.finish().await, promises.finish(&rig.all).await];
    for summary in judged {
        println!("{}", summary.unwrap_or_else(|wrong| panic!("seed {seed}:\n{wrong}")));
    }
    let mut kept = dump(&rig.all.at(1), "").await;
    kept.retain(|entry| entry.key.starts_with(b"key-"));
    assert_same(&kept, &ballast);
    rig.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspaces_are_spread_and_gathered_under_random_faults() {
    run(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 5 minutes, so only the exhaustive run has it"]
async fn keyspaces_are_spread_and_gathered_under_random_faults_for_minutes() {
    run(Duration::from_secs(300)).await;
}
