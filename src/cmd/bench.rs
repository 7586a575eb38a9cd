//! `larder bench`: the flags of the load harness.
//!
//! Not here: what a run does (`bench`), and how an error becomes an exit code (`process`).

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use rand::{RngExt, distr::Alphanumeric};

use super::{
    ConsistencyName, Failure, Printer,
    bench_room::Room,
    output::complain,
    signals::{Signals, ended_by},
};
use crate::{
    bench::{
        Distribution, LarderOptions, Mode, Options, Pacing, Progress, ReadConsistency, RedisTarget,
        Report, Target, Workload, WorkloadKind, connect, run as run_load,
    },
    client::{Client, ClientKeys, Endpoint, Options as ClientOptions},
    error::{Error, Result},
};

/// Clients per connection by default.
const CLIENTS_PER_CONNECTION: usize = 8;

/// How the keys of each run begin. A random part follows.
const PREFIX: &str = "bench~";

/// Keys in one request to delete them.
const DELETED_TOGETHER: usize = 512;

/// The time limit for deleting the keys.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

/// Run a load test and report throughput and latencies.
///
/// Each run has its own keys, and deletes them at its end. They begin with bench~. A run does
/// not begin if they would evict other keys, unless --evict is given.
///
/// The load follows the leader. To watch a failover, pass --timeline FILE and stop the leader
/// during the run. With --protocol redis, the connections are spread over --endpoints instead.
///
/// Without --rate, each client waits for an answer before it sends the next operation (closed
/// loop). This measures throughput. With --rate, operations are due at a steady rate, and latency
/// counts from the time when an operation was due (open loop). This measures latency at that load,
/// including stalls.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  larder bench                                               Sets by 64 clients, for throughput
  larder bench --workload get --clients 256 --duration 30s   linearizable Gets
  larder bench --workload mixed --rate 2000                  latency at 2,000 operations a second
  larder bench --mode pipeline --depth 128                   Sets on 64 streams, 128 in flight each
  larder bench --mode batch --batch 100                      Sets, 100 in each request
  larder bench --duration 30s --timeline failover.svg        a chart of throughput and latency
  larder bench --protocol redis --endpoints 127.0.0.1:6379   Sets by 64 Redis clients")]
pub struct Args {
    /// The protocol. With redis, --endpoints names the Redis ports of the nodes, or a Redis server.
    /// A batch is a pipeline then: the client sends --batch commands at once.
    #[arg(long, value_enum, default_value = "grpc")]
    pub protocol: ProtocolArg,
    /// The operations: set, get (of preloaded keys), or mixed.
    #[arg(long, value_enum, default_value = "set")]
    pub workload: WorkloadArg,
    /// The share of gets in the mixed workload, 0 to 1.
    #[arg(long, default_value_t = 0.9, value_name = "SHARE")]
    pub get_ratio: f64,
    /// Number of keys, 1 to 16777216.
    #[arg(long, default_value_t = 10_000, value_name = "N")]
    pub keys: u64,
    /// Bytes per value, 0 to 1048576.
    #[arg(long, default_value_t = 256, value_name = "BYTES")]
    pub value_size: usize,
    /// Run even if the keys do not fit, and evict other keys.
    #[arg(long)]
    pub evict: bool,
    /// How to choose keys: all equally often, or a few much more often.
    #[arg(long, value_enum, default_value = "uniform")]
    pub distribution: DistributionArg,
    /// The exponent of zipf. With a higher one, fewer keys get most of the load.
    #[arg(long, default_value_t = 0.99, value_name = "THETA")]
    pub theta: f64,
    /// How to send operations: unary, one per request; pipeline, a stream per client with --depth
    /// in flight; batch, --batch per request [default: batch if --batch is given, else unary].
    #[arg(long, value_enum)]
    pub mode: Option<ModeArg>,
    /// Operations in flight per client in mode pipeline, 1 to 1024 [default: 64].
    #[arg(long, value_name = "N")]
    pub depth: Option<u32>,
    /// Operations per request in mode batch, 1 to 1024 [default: 64]. Each has the latency of the
    /// whole batch.
    #[arg(long, value_name = "N")]
    pub batch: Option<u32>,
    /// Number of clients. In the closed loop, each has one request in flight, or --depth
    /// operations.
    #[arg(long, default_value_t = 64, value_name = "N")]
    pub clients: usize,
    /// Number of connections, which the clients share [default: one for 8 clients, or for each
    /// Redis client]. Clients of one Redis connection take turns.
    #[arg(long, value_name = "N")]
    pub connections: Option<usize>,
    /// Open loop: the number of requests due per second.
    #[arg(long, value_name = "PER_SECOND")]
    pub rate: Option<f64>,
    /// Open loop: the most requests in flight. Beyond it, requests are not sent and count as
    /// "overload".
    #[arg(long, default_value_t = 4096, value_name = "N", requires = "rate")]
    pub max_in_flight: usize,
    /// Warm-up time before measuring, for example 2s.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    pub warm_up: Duration,
    /// Time to measure, for example 10s or 1m.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    pub duration: Duration,
    /// Seed for the random keys, values and operations. The same seed gives the same operations.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Spread the connections over all endpoints instead of using the leader.
    #[arg(long)]
    pub spread: bool,
    /// How fresh reads must be. The Redis port has its own setting, --redis-consistency of larder
    /// serve.
    #[arg(long, value_enum, default_value = "linearizable")]
    pub consistency: ConsistencyName,
    /// Also write the report to this file as JSON.
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Also write a chart of throughput and latency per second to this SVG file.
    #[arg(long, value_name = "FILE")]
    pub timeline: Option<PathBuf>,
}

/// How to talk to the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ProtocolArg {
    /// Larder's own API.
    Grpc,
    /// The protocol of Redis.
    Redis,
}

/// See [`WorkloadKind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WorkloadArg {
    /// Writes only.
    Set,
    /// Reads only, of preloaded keys.
    Get,
    /// Both, in random order.
    Mixed,
}

/// See [`Mode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ModeArg {
    /// One request per operation.
    Unary,
    /// One stream per client.
    Pipeline,
    /// Many operations per request.
    Batch,
}

/// See [`Distribution`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DistributionArg {
    /// All keys equally often.
    Uniform,
    /// A few keys much more often, see --theta.
    Zipf,
}

/// Operations in flight per stream, or per batch, by default.
const TOGETHER: u32 = 64;

impl Args {
    /// The mode, with its number of operations.
    ///
    /// # Errors
    /// If a flag belongs to another mode.
    fn mode(&self) -> Result<Mode> {
        let unused = |flag: &str, mode: &str| {
            Err(Error::Invalid(format!(
                "--{flag} requires --mode {mode}; leave it out, or choose that mode"
            )))
        };
        match (self.mode, self.depth, self.batch) {
            (None | Some(ModeArg::Unary), None, None) => Ok(Mode::Unary),
            (Some(ModeArg::Pipeline), depth, None) => {
                Ok(Mode::Pipeline { depth: depth.unwrap_or(TOGETHER) })
            }
            (Some(ModeArg::Batch), None, batch) => {
                Ok(Mode::Batch { operations: batch.unwrap_or(TOGETHER) })
            }
            (None, None, Some(operations)) => Ok(Mode::Batch { operations }),
            (Some(ModeArg::Unary | ModeArg::Pipeline), _, Some(_)) => unused("batch", "batch"),
            (_, Some(_), _) => unused("depth", "pipeline"),
        }
    }

    /// Converts the flags to the harness's options. `timeout` limits each request.
    ///
    /// # Errors
    /// If a flag belongs to another mode.
    pub fn options(&self, target: String, timeout: Duration) -> Result<Options> {
        Ok(Options {
            target,
            workload: Workload {
                kind: match self.workload {
                    WorkloadArg::Set => WorkloadKind::Set,
                    WorkloadArg::Get => WorkloadKind::Get,
                    WorkloadArg::Mixed => WorkloadKind::Mixed,
                },
                get_ratio: self.get_ratio,
                keys: self.keys,
                prefix: own_prefix(),
                distribution: match self.distribution {
                    DistributionArg::Uniform => Distribution::Uniform,
                    DistributionArg::Zipf => Distribution::Zipf { theta: self.theta },
                },
                value_bytes: self.value_size,
                mode: self.mode()?,
                seed: self.seed,
            },
            pacing: match self.rate {
                None => Pacing::Closed,
                Some(rate) => Pacing::Open { rate, max_in_flight: self.max_in_flight },
            },
            clients: self.clients,
            warm_up: self.warm_up,
            duration: self.duration,
            timeout,
        })
    }

    fn larder(
        &self,
        endpoints: Vec<String>,
        keys: Option<ClientKeys>,
        timeout: Duration,
    ) -> LarderOptions {
        LarderOptions {
            endpoints,
            connections: self
                .connections
                .unwrap_or_else(|| self.clients.div_ceil(CLIENTS_PER_CONNECTION)),
            spread: self.spread,
            consistency: match self.consistency {
                ConsistencyName::Linearizable => ReadConsistency::Linearizable,
                ConsistencyName::Lease => ReadConsistency::Lease,
                ConsistencyName::Local => ReadConsistency::Local,
            },
            timeout,
            keys,
        }
    }

    /// Opens the connections of Redis clients.
    async fn redis(
        &self,
        endpoints: &[String],
        keys: Option<&ClientKeys>,
        timeout: Duration,
    ) -> Result<Vec<RedisTarget>> {
        let count = self.connections.unwrap_or(self.clients);
        if count < self.clients && self.mode == Some(ModeArg::Pipeline) {
            return Err(Error::Invalid(
                "a Redis pipeline needs a connection for each client; leave --connections out"
                    .into(),
            ));
        }
        if self.consistency != ConsistencyName::Linearizable {
            return Err(Error::Invalid(
                "--consistency has no effect on Redis clients; start the nodes with \
                 --redis-consistency"
                    .into(),
            ));
        }
        let mut connections = Vec::with_capacity(count);
        for endpoint in endpoints.iter().cycle().take(count) {
            connections.push(RedisTarget::open(endpoint, keys, timeout).await?);
        }
        Ok(connections)
    }
}

/// A prefix that no other run has.
fn own_prefix() -> String {
    let random = rand::rng().sample_iter(Alphanumeric).take(4).map(char::from);
    PREFIX.chars().chain(random).collect()
}

/// Runs the load test.
///
/// Progress goes to standard error and the table to standard output. With JSON, standard output
/// has the report as JSON, and the table goes to standard error.
///
/// # Errors
/// If a flag is out of range, no node is reachable, no operation succeeded, or the report cannot be
/// written.
pub async fn run(
    args: &Args,
    endpoints: Vec<String>,
    keys: Option<ClientKeys>,
    timeout: Duration,
    printer: Printer,
) -> Result<(), Failure> {
    // Report a wrong flag before connecting.
    let mut options = args.options(String::new(), timeout)?;
    options.validate()?;
    let report = match args.protocol {
        ProtocolArg::Grpc => {
            let client = client(&endpoints, keys.clone())?;
            let connected = connect(&args.larder(endpoints, keys, timeout)).await?;
            options.target = connected.target;
            if !args.evict {
                Room::of_keyspace(&client).await?.check(&options.workload)?;
            }
            let deleting = delete(&client, &options.workload.prefix);
            measure(&connected.connections, &options, deleting).await?
        }
        ProtocolArg::Redis => {
            let connections = args.redis(&endpoints, keys.as_ref(), timeout).await?;
            options.target = format!("redis at {}", endpoints.join(" "));
            if !args.evict {
                Room::of_redis(&connections).await?.check(&options.workload)?;
            }
            let deleting = delete_by_redis(&connections, &options.workload);
            measure(&connections, &options, deleting).await?
        }
    };
    let text = to_json(&report)?;
    if let Some(path) = &args.report {
        write(path, &format!("{text}\n"))?;
    }
    if let Some(path) = &args.timeline {
        write(path, &report.timeline_svg())?;
    }
    if printer.is_json() {
        complain(&report.to_string());
        printer.bytes(text.as_bytes())?;
    } else {
        printer.bytes(report.to_string().as_bytes())?;
    }
    if report.operations == 0 {
        return Err(Failure::Node(Error::Unavailable(
            "no operation succeeded; see the errors above, and check the cluster with `larder \
             status`"
                .into(),
        )));
    }
    Ok(())
}

/// Runs the load, and then deletes its keys, also after a signal. A second signal ends that, too.
async fn measure<T: Target>(
    connections: &[T],
    options: &Options,
    deleting: impl Future<Output = Result<(), String>>,
) -> Result<Report, Failure> {
    let mut signals = Signals::ending()?;
    let on_progress = &mut |progress: &Progress| complain(&progress.to_string());
    let report = tokio::select! {
        report = run_load(connections, options, on_progress) => report.map_err(Failure::from),
        signal = signals.next() => Err(ended_by(signal.as_raw())),
    };
    let deleted = tokio::select! {
        deleted = deleting => deleted,
        _ = signals.next() => Err("interrupted".into()),
    };
    if let Err(why) = deleted {
        let prefix = &options.workload.prefix;
        complain(&format!(
            "some keys are left ({why}); delete them by larder delete-prefix {prefix}"
        ));
    }
    report
}

fn client(endpoints: &[String], keys: Option<ClientKeys>) -> Result<Client, Failure> {
    let endpoints = Endpoint::list(&endpoints.join(","))?;
    let options = ClientOptions {
        keys,
        timeout: DELETE_TIMEOUT,
        wait_for_ready: false,
        ..ClientOptions::default()
    };
    Ok(Client::new(endpoints, options)?)
}

/// Deletes the keys of a run. A request that had timed out may still write one meanwhile.
async fn delete(client: &Client, prefix: &str) -> Result<(), String> {
    loop {
        match client.delete_prefix(prefix.to_owned()).await {
            Ok(done) if done.deleted == 0 => return Ok(()),
            Ok(_) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
}

/// The same by the Redis protocol, which cannot delete a prefix.
async fn delete_by_redis(connections: &[RedisTarget], workload: &Workload) -> Result<(), String> {
    let Some(connection) = connections.first() else { return Ok(()) };
    let numbers: Vec<_> = (0..workload.keys).collect();
    for numbers in numbers.chunks(DELETED_TOGETHER) {
        let keys: Vec<_> = numbers.iter().map(|number| workload.key(*number)).collect();
        let words = std::iter::once(&b"DEL"[..]).chain(keys.iter().map(String::as_bytes));
        let words: Vec<_> = words.collect();
        connection.ask(&words).await.map_err(|kind| kind.to_string())?;
    }
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text)
        .map_err(|error| Error::Invalid(format!("cannot write {}: {error}", path.display())))
}

/// The report as one line of JSON.
fn to_json(report: &Report) -> Result<String> {
    serde_json::to_string(report)
        .map_err(|error| Error::Invalid(format!("the report cannot be written as JSON: {error}")))
}
