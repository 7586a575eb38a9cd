//! The clients that the simulation shares with the tests of real processes.

#![allow(dead_code, reason = "those tests use the rest")]

#[path = "../shards/clients.rs"]
pub mod clients;
#[path = "../shards/pacing.rs"]
pub mod pacing;
#[path = "../shards/promises.rs"]
pub mod promises;
#[path = "../shards/resp.rs"]
pub mod resp;
#[path = "../shards/support.rs"]
pub mod support;
#[path = "../shards/witnesses.rs"]
pub mod witnesses;
