//! The figures of a node's last hour, in memory, for the status page.
//!
//! # Flow
//! `service::sampler` adds a [`Sample`] every few seconds. The status page of any node asks for the
//! samples that it does not have yet ([`LastHour::since`]).
//!
//! # Format
//! [`Figures`] travel between nodes and to browsers as JSON. Fields may be added, but never
//! renamed. A sample is a list of numbers without names, because there are many: numbers may be
//! appended to it.
//!
//! # Invariants
//! - At most [`MAX_SAMPLES`] are kept: about 80 kB.
//! - Figures have names of keyspaces at most, never keys or values.

use std::{collections::VecDeque, fs, sync::LazyLock};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The time between two samples, in milliseconds. They are taken at its multiples, so that those of
/// all nodes are of the same times.
pub const SAMPLE_MS: i64 = 5_000;
/// How long a sample is kept, in milliseconds.
pub const KEPT_MS: i64 = 60 * 60 * 1000;
/// The most samples that are kept.
pub const MAX_SAMPLES: usize = (KEPT_MS / SAMPLE_MS) as usize;

/// What a node did between two times.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<u64>", into = "Vec<u64>")]
pub struct Sample {
    /// The wall clock at its end, in milliseconds since 1970.
    pub time_ms: u64,
    /// Its length.
    pub length_ms: u64,
    /// The number of reads.
    pub reads: u64,
    /// The number of writes.
    pub writes: u64,
    /// Requests that the node did not fulfil, although nothing was wrong with them.
    pub failures: u64,
    /// The 50th and the 99th percentile of the reads' latencies, in microseconds.
    pub read_us: [u64; 2],
    /// The 50th and the 99th percentile of the writes' latencies, in microseconds.
    pub write_us: [u64; 2],
    /// The Raft id of the leader that the node knew at the end; 0 if none.
    pub leader: u64,
}

impl From<Sample> for Vec<u64> {
    fn from(sample: Sample) -> Self {
        let Sample { time_ms, length_ms, reads, writes, failures, read_us, write_us, leader } =
            sample;
        let [read_p50, read_p99] = read_us;
        let [write_p50, write_p99] = write_us;
        vec![
            time_ms, length_ms, reads, writes, failures, read_p50, read_p99, write_p50, write_p99,
            leader,
        ]
    }
}

impl From<Vec<u64>> for Sample {
    /// Another release may send more numbers, or fewer.
    fn from(numbers: Vec<u64>) -> Self {
        let at = |index: usize| numbers.get(index).copied().unwrap_or_default();
        Self {
            time_ms: at(0),
            length_ms: at(1),
            reads: at(2),
            writes: at(3),
            failures: at(4),
            read_us: [at(5), at(6)],
            write_us: [at(7), at(8)],
            leader: at(9),
        }
    }
}

/// Hits and misses in a keyspace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyspaceReads {
    /// The keyspace's number.
    pub keyspace: u32,
    /// Reads that found their key.
    pub hits: u64,
    /// Reads that did not.
    pub misses: u64,
}

/// The open connections of clients, by protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Clients {
    /// Over gRPC.
    pub grpc: u64,
    /// Over the protocol of Redis.
    pub redis: u64,
}

/// A node's latest figures, and its samples.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Figures {
    /// The node's release.
    pub release: String,
    /// When the node started, in milliseconds since 1970.
    pub started_ms: i64,
    /// A random number of the node's process. Nodes of `larder dev` share one. 0 if unknown.
    pub process: u32,
    /// The port of its status page; 0 if unknown.
    pub http_port: u16,
    /// `None` if an earlier release does not tell.
    pub clients: Option<Clients>,
    /// Why the node is not ready: one sentence for each failed check.
    pub not_ready_because: Vec<String>,
    /// Number of keys.
    pub keys: u64,
    /// Counted bytes of keys and values.
    pub bytes: u64,
    /// The memory of the process, in bytes; 0 if the system does not tell.
    pub memory_bytes: u64,
    /// The node's memory limit in bytes; 0 for none.
    pub memory_limit_bytes: u64,
    /// Bytes of log and snapshots on disk.
    pub disk_bytes: u64,
    /// Free bytes on the disk with the data directory.
    pub disk_free_bytes: u64,
    /// Entries that are committed but not yet applied on this node.
    pub lag_entries: u64,
    /// How long ago a write may have been acknowledged that this node has not applied, in
    /// milliseconds. `None` if the node cannot tell.
    pub lag_ms: Option<u64>,
    /// Hits and misses since startup, by keyspace.
    pub reads: Vec<KeyspaceReads>,
    /// The samples, by ascending time.
    pub samples: Vec<Sample>,
}

/// The last hour of a node.
#[derive(Debug, Default)]
pub struct LastHour(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    /// Without samples.
    latest: Figures,
    samples: VecDeque<Sample>,
}

impl LastHour {
    /// Replaces the latest figures, and adds their samples. Drops the oldest ones beyond an hour.
    pub fn add(&self, mut figures: Figures) {
        let mut kept = self.0.lock();
        let fresh = std::mem::take(&mut figures.samples);
        kept.samples.extend(fresh);
        let surplus = kept.samples.len().saturating_sub(MAX_SAMPLES);
        kept.samples.drain(..surplus);
        kept.latest = figures;
    }

    /// The latest figures, and the samples that ended after a time. That may be none, for example
    /// if the wall clock was set back.
    pub fn since(&self, time_ms: u64) -> Figures {
        let kept = self.0.lock();
        let later = |sample: &&Sample| sample.time_ms > time_ms;
        let samples = kept.samples.iter().filter(later).copied().collect();
        Figures { samples, ..kept.latest.clone() }
    }

    /// The port of this node's status page; 0 if it is unknown.
    pub fn http_port(&self) -> u16 {
        self.0.lock().latest.http_port
    }
}

/// A random number that all nodes of this process share.
pub fn process_number() -> u32 {
    static NUMBER: LazyLock<u32> = LazyLock::new(|| uuid::Uuid::new_v4().as_fields().0.max(1));
    *NUMBER
}

/// The memory of this process, if the system tells.
pub fn resident_bytes() -> Option<u64> {
    proc_size("/proc/self/status", "VmRSS:")
}

/// The memory of the host, if the system tells.
pub fn host_memory_bytes() -> Option<u64> {
    proc_size("/proc/meminfo", "MemTotal:")
}

fn proc_size(file: &str, label: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(time_ms: u64) -> Figures {
        let sample = Sample { time_ms, length_ms: 5_000, reads: 7, ..Sample::default() };
        Figures { keys: time_ms, samples: vec![sample], ..Figures::default() }
    }

    #[test]
    fn an_hour_of_samples_is_kept() {
        let hour = LastHour::default();
        let last = 2 * MAX_SAMPLES as u64;
        (1..=last).for_each(|time| hour.add(figures(time)));
        let all = hour.since(0);
        assert_eq!((all.samples.len(), all.keys), (MAX_SAMPLES, last));
        assert_eq!(all.samples[0].time_ms, last - MAX_SAMPLES as u64 + 1);
        assert_eq!(hour.since(last - 1).samples.len(), 1);
        assert_eq!(hour.since(last).samples, []);
        assert!(serde_json::to_vec(&all).unwrap().len() < 100_000);
    }

    #[test]
    fn figures_of_other_releases_are_read() {
        let sent = Figures {
            lag_ms: Some(3),
            reads: vec![KeyspaceReads { keyspace: 1, hits: 2, misses: 3 }],
            samples: vec![Sample {
                time_ms: 1,
                length_ms: 2,
                reads: 3,
                writes: 4,
                failures: 5,
                read_us: [6, 7],
                write_us: [8, 9],
                leader: 10,
            }],
            ..figures(1)
        };
        let json = serde_json::to_string(&sent).unwrap();
        assert!(json.ends_with(r#""samples":[[1,2,3,4,5,6,7,8,9,10]]}"#), "{json}");
        assert_eq!(serde_json::from_str::<Figures>(&json).unwrap(), sent);
        let other = r#"{"keys":4,"later":{},"samples":[[1,2,3],[1,2,3,4,5,6,7,8,9,10,11,12]]}"#;
        let read: Figures = serde_json::from_str(other).unwrap();
        assert_eq!((read.keys, read.samples[0].reads, read.samples[1].leader), (4, 3, 10));
    }
}
