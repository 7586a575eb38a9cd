//! Batches of transactions that run on top of uncommitted writes, checked with a model checker.
//!
//! The leader of a term forks its applied state, and applies the rest of its own log to the fork.
//! That fork is the *tail*. A batch copies the tail, which then covers the log up to some index.
//! - A batch that writes becomes an entry. Its conditions are its read set and the tail's term.
//! - A batch that only reads is answered once the node has applied that index and a later read
//!   index, if its last applied entry still has the tail's term.
//!
//! A version alone does not identify a value: if uncommitted entries are lost, a later leader gives
//! their revisions to other writes.
//!
//! The model restates these rules, and shares no code with the server. The last test plants one bug
//! for each rule, and expects the checker to find a violation.

mod model;

use model::{
    Bug, DIRTY,
    Request::{Read, Set, Update},
    STALE, Tails, WRONG_INPUT,
};
use stateright::{Checker, HasDiscoveries, Model};

/// A node can lose its uncommitted entries, and lead again.
const READER: Tails =
    Tails { bug: None, requests: &[Set(0), Set(0), Read], terms: 3, blanks: false };
const WRITER: Tails = Tails { requests: &[Set(0), Set(0), Update(0, 0)], ..READER };
const TWO_READERS: Tails = Tails { requests: &[Set(0), Read, Read], ..READER };
const TWO_WRITERS: Tails = Tails { requests: &[Set(0), Update(0, 0), Update(0, 0)], ..READER };
const MIXED: Tails = Tails { requests: &[Set(0), Update(0, 1), Read], ..READER };
/// Each batch writes the key that the other one reads.
const WRITE_SKEW: Tails = Tails { requests: &[Update(0, 1), Update(1, 0), Read], ..READER };
/// The first batch makes a tail, and the second one finds it in a later term.
const TWO_COPIES: Tails = Tails { requests: &[Set(0), Set(0), Read, Update(0, 0)], ..READER };

/// Explores all states and asserts every property.
fn explore(name: &str, model: Tails) {
    let checker = model.checker().spawn_bfs().join();
    println!("{name}: {} states, depth {}", checker.unique_state_count(), checker.max_depth());
    checker.assert_properties();
}

#[test]
fn batches_only_read() {
    explore("one reader", READER);
    explore("two readers", TWO_READERS);
    explore("one reader and blank entries", Tails { blanks: true, ..READER });
}

#[test]
fn batches_write() {
    explore("one writer", WRITER);
    explore("two writers", TWO_WRITERS);
    explore("one writer and blank entries", Tails { blanks: true, ..WRITER });
}

#[test]
fn batches_read_the_writes_of_batches() {
    explore("a writer and a reader", MIXED);
    explore("write skew", WRITE_SKEW);
}

#[test]
#[ignore = "takes a minute"]
fn more_happens() {
    explore("four requests", TWO_COPIES);
    explore("four terms", Tails { terms: 4, ..MIXED });
    explore("two writers and blank entries", Tails { blanks: true, ..TWO_WRITERS });
}

/// Each rule is needed: without it, the checker finds a violation of this property.
#[test]
fn planted_bugs_are_found() {
    for (bug, model, property) in [
        (Bug::TailAcrossTerms, TWO_COPIES, WRONG_INPUT),
        (Bug::TailAcrossTerms, Tails { blanks: true, ..TWO_READERS }, DIRTY),
        (Bug::TailLags, TWO_READERS, STALE),
        (Bug::EntryWithoutTerm, WRITER, WRONG_INPUT),
        (Bug::EntryWithoutReadSet, WRITER, WRONG_INPUT),
        (Bug::NoQuorum, READER, STALE),
        (Bug::NotApplied, READER, DIRTY),
        (Bug::NoFinalCheck, READER, DIRTY),
    ] {
        let model = Tails { bug: Some(bug), ..model };
        let finish = HasDiscoveries::AnyOf([property].into());
        let checker = model.checker().finish_when(finish).spawn_bfs().join();
        let Some(path) = checker.discovery(property) else { panic!("with {bug:?}, {property}") };
        println!("{bug:?}: {} states, {:?}", checker.unique_state_count(), path.into_actions());
    }
}
