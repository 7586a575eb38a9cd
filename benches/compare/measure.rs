//! Measures one row of the report. One system at a time is loaded for a slice of about a second,
//! while the others idle. Connections stay open between slices.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result, bail};
use hdrhistogram::Histogram;
use larder::bench::{
    self, LarderOptions, LarderTarget, Options, Progress, ReadConsistency, RedisTarget, Report,
    WorkloadKind,
};
use serde::Serialize;

use super::{
    TIMEOUT,
    commands::{CommandTarget, Commands, Link},
    etcd::{self, EtcdTarget},
    http, process, ratio,
    rows::{Protocol, Row, workload},
    system::{Running, System, Systems},
    uses::UseTarget,
    waitaof::Prompter,
};

/// A slice is repeated with twice its length until it lasts so many median latencies. The later
/// slices of that system and row keep the length.
const WAVES: f64 = 3.0;
const LONGEST_SLICE: Duration = Duration::from_secs(4);

/// How to cut the slices.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// Slices per system in a row.
    pub(crate) rounds: usize,
    pub(crate) slice: Duration,
    /// Time that a slice runs before it is measured.
    pub(crate) lead_in: Duration,
}

/// One slice.
#[derive(Debug, Serialize)]
pub(crate) struct Slice {
    pub(crate) system: System,
    pub(crate) round: usize,
    pub(crate) ops_per_s: f64,
    pub(crate) p50_ms: f64,
    pub(crate) errors: u64,
    pub(crate) cpu: Cpu,
    #[serde(skip)]
    pub(crate) latencies: Histogram<u64>,
}

/// CPU time during a slice.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Cpu {
    /// Of all nodes of the system, in microseconds per operation.
    pub(crate) nodes_us: f64,
    /// Of the leader alone.
    pub(crate) leader_us: f64,
    /// Of the clients.
    pub(crate) clients_us: f64,
    /// Of all other systems, in percent of one core.
    pub(crate) others_percent: f64,
}

/// A row with its slices.
#[derive(Debug, Serialize)]
pub(crate) struct Measured {
    pub(crate) name: String,
    pub(crate) larder: System,
    pub(crate) clients: usize,
    pub(crate) peers: Vec<System>,
    pub(crate) slices: Vec<Slice>,
    /// Commands per sync of the leader's log, in the slices of `larder` in the row's first turn.
    pub(crate) commands_per_sync: Option<f64>,
}

impl Measured {
    pub(crate) fn of(&self, system: System) -> impl Iterator<Item = &Slice> {
        self.slices.iter().filter(move |slice| slice.system == system)
    }

    /// The median of one figure over a system's slices.
    pub(crate) fn median(&self, system: System, figure: fn(&Slice) -> f64) -> f64 {
        let mut values: Vec<_> = self.of(system).map(figure).collect();
        values.sort_by(f64::total_cmp);
        ratio::median(&values).unwrap_or(f64::NAN)
    }

    /// By what share a system's throughput differs between the first and the second half of the
    /// run. `None` with a single slice.
    pub(crate) fn drift(&self, system: System) -> Option<f64> {
        let mut rates: Vec<_> = self.of(system).map(|slice| slice.ops_per_s).collect();
        let middle = rates.len() / 2;
        let [first, second] = <[_; 2]>::from(rates.split_at_mut(middle)).map(|half| {
            half.sort_by(f64::total_cmp);
            ratio::median(half)
        });
        Some(first?.max(second?) / first?.min(second?) - 1.0)
    }

    /// The latencies of all of a system's slices in microseconds.
    pub(crate) fn latencies(&self, system: System) -> Histogram<u64> {
        let all = self.of(system).map(|slice| slice.latencies.clone()).reduce(|sum, one| sum + one);
        all.unwrap_or_else(|| Histogram::new(3).expect("a histogram can have three digits"))
    }
}

/// Open connections to a system.
pub(crate) enum Connections {
    Larder(Vec<LarderTarget>),
    Etcd(Vec<EtcdTarget>),
    Redis(Vec<RedisTarget>),
    Commands(Vec<CommandTarget>),
    Uses(Vec<UseTarget>),
}

impl Connections {
    /// Opens a connection for each element of `nodes`.
    pub(crate) async fn open(
        running: &Running,
        nodes: &[usize],
        protocol: Protocol,
    ) -> Result<Self> {
        if running.speaks_redis(protocol) {
            return Self::open_redis(running, nodes, protocol).await;
        }
        let (addresses, count) = (nodes.iter().map(|node| running.client(*node)), nodes.len());
        let consistency = match protocol {
            Protocol::Grpc(consistency) => consistency,
            Protocol::Calls(commands) => {
                let mut targets = Vec::with_capacity(count);
                for (client, address) in addresses.enumerate() {
                    targets
                        .push(CommandTarget::new(Link::grpc(&address)?, commands, client).await?);
                }
                return Ok(Self::Commands(targets));
            }
            Protocol::Redis | Protocol::Commands(_) | Protocol::Use(_) => {
                ReadConsistency::Linearizable
            }
        };
        Ok(match running.system {
            System::Etcd => {
                let mut targets = Vec::with_capacity(count);
                for address in addresses {
                    targets.push(etcd::connect(&address, TIMEOUT).await?);
                }
                Self::Etcd(targets)
            }
            _ => {
                let options = LarderOptions {
                    endpoints: addresses.collect(),
                    keyspace: String::new(),
                    connections: count,
                    // To these nodes. Each slice first checks which one leads.
                    spread: true,
                    consistency,
                    timeout: TIMEOUT,
                    keys: running.keys.clone(),
                };
                Self::Larder(bench::connect(&options).await?.connections)
            }
        })
    }

    async fn open_redis(running: &Running, nodes: &[usize], protocol: Protocol) -> Result<Self> {
        let (addresses, count) = (nodes.iter().map(|node| running.redis(*node)), nodes.len());
        let waits = running.system == System::Valkey;
        let commands = match protocol {
            Protocol::Use(usage) => {
                let mut targets = Vec::with_capacity(count);
                for address in addresses {
                    targets.push(UseTarget::open(&address, usage, waits).await?);
                }
                return Ok(Self::Uses(targets));
            }
            Protocol::Commands(commands) | Protocol::Calls(commands) => Some(commands),
            Protocol::Grpc(_) | Protocol::Redis => waits.then_some(Commands::PLAIN),
        };
        if let Some(commands) = commands {
            let mut targets = Vec::with_capacity(count);
            for (client, address) in addresses.enumerate() {
                let link = Link::redis(&address, waits).await?;
                targets.push(CommandTarget::new(link, commands, client).await?);
            }
            return Ok(Self::Commands(targets));
        }
        let mut targets = Vec::with_capacity(count);
        for address in addresses {
            targets.push(RedisTarget::open(&address, running.keys.as_ref(), TIMEOUT).await?);
        }
        Ok(Self::Redis(targets))
    }

    pub(crate) async fn drive(
        &self,
        options: &Options,
        on_progress: &mut (dyn FnMut(&Progress) + Send),
    ) -> Result<Report> {
        Ok(match self {
            Self::Larder(targets) => bench::drive(targets, options, on_progress).await?,
            Self::Etcd(targets) => bench::drive(targets, options, on_progress).await?,
            Self::Redis(targets) => bench::drive(targets, options, on_progress).await?,
            Self::Commands(targets) => bench::drive(targets, options, on_progress).await?,
            Self::Uses(targets) => bench::drive(targets, options, on_progress).await?,
        })
    }
}

/// Writes every key into every system that stores data.
pub(crate) async fn load(systems: &Systems) -> Result<()> {
    let workload = workload(WorkloadKind::Get);
    for running in &systems.running {
        let leader = running.leader().await?;
        let protocol = Protocol::Grpc(ReadConsistency::Linearizable);
        let _prompter = Prompter::start(running).await?;
        match Connections::open(running, &[leader], protocol).await? {
            Connections::Larder(_) if running.system == System::Echo => {}
            Connections::Larder(targets) => bench::load(&targets, &workload).await?,
            Connections::Etcd(targets) => bench::load(&targets, &workload).await?,
            Connections::Redis(targets) => bench::load(&targets, &workload).await?,
            Connections::Commands(targets) => bench::load(&targets, &workload).await?,
            Connections::Uses(_) => unreachable!("the protocol names no use"),
        }
    }
    Ok(())
}

/// A system within a row.
struct Lane<'a> {
    running: &'a Running,
    leader: usize,
    connections: Connections,
    /// The length of its slices.
    length: Duration,
}

impl<'a> Lane<'a> {
    async fn open(running: &'a Running, row: &Row, length: Duration) -> Result<Self> {
        let leader = running.leader().await?;
        let count = if running.speaks_redis(row.protocol) {
            row.clients
        } else {
            row.clients.div_ceil(row.clients_per_connection)
        };
        // If the clients are spread, the first one is at a follower.
        let step = usize::from(row.spreads(running.system));
        let nodes: Vec<_> =
            (1..=count).map(|number| (leader + step * number) % running.nodes.len()).collect();
        let connections = Connections::open(running, &nodes, row.protocol).await?;
        Ok(Self { running, leader, connections, length })
    }
}

/// Measures some rounds of a row.
pub(crate) async fn measure(
    systems: &Systems,
    row: &Row,
    pace: Pace,
    rounds: Range<usize>,
) -> Result<Measured> {
    let mut lanes = Vec::new();
    for system in row.order(0) {
        // Redis may be missing.
        let Some(running) = systems.get(system) else { continue };
        if system == System::Etcd {
            etcd::compact(&running.client(0), TIMEOUT).await?;
        }
        lanes.push(Lane::open(running, row, pace.slice).await?);
    }
    let larder = systems.get(row.larder).context("the row's cluster runs")?;
    let leader = larder.leader().await?;
    let metrics_before = larder.metrics(leader).await?;
    let mut slices = Vec::new();
    for round in rounds {
        for system in row.order(round) {
            let Some(lane) = lanes.iter_mut().find(|lane| lane.running.system == system) else {
                continue;
            };
            if lane.running.leader().await? != lane.leader {
                eprintln!("  {system} has a new leader");
                *lane = Lane::open(lane.running, row, lane.length).await?;
            }
            slices.push(slice(systems, row, lane, round, pace).await?);
        }
    }
    let peers = lanes.iter().map(|lane| lane.running.system).filter(|system| *system != row.larder);
    Ok(Measured {
        name: row.name.clone(),
        larder: row.larder,
        clients: row.clients,
        peers: peers.collect(),
        slices,
        commands_per_sync: commands_per_sync(&metrics_before, &larder.metrics(leader).await?),
    })
}

async fn slice(
    systems: &Systems,
    row: &Row,
    lane: &mut Lane<'_>,
    round: usize,
    pace: Pace,
) -> Result<Slice> {
    let system = lane.running.system;
    let (mut start, mut end) = (None, None);
    let mut on_progress = |progress: &Progress| {
        let now = Some((systems.cpu(), process::cpu(std::process::id())));
        if progress.warming_up {
            start = now;
        } else {
            end = now;
        }
    };
    let _prompter = Prompter::start(lane.running).await?.filter(|_| row.kind != WorkloadKind::Get);
    let report = loop {
        let length = lane.length;
        let options = row.options(system, round, pace.lead_in, length);
        let report = lane.connections.drive(&options, &mut on_progress).await?;
        // Clients with deep pipelines finish in waves, and a slice must have several of them.
        let has_waves = WAVES * report.latency_ms.p50 <= 1e3 * length.as_secs_f64();
        if report.operations > 0 && has_waves || length >= LONGEST_SLICE {
            break report;
        }
        lane.length *= 2;
    };
    if report.operations == 0 {
        bail!(
            "{system} did no operation of {} with {} clients: {:?}",
            row.name,
            row.clients,
            report.errors
        );
    }
    let (before, clients_before) = start.context("the lead-in has an end")?;
    let (after, clients_after) = end.context("the slice has an end")?;
    let (mut leader, mut nodes, mut others) = <(Duration, Duration, Duration)>::default();
    for (running, (before, after)) in systems.running.iter().zip(before.iter().zip(&after)) {
        for (node, (before, after)) in before.iter().zip(after).enumerate() {
            let spent = after.saturating_sub(*before);
            if running.system != system {
                others += spent;
                continue;
            }
            nodes += spent;
            if node == lane.leader {
                leader = spent;
            }
        }
    }
    let each = |time: Duration| time.as_secs_f64() * 1e6 / report.operations as f64;
    Ok(Slice {
        system,
        round,
        ops_per_s: report.throughput_ops_per_s,
        p50_ms: report.latency_ms.p50,
        // All keys that it reads were written.
        errors: report.error_count() + report.misses,
        cpu: Cpu {
            nodes_us: each(nodes),
            leader_us: each(leader),
            clients_us: each(clients_after.saturating_sub(clients_before)),
            others_percent: 100.0 * others.as_secs_f64() / report.measured_s,
        },
        latencies: report.latencies,
    })
}

/// `None` if nothing was synced.
fn commands_per_sync(before: &str, after: &str) -> Option<f64> {
    let grown = |name: &str| Some(http::metric(after, name)? - http::metric(before, name)?);
    let syncs = grown("larder_log_sync_total").filter(|syncs| *syncs >= 1.0)?;
    Some(grown("larder_log_sync_commands_total")? / syncs)
}
