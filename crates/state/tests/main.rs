//! Tests of the replicated state through its public API: golden scripts, golden bytes, a model,
//! limits and damaged input.

// Clippy does not see these helper functions as test code.
#![allow(clippy::unwrap_used)]

mod aborts;
mod allocated;
mod attempts;
mod codec;
mod cost;
mod databases;
mod divided_eviction;
mod early_eviction;
mod elements;
mod eviction;
mod eviction_order;
mod expiring_fields;
mod flush;
mod golden;
mod hashes;
mod idle_watches;
mod joined;
mod large_values;
mod limits;
mod meter;
mod model;
mod moves;
mod packed;
mod page_costs;
mod pages;
mod patches;
mod read_sets;
mod relocate;
mod repeatable;
mod resident;
mod rewrites;
mod scripts;
mod shared_values;
mod snapshot;
mod spread;
mod spread_golden;
mod staged;
mod steps;
mod support;
mod tombstones;

/// As in the binary. `allocated` reads its counters.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
mod youth;
