//! Measures the latency of clusters whose nodes are in three zones, in round trips between zones.
//!
//! All peer traffic passes a delaying proxy. Clients connect directly, as in the zone of their
//! node. Each slice measures one case at the leader and at a follower, while other clients write
//! through all nodes and a probe measures the real round trip.

use std::{ops::Range, path::Path, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use larder::bench::{ErrorKind, Operation, ReadConsistency, Source, Stream, Target, WorkloadKind};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    delay::Probe,
    machine,
    measure::{self, Connections, Pace},
    ratio,
    rows::{Protocol, workload},
    system::{Programs, Running, System, Systems},
    zones_report::{Latency, Line, Report},
};

/// Clients that write during each slice.
const WRITERS: usize = 32;

/// Measured clients at the leader, and as many at a follower.
const CLIENTS: usize = 4;

/// The shortest lead-in and the shortest slice, in round trips.
const LEAD_IN_TRIPS: u32 = 5;
const SLICE_TRIPS: u32 = 20;

/// A kind of request.
#[derive(Debug, Clone, Copy)]
struct Request {
    label: &'static str,
    kind: WorkloadKind,
    consistency: ReadConsistency,
}

const READ: Request = Request {
    label: "Linearizable read",
    kind: WorkloadKind::Get,
    consistency: ReadConsistency::Linearizable,
};
const LEASE_READ: Request =
    Request { label: "Lease read", consistency: ReadConsistency::Lease, ..READ };
const WRITE: Request = Request { label: "Write", kind: WorkloadKind::Set, ..READ };

/// The lines of the report.
const CASES: [(Request, System); 6] = [
    (READ, System::Larder),
    (READ, System::Etcd),
    (LEASE_READ, System::Larder),
    (LEASE_READ, System::ReadLeases),
    (WRITE, System::Larder),
    (WRITE, System::Etcd),
];

/// Starts the clusters and measures all cases in turn.
pub(crate) async fn measure(
    programs: &Programs,
    state: &Path,
    round_trip: Duration,
    pace: Pace,
) -> Result<Report> {
    let pace = Pace {
        lead_in: pace.lead_in.max(LEAD_IN_TRIPS * round_trip),
        slice: pace.slice.max(SLICE_TRIPS * round_trip),
        ..pace
    };
    let probe = Probe::start(round_trip)?;
    let wanted = [System::Larder, System::ReadLeases, System::Etcd];
    let systems = Systems::start(&wanted, programs, state, Some(round_trip)).await?;
    measure::load(&systems).await?;
    let mut lanes = Vec::new();
    for (request, system) in CASES {
        let running = systems.get(system).context("the cluster of each case runs")?;
        lanes.push(Lane::open(running, request).await?);
    }

    let slices = format!("{} of {} s for each row", pace.rounds, pace.slice.as_secs_f64());
    eprintln!("zones, round trip: {round_trip:?}, slices: {slices}");
    for round in 0..pace.rounds {
        for lane in &mut lanes {
            lane.slice(&probe, round_trip, round, pace).await?;
        }
    }

    let mut releases = Vec::new();
    for running in systems.running.iter().filter(|it| it.system != System::ReadLeases) {
        releases.push(running.release().await?);
    }
    let mut facts = machine::describe(state);
    facts.extend([("slices", slices), ("releases", releases.join(", "))]);
    let all = lanes.iter().flat_map(|lane| lane.round_trips.iter().copied()).collect();
    Ok(Report {
        facts,
        configured_round_trip_ms: 1e3 * round_trip.as_secs_f64(),
        round_trip_ms: median(all)?,
        writers: WRITERS,
        lines: lanes.into_iter().map(Lane::line).collect::<Result<_>>()?,
    })
}

/// A case with its connections and its samples, which are in milliseconds.
struct Lane<'a> {
    running: &'a Running,
    request: Request,
    /// For each node, the connection of the measured clients and that of the writers.
    connections: Vec<[Connections; 2]>,
    leader: Vec<f64>,
    follower: Vec<f64>,
    round_trips: Vec<f64>,
}

impl<'a> Lane<'a> {
    async fn open(running: &'a Running, request: Request) -> Result<Self> {
        let mut connections = Vec::new();
        for node in 0..running.nodes.len() {
            let nodes = [node];
            let open = || Connections::open(running, &nodes, Protocol::Grpc(request.consistency));
            connections.push([open().await?, open().await?]);
        }
        let (leader, follower, round_trips) = Default::default();
        Ok(Self { running, request, connections, leader, follower, round_trips })
    }

    /// Measures one slice, and discards it if the leader changes meanwhile.
    async fn slice(
        &mut self,
        probe: &Probe,
        round_trip: Duration,
        round: usize,
        pace: Pace,
    ) -> Result<()> {
        let (system, nodes) = (self.running.system, self.connections.len());
        let leader = self.running.leader().await?;
        // The followers take turns.
        let follower = (leader + 1 + round % (nodes - 1)) % nodes;
        let requests = Source::new(workload(self.request.kind))?;
        let writes = Source::new(workload(WorkloadKind::Set))?;
        let begin = Instant::now() + pace.lead_in;
        let measured = begin..begin + pace.slice;
        // Each client of each round has its own keys.
        let mut number = round * (WRITERS + 2 * CLIENTS);
        let mut start = |tasks: &mut Tasks, connections: &Connections, source: &Source| {
            number += 1;
            let client =
                Client { stream: source.stream(number), measured: measured.clone(), round_trip };
            match connections {
                Connections::Larder(targets) => tasks.spawn(client.run(targets[0].clone())),
                Connections::Etcd(targets) => tasks.spawn(client.run(targets[0].clone())),
                _ => unreachable!("all cases use gRPC"),
            };
        };
        let (mut writers, mut at_leader, mut at_follower) = Default::default();
        for writer in 0..WRITERS {
            start(&mut writers, &self.connections[writer % nodes][1], &writes);
        }
        for _ in 0..CLIENTS {
            start(&mut at_leader, &self.connections[leader][0], &requests);
            start(&mut at_follower, &self.connections[follower][0], &requests);
        }
        let round_trips = probe.until(measured.end).await.context("the probe fails")?;
        let (writers, at_leader, at_follower) =
            (join(writers).await, join(at_leader).await, join(at_follower).await);
        if self.running.leader().await? != leader {
            eprintln!("  {system} has a new leader; a slice is discarded");
            return Ok(());
        }
        let failed = |kind| anyhow!("{system} fails in a slice of {}: {kind}", self.request.label);
        writers.map_err(failed)?;
        self.leader.extend(at_leader.map_err(failed)?);
        self.follower.extend(at_follower.map_err(failed)?);
        self.round_trips.extend(round_trips);
        Ok(())
    }

    fn line(self) -> Result<Line> {
        let round_trip_ms = median(self.round_trips)?;
        let latency = |samples: Vec<f64>| {
            let requests = samples.len();
            median(samples).map(|ms| Latency { round_trips: ms / round_trip_ms, ms, requests })
        };
        Ok(Line {
            request: self.request.label,
            system: self.running.system,
            round_trip_ms,
            leader: latency(self.leader)?,
            follower: latency(self.follower)?,
        })
    }
}

/// Latencies in milliseconds, or the first error.
type Latencies = Result<Vec<f64>, ErrorKind>;

/// Running clients.
type Tasks = JoinSet<Latencies>;

/// A client during one slice.
struct Client {
    stream: Stream,
    /// Requests that begin in this time are measured.
    measured: Range<Instant>,
    round_trip: Duration,
}

impl Client {
    async fn run(mut self, mut target: impl Target) -> Latencies {
        let mut latencies = Vec::new();
        loop {
            // Without a random pause, the clients would fall into step with the replication rounds,
            // and local reads would saturate the CPU.
            sleep(self.round_trip.mul_f64(rand::random_range(0.0..2.0))).await;
            let sent = Instant::now();
            if sent >= self.measured.end {
                return Ok(latencies);
            }
            match self.stream.next_operation() {
                Operation::Get { key } => target.get(key).await?,
                Operation::Set { key, value } => target.set(key, value).await?,
                Operation::Other(..) => unreachable!("no case has such a workload"),
            }
            if self.measured.contains(&sent) {
                latencies.push(1e3 * sent.elapsed().as_secs_f64());
            }
        }
    }
}

async fn join(tasks: Tasks) -> Latencies {
    Ok(tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?.concat())
}

fn median(mut samples: Vec<f64>) -> Result<f64> {
    samples.sort_by(f64::total_cmp);
    ratio::median(&samples).context("a case has no samples; use more or longer slices")
}
