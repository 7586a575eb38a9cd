//! A sync fails, the node restarts, and later the power fails.
//!
//! After a failed sync, Linux keeps the data readable, but never writes it to the disk. So a
//! restarted node finds entries that a power cut removes. It must save them before it acknowledges
//! anything that follows them.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt, stream};

use super::rig::ARGS;
use crate::harness::{Cluster, Options, eventually, machine::Machine};

const PATIENCE: Duration = Duration::from_secs(60);
/// Larger than two pages, so that a write at the end of the log does not save a lost entry.
const VALUE: usize = 10_000;
/// The writes after which a failed sync counts as harmless, because it was not one of the data: a
/// node runs on without its history or a spare file.
const HARMLESS: usize = 20;
/// How many nodes run at the same time. Most of their time is waiting for an election.
const AT_ONCE: usize = 4;

/// When a sync fails.
#[derive(Debug, Clone, Copy)]
enum When {
    /// The sync with this number after a start.
    Starting(i64),
    /// The sync with this number after the node was ready.
    Running(i64),
}

/// Lets each of the first syncs fail, of a start and of a running node. Then shows that a node that
/// trusts its page cache would lose data.
pub async fn after_any_failed_sync() {
    let running = || (1..=5).map(When::Running);
    let cases = (1..=14).map(When::Starting).chain(running());
    let found: Vec<_> = stream::iter(cases)
        .map(|when| one_failed_sync(when, &[]))
        .buffer_unordered(AT_ONCE)
        .collect()
        .await;
    let ended = found.iter().filter(|ended| *ended.as_ref().unwrap()).count();
    assert!(ended > found.len() / 2, "most failed syncs end the process, not {ended}");
    if cfg!(debug_assertions) {
        // Only some syncs are of the log, and which ones varies. Two of five cases miss the bug.
        let found: Vec<_> = stream::iter(running().cycle().take(25))
            .map(|when| one_failed_sync(when, &["--plant", "trusted-page-cache"]))
            .buffer_unordered(AT_ONCE)
            .filter_map(async |found| found.err())
            .take(1)
            .collect()
            .await;
        assert!(!found.is_empty(), "the test misses the bug");
        println!("found trusted-page-cache: {found:#?}");
    }
}

/// Returns whether the failed sync ended the process, or which data were lost.
async fn one_failed_sync(when: When, args: &[&str]) -> Result<bool, String> {
    let args = ARGS.iter().chain(args).map(|arg| (*arg).to_owned()).collect();
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args });
    let machine = Machine::with_page_cache(&mut cluster.nodes[0]);
    let mut acknowledged = BTreeMap::new();
    cluster.start_all();
    cluster.wait_ready().await;
    write(&cluster, &mut acknowledged, "before").await;
    match when {
        When::Running(nth) => machine.fail_sync(nth),
        When::Starting(nth) => {
            cluster.kill_all();
            machine.fail_sync(nth);
            cluster.start_all();
        }
    }
    let ended = fail(&mut cluster, &machine, &mut acknowledged).await;
    cluster.kill_all();

    cluster.start_all();
    cluster.wait_ready().await;
    write(&cluster, &mut acknowledged, "after").await;
    cluster.kill_all();
    machine.lose_page_cache(&cluster.nodes[0]);

    cluster.start_all();
    let node = &mut cluster.nodes[0];
    let starts = eventually("a start after the power cut", PATIENCE, async || {
        if node.ended() { Ok(false) } else { node.ready().await.map(|()| true) }
    })
    .await;
    if !starts {
        return Err(format!("{when:?}: the node refuses its data: {}", node.output()));
    }
    let client = cluster.client(0);
    for (key, value) in acknowledged {
        if client.get(key.clone()).await.unwrap().as_deref() != Some(&value) {
            return Err(format!("{when:?}: {key} is lost"));
        }
    }
    Ok(ended)
}

/// Writes until the sync has failed. Returns whether that ended the process.
async fn fail(
    cluster: &mut Cluster,
    machine: &Machine,
    acknowledged: &mut BTreeMap<String, Vec<u8>>,
) -> bool {
    let client = cluster.client(0);
    let mut since = 0;
    let mut number = 0;
    eventually("a failed sync", PATIENCE, async || {
        while !cluster.nodes[0].ended() && since < HARMLESS {
            let (key, value) = (format!("meanwhile-{number}"), vec![number as u8; VALUE]);
            client.set(key.clone(), value.clone()).await.map_err(|e| e.to_string())?;
            acknowledged.insert(key, value);
            number += 1;
            since += usize::from(machine.hits() > 0);
        }
        Ok(())
    })
    .await;
    cluster.nodes[0].ended()
}

async fn write(cluster: &Cluster, acknowledged: &mut BTreeMap<String, Vec<u8>>, name: &str) {
    for number in 0..3 {
        let (key, value) = (format!("{name}-{number}"), vec![number; VALUE]);
        cluster.client(0).set(key.clone(), value.clone()).await.unwrap();
        acknowledged.insert(key, value);
    }
}
