//! Larder's replicated state machine ([`state`]), and the format of its backups ([`backup`]).
//!
//! The same log gives the same state on every node. So this crate names no runtime, socket or
//! source of random numbers, and knows nothing of `larder-store`.

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod backup;
pub mod state;

#[cfg(feature = "fuzz")]
use larder_base::fuzz;
use larder_base::{error, planted, threshold, time};

/// As in the binary. Tests compare the counted size of a key with jemalloc's counters.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
