//! A node below its protocols: admission control, Raft, and the cache as a service.
//!
//! The protocols call [`service`], which runs a request here, on the leader, or on another shard.
//! [`raft`] joins the [`state`] and the [`store`] through openraft. `src/lib.rs` has the layers of
//! all modules. This crate re-exports those of the crates below it.

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod admission;
pub mod context;
pub mod credentials;
pub mod finishing;
pub mod latch;
pub mod net;
pub mod observe;
pub mod proto;
pub mod raft;
pub mod retries;
pub mod service;
pub mod shortcuts;

#[cfg(feature = "fuzz")]
pub use larder_base::fuzz;
pub use larder_base::{error, memory, planted, table, threshold, time};
#[doc(inline)]
pub use larder_client as client;
#[doc(hidden)]
pub use larder_client::text;
#[doc(inline)]
pub use larder_state::{self as state, backup};
#[doc(inline)]
pub use larder_store::{self as store, history};

/// As in the binary. Its counters limit requests.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
