//! Compares Larder with etcd, Valkey, Redis and a bare gRPC service on one machine. All are real
//! processes with durable storage on loopback, driven by the same harness with the same operations.
//!
//! # Method
//! All systems run during the whole comparison. One at a time is loaded for a slice of about a
//! second, while the others idle. If the machine changes its speed, neighbouring slices change
//! alike, so the ratio of neighbouring slices is what counts. The report has the median of these
//! ratios, its confidence interval (see `ratio`), and the CPU time per operation.
//!
//! With `--docs`, the rows take turns too, so that a drift of the machine reaches all of them, and
//! their figures can be compared.
//!
//! The groups `uses-zones` and `zones` run afterwards, each with its own clusters, whose peer
//! traffic is delayed. `zones` measures latency in round trips. `tail` measures a full cache at a
//! fixed rate. `families` measures the rows of `families.txt`, in few and short slices.
//!
//! # Output
//! Tables on standard output; `report.json` (the ratios), `bars.json` (the performance targets),
//! `details.json` (every slice), `report.md` and `report.svg`. The group `zones` writes
//! `zones.json`, `zones.md` and `zones.svg`, the group `tail` writes `tail.md`, and the group
//! `families` writes `families.md`.
//!
//! # Validation
//! `--before BINARY` compares with another Larder binary instead of the other systems. With the
//! same binary on both sides, all intervals but one in twenty contain 1.
//!
//! `benches/compare/run` builds or finds the binaries and starts this program. Without `--run`, as
//! from `cargo bench` or `cargo test --all-targets`, it does nothing.

mod bars;
mod calls;
mod commands;
mod delay;
mod echo;
mod etcd;
mod families;
mod files;
mod http;
mod machine;
mod measure;
mod outcome;
mod process;
mod published;
mod ratio;
mod redis;
mod resources;
mod rows;
mod system;
mod tail;
mod template;
mod uses;
mod waitaof;
mod zones;
mod zones_report;

use std::{net::SocketAddr, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Result, bail};
use clap::Parser as _;
use tokio::signal::unix::{SignalKind, signal};

use self::{
    bars::Alone,
    measure::{Measured, Pace, measure},
    outcome::{Conditions, Outcome},
    rows::{GROUPS, KEYS, NOT_WITH_BEFORE, Row, VALUE_BYTES, ZONE_ROUND_TRIP, rows},
    system::{Programs, System, Systems},
    waitaof::PERIOD_MS,
};

/// The slices of a full run.
const FULL: Pace =
    Pace { rounds: 20, slice: Duration::from_secs(1), lead_in: Duration::from_millis(200) };

/// The slices with `--quick`.
const QUICK: Pace = Pace { rounds: 10, slice: Duration::from_millis(500), ..FULL };

/// The slices with `--docs`.
const DOCS: Pace = Pace { lead_in: Duration::from_millis(100), ..QUICK };

/// The slices of the group `families`, which has many rows.
const FAMILIES: Pace = Pace { rounds: 3, ..DOCS };

/// With `--docs`, a row has so many rounds before the next row's turn: one in each order.
const ROUNDS_PER_TURN: usize = 2;

/// The groups that have their own clusters and reports.
const APART: [&str; 3] = ["families", "tail", "zones"];

/// Time limit for a request to a node. etcd compacts its data for more than ten seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Compare Larder with other systems. Started by benches/compare/run.
#[derive(Debug, clap::Parser)]
struct Args {
    /// Run the comparison.
    #[arg(long, required = true)]
    run: bool,
    /// Use shorter and fewer slices.
    #[arg(long)]
    quick: bool,
    /// Measure only these groups of rows.
    #[arg(long, value_delimiter = ',', value_parser = GROUPS)]
    only: Vec<String>,
    /// In the group `families`, measure only the rows and sections that contain this text.
    #[arg(long, default_value = "")]
    rows: String,
    /// The larder binary.
    #[arg(long)]
    larder: PathBuf,
    /// That binary was built without profile-guided optimization. Only the report uses this.
    #[arg(long)]
    plain: bool,
    /// Another larder binary to compare with, instead of the other systems.
    #[arg(long)]
    before: Option<PathBuf>,
    /// The etcd binary.
    #[arg(long)]
    etcd: PathBuf,
    /// The server of Valkey. Without it, its comparisons are left out.
    #[arg(long)]
    valkey: Option<PathBuf>,
    /// The directory for the report.
    #[arg(long)]
    out: PathBuf,
    /// The project's directory, whose documentation gets the results. Measures only the published
    /// rows, and allows no `--only` but `tail` and `zones`.
    #[arg(long, conflicts_with = "before")]
    docs: Option<PathBuf>,
    /// An empty directory on a disk, for the nodes' data and logs.
    #[arg(long)]
    state: PathBuf,
    /// Numbers of clients for Sets and Gets: by default 1, 64 and 256.
    #[arg(long, value_delimiter = ',', conflicts_with = "docs")]
    clients: Vec<usize>,
    /// Clients per connection.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    clients_per_connection: u16,
    /// Slices per system in a row of the report.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1000))]
    rounds: Option<u16>,
    /// The length of a slice in seconds.
    #[arg(long)]
    seconds: Option<f64>,
    /// The round trip between two zones in milliseconds, for the group `zones`.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=200))]
    round_trip: u64,
    /// The max memory in MiB, for the group `tail`. The length of its load grows with it.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(16..=4096))]
    cache_mib: u64,
}

impl Args {
    fn wants(&self, group: &str) -> bool {
        let chosen = self.only.is_empty() || self.only.iter().any(|only| only == group);
        chosen
            && !(self.before.is_some() && NOT_WITH_BEFORE.contains(&group))
            && !(self.docs.is_some() && matches!(group, "families" | "resources"))
    }

    /// The usual slices, as far as no flag changes them.
    fn pace(&self, usual: Pace) -> Result<Pace> {
        let seconds = self.seconds.unwrap_or(usual.slice.as_secs_f64());
        if !(0.1..=60.0).contains(&seconds) {
            bail!("a slice takes 0.1 to 60 seconds, not {seconds}");
        }
        let rounds = self.rounds.map_or(usual.rounds, usize::from);
        Ok(Pace { rounds, slice: Duration::from_secs_f64(seconds), ..usual })
    }

    fn rows(&self) -> Vec<Row> {
        let per_connection = usize::from(self.clients_per_connection);
        if self.docs.is_some() {
            return rows::published(per_connection);
        }
        let clients = if self.clients.is_empty() { &[1, 64, 256][..] } else { &self.clients };
        rows(|group| self.wants(group), clients, per_connection, self.before.is_some())
    }
}

/// Runs the echo service, which has its own process.
#[derive(Debug, clap::Parser)]
struct EchoArgs {
    #[arg(long)]
    echo: SocketAddr,
}

fn main() -> ExitCode {
    let has = |flag: &str| std::env::args().any(|argument| argument == flag);
    let result = if has("--echo") {
        echo(&EchoArgs::parse())
    } else if has("--run") {
        start(&Args::parse())
    } else {
        println!("compare: does nothing by itself; call benches/compare/run");
        Ok(())
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("compare: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn echo(args: &EchoArgs) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(echo::serve(args.echo))
}

fn start(args: &Args) -> Result<()> {
    // One thread drives more load than these servers can take, and needs a third less CPU per call
    // than several threads that wake each other.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        // Dropping the comparison ends its processes.
        tokio::select! {
            result = compare(args) => result,
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
            _ = hangup.recv() => bail!("hung up"),
        }
    })
}

async fn compare(args: &Args) -> Result<()> {
    if !GROUPS.iter().any(|group| args.wants(group)) {
        bail!("nothing to measure: --before leaves out {}", NOT_WITH_BEFORE.join(", "));
    }
    if let Some(root) = &args.docs {
        if args.only.iter().any(|group| !matches!(&**group, "tail" | "zones")) {
            bail!("--docs requires a complete run, or --only tail or zones");
        }
        if args.wants("tail") && args.valkey.is_none() {
            bail!("--docs requires Valkey, which is not installed; see --help");
        }
        published::check_blocks(root)?;
    }
    let usual = match (args.quick, &args.docs) {
        (true, _) => QUICK,
        (false, Some(_)) => DOCS,
        (false, None) => FULL,
    };
    let pace = args.pace(usual)?;
    let programs = Programs {
        larder: args.larder.clone(),
        larder_flags: Vec::new(),
        before: args.before.clone(),
        etcd: args.etcd.clone(),
        valkey: args.valkey.clone(),
    };
    if GROUPS.iter().any(|group| !APART.contains(group) && args.wants(group)) {
        compare_rows(args, &programs, pace).await?;
    }
    if args.wants("families") && (args.valkey.is_some() || !args.only.is_empty()) {
        let pace = args.pace(FAMILIES)?;
        families::measure(&programs, &args.state, &args.out, pace, &args.rows).await?;
    }
    if args.wants("zones") {
        let round_trip = Duration::from_millis(args.round_trip);
        let report = zones::measure(&programs, &args.state, round_trip, pace).await?;
        report.write(&args.out, args.docs.as_deref())?;
    }
    if args.wants("tail") {
        let docs = args.docs.as_deref();
        tail::measure(&programs, &args.state, args.cache_mib, &args.out, docs).await?;
    }
    Ok(())
}

/// Measures and reports all groups but those in [`APART`].
async fn compare_rows(args: &Args, programs: &Programs, pace: Pace) -> Result<()> {
    let seconds = pace.slice.as_secs_f64();
    let (in_zones, rows): (Vec<_>, Vec<_>) = args.rows().into_iter().partition(Row::is_in_zones);
    let systems = Systems::start(&wanted(&rows), programs, &args.state, None).await?;
    if args.docs.is_some()
        && [System::Valkey, System::Redis].iter().any(|it| systems.get(*it).is_none())
    {
        bail!("--docs requires Valkey and Redis, but one is not installed; see --help");
    }
    let mut releases = Vec::new();
    for running in &systems.running {
        releases.push(running.release().await?);
    }
    let per_turn = if args.docs.is_some() { ROUNDS_PER_TURN } else { pace.rounds };
    let mut measured = measure_rows(&systems, &rows, pace, per_turn).await?;
    let mut alone = Alone::default();
    let resources = if args.wants("resources") {
        let loaded = (pace.slice + pace.lead_in) * (pace.rounds * rows.len()) as u32;
        Some(resources::measure(&systems, loaded, args.quick, &mut alone).await?)
    } else {
        None
    };
    drop(systems);
    if !in_zones.is_empty() {
        let delay = Some(ZONE_ROUND_TRIP);
        let systems = Systems::start(&wanted(&in_zones), programs, &args.state, delay).await?;
        measured.extend(measure_rows(&systems, &in_zones, pace, per_turn).await?);
    }
    let text = conditions(pace, usize::from(args.clients_per_connection), args.docs.is_some());
    let mut facts = machine::describe(&args.state);
    let guided = if args.plain { "without" } else { "with" };
    facts.push(("Larder's build", format!("optimized, {guided} PGO")));
    facts.push(("slices", format!("{} of {seconds} s for each system and workload", pace.rounds)));
    let conditions = Conditions { machine: facts, releases, text };
    Outcome { conditions, rows: measured, alone, resources }.report(&args.out, args.docs.as_deref())
}

/// Measures `per_turn` rounds of one row after the other, until each has all its rounds.
async fn measure_rows(
    systems: &Systems,
    rows: &[Row],
    pace: Pace,
    per_turn: usize,
) -> Result<Vec<Measured>> {
    let mut measured: Vec<Measured> = Vec::with_capacity(rows.len());
    for first in (0..pace.rounds).step_by(per_turn) {
        // This also removes the TTLs that the sessions of the last turn have set.
        measure::load(systems).await?;
        let last = pace.rounds.min(first + per_turn);
        for (index, row) in rows.iter().enumerate() {
            let (name, clients, rounds) = (&row.name, row.clients, pace.rounds);
            eprintln!("{name}, clients: {clients}, rounds {} to {last} of {rounds}", first + 1);
            let turn = measure(systems, row, pace, first..last).await?;
            match measured.get_mut(index) {
                Some(earlier) => earlier.slices.extend(turn.slices),
                None => measured.push(turn),
            }
        }
    }
    Ok(measured)
}

/// Larder and all systems that a row compares.
fn wanted(rows: &[Row]) -> Vec<System> {
    let mut wanted = vec![System::Larder];
    for system in rows.iter().flat_map(|row| [row.larder].into_iter().chain(row.peers.clone())) {
        if !wanted.contains(&system) {
            wanted.push(system);
        }
    }
    wanted
}

fn conditions(pace: Pace, per_connection: usize, at_all_nodes: bool) -> String {
    let nodes = if at_all_nodes { "all nodes" } else { "the leader" };
    let (rounds, slice, lead_in) =
        (pace.rounds, pace.slice.as_secs_f64(), pace.lead_in.as_millis());
    format!(
        "\
Larder and etcd have three nodes each, and so has Valkey, with `appendfsync always`. Redis is one
server with `appendfsync always`, and redis-memory one that writes nothing to disk. The echo is one
process that answers gRPC calls and does nothing else. All processes run at the same time on this
machine and use loopback. Larder and etcd answer a write once a majority has it on disk. Clients of
Valkey get the same by `WAITAOF 1 1` after each write, or after 32 that they send at once. One more
client sends `WAIT 3 1` every {PERIOD_MS} ms, which makes Valkey's replicas report their syncs.
Redis has no majority. The heartbeat is 100 ms, the election timeout 1 to 2 s.

The load is a closed loop on {KEYS} keys of 16 bytes, chosen uniformly, with values of
{VALUE_BYTES} bytes. It goes to {nodes}, with {per_connection} clients on each connection.
Batches and pipelines have 64 operations; etcd gets them as one transaction, and Redis pipelined.
In the rows that begin with \"redis\", Larder gets the protocol of Redis, with a connection for each
client. In those that end with 32, each client sends 32 commands at once.

- mixed, redis-mixed: 90 % reads
- redis-set-direct, redis-get-direct: clients that connect to the leader, as those of Redis Cluster
  do, beside others that connect to all nodes in turn
- redis-get-read-leases: lease reads by clients that connect to all nodes in turn, with
  `--read-leases`
- redis-eval: a rate limiter in Lua for {KEYS} users
- redis-multi: `MULTI`, `INCR`, `SET`, `HSET`, `LPUSH`, `EXPIRE` and `EXEC`
- redis-fcall: the rate limiter as a function
- use-*: sessions, rate limits, locks and job queues, which docs/benchmarks.md describes. The rows
  that end with \"zones\" have a round trip of {ZONE_ROUND_TRIP:?} between the nodes

One system at a time is loaded, in turn, for {rounds} slices of {slice} s in each row. The first
{lead_in} ms of each slice are not measured. A ratio is the median of the ratios of neighbouring
slices. Its interval is the binomial confidence interval of a median, which assumes nothing about
the noise.
"
    )
}
