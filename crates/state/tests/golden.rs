//! Golden bytes: every release must read version 1 of every record.
//!
//! Each line of a golden file is a name and the record in hexadecimal. These lines never change; a
//! new version gets a new file. If a line is missing, the failing test prints it.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use larder_base::{
    error::{Bounded, Rejection},
    time::UnixMillis,
};
use larder_state::{
    Applied, CollectionQuery, CollectionResult, Command, Compare, Condition, Edit, Elements, End,
    EntryId, Event, Fields, HashEdit, HashedReadSet, LoggedAnswer, Machine, Membership, Operation,
    Outcome, Policy, Relation, Relocation, Score, ScoreRule, SessionId, Span, Stamp,
    StreamMetadata, StringPart, Summary, Take, Test, TouchCondition, Ttl, TtlChange, Txn,
    TxnOperation, ValueType, Versioned, Wanted, WriteNumber, codec,
};

use crate::support::{
    apply, apply_commands, boot, next, open_machine, restore, sections, set, set_if, stamp,
    three_voters,
};

const CODEC: &str = include_str!("golden/codec-v1.txt");
const SNAPSHOT: &str = include_str!("golden/snapshot-v1.txt");
const SNAPSHOT_FULL: &str = include_str!("golden/snapshot-full-v1.txt");
const SNAPSHOT_ELEMENTS: &str = include_str!("golden/snapshot-elements-v1.txt");
const SNAPSHOT_FIELDS: &str = include_str!("golden/snapshot-fields-v1.txt");
const SNAPSHOT_MEMBERS: &str = include_str!("golden/snapshot-members-v1.txt");

/// The golden records by name.
pub(crate) fn records() -> BTreeMap<String, Bytes> {
    parse(CODEC)
}

pub(crate) fn parse(file: &str) -> BTreeMap<String, Bytes> {
    let lines = file.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| {
            let (name, digits) = line.split_once(' ').unwrap();
            let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
            (name.to_owned(), (0..digits.len()).step_by(2).map(byte).collect())
        })
        .collect()
}

fn line(name: &str, bytes: &[u8]) -> String {
    let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{name} {digits}")
}

fn commands() -> Vec<(&'static str, Command)> {
    let session = SessionId { session: 300, sequence: 2, first_unacknowledged: 1 };
    let all = Operation::Set {
        key: Bytes::from_static(b"key"),
        value: Bytes::from_static(b"value"),
        condition: Condition::IfVersion(1000),
        ttl: Ttl::After(60_000),
        value_type: ValueType::String,
        return_previous: true,
    };
    let delete = |if_version, return_previous| Operation::Delete {
        key: Bytes::from_static(b"key"),
        if_version,
        return_previous,
    };
    let increment = |delta, initial, ttl_ms| Operation::Increment {
        key: Bytes::from_static(b"n"),
        delta,
        initial,
        ttl_ms,
    };
    let number = WriteNumber { start: 0x0123_4567_89ab_cdef, number: 300, term: 7 };
    let hashed_reads = HashedReadSet {
        since: 300,
        from: UnixMillis(1_700_000_000_000),
        until: Some(UnixMillis(1_700_000_000_001)),
        keys: vec![1, u64::MAX],
    };
    let then = vec![TxnOperation::Write(set("b", "2"))];
    let dependent = Txn { then, hashed_reads: Some(hashed_reads), ..Txn::default() };
    let hashed_reads = HashedReadSet { since: 1, from: UnixMillis(0), until: None, keys: vec![] };
    let publishing = |messages| {
        let (hashed_reads, messages) = (Some(hashed_reads.clone()), Some(Box::new(messages)));
        Command::new(Operation::Txn(Txn { hashed_reads, messages, ..Txn::default() }))
    };
    let news = larder_state::Published::copied(b"news", b"hello");
    let logged = publishing(larder_state::Messages::Logged(vec![news.clone()]));
    let deferred = publishing(larder_state::Messages::Deferred);
    let staged = Txn { hashed_reads: Some(hashed_reads), staged: Some(300), ..Txn::default() };
    let operation = codec::encode_txn_operation(&TxnOperation::Write(set("b", "2")));
    let stage = Operation::Stage { id: 300, operations: vec![operation] };
    let test = Test::Untouched { version: 7, deadline: Some(UnixMillis(9)), since: 300 };
    let named = Operation::Named { event: Event::Restore, write: Box::new(set("b", "2")) };
    let (compares, then) =
        (vec![Compare { key: "a".into(), test }], vec![TxnOperation::Write(named)]);
    let watched = Operation::Txn(Txn { compares, then, ..Txn::default() });
    let write = Box::new(delete(None, false));
    let then = vec![TxnOperation::Write(Operation::Named { event: Event::Renewed, write })];
    let mut all = vec![
        ("command-txn-watched-named", Command::new(watched)),
        ("command-txn-renewed", Command::new(Operation::Txn(Txn { then, ..Txn::default() }))),
        ("command-set", Command::new(set("key", "value"))),
        ("command-set-empty", Command::new(set("k", ""))),
        ("command-set-if-absent", Command::new(set_if("k", "v", Condition::IfAbsent))),
        ("command-set-if-present", Command::new(set_if("k", "v", Condition::IfPresent))),
        ("command-set-all", Command { keyspace: 7, session: Some(session), ..Command::new(all) }),
        ("command-delete", Command::new(delete(None, false))),
        ("command-delete-all", Command::new(delete(Some(u64::MAX), true))),
        ("command-increment", Command::new(increment(1, 0, None))),
        ("command-increment-all", Command::new(increment(i64::MIN, -1, Some(1)))),
        (
            "command-batch",
            Command::new(Operation::Batch(vec![
                set("a", "1"),
                delete(None, false),
                increment(-2, 5, None),
            ])),
        ),
        ("command-txn-messages", logged),
        ("command-txn-deferred-messages", deferred),
        ("command-publish", Command::new(Operation::Publish(vec![news]))),
        ("command-numbered", Command { number: Some(number), ..Command::new(set("k", "v")) }),
        ("command-restored", Command { restored_metadata: 300, ..Command::new(set("k", "v")) }),
        (
            "command-answered",
            Command {
                answers: vec![
                    LoggedAnswer { start: 5, number: 300, answer: Bytes::from_static(b"reply") },
                    LoggedAnswer { start: u64::MAX, number: 1, answer: Bytes::new() },
                ],
                ..Command::new(set("k", "v"))
            },
        ),
        (
            "command-batch-txn",
            Command::new(Operation::Batch(vec![
                set("a", "1"),
                Operation::Txn(Txn {
                    then: vec![TxnOperation::Write(set("b", "2"))],
                    independent: true,
                    ..Txn::default()
                }),
            ])),
        ),
        ("command-txn-dependent", Command::new(Operation::Txn(dependent))),
        ("command-txn-staged", Command::new(Operation::Txn(staged))),
        ("command-stage", Command::new(stage)),
        ("command-open", Command::new(Operation::Open)),
        ("command-record-boot", Command::new(boot("2", 300, 7, 0x0123_4567_89ab_cdef))),
    ];
    all.extend(commands_of_a_keyspace());
    all
}

fn applied() -> Vec<(&'static str, Applied)> {
    let previous = |deadline: Option<i64>| {
        Some(Versioned {
            value: Bytes::from_static(b"old").into(),
            version: 3,
            value_type: ValueType::String,
            deadline: deadline.map(UnixMillis),
        })
    };
    let failed = |current| Outcome::Rejected(Rejection::ConditionFailed { current });
    let batch = Outcome::Batch(vec![
        Outcome::Set { version: 4, previous: None },
        Outcome::Rejected(Rejection::NotANumber),
        Outcome::Deleted { existed: true, previous: previous(None) },
    ]);
    let mut all = vec![
        ("applied-set", Outcome::Set { version: 4, previous: None }),
        ("applied-set-previous", Outcome::Set { version: 4, previous: previous(Some(-1)) }),
        ("applied-deleted", Outcome::Deleted { existed: true, previous: None }),
        ("applied-deleted-previous", Outcome::Deleted { existed: true, previous: previous(None) }),
        ("applied-deleted-missing", Outcome::Deleted { existed: false, previous: None }),
        ("applied-incremented", Outcome::Incremented { value: -5, version: 4 }),
        ("applied-batch", batch),
        (
            "applied-batch-txn",
            Outcome::Batch(vec![Outcome::Txn { succeeded: true, results: vec![Outcome::Done] }]),
        ),
        ("applied-opened", Outcome::Opened),
        ("applied-boot-recorded", Outcome::BootRecorded { accepted: true }),
        ("applied-boot-refused", Outcome::BootRecorded { accepted: false }),
        ("applied-rejected-exists", failed(Some(3))),
        ("applied-rejected-missing", failed(None)),
        ("applied-rejected-number", Outcome::Rejected(Rejection::NotANumber)),
        ("applied-rejected-range", Outcome::Rejected(Rejection::OutOfRange)),
        ("applied-rejected-gate", Outcome::Rejected(Rejection::NotOpen)),
    ];
    all.extend(further_outcomes());
    all.into_iter()
        .map(|(name, outcome)| {
            (name, Applied { revision: 400, clock: UnixMillis(1_700_000_000_000), outcome })
        })
        .collect()
}

fn entries() -> Vec<(&'static str, Stamp, Vec<Command>)> {
    let stamp = Stamp { now: UnixMillis(1_700_000_000_000), access_hints: vec![1, u64::MAX] };
    vec![
        ("entry-empty", Stamp::default(), vec![]),
        (
            "entry-before-1970",
            Stamp { now: UnixMillis(-1), access_hints: vec![] },
            vec![Command::new(Operation::Open)],
        ),
        ("entry-all", stamp, vec![Command::new(set("a", "1")), Command::new(set("b", "2"))]),
    ]
}

fn memberships() -> Vec<(&'static str, Membership)> {
    let one = three_voters();
    let joint = Membership { configs: vec![vec![5, 9], vec![9, 300]], ..one.clone() };
    vec![
        ("membership-none", Membership::default()),
        ("membership-one", one),
        ("membership-joint", joint),
    ]
}

fn commands_of_a_keyspace() -> Vec<(&'static str, Command)> {
    let key = Bytes::from_static(b"key");
    let touch = |change, return_value| Operation::Touch {
        key: key.clone(),
        change,
        condition: TouchCondition::None,
        return_value,
    };
    let compare = |test| Compare { key: key.clone(), test };
    let txn = Txn {
        hashed_reads: None,
        staged: None,
        messages: None,
        compares: vec![
            compare(Test::Exists(true)),
            compare(Test::Exists(false)),
            compare(Test::Version(Relation::Equal, 300)),
            compare(Test::Version(Relation::NotEqual, 0)),
            compare(Test::Value(Relation::Less, Bytes::from_static(b"v"))),
            compare(Test::Value(Relation::Greater, Bytes::new())),
        ],
        then: vec![TxnOperation::Get(key.clone()), TxnOperation::Write(set("a", "1"))],
        otherwise: vec![TxnOperation::Write(touch(TtlChange::Remove, false))],
        independent: false,
    };
    let unchanged = |deadline| compare(Test::Unchanged { version: 300, deadline });
    let independent = Txn {
        compares: vec![unchanged(None), unchanged(Some(UnixMillis(-1)))],
        then: vec![TxnOperation::Get(key.clone())],
        independent: true,
        ..Txn::default()
    };
    let set_at = Operation::Set {
        key: key.clone(),
        value: Bytes::new(),
        condition: Condition::None,
        ttl: Ttl::At(UnixMillis(1000)),
        value_type: ValueType::String,
        return_previous: false,
    };
    let touch_if = Operation::Touch {
        key: key.clone(),
        change: TtlChange::At(UnixMillis(1000)),
        condition: TouchCondition::IfExpiringAndEarlier,
        return_value: true,
    };
    let keep = Operation::Set {
        key: key.clone(),
        value: Bytes::from_static(b"v"),
        condition: Condition::None,
        ttl: Ttl::Keep,
        value_type: ValueType::String,
        return_previous: true,
    };
    let fields = [(key.clone(), Bytes::from_static(b"v")), (Bytes::new(), Bytes::new())];
    let set_hash = Operation::Set {
        key: key.clone(),
        value: Fields::pack(fields.iter().map(|(name, value)| (&name[..], &value[..]))),
        value_type: ValueType::Hash,
        condition: Condition::None,
        ttl: Ttl::Never,
        return_previous: false,
    };
    let edit = |edit| Operation::EditHash { key: key.clone(), edit };
    let slice = |after: &'static [u8], up_to| Operation::DeleteSlice {
        prefix: Bytes::from_static(b"user:"),
        after: Bytes::from_static(after),
        up_to,
    };
    let create =
        |name: &str, policy| Operation::CreateKeyspace { name: name.into(), cap: 1 << 30, policy };
    let change = |cap, policy, evict| Operation::SetKeyspace { cap, policy, evict };
    let claim_fill = Operation::ClaimFill { key: key.clone(), version: 300, ttl_ms: 1000 };
    let keep_fill = |ttl_ms| Operation::KeepFill { key: key.clone(), token: 300, ttl_ms };
    let lock = |queue| Operation::Lock { name: key.clone(), ttl_ms: 1000, queue };
    let keep_lock = Operation::KeepLock { name: key.clone(), token: 300, ttl_ms: 1000 };
    let locked = Txn { compares: vec![compare(Test::Locked(300))], ..Txn::default() };
    let all = vec![
        ("command-set-keep-ttl", keep),
        ("command-set-hash", set_hash),
        ("command-edit-set", edit(HashEdit::Set { fields: fields.to_vec(), if_absent: false })),
        ("command-edit-set-if-absent", edit(HashEdit::Set { fields: vec![], if_absent: true })),
        ("command-edit-delete", edit(HashEdit::Delete(vec![key.clone(), Bytes::new()]))),
        ("command-edit-increment", edit(HashEdit::Increment { field: key.clone(), delta: -300 })),
        (
            "command-edit-put",
            edit(HashEdit::Put(vec![
                (key.clone(), Some("1".into()), Ttl::After(300)),
                ("other".into(), None, Ttl::At(UnixMillis(-300))),
                (Bytes::new(), Some(Bytes::new()), Ttl::Never),
                (key.clone(), None, Ttl::Keep),
            ])),
        ),
        ("command-touch-set", touch(TtlChange::Set(300), true)),
        ("command-touch-extend", touch(TtlChange::Extend(1), false)),
        ("command-touch-remove", touch(TtlChange::Remove, true)),
        ("command-batch-touch", Operation::Batch(vec![touch(TtlChange::Set(1), false)])),
        ("command-txn", Operation::Txn(txn)),
        ("command-txn-least", Operation::Txn(Txn::default())),
        ("command-txn-independent", Operation::Txn(independent)),
        ("command-set-at", set_at),
        ("command-touch-if", touch_if),
        ("command-fill", claim_fill),
        ("command-keep-fill", keep_fill(Some(1000))),
        ("command-end-fill", keep_fill(None)),
        ("command-set-filling", set_if("key", "v", Condition::IfFilling(300))),
        ("command-lock", lock(false)),
        ("command-lock-queue", lock(true)),
        ("command-keep-lock", keep_lock),
        ("command-unlock", Operation::Unlock { name: key.clone(), token: 300 }),
        ("command-txn-locked", Operation::Txn(locked)),
        ("command-slice-first", slice(b"", 0)),
        ("command-slice-next", slice(b"user:7", 1000)),
        ("command-open-session", Operation::OpenSession { session: 1 << 63, idle_ms: 600_000 }),
        ("command-close-session", Operation::CloseSession { session: 300 }),
        ("command-create-keyspace", create("web.sessions", Policy::VolatileTtl)),
        ("command-create-keyspace-noeviction", create("k", Policy::NoEviction)),
        ("command-set-keyspace-all", change(Some(1 << 20), Some(Policy::Volatile), true)),
        ("command-set-keyspace-least", change(None, None, false)),
        ("command-drop-keyspace", Operation::DropKeyspace),
        ("command-set-limits", Operation::SetLimits { cap: 1 << 34, evict: true }),
        ("command-set-budget", Operation::SetBudget(1 << 33)),
        ("command-raise-level", Operation::RaiseLevel(2)),
        ("command-raise-revision", Operation::RaiseRevision(1 << 40)),
        (
            "command-patch",
            Operation::Patch {
                key: "key".into(),
                parts: vec![
                    StringPart { at: 300, bytes: "ab".into() },
                    StringPart { at: 0, bytes: "c".into() },
                ],
            },
        ),
        ("command-evict", Operation::Evict { keyspace: 2, free: 300, spared: vec![1, 1 << 31] }),
        ("command-trim-history", Operation::TrimHistory(1 << 40)),
        ("command-set-surcharge", Operation::SetSurcharge { keyspace: 1, bytes: 300 }),
        ("command-set-value-limit", Operation::SetValueLimit(8 << 20)),
        (
            "command-piece",
            Operation::Piece { id: 7, at: 0, length: 300, memory: 9, bytes: "ab".into() },
        ),
        ("command-assemble", Operation::Assemble { id: 7, length: 300 }),
    ];
    let all = all.into_iter().chain(on_elements());
    all.into_iter()
        .map(|(name, operation)| (name, Command { keyspace: 300, ..Command::new(operation) }))
        .collect()
}

/// Operations on sets, sorted sets and lists.
fn on_elements() -> Vec<(&'static str, Operation)> {
    let how = Relocation::Overwrite;
    let (key, other) = (Bytes::from_static(b"key"), Bytes::from_static(b"other"));
    let (low, high) = (Score::new(-1.5).unwrap(), Score::MAX);
    let edit = |value_type, edit| Operation::Edit { key: key.clone(), value_type, edit };
    let of_set = |one| edit(ValueType::Set, one);
    let of_sorted_set = |one| edit(ValueType::SortedSet, one);
    let of_list = |one| edit(ValueType::List, one);
    let rule = |bits: u8| ScoreRule {
        if_absent: bits & 1 != 0,
        if_present: bits & 2 != 0,
        if_higher: bits & 4 != 0,
        if_lower: bits & 8 != 0,
    };
    let by_name = Span::Names(Bound::Excluded(key.clone()), Bound::Unbounded);
    let by_score = Span::Scores(Bound::Included(low), Bound::Excluded(high));
    let take = |value_type, take| Operation::Take { key: key.clone(), value_type, take };
    let any = Take { from: None, count: 300, seed: 1 << 60, most_bytes: 1000, to: None };
    let moved = Take {
        from: Some(End::Last),
        count: 1,
        seed: 0,
        most_bytes: 1000,
        to: Some((other.clone(), End::First)),
    };
    let look = |value_type, wanted| {
        TxnOperation::Query(key.clone(), CollectionQuery { value_type, wanted })
    };
    let all = || Span::ALL;
    let looks = vec![
        look(ValueType::Set, Wanted::Count(all())),
        look(
            ValueType::List,
            Wanted::Elements { span: all(), backwards: true, skip: 1, most: 300 },
        ),
        look(ValueType::SortedSet, Wanted::Scores(vec![key.clone(), other.clone()])),
        look(ValueType::SortedSet, Wanted::Rank { member: key.clone(), backwards: false }),
        look(
            ValueType::List,
            Wanted::Find { element: key.clone(), from: -1, most: 2, compared: 300 },
        ),
        look(ValueType::Set, Wanted::Random { seed: 300, count: 2, repeats: true }),
        look(ValueType::Set, Wanted::Scan { from: 300, count: 10 }),
    ];
    let fields = vec![look(ValueType::Hash, Wanted::Fields(vec![key.clone(), Bytes::new()]))];
    let deadlines = look(ValueType::Hash, Wanted::Deadlines(vec![key.clone(), Bytes::new()]));
    let test = Test::Fields(vec![(key.clone(), Some(other.clone())), (Bytes::new(), None)]);
    let compares = vec![Compare { key: key.clone(), test }];
    let field = Fields::pack([(&key[..], &other[..])]);
    let large_hash = Operation::Set {
        key: key.clone(),
        value: Elements::pack_all(ValueType::LargeHash, [(&field[..], low)]),
        value_type: ValueType::LargeHash,
        condition: Condition::None,
        ttl: Ttl::Never,
        return_previous: false,
    };
    let elements = [(&b"a"[..], low), (&b"b"[..], high)];
    let set = |value_type| Operation::Set {
        key: key.clone(),
        value: Elements::pack_all(value_type, elements),
        value_type,
        condition: Condition::None,
        ttl: Ttl::Never,
        return_previous: false,
    };
    let entry = EntryId { ms: 1_526_919_030_474, number: 55 }.entry([(&b"a"[..], &b"1"[..])]);
    let mark = StreamMetadata::Group { group: b"g", last: EntryId::MIN }.element();
    let splice = Edit::Splice { at: 300, removed: 1, elements: vec![mark, entry.clone()] };
    let add = Edit::Push { end: End::Last, elements: vec![entry], creates: true };
    vec![
        ("command-stream-add", edit(ValueType::Stream, add)),
        ("command-stream-splice", edit(ValueType::Stream, splice)),
        ("command-elements-add", of_set(Edit::Add(vec![key.clone(), Bytes::new()]))),
        ("command-elements-remove", of_set(Edit::Remove(vec![other.clone()]))),
        (
            "command-elements-score",
            of_sorted_set(Edit::Score { members: vec![(key.clone(), low)], rule: rule(6) }),
        ),
        (
            "command-elements-increment",
            of_sorted_set(Edit::Increment { member: key.clone(), by: high, rule: rule(9) }),
        ),
        ("command-elements-remove-names", of_sorted_set(Edit::RemoveSpan(by_name))),
        ("command-elements-remove-scores", of_sorted_set(Edit::RemoveSpan(by_score))),
        ("command-elements-trim", of_list(Edit::Trim(-300, 1))),
        (
            "command-elements-push",
            of_list(Edit::Push { end: End::First, elements: vec![key.clone()], creates: true }),
        ),
        ("command-elements-replace", of_list(Edit::Replace { at: -1, element: key.clone() })),
        (
            "command-elements-insert",
            of_list(Edit::Insert { beside: key.clone(), after: true, element: other.clone() }),
        ),
        (
            "command-elements-remove-equal",
            of_list(Edit::RemoveEqual { element: key.clone(), count: -2 }),
        ),
        ("command-elements-take", take(ValueType::Set, any)),
        ("command-elements-move", take(ValueType::List, moved)),
        (
            "command-elements-transfer",
            Operation::Transfer { from: key.clone(), to: other.clone(), copies: true },
        ),
        (
            "command-overwrite",
            Operation::Overwrite { key: key.clone(), at: 300, part: other.clone() },
        ),
        (
            "command-relocate",
            Operation::Relocate { from: key.clone(), keyspace: 7, to: other.clone(), how },
        ),
        ("command-elements-set", set(ValueType::Set)),
        ("command-elements-set-scores", set(ValueType::SortedSet)),
        ("command-elements-look", Operation::Txn(Txn { then: looks, ..Txn::default() })),
        ("command-fields", Operation::Txn(Txn { compares, then: fields, ..Txn::default() })),
        ("command-deadlines", Operation::Txn(Txn { then: vec![deadlines], ..Txn::default() })),
        ("command-set-large-hash", large_hash),
    ]
}

fn further_outcomes() -> Vec<(&'static str, Outcome)> {
    let value = || {
        Some(Versioned {
            value: Bytes::from_static(b"v").into(),
            version: 3,
            value_type: ValueType::String,
            deadline: Some(UnixMillis(300)),
        })
    };
    let too_many = |what| Rejection::TooMany { what, limit: 256 };
    let rejections = vec![
        ("applied-rejected-room", Rejection::NoRoom { needed: 300, cap: 200 }),
        ("applied-rejected-keyspace", Rejection::NoKeyspace),
        ("applied-rejected-exists-already", Rejection::KeyspaceExists),
        ("applied-rejected-caps", Rejection::CapsTooLarge { available: 300 }),
        (
            "applied-rejected-stored",
            Rejection::CapBelowUsage { stored: 300, cap: 200, excess: 100 },
        ),
        ("applied-rejected-session", Rejection::SessionExpired),
        ("applied-rejected-session-exists", Rejection::SessionExists),
        ("applied-rejected-sequence", Rejection::SequenceExpired),
        ("applied-rejected-sessions", too_many(Bounded::Sessions)),
        ("applied-rejected-outcomes", too_many(Bounded::SessionOutcomes)),
        ("applied-rejected-session-bytes", too_many(Bounded::SessionBytes)),
        ("applied-rejected-keyspaces", too_many(Bounded::Keyspaces)),
        ("applied-rejected-claims", too_many(Bounded::ClaimBytes)),
        ("applied-rejected-held", Rejection::Held),
        ("applied-rejected-not-held", Rejection::NotHeld),
        ("applied-rejected-too-late", Rejection::TooLate),
        ("applied-rejected-type", Rejection::WrongType),
        ("applied-rejected-hash", Rejection::HashTooLarge),
        ("applied-rejected-too-costly", Rejection::TooCostly { limit: 300 }),
        ("applied-rejected-write-too-large", Rejection::WriteTooLarge { count: 2, bytes: 300 }),
        ("applied-rejected-entry-full", Rejection::EntryFull),
        ("applied-rejected-answer", Rejection::AnswerTooLarge { limit: 300 }),
        (
            "applied-rejected-txn",
            Rejection::Txn { index: 300, rejection: Box::new(Rejection::NotANumber) },
        ),
    ];
    let next = Some(Bytes::from_static(b"next"));
    let (value_type, soonest) = (ValueType::List, None);
    let summary = Summary { value_type, count: 1, counted: 300, digest: 7, soonest };
    let results = vec![
        Outcome::Got(None),
        Outcome::Got(value()),
        Outcome::Set { version: 4, previous: None },
    ];
    let outcomes = vec![
        (
            "applied-touched",
            Outcome::Touched { existed: true, deadline: Some(UnixMillis(-1)), value: value() },
        ),
        ("applied-touched-lasts", Outcome::Touched { existed: true, deadline: None, value: None }),
        (
            "applied-touched-missing",
            Outcome::Touched { existed: false, deadline: None, value: None },
        ),
        ("applied-txn", Outcome::Txn { succeeded: true, results }),
        ("applied-txn-else", Outcome::Txn { succeeded: false, results: vec![] }),
        ("applied-slice", Outcome::SliceDeleted { deleted: 1024, next, up_to: 300 }),
        ("applied-slice-last", Outcome::SliceDeleted { deleted: 0, next: None, up_to: 1 }),
        ("applied-session-opened", Outcome::SessionOpened { session: 300 }),
        ("applied-keyspace-created", Outcome::KeyspaceCreated { id: 300 }),
        ("applied-done", Outcome::Done),
        ("applied-claimed", Outcome::Claimed { token: 300, held: true }),
        ("applied-claimed-queued", Outcome::Claimed { token: 300, held: false }),
        ("applied-hash-edited", Outcome::HashEdited { result: -300 }),
        (
            "applied-picked",
            Outcome::Collection(CollectionResult {
                numbers: vec![Some(-300), None],
                elements: vec![(Bytes::from_static(b"a"), Score::new(0.1).unwrap())],
            }),
        ),
        (
            "applied-got-list",
            Outcome::Got(value().map(|value| Versioned {
                value: Bytes::copy_from_slice(summary.encode(&mut Summary::buffer())).into(),
                value_type: ValueType::List,
                ..value
            })),
        ),
        (
            "applied-got-hash",
            Outcome::Got(value().map(|value| Versioned { value_type: ValueType::Hash, ..value })),
        ),
    ];
    let rejections =
        rejections.into_iter().map(|(name, rejection)| (name, Outcome::Rejected(rejection)));
    outcomes.into_iter().chain(rejections).collect()
}

/// A state with everything that a snapshot can contain: deadlines, marks, both queues with their
/// hands, two keyspaces and a dropped one, ghosts, sessions with outcomes, and claims.
pub(crate) fn full_machine() -> Machine {
    let mut machine = open_machine();
    let create = |name: &str| Operation::CreateKeyspace {
        name: name.into(),
        cap: 300,
        policy: Policy::Volatile,
    };
    let limits = Operation::SetLimits { cap: 1000, evict: false };
    apply(
        &mut machine,
        1_700_000_000_000,
        vec![limits, create("web"), create("gone"), Operation::SetBudget(20_000)],
    );
    let timed = |key: &str, ms| Operation::Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::from_static(b"v"),
        condition: Condition::None,
        ttl: Ttl::After(ms),
        value_type: ValueType::String,
        return_previous: false,
    };
    let of = |keyspace, operation| Command { keyspace, ..Command::new(operation) };
    let session = Some(SessionId { session: 1, sequence: 2, first_unacknowledged: 2 });
    let commands = vec![
        of(0, set("a", "1")),
        of(0, timed("b", 500)),
        of(0, set("c", "1")),
        of(0, timed("b", 600)),
        of(0, set("d", "1")),
        of(0, set("e", "1")),
        of(1, timed("w", 100_000)),
        of(1, set("lasts", "1")),
        of(2, set("doomed", "1")),
        of(2, Operation::DropKeyspace),
        of(0, Operation::OpenSession { session: 1, idle_ms: 60_000 }),
        of(0, Operation::OpenSession { session: u64::MAX, idle_ms: 1000 }),
        Command { session, ..of(0, set("f", "1")) },
        of(1, Operation::ClaimFill { key: "x".into(), version: 0, ttl_ms: 5000 }),
        of(0, Operation::Lock { name: "job".into(), ttl_ms: 5000, queue: false }),
        of(0, Operation::Lock { name: "job".into(), ttl_ms: 5000, queue: true }),
    ];
    apply_commands(&mut machine, stamp(1_700_000_000_100), commands);
    machine
}

#[test]
fn version_1_of_a_full_snapshot_is_written_and_read() {
    let machine = full_machine();
    let infos = machine.keyspaces();
    assert!(infos[0].evictions > 0 && infos.len() == 2 && machine.limits().sessions == 2);
    let written = sections(&machine);
    // The ghost table is mostly zeros, so the golden file has only its hash.
    let named = written.iter().enumerate().map(|(at, section)| {
        let bytes = if section.len() < 4096 {
            section.clone()
        } else {
            Bytes::copy_from_slice(&xxhash_rust::xxh3::xxh3_64(section).to_le_bytes())
        };
        (format!("section-{at:02}"), bytes)
    });
    assert_golden(named.collect(), SNAPSHOT_FULL);
    let restored = restore(&written).unwrap();
    restored.check_invariants();
    assert_eq!(sections(&restored), written);
    assert_eq!((restored.keyspaces(), restored.limits()), (infos, machine.limits()));
}

/// Compares the encoded records with the golden file, and prints the lines that it should have.
#[track_caller]
pub(crate) fn assert_golden(written: Vec<(String, Bytes)>, file: &str) {
    let golden = parse(file);
    let missing: Vec<String> = written
        .iter()
        .filter(|(name, bytes)| golden.get(name) != Some(bytes))
        .map(|(name, bytes)| line(name, bytes))
        .collect();
    assert!(
        missing.is_empty(),
        "missing from the golden file, or different there:\n{}",
        missing.join("\n")
    );
    assert_eq!(golden.len(), written.len(), "the golden file has an unknown record");
}

#[test]
fn version_1_of_every_record_is_written_and_read() {
    let mut written = Vec::new();
    for (name, command) in commands() {
        written.push((name.to_owned(), codec::encode_command(&command)));
    }
    for (name, stamp, commands) in entries() {
        let commands: Vec<_> = commands.iter().map(codec::encode_command).collect();
        written.push((name.to_owned(), codec::encode_entry(&stamp, &commands)));
    }
    for (name, applied) in applied() {
        written.push((name.to_owned(), codec::encode_applied(&applied)));
    }
    for (name, membership) in memberships() {
        written.push((name.to_owned(), codec::encode_membership(&membership)));
    }
    assert_golden(written, CODEC);

    let golden = records();
    for (name, command) in commands() {
        assert_eq!(codec::decode_command(golden[name].clone()), Ok(command), "{name}");
    }
    for (name, stamp, commands) in entries() {
        assert_eq!(codec::decode_entry(golden[name].clone()), Ok((stamp, commands)), "{name}");
    }
    for (name, applied) in applied() {
        assert_eq!(codec::decode_applied(golden[name].clone()), Ok(applied), "{name}");
    }
    for (name, membership) in memberships() {
        assert_eq!(codec::decode_membership(golden[name].clone()), Ok(membership), "{name}");
    }
}

/// A small state. Its snapshot contains the state hash, so the hash function is golden too.
pub(crate) fn small_machine() -> Machine {
    let mut machine = open_machine();
    machine.apply_blank(next(&machine));
    let batch = Operation::Batch(vec![set("b", "2"), set("empty", ""), set("gone", "3")]);
    apply(&mut machine, 1_700_000_000_000, vec![set("a", "1"), batch]);
    let delete = Operation::Delete {
        key: Bytes::from_static(b"gone"),
        if_version: None,
        return_previous: false,
    };
    let increment =
        Operation::Increment { key: Bytes::from_static(b"n"), delta: -7, initial: 0, ttl_ms: None };
    apply(&mut machine, 1_699_999_999_999, vec![delete, increment]);
    machine
}

#[test]
fn version_1_of_the_snapshot_is_written_and_read() {
    let machine = small_machine();
    let written = sections(&machine);
    let named = written
        .iter()
        .enumerate()
        .map(|(at, section)| (format!("section-{at:02}"), section.clone()));
    assert_golden(named.collect(), SNAPSHOT);

    let golden: Vec<Bytes> = parse(SNAPSHOT).into_values().collect();
    let restored = restore(&golden).unwrap();
    restored.check_invariants();
    assert_eq!(sections(&restored), golden);
    assert_eq!(restored.state_hash(), machine.state_hash());
    assert_eq!(restored.membership(), machine.membership());
    assert_eq!(
        (restored.revision(), restored.clock().0, restored.keys()),
        (6, 1_700_000_000_000, 4)
    );
}

/// A state with a set, a sorted set and a list.
fn machine_with_elements() -> Machine {
    let mut machine = open_machine();
    let edit = |key: &str, value_type, edit| Operation::Edit {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value_type,
        edit,
    };
    let names = || ["b", "a", "", "c"].map(Bytes::from).to_vec();
    let scores = [1.5, -1.0, 1.5, f64::INFINITY].map(|score| Score::new(score).unwrap());
    let members = names().into_iter().zip(scores).collect();
    let push = Edit::Push { end: End::Last, elements: names(), creates: true };
    let score = Edit::Score { members, rule: ScoreRule::default() };
    apply(
        &mut machine,
        300,
        vec![
            Operation::RaiseLevel(2),
            edit("list", ValueType::List, push),
            edit("set", ValueType::Set, Edit::Add(names())),
            set("string", "value"),
            edit("zset", ValueType::SortedSet, score),
        ],
    );
    machine
}

/// A state with a hash of which a field expires.
fn machine_with_expiring_fields() -> Machine {
    let mut machine = open_machine();
    let edit = |edit| Operation::EditHash { key: "hash".into(), edit };
    let fields = vec![("a".into(), "1".into()), ("b".into(), "2".into())];
    apply(
        &mut machine,
        300,
        vec![
            Operation::RaiseLevel(3),
            edit(HashEdit::Set { fields, if_absent: false }),
            edit(HashEdit::Put(vec![("a".into(), None, Ttl::After(1000))])),
        ],
    );
    machine
}

#[test]
fn version_1_of_a_snapshot_with_elements_is_written_and_read() {
    is_written_and_read(&machine_with_elements(), SNAPSHOT_ELEMENTS);
    is_written_and_read(&machine_with_expiring_fields(), SNAPSHOT_FIELDS);
}

#[test]
fn version_1_of_a_snapshot_with_packed_collections_is_written_and_read() {
    let mut machine = machine_with_elements();
    let add = Edit::Add(vec!["d".into()]);
    let add = Operation::Edit { key: "set".into(), value_type: ValueType::Set, edit: add };
    apply(&mut machine, 400, vec![Operation::RaiseLevel(4), add]);
    is_written_and_read(&machine, include_str!("golden/snapshot-packed-v1.txt"));
}

#[test]
fn version_1_of_a_snapshot_with_events_is_written_and_read() {
    let mut machine = small_machine();
    let named = Operation::Named { event: Event::Restore, write: Box::new(set("b", "2")) };
    apply(&mut machine, 400, vec![Operation::RaiseLevel(8), named]);
    is_written_and_read(&machine, include_str!("golden/snapshot-events-v1.txt"));
}

pub(crate) fn is_written_and_read(machine: &Machine, golden: &str) {
    let written = sections(machine);
    let named = written
        .iter()
        .enumerate()
        .map(|(at, section)| (format!("section-{at:02}"), section.clone()));
    assert_golden(named.collect(), golden);
    let restored = restore(&written).unwrap();
    restored.check_invariants();
    assert_eq!(sections(&restored), written);
    assert_eq!(restored.state_hash(), machine.state_hash());
}

/// A state with retired members and boot records.
pub(crate) fn machine_with_retired_members() -> Machine {
    let mut machine = open_machine();
    apply(
        &mut machine,
        1,
        vec![boot("0", 5, 1, u64::MAX), boot("1", 9, 2, 3), boot("2", 300, 200, 4), set("a", "1")],
    );
    let Membership { mut nodes, .. } = three_voters();
    nodes.remove(&9);
    machine.apply_membership(
        next(&machine),
        Membership { configs: vec![vec![5, 300]], nodes: nodes.clone() },
    );
    nodes.remove(&300);
    machine.apply_membership(next(&machine), Membership { configs: vec![vec![5]], nodes });
    machine
}

#[test]
fn version_1_of_a_snapshot_with_retired_members_is_written_and_read() {
    let machine = machine_with_retired_members();
    let written = sections(&machine);
    let named = written
        .iter()
        .enumerate()
        .map(|(at, section)| (format!("section-{at:02}"), section.clone()));
    assert_golden(named.collect(), SNAPSHOT_MEMBERS);

    let golden: Vec<Bytes> = parse(SNAPSHOT_MEMBERS).into_values().collect();
    let restored = restore(&golden).unwrap();
    restored.check_invariants();
    assert_eq!(sections(&restored), golden);
    assert_eq!(restored.state_hash(), machine.state_hash());
    assert_eq!(restored.retired(), &[9, 300].into());
    assert_eq!(restored.boot_records(), machine.boot_records());
    assert_eq!(restored.boot_records().keys().collect::<Vec<_>>(), ["0"]);
}
