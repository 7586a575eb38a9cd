//! The tests of moves find planted bugs (`larder::planted`). Each scenario here also runs without a
//! bug, in the file of its topic.

use super::{
    clients::{Clients, all_kinds},
    histories::Movers,
    moves::writes_during_a_slow_move,
    sessions::retries_after_a_move,
};
use crate::harness::Installation;

/// Two shards with this bug. Only the binary that is built with the tests can have one.
pub(super) async fn with_bug(bug: &str) -> Installation {
    let mut all = Installation::prepare(&[1, 1], &["--plant", bug]).with_network(1);
    all.nodes_mut().for_each(|node| node.program = env!("CARGO_BIN_EXE_larder").into());
    all.started().await
}

#[track_caller]
fn assert_found(verdict: Result<(), String>, finding: &str) {
    let found = verdict.expect_err("the scenario misses the bug");
    assert!(found.contains(finding), "it finds something else: {found}");
    println!("found: {found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_keyspace_that_takes_writes_is_found() {
    assert_found(writes_during_a_slow_move(&with_bug("frozen-writes").await).await, "are lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_without_the_last_differences_is_found() {
    assert_found(writes_during_a_slow_move(&with_bug("incomplete-copy").await).await, "are lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn outcomes_that_stay_behind_are_found() {
    assert_found(retries_after_a_move(&with_bug("outcomes-stay").await).await, "the retry");
}

/// The clients of the random histories need no fault for these bugs, only enough moves.
#[tokio::test(flavor = "multi_thread")]
async fn the_clients_of_random_histories_find_lost_writes() {
    'bugs: for bug in ["frozen-writes", "incomplete-copy"] {
        let all = with_bug(bug).await;
        for (seed, name) in (0..).zip(["a", "b", "c", "d", "e", "f", "g", "h"]) {
            all.create(name, 0).await;
            let clients = Clients::start(&all, &[name], &all_kinds(), seed).await;
            Movers::start(&all, &[name], seed).more(5).await;
            if let Err(found) = clients.finish().await {
                assert!(!found.contains("no answer in time"), "it finds something else: {found}");
                println!("found {bug}: {found}");
                continue 'bugs;
            }
        }
        panic!("the clients miss {bug} in 40 moves");
    }
}
