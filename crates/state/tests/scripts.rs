//! Golden scripts: the behaviour of the state as data. Each regression gets a file in `scripts/`.
//!
//! Each line is one step, `STEP -> RESULT`, and `#` starts a comment. These steps write:
//!
//! ```text
//! open                               accept client writes
//! set KEY VALUE [if-absent | if-present | if-version N | filling TOKEN] [previous] [ttl MS | keep]
//! del KEY [if-version N] [previous]
//! incr KEY DELTA [initial N] [ttl MS]
//! touch KEY set MS | extend MS | remove [value]
//! hset KEY NAME VALUE ... [if-absent]
//! hdel KEY NAME ...
//! hincr KEY NAME DELTA
//! slice PREFIX [after KEY] [up-to N]
//! txn COMPARE & COMPARE ? STEP & STEP : STEP & STEP
//!     compares: KEY exists, KEY absent, KEY version = N, KEY value < V, LOCK locked TOKEN
//! fill KEY VERSION MS                ask for the right to fill a key
//! lock NAME MS [queue]
//! keep NAME TOKEN MS
//! unlock NAME TOKEN
//! batch STEP ; STEP ; ...            one command
//! entry STEP | STEP | ...            several commands in one log entry
//! keyspace ID STEP                   a step, also a reading one, in another keyspace
//! open-session ID MS
//! close-session ID
//! in SESSION.SEQUENCE.FLOOR STEP     a step with a session identity
//! of TERM STEP                       a step that may take effect only in this term
//! create NAME CAP POLICY
//! change [cap N] [policy P] [evict]
//! drop
//! limits CAP [evict]
//! budget BYTES
//! raise-revision N                   raise the revision to at least N
//! boot NAME RAFT-ID COUNTER NONCE [incarnation BYTE]
//! raise                              raise the feature level to that of this release
//! ```
//!
//! These steps change the machine or the next entries:
//!
//! ```text
//! at N                               set the leader's clock
//! tick                               apply an entry without commands
//! blank                              apply an empty entry
//! members CONFIG / CONFIG            change the membership; a config is ID or ID@NAME, ...
//! recovered ID@NAME                  continue as a cluster of one
//! snapshot                           continue on a machine restored from a snapshot
//! used KEY                           put a hint that the key was read into the next entry
//! ```
//!
//! These steps read:
//!
//! ```text
//! get KEY
//! scan [prefix P] [after K] [reverse]
//! changes REVISION[.CHANGES] [PREFIX] the changes after a position, as a watch gets them
//! holder NAME, filler KEY            who holds a lock, or may fill a key
//! state, retired, boots, members?
//! due N                              whether an entry stamped N would remove anything
//! keyspaces, limits?                 the operator's view; bytes without the overhead of entries
//! ```
//!
//! `''` stands for the empty value.

use std::{fmt::Write as _, fs, ops::Bound, path::Path};

use bytes::Bytes;
use larder_base::{error::Rejection, time::UnixMillis};
use larder_state::{
    AccessHint, Applied, BootRecord, Command, Compare, Condition, ENTRY_OVERHEAD_BYTES,
    FEATURE_LEVEL, Fields, Found, HashEdit, KeyChange, LeaseKind, Machine, MemberNode, Membership,
    Operation, Outcome, Policy, Position, Query, Range, Relation, SessionId, Stamp, Test,
    TouchCondition, Ttl, TtlChange, Txn, TxnOperation, ValueType, Versioned, WatchedRange,
    WriteNumber,
};

use crate::support::{apply_commands, next, restore, sections};

/// A machine, and the content of the next entry's stamp.
struct Script {
    machine: Machine,
    now: i64,
    access_hints: Vec<AccessHint>,
}

#[test]
fn scripts_produce_their_expected_output() {
    let folder = Path::new("tests/scripts");
    let mut files: Vec<_> =
        fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "no scripts in {}", folder.display());
    for file in files {
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        run(&name, &fs::read_to_string(&file).unwrap());
    }
}

fn run(name: &str, text: &str) {
    let mut script = Script { machine: Machine::new(), now: 0, access_hints: Vec::new() };
    for (number, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        let (step, expected) = line.split_once("->").unwrap_or((line, ""));
        let before = script.machine.clone();
        let actual = do_step(&mut script, step.trim());
        let machine = &script.machine;
        assert_eq!(actual, expected.trim(), "{name}:{}: {}", number + 1, step.trim());
        machine.check_invariants();
        assert!(machine.clock() >= before.clock(), "{name}:{}: the clock went back", number + 1);
        assert!(
            machine.revision() >= before.revision(),
            "{name}:{}: the revision went back",
            number + 1
        );
        // Later steps must not change an earlier frozen copy.
        before.check_invariants();
    }
}

fn do_step(script: &mut Script, step: &str) -> String {
    let (keyspace, step) = in_keyspace(step);
    let (word, rest) = step.split_once(' ').unwrap_or((step, ""));
    let machine = &mut script.machine;
    match word {
        "at" => {
            script.now = rest.parse().unwrap();
            String::new()
        }
        "blank" => {
            machine.apply_blank(next(machine));
            String::new()
        }
        "members" => {
            machine.apply_membership(next(machine), membership(rest));
            String::new()
        }
        "recovered" => {
            let (id, name) = rest.split_once('@').unwrap();
            let before = machine.last_applied().unwrap();
            *machine = machine.clone().recovered(name, id.parse().unwrap(), [0; 16]);
            let after = machine.last_applied().unwrap();
            assert_eq!((after.term, after.index), (before.term + 1, before.index + 1));
            assert_eq!(machine.membership().0, Some(after));
            String::new()
        }
        "members?" => {
            let (_, membership) = machine.membership();
            let config = |ids: &Vec<u64>| {
                join(ids.iter().map(|id| format!("{id}@{}", membership.nodes[id].name)), ",")
            };
            join(membership.configs.iter().map(config), " / ")
        }
        "snapshot" => {
            let written = sections(machine);
            let restored = restore(&written).unwrap();
            assert_eq!(sections(&restored), written, "a restored machine writes the same snapshot");
            assert_eq!(restored.state_hash(), machine.state_hash());
            *machine = restored;
            String::new()
        }
        "get" => {
            let query = Query::Get { keyspace, keys: vec![bytes(rest)] };
            match machine.read(&query).found {
                Found::Values { values, .. } => show_value(values[0].as_ref()),
                Found::NoKeyspace => "no-keyspace".into(),
                other => panic!("a get must return values, not {other:?}"),
            }
        }
        "used" => {
            let query = Query::Get { keyspace, keys: vec![bytes(rest)] };
            let Found::Values { access_hints, .. } = machine.read(&query).found else {
                panic!("no such keyspace")
            };
            script.access_hints.extend(access_hints);
            String::new()
        }
        "due" => {
            if machine.is_due(UnixMillis(rest.parse().unwrap())) { "yes" } else { "no" }.into()
        }
        "keyspaces" => join(
            machine.keyspaces().iter().map(|info| {
                let bytes = info.bytes - ENTRY_OVERHEAD_BYTES * info.keys;
                format!(
                    "{}:{} keys {} bytes {} cap {}/{} {:?} evicted {} expired {}",
                    info.id,
                    info.name,
                    info.keys,
                    bytes,
                    info.cap,
                    info.effective_cap,
                    info.policy,
                    info.evictions,
                    info.expirations
                )
            }),
            "; ",
        ),
        "limits?" => {
            let limits = machine.limits();
            format!(
                "cap {} budget {} effective {} sessions {}",
                limits.cap, limits.budget, limits.effective_cap, limits.sessions
            )
        }
        "retired" => join(machine.retired().iter().map(u64::to_string), " "),
        "boots" => {
            let boots = machine.boot_records().iter();
            join(
                boots.map(|(name, b)| {
                    format!("{name}:{}/{}/{}", b.raft_id, b.boot_counter, b.nonce)
                }),
                " ",
            )
        }
        "scan" => scan(machine, keyspace, rest),
        "changes" => changes(machine, keyspace, rest),
        "holder" | "filler" => {
            let kind = if word == "holder" { LeaseKind::Lock } else { LeaseKind::Fill };
            let query = Query::Claim { keyspace, kind, name: bytes(rest) };
            match machine.read(&query).found {
                Found::Claim { claim: Some(claim), .. } => {
                    format!("{} until {}", claim.token, claim.deadline.0)
                }
                Found::Claim { .. } => "nobody".into(),
                other => panic!("a claim is answered with a claim, not {other:?}"),
            }
        }
        "state" => format!(
            "revision {} clock {} keys {} bytes {} {}",
            machine.revision(),
            machine.clock().0,
            machine.keys(),
            machine.bytes() - machine.keys() * ENTRY_OVERHEAD_BYTES,
            if machine.is_open() { "open" } else { "closed" },
        ),
        "tick" => enter(script, vec![]),
        "entry" => {
            let commands = rest.split(" | ").map(|step| {
                let (inner, step) = in_keyspace(step.trim());
                command(keyspace.max(inner), step)
            });
            enter(script, commands.collect())
        }
        _ => enter(script, vec![command(keyspace, step)]),
    }
}

/// Splits a step into its keyspace and the rest.
fn in_keyspace(step: &str) -> (u32, &str) {
    let Some((id, step)) = step.strip_prefix("keyspace ").and_then(|rest| rest.split_once(' '))
    else {
        return (0, step);
    };
    (id.parse().unwrap(), step.trim())
}

fn enter(script: &mut Script, commands: Vec<Command>) -> String {
    let access_hints = std::mem::take(&mut script.access_hints);
    let stamp = Stamp { now: UnixMillis(script.now), access_hints };
    join(apply_commands(&mut script.machine, stamp, commands).iter().map(show_applied), " | ")
}

fn changes(machine: &Machine, keyspace: u32, words: &str) -> String {
    let (after, prefix) = words.split_once(' ').unwrap_or((words, ""));
    let after = match after.split_once('.') {
        Some((revision, changes)) => {
            Position { revision: revision.parse().unwrap(), changes: changes.parse().unwrap() }
        }
        None => Position::after(after.parse().unwrap()),
    };
    let prefix = Bytes::copy_from_slice(prefix.as_bytes());
    let range = WatchedRange { keyspace, prefix, ..WatchedRange::default() };
    let (changes, end) =
        match machine.read(&Query::Changes { ranges: [range].into(), after: Some(after) }).found {
            Found::Changes { changes, position, .. } => (changes, position),
            Found::Compacted { oldest } => return format!("compacted to {oldest}"),
            other => return format!("{other:?}"),
        };
    let value = |found: Option<Versioned>| {
        found.map_or("-".into(), |found| text(&found.value.contiguous()))
    };
    let show = |change: &KeyChange| {
        let Position { revision, changes } = change.position();
        let (key, before, after) =
            (text(change.key()), value(change.before()), value(change.after()));
        format!("{:?} {key} {before}>{after} @{revision}.{changes}", change.cause())
    };
    let shown = changes.iter().map(show).chain([format!("to {}", end.revision)]);
    join(shown, ", ").to_lowercase()
}

fn scan(machine: &Machine, keyspace: u32, words: &str) -> String {
    let mut words = words.split_whitespace();
    let (mut prefix, mut after, mut reverse) = ("", "", false);
    while let Some(word) = words.next() {
        match word {
            "prefix" => prefix = words.next().unwrap(),
            "after" => after = words.next().unwrap(),
            "reverse" => reverse = true,
            word => panic!("scan does not know {word}"),
        }
    }
    let Found::View(view) = machine.read(&Query::Scan { keyspace }).found else {
        panic!("a scan is answered with a view")
    };
    let start = if after.is_empty() { Bound::Unbounded } else { Bound::Excluded(after.as_bytes()) };
    let range = Range { prefix: prefix.as_bytes(), start, end: Bound::Unbounded };
    let mut found: Vec<_> = view
        .range(range)
        .map(|entry| format!("{}={}", text(entry.key()), show_value(Some(&entry.versioned()))))
        .collect();
    let backwards: Vec<_> = view.range(range).rev().map(|entry| text(entry.key())).collect();
    assert_eq!(backwards.len(), found.len());
    if reverse {
        found.reverse();
        assert!(
            found.iter().zip(&backwards).all(|(entry, key)| entry.starts_with(&format!("{key}=")))
        );
    }
    found.join(" ")
}

fn command(keyspace: u32, step: &str) -> Command {
    let step = step.trim();
    if let Some((term, step)) = step.strip_prefix("of ").and_then(|rest| rest.split_once(' ')) {
        let number = WriteNumber { start: 7, number: 1, term: term.parse().unwrap() };
        return Command { number: Some(number), ..command(keyspace, step) };
    }
    let Some((identity, step)) = step.strip_prefix("in ").and_then(|rest| rest.split_once(' '))
    else {
        return Command { keyspace, ..Command::new(operation(step)) };
    };
    let numbers: Vec<u64> = identity.split('.').map(|number| number.parse().unwrap()).collect();
    let [session, sequence, first_unacknowledged] = numbers[..] else {
        panic!("three numbers in {identity}")
    };
    let session = Some(SessionId { session, sequence, first_unacknowledged });
    Command { keyspace, session, ..Command::new(operation(step)) }
}

fn transaction(step: &str) -> Txn {
    let (compares, branches) = step.split_once('?').unwrap();
    let (then, otherwise) = branches.split_once(':').unwrap_or((branches, ""));
    let parts = |text: &str| -> Vec<String> {
        text.split('&').map(|part| part.trim().to_owned()).filter(|part| !part.is_empty()).collect()
    };
    let compare = |text: &String| {
        let words: Vec<&str> = text.split_whitespace().collect();
        let relation = |word: &str| match word {
            "=" => Relation::Equal,
            "!=" => Relation::NotEqual,
            "<" => Relation::Less,
            ">" => Relation::Greater,
            other => panic!("{other} is no relation"),
        };
        let test = match words[1..] {
            ["exists"] => Test::Exists(true),
            ["absent"] => Test::Exists(false),
            ["version", how, version] => Test::Version(relation(how), version.parse().unwrap()),
            ["locked", token] => Test::Locked(token.parse().unwrap()),
            ["value", how, value] => Test::Value(relation(how), bytes(value)),
            _ => panic!("{text} is no compare"),
        };
        Compare { key: bytes(words[0]), test }
    };
    let branch = |text: &str| {
        let operation = |step: &String| match step.strip_prefix("get ") {
            Some(key) => TxnOperation::Get(bytes(key)),
            None => TxnOperation::Write(operation(step)),
        };
        parts(text).iter().map(operation).collect()
    };
    Txn {
        hashed_reads: None,
        staged: None,
        messages: None,
        compares: parts(compares).iter().map(compare).collect(),
        then: branch(then),
        otherwise: branch(otherwise),
        independent: false,
    }
}

fn policy(word: &str) -> Policy {
    match word {
        "noeviction" => Policy::NoEviction,
        "allkeys" => Policy::AllKeys,
        "volatile" => Policy::Volatile,
        "volatile-ttl" => Policy::VolatileTtl,
        other => panic!("{other} is no policy"),
    }
}

fn operation(step: &str) -> Operation {
    let step = step.trim();
    if let Some(steps) = step.strip_prefix("batch ") {
        return Operation::Batch(steps.split(" ; ").map(operation).collect());
    }
    if let Some(txn) = step.strip_prefix("txn ") {
        return Operation::Txn(transaction(txn));
    }
    let mut words = step.split_whitespace();
    let mut word = || words.next().unwrap_or_else(|| panic!("a word is missing in: {step}"));
    let number = |word: &str| word.parse::<u64>().unwrap();
    let verb = word();
    match verb {
        "open" => return Operation::Open,
        "raise" => return Operation::RaiseLevel(FEATURE_LEVEL),
        "raise-revision" => return Operation::RaiseRevision(number(word())),
        "drop" => return Operation::DropKeyspace,
        "budget" => return Operation::SetBudget(number(word())),
        "open-session" => {
            return Operation::OpenSession { session: number(word()), idle_ms: number(word()) };
        }
        "close-session" => return Operation::CloseSession { session: number(word()) },
        "create" => {
            return Operation::CreateKeyspace {
                name: word().into(),
                cap: number(word()),
                policy: policy(word()),
            };
        }
        "limits" => {
            return Operation::SetLimits { cap: number(word()), evict: step.ends_with(" evict") };
        }
        "change" => {
            let (mut cap, mut new_policy, mut evict) = (None, None, false);
            while let Some(option) = words.next() {
                match option {
                    "cap" => cap = words.next().map(number),
                    "policy" => new_policy = words.next().map(policy),
                    "evict" => evict = true,
                    other => panic!("change does not know {other}"),
                }
            }
            return Operation::SetKeyspace { cap, policy: new_policy, evict };
        }
        "slice" => {
            let prefix = bytes(word());
            let (mut after, mut up_to) = (Bytes::new(), 0);
            while let Some(option) = words.next() {
                match option {
                    "after" => after = bytes(words.next().unwrap()),
                    "up-to" => up_to = number(words.next().unwrap()),
                    other => panic!("slice does not know {other}"),
                }
            }
            return Operation::DeleteSlice { prefix, after, up_to };
        }
        "touch" => {
            let key = bytes(word());
            let change = match word() {
                "set" => TtlChange::Set(number(word())),
                "extend" => TtlChange::Extend(number(word())),
                "remove" => TtlChange::Remove,
                "at" => TtlChange::At(UnixMillis(number(word()) as i64)),
                other => panic!("touch does not know {other}"),
            };
            let (mut condition, mut return_value) = (TouchCondition::None, false);
            for option in words {
                match option {
                    "value" => return_value = true,
                    "if-lasting" => condition = TouchCondition::IfLasting,
                    "if-expiring" => condition = TouchCondition::IfExpiring,
                    "if-later" => condition = TouchCondition::IfLater,
                    "if-earlier" => condition = TouchCondition::IfEarlier,
                    "if-expiring-and-earlier" => condition = TouchCondition::IfExpiringAndEarlier,
                    other => panic!("touch does not know {other}"),
                }
            }
            return Operation::Touch { key, change, condition, return_value };
        }
        "hset" | "hdel" | "hincr" => {
            let key = bytes(word());
            let rest: Vec<&str> = words.filter(|word| *word != "if-absent").collect();
            let fields = rest.chunks(2).map(|pair| (bytes(pair[0]), bytes(pair[pair.len() - 1])));
            let edit = match verb {
                "hset" => HashEdit::Set {
                    fields: fields.collect(),
                    if_absent: step.contains("if-absent"),
                },
                "hdel" => HashEdit::Delete(rest.iter().map(|name| bytes(name)).collect()),
                _ => HashEdit::Increment { field: bytes(rest[0]), delta: rest[1].parse().unwrap() },
            };
            return Operation::EditHash { key, edit };
        }
        "fill" => {
            let (key, version, ttl_ms) = (bytes(word()), number(word()), number(word()));
            return Operation::ClaimFill { key, version, ttl_ms };
        }
        "keep-fill" => {
            let (key, token) = (bytes(word()), number(word()));
            return Operation::KeepFill { key, token, ttl_ms: words.next().map(number) };
        }
        "lock" => {
            let (name, ttl_ms) = (bytes(word()), number(word()));
            return Operation::Lock { name, ttl_ms, queue: words.next() == Some("queue") };
        }
        "keep" => {
            let (name, token, ttl_ms) = (bytes(word()), number(word()), number(word()));
            return Operation::KeepLock { name, token, ttl_ms };
        }
        "unlock" => return Operation::Unlock { name: bytes(word()), token: number(word()) },
        "boot" => {
            let name = word().to_owned();
            let (raft_id, boot_counter, nonce) = (number(word()), number(word()), number(word()));
            let incarnation = [words.nth(1).map_or(0, |byte| byte.parse().unwrap()); 16];
            return Operation::RecordBoot {
                member: name,
                boot: BootRecord { raft_id, incarnation, boot_counter, nonce },
            };
        }
        _ => {}
    }
    let key = bytes(word());
    let argument = if verb == "del" { "" } else { word() };
    let (mut condition, mut if_version, mut initial, mut return_previous) =
        (Condition::None, None, 0, false);
    let mut ttl = Ttl::Never;
    while let Some(option) = words.next() {
        match option {
            "if-absent" => condition = Condition::IfAbsent,
            "if-present" => condition = Condition::IfPresent,
            "filling" => condition = Condition::IfFilling(number(words.next().unwrap())),
            "if-version" => if_version = Some(words.next().unwrap().parse().unwrap()),
            "initial" => initial = words.next().unwrap().parse().unwrap(),
            "previous" => return_previous = true,
            "ttl" => ttl = Ttl::After(words.next().unwrap().parse().unwrap()),
            "keep" => ttl = Ttl::Keep,
            option => panic!("unknown option {option} in: {step}"),
        }
    }
    match verb {
        "set" => {
            let condition = if_version.map_or(condition, Condition::IfVersion);
            Operation::Set {
                key,
                value: bytes(argument),
                condition,
                ttl,
                value_type: ValueType::String,
                return_previous,
            }
        }
        "del" => Operation::Delete { key, if_version, return_previous },
        "incr" => {
            let ttl_ms = if let Ttl::After(ms) = ttl { Some(ms) } else { None };
            Operation::Increment { key, delta: argument.parse().unwrap(), initial, ttl_ms }
        }
        verb => panic!("unknown step {verb}"),
    }
}

fn membership(text: &str) -> Membership {
    // An id with its name.
    let member = |text: &str| {
        let (id, name) = text.trim().split_once('@').unwrap_or((text.trim(), text.trim()));
        (id.parse().unwrap(), name.to_owned())
    };
    let configs: Vec<Vec<(u64, String)>> =
        text.split('/').map(|ids| ids.split(',').map(member).collect()).collect();
    let nodes = configs.iter().flatten().map(|(id, name)| {
        let node = MemberNode { name: name.clone(), incarnation: [0; 16] };
        (*id, node)
    });
    let nodes = nodes.collect();
    let configs = configs.iter().map(|config| config.iter().map(|(id, _)| *id).collect()).collect();
    Membership { nodes, configs }
}

fn show_applied(applied: &Applied) -> String {
    show_outcome(&applied.outcome)
}

fn show_outcome(outcome: &Outcome) -> String {
    let with = |mut text: String, previous: &Option<Versioned>| {
        if let Some(previous) = previous {
            let _ = write!(text, " was {}", show_value(Some(previous)));
        }
        text
    };
    match outcome {
        Outcome::Set { version, previous } => with(format!("version {version}"), previous),
        Outcome::Deleted { existed: true, previous } => with("deleted".into(), previous),
        Outcome::Deleted { existed: false, previous } => with("missing".into(), previous),
        Outcome::Incremented { value, version } => format!("{value} version {version}"),
        Outcome::Batch(outcomes) => join(outcomes.iter().map(show_outcome), " ; "),
        Outcome::Opened => "opened".into(),
        Outcome::BootRecorded { accepted: true } => "recorded".into(),
        Outcome::BootRecorded { accepted: false } => "refused".into(),
        Outcome::Rejected(Rejection::ConditionFailed { current: Some(version) }) => {
            format!("failed {version}")
        }
        Outcome::Rejected(Rejection::ConditionFailed { current: None }) => "failed missing".into(),
        Outcome::Rejected(Rejection::NotANumber) => "not-a-number".into(),
        Outcome::Rejected(Rejection::OutOfRange) => "out-of-range".into(),
        Outcome::Rejected(Rejection::Txn { index, rejection }) => {
            format!("{index}: {}", show_outcome(&Outcome::Rejected((**rejection).clone())))
        }
        Outcome::Rejected(rejection) => rejection.reason().to_lowercase().replace('_', "-"),
        Outcome::Touched { existed: false, .. } => "missing".into(),
        Outcome::Touched { deadline, value, .. } => {
            let until = deadline.map_or("lasts".into(), |deadline| format!("until {}", deadline.0));
            with(until, value)
        }
        Outcome::Txn { succeeded, results } => {
            let branch = if *succeeded { "then" } else { "else" };
            join([branch.to_owned()].into_iter().chain(results.iter().map(show_outcome)), " & ")
        }
        Outcome::Got(found) => show_value(found.as_ref()),
        Outcome::SliceDeleted { deleted, next, up_to } => {
            let next = next.as_ref().map_or(String::new(), |next| format!(" next {}", text(next)));
            format!("deleted {deleted} up-to {up_to}{next}")
        }
        Outcome::SessionOpened { session } => format!("session {session}"),
        Outcome::KeyspaceCreated { id } => format!("keyspace {id}"),
        Outcome::Done => "done".into(),
        Outcome::Claimed { token, held: true } => format!("has {token}"),
        Outcome::Claimed { token, held: false } => format!("waits {token}"),
        Outcome::HashEdited { result } => format!("edited {result}"),
        Outcome::Collection(picked) => {
            let numbers =
                picked.numbers.iter().map(|one| one.map_or("-".into(), |one| one.to_string()));
            join(numbers.chain(picked.elements.iter().map(|(element, _)| text(element))), " ")
        }
    }
}

fn show_value(entry: Option<&Versioned>) -> String {
    entry.map_or("missing".into(), |entry| {
        let until = entry.deadline.map_or(String::new(), |deadline| format!("!{}", deadline.0));
        let value = match entry.value_type {
            ValueType::String => text(&entry.value.contiguous()),
            ValueType::Set
            | ValueType::SortedSet
            | ValueType::List
            | ValueType::LargeHash
            | ValueType::Stream => {
                let count = entry.summary().map_or(0, |summary| summary.count);
                format!("{:?} of {count}", entry.value_type)
            }
            ValueType::Hash => join(
                Fields::new(&entry.value.contiguous())
                    .map(|field| format!("{}={}", text(field.name), text(field.value))),
                ",",
            ),
        };
        format!("{value}@{}{until}", entry.version)
    })
}

fn bytes(word: &str) -> Bytes {
    Bytes::copy_from_slice(if word == "''" { b"" } else { word.as_bytes() })
}

fn text(bytes: &[u8]) -> String {
    if bytes.is_empty() { "''".into() } else { String::from_utf8_lossy(bytes).into_owned() }
}

fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.collect::<Vec<_>>().join(separator)
}
