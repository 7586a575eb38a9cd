//! The metrics of the Redis ports.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric, counter::Counter, family::Family},
    registry::Registry,
};

use super::metrics::{GaugeU64, Labels, OpenConnection, REQUEST_SECONDS, RequestKind, counter};

/// The codes of errors that are not the client's fault. Healthy applications get others all the
/// time, such as `NOSCRIPT` and `MOVED`.
const FAILURES: [&str; 6] =
    ["MASTERDOWN", "CLUSTERDOWN", "OUTCOMEUNKNOWN", "LOADING", "TRYAGAIN", "OOM"];

/// How a data command was run (docs/design.md, "Routes"). A command that one route hands on to
/// another may count for both.
#[derive(Debug, Clone, Copy)]
pub enum RedisRoute {
    /// As plain operations of the state machine: a read, or a write through the log.
    Log,
    /// In a batch of transactions on the leader.
    Batch,
    /// In a batch of transactions that the client's node runs itself.
    LocalBatch,
    /// As a transaction on a snapshot of its own.
    Solo,
    /// Solo, in a proxy session on another shard.
    Proxy,
    /// An `FCALL` in a batch, without a linearizable read of the function libraries.
    CachedCall,
    /// A plain command that was held back, so that it can join a batch that may follow.
    Held,
    /// Solo, after the route of the log has handed the command on.
    HandedOn,
    /// On a snapshot that neighbouring reads share.
    Reads,
}

/// The labels, in the order of [`RedisRoute`].
const ROUTES: [&str; 9] =
    ["log", "batch", "local_batch", "solo", "proxy", "cached_call", "held", "handed_on", "reads"];

/// What the Redis port has served.
#[derive(Debug, Clone, Default)]
pub struct RedisTraffic {
    /// `larder_redis_connections_open`: open connections.
    pub open: GaugeU64,
    /// `larder_redis_connections_total`
    pub connections: Counter,
    /// `larder_redis_commands_total`
    pub commands: Counter,
    /// `larder_redis_errors_total`: error replies.
    pub errors: Counter,
    /// `larder_redis_read_bytes_total`
    pub read_bytes: Counter,
    /// `larder_redis_written_bytes_total`
    pub written_bytes: Counter,
    /// `larder_redis_failures_total`, in the order of [`FAILURES`].
    failures: [Counter; FAILURES.len()],
    /// `larder_redis_routes_total`, in the order of [`ROUTES`].
    routes: [Counter; ROUTES.len()],
    /// `larder_redis_command_seconds`, of reads, writes and other commands.
    seconds: [BulkHistogram; 3],
}

impl RedisTraffic {
    /// Counts `commands` commands on a route.
    pub fn routed(&self, route: RedisRoute, commands: usize) {
        self.routes[route as usize].inc_by(commands as u64);
    }

    /// Counts an error reply with this text.
    pub fn error(&self, text: &[u8]) {
        self.errors.inc();
        let code = text.split(|byte| *byte == b' ').next();
        if let Some(at) = FAILURES.iter().position(|known| Some(known.as_bytes()) == code) {
            self.failures[at].inc();
        }
    }

    /// Records the latency `took` for each of `commands` commands.
    pub fn observe(&self, kind: RequestKind, took: Duration, commands: u64) {
        let [reads, writes, others] = &self.seconds;
        let BulkHistogram(counts) = match kind {
            RequestKind::Read => reads,
            RequestKind::Write => writes,
            RequestKind::Stream | RequestKind::Other => others,
        };
        let seconds = took.as_secs_f64();
        let bucket = REQUEST_SECONDS.iter().take_while(|bound| seconds > **bound).count();
        counts.buckets[bucket].fetch_add(commands, Relaxed);
        counts.micros.fetch_add(took.as_micros() as u64 * commands, Relaxed);
    }

    /// Counts an open connection, until the result is dropped.
    pub fn connected(&self) -> OpenConnection {
        self.connections.inc();
        self.open.inc();
        OpenConnection(self.open.clone())
    }
}

pub(super) fn redis_traffic(registry: &mut Registry) -> RedisTraffic {
    let open = GaugeU64::default();
    registry.register("redis_connections_open", "Open connections to the Redis port", open.clone());
    let failures = Family::<Labels, Counter>::default();
    let help = "Error replies to Redis clients that the cluster has caused, by code";
    registry.register("redis_failures", help, failures.clone());
    let seconds = Family::<Labels, BulkHistogram>::default();
    let help = "Seconds that Redis commands took, without waits for elements";
    registry.register("redis_command_seconds", help, seconds.clone());
    let routes = Family::<Labels, Counter>::default();
    registry.register("redis_routes", "Redis commands and transactions, by route", routes.clone());
    RedisTraffic {
        routes: ROUTES.map(|route| routes.get_or_create_owned(&[("route", route)])),
        failures: FAILURES.map(|code| failures.get_or_create_owned(&[("code", code)])),
        seconds: ["read", "write", "other"]
            .map(|kind| seconds.get_or_create_owned(&[("kind", kind)])),
        open,
        connections: counter(registry, "redis_connections", "Connections to the Redis port"),
        commands: counter(registry, "redis_commands", "Commands of Redis clients"),
        errors: counter(registry, "redis_errors", "Error replies to Redis clients"),
        read_bytes: counter(registry, "redis_read_bytes", "Bytes read from Redis clients"),
        written_bytes: counter(registry, "redis_written_bytes", "Bytes sent to Redis clients"),
    }
}

/// A histogram that takes many equal values at once. The histogram of `prometheus_client` would
/// take a lock for each command of a pipeline.
#[derive(Debug, Clone, Default)]
struct BulkHistogram(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// The count for each bound in `REQUEST_SECONDS`, and for `+Inf`. Not cumulative.
    buckets: [AtomicU64; REQUEST_SECONDS.len() + 1],
    /// The sum of all values, in microseconds.
    micros: AtomicU64,
}

impl TypedMetric for BulkHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for BulkHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let counts = self.0.buckets.each_ref().map(|count| count.load(Relaxed));
        let buckets: Vec<_> =
            REQUEST_SECONDS.into_iter().chain([f64::INFINITY]).zip(counts).collect();
        let sum = self.0.micros.load(Relaxed) as f64 / 1e6;
        encoder.encode_histogram::<NoLabelSet>(sum, counts.iter().sum(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}
