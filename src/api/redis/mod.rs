//! The protocol of Redis, versions 2 and 3, on the same keys as gRPC.
//!
//! # Flow
//! 1. `server` opens the port. [`net`](crate::net) accepts connections.
//! 2. `wire` reads and writes, `request` finds the requests in what was read, and `connection` runs
//!    them. `admission` refuses those that the client may not run now. `ends` says how a connection
//!    ends.
//! 3. `table` finds the command, and `command` says what one is. Most commands plan operations of
//!    the [`service`](crate::service).
//! 4. `pipeline` executes neighbouring operations together. Commands that read before they write
//!    go to the leader through `remote`, or run solo in `changes`. `reply` writes the replies.
//!    `pacing` and `costs` keep busy clients from delaying others.
//!
//! # Parts
//! - `session`: a client's connection, and how its commands run.
//! - `remote`: transactions on their way to the keyspace's leader.
//! - `commands`: the commands by family, and `values`, which has what several of them need.
//! - `scripting`: scripts, and how they run.
//! - `messages`: Pub/Sub, keyspace notifications and client-side caching.
//! - `node` has what all clients share, and `errors` the replies to errors.
//! - Clients of Redis Cluster: `topology` and `other_shards` know where they reach the nodes, and
//!   `redirect` sends them to a leader.
//!
//! # Invariants
//! * Commands of a connection take effect in their order.
//! * Larder repeats a write only if it had no effect, and its errors do not invite a client to
//!   repeat one that may have been applied.
//! * A client may send all its commands before it reads a reply. What waits meanwhile is bounded.

mod commands;
mod errors;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod messages;
mod node;
mod other_shards;
mod redirect;
mod remote;
mod scripting;
mod server;
mod session;
mod topology;
mod values;

use std::sync::Arc;

use crate::{
    net::PortOptions,
    observe::Metrics,
    service::{Access, Admission, Cache, ClusterView, Consistency},
};

pub(crate) use commands::connection_commands::{database_of_keyspace, keyspace_of_database};
pub use commands::table::documentation;
pub(crate) use scripting::catalog::{FUNCTIONS_KEYSPACE, libraries_in};
pub(crate) use scripting::stored::SCRIPTS_KEYSPACE;
pub use server::{Listeners, serve};

/// What the server works on.
#[derive(Clone)]
pub struct Deps {
    /// The cache.
    pub cache: Arc<dyn Cache>,
    /// The node and its cluster.
    pub cluster: Arc<dyn ClusterView>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Counts the work in progress of all protocols.
    pub admission: Arc<Admission>,
    /// The rights of clients.
    pub access: Arc<Access>,
    /// Whether clients may run any script, and not only those of known libraries.
    pub runs_all_scripts: bool,
    /// How fresh reads are, except after READONLY.
    pub consistency: Consistency,
    /// The rules of the port.
    pub port: PortOptions,
}
