//! Reads and writes values. Nothing here knows a node, a client or the table of commands.
//!
//! - `operations` has what a command asks of the service. `date` converts its absolute times.
//! - Collections: `elements`, `scores`, and `combine` for unions and intersections.
//! - Streams: `stream_entries`, `stream_metadata`, and `consumer_group` with its `pending` entries
//!   and `group_reads`.
//! - Formats: `decimal`, `geohash`, `pattern`, and `rdb` for dumps.

pub(super) mod combine;
pub(super) mod consumer_group;
pub(super) mod date;
pub(super) mod decimal;
pub(super) mod elements;
pub(super) mod geohash;
pub(super) mod group_reads;
pub(super) mod operations;
pub(super) mod pattern;
pub(super) mod pending;
pub(super) mod rdb;
pub(super) mod scores;
pub(super) mod stream_entries;
pub(super) mod stream_metadata;
