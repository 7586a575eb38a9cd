//! Apply gives the results that the copy gave, however late it comes.

use bytes::Bytes;
use larder_base::time::UnixMillis;
use larder_state::{
    CollectionQuery, Condition, Found, HashEdit, Machine, Messages, Operation, OptimisticTxn,
    Outcome, Published, Query, TouchCondition, Ttl, TtlChange, ValueType, Wanted,
};
use proptest::{prelude::*, sample::select};

use crate::support::{apply, copy, machine_at};

const KEYS: [&str; 2] = ["a", "b"];

fn increment(key: Bytes) -> Operation {
    Operation::Increment { key, delta: 1, initial: 0, ttl_ms: None }
}

fn touch(key: Bytes, change: TtlChange, condition: TouchCondition) -> Operation {
    Operation::Touch { key, change, condition, return_value: false }
}

#[test]
fn a_limiter_whose_window_ends_before_the_commit_leaves_no_key_without_a_ttl() {
    for (level, leaves_key) in [(5, true), (6, false)] {
        let (mut machine, key) = (machine_at(level), || Bytes::from("a"));
        let (mut script, end) = (copy(&machine), TtlChange::At(UnixMillis(1000)));
        for write in [increment(key()), touch(key(), end, TouchCondition::None), increment(key())] {
            script.write(write).unwrap();
        }
        apply(&mut machine, 1001, vec![Operation::Txn(script.into_txn().unwrap())]);
        assert_eq!(copy(&machine).get(&key()).is_some(), leaves_key);
    }
}

#[test]
fn a_relative_ttl_of_a_field_counts_from_the_commit() {
    for (level, deadline) in [(6, 1100), (7, 5100)] {
        let (mut machine, key) = (machine_at(level), Bytes::from("a"));
        let mut script = copy_at(&machine, 1000, 1000);
        let edit = HashEdit::Put(vec![("f".into(), Some("v".into()), Ttl::After(100))]);
        script.write(Operation::EditHash { key: key.clone(), edit }).unwrap();
        apply(&mut machine, 5000, vec![Operation::Txn(script.into_txn().unwrap())]);
        let wanted = Wanted::Deadlines(vec!["f".into()]);
        let query = CollectionQuery { value_type: ValueType::Hash, wanted };
        let found = copy_at(&machine, 1000, 1000).query(&key, &query, usize::MAX).unwrap();
        assert_eq!(found.numbers, [Some(deadline)]);
    }
}

#[test]
fn a_transaction_that_commits_publishes_at_a_revision_of_its_own() {
    let (mut machine, key) = (machine_at(7), Bytes::from("a"));
    let messages = |text: &str| Messages::Logged(vec![Published::copied(b"news", text.as_bytes())]);
    let script = |text, writes: bool| {
        let mut script = copy(&machine);
        script.get(&key);
        let undone = script.attempt(|script| {
            script.publish(messages("undone"));
            Err::<(), _>(())
        });
        assert!(undone.is_err() && !script.needs_commit());
        script.publish(messages(text));
        writes.then(|| script.write(increment(key.clone())));
        Operation::Txn(script.into_txn().unwrap())
    };
    let scripts = vec![script("read", false), script("written", true), script("stale", false)];
    let before = machine.revision();
    apply(&mut machine, 1000, scripts);
    let expected = [(before + 1, messages("read")), (before + 2, messages("written"))];
    assert_eq!(machine.take_messages(), expected);
}

/// Writes whose deadlines lie around the clocks of the copy and of apply.
fn write() -> impl Strategy<Value = Operation> {
    (select(&KEYS[..]), 990..1030_i64, 0..9_usize).prop_map(|(key, at, kind)| {
        let (key, at) = (Bytes::from(key), UnixMillis(at));
        let ttl = [Ttl::At(at), Ttl::Keep][kind % 2];
        let (value_type, condition) = (ValueType::String, Condition::None);
        match kind {
            0 | 1 => Operation::Set {
                key,
                value: "41".into(),
                value_type,
                condition,
                ttl,
                return_previous: false,
            },
            2 | 3 => Operation::EditHash {
                key,
                edit: HashEdit::Put(vec![("f".into(), Some("41".into()), ttl)]),
            },
            4 => Operation::EditHash {
                key,
                edit: HashEdit::Increment { field: "f".into(), delta: 1 },
            },
            5 => touch(key, TtlChange::At(at), TouchCondition::IfEarlier),
            6 => Operation::Transfer { from: key, to: "a".into(), copies: false },
            _ => increment(key),
        }
    })
}

fn copy_at(machine: &Machine, clock: i64, now: i64) -> OptimisticTxn {
    let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else { panic!() };
    OptimisticTxn::new(view.at(UnixMillis(clock)).counting_ttls_from(UnixMillis(now)))
}

proptest! {
    #[test]
    fn what_was_replied_is_stored(
        writes in prop::collection::vec(write(), 1..12),
        now in 1000..1020_i64,
        applied in 1000..1040_i64,
    ) {
        let mut machine = machine_at(6);
        let mut script = copy_at(&machine, 1000, now);
        writes.into_iter().for_each(|write| drop(script.write(write)));
        let keys = |txn: &mut OptimisticTxn| {
            KEYS.map(|key| txn.get(&key.into()).map(|found| (found.value, found.deadline)))
        };
        let (replied, results) = (keys(&mut script), script.digest().unwrap().into_results());
        if let Some(txn) = script.into_txn() {
            let outcome = apply(&mut machine, applied, vec![Operation::Txn(txn)]).remove(0).outcome;
            prop_assert_eq!(outcome, Outcome::Txn { succeeded: true, results });
        }
        // The next entry removes what has expired.
        prop_assert_eq!(keys(&mut copy_at(&machine, 1000, 1000)), replied);
    }
}
