//! INFO and CONFIG: the node's statistics and settings, under the names that Redis uses.

use std::{
    fmt::Write as _,
    fs,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use super::{
    cluster_commands::{Replication, mode},
    help::{self, other_subcommand},
    memory_info,
    slowlog::{self, Setting},
};
use crate::{
    node::{REDIS_VERSION, topology::Port},
    observe::{Limit, ReadCount, cpus},
    protocol::{
        arguments::{Arguments, check_arity, number, subcommand},
        reply::Reply,
    },
    service::ReadinessCheck,
    session::client::Client,
    state::{DATABASES, DEFAULT_KEYSPACE_NAME, KeyspaceInfo, Policy, database_id, is_database},
    time::UnixMillis,
    values::{date::date_of, pattern::Pattern},
};

/// The wanted sections of INFO.
pub(crate) fn describe(client: &Client, arguments: &Arguments) -> Reply {
    let wanted: Vec<String> = arguments[1..]
        .iter()
        .map(|section| String::from_utf8_lossy(section).to_ascii_lowercase())
        .collect();
    let all = wanted.is_empty()
        || wanted.iter().any(|one| ["default", "all", "everything"].contains(&one.as_str()));
    // As in Redis, the default has no statistics of commands.
    let has_stats =
        wanted.iter().any(|one| ["commandstats", "all", "everything"].contains(&&**one));
    let stats = has_stats.then(|| ("Commandstats", client.node.command_stats.lines()));
    let mut text = String::new();
    for (name, lines) in sections(client).into_iter().chain(stats) {
        if all || wanted.iter().any(|one| name.eq_ignore_ascii_case(one)) {
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            // Writing to a string cannot fail.
            let _ = write!(text, "# {name}\r\n");
            for (field, value) in lines {
                let _ = write!(text, "{field}:{value}\r\n");
            }
        }
    }
    Reply::text(text)
}

/// The fields of a section of INFO: name and value.
pub(super) type Lines = Vec<(String, String)>;

fn sections(client: &Client) -> [(&'static str, Lines); 9] {
    let node = &client.node;
    let was_loading = node.cluster.is_loading();
    let (traffic, status) = (&node.metrics.redis, node.cluster.status());
    let keyspaces = node.cluster.all_keyspaces();
    let sum = |of: fn(&KeyspaceInfo) -> u64| keyspaces.iter().map(of).sum::<u64>();
    let reads = keyspaces.iter().map(|keyspace| node.metrics.reads.of(keyspace.id));
    let reads = reads.fold(ReadCount::default(), |sum, one| ReadCount {
        hits: sum.hits + one.hits,
        misses: sum.misses + one.misses,
        ..sum
    });
    let seconds = node.started.elapsed().as_secs();
    let counted = counted_here(client, &keyspaces);
    // The installation of a snapshot may begin or end while the keys are counted.
    let loading = was_loading || node.cluster.is_loading() || node.waits_for().is_some();
    let mut replication = Replication::of(client).info(loading || node.cluster.is_cut_off());
    if loading {
        // CLUSTER NODES cannot mark a loading replica. Lettuce sends no reads to one at offset 0.
        replication.extend(lines([("master_repl_offset", &0)]));
    }
    let (policy, own_bytes, own_cap) = selected(client)
        .map_or((Policy::default(), 0, 0), |one| (one.policy, one.bytes, one.effective_cap));
    let (channels, patterns) = node.channels.count();
    let is_failing = |check: &ReadinessCheck| check.name == "disk" && check.failing.is_some();
    let disk_status = if status.checks.iter().any(is_failing) { "err" } else { "ok" };
    let refusals = node.metrics.refusals().find(|(limit, _)| *limit == Limit::Connections);
    let databases = counted.iter().filter(|keyspace| keyspace.keys > 0).filter_map(|keyspace| {
        let number = if keyspace.id == 0 { 0 } else { number(keyspace.name.as_bytes())? };
        let KeyspaceInfo { keys, expiring, .. } = keyspace;
        Some((number, format!("keys={keys},expires={expiring},avg_ttl=0")))
    });
    let mut databases: Vec<_> = databases.collect();
    databases.sort_unstable();
    let databases = databases.into_iter().map(|(number, counts)| (format!("db{number}"), counts));
    [
        (
            "Server",
            lines([
                ("redis_version", &REDIS_VERSION),
                ("larder_version", &env!("CARGO_PKG_VERSION")),
                ("redis_mode", &mode(client)),
                ("os", &std::env::consts::OS),
                ("arch_bits", &usize::BITS),
                ("process_id", &std::process::id()),
                ("run_id", &node.cluster.cluster_id()),
                ("tcp_port", &port(client)),
                ("uptime_in_seconds", &seconds),
                ("uptime_in_days", &(seconds / (24 * 60 * 60))),
            ]),
        ),
        (
            "Clients",
            lines([
                ("connected_clients", &traffic.open.get()),
                ("maxclients", &node.connections),
                ("blocked_clients", &(node.wait_queues.clients() + node.pauses.clients())),
            ]),
        ),
        (
            "Memory",
            [
                memory_info::lines(client, &status),
                lines([
                    ("maxmemory_policy", &policy_name(policy)),
                    // Those of the client's database, on whichever shard it is.
                    ("keyspace_used_memory", &own_bytes),
                    ("keyspace_maxmemory", &own_cap),
                ]),
                memory_by_shard(client),
            ]
            .concat(),
        ),
        (
            "Persistence",
            lines([
                ("loading", &u8::from(loading)),
                ("rdb_changes_since_last_save", &0),
                ("rdb_bgsave_in_progress", &0),
                ("rdb_last_save_time", &saved_until(client)),
                ("rdb_last_bgsave_status", &disk_status),
                ("aof_enabled", &1),
                ("aof_rewrite_in_progress", &0),
                ("aof_last_bgrewrite_status", &disk_status),
                ("aof_last_write_status", &disk_status),
                ("log_syncs", &node.metrics.log_sync.total.get()),
                ("log_sync_usec", &node.metrics.log_sync.micros.get()),
                ("proposed_entries", &node.metrics.proposed_entries.get()),
                ("proposed_commands", &node.metrics.proposed_commands.get()),
            ]),
        ),
        (
            "Stats",
            lines([
                ("total_connections_received", &traffic.connections.get()),
                ("total_commands_processed", &traffic.commands.get()),
                ("instantaneous_ops_per_sec", &node.rates.commands.load(Relaxed)),
                ("instantaneous_input_kbps", &kibibytes(&node.rates.read_bytes)),
                ("instantaneous_output_kbps", &kibibytes(&node.rates.written_bytes)),
                ("total_net_input_bytes", &traffic.read_bytes.get()),
                ("total_net_output_bytes", &traffic.written_bytes.get()),
                ("total_error_replies", &traffic.errors.get()),
                ("rejected_connections", &refusals.map_or(0, |(_, count)| count)),
                ("expired_keys", &sum(|keyspace| keyspace.expirations)),
                ("evicted_keys", &sum(|keyspace| keyspace.evictions)),
                ("keyspace_hits", &reads.hits),
                ("keyspace_misses", &reads.misses),
                ("pubsub_channels", &channels),
                ("pubsub_patterns", &patterns),
            ]),
        ),
        ("Replication", replication),
        ("CPU", processor_time().unwrap_or_default()),
        ("Cluster", lines([("cluster_enabled", &u8::from(client.port != Port::Usual))])),
        ("Keyspace", databases.collect()),
    ]
}

/// The keyspaces for the Keyspace section, with the keys that DBSIZE counts. On the Redis Cluster
/// port, a spread keyspace has only this shard's keys, because clients add up all primaries.
fn counted_here(client: &Client, all: &[KeyspaceInfo]) -> Vec<KeyspaceInfo> {
    let cluster = &client.node.cluster;
    let Some(shards) = cluster.router().filter(|_| client.port != Port::Usual) else {
        return all.to_vec();
    };
    let is_spread = |keyspace: &KeyspaceInfo| {
        let name = keyspace.name.clone().try_into();
        name.is_ok_and(|name| shards.partitions_of(&name).is_some())
    };
    let own = cluster.keyspaces().into_iter().filter(is_spread);
    own.chain(all.iter().filter(|keyspace| !is_spread(keyspace)).cloned()).collect()
}

/// The Unix time up to which all writes are on disk: now.
pub(super) fn saved_until(client: &Client) -> i64 {
    let frontend = &client.node.frontend;
    date_of(frontend.ttl_clock(UnixMillis(0)), frontend.date_ahead_ms()).0 / 1000
}

/// A line for each shard of the client's database, if that is spread. Each shard evicts by itself,
/// so the sums do not tell how much more fits.
fn memory_by_shard(client: &Client) -> Lines {
    let name = client.keyspace().other().unwrap_or(DEFAULT_KEYSPACE_NAME);
    let placement = client.node.cluster.placement().filter(|it| it.router().has_spread_keyspaces());
    let statuses = placement.into_iter().flat_map(|placement| placement.statuses());
    let lines = statuses.filter_map(|shard| {
        let placed = shard.keyspaces.into_iter().find(|placed| placed.info.name == name);
        let placed = placed.filter(|placed| !placed.partitions.is_empty())?;
        let KeyspaceInfo { keys, bytes, effective_cap, .. } = placed.info;
        let partitions: Vec<_> = placed.partitions.iter().map(|it| it.to_string()).collect();
        let memory = format!("keys={keys},used_memory={bytes},maxmemory={effective_cap}");
        let value = format!("{memory},partitions={}", partitions.join(" "));
        Some((format!("keyspace_shard{}", shard.number), value))
    });
    lines.collect()
}

/// The port to which the client has connected.
fn port(client: &Client) -> u16 {
    client.peer.local_address.port()
}

fn kibibytes(bytes: &AtomicU64) -> String {
    format!("{:.2}", bytes.load(Relaxed) as f64 / 1024.0)
}

fn lines<const N: usize>(fields: [(&str, &dyn std::fmt::Display); N]) -> Lines {
    fields.map(|(name, value)| (name.to_owned(), value.to_string())).into()
}

/// The processor time that this process has used, in seconds.
fn processor_time() -> Option<Lines> {
    let status = fs::read_to_string("/proc/self/stat").ok()?;
    // The name of the process ends with the last parenthesis. Linux counts in 1/100 s.
    let fields: Vec<_> = status.rsplit_once(')')?.1.split_whitespace().collect();
    let seconds = |field: usize| Some(fields.get(field)?.parse::<f64>().ok()? / 100.0);
    Some(lines([
        ("used_cpu_sys", &seconds(12)?),
        ("used_cpu_user", &seconds(11)?),
        ("available_cpus", &cpus()),
    ]))
}

/// CONFIG.
pub(crate) fn config(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    let name = subcommand(arguments);
    let arity = |count| check_arity(&format!("config|{name}"), count, arguments);
    // SET and RESETSTAT take effect only for a role that may write everything. Other roles get OK,
    // because tools send these commands when they connect.
    let affects_others = client.node.access.allows_all(client.role());
    match name.as_str() {
        "get" => {
            arity(-3)?;
            let patterns: Vec<_> = arguments[2..]
                .iter()
                .map(|text| Pattern::new(&text.to_ascii_lowercase().into()))
                .collect::<Result<_, _>>()?;
            let wanted =
                |name: &str| patterns.iter().any(|pattern| pattern.matches(name.as_bytes()));
            let settings = settings(client).into_iter().filter(|(name, _)| wanted(name));
            let pair = |(name, value): (&str, String)| (Reply::bulk(name), Reply::bulk(value));
            Ok(Reply::Map(settings.map(pair).collect()))
        }
        "set" => {
            arity(-4)?;
            let mut changes = Vec::new();
            for pair in arguments[2..].chunks(2) {
                let option = String::from_utf8_lossy(&pair[0]).to_ascii_lowercase();
                if let Some(change) = pair.get(1).and_then(|value| Setting::parse(&option, value)) {
                    changes.push(change?);
                } else if pair.len() < 2 || !is_without_effect(&option) {
                    let instead = match option.as_str() {
                        "maxmemory" => "; use `larder limits set --max-memory SIZE`",
                        "maxmemory-policy" => "; use `larder keyspace set NAME --policy POLICY`",
                        _ => "",
                    };
                    return Err(Reply::Error(format!(
                        "ERR Unknown option or number of arguments for CONFIG SET - \
                         '{option}'{instead}"
                    )));
                }
            }
            if affects_others {
                changes.into_iter().for_each(|change| change.apply(&client.node.metrics.slow_log));
            }
            Ok(Reply::OK)
        }
        "resetstat" => {
            arity(2)?;
            if affects_others {
                client.node.command_stats.reset();
            }
            Ok(Reply::OK)
        }
        _ => Err(other_subcommand(help::CONFIG, arguments)),
    }
}

/// Settings of Redis that Larder does not need. Tools set them anyway.
fn is_without_effect(option: &str) -> bool {
    ["-max-listpack-", "-max-ziplist-", "-max-intset-"].iter().any(|part| option.contains(part))
        || ["save", "appendonly", "appendfsync", "notify-keyspace-events"].contains(&option)
}

fn settings(client: &Client) -> Vec<(&'static str, String)> {
    let node = &client.node;
    let (cap, policy) =
        selected(client).map_or((0, Policy::default()), |one| (one.effective_cap, one.policy));
    let [threshold, length] = slowlog::settings(&node.metrics.slow_log);
    vec![
        ("appendfsync", "always".into()),
        ("appendonly", "yes".into()),
        ("databases", DATABASES.to_string()),
        ("maxclients", node.connections.to_string()),
        ("maxmemory", cap.to_string()),
        ("maxmemory-policy", policy_name(policy).into()),
        // All events of all keys. They cost nothing without subscribers.
        ("notify-keyspace-events", "AKE".into()),
        ("port", port(client).to_string()),
        ("proto-max-bulk-len", node.frontend.value_limit().bytes().to_string()),
        ("replica-read-only", "yes".into()),
        ("save", String::new()),
        threshold,
        length,
        ("timeout", "0".into()),
    ]
}

/// The keyspace of the client's database. "default" (id 0) and the implicit numbered databases
/// share one max memory. For any of them, this returns "default" with the used memory and the max
/// memory of the whole group.
fn selected(client: &Client) -> Option<KeyspaceInfo> {
    let name = client.keyspace().other().unwrap_or(DEFAULT_KEYSPACE_NAME);
    let all = client.node.cluster.all_keyspaces();
    let found = all.iter().find(|keyspace| keyspace.name == name);
    // A keyspace outside that group has its own numbers.
    if found.map_or(database_id(name).is_none(), |one| one.id != 0 && !is_database(one.id)) {
        return found.cloned();
    }
    let mut group = all.iter().find(|keyspace| keyspace.id == 0)?.clone();
    let others: u64 = all.iter().filter(|one| is_database(one.id)).map(|one| one.bytes).sum();
    group.bytes += others;
    if group.effective_cap > 0 {
        group.effective_cap += others;
    }
    Some(group)
}

/// The policy of Redis that comes closest.
fn policy_name(policy: Policy) -> &'static str {
    match policy {
        Policy::NoEviction => "noeviction",
        Policy::AllKeys => "allkeys-lru",
        Policy::Volatile => "volatile-lru",
        Policy::VolatileTtl => "volatile-ttl",
    }
}
