//! Common problems of replicated stores on Kubernetes, and tests that they do not occur here: pods
//! with new addresses, names that do not resolve yet, lost or returning volumes, and scaling in
//! both directions. The tests run complete nodes in one process, with a simulated DNS and
//! Kubernetes API (see `fleet`).

mod dns;
pub mod fleet;

mod bootstrap;
mod losing;
mod memory;
mod reads;
mod restarts;
mod scaling;
mod time;
