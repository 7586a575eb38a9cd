//! The port on which this node answers other nodes. `peers` makes the calls.

mod hello;
pub(crate) mod host;
pub(crate) mod port;
pub(crate) mod service;
mod streams;
