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
//! | 1 | `retries` | lets a protocol refuse the retries of a client that has left |
//! | 2 | [`backup`] | the file of a backup: its format, how it is written and read |
//! | 2 | [`raft`] | joins `state` and `store` through openraft: proposals, reads, peers. Nothing else names openraft |
//! | 3 | [`service`] | the `Cache` trait: run a request here, on the leader, or on another shard |
//! | 3 | [`cluster`] | this node's identity, its peers, and cluster bootstrap |
//! | 3 | [`kubernetes`] | the Kubernetes API: the desired replicas and the bootstrap record |
//! | 4 | [`api`], [`client`] | gRPC, Redis and HTTP; the Rust client, a crate of its own in `clients/rust` |
//! | 5 | [`config`], [`server`], [`mod@bench`] | settings; a node's startup and shutdown; the load harness |
//! | 6 | `main`, [`cmd`] | the command line |
//!
//! A module imports only from lower layers; `tests/quick/layers.rs` enforces this. `src` has the
//! modules that make a server of the others. The others are in crates, and are re-exported here:
//!
//! | crate | modules | depends on |
//! |---|---|---|
//! | `crates/terms` | what client and server share: conditions, policies, hash slots, events | |
//! | `clients/rust` | `client`, `text` | `terms`; in the server also `base` |
//! | `crates/base` | `error`, `time`, `table`, `memory`, `planted`, `threshold` | `terms` |
//! | `crates/state` | `state`, `backup` | `base` |
//! | `crates/store` | `store`, `history` | `base` |
//! | `crates/core` | `admission`, `net`, `credentials`, `retries`, `raft`, `service`, and the rest of layer 0 | all above |
//! | `crates/redis` | `api::redis` | `core` |
//! | `crates/cli` | `bench`, and the commands of `cmd` that are clients of a cluster | `core`, `redis` |

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]
// `tests/generative/fuzz/run` compiles the library as an executable, and libFuzzer has its `main`.
// It leaves out the top layers, which would make the compiler generate code for the whole server.
#![cfg_attr(fuzzing, no_main)]

pub mod api;
pub mod cluster;
#[cfg(not(fuzzing))]
pub mod cmd;
#[cfg(not(fuzzing))]
pub mod config;
#[cfg(any(test, fuzzing))]
mod fuzzer;
pub mod kubernetes;
#[cfg(not(fuzzing))]
pub mod server;

#[doc(inline)]
pub use larder_cli::bench;
#[doc(inline)]
pub use larder_core::*;

/// jemalloc, whose counters limit requests, with another counter for the fuzz targets.
#[cfg(any(test, fuzzing))]
#[global_allocator]
static ALLOCATOR: alloc_tracker::Allocator<tikv_jemallocator::Jemalloc> =
    alloc_tracker::Allocator::new(tikv_jemallocator::Jemalloc);
