//! The weight of an entry covers what applying it writes and copies.

use larder_state::state::{Command, Machine, Operation};
use proptest::prelude::*;

use crate::support::{apply, boot, open_machine, set, timed_operation};

const LARGE: usize = 100_000;

fn weight(machine: &Machine, operations: &[Operation]) -> Option<usize> {
    machine.weight(&operations.iter().cloned().map(Command::new).collect::<Vec<_>>())
}

fn increment(key: &'static str) -> Operation {
    Operation::Increment { key: key.into(), delta: 1, initial: 0, ttl_ms: None }
}

#[test]
fn a_small_command_weighs_as_much_as_the_value_that_it_changes() {
    let (mut machine, large) = (open_machine(), set("a", &"x".repeat(LARGE)));
    assert!(weight(&machine, &[increment("a")]).unwrap() < LARGE / 100);
    // The value may come from the same entry.
    assert!(weight(&machine, &[large.clone(), increment("a")]).unwrap() >= 2 * LARGE);
    apply(&mut machine, 0, vec![large]);
    assert!(weight(&machine, &[increment("a")]).unwrap() >= LARGE);
    assert!(weight(&machine, &[set("a", "1")]).unwrap() < LARGE / 100);
}

#[test]
fn an_entry_that_changes_more_than_its_keys_has_no_weight() {
    let machine = open_machine();
    assert_eq!(weight(&machine, &[set("a", "1"), boot("0", 1, 1, 1)]), None);
    let elsewhere = Command { keyspace: 77, ..Command::new(set("a", "1")) };
    assert_eq!(machine.weight(&[elsewhere]), None);
}

proptest! {
    #[test]
    fn each_command_adds_at_least_its_payload(
        operations in prop::collection::vec(timed_operation(), 1..20),
    ) {
        let machine = open_machine();
        let (last, earlier) = operations.split_last().unwrap();
        if let Some(all) = weight(&machine, &operations) {
            prop_assert!(all > weight(&machine, earlier).unwrap() + last.payload_bytes());
        }
    }
}
