//! The routes and the aids for hot keys that only make commands faster.
//!
//! None changes a result. The hidden flag `serve --routes-off` switches them off, so that a test
//! can force each route, and a benchmark can measure what each one gains.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// A route or an aid that a node can do without.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Shortcut {
    /// Plain writes enter the log without a run on a copy.
    Log,
    /// The leader runs transactions in batches.
    Batch,
    /// The client's node runs a batch that the leader cannot take.
    LocalBatch,
    /// A lone FCALL does not read the libraries first.
    CachedCall,
    /// On a slow network, plain commands wait for a batch that may follow them.
    Held,
    /// A plain EXEC that may return much joins a batch with the commands after it.
    PipelinedExec,
    /// After a conflict, batches run on the tail of the log.
    Turns,
    /// Several batches are in flight.
    Overlap,
    /// Solo transactions that have conflicted retry one at a time.
    RetryQueue,
    /// Blocked clients pop elements that are still in flight.
    EarlyPops,
    /// Cheap transactions pass expensive ones.
    Lanes,
    /// The leader holds back the writes with which a transaction has conflicted.
    KeyLocks,
}

static OFF: AtomicU32 = AtomicU32::new(0);

impl Shortcut {
    /// Switches it off in this process, for good.
    pub fn switch_off(self) {
        OFF.fetch_or(1 << self as u32, Relaxed);
    }

    /// Whether this process uses it.
    pub fn is_on(self) -> bool {
        OFF.load(Relaxed) & (1 << self as u32) == 0
    }
}
