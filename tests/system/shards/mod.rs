//! Installations of several shards as real processes, judged by what clients see. Every node takes
//! every request, keyspaces move while they are used, and shards fail. There is one file for each
//! topic. A shard has one node unless the test needs more.
//!
//! `tests/models/shard` explores the rules by which a keyspace changes its owner.

mod advice;
mod atomic_reads;
mod backup;
mod bench;
pub mod clients;
mod commands;
mod credentials;
mod databases;
mod declared;
mod departing;
mod departures;
mod drains;
mod growth;
mod grpc;
mod histories;
mod hotkeys;
mod interrupted;
mod large_bursts;
mod large_replies;
mod losses;
mod lost_replies;
mod message_log;
mod message_order;
mod misuse;
mod moves;
mod names;
mod nearest;
mod notifications;
mod numbered;
mod outages;
mod output;
mod pacing;
#[cfg(debug_assertions)]
mod planted;
pub mod promises;
mod propagation;
mod protection;
mod reads;
mod redis;
mod redis_applications;
mod redis_moves;
mod replaced;
mod rescue;
pub mod resp;
mod rig;
mod sessions;
mod slow_pops;
mod spread_changes;
mod spread_cluster;
mod spread_control;
mod spread_histories;
mod spread_proxy;
mod spread_zones;
mod stale_address;
pub mod support;
mod takeover;
mod watch;
mod wiped;
pub mod witnesses;
