//! A client's connection, and how its commands run. The [flow](super) names most files.
//!
//! `client` has what belongs to one client: `queue` its commands since MULTI, and `watched_fields`
//! what it has read of its watched keys. `clients` has what others see of it. `pause` lets clients
//! wait, and `command_stats` counts and times their commands.

pub(super) mod admission;
pub(super) mod changes;
pub(super) mod client;
pub(super) mod clients;
pub(super) mod command_stats;
pub(super) mod connection;
pub(super) mod costs;
pub(super) mod ends;
pub(super) mod pacing;
pub(super) mod pause;
pub(super) mod pipeline;
pub(super) mod queue;
pub(super) mod reply;
pub(super) mod request;
pub(super) mod slots;
pub(super) mod steps;
pub(super) mod watched_fields;
pub(super) mod wire;
