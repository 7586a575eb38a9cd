//! What an operator sees of a node: metrics and log lines.
//!
//! This is layer 0. Every higher layer may count, log and report here.
//!
//! * [`Metrics`]: the metrics of one node (a process may run several), with typed handles that cost
//!   an atomic addition on the hot path;
//! * [`Exposition`]: the formats in which scrapers get them;
//! * [`Reads`]: hits and misses by keyspace, which the API also reports for the whole cluster;
//! * [`KeyspaceSamples`]: the metrics of each keyspace in a scrape;
//! * [`ShardSamples`]: those of shards and moves, if there are several shards;
//! * [`Traffic`] and [`LastHour`]: latencies, and an hour of figures, for the status page;
//! * [`SlowLog`]: the latest requests that took long;
//! * [`StepSpans`] and [`Parents`]: the spans of requests, for OpenTelemetry;
//! * [`tracing`]: level and format of the log on standard error.
//!
//! The HTTP endpoints are in `api`. It refreshes the Raft gauges from the node's status at each
//! scrape, so no other code has to keep them current.

mod exposition;
mod key_samples;
mod keyspaces;
mod last_hour;
mod lease_reads;
mod metrics;
mod output;
mod reads;
mod redis;
mod shards;
mod slow_log;
mod spans;
pub mod tracing;
mod traffic;
mod usage;

pub use exposition::Exposition;
pub use key_samples::{KeySamples, MAX_KEY_SAMPLES};
pub use keyspaces::{KeyspaceSample, KeyspaceSamples};
pub use last_hour::{
    Clients, Figures, KEPT_MS, KeyspaceReads, LastHour, MAX_SAMPLES, SAMPLE_MS, Sample,
    host_memory_bytes, process_number, resident_bytes,
};
pub use lease_reads::{LeaseRead, LeaseReads};
pub use metrics::{
    Denial, Limit, LogSync, Metrics, OpenConnection, RaftGauges, RequestKind, RequestMethod,
    SnapshotKind, StateGauges,
};
pub use reads::{ReadCount, Reads};
pub use redis::{RedisRoute, RedisTraffic};
pub use shards::{MoveSample, ShardSamples, ShardsSample};
pub use slow_log::{SlowEntry, SlowLog, SlowRequest};
pub use spans::{Parents, StepSpans, step};
pub use traffic::{Latencies, Traffic};
pub use usage::{cpu_time, cpus};
