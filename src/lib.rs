//! Larder: a replicated in-memory cache. An acknowledged write is on disk at a majority, and a read
//! is never stale.
//!
//! # Code map, in reading order
//!
//! | layer | module | purpose |
//! |---|---|---|
//! | 0 | [`error`], [`context`], `latch`, [`time`], [`text`], [`table`], [`memory`], [`observe`], [`planted`], [`shortcuts`], [`threshold`](mod@threshold), [`proto`] | shared by all layers |
//! | 1 | [`state`] | PURE: what each command does. No clock, file, socket, thread or random numbers |
//! | 1 | [`store`] | files on disk: log, vote, identity, snapshots. Handles bytes, not commands |
//! | 1 | [`history`] | this node's event history on disk: starts, elections, limits, commands |
//! | 1 | [`admission`] | admission control: all limits on connections, memory and CPU time |
//! | 1 | [`net`] | connections in both directions |
//! | 1 | [`credentials`] | certificates and tokens, kept up to date with their directory |
//! | 2 | [`backup`] | the file of a backup: its format, how it is written and read |
//! | 2 | [`raft`] | joins `state` and `store` through openraft: proposals, reads, peers. Nothing else names openraft |
//! | 3 | [`service`] | the `Cache` trait: run a request here, on the leader, or on another shard |
//! | 3 | [`cluster`] | this node's identity, its peers, and cluster bootstrap |
//! | 3 | [`kubernetes`] | the Kubernetes API: the desired replicas and the bootstrap record |
//! | 4 | [`api`], [`client`] | gRPC, Redis and HTTP; the Rust client, a crate of its own in `clients/rust` |
//! | 5 | [`config`], [`server`], [`mod@bench`] | settings; a node's startup and shutdown; the load harness |
//! | 6 | `main`, [`cmd`] | the command line |
//!
//! A module imports only from lower layers; `tests/quick/layers.rs` enforces this. The lowest
//! modules are in crates of their own, and re-exported here:
//!
//! | crate | modules | depends on |
//! |---|---|---|
//! | `crates/terms` | what client and server share: conditions, policies, hash slots, events | |
//! | `clients/rust` | `client`, `text` | `terms`; in the server also `base` |
//! | `crates/base` | `error`, `time`, `table`, `memory`, `planted`, `threshold` | `terms` |
//! | `crates/state` | `state`, `backup` | `base` |
//! | `crates/store` | `store`, `history` | `base` |

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]
// `tests/generative/fuzz/run` compiles the library as an executable, and libFuzzer has its `main`.
// It leaves out the top layers, which would make the compiler generate code for the whole server.
#![cfg_attr(fuzzing, no_main)]

pub mod admission;
pub mod api;
#[cfg(not(fuzzing))]
pub mod bench;
pub mod cluster;
#[cfg(not(fuzzing))]
pub mod cmd;
#[cfg(not(fuzzing))]
pub mod config;
pub mod context;
pub mod credentials;
#[cfg(any(test, fuzzing))]
mod fuzzer;
pub mod kubernetes;
mod latch;
pub mod net;
pub mod observe;
pub mod proto;
pub mod raft;
#[cfg(not(fuzzing))]
pub mod server;
pub mod service;
pub mod shortcuts;

#[cfg(any(test, fuzzing))]
use larder_base::fuzz;
pub use larder_base::{error, memory, planted, table, threshold, time};
#[doc(inline)]
pub use larder_client as client;
#[doc(hidden)]
pub use larder_client::text;
#[doc(inline)]
pub use larder_state::{self as state, backup};
#[doc(inline)]
pub use larder_store::{self as store, history};

/// jemalloc, whose counters limit requests, with another counter for the fuzz targets.
#[cfg(any(test, fuzzing))]
#[global_allocator]
static ALLOCATOR: alloc_tracker::Allocator<tikv_jemallocator::Jemalloc> =
    alloc_tracker::Allocator::new(tikv_jemallocator::Jemalloc);
