//! The protocol of Redis, versions 2 and 3, on the same keys as gRPC.
//!
//! # Layers
//! A module imports only from the rows below its own. `tests/quick/layers.rs` checks the order.
//!
//! | module | what it has |
//! |---|---|
//! | `server` | the ports; beside it, `documentation` and `fuzz` |
//! | `connection` | one socket: admits, pipelines and answers its commands |
//! | `execution` | EXEC, script calls, blocked clients, and commands that run on another node |
//! | `commands` | the commands by family, and their table |
//! | `scripting` | the Lua sandbox, and the stored scripts |
//! | `planning` | what a command is, and the plan that it returns |
//! | `session` | the state of one client |
//! | `node` | the state that all clients share |
//! | `values` | operations on values, and their formats |
//! | `protocol` | requests, replies and errors |
//!
//! # Flow
//! 1. `server` opens the port. [`net`] accepts connections.
//! 2. `connection` reads a request, and finds its command in `commands::table`.
//! 3. The command returns a plan. Most plans are operations of the [`service`].
//! 4. `connection::pipeline` executes neighbouring operations together. A read-modify-write goes to
//!    the leader through `execution::remote`, or runs solo in `session::solo`.
//! 5. `connection` writes the replies in the order of the requests.
//!
//! # Invariants
//! * Commands of a connection take effect in their order.
//! * Larder repeats a write only if it had no effect, and its errors do not invite a client to
//!   repeat one that may have been applied.
//! * A client may send all its commands before it reads a reply. What waits meanwhile is bounded.

// `println!` panics once its reader has gone, as `head` does.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod commands;
mod connection;
mod documentation;
mod execution;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod node;
mod planning;
mod protocol;
mod scripting;
mod server;
mod session;
mod values;

use larder_core::{
    admission, context, error, finishing, latch, memory, net, observe, planted, proto, retries,
    service, shortcuts, state, threshold, time,
};

pub use documentation::{documentation, waiting_commands};
pub use protocol::databases::{database_of_keyspace, keyspace_of_database};
pub use scripting::stored_libraries::{libraries_in, merge_libraries};
pub use server::{Deps, Listeners, serve};

/// As in the binary. Its counters limit requests.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
