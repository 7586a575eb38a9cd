//! Deleting all keys of a keyspace.

use bytes::Bytes;
use larder_base::time::UnixMillis;
use larder_state::{
    Applied, Cause, Command, Edit, End, Found, Machine, Operation, Outcome, Policy, Position,
    Query, Ttl, ValueType, WatchedRange,
};

use crate::support::{
    apply, apply_commands, apply_one, open_machine, restore, sections, set, stamp,
};

const KEYS: usize = 5000;

/// A state with many keys of several kinds, at this feature level.
fn filled(level: u32) -> Machine {
    let mut machine = open_machine();
    let create =
        Operation::CreateKeyspace { name: "other".into(), cap: 0, policy: Policy::NoEviction };
    apply(&mut machine, 0, vec![Operation::RaiseLevel(level), create]);
    let other = Command { keyspace: 1, ..Command::new(set("stays", "1")) };
    apply_commands(&mut machine, stamp(0), vec![other]);
    for chunk in (0..KEYS).collect::<Vec<_>>().chunks(1000) {
        let keys = chunk.iter().map(|number| match set(&format!("key-{number}"), "value") {
            Operation::Set { key, value, condition, value_type, return_previous, .. } => {
                let ttl = if number % 3 == 0 { Ttl::After(1_000_000) } else { Ttl::Never };
                Operation::Set { key, value, condition, ttl, value_type, return_previous }
            }
            other => other,
        });
        apply(&mut machine, 0, keys.collect());
    }
    let elements = (0..2000).map(|number| Bytes::from(format!("{number}"))).collect();
    let push = Edit::Push { end: End::Last, elements, creates: true };
    let edit = Operation::Edit { key: "list".into(), value_type: ValueType::List, edit: push };
    apply_one(&mut machine, edit);
    let fill = Operation::ClaimFill { key: "missing".into(), version: 0, ttl_ms: 100_000 };
    apply_one(&mut machine, fill);
    machine
}

fn delete_all(machine: &mut Machine) -> Applied {
    apply_one(
        machine,
        Operation::DeleteSlice { prefix: Bytes::new(), after: Bytes::new(), up_to: 0 },
    )
}

fn changes(machine: &Machine, prefix: &'static str, after: u64) -> Vec<(Cause, Bytes)> {
    let prefix = Bytes::from_static(prefix.as_bytes());
    let range = WatchedRange { keyspace: 0, prefix, ..WatchedRange::default() };
    let after = Some(Position::after(after));
    match machine.read(&Query::Changes { ranges: [range].into(), after }).found {
        Found::Changes { changes, .. } => {
            let all = changes.iter();
            all.map(|one| (one.cause(), Bytes::copy_from_slice(one.key()))).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn all_keys_go_at_once() {
    let mut machine = filled(3);
    let (before, frozen) = (machine.revision(), machine.freeze());
    let Applied { revision, outcome, .. } = delete_all(&mut machine);
    let Outcome::SliceDeleted { deleted, next, .. } = outcome else { panic!("{outcome:?}") };
    assert_eq!((deleted, next, revision), (KEYS as u64 + 1, None, before + 1));
    assert_eq!(machine.keys(), 1, "other keyspaces keep their keys");
    assert!(machine.take_garbage().bytes() > 100 * KEYS as u64, "freeing them is left to others");
    assert_eq!(frozen.sections().count(), sections(&filled(3)).len(), "a frozen copy keeps them");

    // A watch learns that everything is gone, whatever it watches. Its right to fill a key ended.
    assert_eq!(changes(&machine, "key-1", before), [(Cause::Cleared, Bytes::new())]);
    let fill = Operation::ClaimFill { key: "missing".into(), version: 0, ttl_ms: 1000 };
    assert!(matches!(apply_one(&mut machine, fill).outcome, Outcome::Claimed { .. }));

    // The keyspace works on, and a restored node agrees.
    let mut restored = restore(&sections(&machine)).unwrap();
    for machine in [&mut machine, &mut restored] {
        apply(machine, 0, vec![set("key-1", "new")]);
        assert_eq!(changes(machine, "key-1", revision + 1).len(), 1);
    }
    assert_eq!(machine.state_hash(), restored.state_hash());
    assert_eq!(sections(&machine), sections(&restored));
}

/// Nodes of older releases delete 1,024 keys in each entry.
#[test]
fn before_level_3_they_go_in_slices() {
    let outcome = delete_all(&mut filled(2)).outcome;
    assert!(
        matches!(outcome, Outcome::SliceDeleted { deleted: 1024, next: Some(_), .. }),
        "{outcome:?}"
    );
}

/// Watches report few keys one by one.
#[test]
fn few_keys_are_deleted_one_by_one() {
    let mut machine = open_machine();
    apply(&mut machine, 0, vec![Operation::RaiseLevel(3), set("a", "1"), set("b", "2")]);
    let before = machine.revision();
    delete_all(&mut machine);
    let gone = |key| (Cause::Deleted, Bytes::from_static(key));
    assert_eq!(changes(&machine, "", before), [gone(b"a"), gone(b"b")]);
}

#[test]
fn expired_keys_are_not_counted() {
    let mut machine = filled(3);
    let slice = Operation::DeleteSlice { prefix: Bytes::new(), after: Bytes::new(), up_to: 0 };
    // The entry itself removes only some of them.
    let expired = KEYS.div_ceil(3);
    let at = UnixMillis(2_000_000);
    let outcome = apply(&mut machine, at.0, vec![slice]).remove(0).outcome;
    let Outcome::SliceDeleted { deleted, .. } = outcome else { panic!("{outcome:?}") };
    assert_eq!(deleted as usize, KEYS + 1 - expired);
}

#[test]
fn a_dropped_keyspace_is_empty_after_one_entry() {
    let mut machine = open_machine();
    let create =
        Operation::CreateKeyspace { name: "big".into(), cap: 0, policy: Policy::NoEviction };
    apply(&mut machine, 0, vec![Operation::RaiseLevel(3), create]);
    for chunk in 0..10 {
        let keys = (0..1000).map(|number| Command {
            keyspace: 1,
            ..Command::new(set(&format!("{chunk}-{number}"), "value"))
        });
        apply_commands(&mut machine, stamp(0), keys.collect());
    }
    let drop = Command { keyspace: 1, ..Command::new(Operation::DropKeyspace) };
    apply_commands(&mut machine, stamp(0), vec![drop]);
    apply(&mut machine, 0, vec![]);
    assert!(!machine.is_due(UnixMillis(0)), "nothing is left to remove");
    assert!(machine.take_garbage().bytes() > 10_000 * 100);
}
