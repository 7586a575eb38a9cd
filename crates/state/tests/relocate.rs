//! A key goes to another keyspace at one revision, with all that it has, or nothing changes.

use larder_base::{error::Rejection, time::UnixMillis};
use larder_state::{
    Command, Found, Machine, Operation, Outcome, Policy, Query, Range, Relocated, Relocation,
    Score, ValueType,
};
use proptest::prelude::*;

use crate::{
    elements, expiring_fields,
    support::{
        apply_commands, apply_one, open_machine, restore, sections, set, stamp, timed_operation,
    },
};

type Keys = std::collections::BTreeMap<Vec<u8>, (Vec<u8>, ValueType, Option<UnixMillis>, Parts)>;
type Parts = Vec<(Vec<u8>, Score)>;

/// A state with the keyspace 1, which has this cap.
fn two_keyspaces(cap: u64) -> Machine {
    let mut machine = open_machine();
    apply_one(&mut machine, Operation::RaiseLevel(4));
    let (name, policy) = ("other".to_owned(), Policy::NoEviction);
    apply_one(&mut machine, Operation::CreateKeyspace { name, cap, policy });
    machine
}

fn write(machine: &mut Machine, keyspace: u32, operation: Operation) -> Outcome {
    let command = Command { keyspace, ..Command::new(operation) };
    apply_commands(machine, stamp(0), vec![command]).remove(0).outcome
}

fn keys(machine: &Machine, keyspace: u32) -> Keys {
    let Found::View(view) = machine.read(&Query::Scan { keyspace }).found else { panic!() };
    let key = |entry| {
        let elements = view.elements(&entry);
        let parts = elements.iter().flat_map(|all| all.iter());
        let parts = parts.map(|(name, score)| (name.to_vec(), score)).collect();
        (
            entry.key().to_vec(),
            (entry.value().to_vec(), entry.value_type(), entry.deadline(), parts),
        )
    };
    view.range(Range::default()).map(key).collect()
}

proptest! {
    #[test]
    fn a_relocation_does_what_a_model_does(
        operations in prop::collection::vec(
            (0..2_u32, prop_oneof![
                timed_operation(),
                elements::operation(),
                expiring_fields::any_edit()
                    .prop_map(|edit| Operation::EditHash { key: "hash".into(), edit }),
            ]),
            1..40,
        ),
        steps in prop::collection::vec((0..2_usize, 0..2_usize, 0..3_usize, any::<[u8; 2]>()), 1..9),
    ) {
        let mut machine = two_keyspaces(0);
        for (keyspace, operation) in operations {
            write(&mut machine, keyspace, operation);
        }
        for (source, target, how, picks) in steps {
            let how = [Relocation::Move, Relocation::Copy, Relocation::Overwrite][how];
            let mut model = [0, 1].map(|keyspace| keys(&machine, keyspace));
            let names = model.iter().flat_map(Keys::keys).cloned().chain([b"new".to_vec()]);
            let names: Vec<_> = names.collect();
            let [from, to] = picks.map(|pick| names[usize::from(pick) % names.len()].clone());
            let may = how == Relocation::Overwrite || !model[target].contains_key(&to);
            let moved = model[source].get(&from).filter(|_| may).cloned();
            if let Some(value) = &moved {
                model[source].retain(|key, _| how != Relocation::Move || *key != from);
                model[target].insert(to.clone(), value.clone());
            }
            let (from, to, before) = (from.into(), to.into(), machine.revision());
            let operation = Operation::Relocate { from, keyspace: target as u32, to, how };
            let outcome = Relocated::of(&write(&mut machine, source as u32, operation));
            let expected = if moved.is_some() { Relocated::Done } else { Relocated::Skipped };
            prop_assert_eq!(outcome, Some(expected));
            prop_assert_eq!(machine.revision(), before + u64::from(moved.is_some()));
            prop_assert_eq!([0, 1].map(|keyspace| keys(&machine, keyspace)), model);
            machine.check_invariants();
            prop_assert_eq!(sections(&restore(&sections(&machine)).unwrap()), sections(&machine));
        }
    }
}

#[test]
fn a_key_stays_if_its_target_is_full_or_missing() {
    let mut machine = two_keyspaces(1000);
    write(&mut machine, 0, set("key", &"x".repeat(2000)));
    let to = |keyspace| Operation::Relocate {
        from: "key".into(),
        keyspace,
        to: "key".into(),
        how: Relocation::Move,
    };
    let full = write(&mut machine, 0, to(1));
    assert!(matches!(full, Outcome::Rejected(Rejection::NoRoom { .. })), "{full:?}");
    assert_eq!(Relocated::of(&write(&mut machine, 0, to(7))), Some(Relocated::Elsewhere));
    assert_eq!([0, 1].map(|keyspace| keys(&machine, keyspace).len()), [1, 0]);
}
