//! Backups: one node writes the state of the whole cluster, as of one moment, to a client.
//!
//! # Flow
//! 1. [`Frontend::freeze`] takes frozen views of all keyspaces at once, after a linearizable read.
//!    So the backup has every write that was acknowledged before, and no half of a transaction.
//! 2. A thread encodes the views into a [`Scratch`] file on the node's disk, and drops them. That
//!    takes as long as a snapshot does, however slowly the client reads.
//! 3. `SpooledBackup::next` returns the bytes of the file as they are written.
//!
//! Without disk space, a backup has no file (`backup_stream`).
//!
//! # Limits
//! Frozen views keep the values that clients replace before the backup has written them. With a
//! memory limit, writes wait if these values take too much memory. Without one, the backup ends
//! with an error. The node drops the file once the client reads nothing for [`IDLE_TIMEOUT`], or
//! the disk space is needed. That also releases the backup's permit, so that another backup can
//! start.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::FileExt,
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::{
    admission::Permit,
    backup::{Head, KeyspaceHead, Lacking, NodeHead, Writer, key_parts},
    error::{Error, Result},
    memory::{self, Hold},
    planted::{self, Bug},
    raft::{DATE_TOLERANCE_MS, Replayed},
    service::{
        Consistency, Ctx,
        frontend::Frontend,
        queries::{FreezeAll, TypedAnswer},
    },
    state::{ENTRY_OVERHEAD_BYTES, PartitionMap, PartitionSet, ShardTable, View, is_database},
    store::ClusterId,
    threshold,
    time::UnixMillis,
};

/// How long a client may read nothing before its backup is aborted.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the node checks whether the disk needs the room.
pub(super) const ROUND: Duration = Duration::from_secs(1);
threshold! {
    /// The bytes that a client gets at a time.
    pub(super) const CHUNK_BYTES = 256 * 1024, at least 4096;
}
/// The nice value of the encoder thread, which yields to the threads that serve clients.
const NICENESS: i32 = 10;

/// A file for a copy of the data. No name leads to it, so it is gone once it is closed.
pub struct Scratch {
    /// The file, which is empty.
    pub file: File,
    /// Whether the node needs its room for something else.
    pub is_in_the_way: Box<dyn Fn() -> bool + Send + Sync>,
}

/// The state of the whole cluster at one moment.
pub struct FrozenState {
    /// What the backup says about itself.
    pub head: Head,
    views: Vec<View>,
    date_ahead_ms: i64,
    bytes: u64,
    /// Without a memory limit: the state's count of released bytes, which the views may keep alive,
    /// and the count at which the backup fails.
    released: Option<(watch::Receiver<u64>, u64)>,
    /// Whether the views share nothing with the state, so that writes cannot wait for them.
    pub(super) is_copy: bool,
}

impl Frontend {
    /// Freezes the state of the whole cluster. Without a memory limit, the views may keep
    /// `view_bytes` of replaced data in memory, or half the size of the state if that is more.
    ///
    /// With `lacking`, the backup will be joined with those of other shards. It then has only the
    /// partitions that `lacking` asks for, and its head names them.
    ///
    /// # Errors
    /// As [`Cache::read`](crate::service::Cache::read), and `PermissionDenied` for all but
    /// administrators.
    pub async fn freeze(
        &self,
        cluster_id: String,
        view_bytes: u64,
        lacking: Option<&Lacking>,
        ctx: Ctx,
    ) -> Result<FrozenState> {
        let released = self.cache.replica().released().filter(|_| memory::watermarks().is_none());
        let since = released.as_ref().map_or(0, |released| *released.borrow());
        let fresh = match planted::has(Bug::StaleBackup) {
            true => Consistency::Local { min_revision: 0, max_staleness: None },
            false => Consistency::Linearizable,
        };
        let TypedAnswer { revision, clock, found: (mut all, limits) } =
            self.query_with(FreezeAll {}, fresh, ctx).await?;
        let keys: u64 = all.iter().map(|(info, _)| info.keys).sum();
        if let Some(lacking) = lacking {
            let needed = all.into_iter().filter_map(|(info, view)| {
                let partitions = lacking.of(&info.name);
                (!partitions.is_empty()).then(|| (info, view.within(partitions)))
            });
            all = needed.collect();
        }
        let date_ahead_ms = self.date_ahead_ms();
        let partition_map = |id| self.sharded()?.partition_map(id);
        let keyspaces = all.iter().map(|(info, view)| KeyspaceHead {
            name: info.name.clone(),
            cap_bytes: info.cap,
            policy: info.policy.to_string(),
            shard: self.sharded().map_or(0, |router| router.number()),
            spread_over: 0,
            split_multi: partition_map(info.id).is_some_and(|map| map.splits_multi()),
            database: is_database(info.id),
            partitions: lacking.and(view.partitions()).map(|partitions| partitions.to_string()),
        });
        let head = Head {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            date_ms: self.ttl_clock(clock).0.saturating_add(date_ahead_ms),
            cluster_id,
            revision,
            keys,
            cap_bytes: limits.cap,
            keyspaces: keyspaces.collect(),
            ..Head::default()
        };
        let most = since.saturating_add(view_bytes.max(limits.bytes / 2));
        Ok(FrozenState {
            views: all.into_iter().map(|(_, view)| view).collect(),
            date_ahead_ms,
            bytes: limits.bytes.saturating_sub(head.keys * ENTRY_OVERHEAD_BYTES),
            released: released.map(|released| (released, most)),
            is_copy: false,
            head,
        })
    }
}

impl FrozenState {
    /// The data of one node. `is_copy` says that they were read from its disk.
    pub fn of_node(replayed: Replayed, is_copy: bool) -> Self {
        let Replayed { machine, name, cluster, complete_until, before_revision, date_ahead_ms } =
            replayed;
        let (all, limits, table) = (machine.owned_views(), machine.limits(), machine.shard_table());
        let keyspaces = all.iter().map(|(info, _)| {
            let map = machine.partition_map(info.id);
            KeyspaceHead {
                name: info.name.clone(),
                cap_bytes: info.cap,
                policy: info.policy.to_string(),
                shard: table.map_or(0, ShardTable::shard),
                spread_over: map.map_or(0, |map| spread_over(map)),
                split_multi: map.is_some_and(|map| map.splits_multi()),
                database: is_database(info.id),
                partitions: None,
            }
        });
        let date = |time: UnixMillis| time.0.saturating_add(date_ahead_ms);
        let shard = table.filter(|table| table.addresses().len() > 1).map(ShardTable::shard);
        let installation = table.and_then(ShardTable::installation);
        let head = Head {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            date_ms: date(machine.clock().max(complete_until)),
            cluster_id: installation.map_or(cluster, ClusterId).to_string(),
            revision: machine.revision(),
            keys: all.iter().map(|(info, _)| info.keys).sum(),
            cap_bytes: limits.cap,
            keyspaces: keyspaces.collect(),
            without_shards: Vec::new(),
            of_node: Some(NodeHead {
                name,
                shard,
                before_revision,
                complete_until_ms: date(complete_until) - DATE_TOLERANCE_MS,
            }),
        };
        Self {
            views: all.into_iter().map(|(_, view)| view).collect(),
            date_ahead_ms,
            bytes: limits.bytes.saturating_sub(head.keys * ENTRY_OVERHEAD_BYTES),
            released: None,
            is_copy,
            head,
        }
    }

    /// The bytes of all keys and values. The backup is hardly ever longer.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the backup, and calls `written` with its length after each part.
    ///
    /// # Errors
    /// `ResourceExhausted` if `out` fails, or the node needs the memory.
    pub fn write(self, out: impl Write, written: impl Fn(u64)) -> Result<()> {
        let mut writer = Writer::begin(out, &self.head).map_err(not_written)?;
        for (keyspace, view) in (0..).zip(self.views) {
            for part in key_parts(keyspace, view, self.date_ahead_ms) {
                if let Some((released, most)) = &self.released
                    && *released.borrow() > *most
                {
                    return Err(Error::ResourceExhausted(
                        "clients replaced more data during the backup than this node may keep in \
                         memory; make the backup again when fewer clients write, or through a node \
                         with a faster disk"
                            .into(),
                    ));
                }
                if self.is_copy && memory::is_short() {
                    return Err(no_room_for_copy());
                }
                writer.keys(&part).map_err(not_written)?;
                written(writer.written());
            }
        }
        written(writer.finish().map_err(not_written)?);
        Ok(())
    }
}

/// The value of [`KeyspaceHead::spread_over`].
pub fn spread_over(map: &PartitionMap) -> u32 {
    match map.pieces(PartitionSet::ALL).len() {
        ..=1 => 0,
        shards => shards as u32,
    }
}

/// The error of a node that cannot hold an earlier state beside the present one.
pub(in crate::service) fn no_room_for_copy() -> Error {
    Error::ResourceExhausted(
        "this node has no memory or disk space for its earlier data beside the present ones; read \
         its data directory on a larger host, with larder backup --from-dir"
            .into(),
    )
}

/// Starts the thread that encodes a backup.
pub(super) fn spawn_encoder(encode: impl FnOnce() + Send + 'static) -> Result<()> {
    let spawned = thread::Builder::new().name("backup".into()).spawn(|| {
        // If this fails, the thread keeps the normal priority.
        let _ = rustix::process::nice(NICENESS);
        encode();
    });
    spawned.map(drop).map_err(|error| {
        Error::Unavailable(format!("this node has no thread for a backup: {error}"))
    })
}

/// The error after that thread has panicked.
pub(super) fn encoder_failed() -> Error {
    Error::Unavailable(
        "the backup has failed in this node; its log says why; make the backup through another node"
            .into(),
    )
}

/// The error for a failed write of the file. `NotFound` means that the node has dropped the file.
fn not_written(error: io::Error) -> Error {
    let why = match error.kind() {
        io::ErrorKind::NotFound => return given_up(),
        io::ErrorKind::StorageFull => "is full".to_owned(),
        _ => format!("cannot be written ({error})"),
    };
    Error::ResourceExhausted(format!(
        "this node's disk {why}, and the node writes a backup there before it sends it; free disk \
         space, or make the backup through another node"
    ))
}

/// The error after the file has gone.
fn given_up() -> Error {
    Error::ResourceExhausted(format!(
        "this node aborted the backup, because the client read nothing for {} s or the node's disk \
         needed the space; make it again, and write it to a faster destination",
        IDLE_TIMEOUT.as_secs()
    ))
}

/// How much of the file is written.
#[derive(Debug, Clone, Default)]
struct Written {
    bytes: u64,
    /// Set when nothing follows.
    end: Option<Result<()>>,
}

/// A backup on its way to a client, through a file.
pub(super) struct SpooledBackup {
    /// The task `keep_file` owns the file, and may drop it at any time.
    file: Weak<File>,
    written: watch::Receiver<Written>,
    sent: u64,
    /// Counts the client's requests for more.
    taken: watch::Sender<u64>,
    shared_permit: BackupPermit,
}

/// The admission permit of a backup. It is released when the file or the client has gone, whichever
/// comes first.
type BackupPermit = Arc<Mutex<Option<Permit>>>;

fn free(shared_permit: &BackupPermit) {
    shared_permit.lock().take();
}

impl Drop for SpooledBackup {
    fn drop(&mut self) {
        free(&self.shared_permit);
    }
}

impl SpooledBackup {
    /// Starts to write the state into the file.
    ///
    /// # Errors
    /// `Unavailable` if there is no thread for it.
    pub(super) fn start(state: FrozenState, scratch: Scratch, permit: Permit) -> Result<Self> {
        let Scratch { file, is_in_the_way } = scratch;
        let kept = Arc::new(file);
        let file = Arc::downgrade(&kept);
        let (progress, written) = watch::channel(Written::default());
        let out = Out(file.clone());
        let encode = move || {
            let _hold = Hold::frozen();
            let written = |bytes| progress.send_modify(|written| written.bytes = bytes);
            let end = state.write(out, written);
            progress.send_modify(|written| written.end = Some(end));
        };
        spawn_encoder(encode)?;
        let (taken, takes) = watch::channel(0);
        let shared_permit = Arc::new(Mutex::new(Some(permit)));
        let task_permit = Arc::clone(&shared_permit);
        tokio::spawn(async move {
            keep_file(kept, takes, is_in_the_way).await;
            free(&task_permit);
        });
        Ok(Self { file, written, sent: 0, taken, shared_permit })
    }

    /// The next bytes, or `None` after the last ones.
    ///
    /// # Errors
    /// `ResourceExhausted` if the node has given the backup up.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            self.taken.send_modify(|count| *count += 1);
            let Written { bytes, end } = self.written.borrow_and_update().clone();
            if self.sent < bytes {
                return self.read(bytes - self.sent).await.map(Some);
            }
            if let Some(end) = end {
                return end.map(|()| None);
            }
            if self.written.changed().await.is_err() {
                return Err(encoder_failed());
            }
        }
    }

    async fn read(&mut self, left: u64) -> Result<Bytes> {
        let file = self.file.upgrade().ok_or_else(given_up)?;
        CHUNK_BYTES.note_if(|| left > CHUNK_BYTES.get() as u64);
        let (at, length) = (self.sent, left.min(CHUNK_BYTES.get() as u64) as usize);
        let read = move || {
            let mut chunk = vec![0; length];
            file.read_exact_at(&mut chunk, at).map(|()| chunk)
        };
        let read = tokio::task::spawn_blocking(read).await.unwrap_or_else(|e| Err(e.into()));
        let chunk = read.map_err(|error| {
            Error::Unavailable(format!(
                "this node cannot read what it has written of the backup: {error}; make the backup \
                 through another node"
            ))
        })?;
        self.sent += chunk.len() as u64;
        Ok(chunk.into())
    }
}

/// Keeps the file open while the client goes on reading, and the disk space is not needed. `takes`
/// changes with each request of the client.
async fn keep_file(
    file: Arc<File>,
    mut takes: watch::Receiver<u64>,
    is_in_the_way: Box<dyn Fn() -> bool + Send + Sync>,
) {
    let mut last = Instant::now();
    while last.elapsed() < IDLE_TIMEOUT && !is_in_the_way() {
        match timeout(ROUND, takes.changed()).await {
            Ok(Ok(())) => last = Instant::now(),
            // The client has gone.
            Ok(Err(_)) => break,
            Err(_) => {}
        }
    }
    drop(file);
}

/// Writes to the file until it has gone.
struct Out(Weak<File>);

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.upgrade() {
            Some(file) => (&*file).write(bytes),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        admission::{Admission, Limits},
        observe::Metrics,
    };

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_nothing_for_a_minute_keeps_no_place() {
        let admission = Admission::new(&Limits::default(), Arc::new(Metrics::new("test", [])));
        let start = || {
            let state = FrozenState {
                head: Head::default(),
                views: Vec::new(),
                date_ahead_ms: 0,
                bytes: 0,
                released: None,
                is_copy: false,
            };
            let file = tempfile::tempfile().unwrap();
            let scratch = Scratch { file, is_in_the_way: Box::new(|| false) };
            SpooledBackup::start(state, scratch, admission.backup()?)
        };
        let mut stalled = start().unwrap();
        assert!(start().is_err(), "a node makes one backup at a time");
        // Its thread must be done: while the test waits for a thread, the paused clock runs on, and
        // the minute of the next backup would pass, too.
        stalled.written.wait_for(|written| written.end.is_some()).await.unwrap();
        // The minute begins with the task that keeps the file.
        tokio::task::yield_now().await;
        tokio::time::advance(IDLE_TIMEOUT + ROUND).await;
        let next = loop {
            match start() {
                Ok(next) => break next,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        assert!(stalled.next().await.is_err(), "the file has gone");
        drop(stalled);
        assert!(start().is_err(), "the stalled client does not free another's place");
        drop(next);
        start().expect("the place is free at once");
    }
}
