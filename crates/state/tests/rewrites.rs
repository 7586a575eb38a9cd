//! What feature level 8 adds for `SCAN`, `WATCH` and keyspace events, and that level 7 lacks it.

use larder_base::time::UnixMillis;
use larder_state::{
    Compare, Edit, End, Event, Found, Machine, Operation, Outcome, Position, Query, ScanCursor,
    TouchCondition, TtlChange, Txn, TxnOperation, ValueType, WatchedRange,
};
use proptest::prelude::*;

use crate::support::{
    apply, apply_one, copy, machine_at, multi, plain_operation, restore, sections, set,
};

fn delete(key: &'static str) -> Operation {
    Operation::Delete { key: key.into(), if_version: None, return_previous: false }
}

fn expire_at(at: i64) -> Operation {
    let (change, condition) = (TtlChange::At(UnixMillis(at)), TouchCondition::None);
    Operation::Touch { key: "a".into(), change, condition, return_value: false }
}

/// The keys in the order of a scan, each with its cursor.
fn scan(machine: &Machine) -> Vec<(Vec<u8>, ScanCursor)> {
    let mut copy = copy(machine);
    copy.view().after(ScanCursor(0)).map(|(entry, at)| (entry.key().to_vec(), at)).collect()
}

proptest! {
    #[test]
    fn a_key_that_outlasts_a_transaction_keeps_its_cursor(
        all in prop::collection::vec(prop::collection::vec(plain_operation(), 1..20), 1..8),
    ) {
        let mut machine = machine_at(8);
        for writes in all {
            let before = scan(&machine);
            apply_one(&mut machine, multi(writes));
            machine.check_invariants();
            for (key, cursor) in scan(&machine) {
                let known = before.iter().find(|(one, _)| *one == key);
                prop_assert!(known.is_none_or(|(_, known)| *known == cursor));
            }
        }
    }

    /// Each command sets or deletes some keys, and may fail before or after its end.
    #[test]
    fn the_commands_of_a_batch_leave_the_order_that_they_would_leave_alone(
        commands in prop::collection::vec(
            (prop::collection::vec((0..3_usize, any::<bool>()), 1..4), 0..6, any::<bool>()),
            1..10,
        ),
    ) {
        let [mut machine, mut alone] = [(); 2].map(|()| machine_at(8));
        for one in [&mut machine, &mut alone] {
            apply(one, 0, vec![set("a", "1"), set("b", "1"), set("c", "1")]);
        }
        let mut batch = copy(&machine);
        for (writes, failure, scans) in commands {
            let write = |(key, sets): (usize, bool)| match ["a", "b", "c"][key] {
                key if sets => set(key, "2"),
                key => delete(key),
            };
            let writes: Vec<_> = writes.into_iter().map(write).collect();
            let done = batch.attempt(|batch| {
                writes.iter().for_each(|write| drop(batch.write(write.clone()).unwrap()));
                if failure > 0 {
                    batch.end_command();
                }
                if failure > 1 { Ok(()) } else { Err(()) }
            });
            if done.is_ok() {
                apply_one(&mut alone, multi(writes));
            }
            if scans {
                let keys = batch.view().after(ScanCursor(0)).map(|(entry, _)| entry.key().to_vec());
                prop_assert_eq!(Vec::from_iter(keys), keys_of(&alone));
            }
        }
        let results = batch.digest().unwrap().into_results();
        if let Some(txn) = batch.into_txn() {
            let outcome = apply_one(&mut machine, Operation::Txn(txn)).outcome;
            prop_assert_eq!(outcome, Outcome::Txn { succeeded: true, results });
        }
        prop_assert_eq!(keys_of(&machine), keys_of(&alone));
    }
}

#[test]
fn a_recreated_key_takes_no_transaction_beyond_its_limit() {
    let mut batch = copy(&machine_at(8));
    let limit = batch.value_limit();
    drop([set("a", "1"), delete("a")].map(|write| batch.write(write).unwrap()));
    batch.end_command();
    while batch.writes() < limit.txn_writes() - 1 {
        batch.write(set("b", "1")).unwrap();
    }
    assert!(batch.write(set("a", "2")).is_err());
    batch.write(set("b", "2")).unwrap();
    assert_eq!(batch.into_txn().unwrap().then.len(), limit.txn_writes());
}

/// BullMQ deletes seven keys for each job that it drains, and most of them are missing.
#[test]
fn a_command_deletes_more_missing_keys_than_it_may_write() {
    let mut batch = copy(&machine_at(8));
    for _ in 0..batch.value_limit().txn_writes() {
        batch.write(delete("missing")).unwrap();
    }
    batch.write(set("a", "1")).unwrap();
    batch.end_command();
    let before = batch.writes();
    batch.write(delete("queue")).unwrap();
    assert_eq!(batch.writes(), before + 1, "a node with a pop must see the deletion");
}

fn keys_of(machine: &Machine) -> Vec<Vec<u8>> {
    scan(machine).into_iter().map(|(key, _)| key).collect()
}

#[test]
fn a_key_is_new_after_another_command_has_deleted_it_and_at_level_7() {
    let (apart, together) = (vec![delete("a"), set("a", "2")], multi([delete("a"), set("a", "2")]));
    for (level, writes, newest) in
        [(8, vec![together.clone()], b"b"), (8, apart, b"a"), (7, vec![together], b"a")]
    {
        let mut machine = machine_at(level);
        apply(&mut machine, 0, [vec![set("a", "1"), set("b", "1")], writes].concat());
        assert_eq!(scan(&machine)[0].0, newest);
    }
}

/// Watches the keys `a` and `missing`. Returns whether `EXEC` succeeds after `meanwhile`.
fn exec_succeeds(meanwhile: impl FnOnce(&mut Machine)) -> bool {
    let mut machine = machine_at(8);
    apply(&mut machine, 0, vec![set("a", "1"), expire_at(9000)]);
    let mut read = copy(&machine);
    for key in ["a", "missing"] {
        read.get(&key.into());
    }
    let compares: Vec<Compare> = read.watched().collect();
    meanwhile(&mut machine);
    let then = vec![TxnOperation::Write(set("out", "1"))];
    let exec = Operation::Txn(Txn { compares, then, independent: true, ..Txn::default() });
    let outcome = apply_one(&mut restore(&sections(&machine)).unwrap(), exec.clone()).outcome;
    assert_eq!(apply_one(&mut machine, exec).outcome, outcome, "a restored node differs");
    matches!(outcome, Outcome::Txn { succeeded: true, .. })
}

#[test]
fn a_watched_key_must_be_untouched_for_all_that_the_history_knows() {
    let after = |writes| exec_succeeds(|machine| drop(apply(machine, 0, writes)));
    assert!(after(vec![set("other", "1"), delete("missing")]));
    assert!(!after(vec![set("missing", "1"), delete("missing")]));
    assert!(!after(vec![expire_at(9000)]));
    assert!(!exec_succeeds(|machine| drop(apply(machine, 9000, Vec::new()))));
    assert!(!exec_succeeds(|machine| {
        let revision = apply_one(machine, set("other", "1")).revision;
        apply_one(machine, Operation::TrimHistory(revision));
    }));
}

fn event_names(machine: &Machine) -> Vec<&'static str> {
    let range = WatchedRange { events_only: true, ..WatchedRange::default() };
    let query = Query::Changes { ranges: [range].into(), after: Some(Position::after(0)) };
    let Found::Changes { changes, .. } = machine.read(&query).found else { panic!("compacted") };
    changes.iter().flat_map(|change| change.event_names()).collect()
}

#[test]
fn events_begin_at_level_8_and_outlast_snapshots_and_values() {
    for (level, expected) in [(7, ["lpush", "set"]), (8, ["rpush", "restore"])] {
        let mut machine = machine_at(level);
        let edit = Edit::Push { end: End::Last, elements: vec!["1".into()], creates: true };
        let push = Operation::Edit { key: "list".into(), value_type: ValueType::List, edit };
        apply_one(&mut machine, push);
        let mut txn = copy(&machine);
        txn.name_writes(Some(Event::Restore));
        txn.write(set("a", "1")).unwrap();
        let revision = apply_one(&mut machine, Operation::Txn(txn.into_txn().unwrap())).revision;
        assert_eq!(event_names(&restore(&sections(&machine)).unwrap()), expected);
        apply_one(&mut machine, Operation::TrimHistory(revision));
        assert_eq!(event_names(&machine), expected);
    }
}
