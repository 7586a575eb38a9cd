//! Transactions that share a command with others, or cannot fail.

use bytes::Bytes;
use larder_base::{error::Rejection, time::UnixMillis};
use larder_state::{
    CollectionResult, Found, HashEdit, Machine, Operation, OptimisticTxn, Outcome, Query, Ttl, Txn,
    TxnOperation,
};
use proptest::prelude::*;

use crate::{
    model::txn,
    support::{apply, open_machine, set, timed_operation},
};

fn machine() -> Machine {
    let mut machine = open_machine();
    apply(&mut machine, 0, vec![Operation::RaiseLevel(3)]);
    machine
}

proptest! {
    #[test]
    fn a_batch_is_the_same_as_its_operations_one_by_one(
        entries in prop::collection::vec(
            prop::collection::vec(
                prop_oneof![3 => timed_operation(), 2 => txn().prop_map(Operation::Txn)],
                1..6,
            ),
            1..10,
        ),
    ) {
        let (mut alone, mut joined) = (machine(), machine());
        for (now, operations) in entries.into_iter().enumerate() {
            let now = 20 * now as i64;
            let expected = apply(&mut alone, now, operations.clone());
            let batch = apply(&mut joined, now, vec![Operation::Batch(operations)]).remove(0);
            let expected: Vec<_> = expected.into_iter().map(|one| one.outcome).collect();
            prop_assert_eq!(batch.outcome, Outcome::Batch(expected));
            prop_assert_eq!(joined.state_hash(), alone.state_hash());
        }
        joined.check_invariants();
    }
}

/// Writes to two keys whose types and numbers often do not suit the next write.
fn numbers() -> impl Strategy<Value = TxnOperation> {
    let key = || prop::sample::select(vec!["a", "b"]).prop_map(Bytes::from);
    let number = || prop::sample::select(vec![1, -1, 1 << 39, 1 << 62, i64::MAX, i64::MIN]);
    let hash = |key, edit| Operation::EditHash { key, edit };
    prop_oneof![
        (key(), number())
            .prop_map(|(key, number)| set(std::str::from_utf8(&key).unwrap(), &number.to_string())),
        key().prop_map(|key| Operation::Delete { key, if_version: None, return_previous: false }),
        (key(), number(), number()).prop_map(|(key, delta, initial)| {
            Operation::Increment { key, delta, initial, ttl_ms: None }
        }),
        (key(), key(), number()).prop_map(move |(key, field, delta)| {
            hash(key, HashEdit::Increment { field, delta })
        }),
        (key(), key(), number()).prop_map(move |(key, field, value)| {
            let fields = vec![(field, value.to_string().into())];
            hash(key, HashEdit::Set { fields, if_absent: false })
        }),
        (key(), key()).prop_map(move |(key, field)| hash(key, HashEdit::Delete(vec![field]))),
        (key(), key(), prop::sample::select(vec![Ttl::Never, Ttl::After(5), Ttl::Keep]))
            .prop_map(move |(key, field, ttl)| hash(key, HashEdit::Put(vec![(field, None, ttl)]))),
        (key(), 0..3_u64).prop_map(|(key, at)| overwrite(&key, at, "9")),
    ]
    .prop_map(TxnOperation::Write)
}

fn overwrite(key: &[u8], at: u64, part: &str) -> Operation {
    let [key, part] = [key, part.as_bytes()].map(Bytes::copy_from_slice);
    Operation::Overwrite { key, at, part }
}

#[test]
fn a_part_of_a_string_is_overwritten() {
    let mut machine = machine();
    let mut run = |now, operation| apply(&mut machine, now, vec![operation]).remove(0).outcome;
    let length = |length| {
        Outcome::Collection(CollectionResult {
            numbers: vec![Some(length)],
            ..CollectionResult::default()
        })
    };
    assert_eq!(run(0, overwrite(b"new", 2, "ab")), length(4));
    let Operation::Set { key, value, value_type, condition, .. } = set("old", "0123456") else {
        panic!("no set");
    };
    let (ttl, return_previous) = (Ttl::After(10), false);
    run(0, Operation::Set { key, value, value_type, condition, ttl, return_previous });
    assert_eq!(run(0, overwrite(b"old", 3, "ab")), length(7));
    assert_eq!(run(0, overwrite(b"old", 6, "cd")), length(8));
    let keys = vec!["new".into(), "old".into()];
    let Found::Values { values, .. } = machine.read(&Query::Get { keyspace: 0, keys }).found else {
        panic!("no values");
    };
    let values: Vec<_> = values.into_iter().flatten().collect();
    assert_eq!(values[0].value, "\0\0ab");
    assert_eq!(
        (&*values[1].value.contiguous(), values[1].deadline),
        (&b"012ab5cd"[..], Some(UnixMillis(10)))
    );
    let hash = HashEdit::Increment { field: "f".into(), delta: 1 };
    apply(&mut machine, 20, vec![Operation::EditHash { key: "hash".into(), edit: hash }]);
    let refused = apply(&mut machine, 20, vec![overwrite(b"hash", 0, "a")]).remove(0).outcome;
    assert_eq!(refused, Outcome::Rejected(Rejection::WrongType));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]
    #[test]
    fn a_transaction_that_fails_leaves_no_trace(
        branches in prop::collection::vec(prop::collection::vec(numbers(), 1..5), 1..4),
    ) {
        let mut machine = machine();
        let all = || Query::Get { keyspace: 0, keys: vec!["a".into(), "b".into()] };
        for then in branches {
            let before = format!("{:?}", machine.read(&all()));
            let txn = Operation::Txn(Txn { then, ..Default::default() });
            if matches!(apply(&mut machine, 0, vec![txn])[0].outcome, Outcome::Rejected(_)) {
                prop_assert_eq!(format!("{:?}", machine.read(&all())), before);
            }
        }
        machine.check_invariants();
    }
}

#[test]
fn a_full_keyspace_refuses_a_transaction_as_a_whole() {
    let mut machine = machine();
    let create = Operation::SetLimits { cap: 2000, evict: true };
    apply(&mut machine, 0, vec![create, set("a", &"x".repeat(700))]);
    let before = machine.keys();
    let then = ["b", "c"].map(|key| TxnOperation::Write(set(key, &"x".repeat(1000))));
    let txn = Txn { then: then.into(), ..Default::default() };
    let applied = apply(&mut machine, 0, vec![Operation::Txn(txn)]).remove(0);
    assert!(matches!(applied.outcome, Outcome::Rejected(_)), "{applied:?}");
    assert_eq!(machine.keys(), before);
    machine.check_invariants();
}

/// A change that reads some keys, of which the first expires at 50, and counts in another one.
fn count_after(machine: &Machine, now: i64, keys: usize) -> Operation {
    let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else {
        panic!("no view");
    };
    let mut optimistic = OptimisticTxn::new(view.at(UnixMillis(now)));
    for key in 0..keys {
        optimistic.get(&Bytes::from(format!("key-{key}")));
    }
    let count = Operation::Increment { key: "count".into(), delta: 1, initial: 0, ttl_ms: None };
    optimistic.write(count).unwrap();
    Operation::Txn(optimistic.into_txn().unwrap())
}

#[test]
fn a_change_takes_effect_only_if_nobody_has_touched_what_it_read() {
    for keys in [3, 100] {
        let succeeds = |now: i64, read_at: i64, others: Vec<Operation>| {
            let mut machine = machine();
            let Operation::Set { key, value, value_type, condition, .. } = set("key-0", "v") else {
                panic!("no set");
            };
            let ttl = Ttl::After(50);
            let expiring =
                Operation::Set { key, value, value_type, condition, ttl, return_previous: false };
            apply(&mut machine, 0, vec![expiring, set("key-1", "v")]);
            let txn = count_after(&machine, read_at, keys);
            assert_eq!(matches!(&txn, Operation::Txn(txn) if txn.hashed_reads.is_some()), keys > 7);
            let mut entry = others;
            entry.push(txn);
            match apply(&mut machine, now, entry).pop().unwrap().outcome {
                Outcome::Txn { succeeded, .. } => succeeded,
                other => panic!("{other:?}"),
            }
        };
        assert!(succeeds(10, 10, vec![]));
        assert!(succeeds(10, 10, vec![set("other", "v")]));
        assert!(!succeeds(10, 10, vec![set("key-1", "w")]), "a key has changed");
        assert!(!succeeds(10, 10, vec![set("key-2", "w")]), "a key was missing");
        assert!(!succeeds(50, 10, vec![]), "a key has expired");
        assert!(!succeeds(10, 50, vec![]), "a key has not expired yet");
    }
}
