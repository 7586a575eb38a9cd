//! The busiest and the largest keys, as one node sees them.

use std::time::Duration;

use bytes::Bytes;

use super::{Client, ClientError, Endpoint, Header, retry::Kind};
use crate::proto::v1 as pb;

/// What one node has found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeySample {
    /// The node.
    pub header: Header,
    /// How often its clients have used any key.
    pub uses: u64,
    /// At most 256 keys, the busiest first. Their counts may be a little too low.
    pub busiest: Vec<BusyKey>,
    /// At most 100 keys of its shard, the largest first.
    pub largest: Vec<LargeKey>,
    /// The number of keys whose size it has looked at.
    pub examined: u64,
    /// Whether time ran out before the last key.
    pub is_incomplete: bool,
}

/// A key, and how often it was used.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BusyKey {
    /// The key.
    pub key: Bytes,
    /// By reads.
    pub reads: u64,
    /// By requests that may write.
    pub writes: u64,
}

/// A key and its size.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LargeKey {
    /// The key.
    pub key: Bytes,
    /// What it counts towards the max memory.
    pub bytes: u64,
    /// Its type, as Redis names it.
    pub type_name: String,
}

impl Client {
    /// Has one node count for up to 30 s which keys with a prefix its clients use. With `sizes`, it
    /// also finds the largest ones of its shard.
    ///
    /// # Errors
    /// If the role may not read the whole prefix, or the node refuses or cannot be reached.
    pub async fn sample_keys(
        &self,
        endpoint: &Endpoint,
        prefix: Bytes,
        time: Duration,
        sizes: bool,
    ) -> Result<KeySample, ClientError> {
        let duration_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let keyspace = self.keyspace.to_string();
        let request = pb::SampleKeysRequest { keyspace, prefix, duration_ms, sizes };
        let patient =
            self.with_timeout(time.saturating_add(self.timeout.max(Duration::from_secs(1))));
        let answer = patient.ask_one(endpoint, Kind::Read, request).await;
        let answer = answer.map_err(|error| error.naming(&self.keyspace))?;
        let busy = |pb::BusyKey { key, reads, writes }| BusyKey { key, reads, writes };
        let large =
            |pb::LargeKey { key, bytes, r#type }| LargeKey { key, bytes, type_name: r#type };
        Ok(KeySample {
            header: answer.header.into(),
            uses: answer.uses,
            busiest: answer.busiest.into_iter().map(busy).collect(),
            largest: answer.largest.into_iter().map(large).collect(),
            examined: answer.examined,
            is_incomplete: answer.incomplete,
        })
    }
}
