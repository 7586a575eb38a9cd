//! The load harness: drives a key-value service with a defined workload and reports the results.
//!
//! It measures Larder and, through `benches/compare`, other systems. Only the small [`Target`]
//! trait differs between systems. Workload, pacing, histograms and report are shared, so the
//! comparison is fair.
//!
//! # Flow
//! [`connect`] opens the connections ([`LarderTarget`]) and keeps them on the leaders.
//! [`Routed`] sends each operation to the owner of its key.
//! [`RedisTarget`] sends the same operations in the Redis protocol. [`run`]
//! preloads the keys to read, starts the clients, and discards the results of the warm-up. It
//! reports [`Progress`] each second, waits for the operations in flight, and returns a [`Report`],
//! which can also draw a chart. [`Servers`] adds what the servers have used, and [`Search`] finds
//! the highest rate for a latency.
//!
//! # Two loops
//! * **closed** ([`Pacing::Closed`]): each client waits for an answer before it sends the next
//!   request; on a pipeline, it keeps `depth` operations in flight. This measures throughput. Its
//!   latencies are too optimistic, because a stalled server also stalls the clients.
//! * **open** ([`Pacing::Open`]): operations are due at a steady rate. Latency counts from the time
//!   when an operation was *due*, so a stall counts for every operation that it delays (no
//!   "coordinated omission"). Operations in flight are limited; beyond the limit, an operation is
//!   not sent and counts as the error `overload`, with the timeout as its latency.
//!
//! # Invariants
//! * The operations of client *c* depend only on the workload, the seed and *c* ([`Stream`]).
//! * Each operation allocates only its request. Keys and values are slices of two prepared buffers,
//!   because on a small machine the harness takes CPU from the server that it measures.
//! * Each operation is counted once: as a success, or as one error. Both count in the latencies.
//!
//! Not here: starting servers (`benches/compare`), and the flags (`cmd`). Only writes in
//! [`Sessions`] are retried. Any other failed operation counts as an error.

mod grpc;
mod info;
mod larder;
mod leader;
mod load;
mod redis;
mod report;
mod routed;
mod search;
mod servers;
mod session;
mod stats;
pub mod svg;
mod target;
mod timeline;
mod workload;

pub use self::{
    grpc::{GrpcConnection, GrpcMethod, GrpcStream},
    info::{Info, MemoryUse},
    larder::{
        Connected, LarderOptions, LarderTarget, ReadConsistency, Sessions, ShardTarget, connect,
    },
    load::{drive, drive_until, load, load_reporting, run},
    redis::{RedisLogin, RedisTarget},
    report::{Latency, Progress, Report},
    routed::{Routed, Routes},
    search::{Search, Trial},
    servers::{Bottleneck, NodeLoad, Probe, Reading, Servers},
    target::{ErrorKind, Pipe, Target},
    timeline::Point,
    workload::{Distribution, Mode, Operation, Other, Source, Stream, Workload, WorkloadKind},
};
pub use crate::net::redis_request;

use std::time::Duration;

use serde::Serialize;

use crate::error::{Error, Result};

/// The most clients of one run. Each is a task with its own histograms.
pub const MAX_CLIENTS: usize = 65_536;

/// The highest rate of an open loop, in operations per second. One pacing thread cannot keep up
/// with more.
pub const MAX_RATE: f64 = 1_000_000.0;

/// Settings of a run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Options {
    /// The target's description for the report, for example `larder at 127.0.0.1:7400`.
    pub target: String,
    /// The operations.
    pub workload: Workload,
    /// When to send them.
    pub pacing: Pacing,
    /// Number of independent clients, 1 to [`MAX_CLIENTS`].
    pub clients: usize,
    /// Time to run before measuring.
    #[serde(serialize_with = "seconds")]
    pub warm_up: Duration,
    /// Time to measure; more than zero.
    #[serde(serialize_with = "seconds")]
    pub duration: Duration,
    /// Time limit of an operation, which the target enforces. After the run, the harness waits this
    /// long and one more second, then counts missing answers as the error `timeout`.
    #[serde(serialize_with = "seconds")]
    pub timeout: Duration,
}

/// When operations are sent.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(tag = "loop", rename_all = "snake_case")]
pub enum Pacing {
    /// Each client sends its next operation when the last one is answered.
    Closed,
    /// Operations are due at a steady rate.
    Open {
        /// Operations per second over all clients (for batches, requests per second): more than 0,
        /// at most [`MAX_RATE`].
        rate: f64,
        /// The most operations in flight over all clients, at least 1.
        max_in_flight: usize,
    },
}

impl Options {
    /// Checks every limit.
    ///
    /// # Errors
    /// [`Error::Invalid`], which names the limit.
    pub fn validate(&self) -> Result<()> {
        self.workload.validate()?;
        if self.clients == 0 || self.clients > MAX_CLIENTS {
            return Err(Error::Invalid(format!(
                "clients must be 1 to {MAX_CLIENTS}, not {}",
                self.clients
            )));
        }
        if self.duration.is_zero() {
            return Err(Error::Invalid(
                "the duration must be more than zero, for example 10s".into(),
            ));
        }
        match self.pacing {
            Pacing::Closed => Ok(()),
            Pacing::Open { .. } if matches!(self.workload.mode, Mode::Pipeline { .. }) => {
                Err(Error::Invalid(
                    "a pipeline supports only the closed loop; leave the rate out".into(),
                ))
            }
            // Written so that NaN is rejected too.
            Pacing::Open { rate, .. } if !(rate > 0.0 && rate <= MAX_RATE) => Err(Error::Invalid(
                format!("the rate must be above 0 and at most {MAX_RATE} per second, not {rate}"),
            )),
            Pacing::Open { max_in_flight: 0, .. } => {
                Err(Error::Invalid("at least one operation must be allowed in flight".into()))
            }
            Pacing::Open { .. } => Ok(()),
        }
    }
}

fn seconds<S: serde::Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(duration.as_secs_f64())
}
