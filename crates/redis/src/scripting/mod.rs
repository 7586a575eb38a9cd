//! Runs and stores scripts.
//!
//! `lua` runs a script. `stored` has the loaded scripts, and `stored_libraries` the libraries of
//! functions, each in a `node_keyspace`.

pub(super) mod lua;
pub(super) mod members;
pub(super) mod node_keyspace;
pub(super) mod stored;
pub(super) mod stored_libraries;
