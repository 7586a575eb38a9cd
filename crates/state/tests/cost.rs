//! The cost of a command covers what applying it does.

use larder_state::{Command, Cost, Machine, Operation, PAGE_BYTES};
use proptest::prelude::*;

use crate::support::{apply, apply_one, boot, machine_at, multi, set, timed_operation};

const LARGE: usize = 100_000;

fn cost(machine: &Machine, operation: Operation) -> Cost {
    Cost::of(&Command::new(operation), || machine)
}

#[test]
fn a_small_command_costs_as_much_as_the_value_that_it_copies() {
    let (mut machine, large) = (machine_at(6), set("a", &"x".repeat(LARGE)));
    let overwrite = || Operation::Overwrite { key: "a".into(), at: 0, part: "y".into() };
    assert!(cost(&machine, overwrite()).work < LARGE / 100);
    assert!(cost(&machine, multi([large.clone(), overwrite()])).work >= 2 * LARGE);
    apply_one(&mut machine, large);
    assert!(cost(&machine, overwrite()).work >= LARGE);
    let copy = Operation::Transfer { from: "a".into(), to: "b".into(), copies: true };
    assert!(cost(&machine, copy).growth >= LARGE);
    assert_eq!(cost(&machine, boot("0", 1, 1, 1)).work, usize::MAX);
    apply_one(&mut machine, Operation::RaiseLevel(8));
    assert!((PAGE_BYTES..2 * PAGE_BYTES).contains(&cost(&machine, overwrite()).work));
}

#[test]
fn a_plain_write_needs_no_lock() {
    let locked = || -> &Machine { panic!("the state was read") };
    assert_eq!(Cost::of(&Command::new(set("a", "1")), locked).steps, 1);
}

proptest! {
    #[test]
    fn growth_and_returned_values_are_covered(
        earlier in prop::collection::vec(timed_operation(), 1..20),
        writes in prop::collection::vec(timed_operation(), 1..20),
    ) {
        let mut machine = machine_at(6);
        apply(&mut machine, 0, earlier);
        // A sum has digits that its request lacks.
        let digits = 20 * writes.len();
        let (cost, before) = (cost(&machine, multi(writes.clone())), machine.bytes() as usize);
        let outcome = apply_one(&mut machine, multi(writes)).outcome;
        prop_assert!(machine.bytes() as usize <= before + cost.growth + digits);
        prop_assert!(outcome.value_bytes() <= cost.returned_values + digits);
    }
}
