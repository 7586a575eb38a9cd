//! The routes and the aids for hot keys that only make commands faster.
//!
//! None changes a result. The hidden flag `serve --routes-off` switches them off, so that a test
//! can force each route, and a benchmark can measure what each one gains.
//!
//! # Measured gains
//! Each figure is the ratio of the median rates with the shortcut on and off, or of the median
//! latencies where the load says so. Two clusters of three nodes shared 2 cores, and got the load
//! in alternating slices. The columns are round trips between the nodes.
//!
//! | name | load | 0 ms | 2 ms | 20 ms |
//! |---|---|---:|---:|---:|
//! | `log` | 48 clients, plain `MULTI` | 1.40 | 1.10 | 1.02 |
//! | `batch` | 9 clients, a script on one key | 7.6 | 14 | 15 |
//! | `local_batch` | the same in `MULTI` with `PUBLISH` | 3.0 | 3.2 | 3.7 |
//! | `cached_call` | 12 clients, `FCALL` | 1.39 | 1.47 | 1.61 |
//! | `held` | 12 pipelines of `GET`, `SET`, `EVAL` | not used | 1.80 | 1.80 |
//! | `turns` | 9 scripts beside 9 `INCR` on one key | 1.17 | 1.62 | 1.79 |
//! | `overlap` | 24 scripts on one key | 0.98 | 1.26 | 1.40 |
//! | `retry_queue` | 24 scripts of 10 ms on one key | 1.45 | 1.67 | 1.39 |
//! | `key_locks` | a script of 10 ms beside 3 `INCR` | 2.4 | 2.1 | 2.4 |
//! | `early_pops` | median latency from a script's push to `BLPOP` | 1.04 | 0.54 | 0.40 |
//! | `lanes` | median latency of cheap scripts beside 128 of 0.5 ms | 0.41 | 0.43 | 0.50 |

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
