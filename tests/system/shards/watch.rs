//! Watches through other shards and across moves. A watch that keeps up goes on, without a gap.

use std::time::Duration;

use larder::proto::v1 as pb;
use tokio::time::{Instant, timeout};
use tonic::{Code, Streaming};

use super::support::*;
use crate::harness::{Failure, Installation, PATIENCE, Rpc, assert_in_time, converges, only};

type Changes = Streaming<pb::WatchResponse>;

fn request(keyspaces: &[&str]) -> pb::WatchRequest {
    let range = |name: &&str| pb::WatchRange { keyspace: (*name).into(), ..Default::default() };
    pb::WatchRequest { ranges: keyspaces.iter().map(range).collect(), ..Default::default() }
}

async fn next(changes: &mut Changes) -> Result<pb::WatchResponse, Failure> {
    Ok(changes.message().await?.expect("a watch ends only with an error"))
}

/// Starts a watch, and returns it with its first response.
async fn watch(
    client: &Rpc,
    request: pb::WatchRequest,
) -> Result<(Changes, pb::WatchResponse), Failure> {
    let mut changes = client.cache().watch(request).await?.into_inner();
    let first = timeout(PATIENCE, next(&mut changes)).await.unwrap()?;
    Ok((changes, first))
}

/// The next change.
async fn change(changes: &mut Changes) -> Result<pb::WatchedChange, Failure> {
    let found = async {
        loop {
            let mut found = next(changes).await?.changes;
            assert!(found.len() <= 1, "{found:?}");
            if let Some(change) = found.pop() {
                return Ok(change);
            }
        }
    };
    // A change that never arrives is lost, so this is no timeout of the test.
    timeout(PATIENCE, found).await.unwrap_or_else(|_| panic!("the change never arrives"))
}

/// Checks that the values count from `first` to `last`, unless the watch ends with COMPACTED.
/// Returns whether it has reached the last one.
async fn counts(start: (Changes, pb::WatchResponse), first: u64, last: u64) -> bool {
    let ((mut changes, mut response), mut expected) = (start, first);
    let checked = async {
        loop {
            for change in response.changes {
                assert_eq!(change.reason(), pb::ChangeReason::Set, "{change:?}");
                assert_eq!(text(&change.entry.unwrap().value), expected.to_string());
                expected += 1;
            }
            if expected > last {
                return true;
            }
            response = match next(&mut changes).await {
                Ok(response) => response,
                Err(end) if end.reason == "COMPACTED" => return false,
                Err(end) => panic!("before change {expected}: {end}"),
            };
        }
    };
    let done = timeout(Duration::from_secs(30), checked).await;
    done.unwrap_or_else(|_| panic!("change {expected} of {last} never arrives"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_through_another_shard_sees_every_change() {
    let all = two_shards().await;
    let (owner, other) = (all.at(1), all.at(0));
    owner.call(set("1", "key", "present")).await.unwrap();
    let everything = pb::WatchRequest { present: true, previous: true, ..request(&["1"]) };
    let (mut changes, mut first) = watch(&other, everything).await.unwrap();
    let present = match first.changes.pop() {
        Some(present) => present,
        None => change(&mut changes).await.unwrap(),
    };
    assert_eq!((present.reason(), &*present.keyspace), (pb::ChangeReason::Present, "1"));

    let short = pb::SetRequest { ttl_ms: Some(500), ..set("1", "key", "short") };
    let version = owner.call(short).await.unwrap().version;
    let mut seen = Vec::new();
    while seen.len() < 2 {
        let found = timeout(PATIENCE, next(&mut changes)).await;
        seen.extend(found.unwrap_or_else(|_| panic!("a change never arrives")).unwrap().changes);
    }
    let reasons: Vec<_> = seen.iter().map(pb::WatchedChange::reason).collect();
    assert_eq!(reasons, [pb::ChangeReason::Set, pb::ChangeReason::Expired]);
    assert_eq!(seen[0].entry.as_ref().unwrap().version, version);
    assert_eq!(seen[0].previous.as_ref().unwrap().value, "present");

    // A position means the same on the nodes of all shards.
    for _ in 0..50 {
        other.call(increment("1", "n", None)).await.unwrap();
    }
    for client in [&owner, &other] {
        let resumed = pb::WatchRequest { after: seen[1].position, ..request(&["1"]) };
        assert!(counts(watch(client, resumed).await.unwrap(), 1, 50).await);
    }

    let (mut changes, _) = watch(&other, request(&["1"])).await.unwrap();
    owner.call(pb::DropKeyspaceRequest { name: "1".into() }).await.unwrap();
    assert_eq!(change(&mut changes).await.unwrap_err().reason, "NO_KEYSPACE");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_over_several_shards_is_refused() {
    let all = two_shards().await;
    for shard in 0..2 {
        let refused = watch(&all.at(shard), request(&["1", "2"])).await.unwrap_err();
        assert_eq!(refused.code, Code::InvalidArgument, "{refused}");
        assert!(refused.text.contains("shard"), "{refused}");
        watch(&all.at(shard), request(&["default", "2"])).await.unwrap();
    }
}

/// The watch has begun on one shard, and one of its keyspaces then leaves.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_whose_keyspaces_part_does_not_fall_silent() {
    let all = two_shards().await;
    let (mut changes, _) = watch(&all.at(0), request(&["default", "2"])).await.unwrap();
    all.move_to("2", 1).await;
    all.at(1).call(set("2", "key", "value")).await.unwrap();
    match change(&mut changes).await {
        Ok(change) => {
            assert_eq!((change.reason(), &*change.keyspace), (pb::ChangeReason::Set, "2"))
        }
        Err(end) => {
            assert!(end.reason == "COMPACTED" || end.code == Code::InvalidArgument, "{end}")
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_has_no_gap_across_a_move() {
    let all = two_shards().await;
    // Keys that are copied are no changes.
    fill(&all.at(1), "1", 300).await;
    let (client, mut sum) = (all.at(0), 0);
    for target in [0, 1, 0] {
        let mut watches = Vec::new();
        for shard in 0..2 {
            watches.push(watch(&all.at(shard), request(&["1"])).await.unwrap());
        }
        let (first, after) = (sum + 1, watches[0].1.position);
        let has_moved = std::cell::Cell::new(false);
        let moving = async {
            all.move_to("1", target).await;
            has_moved.set(true);
        };
        let writing = async {
            let mut afterwards = 0;
            while afterwards < 10 {
                client.call(increment("1", "n", None)).await.unwrap();
                sum += 1;
                afterwards += u32::from(has_moved.get());
            }
        };
        tokio::join!(moving, writing);

        for shard in 0..2 {
            let resumed = pb::WatchRequest { after, ..request(&["1"]) };
            watches.push(watch(&all.at(shard), resumed).await.unwrap());
        }
        for start in watches {
            assert!(counts(start, first, sum).await, "a watch ends with the move to {target}");
        }
        // A watch that begins after the move has no reason to end.
        for shard in 0..2 {
            let start = watch(&all.at(shard), request(&["1"])).await.unwrap();
            client.call(increment("1", "n", None)).await.unwrap();
            sum += 1;
            assert!(counts(start, sum, sum).await);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_watch_on_another_shard_reports_in_time() {
    let all = two_shards().await;
    let rare = pb::WatchRequest { report_ms: 1500, ..request(&["1"]) };
    let begun = Instant::now();
    let (mut changes, first) = watch(&all.at(0), rare).await.unwrap();
    all.create("other", 1).await;
    all.at(1).call(set("other", "key", "value")).await.unwrap();
    let took = begun.elapsed();
    let report = timeout(PATIENCE, next(&mut changes)).await.unwrap().unwrap();
    let revision = |response: &pb::WatchResponse| response.position.unwrap().revision;
    assert!(report.changes.is_empty(), "{report:?}");
    if revision(&report) == revision(&first) {
        assert_in_time("the write before the report", took, Duration::from_millis(1500));
    }
    assert!(revision(&report) > revision(&first), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn prompt_watches_on_all_shards_survive_moves_under_load() {
    const WRITERS: u64 = 8;
    let all = Installation::start(&[1, 3, 1]).await;
    all.create("1", 0).await;
    let (mut watches, has_moved) = (tokio::task::JoinSet::new(), std::cell::Cell::new(false));
    let (ended, end) = tokio::sync::watch::channel(u64::MAX);
    for node in all.nodes() {
        let (mut changes, _) = watch(&only(node), request(&["1"])).await.unwrap();
        let (end, mut sum) = (end.clone(), 0);
        watches.spawn(async move {
            while sum < *end.borrow() {
                for change in next(&mut changes).await.unwrap().changes {
                    sum += 1;
                    assert_eq!(text(&change.entry.unwrap().value), sum.to_string());
                }
            }
        });
    }
    let moving = async {
        for target in [1, 2, 0, 2, 1, 0] {
            all.move_to("1", target).await;
        }
        has_moved.set(true);
    };
    let writing = (0..WRITERS).map(async |number| {
        let (client, mut sum) = (all.anywhere(number as usize), 0);
        while !has_moved.get() {
            sum = client.call(increment("1", "n", None)).await.unwrap().value;
        }
        sum as u64
    });
    let ((), sums) = tokio::join!(moving, futures::future::join_all(writing));
    ended.send(sums.into_iter().max().unwrap()).unwrap();
    timeout(PATIENCE, watches.join_all()).await.unwrap_or_else(|_| panic!("changes are missing"));
}

/// Under load, a watch is always a moment late. This one is so for certain.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_gets_the_last_changes_before_a_move() {
    let all = two_shards().await;
    let after = watch(&all.at(0), request(&["1"])).await.unwrap().1.position;
    for sum in 1..=20 {
        if sum == 11 {
            all.move_to("1", 0).await;
        }
        all.at(0).call(increment("1", "n", None)).await.unwrap();
    }
    for shard in 0..2 {
        let resumed = watch(&all.at(shard), pb::WatchRequest { after, ..request(&["1"]) }).await;
        assert!(counts(resumed.unwrap(), 1, 20).await, "COMPACTED through shard {shard}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_is_refused_after_its_keyspace_was_dropped_and_created_again() {
    let all = two_shards().await;
    let after = watch(&all.at(0), request(&["1"])).await.unwrap().1.position;
    all.at(1).call(pb::DropKeyspaceRequest { name: "1".into() }).await.unwrap();
    all.create("1", 1).await;
    for shard in 0..2 {
        let resumed = watch(&all.at(shard), pb::WatchRequest { after, ..request(&["1"]) }).await;
        let refused = resumed.unwrap_err();
        assert!(refused.reason == "COMPACTED" && refused.text.contains("dropped"), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_when_its_shard_has_lost_all_volumes() {
    for (lost, name) in [(0, "default"), (1, "1")] {
        let mut all = two_shards().await;
        all.at(lost).call(set(name, "key", "old")).await.unwrap();
        let (_, first) = watch(&all.at(1 - lost), request(&[name])).await.unwrap();
        let shard = &mut all.shards[lost as usize];
        shard.kill_all();
        shard.nodes[0].wipe();
        all.start_all().await;
        let overtaken = first.position.unwrap().revision + (1 << 30);
        converges("a later revision", PATIENCE, async || {
            let version = all.at(lost).call(set(name, "other", "new")).await?.version;
            ensure(version > overtaken, version.to_string())
        })
        .await;
        for shard in 0..2 {
            let resumed = pb::WatchRequest { after: first.position, ..request(&[name]) };
            let end = watch(&all.at(shard), resumed).await.map(|(_, first)| first).unwrap_err();
            assert_eq!(end.reason, "COMPACTED", "{name} through shard {shard}: {end}");
            // So it is while a new shard 0 has not heard the others yet.
            let after = first.position.map(|at| pb::WatchPosition { revision: 1 << 50, ..at });
            let early = pb::WatchRequest { after, ..request(&[name]) };
            let end = watch(&all.at(shard), early).await.map(|(_, first)| first).unwrap_err();
            assert_eq!(end.reason, "COMPACTED", "{name} through shard {shard}: {end}");
        }
    }
}
