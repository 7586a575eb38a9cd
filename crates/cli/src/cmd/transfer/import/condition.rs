//! Whether the source is in a condition to be read: it must not begin to evict keys, and a replica
//! must have what its primary has.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::source::{Link, Reply, Trouble};
use crate::{cmd::Failure, net::HostPort};

/// The shortest time between two looks at the source's `INFO`.
const CHECK_PERIOD: Duration = Duration::from_millis(20);
/// For how long a source that has evicted keys in the past is observed before its keys are read.
const OBSERVATION: Duration = Duration::from_secs(1);
/// How long a replica has to reach its primary's offset.
const CATCH_UP: Duration = Duration::from_secs(10);

/// The bounds for the bytes of the replies that the source holds at once. They count against its
/// `maxmemory`, so they get an eighth of its free memory.
const LEAST_REPLY_BYTES: usize = 64 * 1024;
const MOST_REPLY_BYTES: usize = 4 * 1024 * 1024;

/// What all connections of an import know about evictions.
#[derive(Debug, Default)]
pub(super) struct EvictionGuard {
    /// `--let-source-evict`
    pub(super) is_off: bool,
    /// The `evicted_keys` of each server before the import; `None` if it was evicting already.
    before: Mutex<BTreeMap<HostPort, Option<u64>>>,
}

impl EvictionGuard {
    pub(super) fn new(is_off: bool) -> Self {
        Self { is_off, ..Self::default() }
    }
}

/// What the last check of a server has found.
pub(super) struct Condition {
    checked: Option<Instant>,
    /// The memory that the server has left below its `maxmemory`.
    pub(super) free_bytes: usize,
    /// The most bytes of replies to ask for at once.
    pub(super) reply_bytes: usize,
    /// Why the server's data may be older than its primary's. Stays until it is taken.
    pub(super) stale: Option<String>,
}

impl Default for Condition {
    fn default() -> Self {
        Self {
            checked: None,
            free_bytes: usize::MAX,
            reply_bytes: MOST_REPLY_BYTES / 16,
            stale: None,
        }
    }
}

/// A server's count of its writes, at one moment.
#[derive(Clone, Copy)]
pub(super) struct WriteCount {
    /// A snapshot deducts the writes in it. Keys that expire do not count, but hash fields do.
    changes: u64,
    is_saving: bool,
    expired_fields: Option<u64>,
}

impl WriteCount {
    /// Whether a client has certainly written since an `earlier` count.
    pub(super) fn shows_write_since(self, earlier: Self) -> bool {
        // A snapshot that has begun since then has all earlier writes.
        let follows_snapshot = (1..earlier.changes).contains(&self.changes) && !earlier.is_saving;
        (self.changes > earlier.changes || follows_snapshot)
            && self.expired_fields == earlier.expired_fields
    }
}

/// The fields of `INFO`. There are none if the source refuses that command.
struct Info(HashMap<String, String>);

impl Info {
    fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    fn is_replica(&self) -> bool {
        matches!(self.text("role"), "slave" | "replica")
    }

    fn free_bytes(&self) -> Option<usize> {
        let free = match self.number("maxmemory")? {
            0 => u64::MAX,
            most => most.saturating_sub(self.number("used_memory")?),
        };
        Some(usize::try_from(free).unwrap_or(usize::MAX))
    }
}

impl Link {
    async fn info(&mut self) -> Result<Info, Trouble> {
        self.send(&[b"INFO"]);
        let Reply::Text(text) = self.reply().await? else { return Ok(Info(HashMap::new())) };
        let text = String::from_utf8_lossy(&text);
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Ok(Info(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }

    /// The count of the writes to this link's database, or with `of_all` to any. `None` if the
    /// server does not tell. A replica does not, because it counts expired keys as writes.
    pub(super) async fn write_count(
        &mut self,
        of_all: bool,
    ) -> Result<Option<WriteCount>, Trouble> {
        let info = self.info().await?;
        let mut databases = info.0.keys().filter_map(|name| name.strip_prefix("db")?.parse().ok());
        let is_shared = databases.any(|database: u32| database != self.source.address.database);
        let changes = info.number("rdb_changes_since_last_save");
        let changes = changes.filter(|_| !info.is_replica() && (of_all || !is_shared));
        let expired_fields = info.number("expired_subkeys").or(info.number("expired_fields"));
        let is_saving = info.number("rdb_bgsave_in_progress") != Some(0);
        Ok(changes.map(|changes| WriteCount { changes, is_saving, expired_fields }))
    }

    /// As [`Link::check_condition`], unless that has just been done.
    pub(super) async fn keep_checking(&mut self) -> Result<(), Trouble> {
        match self.condition.checked {
            Some(at) if at.elapsed() < CHECK_PERIOD => Ok(()),
            _ => self.check_condition().await,
        }
    }

    /// Updates [`Link::condition`].
    ///
    /// # Errors
    /// Also if the server has begun to evict keys.
    pub(super) async fn check_condition(&mut self) -> Result<(), Trouble> {
        let (info, server) = (self.info().await?, self.source.address.server.clone());
        if let Some(free) = info.free_bytes() {
            self.condition.free_bytes = free;
            self.condition.reply_bytes = (free / 8).clamp(LEAST_REPLY_BYTES, MOST_REPLY_BYTES);
        }
        if info.is_replica() && info.text("master_link_status") != "up" {
            self.condition.stale =
                Some(format!("the source {server} is a replica that is cut off from its primary"));
        }
        if let Some(evicted) = info.number("evicted_keys").filter(|_| !self.source.guard.is_off) {
            self.check_evictions(server, evicted).await?;
        }
        self.condition.checked = Some(Instant::now());
        Ok(())
    }

    async fn check_evictions(&mut self, server: HostPort, evicted: u64) -> Result<(), Trouble> {
        let known = self.source.guard.before.lock().get(&server).copied();
        let before = match known {
            Some(Some(before)) if evicted > before => {
                return Err(Failure::Source(format!(
                    "stopped, because the source {server} has begun to evict keys ({} so far); \
                     raise its maxmemory, or import from a replica, or add --let-source-evict. \
                     What was copied stays",
                    evicted - before
                ))
                .into());
            }
            // A restart of the server resets its counter.
            Some(before) => before.map(|_| evicted),
            None if evicted == 0 => Some(0),
            None => {
                sleep(OBSERVATION).await;
                self.info().await?.number("evicted_keys").filter(|now| *now == evicted)
            }
        };
        self.source.guard.before.lock().insert(server, before);
        Ok(())
    }

    /// If the server is a replica, waits until it has all writes that its primary has now. If that
    /// fails, its data count as stale.
    pub(super) async fn catch_up(&mut self) -> Result<(), Trouble> {
        let (info, server) = (self.info().await?, self.source.address.server.clone());
        if !info.is_replica() {
            if info.0.is_empty() && self.hello_has("replica").await? {
                self.condition.stale = Some(format!(
                    "the source {server} is a replica, and refuses INFO, which shows its lag"
                ));
            }
            return Ok(());
        }
        let deadline = Instant::now() + CATCH_UP;
        let Ok(Some(goal)) = timeout(CATCH_UP, self.offset_of_primary(info)).await else {
            self.condition.stale = Some(format!(
                "the source {server} is a replica, and its primary does not confirm that it has \
                 all writes"
            ));
            return Ok(());
        };
        while self.info().await?.number("slave_repl_offset").is_none_or(|own| own < goal) {
            if Instant::now() >= deadline {
                self.condition.stale =
                    Some(format!("the source {server} is a replica that lags behind its primary"));
                break;
            }
            sleep(CHECK_PERIOD).await;
        }
        Ok(())
    }

    /// The replication offset of the primary at the end of the chain that begins with a replica's
    /// `info`. `None` if a server is unreachable, or has another replication history.
    async fn offset_of_primary(&self, mut info: Info) -> Option<u64> {
        let history = info.text("master_replid").to_owned();
        while info.is_replica() {
            let (host, port) = (info.text("master_host"), info.text("master_port").parse().ok()?);
            let (server, own) = (HostPort { host: host.to_owned(), port }, &self.source);
            let primary = own.at(server, own.address.certified_name(host)).ok()?;
            info = primary.connect().await.ok()?.info().await.ok()?;
        }
        info.number("master_repl_offset").filter(|_| info.text("master_replid") == history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_neither_hides_later_writes_nor_passes_for_one() {
        let count = |changes, is_saving| WriteCount { changes, is_saving, expired_fields: None };
        let shows = |earlier, now| count(now, false).shows_write_since(earlier);
        assert_eq!([0, 3, 8, 9].map(|now| shows(count(8, false), now)), [false, true, false, true]);
        assert_eq!([0, 3, 8, 9].map(|now| shows(count(8, true), now)), [false, false, false, true]);
    }
}
