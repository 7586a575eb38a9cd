//! The commands by family.
//!
//! - `table` has all commands, and `help` the texts of HELP. Only two families read the table:
//!   `server_commands` describes it, and `functions` runs a library to load it.
//! - Values: `strings` and `lcs`, `bits` and `bitfield`, `hyperloglog`, `hashes` with
//!   `field_expiry`, `lists`, `sets`, `sorted_sets` with `sorted_set_ranges` and
//!   `sorted_set_unions`, `geo`, `streams` with `stream_info`, and `groups` with `group_claims`.
//! - All keys: `keys`, `databases`, `expiry`, `sort` and `dumps`.
//! - Others: `transactions`, `scripts`, `functions`, `pubsub`, `connection_commands` with
//!   `client_command` and `client_tracking`, `server_commands` with `info`, `monitor`, `slowlog`,
//!   and `cluster_commands`.

pub(super) mod bitfield;
pub(super) mod bits;
pub(super) mod client_command;
pub(super) mod client_tracking;
pub(super) mod cluster_commands;
pub(super) mod connection_commands;
pub(super) mod databases;
pub(super) mod dumps;
pub(super) mod expiry;
pub(super) mod field_expiry;
pub(super) mod functions;
pub(super) mod geo;
pub(super) mod group_claims;
pub(super) mod groups;
pub(super) mod hashes;
pub(super) mod help;
pub(super) mod hyperloglog;
pub(super) mod info;
pub(super) mod keys;
pub(super) mod lcs;
pub(super) mod lists;
mod memory_info;
pub(super) mod monitor;
pub(super) mod pubsub;
pub(super) mod scripts;
pub(super) mod server_commands;
pub(super) mod sets;
pub(super) mod slowlog;
pub(super) mod sort;
pub(super) mod sorted_set_ranges;
pub(super) mod sorted_set_unions;
pub(super) mod sorted_sets;
pub(super) mod stream_info;
pub(super) mod streams;
pub(super) mod strings;
pub(super) mod table;
#[cfg(test)]
mod tests;
pub(super) mod transactions;
