//! Moves that stop in the middle of their copy: they wait, go on, or are given up.

use larder::proto::v1 as pb;
use tonic::Code;

use super::{resp::Redis, support::*};
use crate::harness::{Installation, PATIENCE, converges, eventually, network::Way, within};

/// The keys of the keyspace. They have 16 MiB.
const KEYS: usize = 4096;

/// Starts shards, and begins to move the keyspace "1" from shard 0 to shard 1. Calls no longer
/// reach shard 1 once half of the bytes have passed.
pub async fn half_copied(sizes: &[usize], args: &[&str]) -> Installation {
    let all = Installation::prepare(sizes, args).with_network(1).started().await;
    begin_half(&all).await;
    all
}

async fn begin_half(all: &Installation) {
    all.create("1", 0).await;
    fill(&all.at(0), "1", KEYS).await;
    all.calls_to(1).cut_after(KEYS * VALUE_BYTES / 2);
    all.begin_move("1", 1).await.unwrap();
    eventually("a part of the copy at the target", PATIENCE, async || {
        let bytes = all.list(1).await?[1].bytes;
        ensure(all.calls_to(1).is_cut() && bytes > 0, format!("{bytes} bytes"))
    })
    .await;
}

/// The move of the keyspace "1", as a node of this shard lists it. Shard 0 must have the keyspace.
async fn progress(all: &Installation, asked: u32) -> Result<Option<pb::KeyspaceMove>, String> {
    let shards = all.list(asked).await?;
    match Installation::places(&shards, "1")[..] {
        [(0, found)] => Ok(found.moving.clone()),
        _ => panic!("the keyspace is not only on shard 0: {shards:?}"),
    }
}

/// Changes keys at both ends of the keyspace, so also some that the target has already.
async fn change(all: &Installation) {
    let changes = "SET key-00000 changed => OK
        SET key-04095 changed => OK
        DEL key-00001 key-04094 => 2
        EXPIRE key-00002 3600 => 1
        MSET a new z new => OK";
    Redis::at(all, 0, 1).await.script(changes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_shows_its_progress_and_no_client_sees_the_copy() {
    let all = half_copied(&[1, 1, 1], &[]).await;
    let moving = progress(&all, 1).await.unwrap().unwrap();
    assert_eq!((moving.target, moving.frozen), (1, false));
    assert!((1..(KEYS * VALUE_BYTES) as u64).contains(&moving.copied_bytes), "{moving:?}");
    let third = all.begin_move("1", 2).await.unwrap_err();
    assert_eq!(third.code, Code::InvalidArgument, "{third}");
    assert!(names(&third.text, "1") && third.text.contains("shard"), "{third}");

    change(&all).await;
    let local =
        pb::ReadOptions { consistency: pb::Consistency::Local.into(), ..Default::default() };
    let read = pb::GetRequest { read: Some(local), ..get("1", "key-00000") };
    assert!(all.at(1).call(read).await.unwrap().value == "changed");
    Redis::at(&all, 1, 1).await.is("DBSIZE", &KEYS.to_string()).await;
    let listed = keyspace(&all.at(1), "1").await;
    assert_eq!((listed.shard, listed.keys), (0, KEYS as u64));
    let before = dump(&all.at(0), "1").await;

    all.set_wires(Way::Open);
    all.settled("1", 1).await;
    assert_same(&dump(&all.at(1), "1").await, &before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_to_a_stopped_shard_says_why_it_waits_and_can_be_given_up() {
    let mut all = half_copied(&[1, 1], &[]).await;
    all.shards[1].kill_all();
    all.set_wires(Way::Open);
    let why = converges("the reason why the move waits", PATIENCE, async || {
        let moving = progress(&all, 0).await?.expect("the move goes on");
        ensure(!moving.waiting.is_empty(), "none").map(|()| moving.waiting)
    })
    .await;
    assert!(names(&why, "1"), "it names the shard: {why}");
    let target = all.list(0).await.unwrap().remove(1);
    assert!(!target.answers && !target.problem.is_empty(), "{target:?}");
    change(&all).await;
    let before = dump(&all.at(0), "1").await;

    let cancel = pb::MoveKeyspaceRequest { name: "1".into(), cancel: true, shard: 0 };
    all.at(0).call(cancel).await.unwrap();
    all.settled("1", 0).await;
    all.start_all().await;
    emptied(&all, 1).await;
    assert_eq!(progress(&all, 1).await.unwrap(), None);

    all.move_to("1", 1).await;
    assert_same(&dump(&all.at(1), "1").await, &before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_goes_on_after_all_nodes_restart_from_snapshots() {
    let args = ["--snapshot-log-bytes", "1Mi"];
    let mut all = Installation::prepare(&[1, 3], &args).with_network(1).started().await;
    all.create("busy", 1).await;
    // This follower misses the copy, so it gets a snapshot with a part of it.
    let absent = (all.shards[1].leader().await + 1) % 3;
    let missed = all.shards[1].status(absent).await.unwrap().last_log_index;
    all.shards[1].nodes[absent].kill();
    begin_half(&all).await;
    for (shard, least) in [(0, 0), (1, missed)] {
        eventually("a snapshot", PATIENCE, async || {
            // A copy alone causes none.
            fill(&all.at(1), "busy", 256).await;
            let index = all.at(shard).status().await?.snapshot_index;
            ensure(index > least, format!("a snapshot at {index}, and none after {least}"))
        })
        .await;
    }
    change(&all).await;
    let before = dump(&all.at(0), "1").await;

    all.shards.iter_mut().for_each(|shard| shard.kill_all());
    all.shards.iter_mut().for_each(|shard| shard.start_all());
    all.shards[1].leader().await;
    all.shards[1].converged().await;
    all.set_wires(Way::Open);
    all.settled("1", 1).await;
    assert_same(&dump(&all.at(1), "1").await, &before);
    emptied(&all, 0).await;
    all.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_of_the_source_finishes_the_move() {
    let mut all = half_copied(&[3, 1], &[]).await;
    change(&all).await;
    let before = dump(&all.at(0), "1").await;
    let leader = all.shards[0].leader().await;
    all.shards[0].nodes[leader].kill();
    all.set_wires(Way::Open);
    all.settled("1", 1).await;
    assert_same(&dump(&all.at(1), "1").await, &before);
    all.start_all().await;
    all.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_ends_after_its_max_memory_was_lowered_below_the_copy() {
    for restarts in [false, true] {
        let mut all = half_copied(&[1, 1], &[]).await;
        let (policy, cap_bytes) = (pb::Policy::AllKeys.into(), Some(1 << 20));
        let lower = pb::SetKeyspaceRequest { name: "1".into(), cap_bytes, policy, evict: true };
        all.at(0).send(within(PATIENCE, lower)).await.unwrap();
        if restarts {
            all.shards[0].nodes[0].kill();
        }
        all.set_wires(Way::Open);
        all.start_all().await;
        all.settled("1", 1).await;
        let moved = keyspace(&all.at(1), "1").await;
        assert!((1..=1 << 20).contains(&moved.bytes), "{moved:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_is_dropped_during_its_move_leaves_no_copy() {
    let all = half_copied(&[1, 1], &[]).await;
    let drop = pb::DropKeyspaceRequest { name: "1".into() };
    all.at(1).send(within(PATIENCE, drop)).await.unwrap();
    all.set_wires(Way::Open);
    emptied(&all, 0).await;
    emptied(&all, 1).await;
    all.create("1", 1).await;
    assert_everywhere(&all, "1", "key-00000", None).await;
}
