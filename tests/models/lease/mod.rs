//! The rules of read leases on followers, checked with a model checker.
//!
//! The rules are those of the server. They are compiled into this test, which is optimized.
//!
//! The last test plants one bug for each rule, and expects the checker to find a stale read.

mod bugs;
mod model;
#[allow(dead_code, reason = "only the parts that decide are explored")]
#[path = "../../../crates/core/src/raft/lease_rules.rs"]
mod rules;

use bugs::Bug;
use model::{
    Entry::{Joint, Unrelated, Voters, Write},
    Leases, STALE,
};
use stateright::{Checker, Model};

/// Three voters, one lease and one write.
const ONE: Leases = Leases {
    bug: None,
    nodes: 3,
    voters: 0b111,
    entries: &[Write],
    holders: 0b010,
    asks: 1,
    returns: 0,
    longest: &[1],
    ticks: 1,
    drift: false,
    restarts: 0,
    reelections: 0,
    rival: false,
    transfer: false,
    diverged: false,
};
const RENEWALS: Leases =
    Leases { entries: &[Write, Unrelated, Write], asks: 2, longest: &[1, 2], ticks: 2, ..ONE };
const RETURNS: Leases = Leases { asks: 2, returns: 2, ..ONE };
const TWO_HOLDERS: Leases =
    Leases { entries: &[Write, Write], holders: 0b110, asks: 2, returns: 1, ..ONE };
const DIVERGED: Leases = Leases { entries: &[Write, Write], diverged: true, asks: 2, ..ONE };
const DRIFT: Leases = Leases { drift: true, asks: 2, longest: &[1, 2], ticks: 3, ..ONE };
const HOLDER_RESTARTS: Leases = Leases { restarts: 0b010, asks: 2, returns: 1, ..ONE };
const REELECTION: Leases = Leases { reelections: 1, asks: 2, longest: &[2], ticks: 2, ..ONE };
const LEADER_RESTARTS: Leases = Leases { restarts: 0b001, ..REELECTION };

/// Another node is elected, and writes.
const VOTE: Leases = Leases { entries: &[], rival: true, longest: &[2], ticks: 3, ..ONE };
const VOTE_AFTER_RETURN: Leases = Leases { asks: 2, returns: 1, ticks: 2, ..VOTE };
const VOTE_WITH_DRIFT: Leases = Leases { drift: true, ..VOTE };
const VOTE_AFTER_RESTART: Leases = Leases { restarts: 0b111, ticks: 2, ..VOTE };
const TRANSFER: Leases = Leases { transfer: true, asks: 2, ticks: 2, ..VOTE };
const TRANSFER_AND_REELECTION: Leases = Leases { asks: 1, reelections: 1, ..TRANSFER };

const SHRINKS: Leases =
    Leases { entries: &[Joint(0b111, 0b001), Voters(0b001), Write], asks: 2, ..ONE };
const GROWS: Leases = Leases {
    voters: 0b001,
    entries: &[Write, Joint(0b001, 0b111), Voters(0b111), Write],
    asks: 2,
    ..ONE
};
/// Two new voters are a quorum without any of the old ones.
const DISJOINT: Leases = Leases {
    nodes: 4,
    voters: 0b0011,
    entries: &[Joint(0b0011, 0b1110), Voters(0b1110)],
    ticks: 1,
    ..VOTE
};

/// Explores all states and asserts every property.
fn explore(name: &str, model: Leases) {
    let checker = model.checker().spawn_bfs().join();
    println!("{name}: {} states, depth {}", checker.unique_state_count(), checker.max_depth());
    checker.assert_properties();
}

#[test]
fn messages_are_lost_and_late() {
    explore("renewals", RENEWALS);
    explore("returns", RETURNS);
    explore("two holders", TWO_HOLDERS);
    explore("a diverged log", DIVERGED);
}

#[test]
fn clocks_drift() {
    explore("drift and a write", DRIFT);
    explore("drift and a vote", VOTE_WITH_DRIFT);
}

#[test]
fn nodes_restart() {
    explore("the holder restarts", HOLDER_RESTARTS);
    explore("the leader restarts", LEADER_RESTARTS);
    explore("restarts and a vote", VOTE_AFTER_RESTART);
}

#[test]
fn the_leader_steps_down() {
    explore("a reelection", REELECTION);
    explore("a return and a vote", VOTE_AFTER_RETURN);
}

#[test]
fn leadership_is_transferred() {
    explore("a transfer", TRANSFER);
    explore("a transfer and a reelection", TRANSFER_AND_REELECTION);
}

#[test]
fn the_membership_changes() {
    explore("down to one voter", SHRINKS);
    explore("up from one voter", GROWS);
    explore("a disjoint quorum", DISJOINT);
}

#[test]
#[ignore = "takes a minute"]
fn more_happens() {
    explore("five voters", Leases { nodes: 5, voters: 0b11111, ticks: 2, ..VOTE });
    explore("three requests", Leases { asks: 3, ..HOLDER_RESTARTS });
    explore("two holders and a transfer", Leases { holders: 0b110, returns: 1, ..TRANSFER });
    explore("drift and restarts", Leases { drift: true, ticks: 3, ..VOTE_AFTER_RESTART });
    explore("a disjoint quorum, for longer", Leases { ticks: 2, ..DISJOINT });
    explore("one voter and a reelection", Leases { reelections: 1, ..SHRINKS });
    let entries = &[Joint(0b111, 0b110), Voters(0b110), Write];
    explore("the leader leaves", Leases { entries, ticks: 2, ..VOTE });
}

/// A lease needs a log that ends in its term, and such a log has all entries of earlier terms. The
/// later ones are committed through `release`, or precede the membership of the lease.
#[test]
fn the_commit_index_is_only_a_precaution() {
    for bug in [Bug::IndexIgnoresCommitted, Bug::GrantsBeforeCommit] {
        for model in [REELECTION, LEADER_RESTARTS, DIVERGED, SHRINKS, GROWS] {
            explore(&format!("{bug:?}"), Leases { bug: Some(bug), asks: 1, ..model });
        }
    }
}

/// Each rule is needed: without it, the checker finds a stale read.
#[test]
fn planted_bugs_are_found() {
    for (bug, model) in [
        (Bug::NotHeldBack, ONE),
        (Bug::OldAcknowledgement, DIVERGED),
        (Bug::AcknowledgedFromMemory, HOLDER_RESTARTS),
        (Bug::OutlastsLeader, VOTE),
        (Bug::NoLeaderMargin, VOTE_WITH_DRIFT),
        (Bug::OldQuorum, DISJOINT),
        (Bug::RenewalShortens, RENEWALS),
        (Bug::CountedFromAnswer, ONE),
        (Bug::NoHolderMargin, DRIFT),
        (Bug::UsedBeforeIndex, ONE),
        (Bug::UsedInAnyTerm, DIVERGED),
        (Bug::IndexIgnoresReleased, ONE),
        (Bug::VotesWithLeases, VOTE),
        (Bug::TransfersWithLeases, TRANSFER),
        (Bug::LateTransfer, TRANSFER_AND_REELECTION),
        (Bug::GrantsAfterEnd, TRANSFER),
        (Bug::NewTermForgetsLeases, REELECTION),
        (Bug::RestartedLeaderLeads, LEADER_RESTARTS),
        (Bug::RestartedLeaderVotes, VOTE_AFTER_RESTART),
        (Bug::RestartedLeaderStands, LEADER_RESTARTS),
        (Bug::RestartedFollowerVotes, VOTE_AFTER_RESTART),
        (Bug::KeptAfterReturn, RETURNS),
        (Bug::LateReturn, RETURNS),
        (Bug::LateAnswer, Leases { returns: 1, ..ONE }),
        (Bug::LateAnswer, Leases { asks: 2, ..ONE }),
        (Bug::NoBootCounter, HOLDER_RESTARTS),
        (Bug::GrantsInJoint, SHRINKS),
        (Bug::GrantsToLearner, GROWS),
        (Bug::ValidInAnyMembership, SHRINKS),
        (Bug::ValidInAnyMembership, DISJOINT),
        (Bug::IgnoresPendingWrite, ONE),
        (Bug::IgnoresPendingMembership, SHRINKS),
    ] {
        let checker = Leases { bug: Some(bug), ..model }.checker().spawn_bfs().join();
        let Some(path) = checker.discovery(STALE) else { panic!("{bug:?} causes no stale read") };
        println!("{bug:?}: {} states, {:?}", checker.unique_state_count(), path.into_actions());
    }
}
