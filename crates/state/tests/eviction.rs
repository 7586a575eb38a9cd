//! Caps and expiry: random logs on several machines, and bursts that must be handled in slices.

use bytes::Bytes;
use larder_base::{
    error::{Bounded, Error, Rejection},
    time::UnixMillis,
};
use larder_state::{
    Command, Condition, Found, KeyspaceInfo, MAX_SESSION_OUTCOMES, MAX_TXN_OPERATIONS, Machine,
    Operation, OptimisticTxn, Outcome, Policy, Query, SessionId, ShardStep, Ttl, Txn, TxnOperation,
    ValueType,
};
use proptest::prelude::*;

use crate::{
    codec::policy,
    spread::shards,
    support::{
        apply, apply_commands, apply_one, open_machine, restore, sections, set, stamp,
        timed_operation,
    },
};

/// An entry of a log on a machine near its caps.
#[derive(Debug, Clone)]
struct Pressed {
    step: i64,
    commands: Vec<Command>,
    /// Keys read before the entry, for access hints.
    read: Vec<Bytes>,
    restored: bool,
}

fn wide_key() -> impl Strategy<Value = Bytes> {
    (0..200_u32).prop_map(|number| Bytes::from(format!("key-{number}")))
}

fn wide_set() -> impl Strategy<Value = Operation> {
    let ttl = prop_oneof![2 => Just(Ttl::Never), 1 => (1..500_u64).prop_map(Ttl::After)];
    (wide_key(), 0..300_usize, ttl).prop_map(|(key, length, ttl)| Operation::Set {
        key,
        value: vec![b'v'; length].into(),
        condition: Condition::None,
        ttl,
        value_type: ValueType::String,
        return_previous: false,
    })
}

fn pressed() -> impl Strategy<Value = Vec<Pressed>> {
    let txn = prop::collection::vec(wide_set().prop_map(TxnOperation::Write), 1..5)
        .prop_map(|then| Operation::Txn(Txn { then, ..Txn::default() }));
    let plain = prop_oneof![10 => wide_set(), 2 => timed_operation(), 2 => txn];
    let plain = (0..3_u32, plain)
        .prop_map(|(keyspace, operation)| Command { keyspace, ..Command::new(operation) });
    let change = (0..3_u32, prop::option::of(1000..6000_u64), prop::option::of(policy())).prop_map(
        |(keyspace, cap, policy)| Command {
            keyspace,
            ..Command::new(Operation::SetKeyspace {
                cap: cap.filter(|_| keyspace > 0),
                policy,
                evict: true,
            })
        },
    );
    let limits = (5000..30_000_u64, any::<bool>())
        .prop_map(|(cap, evict)| Command::new(Operation::SetLimits { cap, evict }));
    let budget = (5000..30_000_u64).prop_map(|bytes| Command::new(Operation::SetBudget(bytes)));
    let command = prop_oneof![40 => plain, 1 => change, 1 => limits, 1 => budget];
    let entry = (
        0..100_i64,
        prop::collection::vec(command, 0..8),
        prop::collection::vec(wide_key(), 0..6),
        prop::bool::weighted(0.1),
    )
        .prop_map(|(step, commands, read, restored)| Pressed {
            step,
            commands,
            read,
            restored,
        });
    prop::collection::vec(entry, 1..60)
}

fn pressed_machine(mut machine: Machine) -> Machine {
    let create = |name: &str, cap| Operation::CreateKeyspace {
        name: name.into(),
        cap,
        policy: Policy::AllKeys,
    };
    let limits = Operation::SetLimits { cap: 20_000, evict: false };
    apply(&mut machine, 0, vec![limits, create("one", 4000), create("two", 5000)]);
    machine
}

fn over(info: &KeyspaceInfo) -> u64 {
    if info.effective_cap == 0 { 0 } else { info.bytes.saturating_sub(info.effective_cap) }
}

/// Applies a log to two machines, of which one is often restored. Returns the other one.
fn check_caps(machine: Machine, log: Vec<Pressed>) -> Result<Machine, TestCaseError> {
    let (mut steady, mut restarted) = (machine.clone(), machine);
    let mut now = 0;
    for Pressed { step, commands, read, restored } in log {
        now += step;
        let before: Vec<_> = steady.keyspaces();
        let mut stamp = stamp(now);
        if let Found::Values { access_hints, .. } =
            steady.read(&Query::Get { keyspace: 0, keys: read }).found
        {
            stamp.access_hints = access_hints;
        }
        let capped = |command: &Command| {
            matches!(
                command.operation,
                Operation::SetKeyspace { .. }
                    | Operation::SetLimits { .. }
                    | Operation::SetBudget(_)
            )
        };
        let lowered = commands.iter().any(capped);
        let applied = apply_commands(&mut steady, stamp.clone(), commands.clone());
        prop_assert_eq!(&apply_commands(&mut restarted, stamp, commands), &applied);
        if restored {
            restarted = restore(&sections(&restarted)).unwrap();
        }
        prop_assert_eq!(steady.state_hash(), restarted.state_hash());
        for info in steady.keyspaces() {
            let was = before.iter().find(|was| was.id == info.id).map_or(0, over);
            prop_assert!(lowered || over(&info) <= was, "{info:?}");
        }
        steady.check_invariants();
    }
    restarted.check_invariants();
    prop_assert_eq!(sections(&steady), sections(&restarted));
    Ok(steady)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// At every index, a keyspace may exceed its cap only after the cap was lowered, and then it
    /// only shrinks. A machine that is restored from snapshots again and again evicts the same
    /// keys.
    #[test]
    fn caps_hold_at_every_index_and_snapshots_make_no_difference(log in pressed()) {
        check_caps(pressed_machine(open_machine()), log)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// The same while each keyspace is divided at some index.
    #[test]
    fn caps_hold_in_divided_keyspaces(
        mut log in pressed(),
        divided_at in any::<[prop::sample::Index; 3]>(),
    ) {
        for (keyspace, at) in (0..).zip(divided_at) {
            let divide = Operation::Step(ShardStep::Divide { keyspace, splits_multi: false });
            let at = at.index(log.len().div_ceil(2));
            log[at].commands.push(Command::new(divide));
        }
        let [machine, _] = shards(0);
        let mut machine = check_caps(pressed_machine(machine), log)?;
        apply(&mut machine, 0, Vec::new());
        prop_assert_eq!(machine.spread_keyspaces().count(), 3);
    }
}

const SMALL: Bytes = Bytes::from_static(b"v");

pub(crate) fn timed(key: String, value: &Bytes, ms: u64) -> Operation {
    Operation::Set {
        key: key.into(),
        value: value.clone(),
        condition: Condition::None,
        ttl: Ttl::After(ms),
        value_type: ValueType::String,
        return_previous: false,
    }
}

/// A burst of expired keys is removed in slices, but disappears from reads at once.
#[test]
fn expired_keys_disappear_at_once_and_are_removed_in_slices() {
    const KEYS: u64 = 20_000;
    let mut machine = open_machine();
    for chunk in 0..KEYS / 1000 {
        let keys = (0..1000).map(|number| timed(format!("{chunk}-{number}"), &SMALL, 50)).collect();
        apply(&mut machine, 0, keys);
    }
    apply(&mut machine, 49, vec![set("last", "1")]);
    assert_eq!(machine.keys(), KEYS + 1);
    // After one entry with a command, no key is visible, and a bounded number was removed.
    apply(&mut machine, 50, vec![set("a", "1")]);
    let left = machine.keys();
    assert!(left > KEYS / 2 && left < KEYS, "{left} keys are left");
    let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else {
        panic!("no view")
    };
    assert_eq!(view.range(Default::default()).count(), 2);
    // Writing an expired key removes it first, at its own revision.
    let revision = machine.revision();
    let again = Operation::Set {
        key: Bytes::from_static(b"19-999"),
        value: Bytes::new(),
        condition: Condition::IfAbsent,
        ttl: Ttl::Never,
        value_type: ValueType::String,
        return_previous: true,
    };
    let removed_in_passing = KEYS + 2 - left;
    let outcome = apply_one(&mut machine, again).outcome;
    assert!(
        matches!(outcome, Outcome::Set { previous: None, version } if version > revision + 1),
        "{outcome:?}"
    );
    let restored = restore(&sections(&machine)).unwrap();
    assert_eq!(sections(&restored), sections(&machine));
    let mut ticks = 0;
    while machine.is_due(UnixMillis(50)) {
        apply(&mut machine, 50, vec![]);
        ticks += 1;
        assert!(ticks < 100, "it ends");
    }
    assert!(ticks >= 2, "{ticks} ticks, after {removed_in_passing} removed with a command");
    assert_eq!(machine.keys(), 3);
    assert_eq!(machine.keyspaces()[0].expirations, KEYS);
    machine.check_invariants();
}

#[test]
fn a_lowered_cap_is_reached_in_slices_during_writes() {
    let mut machine = open_machine();
    for chunk in 0..20 {
        apply(
            &mut machine,
            0,
            (0..1000).map(|number| set(&format!("{chunk:02}-{number:04}"), "v")).collect(),
        );
    }
    let stored = machine.bytes();
    apply(&mut machine, 0, vec![Operation::SetLimits { cap: stored / 10, evict: true }]);
    assert!(machine.bytes() > stored / 10);
    let outcome = apply_one(&mut machine, set("19-0999", "w")).outcome;
    assert!(matches!(outcome, Outcome::Set { .. }), "{outcome:?}");
    let before = machine.bytes();
    assert!(before < stored && before > stored / 10, "the command must remove one slice");
    // New keys are accepted at once. Each evicts as much as it adds.
    let keys = machine.keys();
    let new = (0..100).map(|number| set(&format!("new-{number:03}"), "v")).collect();
    for applied in apply(&mut machine, 0, new) {
        assert!(matches!(applied.outcome, Outcome::Set { .. }), "{:?}", applied.outcome);
    }
    assert!(
        machine.bytes() < before && machine.keys() > keys - 2000,
        "{} of {keys}",
        machine.keys()
    );
    let mut ticks = 0;
    while machine.is_due(UnixMillis(0)) {
        let before = machine.bytes();
        apply(&mut machine, 0, vec![]);
        assert!(machine.bytes() < before);
        ticks += 1;
    }
    assert!(ticks >= 2);
    assert!(machine.bytes() <= stored / 10);
    let info = &machine.keyspaces()[0];
    assert_eq!(info.keys + info.evictions, 20_100);
}

#[test]
fn the_largest_value_evicts_the_smallest_entries_or_is_refused() {
    let mut machine = open_machine();
    apply_one(&mut machine, Operation::SetLimits { cap: 2 << 20, evict: false });
    for chunk in 0..25 {
        apply(
            &mut machine,
            0,
            (0..1000).map(|number| set(&format!("{chunk}-{number}"), "")).collect(),
        );
    }
    assert!(machine.keyspaces()[0].evictions > 0, "the keyspace must be full");
    let value = "x".repeat(1 << 20);
    let outcome = apply_one(&mut machine, set("large", &value)).outcome;
    assert!(matches!(outcome, Outcome::Set { .. }), "{outcome:?}");
    assert!(machine.bytes() <= 2 << 20);
    // A value above the cap is refused before it is proposed.
    apply_one(&mut machine, Operation::SetLimits { cap: 1 << 20, evict: true });
    let needed = (1 << 20) + 5 + larder_state::ENTRY_OVERHEAD_BYTES;
    assert_eq!(machine.exceeds_cap(0, &set("large", &value)), Some((needed, 1 << 20)));
    assert_eq!(machine.exceeds_cap(0, &set("large", "small")), None);
    let outcome = apply_one(&mut machine, set("other", &value)).outcome;
    assert_eq!(outcome, Outcome::Rejected(Rejection::NoRoom { needed, cap: 1 << 20 }));
}

/// A transaction makes room like any write, under every policy that evicts, and never evicts its
/// own keys. This includes the largest transaction among the smallest entries.
#[test]
fn a_transaction_makes_room_under_every_policy() {
    let value = Bytes::from(vec![b'x'; 1 << 20]);
    for policy in [Policy::AllKeys, Policy::Volatile, Policy::VolatileTtl] {
        let mut machine = open_machine();
        apply_one(&mut machine, Operation::SetLimits { cap: 5 << 20, evict: false });
        apply_one(
            &mut machine,
            Operation::SetKeyspace { cap: None, policy: Some(policy), evict: false },
        );
        for chunk in 0..60 {
            let keys = (0..1000)
                .map(|number| timed(format!("{chunk}-{number}"), &SMALL, 50_000))
                .collect();
            apply(&mut machine, 0, keys);
        }
        assert!(machine.keyspaces()[0].evictions > 0, "the keyspace must be full");
        // The transaction's keys have the nearest deadlines, but they stay.
        let then =
            (0..3).map(|key| TxnOperation::Write(timed(format!("large-{key}"), &value, 1000)));
        let txn = Operation::Txn(Txn { then: then.collect(), ..Txn::default() });
        let outcome = apply_one(&mut machine, txn).outcome;
        assert!(matches!(outcome, Outcome::Txn { succeeded: true, .. }), "{policy:?}: {outcome:?}");
        assert!(machine.bytes() <= 5 << 20);
        let keys = (0..3).map(|key| format!("large-{key}").into()).collect();
        let Found::Values { values, .. } = machine.read(&Query::Get { keyspace: 0, keys }).found
        else {
            panic!("no values")
        };
        assert!(values.iter().all(Option::is_some), "{policy:?}");
        // A transaction that can never fit leaves all keys in place.
        let before = machine.keyspaces();
        let then =
            (0..5).map(|key| TxnOperation::Write(timed(format!("huge-{key}"), &value, 1000)));
        let txn = Operation::Txn(Txn { then: then.collect(), ..Txn::default() });
        let outcome = apply_one(&mut machine, txn).outcome;
        assert!(matches!(outcome, Outcome::Rejected(Rejection::NoRoom { .. })), "{outcome:?}");
        assert_eq!(machine.keyspaces(), before);
        machine.check_invariants();
    }
}

/// Kept outcomes count more than their bytes, and members with little memory have a smaller session
/// table.
#[test]
fn sessions_take_a_bounded_part_of_the_memory() {
    let mut machine = open_machine();
    let limit = 1 << 20;
    apply_one(&mut machine, Operation::SetBudget(8 * limit));
    let open = |session| Operation::OpenSession { session, idle_ms: 10_000 };
    let (mut session, mut refused) = (0, None);
    while refused.is_none() {
        session += 1;
        let opened = apply_one(&mut machine, open(session)).outcome;
        assert_eq!(opened, Outcome::SessionOpened { session });
        refused = (1..=MAX_SESSION_OUTCOMES as u64).find_map(|sequence| {
            let id = SessionId { session, sequence, first_unacknowledged: 1 };
            let command = Command { session: Some(id), ..Command::new(set("key", "value")) };
            match apply_commands(&mut machine, stamp(0), vec![command]).remove(0).outcome {
                Outcome::Rejected(rejection) => Some((session, rejection)),
                _ => None,
            }
        });
    }
    let full = Rejection::TooMany { what: Bounded::SessionBytes, limit };
    let (sessions, rejection) = refused.expect("the loop ends with a rejection");
    assert_eq!(rejection, full);
    assert_eq!(apply_one(&mut machine, open(session + 1)).outcome, Outcome::Rejected(full));
    let kept = machine.limits().session_bytes;
    assert!((limit..limit + 200).contains(&kept), "{kept} bytes");
    assert!(
        sessions * (MAX_SESSION_OUTCOMES as u64) < limit / 100,
        "an outcome must count more than 100 bytes"
    );
    let restored = restore(&sections(&machine)).unwrap();
    assert_eq!(restored.limits(), machine.limits());
}

/// A dropped keyspace releases its memory in slices.
#[test]
fn a_dropped_keyspace_is_removed_in_slices() {
    let mut machine = open_machine();
    let create =
        Operation::CreateKeyspace { name: "web".into(), cap: 0, policy: Policy::NoEviction };
    apply_one(&mut machine, create);
    let of_web = |operation| Command { keyspace: 1, ..Command::new(operation) };
    for chunk in 0..10 {
        let commands =
            (0..1000).map(|number| of_web(set(&format!("{chunk}-{number}"), "v"))).collect();
        apply_commands(&mut machine, stamp(0), commands);
    }
    apply_commands(&mut machine, stamp(0), vec![of_web(Operation::DropKeyspace)]);
    assert_eq!((machine.keys(), machine.keyspaces().len()), (10_000, 1));
    apply_one(&mut machine, set("a", "1"));
    assert!(machine.keys() > 5000 && machine.keys() < 10_000, "{}", machine.keys());
    let restored = restore(&sections(&machine)).unwrap();
    assert_eq!(sections(&restored), sections(&machine));
    while machine.is_due(UnixMillis(0)) {
        apply(&mut machine, 0, vec![]);
    }
    assert_eq!(machine.keys(), 1);
    assert!(machine.keyspace_id("web").is_none());
}

/// Deleting a prefix continues where the last slice ended, even during writes.
#[test]
fn deleting_a_prefix_ends_during_writes() {
    let mut machine = open_machine();
    for chunk in 0..5 {
        apply(
            &mut machine,
            0,
            (0..1000).map(|number| set(&format!("p{chunk}{number:03}"), "v")).collect(),
        );
    }
    apply_one(&mut machine, set("q", "stays"));
    let (mut after, mut up_to, mut total, mut slices) = (Bytes::new(), 0, 0, 0);
    loop {
        let slice = Operation::DeleteSlice { prefix: Bytes::from_static(b"p"), after, up_to };
        let Outcome::SliceDeleted { deleted, next, up_to: same } =
            apply_one(&mut machine, slice).outcome
        else {
            panic!("a slice was rejected")
        };
        total += deleted;
        slices += 1;
        up_to = same;
        // Write before and after the cursor. Neither may prolong the deletion.
        apply(
            &mut machine,
            0,
            vec![set(&format!("p0-{slices}"), "new"), set(&format!("p9{slices}"), "new")],
        );
        match next {
            Some(key) => after = key,
            None => break,
        }
    }
    assert_eq!((total, slices), (5000, 5));
    assert_eq!(machine.keys(), 1 + 2 * slices);
}

#[test]
fn memory_kept_by_frozen_views_is_counted() {
    const KEYS: u64 = 2000;
    let mut machine = open_machine();
    let create =
        Operation::CreateKeyspace { name: "web".into(), cap: 0, policy: Policy::NoEviction };
    apply_one(&mut machine, create);
    let command = |operation| Command { keyspace: 1, ..Command::new(operation) };
    let keys = (0..KEYS).map(|number| command(set(&format!("{number:04}"), "value"))).collect();
    apply_commands(&mut machine, stamp(0), keys);
    assert_eq!(machine.take_released(), 0, "nothing was replaced, and no view exists");

    let entry = 9 + larder_state::ENTRY_OVERHEAD_BYTES;
    let mut released = |operation| {
        apply_commands(&mut machine, stamp(0), vec![command(operation)]);
        let view = machine.read(&Query::Scan { keyspace: 1 });
        (machine.take_released(), view)
    };
    let (bytes, view) = released(set("0007", "other"));
    assert_eq!(bytes, entry);
    let (bytes, later) = released(set("0007", "again"));
    assert!(bytes > entry + 500 && bytes < entry + 20_000, "{bytes}: the copied nodes must count");
    drop((view, later));
    let key = Bytes::from_static(b"0007");
    let delete = Operation::Delete { key, if_version: None, return_previous: false };
    assert_eq!(released(delete).0, entry);

    let stored = machine.bytes();
    apply_commands(&mut machine, stamp(0), vec![command(Operation::DropKeyspace)]);
    while machine.is_due(UnixMillis(0)) {
        apply(&mut machine, 0, vec![]);
    }
    assert_eq!((machine.take_released(), stored), (stored, (KEYS - 1) * entry));
}

/// Hints are replicated and logged with each write, so reads produce them only when evictions are
/// near.
#[test]
fn reads_produce_hints_only_if_the_keyspace_is_half_full() {
    let mut machine = open_machine();
    let hints = |machine: &Machine| {
        let query = Query::Get { keyspace: 0, keys: vec!["a".into(), "none".into()] };
        match machine.read(&query).found {
            Found::Values { access_hints, .. } => access_hints.len(),
            other => panic!("{other:?}"),
        }
    };
    apply(&mut machine, 0, vec![set("a", "1")]);
    assert_eq!(hints(&machine), 0, "no cap, no hints");
    let one = machine.bytes();
    apply(&mut machine, 0, vec![Operation::SetLimits { cap: 4 * one, evict: false }]);
    assert_eq!(hints(&machine), 0, "the keyspace is less than half full");
    apply(&mut machine, 0, vec![set("b", "1")]);
    assert_eq!(hints(&machine), 1);
}

/// Below feature level 6, the hand gives up among many keys of the transaction itself.
#[test]
fn a_large_transaction_that_the_old_rule_rejects_fits_from_level_6() {
    const KEYS: usize = 7000;
    let mut machine = open_machine();
    let entry = 20 + larder_state::ENTRY_OVERHEAD_BYTES;
    let cap = 14_500 * entry;
    apply(&mut machine, 0, vec![Operation::SetLimits { cap, evict: false }]);
    // The hand passes these, because they are used often, and comes to the keys of the transaction.
    for _ in 0..3 {
        let used = (0..8000).map(|key| set(&format!("00-{key:07}"), "0123456789")).collect();
        apply(&mut machine, 0, used);
    }
    for round in 10..15 {
        let write = |key| TxnOperation::Write(set(&format!("{round}-{key:07}"), "0123456789"));
        let txn = Txn { then: (0..KEYS).map(write).collect(), ..Txn::default() };
        let mut upgraded = machine.clone();
        let done = apply_one(&mut machine, Operation::Txn(txn.clone())).outcome;
        if matches!(done, Outcome::Rejected(Rejection::NoRoom { .. })) {
            let upgrade = vec![Operation::RaiseLevel(6), Operation::Txn(txn)];
            let done = apply(&mut upgraded, 0, upgrade).remove(1).outcome;
            assert!(matches!(done, Outcome::Txn { succeeded: true, .. }), "{done:?}");
            assert!(upgraded.bytes() <= cap && upgraded.keys() > 14_400);
            return;
        }
        assert!(matches!(done, Outcome::Txn { succeeded: true, .. }), "{round}: {done:?}");
        assert!(machine.bytes() <= cap && machine.keys() > 14_400);
    }
    panic!("the hand was never among the keys of a transaction");
}

#[test]
fn a_transaction_keeps_only_what_changes_the_state() {
    let mut machine = open_machine();
    apply_one(&mut machine, set("a", "1"));
    let optimistic = |machine: &Machine| {
        let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else {
            panic!("no view")
        };
        OptimisticTxn::new(*view)
    };
    let delete = |key: &'static str| Operation::Delete {
        key: key.into(),
        if_version: None,
        return_previous: false,
    };
    let mut nothing = optimistic(&machine);
    assert_eq!(
        nothing.write(delete("b")).unwrap(),
        Outcome::Deleted { existed: false, previous: None }
    );
    assert_eq!(nothing.into_txn(), None);

    // Only what the outcome depends on is a condition.
    let mut some = optimistic(&machine);
    some.write(delete("b")).unwrap();
    some.write(delete("a")).unwrap();
    some.write(set("c", "1")).unwrap();
    assert_eq!(some.get(&"c".into()).unwrap().value, "1");
    let failed: Result<(), ()> = some.attempt(|some| {
        some.write(set("d", "1")).unwrap();
        Err(())
    });
    assert_eq!(failed, Err(()));
    some.get(&"d".into());
    let txn = some.into_txn().unwrap();
    let keys: Vec<_> = txn.compares.iter().map(|compare| &compare.key[..]).collect();
    assert_eq!((keys, txn.then.len()), (vec![&b"a"[..], b"b", b"d"], 2));

    // A client may be loading the value of a missing key. Its deletion ends the right to fill it.
    apply_one(&mut machine, Operation::ClaimFill { key: "b".into(), version: 0, ttl_ms: 1000 });
    let mut fill = optimistic(&machine);
    fill.write(delete("b")).unwrap();
    assert!(fill.into_txn().is_some());
}

#[test]
fn a_transaction_refuses_the_write_that_is_too_much() {
    let machine = open_machine();
    let Found::View(view) = machine.read(&Query::Scan { keyspace: 0 }).found else {
        panic!("no view")
    };
    let mut optimistic = OptimisticTxn::new(*view);
    for key in 0..MAX_TXN_OPERATIONS {
        optimistic.write(set(&key.to_string(), "")).unwrap();
    }
    assert!(matches!(
        optimistic.write(set("more", "")),
        Err(Error::Rejected(Rejection::WriteTooLarge { .. }))
    ));
    let txn = optimistic.into_txn().unwrap();
    assert_eq!((txn.then.len(), txn.compares.len()), (MAX_TXN_OPERATIONS, 0));
}

#[test]
fn a_surcharge_lowers_one_cap_by_at_most_a_quarter_and_survives_a_restart() {
    let mut machine = pressed_machine(open_machine());
    apply_one(&mut machine, Operation::RaiseLevel(5));
    for (bytes, cap) in [(300, 3700), (u64::MAX, 3000), (0, 4000)] {
        apply_one(&mut machine, Operation::SetSurcharge { keyspace: 1, bytes });
        for machine in [&machine, &restore(&sections(&machine)).unwrap()] {
            let caps: Vec<_> = machine.keyspaces().iter().map(|info| info.effective_cap).collect();
            assert_eq!(caps, [11_000, cap, 5000]);
        }
    }
}
