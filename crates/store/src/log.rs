//! The Raft log, the vote and the committed index: durable, ordered, and synced by group commit.
//!
//! The consensus library appends without waiting. [`Log::append`] makes entries readable at once
//! and calls back when they are on stable storage.
//!
//! # Flow
//!
//! ```text
//! append, save_vote, truncate_after, purge, save_committed
//!    | update the state that readers see (`memory`), then queue the operation (`queue`)
//!    v
//! writer thread (`writer`): takes all queued operations -> one write, one fdatasync (`appender`)
//!    |                                                  -> callbacks, in order
//!    v
//! mark thread (below): writes the mark (`mark`) within 100 ms; checks the free space
//! ```
//!
//! Segment files hold the entries (`segment` defines the format, `segments` finds entries). A purge
//! releases whole segments, whose files are reused (`spares`). The *mark* is a small file that
//! records which entries were synced. A start reads the whole log and compares it with the mark
//! (`recover`).
//!
//! [`Log`] also reports the free space and the hangs of the disk, which its threads watch.
//!
//! # Invariants
//!
//! - Callbacks run in the order of the calls. When a callback reports `Ok`, its operation and all
//!   earlier ones are on stable storage.
//! - The vote is written only after every earlier append is synced.
//! - The log has no holes: entries are appended in index order, truncated at the end and purged at
//!   the front.
//! - The mark is updated durably before any entry that it covers is removed.
//! - After an error, every operation fails until the directory is opened again.
//!
//! # What is not here
//!
//! The meaning of entries, and the consensus library: `raft` has an adapter for it.

mod appender;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod mark;
mod memory;
mod queue;
mod reader;
mod recover;
mod segment;
mod segments;
mod spares;
#[cfg(test)]
pub(crate) mod tests;
mod types;
mod writer;

use std::{
    fmt,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use uuid::Uuid;

use self::{
    mark::{MARK_EVERY, Marker, Owner, VoteFile},
    memory::{Memory, ReadLimit, cost},
    queue::{Failure, Op, Queue, Shared},
    recover::Opened,
    writer::Writer,
};
use super::{
    disk::{SpacePolicy, SpaceWatch},
    error::StoreError,
    files,
    layout::{self, Format, Stage},
};

pub use self::reader::LogReader;
pub use self::types::{
    Done, LogOptions, MAX_PAYLOAD_BYTES, OnSync, Position, Record, Recovered, SyncReport,
    VoteRecord,
};

/// A handle to the log. Clones share it. [`Log::close`] closes the log, and so does dropping the
/// last handle.
#[derive(Clone)]
pub struct Log {
    inner: Arc<Inner>,
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("dir", &self.inner.dir).finish_non_exhaustive()
    }
}

struct Inner {
    dir: PathBuf,
    shared: Arc<Shared>,
    max_bytes: u64,
    threads: Mutex<Option<Threads>>,
}

struct Threads {
    writer: JoinHandle<()>,
    mark: JoinHandle<()>,
    spares: JoinHandle<()>,
    stop: Arc<Stop>,
    /// The log's directory, locked.
    lock: File,
}

impl Log {
    /// Opens the log of a data directory, or creates it in a directory that never had one.
    ///
    /// # Errors
    /// The log is in use, has a newer format, belongs to another incarnation, is damaged, or lacks
    /// entries that were synced. Lost data is always an error and never reported as an empty log.
    pub fn open(options: LogOptions) -> Result<(Self, Recovered), StoreError> {
        let LogOptions { dir, incarnation, group, syncer, .. } = &options;
        let owner = Owner { incarnation: *incarnation, group: *group };
        let fresh = prepare(dir, *incarnation)?;
        let (log_dir, vote_path, mark_path) =
            (layout::log(dir), layout::vote(dir), layout::mark(dir));
        if fresh {
            files::create_dir(&log_dir)?;
        }
        let lock = File::open(&log_dir).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                let why = "the directory holds a log".into();
                StoreError::Missing { path: log_dir.clone(), why }
            }
            _ => StoreError::io("open", &log_dir)(error),
        })?;
        files::lock(&lock, &log_dir, dir)?;
        let (vote_file, vote, marker);
        if fresh {
            (vote_file, vote) = (VoteFile::create(&vote_path, owner, syncer.clone())?, None);
            marker = Marker::create(&mark_path, owner, syncer.clone())?;
            Format { stage: Stage::Ready, incarnation: *incarnation }.write(dir)?;
        } else {
            (vote_file, vote) = VoteFile::open(&vote_path, owner, syncer.clone())?;
            marker = Marker::open(&mark_path, owner, syncer.clone())?;
        }
        let Opened { mut memory, appender, segments, spares } =
            recover::open(&log_dir, owner, &marker, &options)?;
        memory.vote = vote;
        let recovered = Recovered {
            vote,
            purged: memory.purged,
            last: memory.last,
            committed: memory.committed,
        };
        let total = options.disk_bytes()?;
        let space = options.space.unwrap_or_else(|| SpacePolicy::for_disk(total));
        let probe = options.space_probe.clone().unwrap_or_else(|| options.disk_limit.probe());
        let shared = Arc::new(Shared {
            queue: Queue::new(options.waiting_bytes),
            on_wait: options.on_wait,
            memory: Mutex::new(memory),
            marker,
            space: SpaceWatch::new(dir, space, probe),
            segments,
            spares,
            work: options.disk_work.clone(),
        });
        let (clock, on_sync) = (options.clock.clone(), options.on_sync.clone());
        let writer = Writer::new(shared.clone(), appender, vote_file, clock, on_sync);
        let threads = Threads::start(&shared, writer, lock)
            .map_err(StoreError::io("start the threads of", dir))?;
        let threads = Mutex::new(Some(threads));
        let inner = Inner { dir: dir.clone(), shared, max_bytes: total / 4, threads };
        Ok((Self { inner: Arc::new(inner) }, recovered))
    }

    /// Appends entries. They are readable when this returns `Ok`. `done` is called once they and
    /// all earlier operations are on stable storage.
    ///
    /// Blocks while the writer has a backlog of [`LogOptions::waiting_bytes`] or 16,384 appends.
    /// The writer depends only on the disk, so this cannot deadlock as long as no callback blocks.
    ///
    /// # Errors
    /// If the log has failed or is closed, or an entry is too large or out of order: the first
    /// index must follow the last one, unless the log never had an entry, and terms must not
    /// decrease. The log is unchanged then, and `done` has received the error too.
    pub fn append(&self, records: Vec<Record>, done: Done) -> io::Result<()> {
        let refuse = |done: Done, error: io::Error| {
            let copy = io::Error::new(error.kind(), error.to_string());
            done(Err(error));
            Err(copy)
        };
        if let Some(large) = records.iter().find(|r| r.payload.len() > MAX_PAYLOAD_BYTES) {
            let text = format!(
                "entry {} has {} bytes; the limit is {MAX_PAYLOAD_BYTES}",
                large.index,
                large.payload.len()
            );
            return refuse(done, StoreError::TooLarge(text).into());
        }
        let shared = &self.inner.shared;
        let bytes = records.iter().map(cost).sum();
        let waiting = match shared.queue.enter_for_append(bytes, shared.on_wait) {
            Ok(waiting) => waiting,
            Err(failure) => return refuse(done, failure.error()),
        };
        let appended = shared.memory.lock().append(&records);
        match appended {
            Ok(memory::Appended { epoch, starts_at }) => {
                shared.queue.push(waiting, Op::Append { records, epoch, starts_at, done });
                Ok(())
            }
            Err(error) => {
                drop(waiting);
                refuse(done, error)
            }
        }
    }

    /// Saves the vote. `done` is called when the vote and all earlier appends are on stable
    /// storage.
    pub fn save_vote(&self, vote: VoteRecord, done: Done) {
        self.queue(done, |done| Ok(Op::Vote { vote, done }));
    }

    /// Removes every entry after `last_kept`. `None` removes all entries.
    pub fn truncate_after(&self, last_kept: Option<u64>, done: Done) {
        let shared = &self.inner.shared;
        self.queue(done, |done| {
            let keep = match self.kept(last_kept) {
                Ok(keep) => keep,
                Err(error) => return Err((done, error)),
            };
            shared.memory.lock().truncate(keep);
            Ok(Op::Truncate { keep, done })
        });
    }

    /// The position of the last entry that a truncation keeps.
    fn kept(&self, last_kept: Option<u64>) -> io::Result<Option<Position>> {
        let (first, purged, last) = {
            let memory = self.inner.shared.memory.lock();
            (memory.first, memory.purged, memory.last)
        };
        match last_kept {
            Some(index) if last.is_none_or(|last| index >= last.index) => Ok(last),
            Some(index) if index >= first => match self.read(index, index + 1, 0)?.first() {
                Some(record) => Ok(Some(record.position())),
                None => Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("entry {index} is missing"),
                )),
            },
            _ => Ok(purged),
        }
    }

    /// Removes every entry up to `upto`, which may lie beyond the last entry. In that case the log
    /// is empty afterwards and continues after `upto`. `done` is called when the purge is durable;
    /// the disk space is freed gradually.
    ///
    /// A snapshot that covers these entries must be durable first.
    pub fn purge(&self, upto: Position, done: Done) {
        let shared = &self.inner.shared;
        self.queue(done, |done| {
            let mut memory = shared.memory.lock();
            let upto = match memory.purged {
                // Nothing to remove, but `done` must still run in order.
                Some(purged) if purged.index >= upto.index => purged,
                _ => upto,
            };
            if memory.purged != Some(upto) {
                memory.purge(upto);
            }
            Ok(Op::Purge { upto, done })
        });
    }

    /// Saves the committed position. It reaches the disk within about 100 ms, and never before its
    /// entry.
    pub fn save_committed(&self, committed: Option<Position>) {
        let shared = &self.inner.shared;
        if let Ok(waiting) = shared.queue.enter() {
            shared.memory.lock().committed = committed;
            shared.queue.push(waiting, Op::Committed(committed));
        }
    }

    /// Queues the operation that `make` returns, or passes the error to `done`. `make` runs while
    /// the queue is locked, so changes reach the memory and the disk in the same order.
    fn queue(&self, done: Done, make: impl FnOnce(Done) -> Result<Op, (Done, io::Error)>) {
        let queue = &self.inner.shared.queue;
        match queue.enter() {
            Ok(waiting) => match make(done) {
                Ok(op) => queue.push(waiting, op),
                Err((done, error)) => {
                    drop(waiting);
                    done(Err(error));
                }
            },
            Err(failure) => done(Err(failure.error())),
        }
    }

    /// Reads the entries `from..to_exclusive` that the log holds, and skips purged ones. Stops once
    /// `max_bytes` is exceeded, but returns at least one entry if any exists.
    ///
    /// The newest entries come from memory. Older ones come from disk, so the call may block.
    ///
    /// # Errors
    /// I/O errors, or an entry that is missing or damaged.
    pub fn read(&self, from: u64, to_exclusive: u64, max_bytes: usize) -> io::Result<Vec<Record>> {
        let shared = &self.inner.shared;
        'again: loop {
            let mut limit = ReadLimit::new(max_bytes);
            let mut found: Vec<Record> = Vec::new();
            let (mut at, epoch) = {
                let memory = shared.memory.lock();
                (from.max(memory.first), memory.epoch)
            };
            // A concurrent truncation or purge would mix entries of two states of the log.
            let overtaken = |memory: &Memory, at| memory.epoch != epoch || memory.first > at;
            loop {
                // The entries `at..on_disk_to` are only in the files, which are read without the
                // lock.
                let on_disk_to = {
                    let memory = shared.memory.lock();
                    if overtaken(&memory, at) {
                        continue 'again;
                    }
                    let to = to_exclusive.min(memory.next());
                    if at >= to || limit.is_reached {
                        return Ok(found);
                    }
                    if at >= memory.tail_from() {
                        memory.copy_tail(at, to, &mut limit, &mut found);
                        return Ok(found);
                    }
                    to.min(memory.tail_from())
                };
                let mut hole = Ok(None);
                (shared.on_wait)(&mut || {
                    hole = shared.segments.read(at, on_disk_to, &mut limit, &mut found);
                });
                let hole = hole?;
                if overtaken(&shared.memory.lock(), at) {
                    continue 'again;
                }
                if let Some(hole) = hole {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        format!(
                            "entry {hole} of the log is missing or damaged; the node must stop"
                        ),
                    ));
                }
                at = found.last().map_or(at, |record| record.index + 1);
            }
        }
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// The last saved vote. It is on stable storage.
    pub fn vote(&self) -> Option<VoteRecord> {
        self.inner.shared.memory.lock().vote
    }

    /// The position up to which the log is purged.
    pub fn purged(&self) -> Option<Position> {
        self.inner.shared.memory.lock().purged
    }

    /// The last entry, or the purged position if the log has no entries.
    pub fn last(&self) -> Option<Position> {
        self.inner.shared.memory.lock().last
    }

    /// The position most recently passed to [`Log::save_committed`].
    pub fn committed(&self) -> Option<Position> {
        self.inner.shared.memory.lock().committed
    }

    /// The approximate size of the log after `index`, in bytes, to within 64 KiB.
    pub fn bytes_since(&self, index: u64) -> u64 {
        self.inner.shared.memory.lock().bytes_since(index)
    }

    /// Frees the memory of the written entries below `index`. Reads of them then use the disk.
    pub fn evict_below(&self, index: u64) {
        self.inner.shared.memory.lock().evict_below(index);
    }

    /// The size of the log's files in bytes, including spare files.
    pub fn disk_bytes(&self) -> u64 {
        self.inner.shared.segments.bytes() + self.inner.shared.spares.bytes()
    }

    /// The recommended limit for the log's entries: a quarter of the disk, in bytes.
    pub fn max_bytes(&self) -> u64 {
        self.inner.max_bytes
    }

    /// Whether a snapshot of `bytes` fits on the disk. Makes a system call, so keep it off the hot
    /// path.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        let Shared { space, spares, .. } = &*self.inner.shared;
        if !space.is_ample_after(bytes) {
            // Spare files only save time. They must go before the snapshot needs their space.
            spares.set_disk_low(true);
        }
        space.fits(bytes)
    }

    /// Creates an unlinked file for about `bytes` in the data directory, which is gone once it is
    /// closed. `None` if the free space would no longer be ample.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn scratch_file(&self, bytes: u64) -> io::Result<Option<File>> {
        if !self.inner.shared.space.is_ample_beside(bytes) {
            return Ok(None);
        }
        let path = layout::scratch(&self.inner.dir);
        let open = File::options().read(true).write(true).create(true).truncate(true).open(&path);
        let file = open?;
        fs::remove_file(&path)?;
        Ok(Some(file))
    }

    /// Whether the disk has space for optional files: see [`SpaceWatch::is_ample`].
    pub fn has_ample_room(&self) -> bool {
        self.inner.shared.space.is_ample()
    }

    /// Keeps space for a snapshot of about `bytes` that is being written; 0 when it is finished.
    pub fn expect_snapshot(&self, bytes: u64) {
        self.inner.shared.space.expect_snapshot(bytes);
    }

    /// The free space of the data directory.
    pub fn space(&self) -> &SpaceWatch {
        &self.inner.shared.space
    }

    /// How many more bytes of data the disk can hold. Each byte may be in the log, in the newest
    /// snapshot and in the next one.
    pub fn data_capacity(&self) -> u64 {
        self.headroom() / 3
    }

    /// The bytes that the log and the snapshots may still take before writes are refused.
    pub fn headroom(&self) -> u64 {
        self.space().headroom().saturating_add(self.inner.shared.spares.surplus_bytes())
    }

    /// For how long the disk of the data directory has hung. `None` while it works.
    pub fn hung_for(&self) -> Option<Duration> {
        self.inner.shared.work.hung_for()
    }

    /// Returns the first error of the disk. Callbacks miss an error that occurs while the log is
    /// idle, because the mark is written in the background.
    pub async fn failed(&self) -> io::Error {
        self.inner.shared.queue.failed().await.error()
    }

    /// The last entry that is on the disk.
    pub fn synced(&self) -> Option<Position> {
        self.inner.shared.marker.record().synced
    }

    /// Whether the disk had room for writes at the last check, at most about 100 ms ago.
    pub fn free_space_ok(&self) -> bool {
        self.inner.shared.space.ok() && self.inner.shared.spares.ok()
    }

    /// Whether the log has a file for a few more entries, even if the disk is nearly full.
    pub fn has_spare(&self) -> bool {
        self.inner.shared.spares.ok()
    }

    /// Completes all queued operations, syncs and writes the mark. Later writes fail, and another
    /// process may open the directory. Further calls do nothing.
    ///
    /// # Errors
    /// The first failure of the log, now or earlier.
    pub fn close(&self) -> io::Result<()> {
        self.inner.close()
    }
}

impl Inner {
    fn close(&self) -> io::Result<()> {
        let Some(threads) = self.threads.lock().take() else { return Ok(()) };
        let Threads { writer, mark, spares, stop, lock } = threads;
        let shared = &self.shared;
        shared.queue.close();
        shared.spares.stop();
        stop.signal();
        if writer.thread().id() == thread::current().id() {
            // A callback held the last handle, so this is the writer thread. It ends after the
            // callback.
            return Ok(());
        }
        // A thread that panicked has printed its message, and the queue holds the failure.
        let _ = (writer.join(), mark.join(), spares.join());
        let closed = match shared.queue.failure().filter(|failure| !failure.is_close()) {
            Some(failure) => Err(failure.error()),
            None => shared.marker.write_pending(),
        };
        drop(lock);
        closed
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::error!(%error, "the log did not close cleanly");
        }
    }
}

/// Returns whether the log must be created. If so, the format file is left in the stage `creating`.
fn prepare(dir: &Path, incarnation: Uuid) -> Result<bool, StoreError> {
    files::create_dir(dir)?;
    let found = Format::read(dir)?;
    match found {
        Some(format) if format.incarnation != incarnation => {
            let (path, found) = (layout::format(dir), format.incarnation);
            Err(StoreError::OtherIncarnation { path, found, expected: incarnation })
        }
        Some(Format { stage: Stage::Ready, .. }) => Ok(false),
        Some(Format { stage: Stage::Creating, .. }) => {
            // These files hold no acknowledged data yet.
            for path in [layout::log(dir), layout::vote(dir), layout::mark(dir)] {
                files::remove(&path)?;
            }
            Ok(true)
        }
        None => {
            // An identity file always comes with a format file. Without an identity, a log may only
            // be created in an empty directory.
            let path = layout::identity(dir);
            let evidence = if path.exists() { Some(path) } else { layout::leftover(dir)? };
            if let Some(evidence) = evidence {
                let why = format!("{} exists", evidence.display());
                return Err(StoreError::Missing { path: layout::format(dir), why });
            }
            Format { stage: Stage::Creating, incarnation }.write(dir)?;
            Ok(true)
        }
    }
}

/// Tells the mark thread to stop.
#[derive(Default)]
struct Stop {
    stopped: Mutex<bool>,
    changed: Condvar,
}

impl Stop {
    fn signal(&self) {
        *self.stopped.lock() = true;
        self.changed.notify_all();
    }

    /// Waits for `time`. Returns true if the thread must stop.
    fn wait(&self, time: Duration) -> bool {
        let mut stopped = self.stopped.lock();
        self.changed.wait_while_for(&mut stopped, |stopped| !*stopped, time);
        *stopped
    }
}

impl Threads {
    fn start(shared: &Arc<Shared>, writer: Writer, lock: File) -> io::Result<Self> {
        let stop = Arc::new(Stop::default());
        let mark = {
            let (shared, stop) = (shared.clone(), stop.clone());
            thread::Builder::new()
                .name("log mark".into())
                .spawn(move || keep_mark(&shared, &stop))?
        };
        let spares = shared.spares.clone();
        let spares =
            thread::Builder::new().name("log spares".into()).spawn(move || spares.run())?;
        let writer =
            thread::Builder::new().name("log writer".into()).spawn(move || writer.run())?;
        Ok(Self { writer, mark, spares, stop, lock })
    }
}

/// The mark thread: writes the mark and checks the free space.
fn keep_mark(shared: &Shared, stop: &Stop) {
    while !stop.wait(MARK_EVERY) {
        shared.queue.nudge();
        let _piece = shared.work.begin();
        shared.space.check();
        shared.spares.set_disk_low(!shared.space.is_ample());
        if let Err(error) = shared.marker.write_pending() {
            tracing::error!(%error, "the log's mark cannot be written; the node must stop");
            let failure = Failure::new(&error);
            // The writer sees the failure at its next step. Queued operations fail now.
            for op in shared.queue.fail(failure.clone()) {
                if let Op::Append { done, .. }
                | Op::Vote { done, .. }
                | Op::Truncate { done, .. }
                | Op::Purge { done, .. } = op
                {
                    done(Err(failure.error()));
                }
            }
            return;
        }
    }
}
