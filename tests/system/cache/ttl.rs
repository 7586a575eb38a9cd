//! TTLs: no key is visible late, gone early or back again, through leader kills and wrong wall
//! clocks. An idle cluster writes nothing.
//!
//! The design allows 250 ms after the deadline, plus outages. `expiry` describes the measurement
//! and its allowance for a busy machine.

use std::{
    collections::{BTreeSet, HashSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use larder::{
    proto::v1::{self as pb, batch_operation::Operation as Op, batch_result::Result as Outcome},
    service::{Administration, Cache, ClusterView, Consistency, Ctx, NodeView, RaftStatus, Role},
    state::{self, Applied, Command, Found, Query, Ttl, ValueType},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};

use super::expiry::{Beat, Judge, Pulse};
use crate::{
    harness::{Cluster, Options, Rpc, converges, eventually, only, signal},
    pods::fleet::{Fleet, Options as FleetOptions},
};

/// The most time that any expected event may take.
const PATIENCE: Duration = Duration::from_secs(60);
/// The timeout of a read. After it the next node is read.
const SHORT: Duration = Duration::from_secs(1);

/// The timeout of a write.
const DEADLINE: Duration = Duration::from_secs(5);

/// The least number of leaders that are killed.
const KILLS: usize = 5;
const BATCH: usize = 250;
/// Keys are read in this many groups, to keep each read short.
const GROUPS: usize = 16;

fn group_of(key: usize) -> usize {
    key / BATCH % GROUPS
}

fn name(key: usize) -> String {
    format!("ttl/{:02}/{key:07}", group_of(key))
}

fn number(name: &[u8]) -> usize {
    std::str::from_utf8(name).unwrap().rsplit('/').next().unwrap().parse().unwrap()
}

/// From 50 ms to 10 s, log-uniform: as many short TTLs as long ones.
fn random_ttl(rng: &mut StdRng) -> Duration {
    let ms = 50.0 * 200_f64.powf(rng.random::<f64>());
    Duration::from_millis(ms as u64)
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_in_time_while_leaders_are_killed() {
    expire_in_time(25_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn a_hundred_thousand_keys_expire_in_time_while_leaders_are_killed() {
    expire_in_time(100_000).await;
}

async fn expire_in_time(count: usize) {
    let mut cluster = Cluster::start(&quick()).await;
    let judge = Judge::new();
    let pulse = Pulse::start(
        &judge,
        (0..3).map(|ordinal| {
            let client = cluster.client(ordinal);
            move || {
                let client = client.clone();
                async move {
                    let read = pb::ReadOptions::default();
                    client.read("", "no such key", read, Duration::from_millis(300)).await.ok()?;
                    let status = client.status().await.ok()?;
                    let pb::StatusResponse { last_log_index, applied_index, .. } = status;
                    Some(Beat {
                        leads: status.role() == pb::Role::Leader,
                        last_log_index,
                        applied_index,
                    })
                }
            }
        }),
    );
    let next = Arc::new(AtomicUsize::new(0));
    let mut writers = JoinSet::new();
    for number in 0..4 {
        let client = cluster.client(number);
        writers.spawn(write(client, judge.clone(), next.clone(), count, number as u64));
    }
    let mut readers = JoinSet::new();
    for number in 0..2 {
        readers.spawn(read(cluster.client(number), judge.clone(), next.clone(), number));
    }

    let mut kills = 0;
    let mut seconds = interval(Duration::from_secs(1));
    seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !writers.is_empty() || judge.now() < judge.last_deadline() || kills < KILLS {
        while let Some(ended) = writers.try_join_next() {
            ended.unwrap();
        }
        seconds.tick().await;
        // The last killed node may still be starting. Without it, killing the leader would cost the
        // quorum.
        cluster.wait_ready().await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        cluster.nodes[leader].start();
        kills += 1;
    }
    cluster.wait_ready().await;
    let client = cluster.client(0);
    converges("all of them to be gone", PATIENCE, async || {
        let request =
            pb::ScanRequest { prefix: "ttl/".into(), keys_only: true, ..Default::default() };
        let (entries, _) = client.scan(request, SHORT).await.map_err(|e| e.to_string())?;
        if entries.is_empty() { Ok(()) } else { Err(format!("{} keys are there", entries.len())) }
    })
    .await;
    readers.shutdown().await;
    drop(pulse);
    println!("{kills} kills in {:?}: {:?}", judge.now(), judge.verdict());
    assert!(judge.known() >= count);
    cluster.converged().await;
}

/// Short election timeouts, so that there are many elections.
fn quick() -> Options {
    let args = [
        "--heartbeat-ms",
        "50",
        "--election-timeout-min-ms",
        "300",
        "--election-timeout-max-ms",
        "600",
        "--snapshot-log-bytes",
        "4Mi",
    ];
    Options { args: args.map(str::to_owned).to_vec(), ..Options::default() }
}

/// Writes one batch after another until `count` writes are acknowledged.
async fn write(
    mut client: Rpc,
    judge: Arc<Judge>,
    next: Arc<AtomicUsize>,
    count: usize,
    seed: u64,
) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut patience = interval(Duration::from_millis(20));
    while judge.known() < count {
        let first = next.fetch_add(BATCH, Ordering::Relaxed);
        let keys: Vec<_> = (first..first + BATCH).map(|key| (key, random_ttl(&mut rng))).collect();
        loop {
            let set = |(key, ttl): &(usize, Duration)| {
                Op::Set(pb::SetRequest {
                    key: name(*key).into(),
                    value: "here".into(),
                    ttl_ms: Some(ttl.as_millis() as i64),
                    ..Default::default()
                })
            };
            let sent = judge.now();
            let answer = client.batch(keys.iter().map(set).collect(), DEADLINE).await;
            match answer {
                Ok(results) => {
                    for ((key, ttl), result) in keys.iter().zip(results) {
                        // The cluster became unavailable midway, so this write's outcome is
                        // unknown.
                        let known = matches!(result.result, Some(Outcome::Set(_)));
                        judge.written(*key, *ttl, sent, DEADLINE, known);
                    }
                    break;
                }
                Err(failure) if failure.surely_not_applied => {}
                Err(_) => {
                    keys.iter()
                        .for_each(|(key, ttl)| judge.written(*key, *ttl, sent, DEADLINE, false));
                    client.rotate();
                    break;
                }
            }
            client.rotate();
            patience.tick().await;
        }
    }
}

/// Reads one group after another, through the nodes in turn.
async fn read(mut client: Rpc, judge: Arc<Judge>, next: Arc<AtomicUsize>, mut group: usize) {
    loop {
        group = (group + 1) % GROUPS;
        let written = next.load(Ordering::Relaxed);
        let request = pb::ScanRequest {
            prefix: format!("ttl/{group:02}/").into(),
            keys_only: true,
            ..Default::default()
        };
        let start = judge.now();
        if let Ok((entries, _)) = client.scan(request, SHORT).await {
            let there: HashSet<usize> = entries.iter().map(|entry| number(&entry.key)).collect();
            judge.read((0..written).filter(|key| group_of(*key) == group), start, |key| {
                there.contains(&key)
            });
        }
        client.rotate();
    }
}

const BENT_KEYS: usize = 1_200;
const BENT_BATCH: usize = 20;
const PLENTY: Ctx = Ctx::within(DEADLINE);

#[tokio::test(flavor = "multi_thread")]
async fn wrong_wall_clocks_do_not_affect_ttls() {
    let mut fleet = Fleet::formed(FleetOptions::replicas(3)).await;
    let world = fleet.world.clone();
    let hour = 3_600_000;
    let mut rng = StdRng::seed_from_u64(7);
    let judge = Judge::new();
    // The clock changes: first every kind on every node, then random ones.
    let bend = |ordinal: u32, kind: u32| match kind {
        0 => world.set_wall(ordinal, hour),
        1 => world.set_wall(ordinal, -hour),
        2 => world.set_rate(ordinal, 50),
        3 => world.set_rate(ordinal, 200),
        _ => world.set_wall(ordinal, 0),
    };
    // A restarted node has a new cache and a new view.
    let serving = Arc::new(Mutex::new(Vec::<(Arc<dyn Cache>, Arc<NodeView>)>::new()));
    let pulse = Pulse::start(
        &judge,
        (0..3).map(|ordinal| {
            let serving = serving.clone();
            move || {
                let node = serving.lock().unwrap().get(ordinal).cloned();
                async move {
                    let (cache, view) = node?;
                    let query = Query::Get { keyspace: 0, keys: vec!["no such key".into()] };
                    let soon = Ctx::within(Duration::from_millis(300));
                    cache.read(query, Consistency::Linearizable, soon).await.ok()?;
                    let RaftStatus { role, last_log_index, applied_index, .. } = view.status().raft;
                    Some(Beat { leads: role == Role::Leader, last_log_index, applied_index })
                }
            }
        }),
    );
    let mut bends: Vec<(u32, u32)> =
        (0..3).flat_map(|ordinal| (0..4).map(move |kind| (ordinal, kind))).collect();
    let (mut written, mut crashes, mut bent) = (0, 0, 0);
    let mut rounds = interval(Duration::from_millis(100));
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for round in 0_u32.. {
        rounds.tick().await;
        let write = written < BENT_KEYS;
        if !write && judge.now() > judge.last_deadline() + Duration::from_secs(2) {
            break;
        }
        if round % 3 == 0 {
            let (ordinal, kind) = match bends.pop() {
                Some(next) => next,
                None => (rng.random_range(0..3), rng.random_range(0..5)),
            };
            bend(ordinal, kind);
            bent += 1;
        }
        if round % 40 == 20 {
            let leader = fleet.leader().await;
            fleet.crash(&[leader]).await;
            fleet.start(leader).await;
            fleet.ready(&[leader]).await;
            crashes += 1;
        } else if round % 10 == 5 {
            // Leadership changes often, because only the leader's clock counts.
            let to = rng.random_range(0..3_u32).to_string();
            drop(fleet.view(rng.random_range(0..3)).transfer_leader(&to).await);
        }
        let caches: Vec<_> = (0..3).map(|ordinal| fleet.cache(ordinal)).collect();
        *serving.lock().unwrap() =
            (0..3).map(|node| (fleet.cache(node), fleet.view(node))).collect();
        if write {
            let keys: Vec<_> = (written..written + BENT_BATCH)
                .map(|key| (key, Duration::from_millis(rng.random_range(500..6_000))))
                .collect();
            written += BENT_BATCH;
            let sets = keys.iter().map(|(key, ttl)| state::Operation::Set {
                key: name(*key).into(),
                value: Bytes::from_static(b"here"),
                condition: state::Condition::None,
                ttl: Ttl::After(ttl.as_millis() as u64),
                value_type: ValueType::String,
                return_previous: false,
            });
            let command = Command::new(state::Operation::Batch(sets.collect()));
            let sent = judge.now();
            let applied: larder::error::Result<Applied> =
                caches[round as usize % 3].write(command, PLENTY).await;
            keys.iter()
                .for_each(|(key, ttl)| judge.written(*key, *ttl, sent, DEADLINE, applied.is_ok()));
        }
        // Reads all keys through each node.
        let mut reads = JoinSet::new();
        for (ordinal, cache) in caches.into_iter().enumerate() {
            let judge = judge.clone();
            reads.spawn(async move {
                for first in (0..written).step_by(1000) {
                    let keys: Vec<usize> = (first..written.min(first + 1000)).collect();
                    let query = Query::Get {
                        keyspace: 0,
                        keys: keys.iter().map(|key| name(*key).into()).collect(),
                    };
                    let start = judge.now();
                    let answer = cache.read(query, Consistency::Linearizable, PLENTY).await;
                    let answer =
                        answer.unwrap_or_else(|error| panic!("a read at node {ordinal}: {error}"));
                    let Found::Values { values, .. } = answer.found else { panic!("not values") };
                    judge.read(keys.into_iter(), start, |key| values[key - first].is_some());
                }
            });
        }
        while let Some(ended) = reads.join_next().await {
            ended.unwrap();
        }
    }
    drop(pulse);
    println!(
        "{bent} changes of clocks, {crashes} crashes in {:?}: {:?}",
        judge.now(),
        judge.verdict()
    );
    assert!(crashes >= 2 && bent >= 20, "{crashes} crashes, {bent} changes");
    assert!(judge.known() >= BENT_KEYS * 9 / 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_expired_while_all_nodes_were_down_is_never_read() {
    const TTL: Duration = Duration::from_secs(2);
    const HOUR_MS: i64 = 3_600_000;
    let mut cluster = Cluster::start(&Options::default()).await;
    let ttl_ms = Some(TTL.as_millis() as i64);
    let login = pb::SetRequest { key: "login".into(), ttl_ms, ..Default::default() };
    cluster.client(0).call(login.clone()).await.unwrap();
    let lasting = pb::SetRequest { key: "lasting".into(), ttl_ms: Some(HOUR_MS), ..login };
    cluster.client(0).call(lasting).await.unwrap();
    cluster.kill_all();
    let killed = Instant::now();
    eventually("the key to be long expired", PATIENCE, async || {
        if killed.elapsed() > 3 * TTL { Ok(()) } else { Err("not yet".into()) }
    })
    .await;
    // The new leader waits for the clock of this member, which never answers.
    let _silent = std::net::TcpListener::bind(cluster.nodes[2].socket(1)).unwrap();
    cluster.nodes[..2].iter_mut().for_each(|node| node.start());
    let client = only(&cluster.nodes[0]);
    let first = eventually("the first read", PATIENCE, async || {
        let read = client.read("", "login", pb::ReadOptions::default(), SHORT).await;
        read.map_err(|failure| failure.to_string())
    })
    .await;
    assert!(!first.found, "{first:?}");
    // The leader's wait for that member does not set the clock back.
    let passed_ms = killed.elapsed().as_millis() as i64;
    let lasting = client.read("", "lasting", pb::ReadOptions::default(), DEADLINE).await.unwrap();
    let lost_ms = passed_ms - (HOUR_MS - lasting.ttl_ms.unwrap());
    assert!(lost_ms < 300, "the clock has lost {lost_ms} ms");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_expired_during_an_outage_of_its_leader_is_never_read() {
    const TTL: Duration = Duration::from_secs(2);
    let cluster = Cluster::start(&Options::default()).await;
    for pauses_the_leader in [true, false].repeat(3) {
        let leader = cluster.leader().await;
        let client = only(&cluster.nodes[leader]);
        let ttl_ms = Some(TTL.as_millis() as i64);
        let login = pb::SetRequest { key: "login".into(), ttl_ms, ..Default::default() };
        client.call(login).await.unwrap();
        let paused =
            cluster.nodes.iter().filter(|node| pauses_the_leader || node.ordinal != leader);
        paused.clone().for_each(|node| signal("STOP", node.pid()));
        let begun = Instant::now();
        eventually("the key to be long expired", PATIENCE, async || {
            if begun.elapsed() > 3 * TTL { Ok(()) } else { Err("not yet".into()) }
        })
        .await;
        let first = eventually("the first read", PATIENCE, async || {
            let read = client.read("", "login", pb::ReadOptions::default(), SHORT).await;
            read.map_err(|failure| failure.to_string())
        });
        let (first, ()) =
            tokio::join!(first, async { paused.for_each(|node| signal("CONT", node.pid())) });
        assert!(!first.found, "{first:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_with_nothing_due_writes_no_entry_for_ten_seconds() {
    let cluster = Cluster::start(&Options::default()).await;
    let client = cluster.client(0);
    let mut sets = Vec::new();
    for key in 0..100 {
        sets.push(Op::Set(pb::SetRequest {
            key: name(key).into(),
            ttl_ms: Some(3_600_000),
            ..Default::default()
        }));
    }
    client.batch(sets, DEADLINE).await.unwrap();
    cluster.converged().await;
    let last = async || {
        let mut seen = BTreeSet::new();
        for ordinal in 0..3 {
            let status = cluster.status(ordinal).await.unwrap();
            seen.extend([status.last_log_index, status.applied_index]);
        }
        seen
    };
    // A new cluster records its members' boots in the log, perhaps after the first writes.
    let (mut since, mut ends) = (Instant::now(), last().await);
    converges("ten seconds without an entry", PATIENCE, async || {
        // Reads write nothing either.
        client.get(name(1)).await.unwrap();
        let now = last().await;
        if now != ends {
            (since, ends) = (Instant::now(), now);
        }
        let passed = since.elapsed();
        if passed >= Duration::from_secs(10) {
            Ok(())
        } else {
            Err(format!("{ends:?} for {passed:?}"))
        }
    })
    .await;
}
