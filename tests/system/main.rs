//! Whole clusters under load and faults. These tests take minutes, and some need a quiet machine,
//! so `cargo test` leaves them out. Each module is a part of `tests/run`. To run one test:
//!
//! ```sh
//! cargo test --test system shards::moves::a_busy_queue
//! ```

#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test binary: it exports nothing, and a panic is its verdict"
)]

mod cache;
mod cluster;
mod faults;
mod hostile;
mod pods;
#[path = "../releases/mod.rs"]
mod releases;
mod shards;

use larder_harness as harness;
