//! Takes the figures of this node every few seconds, for the status page.
//!
//! Everything is read from counters that exist anyway, so no request waits for it. The sizes of
//! files come from the disk. A disk that does not answer stops only this task.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::{
    observe::{
        Figures, KeyspaceReads, Latencies, Metrics, ReadCount, SAMPLE_MS, Sample, process_number,
        resident_bytes,
    },
    service::{ClusterView, ReadinessCheck},
    store::disk::DiskLimit,
    time::Clock,
};

/// What a node does and has.
pub struct Sampler {
    cluster: Arc<dyn ClusterView>,
    metrics: Arc<Metrics>,
    clock: Arc<dyn Clock>,
    data_dir: PathBuf,
    disk_limit: DiskLimit,
    http_port: u16,
    started_ms: i64,
    /// The counters at the end of the last sample.
    last: Totals,
}

/// Counters since startup.
struct Totals {
    at: Duration,
    reads: Latencies,
    writes: Latencies,
    failures: u64,
}

impl Totals {
    fn now(metrics: &Metrics, clock: &dyn Clock) -> Self {
        let (reads, writes, failures) = metrics.traffic.so_far();
        Self { at: clock.monotonic(), reads, writes, failures }
    }
}

impl Sampler {
    /// Samples a node that starts now. The figures go to [`Metrics::last_hour`].
    pub fn new(
        cluster: Arc<dyn ClusterView>,
        metrics: Arc<Metrics>,
        clock: Arc<dyn Clock>,
        data_dir: PathBuf,
        disk_limit: DiskLimit,
        http_port: u16,
    ) -> Self {
        let (started_ms, last) = (clock.wall().0, Totals::now(&metrics, &*clock));
        Self { cluster, metrics, clock, data_dir, disk_limit, http_port, started_ms, last }
    }

    /// Runs until the task is aborted.
    pub async fn run(mut self) {
        // The first figures have no sample.
        let mut samples = false;
        loop {
            let sampled = tokio::task::spawn_blocking(move || {
                let sample = samples.then(|| self.sample());
                self.metrics.last_hour.add(self.figures(sample));
                self
            });
            match sampled.await {
                Ok(sampler) => self = sampler,
                Err(error) => {
                    return tracing::warn!(%error, "the status page gets no more statistics");
                }
            }
            tokio::time::sleep(pause(self.clock.wall().0)).await;
            samples = true;
        }
    }

    /// What happened since the last sample.
    fn sample(&mut self) -> Sample {
        let now = Totals::now(&self.metrics, &*self.clock);
        let last = std::mem::replace(&mut self.last, now);
        let (reads, writes) =
            (self.last.reads.since(&last.reads), self.last.writes.since(&last.writes));
        let percentiles = |latencies: &Latencies| [50, 99].map(|p| latencies.percentile_us(p));
        Sample {
            time_ms: u64::try_from(self.clock.wall().0).unwrap_or_default(),
            length_ms: (self.last.at.saturating_sub(last.at)).as_millis() as u64,
            reads: reads.count(),
            writes: writes.count(),
            failures: self.last.failures - last.failures,
            read_us: percentiles(&reads),
            write_us: percentiles(&writes),
            leader: self.cluster.present_leader().ok().flatten().map_or(0, |leader| leader.id),
        }
    }

    /// What the node has now.
    fn figures(&self, sample: Option<Sample>) -> Figures {
        let status = self.cluster.status();
        let raft = &status.raft;
        let failing = |check: ReadinessCheck| check.failing;
        let reads = self.metrics.reads.all().into_iter();
        Figures {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            started_ms: self.started_ms,
            process: process_number(),
            http_port: self.http_port,
            clients: Some(self.metrics.clients()),
            not_ready_because: status.checks.into_iter().filter_map(failing).collect(),
            keys: status.keys,
            bytes: status.bytes,
            memory_bytes: resident_bytes().unwrap_or_default(),
            memory_limit_bytes: status.memory_limit_bytes,
            disk_bytes: status.disk_bytes,
            disk_free_bytes: self.disk_limit.free_bytes(&self.data_dir).unwrap_or_default(),
            lag_entries: raft.committed_index.saturating_sub(raft.applied_index),
            lag_ms: status.staleness.map(|age| age.as_millis() as u64),
            reads: reads
                .map(|(keyspace, ReadCount { hits, misses, .. })| KeyspaceReads {
                    keyspace,
                    hits,
                    misses,
                })
                .collect(),
            samples: sample.into_iter().collect(),
        }
    }
}

/// The time until the next sample. A timer may end a little early, which does not count as one.
fn pause(wall_ms: i64) -> Duration {
    let left = SAMPLE_MS - wall_ms.rem_euclid(SAMPLE_MS);
    let pause = if left < SAMPLE_MS / 10 { left + SAMPLE_MS } else { left };
    Duration::from_millis(pause.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_end_at_the_same_times_on_all_nodes() {
        let at = |wall_ms| wall_ms + pause(wall_ms).as_millis() as i64;
        assert_eq!([at(10_000), at(10_001), at(14_000)], [15_000; 3]);
        assert_eq!([at(14_999), at(-3)], [20_000, 5_000], "early timers");
    }
}
