//! Values above 1 MiB, and commands that come in pieces.

use bytes::Bytes;
use larder_base::error::Rejection;
use larder_state::{
    ANY_ELEMENT_ROOM, Command, Condition, Edit, End, Found, HashEdit, MAX_SECTION_BYTES,
    MAX_TXN_ANSWER_BYTES, Machine, Operation, OptimisticTxn, Outcome, Query, Take, Txn,
    TxnOperation, ValueLimit, ValueType,
    codec::{decode_command, encode_command},
    in_pieces,
};
use proptest::prelude::*;

use crate::support::{
    apply, apply_commands, apply_one, in_session, multi, open_machine, operation, restore,
    sections, set, stamp,
};

const MIB: usize = 1 << 20;

fn machine() -> Machine {
    let mut machine = open_machine();
    apply(&mut machine, 0, vec![Operation::RaiseLevel(5), Operation::SetValueLimit(8 << 20)]);
    machine
}

fn text(bytes: usize) -> String {
    "0123456789abcdefg".repeat(bytes / 17 + 1)[..bytes].to_owned()
}

fn get(machine: &Machine, key: &'static str) -> Option<Bytes> {
    match machine.read(&Query::Get { keyspace: 0, keys: vec![key.into()] }).found {
        Found::Values { mut values, .. } => values.remove(0).map(|found| found.value.into_bytes()),
        other => panic!("{other:?}"),
    }
}

/// The pieces of a command, and its last step.
fn cut(operation: Operation, id: u64, piece_bytes: usize) -> (Vec<Operation>, Operation) {
    let command = Command::new(operation);
    let whole = encode_command(&command);
    let (pieces, last) = in_pieces(command, whole, id, piece_bytes, 0);
    let decode = |bytes| decode_command(bytes).unwrap().operation;
    (pieces.map(decode).collect(), decode(last))
}

fn push(bytes: usize) -> Operation {
    let (elements, end) = (vec![text(bytes).into()], End::Last);
    let edit = Edit::Push { elements, end, creates: true };
    Operation::Edit { key: "list".into(), value_type: ValueType::List, edit }
}

fn set_field(bytes: usize) -> Operation {
    let fields = vec![("name".into(), text(bytes).into())];
    Operation::EditHash { key: "hash".into(), edit: HashEdit::Set { fields, if_absent: false } }
}

fn pop(room: usize) -> Operation {
    let take =
        Take { from: Some(End::First), count: 1, seed: 0, most_bytes: room as u64, to: None };
    Operation::Take { key: "list".into(), value_type: ValueType::List, take }
}

#[test]
fn a_smaller_node_needs_memory_for_each_value_once_in_any_form_of_write() {
    let beyond = |machine: &Machine, operation| {
        machine.memory_beyond(ValueLimit::LEAST, &[Command::new(operation)]) as usize / MIB
    };
    let both = || vec![set("a", &text(7 * MIB)), set("b", &text(7 * MIB))];
    for operation in [multi(both()), Operation::Batch(both())] {
        let (mut machine, (pieces, last)) = (machine(), cut(operation, 1, MIB));
        apply(&mut machine, 0, pieces);
        assert_eq!(beyond(&machine, last.clone()), 14);
        apply(&mut machine, 0, vec![last]);
        let overwrite = |key: &str| Operation::Overwrite {
            key: key.to_owned().into(),
            at: 0,
            part: "x".into(),
        };
        assert_eq!(beyond(&machine, multi(["a", "b", "a", "a"].map(overwrite))), 14);
    }
}

proptest! {
    #[test]
    fn any_command_in_pieces_equals_the_whole_one(
        operations in prop::collection::vec(operation(), 1..20),
        piece_bytes in 1..40_usize,
    ) {
        let (mut whole, mut cut_up) = (machine(), machine());
        for operation in operations.into_iter().filter(|one| !one.is_leaders_own()) {
            let (pieces, last) = cut(operation.clone(), 7, piece_bytes);
            apply(&mut whole, 0, Vec::new());
            apply(&mut cut_up, 0, pieces);
            cut_up = restore(&sections(&cut_up)).unwrap();
            prop_assert_eq!(apply_one(&mut cut_up, last), apply_one(&mut whole, operation));
        }
    }
}

#[test]
fn a_command_without_all_its_pieces_changes_nothing() {
    let (pieces, last) = cut(set("key", &text(100)), 7, 30);
    let (others, _) = cut(set("key", &text(100)), 8, 30);
    let cases = [
        (pieces[..2].to_vec(), 0),
        (pieces[1..].to_vec(), 0),
        ([&pieces[..], &others[..1]].concat(), 0),
        ([&pieces[..2], &others[2..]].concat(), 0),
        (pieces.clone(), 30_000),
    ];
    for (arrived, pause_ms) in cases {
        let mut machine = machine();
        apply(&mut machine, 0, arrived);
        let applied = apply(&mut machine, pause_ms, vec![last.clone()]).remove(0);
        assert_eq!(applied.outcome, Outcome::Rejected(Rejection::TooLate));
        assert_eq!(get(&machine, "key"), None);
    }
    let mut machine = machine();
    apply(&mut machine, 0, [others[..1].to_vec(), pieces, vec![last.clone()]].concat());
    assert_eq!(get(&machine, "key").unwrap(), text(100));
    // The pieces serve only once.
    assert_eq!(apply_one(&mut machine, last).outcome, Outcome::Rejected(Rejection::TooLate));
}

#[test]
fn a_snapshot_has_large_values_in_small_sections_whatever_the_limit() {
    let mut machine = machine();
    let (mut pieces, _) = cut(set("next", &text(3 * MIB)), 7, MIB);
    pieces.pop();
    let large = [set("key", &text(2 * MIB)), set("key", &text(8 * MIB)), push(3 * MIB)];
    apply(&mut machine, 0, [&large[..], &[set_field(3 * MIB)], &pieces].concat());
    apply_one(&mut machine, Operation::SetValueLimit(2 << 20));
    let all = sections(&machine);
    assert!(all.iter().all(|section| section.len() <= MAX_SECTION_BYTES));
    let restored = restore(&all).unwrap();
    assert!(sections(&restored) == all && get(&restored, "key").unwrap() == text(8 * MIB));
    assert_eq!(restored.value_limit().bytes(), 2 * MIB);
    for missing in (0..all.len()).step_by(7) {
        assert!(restore(&[&all[..missing], &all[missing + 1..]].concat()).is_err(), "{missing}");
    }
}

#[test]
fn every_kind_of_write_obeys_the_limit() {
    let limit = ValueLimit::of_memory(512 << 20);
    let overwrite = |bytes: usize| Operation::Overwrite {
        key: "key".into(),
        at: bytes as u64 - 1,
        part: "x".into(),
    };
    let kinds: [&dyn Fn(usize) -> Operation; 4] =
        [&|bytes| set("key", &text(bytes)), &overwrite, &push, &set_field];
    let in_txn =
        |one| Operation::Txn(Txn { then: vec![TxnOperation::Write(one)], ..Txn::default() });
    let groups: [&dyn Fn(Operation) -> Operation; 3] =
        [&|one| one, &|one| Operation::Batch(vec![one]), &in_txn];
    for (kind, group) in kinds.iter().flat_map(|kind| groups.map(|group| (kind, group))) {
        let check = |bytes, limit| Command::new(group(kind(bytes))).validate_write(limit);
        assert_eq!(check(8 * MIB, limit), Ok(()));
        let refused = check(9 * MIB, limit).unwrap_err().to_string();
        assert!(refused.contains("a memory limit of at least 57"), "{refused}");
        let refused = check(MIB + 1, ValueLimit::LEAST).unwrap_err().to_string();
        assert!(refused.contains("feature level 5"), "{refused}");
    }
}

#[test]
fn only_a_caller_with_room_takes_a_large_element() {
    let mut machine = machine();
    apply(&mut machine, 0, vec![push(5 * MIB)]);
    let refused = apply_one(&mut machine, pop(MAX_TXN_ANSWER_BYTES)).outcome;
    assert!(matches!(refused, Outcome::Rejected(Rejection::AnswerTooLarge { .. })));
    assert_eq!(apply_one(&mut machine, pop(ANY_ELEMENT_ROOM)).outcome.value_bytes() / MIB, 5);
}

#[test]
fn a_transaction_that_would_return_too_many_large_elements_takes_none() {
    let mut machine = machine();
    apply(&mut machine, 0, vec![push(5 * MIB); 2]);
    let pops = |count| {
        let then = vec![TxnOperation::Write(pop(ANY_ELEMENT_ROOM)); count];
        Operation::Txn(Txn { then, independent: true, ..Txn::default() })
    };
    let refused = apply_one(&mut machine, pops(2)).outcome;
    assert!(matches!(refused, Outcome::Rejected(Rejection::AnswerTooLarge { .. })));
    for _ in 0..2 {
        assert_eq!(apply_one(&mut machine, pops(1)).outcome.value_bytes() / MIB, 5);
    }
}

#[test]
fn a_retried_transaction_needs_no_history() {
    let run = |finish: fn(OptimisticTxn) -> Option<Txn>, other_key: &str| {
        let mut machine = machine();
        apply_one(&mut machine, Operation::SetBudget(16 << 20));
        let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else { panic!() };
        let mut txn = OptimisticTxn::new(*view);
        (0..20).for_each(|number| drop(txn.get(&number.to_string().into())));
        txn.write(set("result", "1")).unwrap();
        apply(&mut machine, 0, vec![set(other_key, &text(2 * MIB)); 3]);
        let outcome = apply_one(&mut machine, Operation::Txn(finish(txn).unwrap())).outcome;
        matches!(outcome, Outcome::Txn { succeeded: true, .. })
    };
    assert!(!run(OptimisticTxn::into_txn, "large"));
    assert!(run(OptimisticTxn::into_retried_txn, "large"));
    assert!(!run(OptimisticTxn::into_retried_txn, "7"));
}

#[test]
fn a_session_keeps_no_large_value() {
    let mut machine = machine();
    let open = Operation::OpenSession { session: 1, idle_ms: 60_000 };
    apply(&mut machine, 0, vec![open, set("key", &text(2 * MIB))]);
    let swap = Operation::Set {
        key: "key".into(),
        value: "new".into(),
        value_type: ValueType::String,
        condition: Condition::None,
        ttl: Default::default(),
        return_previous: true,
    };
    let refused = apply_commands(
        &mut machine,
        stamp(0),
        vec![Command { session: in_session(1, 1, 1), ..Command::new(swap) }],
    )
    .remove(0);
    assert!(matches!(refused.outcome, Outcome::Rejected(Rejection::AnswerTooLarge { .. })));
    assert_eq!(get(&machine, "key").unwrap().len(), 2 * MIB);
}
