//! The servers' side of a run: what they have used, and what has limited the throughput.
//!
//! The figures are differences of counters, which Larder reports in its status, and every server of
//! the Redis protocol in INFO.

use std::{collections::BTreeMap, fmt, time::Duration};

use futures::future::join_all;
use serde::Serialize;
use tokio::time::Instant;

use super::{ErrorKind, Info, RedisTarget, Report, WorkloadKind, search::Trial};
use crate::{
    client::{Client, Endpoint, Usage},
    observe::{cpu_time, cpus},
    table::{Style, Table},
};

/// A CPU that is used to this share limits the throughput.
const BUSY_CPU: f64 = 0.85;
/// Writes mostly wait for a disk that syncs for this share of the time.
const BUSY_DISK: f64 = 0.6;

/// Where the counters come from.
pub enum Probe {
    /// The nodes of Larder, and the keyspace of the run.
    Larder {
        /// Has the keyspace.
        client: Client,
        /// The keyspace's name.
        keyspace: String,
        /// The nodes that take part.
        nodes: Vec<Endpoint>,
    },
    /// A connection to each server.
    Redis(Vec<(Endpoint, RedisTarget)>),
}

/// The counters at one moment. What a server does not report is missing.
#[derive(Debug, Clone)]
pub struct Reading {
    at: Instant,
    own_cpu: Duration,
    /// By address.
    nodes: BTreeMap<String, Usage>,
    /// Whether all of them run on this machine.
    are_local: bool,
    data: Option<Data>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Data {
    keys: u64,
    bytes: u64,
    evictions: u64,
    hits: u64,
    misses: u64,
}

impl Probe {
    /// Reads the counters.
    pub async fn read(&self) -> Reading {
        let (at, own_cpu) = (Instant::now(), cpu_time());
        let (found, data): (Vec<(&Endpoint, Option<Usage>)>, _) = match self {
            Self::Larder { client, keyspace, nodes } => {
                let usage =
                    async |node| (node, client.status(node).await.ok().and_then(|it| it.usage));
                let (found, all) =
                    tokio::join!(join_all(nodes.iter().map(usage)), client.keyspaces());
                let own =
                    all.into_iter().flat_map(|all| all.keyspaces).find(|it| it.name == *keyspace);
                let data = own.map(|own| Data {
                    keys: own.keys,
                    bytes: own.bytes,
                    evictions: own.evictions,
                    hits: own.hits,
                    misses: own.misses,
                });
                (found, data)
            }
            Self::Redis(servers) => {
                let infos = join_all(servers.iter().map(|(_, server)| server.info())).await;
                let sum = |name| infos.iter().flatten().filter_map(|it| it.count(name)).sum();
                // Each node of Larder reports the keys of all shards, but only its own reads.
                let is_larder = infos.iter().flatten().any(Info::is_larder);
                let owners = || infos.iter().flatten().take(if is_larder { 1 } else { usize::MAX });
                let data = owners().next().map(|_| Data {
                    keys: owners().map(Info::keys_of_database).sum(),
                    bytes: owners().map(|info| info.of_database("used_memory")).sum(),
                    evictions: owners().filter_map(|info| info.count("evicted_keys")).sum(),
                    hits: sum("keyspace_hits"),
                    misses: sum("keyspace_misses"),
                });
                let usages = infos.iter().map(|info| info.as_ref().ok()?.usage());
                (servers.iter().map(|(endpoint, _)| endpoint).zip(usages).collect(), data)
            }
        };
        let are_local = found.iter().all(|(node, _)| node.is_local());
        let nodes = found.into_iter().filter_map(|(node, usage)| Some((node.to_string(), usage?)));
        Reading { at, own_cpu, nodes: nodes.collect(), are_local, data }
    }
}

/// What one server has used.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct NodeLoad {
    /// Its address.
    pub node: String,
    /// The CPUs that it has kept busy.
    pub cpu: f64,
    /// The CPUs that it may use.
    pub cpus: u32,
    /// Its CPU time for each successful operation of the whole run, in microseconds.
    pub cpu_us_per_operation: Option<f64>,
    /// The mean time of a sync of its log.
    pub sync_ms: Option<f64>,
    /// The share of the time in which it synced.
    pub sync_share: Option<f64>,
    /// The commands that shared an entry of the log. Only a leader has it.
    pub commands_per_entry: Option<f64>,
}

/// What has limited the throughput.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Bottleneck {
    /// The CPUs of the harness.
    LoadGenerator,
    /// The CPUs of a machine that runs both the harness and the servers.
    SharedMachine,
    /// The CPUs of a server.
    ServerCpu,
    /// The syncs of the log.
    Disk,
    /// Nothing is saturated: each client waits for its round trip.
    Clients,
    /// Nothing is saturated, and the load has reached its fixed rate.
    None,
    /// No server has reported its counters.
    Unknown,
}

/// The servers' side of a report.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Servers {
    /// Those that answered before and after the run, and did not restart.
    pub nodes: Vec<NodeLoad>,
    /// The CPUs that the harness has kept busy.
    pub load_generator_cpu: f64,
    /// The CPUs that it may use.
    pub load_generator_cpus: u32,
    /// Its CPU time for each successful operation, in microseconds.
    pub load_generator_cpu_us_per_operation: Option<f64>,
    /// The memory that each key of the run has added, as the server counts it.
    pub bytes_per_key: Option<u64>,
    /// The keys that were evicted since the run began to write its own.
    pub evictions: Option<u64>,
    /// The share of the reads that found their key, also those of other clients.
    pub hit_ratio: Option<f64>,
    /// What has limited the throughput.
    pub bottleneck: Bottleneck,
    /// The same for people, with the figure that shows it.
    pub verdict: String,
}

fn ratio(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}

impl NodeLoad {
    /// `None` if the node has restarted.
    fn between(node: &str, before: &Usage, after: &Usage, seconds: f64) -> Option<Self> {
        let cpu = after.cpu_time.checked_sub(before.cpu_time)?.as_secs_f64() / seconds;
        let syncs = after.syncs.checked_sub(before.syncs)?;
        let synced = after.sync_time.checked_sub(before.sync_time)?.as_secs_f64();
        let commands = after.commands.checked_sub(before.commands)?;
        Some(Self {
            node: node.to_owned(),
            cpu,
            cpus: after.cpus.max(1),
            cpu_us_per_operation: None,
            sync_ms: (syncs > 0).then(|| synced * 1e3 / syncs as f64),
            sync_share: (syncs > 0).then(|| synced / seconds),
            commands_per_entry: ratio(commands, after.entries.checked_sub(before.entries)?),
        })
    }

    pub(crate) fn cpu_share(&self) -> f64 {
        self.cpu / f64::from(self.cpus)
    }
}

impl Servers {
    /// Compares the readings before the first key, after the warm-up, and at the end.
    pub fn between([empty, before, after]: [&Reading; 3], report: &Report) -> Self {
        let seconds = (after.at - before.at).as_secs_f64().max(f64::EPSILON);
        let per_operation = |cpu: f64| {
            (report.operations > 0).then(|| cpu * seconds * 1e6 / report.operations as f64)
        };
        let load = |(node, usage): (&String, &Usage)| {
            let load = NodeLoad::between(node, before.nodes.get(node)?, usage, seconds)?;
            Some(NodeLoad { cpu_us_per_operation: per_operation(load.cpu), ..load })
        };
        let nodes: Vec<_> = after.nodes.iter().filter_map(load).collect();
        let since = |reading: &Reading, counter: fn(Data) -> u64| {
            counter(after.data?).checked_sub(counter(reading.data?))
        };
        let added = since(empty, |data| data.bytes).zip(since(empty, |data| data.keys));
        let reads = since(before, |data| data.hits).zip(since(before, |data| data.misses));
        let own = after.own_cpu.saturating_sub(before.own_cpu).as_secs_f64() / seconds;
        let cpus = cpus();
        let (bottleneck, mut verdict) =
            judge(&nodes, own, cpus, after.are_local, report.rate_reached);
        // More clients would not help.
        if bottleneck == Bottleneck::Clients {
            let has_locks = report.conditions.workload.kind == WorkloadKind::Lock;
            let unsent = report.errors.get(ErrorKind::OVERLOAD.0).unwrap_or(&0);
            if report.error_count() - unsent > report.operations / 20 {
                verdict = "no CPU and no disk: requests fail; see the errors".into();
            } else if has_locks && report.misses > report.operations / 2 {
                verdict = "no CPU and no disk: the clients wait for locks; add --keys".into();
            }
        }
        Self {
            nodes,
            load_generator_cpu: own,
            load_generator_cpus: cpus,
            load_generator_cpu_us_per_operation: per_operation(own),
            bytes_per_key: added.and_then(|(bytes, keys)| bytes.checked_div(keys)),
            evictions: since(empty, |data| data.evictions),
            hit_ratio: reads.and_then(|(hits, misses)| ratio(hits, hits + misses)),
            bottleneck,
            verdict,
        }
    }

    /// Takes the bottleneck of a search from the lowest rate that has failed.
    pub fn blame(&mut self, failed: Self, Trial { rate, p99_ms, .. }: &Trial) {
        self.bottleneck = failed.bottleneck;
        self.verdict = match failed.bottleneck {
            Bottleneck::None => format!(
                "no CPU and no disk is saturated at {rate:.0} requests per second, where p99 is \
                 {p99_ms:.1} ms; look for slow syncs, CPU limits, and other processes on the hosts"
            ),
            _ => format!("at {rate:.0} requests per second, {}", failed.verdict),
        };
    }
}

/// Names the first resource that is saturated.
fn judge(
    nodes: &[NodeLoad],
    own: f64,
    cpus: u32,
    are_local: bool,
    rate_reached: Option<bool>,
) -> (Bottleneck, String) {
    let percent = |share: f64| format!("{:.0} %", share * 100.0);
    let all = own + nodes.iter().map(|node| node.cpu).sum::<f64>();
    let busiest = nodes.iter().max_by(|a, b| a.cpu_share().total_cmp(&b.cpu_share()));
    // A write waits for a quorum, so one slow disk does not count.
    let mut syncing: Vec<f64> = nodes.iter().filter_map(|node| node.sync_share).collect();
    syncing.sort_by(f64::total_cmp);
    let syncing = syncing.get(syncing.len() / 2).copied().unwrap_or(0.0);
    if own >= BUSY_CPU * f64::from(cpus) {
        let why = "the load generator, whose CPUs are busy; give it more, or run several";
        return (Bottleneck::LoadGenerator, why.to_owned());
    }
    match busiest {
        None => (Bottleneck::Unknown, "unknown, because no server reports its CPU time".into()),
        Some(node) if node.cpu_share() >= BUSY_CPU => (
            Bottleneck::ServerCpu,
            format!("the CPU of {}, which is busy {}", node.node, percent(node.cpu_share())),
        ),
        Some(_) if are_local && all >= BUSY_CPU * f64::from(cpus) => (
            Bottleneck::SharedMachine,
            format!(
                "the CPUs of this host, of which the load generator itself takes {}; run it on \
                 another one",
                percent(own / all)
            ),
        ),
        Some(_) if syncing >= BUSY_DISK => (
            Bottleneck::Disk,
            format!(
                "the disks, which sync {} of the time; faster ones lower the latency, and more \
                 clients share a sync",
                percent(syncing)
            ),
        ),
        Some(_) if rate_reached.is_none() => (
            Bottleneck::Clients,
            "no CPU and no disk: the clients wait for their round trips; add --clients".into(),
        ),
        Some(_) if rate_reached == Some(false) => (
            Bottleneck::Clients,
            "no CPU and no disk, but the rate was not reached: requests wait for their round \
             trips; raise --connections and --max-in-flight"
                .into(),
        ),
        Some(_) => (Bottleneck::None, "none at this rate".into()),
    }
}

impl fmt::Display for Servers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = ["process", "CPUs busy", "CPU µs per op", "sync ms", "commands per entry"];
        let mut table = Table::new(Style::Markdown, &columns, &columns[1..]);
        let busy = |cpu: f64, cpus: u32| format!("{cpu:.2} of {cpus}");
        let micros = |time: Option<f64>| time.map(|us| format!("{us:.1}")).unwrap_or_default();
        for load @ NodeLoad { node, cpu, cpus, sync_ms, commands_per_entry, .. } in &self.nodes {
            let sync = sync_ms.map(|ms| format!("{ms:.2}")).unwrap_or_default();
            let commands = commands_per_entry.map(|each| format!("{each:.1}")).unwrap_or_default();
            table.add_row([
                node.clone(),
                busy(*cpu, *cpus),
                micros(load.cpu_us_per_operation),
                sync,
                commands,
            ]);
        }
        let own = busy(self.load_generator_cpu, self.load_generator_cpus);
        let time = micros(self.load_generator_cpu_us_per_operation);
        table.add_row(["load generator", &own, &time, "", ""]);
        writeln!(f, "{table}")?;
        let facts = [
            self.bytes_per_key.map(|bytes| format!("{bytes} bytes per key")),
            self.evictions.map(|keys| format!("{keys} evictions")),
            self.hit_ratio.map(|share| format!("hit ratio {:.1} %", share * 100.0)),
        ];
        let facts: Vec<_> = facts.into_iter().flatten().collect();
        if !facts.is_empty() {
            writeln!(f, "{}", facts.join(", "))?;
        }
        write!(f, "bottleneck: {}", self.verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_saturated_resource_is_the_bottleneck() {
        let open = Some(true);
        let found = |cpu: [f64; 3], syncing: [f64; 3], own, are_local, rate_reached| {
            let node = |(cpu, share)| NodeLoad {
                cpu,
                cpus: 2,
                sync_share: Some(share),
                ..NodeLoad::default()
            };
            let nodes: Vec<_> = cpu.into_iter().zip(syncing).map(node).collect();
            judge(&nodes, own, 2, are_local, rate_reached).0
        };
        let (idle, closed) = ([0.1; 3], None);
        assert_eq!(found(idle, idle, 1.9, false, closed), Bottleneck::LoadGenerator);
        assert_eq!(found([0.1, 1.8, 0.1], idle, 0.5, false, closed), Bottleneck::ServerCpu);
        assert_eq!(found([0.6, 0.3, 0.3], idle, 0.6, true, closed), Bottleneck::SharedMachine);
        assert_eq!(found([0.6, 0.3, 0.3], idle, 0.6, false, closed), Bottleneck::Clients);
        assert_eq!(found(idle, [0.9, 0.1, 0.8], 0.1, false, closed), Bottleneck::Disk);
        assert_eq!(found(idle, [0.9, 0.1, 0.1], 0.1, false, open), Bottleneck::None);
        assert_eq!(found(idle, idle, 0.1, false, Some(false)), Bottleneck::Clients);
        assert_eq!(judge(&[], 0.1, 2, true, closed).0, Bottleneck::Unknown);
    }

    #[test]
    fn a_node_that_has_restarted_is_left_out() {
        let after = |seconds| Usage { cpu_time: Duration::from_secs(seconds), ..Usage::default() };
        assert_eq!(NodeLoad::between("a", &after(5), &after(9), 2.0).map(|it| it.cpu), Some(2.0));
        assert_eq!(NodeLoad::between("a", &after(5), &after(1), 2.0), None);
    }
}
