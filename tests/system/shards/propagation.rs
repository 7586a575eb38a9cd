//! A change of a keyspace is acknowledged only once every owner has it.

use larder::proto::v1 as pb;
use tonic::Code;

use super::support::*;
use crate::harness::{Failure, Installation, PATIENCE, eventually, network::Way, within};

/// Two shards that know of the spread keyspace "1". Its partitions may still be moving.
async fn spread() -> Installation {
    let all = Installation::prepare(&[1, 1], &[]).with_network(1).started().await;
    all.create("1", 0).await;
    all.begin_spread("1").await.unwrap();
    eventually("a partition on shard 1", PATIENCE, async || {
        let shards = all.list(1).await?;
        ensure(Installation::places(&shards, "1").len() == 2, format!("{shards:?}"))
    })
    .await;
    all
}

fn create(name: &str, shard: u32) -> pb::CreateKeyspaceRequest {
    pb::CreateKeyspaceRequest { name: name.into(), shard, ..Default::default() }
}

fn drop_it() -> pb::DropKeyspaceRequest {
    pb::DropKeyspaceRequest { name: "1".into() }
}

/// Asks shard 0 for each change of the settings at once.
async fn change_settings(all: &Installation) -> [Result<(), Failure>; 4] {
    let (client, name, time) = (all.at(0), || "1".to_owned(), 2 * A_WHILE);
    let same = || pb::SetKeyspaceRequest { name: name(), ..Default::default() };
    let policy = pb::SetKeyspaceRequest { policy: pb::Policy::AllKeys.into(), ..same() };
    let cap = pb::SetKeyspaceRequest { cap_bytes: Some(1 << 20), ..same() };
    let split = pb::SpreadKeyspaceRequest { name: name(), force: true, split_multi: Some(true) };
    let gather = pb::MoveKeyspaceRequest { name: name(), shard: 0, cancel: false };
    let (policy, cap, split, gather) = tokio::join!(
        client.send(within(time, policy)),
        client.send(within(time, cap)),
        client.send(within(time, split)),
        client.send(within(time, gather)),
    );
    [policy.map(drop), cap.map(drop), split.map(drop), gather.map(drop)]
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_changes_while_an_owner_is_down() {
    let mut all = spread().await;
    all.shards[1].kill_all();
    let client = all.at(0);
    let (changed, dropped) = tokio::join!(change_settings(&all), client.call(drop_it()));
    assert!(changed.iter().all(Result::is_err), "{changed:?}");
    let refused = dropped.unwrap_err();
    assert!(refused.surely_not_applied && refused.text.contains("shard 1"), "{refused}");
    assert_eq!(keyspace(&client, "1").await.policy(), pb::Policy::NoEviction);
    client.call(create("other", 0)).await.unwrap();
    client.call(pb::DropKeyspaceRequest { name: "other".into() }).await.unwrap();

    all.start_all().await;
    eventually("shard 1", PATIENCE, async || ensure(all.list(0).await?[1].problem.is_empty(), ""))
        .await;
    client.send(within(PATIENCE, drop_it())).await.unwrap();
    all.shards[0].kill_all();
    assert!(keyspaces(&all.at(1)).await.iter().all(|keyspace| keyspace.name != "1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_is_acknowledged_that_an_owner_cannot_learn() {
    let all = spread().await;
    all.answers_of(0).set(Way::Cut);
    // A repetition finds the change on shard 0 already.
    for name in ["first", "second"] {
        let client = all.at(0);
        let created = client.send(within(2 * A_WHILE, create(name, 1)));
        let (changed, created) = tokio::join!(change_settings(&all), created);
        assert!(changed.iter().all(Result::is_err) && created.is_err(), "{changed:?} {created:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_stays_taken_until_every_owner_has_the_drop() {
    let mut all = spread().await;
    all.answers_of(0).set(Way::Cut);
    let unknown = all.at(0).call(drop_it()).await.unwrap_err();
    assert!(!unknown.surely_not_applied, "{unknown}");
    all.shards[0].kill_all();
    all.start_all().await;
    let (client, time) = (all.at(0), 2 * A_WHILE);
    let (here, there, again) = tokio::join!(
        client.send(within(time, create("1", 0))),
        client.send(within(time, create("1", 1))),
        client.send(within(time, drop_it())),
    );
    assert!(here.is_err() && there.is_err(), "{here:?} {there:?}");
    assert_ne!(again.unwrap_err().code, Code::NotFound);

    all.set_wires(Way::Open);
    client.send(within(PATIENCE, create("1", 0))).await.unwrap();
    all.at(1).send(within(PATIENCE, set("1", "foo", "new"))).await.unwrap();
    assert_everywhere(&all, "1", "foo", Some("new")).await;
}
