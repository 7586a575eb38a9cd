//! The clients that the simulation shares with the tests of real processes.

#![allow(dead_code, reason = "those tests use the rest")]

#[path = "../system/shards/clients.rs"]
pub mod clients;
#[path = "../system/shards/departing.rs"]
pub mod departing;
#[path = "../system/shards/pacing.rs"]
pub mod pacing;
#[path = "../system/shards/promises.rs"]
pub mod promises;
#[path = "../system/shards/resp.rs"]
pub mod resp;
#[path = "../system/shards/support.rs"]
pub mod support;
#[path = "../system/shards/witnesses.rs"]
pub mod witnesses;
