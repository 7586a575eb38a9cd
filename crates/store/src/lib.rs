//! A node's files: the Raft log, snapshots and identity ([`store`]), and its events ([`history`]).
//!
//! This crate stores bytes. It knows neither the commands of `larder-state` nor the Raft library.

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod history;
pub mod store;

#[cfg(feature = "fuzz")]
use larder_base::fuzz;
use larder_base::{error, memory, planted, threshold, time};
