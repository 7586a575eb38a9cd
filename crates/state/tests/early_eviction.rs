//! A large write finds its memory freed by entries of at most 10,000 evictions.

use larder_base::error::Rejection;
use larder_state::{
    Command, Condition, Cost, EvictionPlan, FEATURE_LEVEL, Machine, Operation, Outcome, Policy,
    database_id,
};

use crate::{
    eviction::timed,
    support::{apply, apply_commands, apply_one, copy, machine_at, multi, set, set_if, stamp},
};

const KEYS: usize = 30_000;

fn full() -> Machine {
    let mut machine = machine_at(6);
    apply(&mut machine, 0, (0..KEYS).map(|nth| set(&nth.to_string(), "1")).collect());
    let cap = machine.bytes();
    apply_one(&mut machine, Operation::SetLimits { cap, evict: false });
    machine
}

fn plan(machine: &Machine, command: &Command) -> Option<EvictionPlan> {
    assert!(machine.may_evict_many(command, Cost::of(command, || machine).growth as u64));
    machine.plan_eviction(command.clone())
}

#[test]
fn slices_free_what_the_write_needs_and_spare_its_keys() {
    let full = full();
    for keyspace in [0, database_id("1").unwrap()] {
        let mut machine = full.clone();
        let count = Operation::Increment { key: "0".into(), delta: 1, initial: 0, ttl_ms: None };
        let write = multi([count, set("large", &"x".repeat(2 << 20))]);
        let write = Command { keyspace, ..Command::new(write) };
        let EvictionPlan { slice, slices } = plan(&machine, &write).unwrap();
        let is_done = (0..slices).any(|_| {
            let before = machine.keys();
            let outcome = apply_one(&mut machine, slice.clone()).outcome;
            assert!((1..=10_000).contains(&(before - machine.keys())));
            outcome == Outcome::Done
        });
        let revision = machine.revision();
        apply_commands(&mut machine, stamp(0), vec![write]);
        assert!(is_done && machine.revision() == revision + 1, "the write has evicted");
        assert!(full.bytes() - machine.bytes() < 200, "too many keys were evicted");
        assert!(keyspace != 0 || copy(&machine).get(&"0".into()).unwrap().value == "2");
        machine.check_invariants();
    }
}

#[test]
fn a_write_that_would_fail_evicts_nothing() {
    let (mut machine, large) = (full(), "x".repeat(2 << 20));
    assert!(plan(&machine, &Command::new(set_if("0", &large, Condition::IfAbsent))).is_none());
    let too_large = multi([set("a", &large), set("b", &large)]);
    assert!(plan(&machine, &Command::new(too_large.clone())).is_none());
    let refused = apply_one(&mut machine, too_large).outcome;
    assert!(matches!(refused, Outcome::Rejected(Rejection::NoRoom { .. })), "{refused:?}");
}

/// The writes have sizes around the most that fits. Either another database has the victims, or the
/// write's own.
#[test]
fn no_slice_evicts_for_a_write_that_is_refused() {
    let mut full = machine_at(FEATURE_LEVEL);
    let page = |nth: usize| timed(nth.to_string(), &"1".into(), 1000);
    apply(&mut full, 0, (0..KEYS).map(page).collect());
    let cap = full.bytes();
    apply_one(&mut full, Operation::SetLimits { cap, evict: false });
    for policy in [Policy::AllKeys, Policy::Volatile] {
        apply_one(
            &mut full,
            Operation::SetKeyspace { cap: None, policy: Some(policy), evict: false },
        );
        for keyspace in [0, database_id("1").unwrap()] {
            let fits = [80, 95, 105].map(|percent| {
                let (mut machine, half) = (full.clone(), "x".repeat(cap as usize * percent / 200));
                let write = multi([set("a", &half), set("b", &half)]);
                let write = Command { keyspace, ..Command::new(write) };
                if let Some(EvictionPlan { slice, slices }) = plan(&machine, &write) {
                    (0..slices).for_each(|_| drop(apply_one(&mut machine, slice.clone())));
                }
                let outcome = apply_commands(&mut machine, stamp(0), vec![write]).remove(0).outcome;
                let fits = !matches!(outcome, Outcome::Rejected(_));
                assert!(fits || machine.keys() == full.keys(), "{policy}, {keyspace}, {percent} %");
                fits
            });
            assert_eq!(fits, [true, policy == Policy::AllKeys, false]);
        }
    }
}
