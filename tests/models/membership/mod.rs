//! The membership, checked with a model checker: join, replace, promote and retire in every order,
//! with a limited number of wipes and elections.
//!
//! The models call the product's own `plan::next`, `decide`, `may_activate`, `HeaderCheck` and
//! `KnownBoots`. Further tests leave out one rule at a time and expect the checker to find the
//! failure that this rule prevents. A test named `finding_...` expects a loss that no rule
//! prevents, and fails once a rule does.
//!
//! - `model` and `raft`: membership changes and the Raft below them.
//! - `heal`: the membership always settles.
//! - `boots`: copies of a data directory.
//! - `survivors`: bootstrap next to an existing cluster.

mod boots;
mod heal;
mod model;
mod raft;
mod survivors;

use boots::{Boots, When};
use model::{FORGOTTEN, LOST_WRITE, NO_QUORUM, OUSTED, Rules, STUCK, Scenario, Wanted, World};
use raft::{Payload, Set, id_of, ids, ordinal_of, retired_in};
use stateright::{Checker, HasDiscoveries, Model};
use survivors::Survivors;

/// Explores all states and asserts every property.
fn explore<M>(name: &str, model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: std::hash::Hash + Clone + Send + Sync + PartialEq + std::fmt::Debug + 'static,
    M::Action: Clone + PartialEq + std::fmt::Debug,
{
    let start = tokio::time::Instant::now();
    let checker = model.checker().threads(2).spawn_bfs().join();
    println!(
        "{name}: {} states, depth {}, {:?}",
        checker.unique_state_count(),
        checker.max_depth(),
        start.elapsed()
    );
    checker.assert_properties();
}

/// Explores until `property` is violated, and fails if it never is.
fn must_break(name: &str, property: &'static str, scenario: Scenario) {
    must_find(name, property, Scenario { only: Some(property), ..scenario });
}

fn must_find<M>(name: &str, property: &'static str, model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: std::hash::Hash + Clone + Send + Sync + PartialEq + std::fmt::Debug + 'static,
    M::Action: Clone + PartialEq + std::fmt::Debug,
{
    let checker = model
        .checker()
        .finish_when(HasDiscoveries::AnyOf([property].into()))
        .threads(2)
        .spawn_bfs()
        .join();
    let found = checker.discovery(property);
    println!("{name}: broken: {}, after {} states", found.is_some(), checker.unique_state_count());
    let path = found.unwrap_or_else(|| {
        panic!("{name}: the checker does not find that this breaks {property:?}")
    });
    path.into_actions().iter().for_each(|action| println!("    {action:?}"));
}

/// An active cluster of three founders, led by node 0, without faults.
const THREE: Scenario = Scenario {
    rules: Rules::ALL,
    founders: 3,
    joiners: 0,
    open: true,
    max_voters: 5,
    leaving: &[],
    promote: None,
    wipes: 0,
    wiped: &[0, 1, 2],
    returns: false,
    late_asks: false,
    terms: 2,
    writes: 0,
    log: 9,
    wanted: &[],
    only: None,
};

fn settled_voters(world: &World) -> Set {
    let membership = world.cluster.committed_membership();
    if membership.joint == 0 { membership.voters } else { 0 }
}

const ACKNOWLEDGED: Wanted = ("a write is acknowledged", |_, world| {
    world.cluster.committed.iter().any(|entry| entry.payload == Payload::Write)
});
const SWAPPED: Wanted = ("a wiped node is swapped", |_, world| {
    ids(settled_voters(world)).any(|id| id != id_of(ordinal_of(id), 0))
});
const SWAPPED_AFTER_A_WRITE: Wanted =
    ("a wiped node is swapped after a write", |scenario, world| {
        let cluster = &world.cluster;
        let write = cluster.committed.iter().position(|entry| entry.payload == Payload::Write);
        write.is_some_and(|at| retired_in(&cluster.committed[..at]) == 0)
            && SWAPPED.1(scenario, world)
    });
const LEFT_JOINT: Wanted =
    ("a leader finds a joint membership of the one before it", |_, world| {
        world.cluster.nodes.values().filter(|node| node.leads()).any(|node| {
            let last =
                node.log.iter().rev().find(|entry| matches!(entry.payload, Payload::Members(_)));
            last.is_some_and(|entry| {
                entry.term < node.term
                    && matches!(entry.payload, Payload::Members(m) if m.joint != 0)
            })
        })
    });

const TWICE: Wanted = ("a node wiped twice votes", |_, world| {
    ids(settled_voters(world)).any(|id| id > id_of(ordinal_of(id), 1))
});
const BOTH: Wanted = ("two nodes wiped one after the other vote", |_, world| {
    ids(settled_voters(world)).filter(|id| *id != id_of(ordinal_of(*id), 0)).count() >= 2
});
const OLD_DIRECTORY: Wanted = ("a directory is there whose Raft id is retired", |_, world| {
    world.cluster.there() & retired_in(&world.cluster.committed) != 0
});
const RETIRED_UNBOUND: Wanted = ("a newcomer is retired before it is bound", |_, world| {
    let retired = retired_in(&world.cluster.committed) & world.cluster.there();
    ids(retired).any(|id| !world.cluster.node(id).bound)
});
const GREW: Wanted = ("three vote", |_, world| settled_voters(world).count_ones() == 3);
const FIVE: Wanted = ("five vote", |_, world| settled_voters(world).count_ones() == 5);
const SHRANK: Wanted = ("one votes and is the only member", |_, world| {
    settled_voters(world).count_ones() == 1
        && world.cluster.committed_membership().nodes.count_ones() == 1
});
const PROMOTED: Wanted = ("the promoted one votes", |scenario, world| {
    ids(settled_voters(world)).any(|id| Some(ordinal_of(id)) == scenario.promote)
});
const OPENED: Wanted = ("the cluster opens", |_, world| {
    world.cluster.committed.iter().any(|entry| entry.payload == Payload::Open)
});
const SWAPPED_BEFORE_OPEN: Wanted =
    ("a wiped founder is swapped before activation", |scenario, world| {
        SWAPPED.1(scenario, world) && !OPENED.1(scenario, world)
    });
const GAVE_UP: Wanted = ("a founder gives up", |scenario, world| {
    world.cluster.nodes.values().all(|node| !node.bound) && scenario.wipes > 0
});

#[test]
fn a_wiped_seed() {
    let wanted = &[ACKNOWLEDGED, SWAPPED, SWAPPED_AFTER_A_WRITE, LEFT_JOINT];
    explore("a wiped seed", Scenario { wipes: 1, writes: 1, wanted, ..THREE });
}

#[test]
fn one_member_wiped_twice() {
    let wanted = &[SWAPPED, TWICE];
    explore("a node wiped twice", Scenario { wipes: 2, wiped: &[1], log: 10, wanted, ..THREE });
}

#[test]
fn two_members_wiped() {
    let wanted = &[SWAPPED, BOTH];
    explore("two nodes wiped", Scenario { wipes: 2, wiped: &[1, 2], log: 10, wanted, ..THREE });
}

#[test]
fn a_leader_fails_during_a_change() {
    let wanted = &[SWAPPED, LEFT_JOINT];
    explore(
        "three leaders",
        Scenario { wipes: 1, wiped: &[1], terms: 3, writes: 1, log: 9, wanted, ..THREE },
    );
}

#[test]
fn an_old_directory_returns() {
    let wanted = &[SWAPPED, OLD_DIRECTORY];
    explore(
        "an old directory",
        Scenario { wipes: 1, log: 8, wiped: &[0, 1], returns: true, wanted, ..THREE },
    );
}

#[test]
fn a_join_request_arrives_late() {
    let wanted = &[SWAPPED, RETIRED_UNBOUND];
    explore(
        "late asks",
        Scenario { wipes: 2, wiped: &[1], late_asks: true, terms: 2, log: 10, wanted, ..THREE },
    );
}

#[test]
fn one_becomes_three() {
    let wanted = &[GREW];
    let scenario = Scenario {
        founders: 1,
        joiners: 2,
        wipes: 1,
        wiped: &[0, 1],
        writes: 1,
        log: 10,
        wanted,
        ..THREE
    };
    explore("one becomes three", scenario);
}

#[test]
#[ignore = "it takes long; the exhaustive run has it"]
fn three_become_five() {
    let wanted = &[FIVE];
    let scenario =
        Scenario { joiners: 2, wipes: 1, wiped: &[3], terms: 1, log: 9, wanted, ..THREE };
    explore("three become five", scenario);
}

#[test]
fn three_become_one() {
    let wanted = &[SHRANK];
    explore(
        "three become one",
        Scenario { leaving: &[1, 2], wipes: 1, wiped: &[1], log: 10, wanted, ..THREE },
    );
}

#[test]
fn a_promoted_learner_replaces_a_lost_voter() {
    let wanted = &[PROMOTED];
    let scenario = Scenario {
        joiners: 1,
        promote: Some(3),
        terms: 1,
        max_voters: 3,
        wipes: 1,
        wiped: &[2],
        log: 9,
        wanted,
        ..THREE
    };
    explore("promoted", scenario);
}

#[test]
fn before_activation() {
    let wanted = &[OPENED, SWAPPED, SWAPPED_BEFORE_OPEN, GAVE_UP];
    explore("before activation", Scenario { open: false, wipes: 2, terms: 1, wanted, ..THREE });
}

#[test]
fn before_activation_with_two_leaders() {
    let wanted = &[OPENED, SWAPPED, SWAPPED_BEFORE_OPEN];
    let scenario = Scenario { open: false, wipes: 1, wiped: &[0], log: 7, wanted, ..THREE };
    explore("before activation, two leaders", scenario);
}

#[test]
fn reusing_the_id_of_a_wiped_member_loses_a_write() {
    let rules = Rules { new_id: false, ..Rules::ALL };
    must_break("old id", LOST_WRITE, Scenario { rules, wipes: 1, writes: 1, ..THREE });
}

#[test]
fn replacing_responsive_members_never_ends() {
    let rules = Rules { occupied: false, ..Rules::ALL };
    let scenario = Scenario { rules, wipes: 1, returns: true, ..THREE };
    must_break("who answers is swapped", OUSTED, scenario);
    must_break("who answers is swapped, for ever", STUCK, scenario);
}

#[test]
fn without_the_quorum_check_a_change_gets_stuck() {
    let rules = Rules { quorum: false, ..Rules::ALL };
    let scenario = Scenario {
        rules,
        founders: 5,
        leaving: &[1, 2],
        wipes: 2,
        wiped: &[3, 4],
        terms: 1,
        ..THREE
    };
    must_break("no quorum check", NO_QUORUM, scenario);
    must_break("no quorum check", STUCK, scenario);
}

#[test]
fn unfinished_changes_get_stuck_if_no_leader_completes_them() {
    let rules = Rules { finish: false, ..Rules::ALL };
    must_break("no finishing", STUCK, Scenario { rules, wipes: 1, ..THREE });
}

#[test]
fn a_late_request_would_bring_a_retired_member_back() {
    let rules = Rules { forget_retired: false, ..Rules::ALL };
    must_break(
        "asks of the retired",
        FORGOTTEN,
        Scenario { rules, wipes: 2, wiped: &[1], late_asks: true, ..THREE },
    );
}

#[test]
fn a_retired_newcomer_would_ask_to_join_for_ever() {
    let rules = Rules { renew_retired: false, ..Rules::ALL };
    must_break(
        "retired and unbound",
        STUCK,
        Scenario { rules, wipes: 2, wiped: &[1], late_asks: true, ..THREE },
    );
}

/// The original restarts once, and the copy runs once.
const COPIED: Boots =
    Boots { check: true, when: When::AllApplied, restarts: [0, 0, 1, 0], terms: 2 };

#[test]
fn a_copy_is_harmless_if_all_others_know_a_later_start() {
    explore("copied, all heard", Boots { when: When::AllHeard, ..COPIED });
}

#[test]
fn a_copy_is_harmless_after_restarts_if_all_others_applied_a_later_start() {
    explore("copied, all applied", Boots { restarts: [1, 1, 1, 0], ..COPIED });
}

#[test]
fn without_the_check_of_starts_a_copy_loses_a_write() {
    must_find("no check", boots::LOST, Boots { check: false, ..COPIED });
}

#[test]
fn finding_a_committed_record_does_not_help_if_another_node_lacks_it() {
    must_find(
        "committed, and not applied by all",
        boots::LOST,
        Boots { when: When::Committed, ..COPIED },
    );
}

#[test]
fn finding_a_restart_forgets_starts_that_were_not_applied() {
    let boots = Boots { when: When::AllHeard, restarts: [1, 1, 1, 0], ..COPIED };
    must_find("heard, and restarted", boots::LOST, boots);
}

#[test]
fn finding_two_copies_may_both_vote_until_another_node_hears_one() {
    must_find(
        "started since, and no other node knows",
        boots::LOST,
        Boots { when: When::StartedSince, ..COPIED },
    );
}

#[test]
fn finding_a_copy_of_a_running_directory_counts_as_its_next_start() {
    must_find(
        "of the running start",
        boots::LOST,
        Boots { when: When::AnyTime, restarts: [0; 4], ..COPIED },
    );
}

/// A copy that learns what it is marks its directory and never starts again. Here it is killed
/// before it learns that.
#[test]
fn finding_a_copy_that_was_killed_early_is_admitted_after_a_restart() {
    must_find("started twice", boots::LOST, Boots { restarts: [0, 0, 1, 1], ..COPIED });
}

#[test]
fn wiped_seeds_next_to_survivors() {
    explore("three seeds", Survivors { seeds: 3, records: true, wipes: 3 });
}

#[test]
fn a_wiped_single_seed_next_to_survivors() {
    explore("one seed", Survivors { seeds: 1, records: true, wipes: 3 });
}

#[test]
fn finding_wiped_seeds_found_a_second_cluster_without_a_bootstrap_record() {
    for (seeds, wipes) in [(3, 3), (1, 1)] {
        must_find(
            "no bootstrap record",
            survivors::TWO_ACKNOWLEDGE,
            Survivors { seeds, records: false, wipes },
        );
    }
}
