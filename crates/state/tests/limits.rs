//! Checks each limit one below, at and one above.

use bytes::Bytes;
use larder_base::error::Error;
use larder_state::{
    Command, Compare, Condition, DEFAULT_SESSION_IDLE_MS, FEATURE_LEVEL, HashEdit, MAX_BATCH_BYTES,
    MAX_BATCH_OPERATIONS, MAX_KEY_BYTES, MAX_QUERY_KEYS, MAX_SESSION_IDLE_MS, MAX_TTL_MS,
    MAX_TXN_OPERATIONS, MAX_VALUE_BYTES, MIN_SESSION_IDLE_MS, Operation, Policy, Query, Relation,
    SessionId, Test, TouchCondition, Ttl, TtlChange, Txn, TxnOperation, ValueType, validate_key,
    validate_keyspace_name,
};

use crate::support::{boot, in_session, set, set_if};

fn zeros(length: usize) -> Bytes {
    Bytes::from(vec![0; length])
}

fn set_of(key: usize, value: usize) -> Operation {
    Operation::Set {
        key: zeros(key),
        value: zeros(value),
        condition: Condition::None,
        ttl: Ttl::Never,
        value_type: ValueType::String,
        return_previous: false,
    }
}

fn check(operation: Operation) -> Result<(), Error> {
    let command = Command::new(operation);
    if command.depends_on_value_limit() {
        command.validate_write(larder_state::ValueLimit::LEAST)?;
    }
    command.validate()
}

/// The error must be `Invalid` and name all these numbers.
#[track_caller]
fn assert_invalid(result: Result<(), Error>, numbers: &[usize]) {
    match result {
        Err(Error::Invalid(message)) => {
            for number in numbers {
                assert!(message.contains(&number.to_string()), "{number} is not in: {message}");
            }
        }
        other => panic!("expected Invalid, got {other:?}"),
    }
}

#[test]
fn keys_have_1_to_4096_bytes_in_every_operation() {
    let operations: [fn(usize) -> Operation; 3] = [
        |key| set_of(key, 0),
        |key| Operation::Delete { key: zeros(key), if_version: None, return_previous: false },
        |key| Operation::Increment { key: zeros(key), delta: 1, initial: 0, ttl_ms: None },
    ];
    for operation in operations {
        assert_invalid(check(operation(0)), &[MAX_KEY_BYTES]);
        assert_eq!(check(operation(1)), Ok(()));
        assert_eq!(check(operation(MAX_KEY_BYTES - 1)), Ok(()));
        assert_eq!(check(operation(MAX_KEY_BYTES)), Ok(()));
        assert_invalid(check(operation(MAX_KEY_BYTES + 1)), &[MAX_KEY_BYTES, MAX_KEY_BYTES + 1]);
        assert_invalid(
            check(Operation::Batch(vec![set("a", "1"), operation(0)])),
            &[MAX_KEY_BYTES],
        );
    }
    assert_eq!(validate_key(&zeros(MAX_KEY_BYTES)), Ok(()));
    assert_invalid(validate_key(&zeros(MAX_KEY_BYTES + 1)), &[MAX_KEY_BYTES + 1]);
}

#[test]
fn values_have_up_to_1_mib() {
    for length in [0, MAX_VALUE_BYTES - 1, MAX_VALUE_BYTES] {
        assert_eq!(check(set_of(1, length)), Ok(()));
    }
    assert_invalid(check(set_of(1, MAX_VALUE_BYTES + 1)), &[MAX_VALUE_BYTES, MAX_VALUE_BYTES + 1]);
    assert_invalid(
        check(Operation::Batch(vec![set_of(1, MAX_VALUE_BYTES + 1)])),
        &[MAX_VALUE_BYTES],
    );
}

#[test]
fn batches_have_1_to_1024_operations() {
    let batch = |count| check(Operation::Batch(vec![set_of(1, 0); count]));
    assert_invalid(batch(0), &[MAX_BATCH_OPERATIONS]);
    for count in [1, MAX_BATCH_OPERATIONS - 1, MAX_BATCH_OPERATIONS] {
        assert_eq!(batch(count), Ok(()));
    }
    assert_invalid(
        batch(MAX_BATCH_OPERATIONS + 1),
        &[MAX_BATCH_OPERATIONS, MAX_BATCH_OPERATIONS + 1],
    );
}

#[test]
fn batches_have_up_to_4_mib_of_keys_and_values() {
    let full = set_of(1, MAX_VALUE_BYTES - 1);
    let batch = |last| {
        check(Operation::Batch(vec![full.clone(), full.clone(), full.clone(), set_of(1, last)]))
    };
    assert_eq!(batch(MAX_VALUE_BYTES - 2), Ok(()));
    assert_eq!(batch(MAX_VALUE_BYTES - 1), Ok(()));
    assert_invalid(batch(MAX_VALUE_BYTES), &[MAX_BATCH_BYTES, MAX_BATCH_BYTES + 1]);
}

#[test]
fn batches_do_not_nest() {
    assert_invalid(check(Operation::Batch(vec![Operation::Batch(vec![set("a", "1")])])), &[]);
    assert_invalid(check(Operation::Batch(vec![Operation::Open])), &[]);
    assert_invalid(check(Operation::Batch(vec![boot("0", 5, 1, 1)])), &[]);
    assert_eq!(check(Operation::Open), Ok(()));
    assert_eq!(check(boot("0", 5, 1, 1)), Ok(()));
}

#[test]
fn no_key_has_version_0() {
    assert_invalid(check(set_if("a", "1", Condition::IfVersion(0))), &[]);
    assert_eq!(check(set_if("a", "1", Condition::IfVersion(1))), Ok(()));
    let delete =
        |version| Operation::Delete { key: zeros(1), if_version: version, return_previous: false };
    assert_invalid(check(delete(Some(0))), &[]);
    assert_eq!(check(delete(Some(1))), Ok(()));
}

/// Values from `least` to `most` are accepted, and the neighbours of this range are refused.
#[track_caller]
fn assert_between(check: impl Fn(u64) -> Result<(), Error>, least: u64, most: u64) {
    assert_invalid(check(least - 1), &[]);
    for inside in [least, least + 1, most - 1, most] {
        assert_eq!(check(inside), Ok(()));
    }
    assert_invalid(check(most + 1), &[most as usize, most as usize + 1]);
}

#[test]
fn a_time_to_live_is_1_ms_to_a_hundred_years() {
    let set = |ttl| Operation::Set {
        key: zeros(1),
        value: zeros(1),
        condition: Condition::None,
        ttl: Ttl::After(ttl),
        value_type: ValueType::String,
        return_previous: false,
    };
    let touch = |change| Operation::Touch {
        key: zeros(1),
        change,
        condition: TouchCondition::None,
        return_value: false,
    };
    let increment =
        |ttl| Operation::Increment { key: zeros(1), delta: 1, initial: 0, ttl_ms: Some(ttl) };
    assert_between(|ttl| check(set(ttl)), 1, MAX_TTL_MS);
    assert_between(|ttl| check(increment(ttl)), 1, MAX_TTL_MS);
    assert_between(|ttl| check(touch(TtlChange::Set(ttl))), 1, MAX_TTL_MS);
    assert_between(|ttl| check(touch(TtlChange::Extend(ttl))), 1, MAX_TTL_MS);
    assert_between(|ttl| check(Operation::Batch(vec![set(ttl)])), 1, MAX_TTL_MS);
    assert_eq!(check(touch(TtlChange::Remove)), Ok(()));
    assert_invalid(check(set(u64::MAX)), &[]);
}

fn txn(compares: usize, then: usize, otherwise: usize) -> Txn {
    let compare = Compare { key: zeros(1), test: Test::Exists(true) };
    Txn {
        hashed_reads: None,
        staged: None,
        messages: None,
        compares: vec![compare; compares],
        then: vec![TxnOperation::Get(zeros(1)); then],
        otherwise: vec![TxnOperation::Write(set("a", "1")); otherwise],
        independent: false,
    }
}

#[test]
fn transactions_have_a_limited_number_of_compares_and_operations() {
    const MOST: usize = MAX_TXN_OPERATIONS;
    let check = |compares, then, otherwise| check(Operation::Txn(txn(compares, then, otherwise)));
    for count in [1, MOST - 1, MOST] {
        assert_eq!(check(count, 1, 0), Ok(()));
        assert_eq!(check(0, count, 0), Ok(()));
        assert_eq!(check(0, 0, count), Ok(()));
    }
    assert_invalid(check(MOST + 1, 1, 0), &[MOST, MOST + 1]);
    assert_invalid(check(0, MOST + 1, 0), &[MOST, MOST + 1]);
    assert_invalid(check(0, 0, MOST + 1), &[MOST, MOST + 1]);
    assert_invalid(check(1, 0, 0), &[]);
}

#[test]
fn transactions_have_up_to_4_mib_and_hold_plain_operations() {
    let with = |last: usize| {
        let mut txn = Txn::default();
        txn.compares.push(Compare {
            key: zeros(1),
            test: Test::Value(Relation::Equal, zeros(MAX_VALUE_BYTES - 1)),
        });
        txn.then = vec![TxnOperation::Write(set_of(1, MAX_VALUE_BYTES - 1)); 2];
        txn.otherwise = vec![TxnOperation::Write(set_of(1, last))];
        check(Operation::Txn(txn))
    };
    assert_eq!(with(MAX_VALUE_BYTES - 2), Ok(()));
    assert_eq!(with(MAX_VALUE_BYTES - 1), Ok(()));
    assert_invalid(with(MAX_VALUE_BYTES), &[MAX_BATCH_BYTES, MAX_BATCH_BYTES + 1]);
    for inner in [
        Operation::Open,
        Operation::DropKeyspace,
        Operation::Txn(txn(0, 65, 0)),
        Operation::Batch(vec![]),
    ] {
        assert_invalid(check(Operation::Batch(vec![inner.clone()])), &[]);
        let then = vec![TxnOperation::Write(inner)];
        assert_invalid(check(Operation::Txn(Txn { then, ..Txn::default() })), &[]);
    }
    // A batch may have small transactions.
    let then = vec![TxnOperation::Write(set("k", "v")); 64];
    let small = Operation::Txn(Txn { then, ..Txn::default() });
    assert_eq!(check(Operation::Batch(vec![small.clone()])), Ok(()));
    let id = SessionId { session: 1, sequence: 1, first_unacknowledged: 1 };
    let in_session = Command::new(Operation::Batch(vec![small]));
    assert_invalid(Command { session: Some(id), ..in_session }.validate(), &[]);
    let long = Compare { key: zeros(MAX_KEY_BYTES + 1), test: Test::Exists(true) };
    let txn = Txn { compares: vec![long], ..txn(0, 1, 0) };
    assert_invalid(check(Operation::Txn(txn)), &[MAX_KEY_BYTES + 1]);
}

#[test]
fn keyspace_names_have_1_to_63_allowed_characters() {
    let name = |name: &str| validate_keyspace_name(name);
    for good in ["a", "0", "web.sessions-2_x", &"k".repeat(62), &"k".repeat(63)] {
        assert_eq!(name(good), Ok(()));
    }
    for bad in
        ["", "A", "-a", ".a", "_a", "a b", "a/b", "ä", "a\0", &"k".repeat(64), &"ä".repeat(10_000)]
    {
        assert_invalid(name(bad), &[]);
        let create =
            Operation::CreateKeyspace { name: bad.into(), cap: 1, policy: Policy::AllKeys };
        assert_invalid(check(create), &[]);
    }
    let long = name(&"x".repeat(1 << 20)).unwrap_err().to_string();
    assert!(long.len() < 1000, "the error must not repeat a long name");
}

#[test]
fn sessions_are_idle_for_1_second_to_24_hours() {
    let (least, most) = (MIN_SESSION_IDLE_MS, MAX_SESSION_IDLE_MS);
    assert!((least..=most).contains(&DEFAULT_SESSION_IDLE_MS));
    let open = |session| move |idle_ms| check(Operation::OpenSession { session, idle_ms });
    assert_between(open(1), least, most);
    assert_invalid(open(0)(DEFAULT_SESSION_IDLE_MS), &[0]);
}

#[test]
fn sequences_count_from_1_and_acknowledge_earlier_ones() {
    let with = |sequence, first, operation| Command {
        session: in_session(9, sequence, first),
        ..Command::new(operation)
    };
    let plain = |sequence, first| with(sequence, first, set("a", "1")).validate();
    assert_eq!(plain(1, 1), Ok(()));
    assert_eq!(plain(7, 7), Ok(()));
    assert_eq!(plain(7, 1), Ok(()));
    assert_eq!(plain(u64::MAX, u64::MAX), Ok(()));
    assert_invalid(plain(0, 0), &[]);
    assert_invalid(plain(1, 0), &[]);
    assert_invalid(plain(7, 8), &[7, 8]);
    for outside in [
        Operation::OpenSession { session: 1, idle_ms: 1000 },
        Operation::CloseSession { session: 1 },
        Operation::Open,
    ] {
        assert_invalid(with(1, 1, outside).validate(), &[]);
    }
    let delete = Operation::Delete { key: zeros(1), if_version: None, return_previous: true };
    let batch = |count: usize| with(1, 1, Operation::Batch(vec![delete.clone(); count])).validate();
    assert_eq!(batch(1), Ok(()));
    assert_invalid(batch(2), &[2]);
}

#[test]
fn the_default_keyspace_cannot_be_dropped_or_capped() {
    let set = |cap, policy| Operation::SetKeyspace { cap, policy, evict: false };
    assert_invalid(check(Operation::DropKeyspace), &[]);
    assert_invalid(check(set(Some(1), None)), &[]);
    assert_eq!(check(set(None, Some(Policy::Volatile))), Ok(()));
    let other = |operation| Command { keyspace: 1, ..Command::new(operation) }.validate();
    assert_eq!(other(Operation::DropKeyspace), Ok(()));
    assert_eq!(other(set(Some(1), None)), Ok(()));
}

#[test]
fn a_prefix_is_at_most_as_long_as_a_key() {
    let slice = |prefix, after| {
        check(Operation::DeleteSlice { prefix: zeros(prefix), after: zeros(after), up_to: 0 })
    };
    for length in [0, MAX_KEY_BYTES - 1, MAX_KEY_BYTES] {
        assert_eq!(slice(length, 0), Ok(()));
        assert_eq!(slice(0, length), Ok(()));
    }
    assert_invalid(slice(MAX_KEY_BYTES + 1, 0), &[MAX_KEY_BYTES, MAX_KEY_BYTES + 1]);
    assert_invalid(slice(0, MAX_KEY_BYTES + 1), &[MAX_KEY_BYTES, MAX_KEY_BYTES + 1]);
}

#[test]
fn the_feature_level_cannot_exceed_this_release() {
    assert_eq!(check(Operation::RaiseLevel(FEATURE_LEVEL)), Ok(()));
    assert_invalid(check(Operation::RaiseLevel(FEATURE_LEVEL + 1)), &[FEATURE_LEVEL as usize]);
}

#[test]
fn queries_have_1_to_1024_keys() {
    let get = |count| Query::Get { keyspace: 0, keys: vec![zeros(1); count] }.validate();
    assert_invalid(get(0), &[MAX_QUERY_KEYS]);
    assert_eq!(get(1), Ok(()));
    assert_eq!(get(MAX_QUERY_KEYS), Ok(()));
    assert_invalid(get(MAX_QUERY_KEYS + 1), &[MAX_QUERY_KEYS, MAX_QUERY_KEYS + 1]);
    assert_invalid(Query::Get { keyspace: 0, keys: vec![zeros(0)] }.validate(), &[MAX_KEY_BYTES]);
    assert_eq!(Query::Scan { keyspace: 0 }.validate(), Ok(()));
}

#[test]
fn an_edit_names_a_limited_number_of_fields() {
    let delete = |count: usize| {
        let edit = HashEdit::Delete(vec![Bytes::new(); count]);
        Command::new(Operation::EditHash { key: "k".into(), edit }).validate()
    };
    assert!(delete(1).is_ok() && delete(10_000).is_ok());
    for count in [0, 10_001] {
        let error = delete(count).unwrap_err().to_string();
        assert!(error.contains(&format!("names {count} fields")), "{error}");
    }
}
