//! From feature level 6, the bytes that a write and an entry create are bounded.

use bytes::Bytes;
use larder_base::error::Rejection;
use larder_state::{
    Command, Edit, End, HashEdit, Machine, Operation, Outcome, TouchCondition, Ttl, TtlChange,
    ValueType,
};

use crate::support::{
    apply, apply_commands, apply_one, in_session, machine_at, multi, restore, sections, set, stamp,
};

const MIB: usize = 1 << 20;

type OfKey = fn(Bytes) -> Operation;

fn key(nth: usize) -> Bytes {
    nth.to_string().into()
}

fn string<const BYTES: usize>(key: Bytes) -> Operation {
    set(std::str::from_utf8(&key).unwrap(), &"x".repeat(BYTES))
}

fn overwrite(key: Bytes) -> Operation {
    Operation::Overwrite { key, at: MIB as u64 - 1, part: "y".into() }
}

fn expire(key: Bytes) -> Operation {
    let (change, condition) = (TtlChange::Set(1000), TouchCondition::None);
    Operation::Touch { key, change, condition, return_value: false }
}

fn hash<const FIELDS: usize, const BYTES: usize>(name: Bytes) -> Operation {
    let fields = (0..FIELDS).map(|nth| (key(nth), vec![1; BYTES].into())).collect();
    Operation::EditHash { key: name, edit: HashEdit::Set { fields, if_absent: false } }
}

fn expire_field(name: Bytes) -> Operation {
    Operation::EditHash { key: name, edit: HashEdit::Put(vec![(key(0), None, Ttl::After(9))]) }
}

fn push<const COUNT: usize, const BYTES: usize>(key: Bytes) -> Operation {
    let elements = (0..COUNT).map(|nth| vec![1; nth % 2 * BYTES].into()).collect();
    let edit = Edit::Push { end: End::Last, elements, creates: true };
    Operation::Edit { key, value_type: ValueType::List, edit }
}

fn remove_empty(key: Bytes) -> Operation {
    let edit = Edit::RemoveEqual { element: Bytes::new(), count: 0 };
    Operation::Edit { key, value_type: ValueType::List, edit }
}

fn filled(level: u32, keys: usize, create: OfKey) -> Machine {
    let mut machine = machine_at(level);
    (0..keys).for_each(|nth| drop(apply_one(&mut machine, create(key(nth)))));
    machine
}

/// Whether a write is admitted. Otherwise it must leave no trace. A node that has restored a
/// snapshot shares other allocations, and must agree.
fn admits(machine: &Machine, write: Operation) -> bool {
    let (mut own, mut restored) = (machine.clone(), restore(&sections(machine)).unwrap());
    let applied = apply_one(&mut own, write.clone());
    assert_eq!(apply_one(&mut restored, write), applied);
    assert_eq!(own.state_hash(), restored.state_hash());
    if let Outcome::Txn { succeeded: true, .. } = applied.outcome {
        return true;
    }
    assert!(
        matches!(applied.outcome, Outcome::Rejected(Rejection::TooCostly { .. })),
        "{applied:?}"
    );
    let mut idle = machine.clone();
    apply(&mut idle, 0, vec![]);
    assert!(sections(&own) == sections(&idle), "a rejected write has changed the state");
    false
}

#[test]
fn tiny_writes_that_rebuild_much_are_rejected_whole_from_level_6() {
    let kinds: [(usize, OfKey, OfKey); 8] = [
        (9, string::<MIB>, overwrite),
        (9, string::<1>, overwrite),
        (5000, string::<2000>, expire),
        (600, hash::<1, 16_000>, expire_field),
        (1400, hash::<8, 1000>, hash::<1, 1>),
        (120, hash::<1000, 0>, expire_field),
        (900, push::<128, 1>, push::<1, 1>),
        (10, push::<2200, 900>, remove_empty),
    ];
    for (kind, (keys, create, change)) in kinds.into_iter().enumerate() {
        let write = |keys| multi((0..keys).map(key).map(change));
        let mut machine = filled(5, keys, create);
        assert!(admits(&machine, write(keys)), "kind {kind}");
        apply_one(&mut machine, Operation::RaiseLevel(6));
        assert!(!admits(&machine, write(keys)), "kind {kind}");
        assert!(admits(&machine, write(keys / 2)), "kind {kind}");
    }
}

#[test]
fn a_key_counts_once_and_its_copies_have_a_bound() {
    let machine = filled(6, 1, string::<MIB>);
    assert!(admits(&machine, multi(vec![overwrite(key(0)); 60])));
    assert!(!admits(&machine, multi(vec![overwrite(key(0)); 70])));
    for copies in [false, true] {
        let keep = |nth| Operation::Transfer { from: key(0), to: key(nth), copies };
        assert!(!admits(&machine, multi((1..12).flat_map(|nth| [overwrite(key(0)), keep(nth)]))));
    }
}

#[test]
fn the_rebuilt_parts_of_trees_count() {
    let machine = filled(6, 1, push::<30_000, 900>);
    let edit = |value_type, edit| Operation::Edit { key: key(0), value_type, edit };
    let replace = |at| edit(ValueType::List, Edit::Replace { at, element: Bytes::new() });
    assert!(!admits(&machine, multi((0..30_000).step_by(2).map(replace))));
    assert!(admits(&machine, multi(vec![push::<1, 1>(key(0)); 15_000])));

    let mut machine = machine_at(6);
    apply_one(&mut machine, edit(ValueType::Set, Edit::Add((0..10_000).map(key).collect())));
    let copy = |nth| Operation::Transfer { from: key(0), to: key(nth), copies: true };
    assert!(
        admits(&machine, multi((1..50).map(copy))) && !admits(&machine, multi((1..60).map(copy)))
    );
}

#[test]
fn shared_values_cost_nothing() {
    let hashes = filled(6, 20, hash::<1, MIB>);
    assert!(admits(&hashes, multi((0..1000).map(|nth| expire_field(key(nth % 20))))));
    let machine = filled(6, 20, string::<MIB>);
    assert!(admits(&machine, multi((0..20).map(key).map(expire))));
    let copy = |nth| Operation::Transfer { from: key(0), to: key(nth), copies: true };
    // The entry copies 20 GB.
    let entry = vec![multi((1..1000).map(copy)); 20];
    let applied = apply(&mut machine.clone(), 0, entry);
    assert!(applied.iter().all(|one| matches!(one.outcome, Outcome::Txn { .. })));
}

#[test]
fn the_largest_write_and_transaction_are_admitted() {
    let machine = machine_at(6);
    let writes = machine.value_limit().txn_writes();
    assert!(admits(&machine, multi((0..2).map(key).map(string::<{ 2 * MIB }>))));
    assert!(admits(&machine, multi((0..writes).map(key).map(push::<2, 37>))));
}

#[test]
fn a_full_entry_postpones_its_other_commands() {
    let read = |key| {
        let (change, condition) = (TtlChange::Remove, TouchCondition::None);
        Operation::Touch { key, change, condition, return_value: true }
    };
    for costly in [overwrite(key(0)), multi([overwrite(key(0))]), read(key(0))] {
        let mut machine = filled(6, 1, string::<MIB>);
        apply_one(&mut machine, Operation::OpenSession { session: 1, idle_ms: 1000 });
        let last = Command { session: in_session(1, 1, 1), ..Command::new(set("last", "")) };
        let entry = [vec![Command::new(costly); 1000], vec![last.clone()]].concat();
        let applied = apply_commands(&mut machine, stamp(0), entry);
        let postponed = applied.iter().map(|applied| applied.outcome.is_postponed());
        assert!(postponed.eq((0..=1000).map(|nth| nth >= 5)));
        assert_eq!(machine.keys(), 1);
        apply_commands(&mut machine, stamp(0), vec![last]);
        assert_eq!(machine.keys(), 2, "the session has kept the refusal");
    }
}
