//! `larder bench`: its flags, and their conversion into the options of the load harness and into
//! Redis connections.
//!
//! Not here: what a run does (`run`, and the harness `bench`), and how an error becomes an exit
//! code (`process`).

mod capacity;
mod redis_servers;
mod reservation;
mod run;
mod value_limit;
mod warnings;

use std::{path::PathBuf, time::Duration};

use clap::ValueEnum;
use rand::{RngExt, distr::Alphanumeric};

use self::redis_servers::RedisServers;
pub use self::run::run;
use super::{ConsistencyName, Failure, transfer::import::SourceAddress};
use crate::{
    bench::{
        Distribution, LarderOptions, Mode, Options, Pacing, ReadConsistency, RedisLogin,
        RedisTarget, Routed, Workload, WorkloadKind,
    },
    client::ClientKeys,
    error::{Error, Result},
    redis::database_of_keyspace,
    state::{DEFAULT_KEYSPACE_NAME, MAX_VALUE_BYTES},
    units::ByteSize,
};

/// The variable with the URL of a Redis server.
pub(crate) const URL_VARIABLE: &str = "LARDER_BENCH_URL";

/// Clients per connection by default.
const CLIENTS_PER_CONNECTION: usize = 8;

/// The default number of keys for values above 1 MiB. At the limit for values, these keys take an
/// eighth of a node's memory.
const LARGE_KEYS: u64 = 8;

/// The default number of clients, and of requests in flight, for values above 1 MiB. Each request
/// holds a copy of its value, and a shard replicates only one at a time.
const LARGE_REQUESTS: usize = 4;

/// How the keys of each run begin. A random part follows.
const PREFIX: &str = "bench~";

/// Run a load test and report throughput, latencies and the bottleneck.
///
/// Each run has its own keys, and deletes them at its end. They begin with bench~. A run does
/// not begin if they would evict other keys, unless --evict is given.
///
/// The load follows the leader of each shard. To watch a failover, pass --timeline FILE and stop a
/// leader during the run. With --protocol redis, the connections are spread over --endpoints
/// instead, or follow the primaries of a Redis Cluster.
///
/// Without --rate, each client waits for an answer before it sends the next operation (closed
/// loop). This measures throughput. With --rate, operations are due at a steady rate, and latency
/// counts from the time when an operation was due (open loop). This measures latency at that load,
/// including stalls. The exit code is 3 if the rate is not reached. --max-p99 searches for the
/// highest rate.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  larder bench                                               Sets by 64 clients, for throughput
  larder bench --workload get --clients 256 --duration 30s   linearizable Gets
  larder bench --workload mixed --rate 2000                  latency at 2,000 operations a second
  larder bench --workload ycsb-b --max-p99 10ms              the highest rate with that latency
  larder bench --workload queue --keyspace jobs              in another keyspace, on any shard
  larder bench --workload counter --exactly-once             increments in sessions, with retries
  larder bench --workload lock --keys 1                      64 clients that contend for one lock
  larder bench --workload mixed --value-size 4MiB            large values
  larder bench --mode pipeline --depth 128                   Sets on 64 streams, 128 in flight each
  larder bench --mode batch --batch 100                      Sets, 100 in each request
  larder bench --duration 30s --timeline failover.svg        a chart of throughput and latency
  larder bench redis://127.0.0.1:6379                        Sets by 64 Redis clients")]
pub struct Args {
    /// Use the Redis protocol with this server, instead of --protocol and --endpoints:
    /// `redis://USER:PASSWORD@HOST:6379/0`, or rediss:// for TLS.
    #[arg(env = URL_VARIABLE, hide_env_values = true, value_name = "URL")]
    pub url: Option<SourceAddress>,
    /// The keyspace. With the Redis protocol, the number of a database [default: default].
    #[arg(long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// The protocol. With redis, --endpoints names the Redis ports of the nodes, or a Redis server.
    /// A batch is a pipeline then: the client sends --batch commands at once.
    #[arg(long, value_enum, default_value = "grpc")]
    pub protocol: ProtocolArg,
    /// The operations.
    #[arg(long, value_enum, default_value = "set")]
    pub workload: WorkloadArg,
    /// The share of gets in the mixed workload, 0 to 1.
    #[arg(long, default_value_t = 0.9, value_name = "SHARE")]
    pub get_ratio: f64,
    /// Number of keys or locks, 1 to 1073741824 [default: 10000 or as many as fit; 1 for a queue; 8
    /// for values above 1MiB].
    #[arg(long, value_name = "N")]
    pub keys: Option<u64>,
    /// The size of a value, such as 100 or 4MiB, up to `value_bytes` of `larder limits get`
    /// [default: 256, and 1000 for YCSB].
    #[arg(long, value_name = "BYTES")]
    pub value_size: Option<ByteSize>,
    /// Write in exactly-once sessions, one for each connection, as the libraries do. A call is
    /// sent again until its outcome is known or --timeout passes, and a miss of the workload cache
    /// takes a fill lease. Only with gRPC.
    #[arg(long)]
    pub exactly_once: bool,
    /// Run even if the keys do not fit, and evict other keys.
    #[arg(long)]
    pub evict: bool,
    /// How to choose keys: all equally often, or a few much more often [default: zipf for YCSB and
    /// the cache, else uniform].
    #[arg(long, value_enum)]
    pub distribution: Option<DistributionArg>,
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
    /// operations [default: 64, and 4 for values above 1MiB].
    #[arg(long, value_name = "N")]
    pub clients: Option<usize>,
    /// Number of connections, which the clients share [default: one for 8 clients, or for each
    /// Redis client]. Clients of one Redis connection take turns.
    #[arg(long, value_name = "N")]
    pub connections: Option<usize>,
    /// Open loop: the number of requests due per second.
    #[arg(long, value_name = "PER_SECOND", group = "open_loop")]
    pub rate: Option<f64>,
    /// Search for the highest rate whose 99th percentile stays below this time, for example 10ms.
    /// Each of some eight steps takes --warm-up and --duration.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, group = "open_loop")]
    pub max_p99: Option<Duration>,
    /// Open loop: the most requests in flight. Beyond it, requests are not sent and count as
    /// "overload" [default: 4096, and 4 for values above 1MiB].
    #[arg(long, value_name = "N", requires = "open_loop")]
    pub max_in_flight: Option<usize>,
    /// Warm-up time before measuring, for example 2s.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    pub warm_up: Duration,
    /// Time to measure, for example 10s or 1m.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    pub duration: Duration,
    /// Seed for the random keys, values and operations. The same seed gives the same operations.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Spread the connections over all endpoints instead of using the leader. They leave a node
    /// while it is not ready.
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
    /// With --max-p99: also write a chart of latency over throughput to this SVG file.
    #[arg(long, value_name = "FILE", requires = "max_p99")]
    pub chart: Option<PathBuf>,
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
    /// YCSB A: half reads, half writes.
    YcsbA,
    /// YCSB B: 95 % reads.
    YcsbB,
    /// YCSB C: reads only.
    YcsbC,
    /// Reads. After each miss, a write with a TTL of 60 s.
    Cache,
    /// Increments.
    Counter,
    /// Increments of keys that expire after a second.
    RateLimit,
    /// Each client pushes a job to a list, and pops one.
    Queue,
    /// Each client acquires a lock and releases it. With the Redis protocol: SET NX PX, then EVAL.
    Lock,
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
const DEFAULT_BATCH: u32 = 64;

impl Args {
    fn has_large_values(&self) -> bool {
        self.value_size.is_some_and(|size| size.0 > MAX_VALUE_BYTES as u64)
    }

    fn clients(&self) -> usize {
        self.clients.unwrap_or(if self.has_large_values() { LARGE_REQUESTS } else { 64 })
    }

    fn max_in_flight(&self) -> usize {
        self.max_in_flight.unwrap_or(if self.has_large_values() { LARGE_REQUESTS } else { 4096 })
    }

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
                Ok(Mode::Pipeline { depth: depth.unwrap_or(DEFAULT_BATCH) })
            }
            (Some(ModeArg::Batch), None, batch) => {
                Ok(Mode::Batch { operations: batch.unwrap_or(DEFAULT_BATCH) })
            }
            (None, None, Some(operations)) => Ok(Mode::Batch { operations }),
            (Some(ModeArg::Unary | ModeArg::Pipeline), _, Some(_)) => unused("batch", "batch"),
            (_, Some(_), _) => unused("depth", "pipeline"),
        }
    }

    /// Converts the flags to the harness's options. `timeout` limits each request.
    ///
    /// # Errors
    /// If a flag belongs to another mode, workload or protocol.
    pub fn options(&self, target: String, timeout: Duration) -> Result<Options> {
        use WorkloadKind::*;
        let kind = match self.workload {
            WorkloadArg::Set => Set,
            WorkloadArg::Get => Get,
            WorkloadArg::Mixed => Mixed,
            WorkloadArg::YcsbA => YcsbA,
            WorkloadArg::YcsbB => YcsbB,
            WorkloadArg::YcsbC => YcsbC,
            WorkloadArg::Cache => Cache,
            WorkloadArg::Counter => Counter,
            WorkloadArg::RateLimit => RateLimit,
            WorkloadArg::Queue => Queue,
            WorkloadArg::Lock => Lock,
        };
        let is_ycsb = matches!(kind, YcsbA | YcsbB | YcsbC);
        if self.max_p99.is_some() && self.mode == Some(ModeArg::Pipeline) {
            let why = "a pipeline supports only the closed loop; leave --max-p99 out";
            return Err(Error::Invalid(why.into()));
        }
        if self.exactly_once && self.protocol() == ProtocolArg::Redis {
            let why = "the Redis protocol has no exactly-once sessions; leave --exactly-once out, \
                       or give the nodes' gRPC ports in --endpoints, without a URL or --protocol";
            return Err(Error::Invalid(why.into()));
        }
        let value_bytes = match (kind, self.value_size) {
            (Lock, Some(_)) => {
                return Err(Error::Invalid("a lock has no value; leave --value-size out".into()));
            }
            (Lock, None) => 0,
            (_, Some(size)) => usize::try_from(size.0).unwrap_or(usize::MAX),
            (_, None) if is_ycsb => 1000,
            (_, None) => 256,
        };
        let usual_keys = if self.has_large_values() { LARGE_KEYS } else { 10_000 };
        Ok(Options {
            target,
            workload: Workload {
                kind,
                get_ratio: self.get_ratio,
                keys: self.keys.unwrap_or(if kind == Queue { 1 } else { usual_keys }),
                prefix: own_prefix(),
                distribution: match self.distribution {
                    Some(DistributionArg::Uniform) => Distribution::Uniform,
                    None if !is_ycsb && kind != Cache => Distribution::Uniform,
                    Some(DistributionArg::Zipf) | None => Distribution::Zipf { theta: self.theta },
                },
                value_bytes,
                mode: self.mode()?,
                exactly_once: self.exactly_once,
                sets_ttl: self.evict,
                seed: self.seed,
            },
            pacing: match self.rate {
                None => Pacing::Closed,
                Some(rate) => Pacing::Open { rate, max_in_flight: self.max_in_flight() },
            },
            clients: self.clients(),
            warm_up: self.warm_up,
            duration: self.duration,
            timeout,
        })
    }

    fn protocol(&self) -> ProtocolArg {
        if self.url.is_some() { ProtocolArg::Redis } else { self.protocol }
    }

    fn keyspace(&self) -> &str {
        self.keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE_NAME)
    }

    /// The options for gRPC connections. `keys` are the credentials.
    fn larder(
        &self,
        endpoints: Vec<String>,
        keys: Option<ClientKeys>,
        timeout: Duration,
    ) -> LarderOptions {
        LarderOptions {
            endpoints,
            keyspace: self
                .keyspace
                .clone()
                .filter(|name| name != DEFAULT_KEYSPACE_NAME)
                .unwrap_or_default(),
            connections: self
                .connections
                .unwrap_or_else(|| self.clients().div_ceil(CLIENTS_PER_CONNECTION)),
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

    /// Opens the Redis connections for the load. Also returns the servers, each with a separate
    /// control connection. `keys` are the credentials.
    async fn redis(
        &self,
        endpoints: &[String],
        keys: Option<&ClientKeys>,
        timeout: Duration,
    ) -> Result<(Vec<Routed<RedisTarget>>, RedisServers), Failure> {
        let wrong = |why: &str| Failure::from(Error::Invalid(why.into()));
        let count = self.connections.unwrap_or(self.clients());
        if count < self.clients() && self.mode == Some(ModeArg::Pipeline) {
            let why =
                "a Redis pipeline needs a connection for each client; leave --connections out";
            return Err(wrong(why));
        }
        if self.consistency != ConsistencyName::Linearizable {
            return Err(wrong(
                "--consistency has no effect on Redis clients; start the nodes with \
                 --redis-consistency",
            ));
        }
        let url = self.url.as_ref().map(SourceAddress::parse_alone).transpose()?;
        let database = match (&self.keyspace, &url) {
            (None, url) => url.as_ref().map_or(0, |url| url.database),
            (Some(name), _) if name == "0" => 0,
            (Some(name), _) => database_of_keyspace(name).ok_or_else(|| {
                wrong(
                    "Redis clients reach only keyspaces whose names are numbers; give one of these",
                )
            })?,
        };
        let (user, password) =
            url.as_ref().map(|url| (url.user.clone(), url.password.clone())).unwrap_or_default();
        let login = RedisLogin { user, password, database };
        let addresses = url.as_ref().map_or(endpoints.to_vec(), |url| vec![url.server.to_string()]);
        let open = async |address: &str| {
            Ok(match &url {
                // The URL may name a foreign server, which must not get the token. So the
                // credentials are used only with TLS, where their CA proves that the server is a
                // Larder node. Otherwise the URL alone says how to connect.
                Some(url) if !url.tls || keys.is_none_or(ClientKeys::stay_here) => {
                    let server = address.parse().map_err(|_| {
                        wrong(&format!("{address} is not host:port; see CLUSTER NODES"))
                    })?;
                    let connector = url.connector_of_node(server)?;
                    RedisTarget::open_by(connector, address, login.clone(), timeout).await?
                }
                _ => RedisTarget::open_as(address, keys, login.clone(), timeout).await?,
            })
        };
        let servers = RedisServers::discover(&addresses, open).await?;
        let mut connections = Vec::with_capacity(count);
        for index in 0..count {
            connections.push(servers.sender(index).await?);
        }
        Ok((connections, servers))
    }
}

/// A random key prefix for this run, so that runs do not share keys.
fn own_prefix() -> String {
    let random = rand::rng().sample_iter(Alphanumeric).take(4).map(char::from);
    PREFIX.chars().chain(random).collect()
}
