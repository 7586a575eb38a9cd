//! Decides when a node defragments its data, and paces it.
//!
//! Gaps between allocations count towards the memory limit, but not towards the max memory. They
//! arise when many keys go, and keys of other sizes come. See [`Machine::defragment`].
//!
//! [`Machine::defragment`]: crate::state::Machine::defragment

use std::{
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use tikv_jemalloc_ctl::{Access, AsName};
use tokio::time::Instant;

use crate::{
    memory::{self, Hold, Usage, Watermarks},
    raft::Node,
    state::Defragmentation,
    store::Throttle,
};

/// How often a node looks at its memory.
const ROUND: Duration = Duration::from_millis(20);
/// A pause between two slices in which requests get the state's lock.
const LEAST_REST: Duration = Duration::from_micros(50);

/// Defragments whenever that is due. Runs until the task is aborted.
pub async fn defragment(node: Arc<Node>) {
    let Some(marks) = memory::watermarks() else { return std::future::pending().await };
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // The bytes of gaps that the last pass could not fill.
    let mut lasting_gaps = 0;
    loop {
        rounds.tick().await;
        // A cheap check first: `usage` is read only if memory is nearly short.
        if memory::has_room_for(marks.limit / 8) {
            continue;
        }
        let before = memory::usage();
        lasting_gaps = before.gaps.min(lasting_gaps);
        if is_due(marks, before, lasting_gaps) {
            let (begun, node) = (Instant::now(), Arc::downgrade(&node));
            drop(tokio::task::spawn_blocking(move || pass(&node)).await);
            lasting_gaps = memory::usage().gaps;
            let (gaps_before, gaps, took) = (before.gaps, lasting_gaps, begun.elapsed());
            tracing::info!(gaps_before, gaps, ?took, "defragmented the memory");
        }
    }
}

/// Whether memory is nearly short, and a pass would free much. The last one left `lasting_gaps`.
fn is_due(marks: Watermarks, usage: Usage, lasting_gaps: u64) -> bool {
    let step = marks.limit / 32;
    usage.resident + step > marks.resident && usage.gaps > step + lasting_gaps.max(step)
}

/// The allocator's page size, which is fixed at build time: 64 KiB on arm64, whatever the kernel's.
fn allocator_page_bytes() -> Option<usize> {
    b"arenas.page\0".name().read().ok()
}

/// Runs one throttled pass over all data, slice by slice. Blocks.
fn pass(node: &Weak<Node>) {
    let page_bytes = allocator_page_bytes().unwrap_or_else(rustix::param::page_size);
    let (hold, mut pass, mut throttle) =
        (Hold::garbage(), Defragmentation::new(page_bytes), Throttle::begin());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allocator_reports_its_page_size() {
        assert!(allocator_page_bytes() >= Some(rustix::param::page_size()));
    }

    #[test]
    fn a_pass_is_due_near_the_limit_and_only_for_new_gaps() {
        let is_due = |resident: u64, gaps: u64, lasting: u64| {
            let usage = Usage { resident: resident << 20, gaps: gaps << 20, ..Usage::default() };
            is_due(Watermarks::of(512 << 20), usage, lasting << 20)
        };
        assert!(is_due(470, 100, 0) && is_due(470, 100, 60));
        assert!(!is_due(460, 300, 0) && !is_due(500, 30, 0) && !is_due(500, 100, 90));
    }
}
