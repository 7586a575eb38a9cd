//! Larder's use of disk and memory, under a long load and without clients.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, Result};
use larder::bench::{Mode, ReadConsistency, WorkloadKind};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{
    bars::Alone,
    http,
    measure::{Connections, Pace},
    process,
    rows::{BATCHING_CLIENTS, Protocol, Row, TOGETHER, VALUE_BYTES},
    system::{Running, System, Systems},
};

/// The length of a key.
const KEY_BYTES: usize = 16;

/// Time under load before memory is measured.
const LOADED: Duration = Duration::from_secs(300);

/// The shortest time over which to count written bytes.
const COUNTED: Duration = Duration::from_secs(20);

/// The length of one part of the load.
const PART: Duration = Duration::from_secs(5);

/// The log reuses its segments once snapshots have freed some. Two snapshots prove that.
const SNAPSHOTS: u64 = 2;

/// Time between the last client and the idle measurement.
const SETTLE: Duration = Duration::from_secs(10);

/// The length of the idle measurement.
const IDLE: Duration = Duration::from_secs(60);

/// A quick run divides these times by this number.
const QUICK: u32 = 4;

/// The usage of a process while no client is connected.
#[derive(Debug, Serialize)]
pub(crate) struct IdleNode {
    pub(crate) system: System,
    pub(crate) node: usize,
    /// In percent of one core.
    pub(crate) cpu_percent: f64,
    pub(crate) written_kb: f64,
    pub(crate) resident_mb: f64,
}

/// All results.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Resources {
    pub(crate) loaded_s: f64,
    pub(crate) idle_s: f64,
    pub(crate) idle: Vec<IdleNode>,
}

/// What a node has written so far.
struct Written {
    bytes: u64,
    snapshots: u64,
    snapshot_bytes: u64,
}

async fn written(larder: &Running) -> Result<Vec<Written>> {
    let mut all = Vec::new();
    for (number, node) in larder.nodes.iter().enumerate() {
        let metrics = larder.metrics(number).await?;
        let count = |kind: &str| {
            http::metric(&metrics, &format!("larder_snapshots_total{{kind=\"{kind}\"}}"))
                .unwrap_or(0.0) as u64
        };
        all.push(Written {
            bytes: process::written(node.pid),
            snapshots: count("built") + count("installed"),
            snapshot_bytes: largest_file(&node.data.join("snapshots")),
        });
    }
    Ok(all)
}

/// The size of a snapshot, which hardly changes because the state hardly changes its size.
fn largest_file(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some(entry.metadata().ok()?.len())).max().unwrap_or(0)
}

/// Loads Larder with batches until it has been under load for five minutes, then measures disk and
/// memory. After that, measures all systems for a minute without clients. `loaded` is the earlier
/// time under load.
pub(crate) async fn measure(
    systems: &Systems,
    loaded: Duration,
    quick: bool,
    alone: &mut Alone,
) -> Result<Resources> {
    let larder = systems.get(System::Larder).context("Larder always runs")?;
    let part = if quick { QUICK } else { 1 };
    eprintln!("disk and memory: Larder under load, then a minute without clients");
    let loaded = loaded + load(larder, loaded, part, alone).await?;
    let resident = larder.nodes.iter().map(|node| process::resident(node.pid)).max();
    alone.resident_mb = resident.map(|bytes| bytes as f64 / 1e6);
    if loaded < LOADED {
        let seconds = loaded.as_secs();
        alone
            .shorter
            .push(format!("memory after {seconds} s of load instead of {}", LOADED.as_secs()));
    }

    sleep(SETTLE).await;
    let (idle, begin, cpu) = (IDLE / part, Instant::now(), systems.cpu());
    let written =
        |running: &Running| running.nodes.iter().map(|node| process::written(node.pid)).collect();
    let before: Vec<Vec<u64>> = systems.running.iter().map(written).collect();
    sleep(idle).await;
    let mut nodes = Vec::new();
    for (place, running) in systems.running.iter().enumerate() {
        for (number, node) in running.nodes.iter().enumerate() {
            let spent = process::cpu(node.pid).saturating_sub(cpu[place][number]);
            nodes.push(IdleNode {
                system: running.system,
                node: number,
                cpu_percent: 100.0 * spent.as_secs_f64() / begin.elapsed().as_secs_f64(),
                written_kb: process::written(node.pid).saturating_sub(before[place][number]) as f64
                    / 1e3,
                resident_mb: process::resident(node.pid) as f64 / 1e6,
            });
        }
    }
    let of_larder = nodes.iter().filter(|node| node.system == System::Larder);
    alone.idle_kb = of_larder.map(|node| node.written_kb).max_by(f64::total_cmp);
    if idle < IDLE {
        alone.shorter.push(format!(
            "{} s without clients instead of {}",
            idle.as_secs(),
            IDLE.as_secs()
        ));
    }
    Ok(Resources { loaded_s: loaded.as_secs_f64(), idle_s: idle.as_secs_f64(), idle: nodes })
}

/// Returns how long it took.
async fn load(
    larder: &Running,
    loaded: Duration,
    part: u32,
    alone: &mut Alone,
) -> Result<Duration> {
    let row = Row {
        name: "load".into(),
        larder: System::Larder,
        clients: BATCHING_CLIENTS,
        clients_per_connection: BATCHING_CLIENTS,
        kind: WorkloadKind::Set,
        mode: Mode::Batch { operations: TOGETHER },
        protocol: Protocol::Grpc(ReadConsistency::Linearizable),
        peers: Vec::new(),
        at_all_nodes: false,
    };
    let connections = Connections::open(larder, &[larder.leader().await?], row.protocol).await?;
    let pace = Pace { rounds: 1, slice: PART, lead_in: Duration::ZERO };
    let begin = Instant::now();
    let left = || (LOADED / part).saturating_sub(loaded + begin.elapsed());
    let counted = COUNTED / part;
    let (mut payload, mut before) = (0, written(larder).await?);
    let mut counting = None;
    for round in 0.. {
        let reused = before.iter().all(|node| node.snapshots >= SNAPSHOTS);
        if counting.is_none() && (reused || left() <= counted) {
            if !reused {
                alone.shorter.push("bytes written before the log reused its segments".into());
            }
            counting = Some(Instant::now());
        }
        let options = row.options(System::Larder, round, pace.lead_in, pace.slice);
        let report = connections.drive(&options, &mut |_| {}).await?;
        match counting {
            None => before = written(larder).await?,
            Some(since) => {
                payload += report.latencies.len() * (KEY_BYTES + VALUE_BYTES) as u64;
                if since.elapsed() >= counted && left().is_zero() {
                    break;
                }
            }
        }
    }
    let after = written(larder).await?;
    let by_payload = before.iter().zip(&after).map(|(before, after)| {
        let snapshots = (after.snapshots - before.snapshots) * after.snapshot_bytes;
        (after.bytes - before.bytes).saturating_sub(snapshots) as f64 / payload as f64
    });
    alone.written_by_payload = by_payload.max_by(f64::total_cmp);
    Ok(begin.elapsed())
}
