//! What programs and readers see of Larder: the APIs, the Rust client, the command line and the
//! sources. Most of these tests need no cluster. `cargo test` runs them.

#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test binary: it exports nothing, and a panic is its verdict"
)]

mod api;
mod bench_harness;
mod cli;
mod client;
mod conformance;
mod fake;
mod generated;
mod layers;
mod surface;

use larder_harness as harness;

/// As in the binary. The limits on requests read its counters.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
