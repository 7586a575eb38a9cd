//! Runs real `larder serve` processes for tests: starts, kills and queries them, and checks what
//! clients saw.
//!
//! - Each cluster has its own loopback address (127.x.y.z, from the process id and a counter). So
//!   its ports do not collide with other tests or programs.
//! - Tests do not sleep. [`eventually`] polls a condition until a deadline, and reports the last
//!   result if it fails. [`converges`] does so for a guarantee, whose failure is never retried.
//! - A failing test keeps the data directories and logs and prints their path. Processes never
//!   outlive their [`Cluster`].
//! - [`history`] checks exactly what clients saw. Each key is a register with unique values.
//! - [`network`] cuts, slows down and loses what nodes and clients send each other. [`machine`]
//!   breaks a node's syncs and clock, and [`disk`] cuts the power of its disk.
//! - An [`Installation`] has a cluster for each of its shards.
//!
//! This crate does not depend on the server, so an edit there does not recompile it.

#![allow(clippy::unwrap_used, missing_docs, reason = "only tests use it: a panic is their verdict")]

mod api_server;
mod cluster;
pub mod disk;
pub mod history;
mod installation;
mod load;
pub mod machine;
pub mod network;
mod node;
mod paths;
pub mod proxy;
mod redis;
mod rpc;
pub mod wait;

pub use api_server::ApiServer;
pub use cluster::{Cluster, Options, PATIENCE};
pub use installation::Installation;
pub use load::{Load, Workload, content};
pub use node::{Exit, Node, copy_dir, full_pipe, larder, only, said, signal, without_settings};
pub use paths::{released, repository};
pub use redis::Redis;
pub use rpc::{Failure, Rpc, allkeys, set_default_token, timed, with_token, within};
pub use wait::{assert_in_time, converges, eventually, timed_out};
