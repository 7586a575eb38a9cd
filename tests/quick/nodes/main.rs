//! The tests with real nodes that `cargo test` runs. Each takes seconds, needs nothing but the
//! build, and passes on a busy machine. Tests that measure or take long are in `tests/system`.

#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test binary: it exports nothing, and a panic is its verdict"
)]

mod atomic_reads;
mod bench;
mod client_limits;
mod discovery;
mod divergence;
mod failover;
mod forming;
mod full_disk;
mod guide;
mod history;
mod isolation;
mod keyspaces;
mod lag;
mod levels;
mod memory;
mod small_members;
mod snapshots;

use larder_harness as harness;
