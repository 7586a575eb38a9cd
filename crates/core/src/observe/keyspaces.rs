//! Metrics of each keyspace, for Prometheus.
//!
//! Keyspaces come and go, so their metrics are not long-lived gauges. The node replaces all samples
//! at once before a scrape, and a dropped keyspace disappears.

use std::fmt;

use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};

/// The metrics of one keyspace.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct KeyspaceSample {
    /// The keyspace's name, used as the label `keyspace`.
    pub name: String,
    /// `larder_keyspace_keys`
    pub keys: u64,
    /// `larder_keyspace_bytes`
    pub bytes: u64,
    /// `larder_keyspace_cap_bytes`: the effective cap, or 0 without one.
    pub cap_bytes: u64,
    /// `larder_keyspace_evicts`: whether its policy evicts.
    pub evicts: bool,
    /// `larder_keyspace_unevictable_ratio`
    pub unevictable_ratio: f64,
    /// `larder_keyspace_evictions_total`
    pub evictions: u64,
    /// `larder_keyspace_queue_evictions_total`
    pub queue_evictions: u64,
    /// `larder_keyspace_expirations_total`
    pub expirations: u64,
    /// `larder_keyspace_hits_total`: hits on this node.
    pub hits: u64,
    /// `larder_keyspace_misses_total`: misses on this node.
    pub misses: u64,
}

/// The latest samples of all keyspaces.
#[derive(Debug, Default)]
pub struct KeyspaceSamples(Mutex<Vec<KeyspaceSample>>);

impl KeyspaceSamples {
    /// Replaces all samples.
    pub fn set(&self, samples: Vec<KeyspaceSample>) {
        *self.0.lock() = samples;
    }
}

/// A metric's name, help, type and value.
type Column = (&'static str, &'static str, MetricType, fn(&KeyspaceSample) -> u64);

const COLUMNS: [Column; 9] = [
    ("keyspace_keys", "Keys in the keyspace", MetricType::Gauge, |k| k.keys),
    (
        "keyspace_bytes",
        "Bytes of the keyspace that count towards its max memory",
        MetricType::Gauge,
        |k| k.bytes,
    ),
    (
        "keyspace_cap_bytes",
        "The effective max memory of the keyspace in bytes; 0: no limit",
        MetricType::Gauge,
        |k| k.cap_bytes,
    ),
    (
        "keyspace_evicts",
        "0 if the policy of the keyspace is noeviction, else 1",
        MetricType::Gauge,
        |k| k.evicts.into(),
    ),
    ("keyspace_evictions", "Keys evicted from the keyspace", MetricType::Counter, |k| k.evictions),
    (
        "keyspace_queue_evictions",
        "Lists, streams and sorted sets without a TTL that this node has evicted from the keyspace",
        MetricType::Counter,
        |k| k.queue_evictions,
    ),
    ("keyspace_expirations", "Keys in the keyspace that expired", MetricType::Counter, |k| {
        k.expirations
    }),
    ("keyspace_hits", "Reads served by this node that found their key", MetricType::Counter, |k| {
        k.hits
    }),
    ("keyspace_misses", "Reads served by this node that found no key", MetricType::Counter, |k| {
        k.misses
    }),
];

impl Collector for KeyspaceSamples {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let samples = self.0.lock();
        for (name, help, kind, value) in COLUMNS {
            let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
            for sample in samples.iter() {
                let labels = [("keyspace", sample.name.as_str())];
                let one = metric.encode_family(&labels)?;
                match kind {
                    MetricType::Counter => ConstCounter::new(value(sample)).encode(one)?,
                    _ => ConstGauge::new(value(sample)).encode(one)?,
                }
            }
        }
        let help = "The share of the max memory in keys that the eviction policy cannot evict";
        let mut metric = encoder.encode_descriptor(
            "keyspace_unevictable_ratio",
            help,
            None,
            MetricType::Gauge,
        )?;
        for sample in samples.iter() {
            let labels = [("keyspace", sample.name.as_str())];
            ConstGauge::new(sample.unevictable_ratio).encode(metric.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
