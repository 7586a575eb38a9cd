//! Redis commands on several databases, and what their errors say.

use futures::future::join_all;
use larder::proto::v1 as pb;

use super::{resp::Redis, support::*};
use crate::harness::{Installation, PATIENCE, converges};

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_moves_within_a_shard_leave_one_key() {
    let all = Installation::start(&[1, 1]).await;
    for name in ["1", "2", "3"] {
        all.create(name, 1).await;
    }
    let mut clients = Vec::new();
    for (from, to) in [(1, 2), (1, 3), (2, 3), (2, 1), (3, 1), (3, 2)] {
        clients.push((Redis::at(&all, to % 2, from).await, format!("MOVE key {to}")));
    }
    clients[0].0.is("RPUSH key a b", "2").await;
    for round in 0..20 {
        // No client waits for the others, so a MOVE also meets the target of one in progress.
        let moves = clients.iter_mut().map(async |(client, command)| {
            let mut replies = Vec::new();
            for _ in 0..30 {
                replies.push(client.ask(command).await);
            }
            replies
        });
        let replies = join_all(moves).await.concat();
        assert!(replies.iter().all(|reply| reply == "0" || reply == "1"), "{replies:?}");
        let lengths = clients.iter_mut().step_by(2).map(|(client, _)| client.ask("LLEN key"));
        let mut lengths = join_all(lengths).await;
        lengths.sort();
        assert_eq!(lengths, ["0", "0", "2"], "in round {round}, after {replies:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_after_a_step_does_not_deny_the_step() {
    let mut all = two_shards().await;
    let mut client = Redis::at(&all, 0, 0).await;
    client.is("SET key value", "OK").await;
    let mut reader = Redis::at(&all, 0, 1).await;
    all.shards[1].kill_all();
    // Database 0 comes first.
    client.is("FLUSHALL", "-OUTCOMEUNKNOWN a part of the command was applied").await;
    client.script("EXISTS key => 0\nSET key value => OK\nMOVE key 1 => -MASTERDOWN").await;
    client.is("GET key", "value").await;
    reader.script("MULTI => OK\nGET a => QUEUED\nPING => QUEUED\nEXEC => -MASTERDOWN").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keyspaces_of_the_settings_are_created_kept_and_never_deleted() {
    let declared = "jobs:1Mi:noeviction,far:2Mi:volatile:1,default:0:noeviction";
    let mut all = Installation::prepare(&[1, 1], &["--keyspaces", declared]).started().await;
    let becomes = async |all: &Installation, expected: &str| {
        converges(expected, PATIENCE, async || {
            let found = keyspaces(&all.at(0)).await.into_iter();
            let found =
                found.map(|it| (it.policy(), it.cap_bytes >> 10, it.shard, it.keys, it.name));
            let found = format!("{:?}", found.collect::<Vec<_>>()).replace('"', "");
            ensure(found == expected, found)
        })
        .await;
    };
    let listed = |far: &str, jobs: &str| format!("[(NoEviction, 0, 0, 0, default), {far}, {jobs}]");
    becomes(&all, &listed("(Volatile, 2048, 1, 0, far)", "(NoEviction, 1024, 0, 0, jobs)")).await;
    fill(&all.at(0), "jobs", 10).await;
    fill(&all.at(0), "far", 1).await;

    // A change by hand would be undone. One that agrees with the setting passes.
    for shard in 0..2 {
        let change = |cap| pb::SetKeyspaceRequest {
            name: "far".into(),
            cap_bytes: Some(cap),
            ..Default::default()
        };
        let refused = all.at(shard).call(change(4 << 20)).await.unwrap_err();
        assert!(refused.text.contains("the setting `keyspaces`"), "{refused}");
        all.at(shard).call(change(2 << 20)).await.unwrap();
    }

    // The cap would evict, so only the policy changes.
    let first = &mut all.shards[0];
    first.kill_all();
    first.nodes[0].set_arg("--keyspaces", "jobs:1Ki:allkeys".into());
    all.start_all().await;
    converges("the warning", PATIENCE, async || {
        ensure(all.node(0).output().contains("cannot apply the setting `keyspaces`"), "none")
    })
    .await;
    becomes(&all, &listed("(Volatile, 2048, 1, 1, far)", "(AllKeys, 1024, 0, 10, jobs)")).await;
}
