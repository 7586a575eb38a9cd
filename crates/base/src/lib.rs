//! What all layers of Larder share: errors, clocks, text tables and memory accounting.
//!
//! An edit here recompiles every other crate, so this crate has only what `larder-state` or
//! `larder-store` share with the server.

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod error;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod memory;
pub mod planted;
pub mod table;
pub mod threshold;
pub mod time;

/// As in the server's tests: `memory` reads jemalloc's statistics, and `fuzz` the other counter.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: alloc_tracker::Allocator<tikv_jemallocator::Jemalloc> =
    alloc_tracker::Allocator::new(tikv_jemallocator::Jemalloc);
