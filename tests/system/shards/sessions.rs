//! A session is open on all shards, and its outcomes move with their keyspace.

use std::time::Duration;

use larder::proto::v1 as pb;

use super::support::*;
use crate::harness::{Installation, PATIENCE, converges};

/// Repeats writes of a session after their keyspace has moved. Returns what is wrong.
pub async fn retries_after_a_move(all: &Installation) -> Result<(), String> {
    all.create("moving", 0).await;
    let session = open_session(&all.at(1)).await;
    let write = |sequence| increment("moving", "n", nth(session, sequence));
    let mut outcomes = Vec::new();
    for (sequence, shard) in [(1, 1), (2, 0), (3, 1)] {
        let first = all.at(shard).call(write(sequence)).await.unwrap();
        outcomes.push((sequence, first.value, first.version));
        all.move_to("moving", shard).await;
        for (&(sequence, sum, version), through) in outcomes.iter().flat_map(|o| [(o, 0), (o, 1)]) {
            let again = all.at(through).call(write(sequence)).await.map(|a| (a.value, a.version));
            let is_same = again.as_ref().is_ok_and(|again| *again == (sum, version));
            ensure(is_same, format!("the retry of {sequence} got {again:?}, not the sum {sum}"))?;
        }
    }
    assert_everywhere(all, "moving", "n", Some("3")).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_is_repeated_after_a_move_counts_once() {
    retries_after_a_move(&Installation::start(&[1, 1]).await).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_and_taken_elements_are_outcomes_that_move() {
    let all = two_shards().await;
    let (client, session) = (all.at(0), open_session(&all.at(0)).await);
    client.call(add("1", "queue", pb::ElementsType::List, 1..=2)).await.unwrap();
    client.call(set("1", "n", "no number")).await.unwrap();
    let pop = pb::TakeRequest { session: nth(session, 1), ..take("1", "queue", 1) };
    for _ in 0..2 {
        assert_eq!(client.call(pop.clone()).await.unwrap().elements[0].value, "1");
        let refused = client.call(increment("1", "n", nth(session, 2))).await.unwrap_err();
        assert_eq!(refused.reason, "NOT_A_NUMBER");
        // The outcome in a keyspace that stays is kept, too.
        assert_eq!(client.call(increment("2", "n", nth(session, 3))).await.unwrap().value, 1);
        client.call(set("1", "n", 7)).await.unwrap();
        all.move_to("1", 0).await;
    }
    assert_eq!(client.call(take("1", "queue", 5)).await.unwrap().elements.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_session_is_closed_on_all_shards() {
    let all = two_shards().await;
    let session = open_session(&all.at(1)).await;
    all.at(1).call(increment("1", "n", nth(session, 1))).await.unwrap();
    for shard in 0..2 {
        let listed = all.at(shard).call(pb::ListSessionsRequest {}).await.unwrap().sessions;
        assert_eq!(listed.iter().map(|open| open.session).collect::<Vec<_>>(), [session]);
    }
    all.at(1).call(pb::CloseSessionRequest { session }).await.unwrap();
    for (name, sequence) in [("1", 1), ("2", 2)] {
        converges("the session to be closed", PATIENCE, async || {
            let again = all.at(1).call(increment(name, "n", nth(session, sequence))).await;
            let is_closed = again.as_ref().is_err_and(|e| e.reason == "SESSION_EXPIRED");
            ensure(is_closed, format!("{again:?}"))
        })
        .await;
    }
    assert_everywhere(&all, "1", "n", Some("1")).await;
    let unknown = all.at(0).call(increment("1", "n", nth(session ^ 1, 1))).await.unwrap_err();
    assert_eq!(unknown.reason, "SESSION_EXPIRED");
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_on_one_shard_keep_a_session_open_on_all() {
    let all = two_shards().await;
    let client = all.at(1);
    // Each session has one outcome in the keyspace that it then leaves alone.
    let mut sessions = Vec::new();
    for (idle, busy) in [("1", "2"), ("2", "1")] {
        let session = client.call(pb::OpenSessionRequest { idle_ms: 4000 }).await.unwrap().session;
        client.call(increment(idle, "once", nth(session, 1))).await.unwrap();
        sessions.push((session, idle, busy));
    }
    let (mut sequence, mut ticks) = (1, pace(200));
    throughout("open sessions", Duration::from_secs(7), async || {
        ticks.tick().await;
        sequence += 1;
        for &(session, _, busy) in &sessions {
            client.call(increment(busy, "often", nth(session, sequence))).await?;
        }
        Ok(())
    })
    .await;
    for (session, idle, _) in sessions {
        assert_eq!(client.call(increment(idle, "once", nth(session, 1))).await.unwrap().value, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_finds_its_outcome_after_the_keyspace_was_dropped() {
    let all = two_shards().await;
    let session = open_session(&all.at(0)).await;
    all.create("far", 1).await;
    for (sequence, name) in [(1, "far"), (2, "2")] {
        let write = increment(name, "n", nth(session, sequence));
        let first = all.at(0).call(write.clone()).await.unwrap();
        all.at(0).call(pb::DropKeyspaceRequest { name: name.into() }).await.unwrap();
        for through in 0..2 {
            assert_eq!(all.at(through).call(write.clone()).await.unwrap().version, first.version);
        }
    }
    let new = all.at(0).call(increment("far", "n", nth(session, 3))).await;
    assert_eq!(new.unwrap_err().reason, "NO_KEYSPACE");
}
