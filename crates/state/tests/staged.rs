//! Transactions that are too large for one entry.

use larder_base::{error::Rejection, time::UnixMillis};
use larder_state::{
    HashedReadSet, Machine, Operation, Outcome, Txn, TxnOperation, codec::encode_txn_operation,
};

use crate::support::{apply, apply_one, open_machine, restore, sections, set};

fn machine() -> Machine {
    let mut machine = open_machine();
    apply(&mut machine, 0, vec![Operation::RaiseLevel(3), set("seen", "1")]);
    machine
}

fn stage(key: &str, bytes: usize) -> Operation {
    let operation = TxnOperation::Write(set(key, &"x".repeat(bytes)));
    Operation::Stage { id: 7, operations: vec![encode_txn_operation(&operation)] }
}

/// The last part of a transaction that has seen the state at this revision.
fn finish(since: u64) -> Operation {
    let keys = vec![larder_state::hash_of_key(0, b"seen")];
    let hashed_reads = Some(HashedReadSet { since, from: UnixMillis(0), until: None, keys });
    let then = vec![TxnOperation::Write(set("last", "v"))];
    Operation::Txn(Txn { then, hashed_reads, staged: Some(7), ..Txn::default() })
}

fn succeeded(machine: &mut Machine, operation: Operation) -> bool {
    match apply_one(machine, operation).outcome {
        Outcome::Txn { succeeded, .. } => succeeded,
        other => panic!("{other:?}"),
    }
}

#[test]
fn all_parts_take_effect_at_once() {
    let mut machine = machine();
    let seen = machine.revision();
    apply_one(&mut machine, stage("first", 10));
    let mut restored = restore(&sections(&machine)).unwrap();
    for machine in [&mut machine, &mut restored] {
        apply_one(machine, stage("second", 10));
        assert_eq!((machine.keys(), machine.revision()), (1, seen));
        assert!(succeeded(machine, finish(seen)));
        assert_eq!((machine.keys(), machine.revision()), (4, seen + 1));
        assert!(!succeeded(machine, finish(seen + 1)), "nothing is left of it");
        machine.check_invariants();
    }
    assert_eq!(machine.state_hash(), restored.state_hash());
    assert_eq!(sections(&machine), sections(&restored));
}

#[test]
fn parts_without_an_end_are_forgotten() {
    let mut machine = machine();
    let seen = machine.revision();
    apply_one(&mut machine, stage("first", 10));
    assert!(machine.is_due(UnixMillis(60_000)), "a tick comes for them");
    apply(&mut machine, 60_000, vec![]);
    assert!(!machine.is_due(UnixMillis(60_000)));
    assert!(!succeeded(&mut machine, finish(seen)));
    assert_eq!(machine.keys(), 1);
}

#[test]
fn a_changed_key_undoes_all_parts() {
    let mut machine = machine();
    let seen = machine.revision();
    apply_one(&mut machine, stage("first", 10));
    apply_one(&mut machine, set("seen", "2"));
    assert!(!succeeded(&mut machine, finish(seen)));
    assert_eq!(machine.keys(), 1);
}

#[test]
fn a_small_member_stages_little() {
    let mut machine = machine();
    apply_one(&mut machine, Operation::SetBudget(1 << 20));
    let refused = apply_one(&mut machine, stage("large", 1 << 16)).outcome;
    assert!(matches!(refused, Outcome::Rejected(Rejection::NoRoom { .. })), "{refused:?}");
}
