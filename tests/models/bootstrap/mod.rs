//! Bootstrap, checked with a model checker: every order of events for three seeds, with a limited
//! number of wipes and crashes.
//!
//! The model calls the product's own `decide` and `may_activate`. Further tests leave out one rule
//! at a time and expect the checker to find the failure that this rule prevents. That shows that
//! the model can detect it.

mod heal;
mod model;

use model::{Bootstrap, Rules, STUCK, TWO_ACKNOWLEDGE, TWO_FOUND};
use stateright::{Checker, HasDiscoveries, Model};

/// Explores all states and asserts every property.
fn explore(name: &str, model: Bootstrap) {
    let checker = model.checker().threads(2).spawn_bfs().join();
    println!("{name}: {} states, depth {}", checker.unique_state_count(), checker.max_depth());
    checker.assert_properties();
}

/// Explores until `property` is violated, and fails if it never is.
fn must_break(name: &str, property: &'static str, model: Bootstrap) {
    let model = Bootstrap { only: Some(property), ..model };
    // Depth-first search finds a violation sooner. The shortest one is not needed.
    let checker = model.checker().finish_when(HasDiscoveries::Any).threads(2).spawn_dfs().join();
    let found = checker.discovery(property).is_some();
    println!("{name}: broken: {found}, after {} states", checker.unique_state_count());
    assert!(found, "{name}: the checker does not find that this breaks {property:?}");
}

const NO_FAULT: Bootstrap =
    Bootstrap { rules: Rules::THIS_RELEASE, wipes: 0, crashes: 0, only: None };

#[test]
fn without_faults() {
    explore("no fault", NO_FAULT);
}

#[test]
fn one_wipe_and_one_crash() {
    explore("1 wipe, 1 crash", Bootstrap { wipes: 1, crashes: 1, ..NO_FAULT });
}

#[test]
#[ignore = "it takes long; the exhaustive run has it"]
fn one_wipe_and_one_crash_with_replacement() {
    explore(
        "1 wipe, 1 crash, swap",
        Bootstrap { rules: Rules::WITH_SWAP, wipes: 1, crashes: 1, ..NO_FAULT },
    );
}

#[test]
fn two_wipes() {
    explore("2 wipes", Bootstrap { wipes: 2, ..NO_FAULT });
}

#[test]
fn two_wipes_with_replacement() {
    explore("2 wipes, swap", Bootstrap { rules: Rules::WITH_SWAP, wipes: 2, ..NO_FAULT });
}

#[test]
fn without_promises_two_clusters_have_founders() {
    let rules = Rules { promise: false, ..Rules::THIS_RELEASE };
    must_break("no promise", TWO_FOUND, Bootstrap { rules, wipes: 1, ..NO_FAULT });
}

#[test]
fn without_the_activation_rule_two_clusters_acknowledge_writes() {
    let rules = Rules { activation: false, ..Rules::THIS_RELEASE };
    must_break("no activation rule", TWO_ACKNOWLEDGE, Bootstrap { rules, wipes: 2, ..NO_FAULT });
}

#[test]
fn without_following_seeds_are_stuck() {
    let rules = Rules { follow: false, ..Rules::THIS_RELEASE };
    must_break("no following", STUCK, Bootstrap { rules, wipes: 1, ..NO_FAULT });
}

#[test]
fn without_giving_up_seeds_are_stuck() {
    let rules = Rules { give_up: false, ..Rules::WITH_SWAP };
    must_break("no giving up", STUCK, Bootstrap { rules, wipes: 2, ..NO_FAULT });
}

#[test]
fn publishing_before_saving_gives_two_clusters_founders() {
    let rules = Rules { durable_first: false, ..Rules::THIS_RELEASE };
    must_break(
        "spoken before durable",
        TWO_FOUND,
        Bootstrap { rules, wipes: 1, crashes: 1, ..NO_FAULT },
    );
}
