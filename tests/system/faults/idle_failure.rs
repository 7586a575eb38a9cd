//! A sync fails while no request waits for it.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::harness::{
    Cluster, Options, eventually,
    machine::{Machine, Syncs},
};

const PATIENCE: Duration = Duration::from_secs(60);
const ATTEMPT: Duration = Duration::from_secs(5);
/// A node writes entries of its own in its first rounds of maintenance.
const OWN_ENTRIES: Duration = Duration::from_millis(500);

/// The log syncs its mark up to 100 ms after the last write.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_node_stops_at_a_failed_sync() {
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args: Vec::new() });
    let machine = Machine::below(&mut cluster.nodes[0]);
    // The mark can be synced too early, or one of the node's own entries can fail first.
    eventually("a failed sync of the mark", 3 * PATIENCE, async || {
        machine.set_syncs(Syncs::Work);
        cluster.start_all();
        cluster.wait_ready().await;
        let (client, begun) = (cluster.client(0), Instant::now());
        loop {
            client.set("key", "value").await?;
            if begun.elapsed() >= OWN_ENTRIES {
                break;
            }
        }
        machine.set_syncs(Syncs::Fail);
        let node = &mut cluster.nodes[0];
        let failure = eventually("an error in the log", PATIENCE, async || {
            let output = node.output();
            if output.contains("the node must stop") { Ok(()) } else { Err(output) }
        });
        timeout(ATTEMPT, failure).await.map_err(|_| "no sync has failed".to_owned())?;
        let exit = node.exit(PATIENCE).await;
        assert_eq!(exit.code, Some(1), "{}", exit.log);
        if exit.log.contains("mark cannot be written") { Ok(()) } else { Err(exit.log) }
    })
    .await;
}
