//! The commands of `larder` that are clients of a cluster, and the load harness.
//!
//! The commands that run or prepare a node are in `src/cmd`, which also parses the command line.

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod bench;
pub mod cmd;
pub mod units;

use larder_core::{
    admission, backup, client, credentials, error, net, observe, proto, raft, service, state,
    store, table, text, time,
};
use larder_redis as redis;
