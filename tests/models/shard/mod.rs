//! The rules by which a keyspace is spread and moves between shards, checked with a model checker.
//!
//! The rules are those of the replicated state. They are compiled into this test, which is
//! optimized.
//!
//! The model may admit a recovered cluster at any time. Nodes also refuse one whose predecessor has
//! served again, until an operator repeats the recovery: `tests/system/shards/takeover.rs` tests
//! that.
//!
//! The last test plants one bug for each rule, and expects the checker to find the failure that
//! this rule prevents.

mod bugs;
mod heal;
mod judge;
mod model;
#[allow(dead_code, unreachable_pub, reason = "only the parts that decide are explored")]
#[path = "../../../crates/state/src/shards/rules.rs"]
mod rules;
mod shard_state;

use bugs::Bug;
use model::{FELL, Keyspace, LOST, Moves, OLD, REVERTED, STUCK, TWICE, TWO_OWNERS};
use stateright::{Checker, HasDiscoveries, Model};

/// Two shards, and a keyspace that leaves and returns.
const TWO: Moves = Moves {
    bug: None,
    keyspace: Keyspace::Ordinary,
    shards: 2,
    writes: 2,
    freezes: 2,
    runs: 2,
    chunks: 2,
    losses: &[],
    far: None,
    only: None,
};
const THREE: Moves = Moves { shards: 3, writes: 1, chunks: 1, ..TWO };
/// The source or the target of a move loses its data.
const SOURCE_LOST: Moves = Moves { writes: 1, freezes: 1, runs: 1, losses: &[0], ..TWO };
const TARGET_LOST: Moves = Moves { losses: &[1], ..SOURCE_LOST };
/// The first owner loses its data twice.
const LOST_TWICE: Moves = Moves { writes: 0, chunks: 1, losses: &[0, 0], ..SOURCE_LOST };

/// "default" is spread. Both partitions leave, or one leaves and returns.
const DEFAULT: Moves = Moves { keyspace: Keyspace::Default, writes: 1, chunks: 1, ..TWO };
/// A spread meets moves of the whole keyspace.
const SPREADING: Moves = Moves { keyspace: Keyspace::Spreading, ..DEFAULT };

/// One move, and these shards lose their data. A survivor may lack the division or the spread, or
/// have a spread that was never committed.
const fn losing(losses: &'static [usize], model: Moves) -> Moves {
    Moves { writes: 0, freezes: 1, runs: 1, losses, ..model }
}

/// Explores all states and asserts every property.
fn explore(name: &str, model: Moves) {
    let checker = model.checker().threads(2).spawn_bfs().join();
    println!("{name}: {} states, depth {}", checker.unique_state_count(), checker.max_depth());
    checker.assert_properties();
}

#[test]
fn a_keyspace_leaves_and_returns() {
    explore("two shards", TWO);
}

#[test]
fn a_keyspace_moves_on() {
    explore("three shards", THREE);
}

#[test]
fn a_shard_loses_its_data() {
    explore("the source", SOURCE_LOST);
    explore("the target", TARGET_LOST);
}

#[test]
fn a_keyspace_is_spread() {
    explore("default", DEFAULT);
    explore("during moves", SPREADING);
    explore("three shards", Moves { shards: 3, writes: 0, runs: 1, ..DEFAULT });
}

#[test]
fn a_shard_loses_its_data_around_a_spread() {
    explore("shard 0", losing(&[0], DEFAULT));
    explore("the target of the whole keyspace", losing(&[1], SPREADING));
    // The second survivor can bring back a spread that the serving shard has never heard of.
    explore("both, in turn", Moves { freezes: 0, runs: 0, ..losing(&[0, 1], SPREADING) });
}

#[test]
#[ignore = "takes minutes"]
fn more_happens_around_a_spread() {
    explore("the source of the whole keyspace", losing(&[0], SPREADING));
    explore(
        "the owner, twice",
        Moves { writes: 1, freezes: 0, runs: 0, losses: &[0, 0], ..SPREADING },
    );
    let far = Moves { writes: 1, far: Some(1), ..losing(&[1], DEFAULT) };
    explore("the target of a partition, which has far higher versions", far);
}

#[test]
#[ignore = "takes a minute"]
fn more_happens() {
    explore("three shards, and more chunks", Moves { chunks: 2, ..THREE });
    explore("the source, twice", LOST_TWICE);
    let far = Moves { far: Some(1), writes: 2, ..TARGET_LOST };
    explore("the target, which has far higher versions", far);
    explore(
        "the target, while the keyspace returns",
        Moves { freezes: 2, runs: 2, chunks: 1, ..TARGET_LOST },
    );
}

/// Each rule is needed: without it, the checker finds this failure.
#[test]
fn planted_bugs_are_found() {
    let far_target = Moves { writes: 2, far: Some(1), ..TARGET_LOST };
    let far_source = Moves { writes: 2, far: Some(0), ..SOURCE_LOST };
    for (bug, failure, model) in [
        (Bug::CopyOverOwned, LOST, TWO),
        (Bug::CopyNotEmptied, LOST, TWO),
        (Bug::ChunkSkipped, LOST, Moves { chunks: 3, runs: 1, freezes: 1, ..TWO }),
        (Bug::RunsMixed, LOST, TWO),
        (Bug::OutcomesStay, TWICE, TWO),
        (Bug::FrozenTwice, TWO_OWNERS, TWO),
        (Bug::FrozenElsewhere, LOST, TWO),
        (Bug::OldNumber, STUCK, TWO),
        (Bug::BelowTarget, FELL, far_target),
        (Bug::FrozenWrites, LOST, TWO),
        (Bug::FrozenReads, OLD, TWO),
        (Bug::AnyoneDecides, STUCK, THREE),
        (Bug::DecidedTwice, TWO_OWNERS, TWO),
        (Bug::IncompleteCopy, LOST, TWO),
        (Bug::TargetStaysBelow, FELL, TWO),
        (Bug::AnswersPresent, TWO_OWNERS, THREE),
        (Bug::DecidedByTime, TWO_OWNERS, TWO),
        (Bug::OlderNews, STUCK, TWO),
        (Bug::MovedOutranksStayed, STUCK, TARGET_LOST),
        (Bug::ServesAtOnce, TWO_OWNERS, TARGET_LOST),
        (Bug::OldClusterHeard, TWO_OWNERS, TARGET_LOST),
        (Bug::SurvivorSkipsNothing, FELL, far_source),
        (Bug::AdmissionSkipsNothing, FELL, far_target),
        (Bug::CopyDroppedEarly, LOST, TARGET_LOST),
        (Bug::LateClaim, TWO_OWNERS, LOST_TWICE),
        (Bug::ReplacedForgotten, REVERTED, TARGET_LOST),
        (Bug::LateAnswer, TWO_OWNERS, LOST_TWICE),
        (Bug::SpreadUndivided, LOST, DEFAULT),
        (Bug::LearnedUndivided, LOST, losing(&[0], DEFAULT)),
        (Bug::CopyNotSpread, LOST, losing(&[1], SPREADING)),
        (Bug::WholeIsFirst, TWO_OWNERS, losing(&[0], SPREADING)),
        (Bug::OutcomesReplaced, TWICE, DEFAULT),
        (Bug::DefaultNeverWaits, TWO_OWNERS, losing(&[0], DEFAULT)),
    ] {
        let model = Moves { bug: Some(bug), only: Some(failure), ..model };
        let search = model.checker().finish_when(HasDiscoveries::Any).threads(2);
        let checker = search.spawn_bfs().join();
        println!("{bug:?}: {failure:?} fails after {} states", checker.unique_state_count());
        assert!(checker.discovery(failure).is_some(), "{bug:?} does not break {failure:?}");
    }
}
