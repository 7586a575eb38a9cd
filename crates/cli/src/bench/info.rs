//! The reply to INFO, of Larder or of Redis.

use std::{collections::BTreeMap, time::Duration};

use crate::{client::Usage, state::PartitionSet};

/// The memory of a keyspace or a database on one shard.
#[derive(Debug, Clone, Copy)]
pub struct MemoryUse {
    /// The number of keys.
    pub keys: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The max memory in bytes; 0 for none.
    pub max_bytes: u64,
}

/// The fields of a reply, for a client of one database.
#[derive(Debug, Clone)]
pub struct Info {
    fields: BTreeMap<String, String>,
    database: u32,
}

impl Info {
    pub(super) fn parse(text: &str, database: u32) -> Self {
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Self { fields: fields.map(|(name, value)| (name.into(), value.into())).collect(), database }
    }

    /// A field.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }

    pub(super) fn count(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    /// A figure of the memory. In Larder, each database has its own.
    pub fn of_database(&self, name: &str) -> u64 {
        self.count(&format!("keyspace_{name}")).or_else(|| self.count(name)).unwrap_or(0)
    }

    /// The keys that share this memory: in Redis, those of all databases.
    pub fn keys_of_database(&self) -> u64 {
        let (own, is_larder) = (format!("db{}", self.database), self.is_larder());
        let keys = |(name, about): (&String, &String)| -> Option<u64> {
            let about = about.strip_prefix("keys=").filter(|_| !is_larder || *name == own)?;
            about.split(',').next()?.parse().ok()
        };
        self.fields.iter().filter_map(keys).sum()
    }

    /// Whether the server is a node of Larder.
    pub fn is_larder(&self) -> bool {
        self.text("larder_version").is_some()
    }

    /// The memory of the whole database.
    pub fn memory(&self) -> MemoryUse {
        let (bytes, max_bytes) = (self.of_database("used_memory"), self.of_database("maxmemory"));
        MemoryUse { keys: self.keys_of_database(), bytes, max_bytes }
    }

    /// The memory on each shard. Empty unless the database is a spread keyspace of Larder.
    pub fn memory_by_shard(&self) -> Vec<(PartitionSet, MemoryUse)> {
        let shard = |(name, about): (&String, &String)| {
            name.strip_prefix("keyspace_shard")?;
            let field = |name| about.split(',').find_map(|part| part.strip_prefix(name));
            let number = |name| field(name)?.parse().ok();
            let (bytes, max_bytes) = (number("used_memory=")?, number("maxmemory=")?);
            let partitions = field("partitions=")?.split(' ').flat_map(str::parse::<u8>).collect();
            Some((partitions, MemoryUse { keys: number("keys=")?, bytes, max_bytes }))
        };
        self.fields.iter().filter_map(shard).collect()
    }

    /// What the server has used. Redis runs its commands on one CPU.
    pub(super) fn usage(&self) -> Option<Usage> {
        let time = |name| Duration::try_from_secs_f64(self.text(name)?.parse().ok()?).ok();
        Some(Usage {
            cpu_time: time("used_cpu_user")? + time("used_cpu_sys")?,
            cpus: self.text("available_cpus").and_then(|cpus| cpus.parse().ok()).unwrap_or(1),
            syncs: self.count("log_syncs").unwrap_or(0),
            sync_time: Duration::from_micros(self.count("log_sync_usec").unwrap_or(0)),
            entries: self.count("proposed_entries").unwrap_or(0),
            commands: self.count("proposed_commands").unwrap_or(0),
        })
    }
}
