//! A watch that is behind the history of a snapshot goes on if its keyspace has lost no change. A
//! watch of events also gets the changes that its node has dropped.

use bytes::Bytes;
use larder_state::{
    Cause, Command, Found, KeyChange, Machine, Operation, Policy, Position, Query, TouchCondition,
    TtlChange, WatchedRange,
};

use crate::{
    golden::assert_golden,
    support::{apply, apply_commands, open_machine, restore, sections, set, stamp},
};

const BUSY: u32 = 0;
const IDLE: u32 = 1;

fn two_keyspaces(level: u32) -> Machine {
    let mut machine = open_machine();
    let create = Operation::CreateKeyspace { name: "idle".into(), cap: 0, policy: Policy::AllKeys };
    apply(&mut machine, 0, vec![Operation::RaiseLevel(level), create]);
    machine
}

fn write(machine: &mut Machine, keyspace: u32, operation: Operation) {
    apply_commands(machine, stamp(0), vec![Command { keyspace, ..Command::new(operation) }]);
}

/// Changes the busy keyspace, and empties the history.
fn trim(machine: &mut Machine) {
    write(machine, BUSY, set("busy", "1"));
    let revision = machine.revision();
    write(machine, BUSY, Operation::TrimHistory(revision));
}

fn restored(machine: &Machine) -> Machine {
    let written = sections(machine);
    let restored = restore(&written).unwrap();
    assert_eq!(sections(&restored), written);
    restored
}

/// What a watch gets after a revision. `None` if it ends.
fn watch(machine: &Machine, keyspace: u32, after: u64) -> Option<Vec<Cause>> {
    let range = WatchedRange { keyspace, ..WatchedRange::default() };
    let query = Query::Changes { ranges: [range].into(), after: Some(Position::after(after)) };
    match machine.read(&query).found {
        Found::Changes { changes, .. } => Some(changes.iter().map(KeyChange::cause).collect()),
        Found::Compacted { .. } => None,
        other => panic!("a watch gets changes, not {other:?}"),
    }
}

#[test]
fn a_watch_of_an_idle_keyspace_outlasts_a_snapshot() {
    let mut leader = two_keyspaces(5);
    write(&mut leader, IDLE, set("key", "1"));
    let seen = leader.revision();
    trim(&mut leader);
    let mut follower = restored(&leader);
    assert_eq!(watch(&follower, IDLE, seen), Some(vec![]));
    assert_eq!(watch(&follower, IDLE, seen - 1), None);
    assert_eq!(watch(&follower, BUSY, seen), None);

    // The follower can pass on what it knows. A change that the history still has is no gap.
    for machine in [&mut leader, &mut follower] {
        trim(machine);
        write(machine, IDLE, set("key", "2"));
    }
    assert_eq!(sections(&follower), sections(&leader));
    assert_eq!(watch(&restored(&follower), IDLE, seen), Some(vec![Cause::Set]));
}

#[test]
fn a_watch_that_has_missed_a_change_ends() {
    let delete = |key: &'static str| Operation::Delete {
        key: key.into(),
        if_version: None,
        return_previous: false,
    };
    let touch = |change| Operation::Touch {
        key: "0".into(),
        change,
        condition: TouchCondition::None,
        return_value: false,
    };
    let flush = Operation::DeleteSlice { prefix: Bytes::new(), after: Bytes::new(), up_to: 0 };
    let mut before = two_keyspaces(5);
    // So many keys are flushed at once.
    (0..2000).for_each(|key| write(&mut before, IDLE, set(&key.to_string(), "1")));
    write(&mut before, IDLE, touch(TtlChange::Set(100)));
    for (missed, now) in [
        (vec![set("1", "2")], 0),
        (vec![delete("1")], 0),
        (vec![set("new", "1"), delete("new")], 0),
        (vec![touch(TtlChange::Remove), touch(TtlChange::Set(100))], 0),
        (vec![flush], 0),
        // The key expires.
        (vec![], 100),
    ] {
        let mut leader = before.clone();
        missed.iter().for_each(|one| write(&mut leader, IDLE, one.clone()));
        apply(&mut leader, now, vec![]);
        trim(&mut leader);
        assert_eq!(watch(&restored(&leader), IDLE, before.revision()), None, "{missed:?}");
    }
}

#[test]
fn events_outlast_the_values_of_their_changes() {
    let mut machine = two_keyspaces(5);
    write(&mut machine, BUSY, Operation::SetBudget(16 << 20));
    write(&mut machine, BUSY, set("key", &"x".repeat(225_000)));
    let seen = machine.revision();
    let touch = |number: usize| Operation::Touch {
        key: "key".into(),
        change: if number.is_multiple_of(2) { TtlChange::Set(100) } else { TtlChange::Remove },
        condition: TouchCondition::None,
        return_value: false,
    };
    apply(&mut machine, 0, (0..1000).map(touch).collect());
    let read = |machine: &Machine, after| {
        let ranges = [WatchedRange { events_only: true, ..WatchedRange::default() }].into();
        machine.read(&Query::Changes { ranges, after: Some(after) }).found
    };
    let (mut after, mut events) = (Position::after(seen), Vec::new());
    while after < Position::after(machine.revision()) {
        let Found::Changes { changes, position, .. } = read(&machine, after) else { panic!() };
        assert!(changes.iter().all(|one| one.key() == b"key" && one.cause() == Cause::Touched));
        events.extend(changes.iter().map(|one| one.after().unwrap().deadline.is_some()));
        after = position;
    }
    assert_eq!(events, [true, false].repeat(500));
    assert_eq!(watch(&machine, BUSY, seen), None, "the values are gone");
    assert!(matches!(read(&restored(&machine), Position::after(seen)), Found::Compacted { .. }));
}

#[test]
fn a_recovery_ends_the_watch_of_an_idle_keyspace() {
    let mut machine = two_keyspaces(5);
    trim(&mut machine);
    let seen = machine.revision();
    let mut machine = machine.recovered("0", 77, [0; 16]);
    trim(&mut machine);
    assert_eq!(watch(&restored(&machine), IDLE, seen), None);
}

#[test]
fn nodes_agree_after_an_upgrade_whichever_snapshots_they_have_loaded() {
    let mut leader = two_keyspaces(4);
    (0..20).for_each(|_| write(&mut leader, BUSY, set("busy", "1")));
    // The history has a sixteenth of the budget.
    [16_000, 0].into_iter().for_each(|bytes| write(&mut leader, BUSY, Operation::SetBudget(bytes)));
    let (mut follower, seen) = (restored(&leader), leader.revision());
    assert_eq!(watch(&follower, IDLE, 0), None, "level 4 has no floors in its snapshots");
    for machine in [&mut leader, &mut follower] {
        write(machine, BUSY, Operation::RaiseLevel(5));
        trim(machine);
    }
    assert_eq!(sections(&follower), sections(&leader));
    let follower = restored(&follower);
    assert_eq!((watch(&follower, IDLE, 0), watch(&follower, IDLE, seen)), (None, Some(vec![])));
}

#[test]
fn version_1_of_the_floors_is_written_and_read() {
    let mut machine = two_keyspaces(5);
    write(&mut machine, IDLE, set("key", "1"));
    trim(&mut machine);
    let floors = sections(&restored(&machine)).into_iter().nth_back(1).unwrap();
    assert_golden(vec![("section-floors".into(), floors)], include_str!("golden/floors-v1.txt"));
}
