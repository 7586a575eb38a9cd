//! The format of events: on disk, between nodes and clients, and in output.
//!
//! The node that records an event also writes its message. So every release can show every event,
//! even a kind that only newer releases know.

use std::net::SocketAddr;

pub use larder_terms::Event;
use serde::Serialize;
use serde_json::{Map, Value};

/// The longest text in an event, in bytes. A page of the database holds 16 events.
const MAX_TEXT_BYTES: usize = 400;

/// Whether this event ends a run properly. After any other last event, the next start reports an
/// unclean stop.
pub(super) fn is_end(event: &Event) -> bool {
    matches!(event.kind.as_str(), "stopped" | "failed")
}

/// The kinds of events. Names and fields are a stable format: fields may be added, but never
/// renamed.
///
/// Events never contain a client's keys or values.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Kind {
    /// The node started.
    Started {
        /// The node's release.
        release: String,
    },
    /// The previous run ended without an event: a crash, `kill -9` or a power cut.
    UncleanStop {
        /// The time of that run's last event, in milliseconds since 1970.
        last_event_ms: i64,
    },
    /// The node is about to stop.
    Stopping {
        /// The reason.
        reason: String,
    },
    /// The node stopped properly.
    Stopped,
    /// The node stopped because of a failure.
    Failed {
        /// The error.
        error: String,
    },
    /// The node became the leader.
    LeadershipWon {
        /// The term that it leads.
        term: u64,
        /// The reason for the election.
        reason: Won,
        /// The previous leader, if this node knew it.
        previous_leader: Option<String>,
        /// How long the previous leader had been silent, in milliseconds.
        silent_ms: Option<u64>,
    },
    /// The node is no longer the leader.
    LeadershipLost {
        /// The term that it led.
        term: u64,
        /// The reason.
        reason: Lost,
        /// The current term.
        new_term: u64,
        /// The new leader, if it is already known.
        leader: Option<String>,
    },
    /// The leader added a learner.
    MemberJoined {
        /// Its name.
        member: String,
        /// Its Raft id.
        id: u64,
    },
    /// The leader made a learner a voter.
    MemberPromoted {
        /// Its name.
        member: String,
        /// Its Raft id.
        id: u64,
    },
    /// The leader made a voter a learner.
    MemberDemoted {
        /// Its name.
        member: String,
        /// Its Raft id.
        id: u64,
    },
    /// The leader removed a member permanently.
    MemberRetired {
        /// Its name.
        member: String,
        /// Its Raft id.
        id: u64,
    },
    /// A member stopped answering the leader.
    MemberSilent {
        /// Its name.
        member: String,
        /// How long ago it answered last, in milliseconds.
        silent_ms: u64,
    },
    /// A silent member answers the leader again.
    MemberAnswers {
        /// Its name.
        member: String,
        /// How long it did not answer, in milliseconds.
        silent_ms: u64,
    },
    /// The state of a member differs from that of the leader, which records it.
    MemberDiffers {
        /// The member's name.
        member: String,
        /// The log index at which the states were compared.
        index: u64,
        /// What differs: `state hash` or `digest`.
        evidence: String,
    },
    /// The node wrote a snapshot of its state.
    SnapshotWritten {
        /// The size of the file, in bytes.
        bytes: u64,
        /// The duration, in milliseconds.
        duration_ms: u64,
    },
    /// The node sent a snapshot to another node.
    SnapshotSent {
        /// The receiver's name.
        to: String,
        /// The size of the file, in bytes.
        bytes: u64,
        /// The duration, in milliseconds.
        duration_ms: u64,
    },
    /// The node replaced its state by a snapshot from the leader.
    SnapshotInstalled {
        /// The size of the file, in bytes.
        bytes: u64,
        /// The duration since the last byte was received, in milliseconds.
        duration_ms: u64,
    },
    /// Syncs of the log were slow. The first slow sync is reported at once, later ones once a
    /// minute.
    SlowSyncs {
        /// The number of slow syncs since the last such event.
        count: u64,
        /// The duration of the longest one, in milliseconds.
        longest_ms: u64,
    },
    /// The disk is nearly full, and the node refuses writes.
    DiskFull,
    /// The disk has free space again, and the node accepts writes.
    DiskFreed,
    /// The disk of a member does not answer. The leader records it.
    DiskHung {
        /// The member's name.
        member: String,
    },
    /// The disk of a member answers again. The leader records it.
    DiskAnswers {
        /// The member's name.
        member: String,
    },
    /// The node refused requests because of a limit. The first refusal is reported at once, later
    /// ones once a minute.
    RequestsRefused {
        /// The limit's name, as in docs/limits.md.
        limit: String,
        /// The number of refusals since the last such event.
        count: u64,
    },
    /// The memory limit of a member has lowered the usable memory. The leader records it.
    UsableMemoryLowered {
        /// The member's name.
        member: String,
        /// Its memory limit.
        memory_limit_bytes: u64,
        /// The usable memory of the cluster from now on.
        usable_bytes: u64,
    },
    /// A keyspace reached its cap and began to evict keys.
    EvictionStarted {
        /// Its name.
        keyspace: String,
    },
    /// A keyspace began to evict lists, streams or sorted sets without a TTL.
    QueueEvicted {
        /// Its name.
        keyspace: String,
    },
    /// A keyspace begins empty, because its shard has lost its data.
    KeyspaceLost {
        /// Its name.
        keyspace: String,
        /// If it is spread, the partitions that begin empty, such as `86-127, 214-255`.
        #[serde(skip_serializing_if = "Option::is_none")]
        partitions: Option<String>,
    },
    /// A spread or a rebalance has ended: each partition of a keyspace is on its shard. The leader
    /// of shard 0 records it.
    KeyspaceSpread {
        /// Its name.
        keyspace: String,
        /// The number of shards that have its partitions.
        shards: u32,
    },
    /// A keyspace has arrived on another shard. The leader of its former shard records it; for a
    /// spread keyspace that was gathered, the leader of shard 0.
    KeyspaceMoved {
        /// Its name.
        keyspace: String,
        /// The shard that has it now.
        shard: u32,
    },
    /// The machine's wall clock was changed.
    ClockStepped {
        /// The change in milliseconds; negative: back.
        by_ms: i64,
    },
    /// The wall clock differs from the cluster's clock by more than a second. The cluster's clock
    /// follows the leader's wall clock slowly.
    ClockDiffers {
        /// The lead of the cluster's clock, in milliseconds; negative: it is behind.
        ahead_ms: i64,
    },
    /// The node received an administrative command.
    Command {
        /// The method, for example `RetireMember`.
        command: String,
        /// The target of the command, for example `node 2`. May be empty.
        subject: String,
        /// The address of the sender.
        from: String,
        /// `done`, or the reason for the failure, for example `UNAVAILABLE`.
        outcome: String,
    },
    /// Events are missing at this point.
    EventsLost {
        /// The number of missing events.
        count: u64,
    },
    /// The history was unreadable. It was set aside, and a new one began.
    HistoryDamaged {
        /// The damage.
        error: String,
    },
}

/// Why a node was elected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Won {
    /// The previous leader transferred its leadership.
    Transfer,
    /// The previous leader was silent for too long.
    Silence,
    /// This node had known no leader since startup.
    NoLeader,
}

/// Why a node is no longer the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Lost {
    /// It transferred its leadership.
    Transfer,
    /// Another node began a higher term.
    HigherTerm,
}

impl Kind {
    /// The kind's name, the message for people, and the fields for programs. Long texts are
    /// truncated.
    pub(super) fn describe(&self) -> (String, String, Map<String, Value>) {
        let mut details = match serde_json::to_value(self) {
            Ok(Value::Object(fields)) => fields,
            _ => Map::new(),
        };
        let name = match details.remove("kind") {
            Some(Value::String(name)) => name,
            _ => String::new(),
        };
        for field in details.values_mut() {
            if let Value::String(text) = field {
                cut(text);
            }
        }
        let mut message = self.message();
        cut(&mut message);
        (name, message, details)
    }

    fn message(&self) -> String {
        match self {
            Self::Started { release } => format!("started with release {release}"),
            Self::UncleanStop { .. } => {
                "the previous run did not stop cleanly: the process crashed or was killed, \
                     or the power failed"
                    .into()
            }
            Self::Stopping { reason } => format!("is stopping: {reason}"),
            Self::Stopped => "stopped cleanly".into(),
            Self::Failed { error } => format!("stopped because of a failure: {error}"),
            Self::LeadershipWon { term, reason, previous_leader, silent_ms } => {
                won(*term, *reason, previous_leader.as_deref(), *silent_ms)
            }
            Self::LeadershipLost { term, reason, new_term, leader } => {
                lost(*term, *reason, *new_term, leader.as_deref())
            }
            Self::MemberJoined { member, id } => {
                format!("node {member} joined as a learner (id {id})")
            }
            Self::MemberPromoted { member, id } => {
                format!("node {member} became a voter (id {id})")
            }
            Self::MemberDemoted { member, id } => {
                format!("node {member} became a learner (id {id})")
            }
            Self::MemberRetired { member, id } => {
                format!("node {member} was removed from the cluster (id {id})")
            }
            Self::MemberSilent { member, .. } => format!("node {member} stopped answering"),
            Self::MemberAnswers { member, silent_ms } => {
                let seconds = *silent_ms as f64 / 1000.0;
                format!("node {member} answers again, after {seconds:.1} s")
            }
            Self::MemberDiffers { member, index, evidence } => format!(
                "node {member} and the leader differ in their {evidence} at index {index}; \
                 run `larder check --deep`"
            ),
            Self::SnapshotWritten { bytes, duration_ms } => {
                format!("wrote a snapshot of {} in {duration_ms} ms", size(*bytes))
            }
            Self::SnapshotSent { to, bytes, duration_ms } => {
                format!("sent a snapshot of {} to node {to} in {duration_ms} ms", size(*bytes))
            }
            Self::SnapshotInstalled { bytes, duration_ms } => {
                format!("installed a snapshot of {} in {duration_ms} ms", size(*bytes))
            }
            Self::SlowSyncs { count: 1, longest_ms } => {
                format!("a sync of the log took {longest_ms} ms")
            }
            Self::SlowSyncs { count, longest_ms } => {
                format!("{count} syncs of the log were slow; the longest took {longest_ms} ms")
            }
            Self::DiskFull => "the disk is nearly full: writes are refused".into(),
            Self::DiskFreed => "the disk has room again: writes are accepted".into(),
            Self::DiskHung { member } => {
                format!("the disk of node {member} does not answer: it counts in no majority")
            }
            Self::DiskAnswers { member } => format!("the disk of node {member} answers again"),
            Self::RequestsRefused { limit, count } => {
                let requests = if *count == 1 { "request" } else { "requests" };
                format!("refused {count} {requests} at the limit {limit}")
            }
            Self::UsableMemoryLowered { member, memory_limit_bytes, usable_bytes } => format!(
                "node {member} lowers the usable memory to {}, because its memory limit is {}",
                size(*usable_bytes),
                size(*memory_limit_bytes)
            ),
            Self::EvictionStarted { keyspace } => {
                format!("keyspace {keyspace} is at its cap and begins to evict keys")
            }
            Self::QueueEvicted { keyspace } => format!(
                "keyspace {keyspace} has evicted a list, stream or sorted set without a TTL; if it \
                 holds jobs, run `larder keyspace set {keyspace} --policy noeviction`"
            ),
            Self::KeyspaceLost { keyspace, partitions: Some(partitions) } => format!(
                "partitions {partitions} of keyspace {keyspace} begin empty, because their shard \
                 has lost its data"
            ),
            Self::KeyspaceSpread { keyspace, shards } => {
                let noun = if *shards == 1 { "shard" } else { "shards" };
                format!("keyspace {keyspace} is spread over {shards} {noun}")
            }
            Self::KeyspaceLost { keyspace, partitions: None } => {
                format!("keyspace {keyspace} begins empty, because its shard has lost its data")
            }
            Self::KeyspaceMoved { keyspace, shard } => {
                format!("keyspace {keyspace} has moved to shard {shard}")
            }
            Self::ClockStepped { by_ms } => {
                let way = if *by_ms < 0 { "back" } else { "forward" };
                format!("the wall clock was set {way} by {} ms", by_ms.unsigned_abs())
            }
            Self::ClockDiffers { ahead_ms } => {
                let way = if *ahead_ms < 0 { "ahead of" } else { "behind" };
                let by = ahead_ms.unsigned_abs();
                format!(
                    "the wall clock is {by} ms {way} the cluster's clock, \
                     which changes by at most 1 %"
                )
            }
            Self::Command { command, subject, from, outcome } => {
                let from = from
                    .parse()
                    .map_or(from.clone(), |from: SocketAddr| from.ip().to_canonical().to_string());
                let failed =
                    if outcome == "done" { String::new() } else { format!(" failed ({outcome})") };
                format!("a command from {from}{failed}: {}", task(command, subject))
            }
            Self::EventsLost { count } => {
                format!(
                    "{count} events are missing: there were too many, \
                     or the disk did not take them"
                )
            }
            Self::HistoryDamaged { error } => {
                format!(
                    "the history was damaged, and a new one begins; \
                     the old one was set aside: {error}"
                )
            }
        }
    }
}

/// What an administrative command does, as a person would say it.
fn task(command: &str, subject: &str) -> String {
    let bytes = subject.strip_prefix("to ").and_then(|to| to.strip_suffix(" bytes"));
    match (command, bytes.and_then(|bytes| bytes.parse().ok())) {
        ("SetLimits", Some(0)) => return "remove the total max memory".into(),
        ("SetLimits", Some(bytes)) => {
            return format!("set the total max memory to {}", size(bytes));
        }
        _ => {}
    }
    let (before, after) = match command {
        "Backup" => ("make a backup", ""),
        "CreateKeyspace" => ("create", ""),
        "SetKeyspace" => ("change the limits of", ""),
        "MoveKeyspace" => ("move", ""),
        "SpreadKeyspace" => ("spread", ""),
        "DropKeyspace" => ("delete", ""),
        "FlushKeyspace" | "FLUSHDB" | "FLUSHALL" => ("delete all keys of", ""),
        "TransferLeader" if subject.is_empty() => ("transfer leadership", ""),
        "TransferLeader" => ("transfer leadership to", ""),
        "RetireMember" => ("remove", "from the cluster"),
        "PromoteMember" => ("promote", ""),
        "RaiseRevision" => ("raise the revision", ""),
        "FinishUpgrade" => ("finish the upgrade", ""),
        "Leave" => ("leave the cluster", ""),
        "Recover" => ("continue alone after the loss of the majority of", ""),
        "CloseSessions" => ("close the sessions", ""),
        other => (other, ""),
    };
    [before, subject, after]
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

fn won(term: u64, reason: Won, previous: Option<&str>, silent_ms: Option<u64>) -> String {
    match (reason, previous, silent_ms) {
        (Won::Transfer, Some(previous), _) => {
            format!("leads term {term}: node {previous} transferred its leadership")
        }
        (Won::Transfer, None, _) => {
            format!("leads term {term}: the leader transferred its leadership")
        }
        (Won::Silence, Some(previous), Some(silent)) => {
            format!("leads term {term}: the leader, node {previous}, was silent for {silent} ms")
        }
        (Won::Silence, ..) => format!("leads term {term}: the leader was silent"),
        (Won::NoLeader, ..) => format!("leads term {term}: there was no leader"),
    }
}

fn lost(term: u64, reason: Lost, new_term: u64, leader: Option<&str>) -> String {
    let why = match (reason, leader) {
        (Lost::Transfer, Some(leader)) => format!("it transferred its leadership to node {leader}"),
        (Lost::Transfer, None) => "it transferred its leadership".into(),
        (Lost::HigherTerm, Some(leader)) => format!("node {leader} leads term {new_term}"),
        (Lost::HigherTerm, None) => format!("term {new_term} has begun"),
    };
    format!("no longer leads term {term}: {why}")
}

/// Formats a number of bytes for people.
pub fn size(bytes: u64) -> String {
    const KIB: u64 = 1024;
    const MIB: u64 = 1024 * KIB;
    const GIB: u64 = 1024 * MIB;
    if bytes < 10 * KIB {
        format!("{bytes} bytes")
    } else if bytes < 10 * MIB {
        format!("{} KiB", bytes / KIB)
    } else if bytes < 10 * GIB && !bytes.is_multiple_of(GIB) {
        format!("{} MiB", bytes / MIB)
    } else {
        format!("{} GiB", bytes / GIB)
    }
}

/// Truncates a text to its limit and turns it into a single line.
fn cut(text: &mut String) {
    if text.len() > MAX_TEXT_BYTES {
        let end = (0..=MAX_TEXT_BYTES - 3).rev().find(|at| text.is_char_boundary(*at));
        text.truncate(end.unwrap_or(0));
        text.push_str("...");
    }
    if text.contains(char::is_control) {
        *text = text.replace(char::is_control, " ");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: Kind) -> Event {
        let (kind, message, details) = kind.describe();
        Event {
            time_ms: 1_766_000_000_123,
            node: "1".into(),
            incarnation: "5f1c0e6d-0c0b-4f5e-8a9b-7c6d5e4f3a2b".into(),
            boot: 3,
            sequence: 17,
            kind,
            message,
            details,
        }
    }

    fn all_kinds() -> Vec<Kind> {
        let (member, id) = (|| "2".to_owned(), 77);
        let won = |reason, previous_leader, silent_ms| Kind::LeadershipWon {
            term: 4,
            reason,
            previous_leader,
            silent_ms,
        };
        let lost = |reason, leader| Kind::LeadershipLost { term: 4, reason, new_term: 5, leader };
        vec![
            Kind::Started { release: "0.1.0".into() },
            Kind::UncleanStop { last_event_ms: 1_765_999_999_000 },
            Kind::Stopping { reason: "SIGTERM".into() },
            Kind::Stopped,
            Kind::Failed { error: "the disk is gone".into() },
            won(Won::Silence, Some("0".into()), Some(812)),
            won(Won::Transfer, Some("0".into()), None),
            won(Won::NoLeader, None, None),
            lost(Lost::Transfer, Some("2".into())),
            lost(Lost::HigherTerm, None),
            Kind::MemberJoined { member: member(), id },
            Kind::MemberPromoted { member: member(), id },
            Kind::MemberDemoted { member: member(), id },
            Kind::MemberRetired { member: member(), id },
            Kind::MemberSilent { member: member(), silent_ms: 1450 },
            Kind::MemberAnswers { member: member(), silent_ms: 12_340 },
            Kind::SnapshotWritten { bytes: 123_456_789, duration_ms: 340 },
            Kind::SnapshotSent { to: member(), bytes: 123_456, duration_ms: 34 },
            Kind::SnapshotInstalled { bytes: 1234, duration_ms: 3 },
            Kind::SlowSyncs { count: 1, longest_ms: 812 },
            Kind::SlowSyncs { count: 7, longest_ms: 1812 },
            Kind::DiskFull,
            Kind::DiskFreed,
            Kind::DiskHung { member: member() },
            Kind::DiskAnswers { member: member() },
            Kind::RequestsRefused { limit: "in_flight_requests".into(), count: 1 },
            Kind::EvictionStarted { keyspace: "sessions".into() },
            Kind::ClockStepped { by_ms: -3_600_000 },
            Kind::ClockDiffers { ahead_ms: 2500 },
            Kind::Command {
                command: "RetireMember".into(),
                subject: "node 2".into(),
                from: "10.0.0.7:51234".into(),
                outcome: "done".into(),
            },
            Kind::EventsLost { count: 12 },
            Kind::HistoryDamaged { error: "a page has the wrong checksum".into() },
            Kind::KeyspaceLost { keyspace: "jobs".into(), partitions: None },
            Kind::UsableMemoryLowered {
                member: member(),
                memory_limit_bytes: 256 << 20,
                usable_bytes: 105 << 20,
            },
            Kind::MemberDiffers { member: member(), index: 1026, evidence: "digest".into() },
            Kind::QueueEvicted { keyspace: "default".into() },
        ]
    }

    /// The format on disk and for other programs. Lines may only gain fields.
    #[test]
    fn the_json_form_is_stable() {
        let lines: Vec<String> =
            all_kinds().into_iter().map(|kind| event(kind).to_json()).collect();
        let golden = include_str!("golden-v1.jsonl");
        assert_eq!(lines.join("\n"), golden.trim_end());
        for line in golden.lines() {
            let read: Event = serde_json::from_str(line).unwrap();
            assert_eq!(read.to_json(), line);
        }
    }

    #[test]
    fn commands_are_told_in_words() {
        let told = |command: &str, subject: &str, outcome: &str| {
            let (command, subject) = (command.to_owned(), subject.to_owned());
            let (from, outcome) = ("127.0.0.1:50056".to_owned(), outcome.to_owned());
            Kind::Command { command, subject, from, outcome }.message()
        };
        for (message, expected) in [
            (
                told("SetLimits", "to 1073741824 bytes", "done"),
                ": set the total max memory to 1 GiB",
            ),
            (told("SetLimits", "to 0 bytes", "done"), ": remove the total max memory"),
            (told("TransferLeader", "", "done"), ": transfer leadership"),
            (
                told("RetireMember", "node 2", "UNAVAILABLE"),
                " failed (UNAVAILABLE): remove node 2 from the cluster",
            ),
            (told("FLUSHDB", "keyspace default", "done"), ": delete all keys of keyspace default"),
            (told("Later", "x", "done"), ": Later x"),
        ] {
            assert_eq!(message, format!("a command from 127.0.0.1{expected}"));
        }
    }

    #[test]
    fn an_event_from_a_newer_release_can_be_shown() {
        let line = r#"{"time_ms":0,"node":"1","incarnation":"x","boot":1,"sequence":1,"kind":"new","message":"m","more":1}"#;
        let event: Event = serde_json::from_str(line).unwrap();
        assert_eq!(
            (event.message.as_str(), event.time().as_str()),
            ("m", "1970-01-01T00:00:00.000Z")
        );
    }

    #[test]
    fn texts_are_truncated_to_one_line() {
        let event = event(Kind::Failed { error: format!("line 1\nline 2 {}", "ä".repeat(1000)) });
        assert!(event.message.len() <= MAX_TEXT_BYTES && event.message.ends_with("..."));
        assert!(!event.message.contains('\n'));
        assert!(event.details["error"].as_str().unwrap().len() <= MAX_TEXT_BYTES);
    }

    #[test]
    fn any_time_can_be_formatted() {
        for time_ms in [i64::MIN, i64::MAX] {
            assert!(Event { time_ms, ..event(Kind::Stopped) }.time().ends_with('Z'));
        }
    }
}
