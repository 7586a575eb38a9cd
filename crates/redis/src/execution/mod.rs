//! Runs commands of the table, for a client of this node or of another one.
//!
//! - `exec` plans a transaction, once it is `prepared`. `script_calls` and `function_calls` find
//!   the script of a command.
//! - `remote` takes a read-modify-write to the leader of its keyspace. `slots` finds its hash slot,
//!   and `cost_classes` its expected cost.
//! - `blocking` polls the keys of a blocked client.

pub(super) mod blocking;
mod cost_classes;
pub(super) mod exec;
pub(super) mod function_calls;
pub(super) mod prepared;
pub(super) mod remote;
pub(super) mod script_calls;
pub(super) mod slots;
