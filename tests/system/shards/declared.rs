//! `larder check` knows the keyspaces that the settings declare.

use larder::proto::v1 as pb;

use super::support::*;
use crate::harness::Installation;

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_while_a_declared_keyspace_is_missing() {
    for sizes in [&[1][..], &[1, 1]] {
        let args = ["--memory-limit", "512Mi", "--keyspaces", "jobs:400Mi:noeviction"];
        let mut all = Installation::prepare(sizes, &args).started().await;
        let last = sizes.len() as u32 - 1;
        check_fails(all.node(last), "the keyspace jobs of the setting `keyspaces` does not exist")
            .await;

        all.shards[0].kill_all();
        all.shards[0].nodes[0].set_arg("--keyspaces", format!("jobs:4Mi:noeviction:{last}"));
        all.start_all().await;
        cli(all.node(last), &["check", "--timeout", "60s"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_keyspace_is_spread_and_stays_gathered() {
    let args = ["--keyspaces=jobs:4Mi:allkeys:1", "--spread-keyspaces=default,jobs:split-multi"];
    let all = Installation::prepare(&[1, 1], &args).started().await;
    cli(all.node(1), &["check", "--timeout", "60s"]).await;
    for name in ["default", "jobs"] {
        all.balanced(name).await;
    }
    let spread = all.at(0).call(pb::ListShardsRequest {}).await.unwrap().spread;
    let spread = Vec::from_iter(spread.iter().map(|one| (&*one.name, one.split_multi)));
    assert_eq!(spread, [("default", false), ("jobs", true)]);
    cli(all.node(0), &["keyspace", "move", "jobs", "--shard", "0"]).await;
    cli(all.node(0), &["check", "--timeout", "60s"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_while_a_declared_keyspace_is_not_spread() {
    let all = Installation::prepare(&[1, 1], &["--spread-keyspaces=late"]).started().await;
    check_fails(all.node(1), "the keyspace late of `spread_keyspaces` is not spread").await;
    cli(all.node(0), &["keyspace", "create", "late"]).await;
    cli(all.node(1), &["check", "--timeout", "60s"]).await;
    all.balanced("late").await;
}
