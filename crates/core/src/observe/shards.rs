//! Metrics of shards and of moves between them, for Prometheus.
//!
//! The node replaces all samples before a scrape. With one shard there are none, and the metrics of
//! a move exist only during it.

use std::fmt;

use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
};

/// The shards, as one node knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardsSample {
    /// `larder_shard`: the number of the node's shard.
    pub own: u32,
    /// `larder_shard_up`: the number of each shard, and whether it answers and has no problem.
    pub up: Vec<(u32, bool)>,
    /// The moves in progress.
    pub moves: Vec<MoveSample>,
}

/// The metrics of one move.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MoveSample {
    /// The keyspace's name, used as the label `keyspace`.
    pub keyspace: String,
    /// `larder_keyspace_move_waiting`
    pub waiting: bool,
    /// `larder_keyspace_move_frozen`
    pub frozen: bool,
    /// `larder_keyspace_move_copied_bytes`
    pub copied_bytes: u64,
}

/// The latest sample of the shards.
#[derive(Debug, Default)]
pub struct ShardSamples(Mutex<Option<ShardsSample>>);

impl ShardSamples {
    /// Replaces the sample; `None` for one shard.
    pub fn set(&self, sample: Option<ShardsSample>) {
        *self.0.lock() = sample;
    }
}

/// A metric's name, help and value.
type Column = (&'static str, &'static str, fn(&MoveSample) -> u64);

const MOVE_COLUMNS: [Column; 3] = [
    ("keyspace_move_waiting", "1 while the move of the keyspace is stalled", |m| m.waiting.into()),
    ("keyspace_move_frozen", "1 while requests wait for the end of the move", |m| m.frozen.into()),
    ("keyspace_move_copied_bytes", "Bytes of the keyspace copied to the target shard", |m| {
        m.copied_bytes
    }),
];

impl Collector for ShardSamples {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let sample = self.0.lock();
        let Some(ShardsSample { own, up, moves }) = &*sample else { return Ok(()) };
        let help = "The number of this node's shard";
        let metric = encoder.encode_descriptor("shard", help, None, MetricType::Gauge)?;
        ConstGauge::new(u64::from(*own)).encode(metric)?;
        let help = "1 if this node reaches the shard and the shard has no problem";
        let mut metric = encoder.encode_descriptor("shard_up", help, None, MetricType::Gauge)?;
        for (shard, is_up) in up {
            let labels = [("shard", shard.to_string())];
            ConstGauge::new(u64::from(*is_up)).encode(metric.encode_family(&labels)?)?;
        }
        for (name, help, value) in MOVE_COLUMNS {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for sample in moves {
                let labels = [("keyspace", sample.keyspace.as_str())];
                ConstGauge::new(value(sample)).encode(metric.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::Metrics;

    #[test]
    fn only_several_shards_have_metrics() {
        let metrics = Metrics::new("test", []);
        assert!(!metrics.encode().contains("larder_shard"));
        let moving =
            MoveSample { keyspace: "a".into(), waiting: true, frozen: false, copied_bytes: 7 };
        let up = vec![(0, true), (1, false)];
        metrics.shards.set(Some(ShardsSample { own: 1, up, moves: vec![moving] }));
        let text = metrics.encode();
        for line in [
            "larder_shard 1",
            r#"larder_shard_up{shard="0"} 1"#,
            r#"larder_shard_up{shard="1"} 0"#,
            r#"larder_keyspace_move_waiting{keyspace="a"} 1"#,
            r#"larder_keyspace_move_frozen{keyspace="a"} 0"#,
            r#"larder_keyspace_move_copied_bytes{keyspace="a"} 7"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }
}
