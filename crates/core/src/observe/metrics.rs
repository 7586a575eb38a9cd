//! The node's metrics, in one registry.
//!
//! This module defines every metric name that an operator can put on a dashboard. Counter handles
//! are resolved once, so counting a request costs an atomic addition and a short lock for the
//! histogram, without a lookup by label.
//!
//! Prometheus computes percentiles from the histograms' buckets. No metric has a key or a client as
//! a label, because their number is unbounded. The number of keyspaces is limited, so they can be a
//! label.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::text,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram, info::Info},
    registry::Registry,
};

use super::{
    Clients, Exposition, KeyspaceSamples, LastHour, LeaseReads, Reads, RedisTraffic, ShardSamples,
    Traffic, exposition, redis::redis_traffic, tracing,
};

/// Buckets of the request histogram, in seconds: from a local read to the longest deadline.
pub(super) const REQUEST_SECONDS: [f64; 16] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0,
    2.5, 10.0,
];
/// Buckets of the sync histogram, in seconds: from a disk that does not really sync to a stuck one.
const SYNC_SECONDS: [f64; 15] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5,
    1.0, 5.0,
];

/// The names of the gRPC status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// A gRPC method, as its requests are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestMethod {
    /// The value of the label `method`.
    pub label: &'static str,
    /// The kind of its requests.
    pub kind: RequestKind,
}

/// The kind of a counted request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// It reads data.
    Read,
    /// It writes data.
    Write,
    /// A stream that is counted when it ends.
    Stream,
    /// Any other. A stream is counted when it begins.
    Other,
}

/// The kind of a counted snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotKind {
    /// Written from this node's own state.
    Built,
    /// Received from the leader, and replaced this node's state.
    Installed,
    /// Sent to a follower.
    Sent,
}

/// Why a request was denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Denial {
    /// It showed no token.
    NoToken,
    /// Its token is unknown.
    WrongToken,
    /// Its token must not be sent in plain text.
    PlainText,
    /// Its role has no right to the method.
    NoRight,
}

impl Denial {
    const ALL: [Self; 4] = [Self::NoToken, Self::WrongToken, Self::PlainText, Self::NoRight];

    /// The value of the metric's label `reason`.
    pub fn label(self) -> &'static str {
        match self {
            Self::NoToken => "no_token",
            Self::WrongToken => "wrong_token",
            Self::PlainText => "plain_text",
            Self::NoRight => "no_right",
        }
    }
}

/// A limit that refuses requests. docs/limits.md describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Requests in flight.
    InFlightRequests,
    /// Bytes of large requests in flight.
    InFlightBytes,
    /// Bytes that clients keep as long as they are connected.
    ClientBytes,
    /// Active scan streams.
    Scans,
    /// Open pipelines.
    Pipelines,
    /// Event streams.
    EventStreams,
    /// Backups that a node makes.
    Backups,
    /// Ranges of all watches.
    Watches,
    /// The cap of a keyspace whose policy does not evict.
    Cap,
    /// Open sessions.
    Sessions,
    /// Unacknowledged outcomes of a session.
    SessionOutcomes,
    /// Total bytes of all sessions.
    SessionBytes,
    /// The number of keyspaces.
    Keyspaces,
    /// Bytes of all locks and rights to fill a key.
    ClaimBytes,
    /// Streams and waiting calls of one connection.
    ConnectionStreams,
    /// Connections of a port, or their memory.
    Connections,
}

impl Limit {
    const ALL: [Self; 16] = [
        Self::InFlightRequests,
        Self::InFlightBytes,
        Self::ClientBytes,
        Self::Scans,
        Self::Pipelines,
        Self::EventStreams,
        Self::Backups,
        Self::Watches,
        Self::Cap,
        Self::Sessions,
        Self::SessionOutcomes,
        Self::SessionBytes,
        Self::Keyspaces,
        Self::ClaimBytes,
        Self::ConnectionStreams,
        Self::Connections,
    ];

    /// The value of the label `limit`.
    pub fn label(self) -> &'static str {
        match self {
            Self::InFlightRequests => "in_flight_requests",
            Self::InFlightBytes => "in_flight_bytes",
            Self::ClientBytes => "client_bytes",
            Self::Scans => "scans",
            Self::Pipelines => "pipelines",
            Self::EventStreams => "event_streams",
            Self::Backups => "backups",
            Self::Watches => "watches",
            Self::Cap => "cap_bytes",
            Self::Sessions => "sessions",
            Self::SessionOutcomes => "session_outcomes",
            Self::SessionBytes => "sessions_bytes",
            Self::Keyspaces => "keyspaces",
            Self::ClaimBytes => "claims_bytes",
            Self::ConnectionStreams => "streams_per_connection",
            Self::Connections => "connections",
        }
    }
}

pub(super) type Labels = [(&'static str, &'static str); 1];
type MethodCode = [(&'static str, &'static str); 2];
pub(super) type GaugeU64 = Gauge<u64, AtomicU64>;

/// Metric handles of one method. The counter of a status code is created at its first use.
#[derive(Debug)]
struct Requests {
    method: RequestMethod,
    by_code: [OnceLock<Counter>; CODES.len()],
    seconds: Histogram,
}

/// The Raft gauges, updated together from the node's status.
#[derive(Debug, Default)]
pub struct RaftGauges {
    /// `larder_raft_term`
    pub term: GaugeU64,
    /// `larder_raft_applied_index`
    pub applied_index: GaugeU64,
    /// `larder_raft_committed_index`
    pub committed_index: GaugeU64,
    /// `larder_raft_last_log_index`
    pub last_log_index: GaugeU64,
    /// `larder_raft_lag`: entries that are committed but not yet applied on this node.
    pub lag: GaugeU64,
    /// `larder_raft_lag_seconds`: for how long this node may have missed acknowledged writes.
    pub lag_seconds: GaugeU64,
    role: Family<Labels, Gauge<i64, AtomicI64>>,
}

impl RaftGauges {
    /// The values of the label `role`.
    pub const ROLES: [&'static str; 5] = ["leader", "follower", "candidate", "learner", "none"];

    /// Sets `larder_raft_role` to 1 for one of [`Self::ROLES`] and to 0 for the others.
    pub fn set_role(&self, role: &str) {
        for name in Self::ROLES {
            self.role.get_or_create(&[("role", name)]).set(i64::from(name == role));
        }
    }
}

/// The gauges of the replicated state, updated together from the node's status.
#[derive(Debug, Default)]
pub struct StateGauges {
    /// `larder_state_keys`
    pub keys: GaugeU64,
    /// `larder_state_bytes`: counted bytes of keys and values.
    pub bytes: GaugeU64,
    /// `larder_state_revision`
    pub revision: GaugeU64,
    /// `larder_state_cap_bytes`: the effective cap on all keyspaces together, or 0 without one.
    pub cap_bytes: GaugeU64,
    /// `larder_state_over_cap_bytes`: counted bytes above caps that were lowered.
    pub over_cap_bytes: GaugeU64,
    /// `larder_differing_members`: on the leader, the members whose states differ from its own.
    pub differing_members: GaugeU64,
}

/// Metrics of the log's syncs. `commands / total` is the average number of commands in a sync.
#[derive(Debug)]
pub struct LogSync {
    /// `larder_log_sync_total`
    pub total: Counter,
    /// `larder_log_sync_commands_total`
    pub commands: Counter,
    /// `larder_log_sync_records_total`: log entries and votes.
    pub records: Counter,
    /// `larder_log_sync_bytes_total`
    pub bytes: Counter,
    /// `larder_log_sync_seconds`
    pub seconds: Histogram,
    /// The sum of these durations, in microseconds.
    pub micros: Counter,
    /// The number of slow syncs since [`Self::take_slow`], and the longest one in milliseconds.
    slow: [AtomicU64; 2],
}

/// The duration from which a sync counts as slow: the default minimum election timeout.
const SLOW_SYNC: Duration = Duration::from_millis(500);

impl LogSync {
    /// Counts a sync that made `records` with `bytes` durable. `raft` counts their commands.
    pub fn observe(&self, records: u64, bytes: u64, took: Duration) {
        self.total.inc();
        self.records.inc_by(records);
        self.bytes.inc_by(bytes);
        self.seconds.observe(took.as_secs_f64());
        self.micros.inc_by(took.as_micros() as u64);
        if took >= SLOW_SYNC {
            let [count, longest_ms] = &self.slow;
            longest_ms.fetch_max(took.as_millis() as u64, Ordering::Relaxed);
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of slow syncs since the last call, and the longest one in milliseconds.
    pub fn take_slow(&self) -> (u64, u64) {
        let [count, longest_ms] = &self.slow;
        (count.swap(0, Ordering::Relaxed), longest_ms.swap(0, Ordering::Relaxed))
    }
}

/// A counted connection.
#[derive(Debug)]
pub struct OpenConnection(pub(super) GaugeU64);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// All metrics of one node.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    requests: Box<[Requests]>,
    requests_by_code: Family<MethodCode, Counter>,
    peer_refused: Family<Labels, Counter>,
    denied: Family<Labels, Counter>,
    grpc_open: GaugeU64,
    plaintext: GaugeU64,
    certificate_days_left: GaugeU64,
    snapshots: [Counter; 3],
    limit_refusals: [Counter; Limit::ALL.len()],
    /// `larder_history_lost_events_total`: events that the history could not store.
    pub history_lost: Counter,
    /// The Raft gauges.
    pub raft: RaftGauges,
    /// The gauges of the replicated state.
    pub state: StateGauges,
    /// The log's syncs.
    pub log_sync: LogSync,
    /// `larder_proposed_entries_total`: entries proposed by this node as the leader.
    pub proposed_entries: Counter,
    /// `larder_proposed_commands_total`: commands in them.
    pub proposed_commands: Counter,
    /// `larder_forwarded_total`: requests forwarded to the leader.
    pub forwarded: Counter,
    /// `larder_lease_reads_total`
    pub lease_reads: LeaseReads,
    /// The traffic of the Redis port.
    pub redis: RedisTraffic,
    /// `larder_clock_ahead_milliseconds`: the lead of the replicated clock over
    /// this node's wall clock.
    pub clock_ahead_ms: Gauge<i64, AtomicI64>,
    /// `larder_disk_bytes`: the size of log and snapshots.
    pub disk_bytes: GaugeU64,
    /// `larder_disk_free_bytes`
    pub disk_free_bytes: GaugeU64,
    /// `larder_disk_headroom_bytes`: the free bytes that may be used before writes are refused.
    pub disk_headroom_bytes: GaugeU64,
    /// `larder_disk_refusals_total`: writes that were refused because disks were full.
    pub disk_refusals: Counter,
    /// `larder_disk_hung_seconds`: for how long the disk has not answered; 0 while it works.
    pub disk_hung_seconds: GaugeU64,
    /// `larder_memory_backpressure_seconds_total`: for how long writes have waited for memory.
    pub memory_backpressure: Counter<f64, AtomicU64>,
    /// `larder_memory_resident_bytes`
    pub memory_resident_bytes: GaugeU64,
    /// `larder_memory_limit_bytes`: 0 without a limit.
    pub memory_limit_bytes: GaugeU64,
    /// Hits and misses of this node, by keyspace.
    pub reads: Arc<Reads>,
    /// The busiest keys, while `larder hotkeys` asks. They are no metric.
    pub key_samples: super::KeySamples,
    /// `larder_keyspace_...`: updated before each scrape.
    pub keyspaces: Arc<KeyspaceSamples>,
    /// `larder_shard...` and `larder_keyspace_move_...`: updated before each scrape.
    pub shards: Arc<ShardSamples>,
    /// `larder_voters_lost`: voters whose node lost its data directory and that are not replaced
    /// yet.
    pub voters_lost: GaugeU64,
    /// Reads and writes with their latencies, for the status page.
    pub traffic: Traffic,
    /// The latest requests that took long.
    pub slow_log: super::SlowLog,
    /// The figures of the last hour, for the status page.
    pub last_hour: Arc<LastHour>,
}

impl Metrics {
    /// Creates a registry with every metric. `version` is the release, for `larder_build_info`, and
    /// `methods` are those whose requests are counted.
    pub fn new(version: &str, methods: impl IntoIterator<Item = RequestMethod>) -> Self {
        let mut registry = Registry::with_prefix("larder");
        registry.register(
            "build",
            "The running release",
            Info::new(vec![("version".to_owned(), version.to_owned())]),
        );

        let requests_by_code = Family::<MethodCode, Counter>::default();
        registry.register(
            "requests",
            "Client requests by method and gRPC code",
            requests_by_code.clone(),
        );
        let seconds =
            Family::<Labels, Histogram>::new_with_constructor(|| Histogram::new(REQUEST_SECONDS));
        registry.register(
            "request_seconds",
            "Seconds from a request's headers to its response",
            seconds.clone(),
        );
        let requests = methods.into_iter().map(|method| Requests {
            method,
            by_code: std::array::from_fn(|_| OnceLock::new()),
            seconds: seconds.get_or_create_owned(&[("method", method.label)]),
        });

        let snapshots = Family::<Labels, Counter>::default();
        registry.register("snapshots", "Snapshots built, installed and sent", snapshots.clone());
        let snapshots = ["built", "installed", "sent"]
            .map(|kind| snapshots.get_or_create_owned(&[("kind", kind)]));
        let refusals = Family::<Labels, Counter>::default();
        registry.register("limit_refusals", "Requests refused at a limit", refusals.clone());
        let limit_refusals =
            Limit::ALL.map(|limit| refusals.get_or_create_owned(&[("limit", limit.label())]));
        let peer_refused = Family::<Labels, Counter>::default();
        registry.register(
            "peer_refused",
            "Refused calls from peers, by reason",
            peer_refused.clone(),
        );

        let grpc_open =
            gauge(&mut registry, "grpc_connections_open", "Open connections to the client port");
        let plaintext = gauge(
            &mut registry,
            "plaintext_connections_open",
            "Open connections without TLS, if the node has credentials",
        );
        let certificate_days_left = gauge(
            &mut registry,
            "certificate_days_left",
            "Days until the certificates of this node expire, at most 365; 365 without TLS",
        );
        certificate_days_left.set(365);
        let denied = Family::<Labels, Counter>::default();
        registry.register(
            "denied",
            "Requests denied because a token or a permission is missing, by reason",
            denied.clone(),
        );
        // Counters from the start: an alert cannot see the first refusal otherwise.
        for why in Denial::ALL {
            drop(denied.get_or_create(&[("reason", why.label())]));
        }

        registry.register(
            "log_lost_lines",
            "Log lines that were dropped because nobody read the log",
            tracing::lost_lines(),
        );

        let keyspaces = Arc::new(KeyspaceSamples::default());
        registry.register_collector(Box::new(Arc::clone(&keyspaces)));
        let shards = Arc::new(ShardSamples::default());
        registry.register_collector(Box::new(Arc::clone(&shards)));

        Self {
            reads: Arc::default(),
            key_samples: Default::default(),
            keyspaces,
            shards,
            requests: requests.collect(),
            requests_by_code,
            peer_refused,
            denied,
            grpc_open,
            plaintext,
            certificate_days_left,
            snapshots,
            limit_refusals,
            history_lost: counter(
                &mut registry,
                "history_lost_events",
                "Events that the history could not store",
            ),
            raft: raft_gauges(&mut registry),
            state: state_gauges(&mut registry),
            log_sync: log_sync(&mut registry),
            proposed_entries: counter(
                &mut registry,
                "proposed_entries",
                "Log entries proposed as the leader",
            ),
            proposed_commands: counter(
                &mut registry,
                "proposed_commands",
                "Commands in the proposed entries",
            ),
            forwarded: counter(&mut registry, "forwarded", "Requests forwarded to the leader"),
            lease_reads: LeaseReads::register(&mut registry),
            redis: redis_traffic(&mut registry),
            clock_ahead_ms: clock_ahead(&mut registry),
            memory_backpressure: memory_backpressure(&mut registry),
            memory_resident_bytes: gauge(
                &mut registry,
                "memory_resident_bytes",
                "The resident memory of the process in bytes",
            ),
            memory_limit_bytes: gauge(
                &mut registry,
                "memory_limit_bytes",
                "The memory limit of the process in bytes; 0: no limit",
            ),
            disk_bytes: gauge(&mut registry, "disk_bytes", "Bytes on disk of log and snapshots"),
            disk_free_bytes: gauge(&mut registry, "disk_free_bytes", "Free bytes on the disk"),
            disk_headroom_bytes: gauge(
                &mut registry,
                "disk_headroom_bytes",
                "Bytes that log and snapshots may still take before writes are refused",
            ),
            disk_refusals: counter(
                &mut registry,
                "disk_refusals",
                "Writes that were refused because disks were full",
            ),
            disk_hung_seconds: gauge(
                &mut registry,
                "disk_hung_seconds",
                "Seconds for which the disk has not responded; 0 while it works",
            ),
            voters_lost: gauge(
                &mut registry,
                "voters_lost",
                "Voters that lost their data directory and are not replaced yet, as seen by this \
                 node",
            ),
            traffic: Traffic::default(),
            slow_log: super::SlowLog::default(),
            last_hour: Arc::default(),
            registry,
        }
    }

    /// Counts a request. `method` is the place of its method among those that [`Self::new`] got.
    /// `code` is the gRPC status code; an invalid one counts as UNKNOWN.
    pub fn request(&self, method: usize, code: u8, took: Duration) {
        let Some(Requests { method, by_code, seconds }) = self.requests.get(method) else { return };
        let code = if usize::from(code) < CODES.len() { usize::from(code) } else { 2 };
        by_code[code]
            .get_or_init(|| {
                self.requests_by_code
                    .get_or_create_owned(&[("method", method.label), ("code", CODES[code])])
            })
            .inc();
        seconds.observe(took.as_secs_f64());
        self.traffic.request(method.kind, code as u8, took);
    }

    /// Counts a refused call from a peer. Reasons are constants, which bounds their number.
    pub fn peer_refused(&self, reason: &'static str) {
        self.peer_refused.get_or_create(&[("reason", reason)]).inc();
    }

    /// Sets `larder_certificate_days_left`: for how many days this node's certificates are valid.
    pub fn certificate_days_left(&self, days: usize) {
        self.certificate_days_left.set(days as u64);
    }

    /// Counts an open connection to the client port, until the result is dropped.
    pub fn grpc_connection(&self) -> OpenConnection {
        self.grpc_open.inc();
        OpenConnection(self.grpc_open.clone())
    }

    /// The open connections of clients.
    pub fn clients(&self) -> Clients {
        Clients { grpc: self.grpc_open.get(), redis: self.redis.open.get() }
    }

    /// Counts an open connection without TLS, until the result is dropped.
    pub fn plaintext_connection(&self) -> OpenConnection {
        self.plaintext.inc();
        OpenConnection(self.plaintext.clone())
    }

    /// Counts a denied request.
    pub fn denied(&self, why: Denial) {
        self.denied.get_or_create(&[("reason", why.label())]).inc();
    }

    /// Counts a request that was refused at a limit.
    pub fn refused_at(&self, limit: Limit) {
        self.limit_refusals[limit as usize].inc();
    }

    /// The number of requests refused at each limit since startup.
    pub fn refusals(&self) -> impl Iterator<Item = (Limit, u64)> {
        Limit::ALL.into_iter().map(|limit| (limit, self.limit_refusals[limit as usize].get()))
    }

    /// Counts a snapshot.
    pub fn snapshot(&self, kind: SnapshotKind) {
        self.snapshots[kind as usize].inc();
    }

    /// All metrics in this format.
    pub fn encode_as(&self, format: Exposition) -> String {
        let mut out = String::with_capacity(16 * 1024);
        // Writing to a String cannot fail. If a metric cannot be encoded, still return the others.
        if text::encode(&mut out, &self.registry).is_err() {
            ::tracing::error!("some metrics could not be encoded and are missing from this scrape");
        }
        match format {
            Exposition::Text => exposition::text_of(&out),
            Exposition::OpenMetrics => out,
        }
    }

    /// All metrics in Prometheus' text format.
    pub fn encode(&self) -> String {
        self.encode_as(Exposition::Text)
    }
}

pub(super) fn counter(registry: &mut Registry, name: &str, help: &str) -> Counter {
    let counter = Counter::default();
    registry.register(name, help, counter.clone());
    counter
}

fn gauge(registry: &mut Registry, name: &str, help: &str) -> GaugeU64 {
    let gauge = GaugeU64::default();
    registry.register(name, help, gauge.clone());
    gauge
}

fn clock_ahead(registry: &mut Registry) -> Gauge<i64, AtomicI64> {
    let gauge = Gauge::default();
    let help =
        "Milliseconds that the replicated clock is ahead of the wall clock; negative: behind";
    registry.register("clock_ahead_milliseconds", help, gauge.clone());
    gauge
}

fn memory_backpressure(registry: &mut Registry) -> Counter<f64, AtomicU64> {
    let counter = Counter::default();
    let help = "Seconds that writes have waited because memory was short";
    registry.register("memory_backpressure_seconds", help, counter.clone());
    counter
}

fn raft_gauges(registry: &mut Registry) -> RaftGauges {
    let gauges = RaftGauges {
        term: gauge(registry, "raft_term", "The current term"),
        applied_index: gauge(
            registry,
            "raft_applied_index",
            "The last log index applied on this node",
        ),
        committed_index: gauge(
            registry,
            "raft_committed_index",
            "The last log index known to be committed",
        ),
        last_log_index: gauge(registry, "raft_last_log_index", "The last log index on this node"),
        lag: gauge(registry, "raft_lag", "Entries committed but not yet applied on this node"),
        lag_seconds: gauge(registry, "raft_lag_seconds", "Replication lag of this node in seconds"),
        role: Family::default(),
    };
    registry.register(
        "raft_role",
        "1 for this node's current role, 0 for the others",
        gauges.role.clone(),
    );
    gauges.set_role("none");
    gauges
}

fn state_gauges(registry: &mut Registry) -> StateGauges {
    StateGauges {
        keys: gauge(registry, "state_keys", "Keys in the state"),
        bytes: gauge(registry, "state_bytes", "Counted bytes of keys and values in the state"),
        revision: gauge(registry, "state_revision", "The state's revision"),
        cap_bytes: gauge(
            registry,
            "state_cap_bytes",
            "The total max memory of all keyspaces in bytes; 0: no limit",
        ),
        over_cap_bytes: gauge(
            registry,
            "state_over_cap_bytes",
            "Counted bytes above a max memory that was lowered",
        ),
        differing_members: gauge(
            registry,
            "differing_members",
            "Members whose state differs from that of this node; 0 unless it leads",
        ),
    }
}

fn log_sync(registry: &mut Registry) -> LogSync {
    let seconds = Histogram::new(SYNC_SECONDS);
    registry.register("log_sync_seconds", "Seconds that a sync of the log took", seconds.clone());
    LogSync {
        total: counter(registry, "log_sync", "Syncs of the log"),
        commands: counter(registry, "log_sync_commands", "Commands made durable by syncs"),
        records: counter(
            registry,
            "log_sync_records",
            "Log entries and votes made durable by syncs",
        ),
        bytes: counter(registry, "log_sync_bytes", "Bytes made durable by syncs"),
        seconds,
        micros: Counter::default(),
        slow: Default::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::KeyspaceSample;

    const METHODS: [RequestMethod; 2] = [
        RequestMethod { label: "Get", kind: RequestKind::Read },
        RequestMethod { label: "Set", kind: RequestKind::Write },
    ];
    const GET: usize = 0;
    const SET: usize = 1;

    /// Parses every sample line into (name, labels, value). Panics with the line if it is invalid.
    fn parse(text: &str) -> Vec<(String, String, f64)> {
        fn is_name(name: &str) -> bool {
            !name.is_empty()
                && name.bytes().enumerate().all(|(i, b)| {
                    b.is_ascii_alphabetic() || b"_:".contains(&b) || i > 0 && b.is_ascii_digit()
                })
        }
        let mut samples = Vec::new();
        for line in text.lines() {
            if let Some(comment) = line.strip_prefix("# ") {
                let mut words = comment.splitn(3, ' ');
                let kind = words.next().unwrap();
                assert!(
                    kind == "EOF"
                        || (kind == "HELP" || kind == "TYPE") && is_name(words.next().unwrap()),
                    "{line}"
                );
                continue;
            }
            let (head, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("no value: {line}"));
            let value = value.parse().unwrap_or_else(|_| panic!("no number: {line}"));
            let (name, labels) = match head.split_once('{') {
                Some((name, labels)) => {
                    (name, labels.strip_suffix('}').unwrap_or_else(|| panic!("{line}")))
                }
                None => (head, ""),
            };
            assert!(is_name(name), "{line}");
            for label in labels.split(',').filter(|l| !l.is_empty()) {
                let (key, quoted) = label.split_once('=').unwrap_or_else(|| panic!("{line}"));
                assert!(
                    is_name(key)
                        && quoted.len() >= 2
                        && quoted.starts_with('"')
                        && quoted.ends_with('"'),
                    "{line}"
                );
            }
            samples.push((name.to_owned(), labels.to_owned(), value));
        }
        samples
    }

    #[test]
    fn the_output_is_valid_prometheus_text_with_every_metric() {
        let metrics = Metrics::new("1.2.3", METHODS);
        metrics.request(SET, 0, Duration::from_micros(300));
        metrics.request(SET, 0, Duration::from_micros(300));
        metrics.request(SET, 14, Duration::from_secs(20));
        metrics.request(GET, 200, Duration::ZERO);
        metrics.raft.set_role("leader");
        metrics.raft.term.set(7);
        metrics.log_sync.observe(2, 4096, Duration::from_millis(2));
        metrics.log_sync.commands.inc_by(40);
        metrics.peer_refused("CLUSTER_MISMATCH");
        metrics.snapshot(SnapshotKind::Installed);
        let sample = |name: &str, keys| KeyspaceSample {
            name: name.into(),
            keys,
            hits: 9,
            ..Default::default()
        };
        metrics.keyspaces.set(vec![sample("dropped-one", 1)]);
        metrics.keyspaces.set(vec![sample("default", 5), sample("other", 6)]);
        let text = metrics.encode();
        let samples = parse(&text);
        let value = |name: &str, labels: &str| {
            samples
                .iter()
                .find(|s| s.0 == name && s.1 == labels)
                .unwrap_or_else(|| panic!("{name}{{{labels}}}\n{text}"))
                .2
        };
        assert_eq!(value("larder_build_info", r#"version="1.2.3""#), 1.0);
        assert_eq!(value("larder_requests_total", r#"method="Set",code="OK""#), 2.0);
        assert_eq!(value("larder_requests_total", r#"method="Set",code="UNAVAILABLE""#), 1.0);
        assert_eq!(value("larder_requests_total", r#"method="Get",code="UNKNOWN""#), 1.0);
        assert_eq!(value("larder_request_seconds_count", r#"method="Set""#), 3.0);
        assert_eq!(value("larder_request_seconds_bucket", r#"le="0.0005",method="Set""#), 2.0);
        assert_eq!(value("larder_raft_role", r#"role="leader""#), 1.0);
        assert_eq!(value("larder_raft_role", r#"role="none""#), 0.0);
        assert_eq!(value("larder_raft_term", ""), 7.0);
        assert_eq!(value("larder_log_sync_total", ""), 1.0);
        assert_eq!(value("larder_log_sync_commands_total", ""), 40.0);
        assert_eq!(value("larder_log_sync_records_total", ""), 2.0);
        assert_eq!(value("larder_log_sync_bytes_total", ""), 4096.0);
        assert_eq!(value("larder_log_sync_seconds_count", ""), 1.0);
        assert_eq!(value("larder_peer_refused_total", r#"reason="CLUSTER_MISMATCH""#), 1.0);
        assert_eq!(value("larder_snapshots_total", r#"kind="installed""#), 1.0);
        assert_eq!(value("larder_snapshots_total", r#"kind="built""#), 0.0);
        assert_eq!(value("larder_keyspace_keys", r#"keyspace="default""#), 5.0);
        assert_eq!(value("larder_keyspace_keys", r#"keyspace="other""#), 6.0);
        for name in ["hits", "misses", "evictions", "expirations"] {
            let expected = if name == "hits" { 9.0 } else { 0.0 };
            assert_eq!(
                value(&format!("larder_keyspace_{name}_total"), r#"keyspace="other""#),
                expected
            );
        }
        for name in ["bytes", "cap_bytes"] {
            assert_eq!(value(&format!("larder_keyspace_{name}"), r#"keyspace="other""#), 0.0);
        }
        assert!(!text.contains("dropped-one"), "a keyspace that was dropped is not shown");
        for name in [
            "larder_raft_applied_index",
            "larder_raft_committed_index",
            "larder_raft_last_log_index",
            "larder_raft_lag",
            "larder_raft_lag_seconds",
            "larder_proposed_entries_total",
            "larder_proposed_commands_total",
            "larder_state_keys",
            "larder_state_bytes",
            "larder_state_revision",
            "larder_clock_ahead_milliseconds",
            "larder_state_cap_bytes",
            "larder_state_over_cap_bytes",
            "larder_differing_members",
            "larder_disk_bytes",
            "larder_disk_free_bytes",
            "larder_disk_headroom_bytes",
            "larder_disk_refusals_total",
            "larder_forwarded_total",
            "larder_voters_lost",
            "larder_history_lost_events_total",
        ] {
            assert_eq!(value(name, ""), 0.0, "{name}");
        }
        for (format, ending) in [(Exposition::Text, "\n"), (Exposition::OpenMetrics, "# EOF\n")] {
            let same = metrics.encode_as(format);
            assert_eq!(parse(&same), samples, "both formats have the same samples");
            assert_eq!(same.contains("# EOF"), format == Exposition::OpenMetrics);
            assert!(same.ends_with(ending));
        }
    }

    #[test]
    fn every_sample_of_the_text_format_has_a_type() {
        let metrics = Metrics::new("1.2.3", METHODS);
        metrics.request(SET, 0, Duration::ZERO);
        metrics.peer_refused("CLUSTER_MISMATCH");
        metrics.denied(Denial::NoToken);
        metrics.keyspaces.set(vec![KeyspaceSample::default()]);
        let text = metrics.encode();
        let types: std::collections::BTreeMap<_, _> =
            text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
        for (name, _, _) in parse(&text) {
            let family = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| {
                let family = name.strip_suffix(suffix)?;
                (types.get(family) == Some(&"histogram")).then_some(family)
            });
            let kind = types.get(family.unwrap_or(&name)).copied();
            assert!(matches!(kind, Some("counter" | "gauge" | "histogram")), "{name}: {kind:?}");
            assert_eq!(name.ends_with("_total"), kind == Some("counter"), "{name}");
        }
    }

    #[test]
    fn the_sync_histogram_spans_50_microseconds_to_5_seconds() {
        assert_eq!(SYNC_SECONDS.first(), Some(&50e-6));
        assert_eq!(SYNC_SECONDS.last(), Some(&5.0));
        assert!(SYNC_SECONDS.is_sorted() && REQUEST_SECONDS.is_sorted());
    }

    #[test]
    fn limits_are_numbered_in_list_order() {
        for (i, limit) in Limit::ALL.into_iter().enumerate() {
            assert_eq!(limit as usize, i);
        }
    }
}
