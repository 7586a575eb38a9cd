//! `larder check` knows the keyspaces that the settings declare.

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
