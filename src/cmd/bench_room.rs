//! Whether the keys of `larder bench` fit beside the keys that are there.

use super::{Failure, output::count};
use crate::{
    bench::{RedisTarget, Workload},
    client::{Applied, Client, Policy},
    state::{DEFAULT_KEYSPACE_NAME, ENTRY_OVERHEAD_BYTES},
};

/// The keyspace or the database that a run writes to.
#[derive(Debug, Default)]
pub(super) struct Room {
    /// The keys that a run could evict.
    keys: u64,
    bytes: u64,
    /// 0 for none.
    cap: u64,
}

impl Room {
    pub(super) async fn of_keyspace(client: &Client) -> Result<Self, Failure> {
        let mut all = client.keyspaces().await?.keyspaces.into_iter();
        let found = all.find(|one| one.name == DEFAULT_KEYSPACE_NAME);
        let evicting = found.filter(|one| one.policy != Some(Policy::NoEviction));
        Ok(evicting.map_or_else(Self::default, |one| Self {
            keys: one.keys,
            bytes: one.bytes,
            cap: one.effective_cap_bytes,
        }))
    }

    pub(super) async fn of_redis(connections: &[RedisTarget]) -> Result<Self, Failure> {
        let Some(connection) = connections.first() else { return Ok(Self::default()) };
        let info = connection.ask(&[b"INFO"]).await.map_err(|kind| {
            refusal(format!("the server's free memory is unknown, because INFO failed ({kind})"))
        })?;
        Ok(Self::of_info(&String::from_utf8_lossy(&info)))
    }

    /// Redis evicts the keys of all databases.
    fn of_info(info: &str) -> Self {
        let fields = || info.lines().filter_map(|line| line.split_once(':'));
        let field = |name: &str| fields().find(|field| field.0 == name).map(|field| field.1);
        // In Larder, each database has its own memory.
        let number = |name: &str| {
            let text = field(&format!("keyspace_{name}")).or_else(|| field(name));
            text.and_then(|text| text.parse().ok()).unwrap_or(0)
        };
        if field("maxmemory_policy") == Some("noeviction") {
            return Self::default();
        }
        let keys = |(_, about): (&str, &str)| -> Option<u64> {
            about.strip_prefix("keys=")?.split(',').next()?.parse().ok()
        };
        let keys = fields().filter_map(keys).sum();
        Self { keys, bytes: number("used_memory"), cap: number("maxmemory") }
    }

    /// Fails if the keys of a workload could evict others.
    pub(super) fn check(&self, workload: &Workload) -> Result<(), Failure> {
        let each = (workload.key(0).len() + workload.value_bytes) as u64 + ENTRY_OVERHEAD_BYTES;
        let (needed, free) = (workload.keys * each, self.cap.saturating_sub(self.bytes));
        if self.keys == 0 || self.cap == 0 || needed <= free {
            return Ok(());
        }
        Err(refusal(format!(
            "the keys of this run take {needed} bytes, and {free} are free beside {} of others; \
             use at most --keys {}",
            count(self.keys, "key"),
            free / each
        )))
    }
}

fn refusal(why: String) -> Failure {
    let message = format!("nothing was written: {why}. To run and evict other keys, add --evict");
    Failure::Unmet { message, applied: Applied::No }
}
