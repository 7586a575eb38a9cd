//! Defragments the data of a running node, at a pace that clients do not notice.

use std::{
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use crate::{
    memory::{self, Hold},
    raft::{Gaps, Node},
    state::Defragmentation,
    store::Throttle,
};

/// How often a node looks at its memory.
const ROUND: Duration = Duration::from_millis(20);
/// A pause between two slices in which requests get the state's lock.
const LEAST_REST: Duration = Duration::from_micros(50);

/// Defragments whenever that is due. Runs until the task is aborted.
pub async fn defragment(node: Arc<Node>) {
    if memory::watermarks().is_none() {
        return std::future::pending().await;
    }
    let (mut rounds, mut gaps) = (tokio::time::interval(ROUND), Gaps::default());
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        if let Some(pass) = gaps.begin_pass() {
            let node = Arc::downgrade(&node);
            drop(tokio::task::spawn_blocking(move || run(pass, &node)).await);
            gaps.end_pass();
        }
    }
}

/// Runs one throttled pass over all data, slice by slice. Blocks.
fn run(mut pass: Defragmentation, node: &Weak<Node>) {
    let (hold, mut throttle) = (Hold::garbage(), Throttle::begin());
    while let Some(node) = node.upgrade() {
        // Not all copies fit into gaps, so they take more memory until the old allocations are
        // freed. The pass therefore pauses while other work, such as freeing, retains memory.
        if !hold.others_retain() && !node.state().defragment(&mut pass) {
            return;
        }
        thread::sleep(LEAST_REST);
        throttle.rest_times(|| 1);
    }
}
