//! The rows of the report, and the systems that each compares.

use std::time::Duration;

use larder::bench::{Distribution, Mode, Options, Pacing, ReadConsistency, Workload, WorkloadKind};

use super::{TIMEOUT, commands::Commands, ratio::IN_ZONES, system::System, uses::Use};

/// Number of keys.
pub(crate) const KEYS: u64 = 10_000;

/// Bytes per value.
pub(crate) const VALUE_BYTES: usize = 256;

/// Operations per batch, and in flight on a pipeline.
pub(crate) const TOGETHER: u32 = 64;

/// Clients that send batches. 8 of them keep 512 operations in flight.
pub(crate) const BATCHING_CLIENTS: usize = 8;

/// Clients that read by lease.
const LEASE_CLIENTS: usize = 64;

/// Clients that compare Larder with and without TLS.
const TLS_CLIENTS: usize = 64;

/// The share of reads in the mixed rows: a plain cache.
const READ_SHARE: f64 = 0.9;

/// Redis clients.
const REDIS_CLIENTS: usize = 64;

/// Commands that a Redis client sends at once, if it does not send them one by one.
const REDIS_TOGETHER: u32 = 32;

/// The round trip between the nodes in the group `uses-zones`.
pub(crate) const ZONE_ROUND_TRIP: Duration = Duration::from_millis(2);

/// Allows each of many users a number of requests per minute.
const LIMITER: &str = "EVAL \"local n = redis.call('INCR', KEYS[1]) \
    if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return n\" 1 limit:<key> 60000";

/// A transaction of five commands.
const TRANSACTION: &str = "MULTI ; INCR count:<key> ; SET state:<key> <v20> ; \
    HSET hash:<key> field <v20> ; LPUSH list:<key> <v20> ; EXPIRE state:<key> 100 ; EXEC";

/// The rows of the groups `uses` and `uses-zones`.
const USES: [(&str, Use); 7] = [
    ("use-session", Use::Session),
    ("use-session-getex", Use::GetexSession),
    ("use-limit", Use::RateLimit),
    ("use-limit-hot", Use::HotRateLimit),
    ("use-lock", Use::Lock),
    ("use-queue", Use::ScriptQueue),
    ("use-stream", Use::StreamQueue),
];

/// The groups for `--only`. `families`, `resources` (disk and memory), `tail` and `zones` have no
/// rows here: see the modules of these names.
pub(crate) const GROUPS: [&str; 16] = [
    "set",
    "get",
    "mixed",
    "lease",
    "batch",
    "pipeline",
    "redis",
    "read-leases",
    "direct",
    "families",
    "uses",
    "uses-zones",
    "tls",
    "resources",
    "tail",
    "zones",
];

/// The groups that cannot compare two binaries of Larder. `--before` leaves them out.
pub(crate) const NOT_WITH_BEFORE: [&str; 3] = ["read-leases", "tail", "zones"];

/// The protocol between Larder and its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc(ReadConsistency),
    /// The nodes decide how fresh reads are.
    Redis,
    /// The same, with other commands than GET and SET.
    Commands(Commands),
    /// The gRPC calls that do the work of these commands.
    Calls(Commands),
    /// The same, with the commands and scripts of a use.
    Use(Use),
}

/// One row.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    pub(crate) name: String,
    /// The cluster that is compared with the others.
    pub(crate) larder: System,
    pub(crate) clients: usize,
    /// Clients per connection, except in the protocol of Redis.
    pub(crate) clients_per_connection: usize,
    pub(crate) kind: WorkloadKind,
    /// How Larder receives the operations.
    pub(crate) mode: Mode,
    pub(crate) protocol: Protocol,
    pub(crate) peers: Vec<System>,
    /// Whether the clients of etcd and of Larder with TLS connect to all nodes in turn.
    pub(crate) at_all_nodes: bool,
}

/// The rows of the chosen groups. `clients` applies to Set and Get. With `before`, that system is
/// the only one to compare with.
pub(crate) fn rows(
    chosen: impl Fn(&str) -> bool,
    clients: &[usize],
    clients_per_connection: usize,
    before: bool,
) -> Vec<Row> {
    let row = |name: &str, kind, clients, peers: &[System]| Row {
        name: name.to_owned(),
        larder: System::Larder,
        clients,
        clients_per_connection,
        kind,
        mode: Mode::Unary,
        protocol: Protocol::Grpc(ReadConsistency::Linearizable),
        peers: if before { vec![System::Before] } else { peers.to_vec() },
        at_all_nodes: false,
    };
    let mut rows = Vec::new();
    if chosen("set") {
        rows.extend(clients.iter().map(|&n| row("set", WorkloadKind::Set, n, &[System::Etcd])));
    }
    if chosen("get") {
        rows.extend(clients.iter().map(|&n| row("get", WorkloadKind::Get, n, &[System::Etcd])));
    }
    if chosen("mixed") {
        let row = |name, peers| row(name, WorkloadKind::Mixed, REDIS_CLIENTS, peers);
        rows.push(row("mixed", &[System::Spread, System::Etcd]));
        let peers = [System::Spread, System::Valkey, System::Memory];
        rows.push(Row { protocol: Protocol::Redis, ..row("redis-mixed", &peers) });
    }
    if chosen("lease") {
        let lease = row("get-lease", WorkloadKind::Get, LEASE_CLIENTS, &[System::Echo]);
        rows.push(Row { protocol: Protocol::Grpc(ReadConsistency::Lease), ..lease });
    }
    if chosen("tls") {
        for (name, kind) in [("set-tls", WorkloadKind::Set), ("get-tls", WorkloadKind::Get)] {
            rows.push(row(name, kind, TLS_CLIENTS, &[System::Secured]));
        }
    }
    for (group, mode) in [
        ("batch", Mode::Batch { operations: TOGETHER }),
        ("pipeline", Mode::Pipeline { depth: TOGETHER }),
    ] {
        if chosen(group) {
            let name = format!("set-{group}-{TOGETHER}");
            let peers = [System::Etcd, System::Redis];
            rows.push(Row { mode, ..row(&name, WorkloadKind::Set, BATCHING_CLIENTS, &peers) });
        }
    }
    if chosen("redis") {
        for (mode, end) in redis_modes() {
            let row = |name: &str, kind, peers: &[System]| Row {
                mode,
                protocol: Protocol::Redis,
                ..row(&format!("{name}{end}"), kind, REDIS_CLIENTS, peers)
            };
            let peers = match mode {
                Mode::Unary => &[System::Etcd, System::Valkey, System::Redis, System::Memory][..],
                _ => &[System::Valkey, System::Redis, System::Memory],
            };
            rows.push(row("redis-set", WorkloadKind::Set, peers));
            rows.push(row("redis-get", WorkloadKind::Get, &[System::Valkey, System::Memory]));
            if !before {
                let lease = row("redis-get-lease", WorkloadKind::Get, &[System::Memory]);
                rows.push(Row { larder: System::Leased, ..lease });
            }
        }
    }
    if chosen("read-leases") {
        let row = row("redis-get-read-leases", WorkloadKind::Get, REDIS_CLIENTS, &[System::Memory]);
        rows.push(Row { larder: System::ReadLeases, protocol: Protocol::Redis, ..row });
    }
    if chosen("direct") {
        for (mode, end) in redis_modes() {
            for (name, kind) in
                [("redis-set-direct", WorkloadKind::Set), ("redis-get-direct", WorkloadKind::Get)]
            {
                for clients in [1, REDIS_CLIENTS] {
                    let protocol = Protocol::Redis;
                    let row = row(&format!("{name}{end}"), kind, clients, &[System::Spread]);
                    rows.push(Row { mode, protocol, ..row });
                }
            }
        }
    }
    // The uses come last, because sessions give the preloaded keys a TTL.
    for (group, end, peers) in [
        ("uses", "", &[System::Spread, System::Valkey, System::Memory][..]),
        ("uses-zones", IN_ZONES, &[System::Valkey]),
    ] {
        if chosen(group) {
            rows.extend(USES.map(|(name, usage)| Row {
                protocol: Protocol::Use(usage),
                ..row(&format!("{name}{end}"), WorkloadKind::Set, REDIS_CLIENTS, peers)
            }));
        }
    }
    rows
}

/// The rows of docs/benchmarks.md. Clients connect to all nodes, as through the chart's Service.
///
/// A variant of Larder is one more system of its row, so that no load runs twice on one system.
pub(crate) fn published(clients_per_connection: usize) -> Vec<Row> {
    use System::{Etcd, Larder, Memory, ReadLeases, Redis, Secured, Valkey};
    use WorkloadKind::{Get, Mixed, Set};
    let row = |name: &str, kind, protocol, peers: &[System]| Row {
        name: name.to_owned(),
        larder: System::Spread,
        clients: REDIS_CLIENTS,
        clients_per_connection,
        kind,
        mode: Mode::Unary,
        protocol,
        peers: peers.to_vec(),
        at_all_nodes: true,
    };
    let (grpc, redis) = (Protocol::Grpc(ReadConsistency::Linearizable), Protocol::Redis);
    let command =
        |name, text| row(name, Set, Protocol::Commands(Commands::of(text)), &[Valkey, Redis]);
    let pipelined = |row| Row { mode: Mode::Batch { operations: REDIS_TOGETHER }, ..row };
    let mut rows = vec![
        row("redis-mixed", Mixed, redis, &[Larder, Valkey, Memory]),
        row("redis-get", Get, redis, &[Larder, ReadLeases, Valkey, Memory]),
        row("redis-set", Set, redis, &[Larder, Valkey, Redis, Memory]),
        pipelined(row("redis-set-32", Set, redis, &[Valkey, Redis, Memory])),
        pipelined(command("redis-eval-32", LIMITER)),
        command("redis-multi", TRANSACTION),
        command("redis-fcall", "FCALL limit 1 limit:<key> 60000"),
        row("mixed", Mixed, grpc, &[Etcd]),
        Row { clients: 1, ..row("get", Get, grpc, &[Etcd]) },
        row("get", Get, grpc, &[Etcd]),
        Row { clients: 1, ..row("set", Set, grpc, &[Etcd]) },
        row("set", Set, grpc, &[Secured, Etcd]),
        Row {
            clients: BATCHING_CLIENTS,
            // One connection would reach only one node.
            clients_per_connection: 1,
            mode: Mode::Batch { operations: TOGETHER },
            ..row("set-batch-64", Set, grpc, &[Etcd, Redis])
        },
    ];
    // The uses come last, because sessions give the preloaded keys a TTL.
    for (end, peers) in [("", &[Valkey, Memory][..]), (IN_ZONES, &[Valkey])] {
        let row = |(name, usage)| row(&format!("{name}{end}"), Set, Protocol::Use(usage), peers);
        rows.extend(USES.map(row));
    }
    rows
}

/// How Redis clients send their commands, and how the names of these rows end.
fn redis_modes() -> [(Mode, &'static str); 2] {
    [(Mode::Unary, ""), (Mode::Batch { operations: REDIS_TOGETHER }, "-32")]
}

impl Row {
    /// Whether the clients of a system connect to all nodes in turn, and not to the leader.
    pub(crate) fn spreads(&self, system: System) -> bool {
        match system {
            System::Spread | System::ReadLeases => true,
            System::Etcd | System::Secured => self.at_all_nodes,
            _ => false,
        }
    }

    /// Whether the row needs clusters with [`ZONE_ROUND_TRIP`] between their nodes.
    pub(crate) fn is_in_zones(&self) -> bool {
        self.name.ends_with(IN_ZONES)
    }

    /// The order of systems in a round. Larder is in the middle, next to two others at most. Every
    /// second round is reversed, so that a machine that slows down favours no system.
    pub(crate) fn order(&self, round: usize) -> Vec<System> {
        let mut order = self.peers.clone();
        order.insert(order.len() / 2, self.larder);
        if round % 2 == 1 {
            order.reverse();
        }
        order
    }

    /// The settings of a slice: the same operations for all systems, new ones in each round.
    pub(crate) fn options(
        &self,
        system: System,
        round: usize,
        lead_in: Duration,
        slice: Duration,
    ) -> Options {
        let mode = match (system, self.mode) {
            // The other systems have no such pipeline, or use it to send a batch.
            (System::Etcd | System::Redis, Mode::Pipeline { depth }) => {
                Mode::Batch { operations: depth }
            }
            (_, mode) => mode,
        };
        Options {
            target: system.name().to_owned(),
            workload: Workload { mode, seed: 1 + round as u64, ..workload(self.kind) },
            pacing: Pacing::Closed,
            clients: self.clients,
            warm_up: lead_in,
            duration: slice,
            timeout: TIMEOUT,
        }
    }
}

/// The keys and values of every row.
pub(crate) fn workload(kind: WorkloadKind) -> Workload {
    Workload {
        kind,
        get_ratio: READ_SHARE,
        keys: KEYS,
        prefix: "key-".into(),
        distribution: Distribution::Uniform,
        value_bytes: VALUE_BYTES,
        mode: Mode::Unary,
        exactly_once: false,
        sets_ttl: false,
        seed: 1,
    }
}
