//! Shared helpers: short constructors for commands, and applying them the way a node does.

use bytes::Bytes;
use larder_base::time::UnixMillis;
use larder_state::{
    Applied, BootRecord, Command, Condition, Found, HashEdit, LogPosition, Machine, MemberNode,
    Membership, Operation, OptimisticTxn, Query, SessionId, SnapshotDecoder, SnapshotError, Stamp,
    TouchCondition, Ttl, TtlChange, Txn, TxnOperation, ValueType, codec,
};
use proptest::prelude::*;

pub(crate) fn set(key: &str, value: &str) -> Operation {
    set_if(key, value, Condition::None)
}

pub(crate) fn set_if(key: &str, value: &str, condition: Condition) -> Operation {
    Operation::Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        condition,
        ttl: Ttl::Never,
        value_type: ValueType::String,
        return_previous: false,
    }
}

pub(crate) fn stamp(now: i64) -> Stamp {
    Stamp { now: UnixMillis(now), access_hints: Vec::new() }
}

pub(crate) fn position(index: u64) -> LogPosition {
    LogPosition { term: 1 + index / 7, index }
}

pub(crate) fn next(machine: &Machine) -> LogPosition {
    let last = machine.last_applied();
    let next = position(last.map_or(0, |last| last.index + 1));
    LogPosition { term: next.term.max(last.map_or(0, |last| last.term)), ..next }
}

/// Applies commands like a node: encodes them, puts them into an entry, decodes the entry and
/// returns the results through their own encoding. So every test also covers the encodings.
pub(crate) fn apply(machine: &mut Machine, now: i64, operations: Vec<Operation>) -> Vec<Applied> {
    apply_commands(machine, stamp(now), operations.into_iter().map(Command::new).collect())
}

/// Like [`apply`], with keyspaces, sessions and hints.
pub(crate) fn apply_commands(
    machine: &mut Machine,
    stamp: Stamp,
    commands: Vec<Command>,
) -> Vec<Applied> {
    let encoded: Vec<Bytes> = commands.iter().map(codec::encode_command).collect();
    let entry = codec::encode_entry(&stamp, &encoded);
    let (read, decoded) = codec::decode_entry(entry).expect("what was encoded can be decoded");
    assert_eq!((&read, &decoded), (&stamp, &commands));
    let applied = machine.apply(next(machine), &read, decoded);
    for one in &applied {
        assert_eq!(codec::decode_applied(codec::encode_applied(one)).as_ref(), Ok(one));
    }
    applied
}

pub(crate) fn apply_one(machine: &mut Machine, operation: Operation) -> Applied {
    apply(machine, 0, vec![operation]).remove(0)
}

/// A state with three voters, open for writes.
pub(crate) fn open_machine() -> Machine {
    let mut machine = Machine::new();
    machine.apply_membership(position(0), three_voters());
    apply(&mut machine, 0, vec![Operation::Open]);
    machine
}

/// The same at a feature level, with the value limit of nodes of 128Mi.
pub(crate) fn machine_at(level: u32) -> Machine {
    let mut machine = open_machine();
    apply(&mut machine, 0, vec![Operation::RaiseLevel(level), Operation::SetValueLimit(2 << 20)]);
    machine
}

/// A transaction without conditions, as `MULTI` has it.
pub(crate) fn multi(writes: impl IntoIterator<Item = Operation>) -> Operation {
    let then = writes.into_iter().map(TxnOperation::Write).collect();
    Operation::Txn(Txn { then, independent: true, ..Txn::default() })
}

/// An optimistic transaction in the keyspace "default".
pub(crate) fn copy(machine: &Machine) -> OptimisticTxn {
    let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else {
        panic!("no view");
    };
    OptimisticTxn::new(*view)
}

pub(crate) fn three_voters() -> Membership {
    let ids = [5, 9, 300];
    Membership { configs: vec![ids.into()], nodes: ids.map(|id| (id, member(id))).into() }
}

pub(crate) fn sections(machine: &Machine) -> Vec<Bytes> {
    machine.freeze().sections().collect()
}

pub(crate) fn restore(sections: &[Bytes]) -> Result<Machine, SnapshotError> {
    let mut decoder = SnapshotDecoder::new();
    for section in sections {
        decoder.push(section.clone())?;
    }
    decoder.finish()
}

fn small_bytes(least: usize) -> impl Strategy<Value = Bytes> {
    // Use few distinct keys, so that operations affect the same ones.
    prop_oneof![
        4 => prop::collection::vec(b'a'..=b'd', least..3),
        1 => prop::collection::vec(any::<u8>(), least..40),
    ]
    .prop_map(Bytes::from)
}

fn value() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        3 => small_bytes(0),
        2 => (-3_i64..3).prop_map(|n| Bytes::from(n.to_string())),
        1 => prop_oneof![Just(i64::MAX), Just(i64::MIN)].prop_map(|n| Bytes::from(n.to_string())),
    ]
}

fn condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        3 => Just(Condition::None),
        1 => Just(Condition::IfAbsent),
        1 => Just(Condition::IfPresent),
        1 => (1..20_u64).prop_map(Condition::IfVersion),
        1 => (1..20_u64).prop_map(Condition::IfFilling),
    ]
}

fn number() -> impl Strategy<Value = i64> {
    prop_oneof![4 => -5_i64..5, 1 => any::<i64>()]
}

/// Boxed, because a strategy of all operations would be too large for the stack.
fn hash_edit() -> BoxedStrategy<HashEdit> {
    let name = || small_bytes(0);
    prop_oneof![
        3 => (prop::collection::vec((name(), value()), 1..4), any::<bool>())
            .prop_map(|(fields, if_absent)| HashEdit::Set { fields, if_absent }),
        1 => prop::collection::vec(name(), 1..9).prop_map(HashEdit::Delete),
        2 => (name(), number()).prop_map(|(field, delta)| HashEdit::Increment { field, delta }),
    ]
    .boxed()
}

/// An operation that may be part of a batch.
pub(crate) fn plain_operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        5 => (small_bytes(1), value(), condition(), any::<bool>()).prop_map(
            |(key, value, condition, return_previous)| Operation::Set {
                key, value, condition, ttl: Ttl::Never, value_type: ValueType::String, return_previous,
            }
        ),
        3 => (small_bytes(1), prop::option::weighted(0.3, 1..20_u64), any::<bool>()).prop_map(
            |(key, if_version, return_previous)| Operation::Delete {
                key, if_version, return_previous,
            }
        ),
        3 => (small_bytes(1), number(), number()).prop_map(
            |(key, delta, initial)| Operation::Increment { key, delta, initial, ttl_ms: None }
        ),
        3 => (small_bytes(1), hash_edit())
            .prop_map(|(key, edit)| Operation::EditHash { key, edit }),
    ]
}

/// A time to live in milliseconds.
pub(crate) fn ttl_ms() -> impl Strategy<Value = u64> {
    prop_oneof![4 => 1..60_u64, 1 => 1..2000_u64]
}

/// A plain operation, with or without a time to live.
pub(crate) fn timed_operation() -> impl Strategy<Value = Operation> {
    let ttl = prop_oneof![
        3 => Just(Ttl::Never),
        3 => ttl_ms().prop_map(Ttl::After),
        1 => (-10..2000_i64).prop_map(|at| Ttl::At(UnixMillis(at))),
        1 => Just(Ttl::Keep),
    ];
    let change = prop_oneof![
        2 => ttl_ms().prop_map(TtlChange::Set),
        2 => ttl_ms().prop_map(TtlChange::Extend),
        1 => (-10..2000_i64).prop_map(|at| TtlChange::At(UnixMillis(at))),
        1 => Just(TtlChange::Remove),
    ];
    let condition_of_touch = prop::sample::select(vec![
        TouchCondition::None,
        TouchCondition::IfLasting,
        TouchCondition::IfExpiring,
        TouchCondition::IfLater,
        TouchCondition::IfEarlier,
        TouchCondition::IfExpiringAndEarlier,
    ]);
    prop_oneof![
        6 => (small_bytes(1), value(), condition(), ttl, any::<bool>()).prop_map(
            |(key, value, condition, ttl, return_previous)| Operation::Set {
                key, value, condition, ttl, value_type: ValueType::String, return_previous,
            }
        ),
        3 => plain_operation(),
        2 => (small_bytes(1), number(), prop::option::of(ttl_ms())).prop_map(
            |(key, delta, ttl_ms)| Operation::Increment { key, delta, initial: 0, ttl_ms }
        ),
        3 => (small_bytes(1), change, condition_of_touch, any::<bool>()).prop_map(
            |(key, change, condition, return_value)| Operation::Touch {
                key, change, condition, return_value,
            }
        ),
    ]
}

/// The session identity of a command.
pub(crate) fn in_session(
    session: u64,
    sequence: u64,
    first_unacknowledged: u64,
) -> Option<SessionId> {
    Some(SessionId { session, sequence, first_unacknowledged })
}

/// A plain operation, a batch, or an operation that only the leader proposes.
pub(crate) fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        12 => plain_operation(),
        2 => prop::collection::vec(plain_operation(), 1..5).prop_map(Operation::Batch),
        1 => Just(Operation::Open),
        1 => (prop::sample::select(vec![5, 9, 300, 301, 302]), 0..4_u64, 0..2_u64)
            .prop_map(|(id, counter, nonce)| boot(&name_of(id), id, counter, nonce)),
    ]
}

/// The name of the member with this id.
pub(crate) fn name_of(id: u64) -> String {
    match id {
        5 => "0".into(),
        9 => "1".into(),
        300.. => (id - 298).to_string(),
        id => id.to_string(),
    }
}

/// The incarnation of the member with this name.
pub(crate) fn incarnation_of(name: &str) -> [u8; 16] {
    [name.parse::<u8>().unwrap() + 1; 16]
}

pub(crate) fn boot(name: &str, raft_id: u64, boot_counter: u64, nonce: u64) -> Operation {
    let incarnation = incarnation_of(name);
    Operation::RecordBoot {
        member: name.into(),
        boot: BootRecord { raft_id, incarnation, boot_counter, nonce },
    }
}

/// The member with this id.
pub(crate) fn member(id: u64) -> MemberNode {
    let name = name_of(id);
    MemberNode { incarnation: incarnation_of(&name), name }
}
