//! What nodes say about their data: one line for each fact.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

use larder::{
    proto::v1::{self as pb, Consistency, condition::Condition},
    time::{Clock, SystemClock},
};

use super::content::{Clients, SCRIPT_SHA1};
use crate::harness::{Cluster, Node, Rpc, only, timed};

/// How long a scan may take.
const PATIENCE: Duration = Duration::from_secs(30);
/// How much the remaining time to live of a key may differ. Nodes measure it when they answer.
const TOLERANCE: Duration = Duration::from_secs(30);
/// Comes before the time at which a key expires, at the end of a line.
const EXPIRES: &str = ", expires ";

/// What a cluster says about its memory. The usable memory follows the feature level, so a member
/// must be absent, which keeps the level as it is.
pub async fn of_memory(node: &Node) -> Result<Vec<String>, String> {
    let limits = only(node).call(pb::GetLimitsRequest {}).await?;
    let mut facts = vec![format!(
        "limits: cap {}, budget {}, effective {}, {} sessions of {} bytes",
        limits.cap_bytes,
        limits.budget_bytes,
        limits.effective_cap_bytes,
        limits.sessions,
        limits.session_bytes
    )];
    for keyspace in only(node).call(pb::ListKeyspacesRequest {}).await?.keyspaces {
        facts.push(format!(
            "keyspace {}: cap {}, effective {}, {:?}, {} keys of {} bytes, {} evicted, {} expired",
            keyspace.name,
            keyspace.cap_bytes,
            keyspace.effective_cap_bytes,
            keyspace.policy(),
            keyspace.keys,
            keyspace.bytes,
            keyspace.evictions,
            keyspace.expirations,
        ));
    }
    Ok(facts)
}

/// What a whole cluster says whose data were made at `made_ms`. Its wall clocks are `ahead_ms`
/// ahead of this machine's.
pub async fn of_cluster(cluster: &Cluster, made_ms: i64, ahead_ms: i64) -> Vec<String> {
    cluster.converged().await;
    let node = &cluster.nodes[0];
    let (mut clients, mut facts) = (Clients::of(node).await.unwrap(), Vec::new());
    for keyspace in only(node).call(pb::ListKeyspacesRequest {}).await.unwrap().keyspaces {
        let now = || SystemClock::new().wall().0 + ahead_ms;
        facts.extend(entries(&only(node), &keyspace.name, Consistency::Linearizable, now).await);
    }
    let members = cluster.client(0).cluster().members(timed(pb::MembersRequest {})).await;
    for member in members.unwrap().into_inner().members {
        let node = member.node.unwrap();
        facts.push(format!("member {}: id {}, votes: {}", node.name, node.id, member.voter));
    }
    facts.extend(events(node, made_ms).await);
    facts.extend(changes(&mut clients).await);
    facts.extend(claims_and_sessions(&mut clients).await);
    facts
}

/// The history of all nodes up to this time.
async fn events(node: &Node, until_ms: i64) -> Vec<String> {
    let request = pb::EventsRequest { all_members: true, ..Default::default() };
    let mut stream = only(node).cluster().events(timed(request)).await.unwrap().into_inner();
    let mut facts = Vec::new();
    while let Some(part) = stream.message().await.unwrap() {
        assert!(part.unanswered.is_empty(), "{:?}", part.unanswered);
        let events = part.events.into_iter().filter(|event| event.time_ms <= until_ms);
        facts.extend(events.map(|event| {
            let pb::Event { time_ms, node, boot_counter, sequence, kind, details, .. } = event;
            format!("event {time_ms} node {node} {boot_counter}.{sequence}: {kind} {details}")
        }));
    }
    facts
}

/// What a node says that reaches no other one. Nothing changes its state.
pub async fn of_node(node: &Node) -> Vec<String> {
    let client = only(node);
    let status = client.status().await.unwrap();
    let header = status.header.unwrap();
    let id = header.node.unwrap().id;
    let mut facts = vec![
        format!("cluster {}, node {id}", header.cluster_id),
        format!("incarnation {}, feature level {}", status.incarnation, status.feature_level),
        format!(
            "applied index {}, revision {}, state hash {:016x}",
            status.applied_index, header.revision, status.state_hash
        ),
        format!("{} keys of {} bytes", status.keys, status.bytes),
    ];
    let (_, metrics) = node.http("/metrics").await.unwrap();
    // Reads and evicted queues are not stored, and releases have no metric of the policy.
    let ignored = ["hits", "misses", "queue_evictions", "evicts", "unevictable_ratio"];
    let ignored = ignored.map(|name| format!("larder_keyspace_{name}"));
    let counts = metrics.lines().filter(|line| {
        line.starts_with("larder_keyspace_") && !ignored.iter().any(|name| line.starts_with(name))
    });
    facts.extend(counts.map(str::to_owned));
    let names = metrics.lines().filter_map(|line| {
        line.strip_prefix("larder_keyspace_keys{keyspace=\"")?.split_once('"').map(|split| split.0)
    });
    for name in names.collect::<BTreeSet<_>>() {
        let clock = || header.clock_ms;
        facts.extend(entries(&client, name, Consistency::Local, clock).await);
    }
    facts
}

/// All keys of a keyspace.
async fn entries(
    client: &Rpc,
    keyspace: &str,
    consistency: Consistency,
    now: impl Fn() -> i64,
) -> Vec<String> {
    let read = Some(pb::ReadOptions { consistency: consistency.into(), ..Default::default() });
    let request = pb::ScanRequest { keyspace: keyspace.into(), read, ..Default::default() };
    let now = now();
    let (entries, last) = client.scan(request, PATIENCE).await.unwrap();
    // Without a leader, a local read has a later clock than the state.
    let now = if consistency == Consistency::Local { last.header.unwrap().clock_ms } else { now };
    entries.iter().map(|entry| format!("key {keyspace} {}", shown(entry, now))).collect()
}

/// A key with all that it has.
fn shown(entry: &pb::Entry, now: i64) -> String {
    let value = match &entry.hash {
        None => short(&entry.value),
        Some(hash) => {
            let fields = hash.fields.iter().map(|f| [short(&f.name), short(&f.value)].join("="));
            let fields = fields.collect::<Vec<_>>().join(" ");
            format!("{} fields {}", hash.fields.len(), short(fields.as_bytes()))
        }
    };
    let expires = entry
        .ttl_ms
        .map(|ttl| format!("{EXPIRES}{}", time(Duration::from_millis((now + ttl).unsigned_abs()))));
    let key = short(&entry.key);
    format!("{key} = {value}, version {}{}", entry.version, expires.unwrap_or_default())
}

/// The bytes, or their checksum if there are many.
fn short(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=100 => format!("\"{}\"", bytes.escape_ascii()),
        count => format!("{count} bytes with CRC-32C {:08x}", crc32c::crc32c(bytes)),
    }
}

/// The changes that a watch can still see.
async fn changes(clients: &mut Clients) -> Vec<String> {
    let revision = clients.known("revision").await.unwrap();
    let end = clients.known("end").await.unwrap();
    let request = pb::WatchRequest {
        ranges: vec![pb::WatchRange::default()],
        after: Some(pb::WatchPosition { revision, ..Default::default() }),
        previous: true,
        report_ms: 10,
        ..Default::default()
    };
    let mut watch = clients.cache.watch(timed(request)).await.unwrap().into_inner();
    let mut changes = Vec::new();
    loop {
        let seen = watch.message().await.unwrap().unwrap();
        for change in seen.changes {
            let (position, reason) = (change.position.unwrap(), change.reason());
            if position.revision > end {
                return changes;
            }
            changes.push(format!(
                "change {}.{}: {reason:?} {}, before: {}",
                position.revision,
                position.changes,
                change.entry.map(|entry| short(&entry.key)).unwrap_or_default(),
                change.previous.map(|entry| short(&entry.value)).unwrap_or_default(),
            ));
        }
        if seen.position.is_some_and(|position| position.revision >= end) {
            return changes;
        }
    }
}

/// What clients get that were there before. This uses up the claims.
async fn claims_and_sessions(clients: &mut Clients) -> Vec<String> {
    let mut facts = Vec::new();
    let session = clients.known("session").await.unwrap();
    for outcome in clients.write_in_session(session).await.unwrap() {
        facts.push(format!("session: {outcome}"));
    }
    let (held, waits) =
        (clients.known("lock-held").await.unwrap(), clients.known("lock-waits").await.unwrap());
    facts.push(format!("lock: its holder: {}", clients.keep("lock/held", held).await));
    facts.push(format!("lock: the next: {}", clients.keep("lock/held", waits).await));
    clients.unlock("lock/held", held).await.unwrap();
    facts.push(format!("lock: the next, later: {}", clients.keep("lock/held", waits).await));
    let token = clients.known("fill").await.unwrap();
    let fill = pb::SetRequest {
        key: "filled".into(),
        condition: Some(pb::Condition { condition: Some(Condition::FillToken(token)) }),
        ..Default::default()
    };
    facts.push(format!("fill: {:?}", clients.set(fill).await.map(drop)));
    let script = ["EVALSHA", SCRIPT_SHA1, "2", "redis/script", "redis/runs", "again"];
    facts.push(format!("script: {:?}", clients.redis.ask(&script).await));
    facts
}

/// What differs between two texts of facts, apart from small differences in times to live.
pub fn differences(expected: &str, found: &str) -> Vec<String> {
    let (expected, found) = (by_text(expected), by_text(found));
    let missing = |from: &Facts, all: &Facts, sign: &str| {
        let differs = |(fact, expires): &(&String, &Option<Duration>)| {
            !all.get(*fact).is_some_and(|other| match (expires, other) {
                (Some(one), Some(other)) => one.abs_diff(*other) <= TOLERANCE,
                (one, other) => *one == other,
            })
        };
        let shown = |(fact, expires): (&String, &Option<Duration>)| {
            let expires = expires.map(|at| format!("{EXPIRES}{}", time(at))).unwrap_or_default();
            format!("{sign} {fact}{expires}")
        };
        from.iter().filter(differs).map(shown).collect::<Vec<_>>()
    };
    [missing(&expected, &found, "-"), missing(&found, &expected, "+")].concat()
}

/// The facts, each with the time at which its key expires.
type Facts = BTreeMap<String, Option<Duration>>;

fn by_text(facts: &str) -> Facts {
    let mut section = "";
    let mut by_text = BTreeMap::new();
    for line in facts.lines() {
        if line.starts_with('[') {
            section = line;
        }
        let (text, expires) = line.split_once(EXPIRES).unwrap_or((line, ""));
        let expires = humantime::parse_rfc3339(expires).ok();
        let expires = expires.map(|at| at.duration_since(UNIX_EPOCH).unwrap());
        by_text.insert(format!("{section} {text}"), expires);
    }
    by_text
}

fn time(since_1970: Duration) -> impl std::fmt::Display {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + since_1970)
}
