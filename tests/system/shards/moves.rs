//! A keyspace moves with all that it has, while clients use it.

use std::{pin::pin, time::Duration};

use larder::proto::v1::{self as pb, compare::Test, condition::Condition};
use tokio::{sync::watch, task::JoinSet, time::Instant};

use super::{
    clients::{Clients, Kind},
    resp::Redis,
    support::*,
};
use crate::harness::{Installation, PATIENCE, converges, network::Way, released, within};

#[tokio::test(flavor = "multi_thread")]
async fn values_of_all_types_keep_their_versions_and_settings() {
    let mut all = Installation::start(&[1, 1, 1]).await;
    all.create("1", 0).await;
    let change = pb::SetKeyspaceRequest {
        name: "1".into(),
        cap_bytes: Some(32 << 20),
        policy: pb::Policy::VolatileTtl.into(),
        evict: false,
    };
    all.at(0).call(change).await.unwrap();
    fill(&all.at(0), "1", 1000).await;
    all.at(0).call(set("1", "largest", "x".repeat(1 << 20))).await.unwrap();
    let data = "SET empty '' => OK
        SET expiring value EX 3600 => OK
        HSET hash b 1 a 2 => 2
        RPUSH list c a b a => 4
        SADD set x y z => 3
        ZADD sorted 2.5 two -inf low => 2
        XADD stream 5-1 field value => 5-1";
    Redis::at(&all, 0, 1).await.script(data).await;
    let (before, counted) = (dump(&all.at(0), "1").await, keyspace(&all.at(0), "1").await);

    let mut highest = before.iter().map(|entry| entry.version).max().unwrap();
    for (source, target) in [(0, 1), (1, 2), (2, 0), (0, 2)] {
        all.move_to("1", target).await;
        assert_same(&dump(&all.at(source), "1").await, &before);
        let found = keyspace(&all.at(source), "1").await;
        assert_eq!(
            (found.shard, found.keys, found.bytes, found.cap_bytes, found.policy),
            (target, counted.keys, counted.bytes, counted.cap_bytes, counted.policy)
        );
        emptied(&all, source).await;

        let version = all.at(target).call(set("1", "new", "value")).await.unwrap().version;
        assert!(version > highest, "version {version} after {highest}");
        highest = version;
        Redis::at(&all, source, 1).await.is("DEL new", "1").await;
    }

    // A move to the shard that has the keyspace has no effect.
    all.move_to("1", 2).await;
    all.shards.iter_mut().for_each(|shard| shard.kill_all());
    all.start_all().await;
    all.settled("1", 2).await;
    assert_same(&dump(&all.at(1), "1").await, &before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_was_deleted_elsewhere_does_not_return_with_its_keyspace() {
    let all = two_shards().await;
    Redis::at(&all, 0, 2).await.script("SET key old => OK\nSADD set a b => 2").await;
    all.move_to("2", 1).await;
    Redis::at(&all, 0, 2).await.script("DEL key => 1\nSREM set a => 1").await;
    all.move_to("2", 0).await;
    Redis::at(&all, 0, 2).await.script("GET key => nil\nSMEMBERS set => [b]\nDBSIZE => 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn times_to_live_go_on_at_the_target() {
    let all = two_shards().await;
    let (client, begin) = (all.at(0), Instant::now());
    for (key, ttl) in [("long", HOUR_MS), ("short", 4000)] {
        client.call(pb::SetRequest { ttl_ms: Some(ttl), ..set("1", key, "value") }).await.unwrap();
    }
    let written = Instant::now();
    let mut redis = Redis::at(&all, 0, 1).await;
    redis.script("HSET hash short 1 stays 2 => 2\nHPEXPIRE hash 4000 FIELDS 1 short => [1]").await;
    all.move_to("1", 0).await;

    // Nothing reads the key, so the target must expire it by itself.
    converges("the key to expire", PATIENCE, async || {
        let keys = keyspace(&client, "1").await.keys;
        ensure(keys == 2, format!("{keys} keys"))
    })
    .await;
    assert!(begin.elapsed() > Duration::from_millis(3500), "expired after {:?}", begin.elapsed());
    redis.becomes("HKEYS hash", "[stays]").await;

    all.move_to("1", 1).await;
    let least = written.elapsed().as_millis() as i64;
    let passed = HOUR_MS - client.call(get("1", "long")).await.unwrap().ttl_ms.unwrap();
    let most = begin.elapsed().as_millis() as i64;
    assert!((least - 1000..most + 1000).contains(&passed), "{passed} ms of {least} to {most} ms");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_fills_and_their_waiting_clients_move() {
    let all = two_shards().await;
    let clients = [all.at(0), all.at(1)];
    let held = clients[0].call(lock("1", "lock", 0)).await.unwrap().token;
    let fill = clients[0].call(get_or_claim("1", "key")).await.unwrap().fill_token;
    // The first one waits at the source, and the second one at the target.
    let mut first = pin!(clients[1].send(within(PATIENCE, lock("1", "lock", 50_000))));
    assert_waits(&mut first).await;
    let mut second = pin!(clients[0].send(within(PATIENCE, lock("1", "lock", 50_000))));
    assert_waits(&mut second).await;
    let read = |shard: usize| clients[shard].send(within(PATIENCE, get_or_claim("1", "key")));
    let mut readers = pin!(futures::future::join(read(0), read(1)));
    assert_waits(&mut readers).await;

    all.move_to("1", 0).await;
    assert_waits(&mut first).await;
    let keep = pb::KeepAliveRequest {
        keyspace: "1".into(),
        name: bytes("lock"),
        token: held,
        ttl_ms: HOUR_MS,
    };
    assert!(clients[1].call(keep).await.unwrap().held);
    let write = guarded("1", "lock", Test::LockToken(held), "mine");
    assert!(clients[1].call(write).await.unwrap().succeeded);

    clients[1].call(unlock("1", "lock", held)).await.unwrap();
    let first = first.await.unwrap();
    assert!(first.held && first.token > held, "{first:?} after {held}");
    assert_waits(&mut second).await;
    clients[0].call(unlock("1", "lock", first.token)).await.unwrap();
    let second = second.await.unwrap();
    assert!(second.held && second.token > first.token, "{second:?} after {first:?}");

    clients[1].call(set_if(set("1", "key", "loaded"), Condition::FillToken(fill))).await.unwrap();
    let (one, other) = readers.await;
    assert_eq!([one.unwrap().value, other.unwrap().value], ["loaded", "loaded"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_queue_moves_without_a_failed_request() {
    let all = two_shards().await;
    let clients =
        Clients::start(&all, &["1"], &[Kind::Producer, Kind::Consumer].repeat(2), 1).await;
    for shard in [0, 1, 0, 1] {
        clients.more("before a move").await;
        all.move_to("1", shard).await;
    }
    clients.more("after the moves").await;
    assert_eq!(clients.failures(), [""; 0]);
    clients.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_set_and_a_long_list_move_while_they_change() {
    move_while_they_change(75_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it takes long; the exhaustive run has it"]
async fn a_huge_set_and_a_huge_list_move_while_they_change() {
    move_while_they_change(if released() { 300_000 } else { 100_000 }).await;
}

async fn move_while_they_change(count: u64) {
    let all = two_shards().await;
    let client = all.at(0);
    for (key, kind) in [("list", pb::ElementsType::List), ("set", pb::ElementsType::Set)] {
        for first in (0..count).step_by(25_000) {
            let request = within(PATIENCE, add("2", key, kind, first..first + 25_000));
            client.send(request).await.unwrap();
        }
    }
    // Each step takes the lowest number out of both, and adds the next higher one.
    let (mut redis, mut steps) = (Redis::at(&all, 1, 2).await, 0);
    let has_moved = std::cell::Cell::new(false);
    let changing = async {
        while !has_moved.get() {
            redis.is("LPOP list", &steps.to_string()).await;
            redis.is(&format!("RPUSH list {}", count + steps), &count.to_string()).await;
            redis.is(&format!("SREM set {steps}"), "1").await;
            redis.is(&format!("SADD set {}", count + steps), "1").await;
            steps += 1;
        }
    };
    let moving = async {
        all.move_to("2", 1).await;
        has_moved.set(true);
    };
    tokio::join!(changing, moving);

    let entries = dump(&client, "2").await;
    assert_eq!(entries.len(), 2);
    for entry in entries {
        let elements = entry.elements.unwrap().elements;
        let mut found: Vec<u64> =
            elements.iter().map(|e| text(&e.value).parse().unwrap()).collect();
        if entry.key == "set" {
            found.sort_unstable();
        }
        assert!(found.into_iter().eq(steps..count + steps), "{:?}, {steps} steps", entry.key);
    }
}

/// Moves a keyspace over a slow network, while clients of the source write new keys. So writes
/// arrive during every step of the move. Returns what is wrong.
pub async fn writes_during_a_slow_move(all: &Installation) -> Result<(), String> {
    all.create("moving", 0).await;
    let (stop, mut writers) = (watch::Sender::new(false), JoinSet::new());
    for writer in 0..4 {
        let (client, stop) = (all.at(0), stop.subscribe());
        writers.spawn(async move {
            let (mut written, mut ticks) = (Vec::new(), pace(40));
            for n in (0..).take_while(|_| !*stop.borrow()) {
                let key = format!("{writer}-{n}");
                if client.call(set("moving", &key, "")).await.is_ok() {
                    written.push(key);
                }
                ticks.tick().await;
            }
            written
        });
    }
    all.set_wires(Way::Slow);
    all.move_to("moving", 1).await;
    all.set_wires(Way::Open);
    stop.send_replace(true);

    let written = writers.join_all().await.concat();
    assert!(written.len() >= 8, "too few writes during the move: {written:?}");
    let found: Vec<_> = dump(&all.at(1), "moving").await.iter().map(|e| text(&e.key)).collect();
    let lost: Vec<_> = written.iter().filter(|key| found.binary_search(key).is_err()).collect();
    ensure(lost.is_empty(), format!("acknowledged writes are lost: {lost:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_lost_in_any_step_of_a_move() {
    let all = Installation::prepare(&[1, 1], &[]).with_network(1).started().await;
    writes_during_a_slow_move(&all).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn several_keyspaces_move_at_once_in_both_directions() {
    let all = Installation::start(&[1, 1]).await;
    let mut moves = Vec::new();
    for n in 0..6 {
        let name = format!("keyspace-{n}");
        all.create(&name, n % 2).await;
        fill(&all.at(0), &name, 100 + n as usize).await;
        moves.push((dump(&all.at(0), &name).await, name, 1 - n % 2));
    }
    for (_, name, target) in &moves {
        all.begin_move(name, *target).await.unwrap();
    }
    for (before, name, target) in &moves {
        all.settled(name, *target).await;
        assert_same(&dump(&all.at(0), name).await, before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_offset_below_the_round_trip_shortens_no_ttl() {
    use crate::harness::{machine::Machine, network::Way};
    const AHEAD_MS: i64 = 60;
    let mut all = Installation::prepare(&[1, 1], &[]).with_network(0);
    // The machine replaces functions of the C library, which a static binary does not load.
    all.shards[1].nodes[0].program = env!("CARGO_BIN_EXE_larder").into();
    let machine = Machine::below(&mut all.shards[1].nodes[0]);
    all.start_all().await;
    all.create("here", 0).await;
    all.create("there", 1).await;
    // The replicated clock follows by 1 %.
    machine.set_clock(3600);
    let clock = async |shard, name| {
        all.at(shard).call(set(name, "clock", "")).await.unwrap().header.unwrap().clock_ms
    };
    converges("the clocks to drift", PATIENCE, async || {
        let ahead_ms = clock(1, "there").await - clock(0, "here").await;
        ensure(ahead_ms >= AHEAD_MS, ahead_ms)
    })
    .await;
    all.set_wires(Way::Slow);
    let (sent, ttl_ms) = (tokio::time::Instant::now(), Some(HOUR_MS));
    all.at(0).call(pb::SetRequest { ttl_ms, ..set("here", "key", "") }).await.unwrap();
    all.move_to("here", 1).await;
    let used_ms = HOUR_MS - all.at(1).call(get("here", "key")).await.unwrap().ttl_ms.unwrap();
    let passed_ms = sent.elapsed().as_millis() as i64;
    assert!(used_ms <= passed_ms + passed_ms / 100 + 3, "{used_ms} ms used in {passed_ms} ms");
}
