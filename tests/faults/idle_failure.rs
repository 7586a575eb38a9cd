//! A sync fails while no request waits for it.

use std::time::Duration;

use tokio::time::timeout;

use crate::harness::{
    Cluster, Options, eventually,
    machine::{Machine, Syncs},
};

const PATIENCE: Duration = Duration::from_secs(60);
const ATTEMPT: Duration = Duration::from_secs(5);

/// The log syncs its mark up to 100 ms after the last write.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_node_stops_at_a_failed_sync() {
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args: Vec::new() });
    let machine = Machine::below(&mut cluster.nodes[0]);
    cluster.start_all();
    cluster.wait_ready().await;
    let client = cluster.client(0);
    // Another attempt is needed only if the mark was synced before the syncs began to fail.
    eventually("a failed sync of the mark", PATIENCE, async || {
        machine.set_syncs(Syncs::Work);
        client.set("key", "value").await.unwrap();
        machine.set_syncs(Syncs::Fail);
        let failure = eventually("the error in the log", PATIENCE, async || {
            let output = cluster.nodes[0].output();
            if output.contains("mark cannot be written") { Ok(()) } else { Err(output) }
        });
        timeout(ATTEMPT, failure).await.map_err(|_| "the mark was synced".to_owned())
    })
    .await;
    let exit = cluster.nodes[0].exit(PATIENCE).await;
    assert_eq!(exit.code, Some(1), "{}", exit.log);
}
