//! Measures the tail latency of a full cache at a fixed rate, while Larder takes snapshots and
//! Valkey rewrites its append-only file.
//!
//! Both systems compact their log by themselves, once it has half the size of the data. The load
//! lasts until its writes have exceeded that size, so every server compacts at least once. It is
//! not cut into slices, because a snapshot would go on between them.

use std::{path::Path, process::Command as Process, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use larder::{
    bench::{self, Info, Options, Pacing, RedisTarget, Report, Workload, WorkloadKind},
    table::{Style, Table},
};
use tokio::time::sleep;

use super::{
    TIMEOUT,
    commands::{CommandTarget, Commands, Link},
    files::{insert, write},
    http, machine, ratio,
    rows::workload,
    system::{Programs, Running, System, Systems},
    waitaof::Prompter,
};

/// Requests per second: far below what either system can serve. Half of them are writes.
const RATE: f64 = 3000.0;
const CLIENTS: usize = 64;
const VALUE_BYTES: usize = 2000;
const WARM_UP: Duration = Duration::from_secs(1);

/// The least size of a log that either system compacts. The default of both is 64 MiB, which is
/// half of the default cache here.
const LEAST_LOG_BYTES: &str = "1048576";

/// The measured writes, as a share of the cache.
const WRITTEN: f64 = 0.65;

/// Fills and measures one system after the other. Prints the table, and writes it to `out`, and to
/// the documentation below `docs`.
pub(crate) async fn measure(
    programs: &Programs,
    state: &Path,
    cache_mib: u64,
    out: &Path,
    docs: Option<&Path>,
) -> Result<()> {
    let cache_bytes = cache_mib << 20;
    let fitting = cache_bytes / VALUE_BYTES as u64;
    let keys = fitting * 3 / 2;
    let options = Options {
        target: String::new(),
        workload: Workload { keys, value_bytes: VALUE_BYTES, ..workload(WorkloadKind::YcsbA) },
        pacing: Pacing::Open { rate: RATE, max_in_flight: 1 << 16 },
        clients: CLIENTS,
        warm_up: WARM_UP,
        duration: Duration::from_secs((WRITTEN * fitting as f64 / (RATE / 2.0)).ceil() as u64),
        timeout: TIMEOUT,
    };
    let larder_flags = vec!["--snapshot-log-bytes", LEAST_LOG_BYTES];
    let programs = Programs { larder_flags, ..programs.clone() };
    let columns =
        ["system", "ops/s", "p50 ms", "p99 ms", "p99.9 ms", "max ms", "compactions", "errors"];
    let (mut table, mut releases) = (Table::new(Style::Markdown, &columns, &columns[1..]), vec![]);
    for system in [System::Spread, System::Valkey] {
        eprintln!("tail, {system}: {cache_mib} MiB, {:?}", options.duration);
        let systems = Systems::start(&[system], &programs, state, None).await?;
        let Some(running) = systems.get(system) else { continue };
        releases.push(running.release().await?.replace(System::Spread.name(), "larder"));
        limit_memory(running, &programs, cache_bytes).await?;
        let (report, compactions) = drive(running, &options).await?;
        let latency = report.latency_ms;
        table.add_row([
            ratio::system_label(system.name()).to_owned(),
            format!("{:.0}", report.throughput_ops_per_s),
            format!("{:.1}", latency.p50),
            format!("{:.1}", latency.p99),
            format!("{:.1}", latency.p99_9),
            format!("{:.1}", latency.max),
            compactions.iter().map(u64::to_string).collect::<Vec<_>>().join(", "),
            report.error_count().to_string(),
        ]);
    }
    let mut facts = machine::describe(state);
    facts.extend([
        ("releases", releases.join(", ")),
        ("cache", format!("{cache_mib} MiB, for {keys} keys with values of {VALUE_BYTES} bytes")),
        ("load", format!("{RATE} requests/s by {CLIENTS} clients for {:?}", options.duration)),
    ]);
    let facts: Vec<_> = facts.iter().map(|(name, value)| format!("- {name}: {value}")).collect();
    let text = format!("{}\n\n{table}\n", facts.join("\n"));
    println!("{text}");
    write(&out.join("tail.md"), &text)?;
    docs.map_or(Ok(()), |root| insert(&root.join("docs/benchmarks.md"), "tail", &text))
}

async fn limit_memory(running: &Running, programs: &Programs, bytes: u64) -> Result<()> {
    let bytes = bytes.to_string();
    if running.system != System::Valkey {
        let limit = format!("limits set --max-memory {bytes}");
        for line in [&limit, "keyspace set default --policy allkeys"] {
            let mut larder = Process::new(&programs.larder);
            larder.env_clear().args(line.split(' ')).args(["--endpoints", &running.client(0)]);
            let done = larder.output()?;
            ensure!(done.status.success(), "{line}: {}", String::from_utf8_lossy(&done.stderr));
        }
        return Ok(());
    }
    for node in 0..running.nodes.len() {
        let server = RedisTarget::open(&running.redis(node), None, TIMEOUT).await?;
        for (name, value) in [
            ("maxmemory", &*bytes),
            ("maxmemory-policy", "allkeys-lru"),
            ("auto-aof-rewrite-percentage", "50"),
            ("auto-aof-rewrite-min-size", LEAST_LOG_BYTES),
        ] {
            let set = server.ask(&[b"CONFIG", b"SET", name.as_bytes(), value.as_bytes()]).await;
            set.map_err(|kind| anyhow!("Valkey refuses CONFIG SET {name} ({kind})"))?;
        }
    }
    Ok(())
}

/// Fills the cache and runs the load. Also returns how often each server compacted its log.
async fn drive(running: &Running, options: &Options) -> Result<(Report, Vec<u64>)> {
    let (system, mut targets) = (running.system, Vec::new());
    let waits = system == System::Valkey;
    for client in 0..CLIENTS {
        let address = running.redis(if waits { 0 } else { client % running.nodes.len() });
        targets.push(
            CommandTarget::new(Link::redis(&address, waits).await?, Commands::PLAIN, 0).await?,
        );
    }
    let _prompter = Prompter::start(running).await?;
    bench::load(&targets, &options.workload).await?;
    let is_full = info(running, 0).await?.text("evicted_keys").is_some_and(|keys| keys != "0");
    ensure!(is_full, "{system} has evicted no key, so its cache is not full");
    let warm = async {
        sleep(options.warm_up).await;
        compactions(running).await
    };
    let on_progress = &mut |_: &bench::Progress| {};
    let (report, before) = tokio::join!(bench::drive(&targets, options, on_progress), warm);
    let after = compactions(running).await?;
    let counts: Vec<_> = after.iter().zip(before?).map(|(after, before)| after - before).collect();
    ensure!(
        !counts.contains(&0),
        "a server of {system} has not compacted its log ({counts:?}); use a larger --cache-mib"
    );
    Ok((report?, counts))
}

async fn info(running: &Running, node: usize) -> Result<Info> {
    let server = RedisTarget::open(&running.redis(node), None, TIMEOUT).await?;
    server.info().await.map_err(|kind| anyhow!("INFO of {}: {kind}", running.system))
}

/// The snapshots or rewrites of each server so far.
async fn compactions(running: &Running) -> Result<Vec<u64>> {
    let mut counts = Vec::new();
    for node in 0..running.nodes.len() {
        let count = if running.system == System::Valkey {
            info(running, node).await?.text("aof_rewrites").and_then(|count| count.parse().ok())
        } else {
            let metrics = running.metrics(node).await?;
            http::metric(&metrics, r#"larder_snapshots_total{kind="built"}"#).map(|it| it as u64)
        };
        counts.push(count.context("a server does not count its snapshots or rewrites")?);
    }
    Ok(counts)
}
