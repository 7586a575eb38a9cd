//! The reply to INFO, of Larder or of Redis.

use std::{collections::BTreeMap, time::Duration};

use crate::client::Usage;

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
        let (own, is_larder) =
            (format!("db{}", self.database), self.text("larder_version").is_some());
        let keys = |(name, about): (&String, &String)| -> Option<u64> {
            let about = about.strip_prefix("keys=").filter(|_| !is_larder || *name == own)?;
            about.split(',').next()?.parse().ok()
        };
        self.fields.iter().filter_map(keys).sum()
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
