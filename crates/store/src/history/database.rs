//! The events on disk. Only this file uses sled.
//!
//! sled's files hardly ever shrink, so events are not removed one by one. They are stored in
//! *generations*, each a separate sled database. When the newest generation is full, a new one
//! begins and the oldest is deleted with its directory. The history keeps two generations and at
//! most one damaged one, and each may use a third of the space.
//!
//! sled panics on many kinds of damaged files. So every call to sled is guarded, which converts a
//! panic into an error.

use std::{
    cell::Cell,
    fs::{self, File},
    io,
    ops::Bound,
    panic::{self, AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Once,
};

use super::event::Event;

/// sled writes pages of up to 16 events, and stores pages above a quarter of a segment in separate
/// files.
const SEGMENT_BYTES: usize = 128 * 1024;
/// sled's cache for each generation, in bytes. The default would be 1 GiB.
const CACHE_BYTES: u64 = 1024 * 1024;
/// The format of the database and its events. Each format has its own directory.
const FORMAT: &str = "v1";
/// The directory for a generation that cannot be read.
const DAMAGED: &str = "damaged";
/// How many generations are kept: the one that takes new events, and the previous one.
const GENERATIONS: usize = 2;

/// Why the database does not work.
#[derive(Debug)]
pub(super) enum Fault {
    /// The content is damaged.
    Damaged(String),
    /// The disk fails, or another process uses the database. This may pass.
    Unavailable(String),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

type Result<T> = std::result::Result<T, Fault>;

thread_local! {
    /// Whether this thread is inside sled. If so, the panic hook stays silent, because the
    /// resulting error says more.
    static GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a call to sled and converts a panic into an error.
fn guarded<T>(run: impl FnOnce() -> sled::Result<T>) -> Result<T> {
    static SILENCE: Once = Once::new();
    SILENCE.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !GUARDED.get() {
                report(info);
            }
        }));
    });
    GUARDED.set(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    GUARDED.set(false);
    match result {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(sled::Error::Io(error))) => match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                Err(Fault::Damaged(error.to_string()))
            }
            _ => Err(error.into()),
        },
        Ok(Err(error)) => Err(Fault::Damaged(error.to_string())),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text =
                text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(Fault::Damaged(text.to_owned()))
        }
    }
}

/// One sled database.
struct Generation {
    dir: PathBuf,
    db: sled::Db,
    /// A separate descriptor for syncing: sled's flush only writes to the page cache.
    file: File,
}

impl Generation {
    fn open(dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&dir)?;
        remove_unfinished(&dir)?;
        let config = sled::Config::new()
            .path(&dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            // Flush only after writes, so that an idle node writes nothing.
            .flush_every_ms(None);
        let db = guarded(|| config.open())?;
        let file = File::open(dir.join("db"))?;
        Ok(Self { dir, db, file })
    }

    fn first(&self) -> Result<Option<Event>> {
        Ok(guarded(|| self.db.first())?.and_then(|(_, value)| decode(&value)))
    }

    fn last(&self) -> Result<Option<Event>> {
        Ok(guarded(|| self.db.last())?.and_then(|(_, value)| decode(&value)))
    }

    fn flush(&self) -> Result<()> {
        guarded(|| self.db.flush())?;
        Ok(self.file.sync_data()?)
    }

    /// Closes the database. Unflushed events may be lost.
    fn close(self) -> PathBuf {
        let Self { dir, db, .. } = self;
        // Ignore errors: a database that cannot even be closed is beyond repair.
        let _ = guarded(move || {
            drop(db);
            Ok(())
        });
        dir
    }
}

/// Decodes an event, or returns `None` if no release can have written it. sled has verified the
/// checksum.
fn decode(value: &[u8]) -> Option<Event> {
    serde_json::from_slice(value).ok()
}

/// Removes an index that a crash left unfinished. sled would mistake it for the newest one and
/// report damage.
fn remove_unfinished(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(".generating") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// The total size of the files below a directory, in bytes.
fn bytes_below(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        bytes += if metadata.is_dir() { bytes_below(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}

fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// All stored events.
pub(super) struct Database {
    dir: PathBuf,
    /// The size limit of one generation, in bytes.
    generation_bytes: u64,
    /// Oldest first. The last one takes new events.
    generations: Vec<Generation>,
    /// The sequence number of the next event.
    next: u64,
    /// What was wrong with a generation that was set aside.
    damage: Option<String>,
}

impl Database {
    /// Opens or creates the database in `dir`, which may take up to `max_bytes`. `now_ms` is the
    /// wall clock.
    ///
    /// # Errors
    /// [`Fault::Unavailable`]. A damaged generation is set aside without an error: see
    /// [`Self::take_damage`].
    pub(super) fn open(dir: &Path, max_bytes: u64, now_ms: i64) -> Result<Self> {
        let mut database = Self {
            dir: dir.to_owned(),
            generation_bytes: max_bytes / (GENERATIONS as u64 + 1),
            generations: Vec::new(),
            next: 0,
            damage: None,
        };
        let home = dir.join(FORMAT);
        fs::create_dir_all(&home)?;
        let mut found = Vec::new();
        for entry in fs::read_dir(&home)? {
            found.push(entry?.path());
        }
        // Names sort by age.
        found.sort();
        let mut last = 0;
        for (i, path) in found.iter().enumerate() {
            if i + GENERATIONS < found.len() {
                remove_dir(path)?;
                continue;
            }
            let opened = Generation::open(path.clone()).and_then(|generation| {
                let event = generation.last()?;
                Ok((generation, event.map_or(0, |event| event.sequence)))
            });
            match opened {
                Ok((generation, sequence)) => {
                    last = last.max(sequence);
                    database.generations.push(generation);
                }
                Err(Fault::Damaged(why)) => database.set_aside(path, why)?,
                Err(fault) => return Err(fault),
            }
        }
        // Start from the clock, so that numbers are never reused even if all earlier events were
        // lost.
        database.next = (last + 1).max(u64::try_from(now_ms).unwrap_or(0));
        if database.generations.is_empty() {
            database.begin_generation()?;
        }
        Ok(database)
    }

    fn begin_generation(&mut self) -> Result<()> {
        let dir = self.dir.join(FORMAT).join(format!("{:016x}", self.next));
        self.generations.push(Generation::open(dir)?);
        while self.generations.len() > GENERATIONS {
            remove_dir(&self.generations.remove(0).close())?;
        }
        Ok(())
    }

    /// Sets a damaged generation aside, in place of any earlier one.
    fn set_aside(&mut self, generation: &Path, why: String) -> Result<()> {
        let damaged = self.dir.join(DAMAGED);
        remove_dir(&damaged)?;
        fs::rename(generation, &damaged)?;
        self.damage = Some(why);
        Ok(())
    }

    /// What was wrong with the generation that was set aside since the last call, if any.
    pub(super) fn take_damage(&mut self) -> Option<String> {
        self.damage.take()
    }

    /// The newest event.
    pub(super) fn last(&self) -> Result<Option<Event>> {
        for generation in self.generations.iter().rev() {
            if let Some(event) = generation.last()? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Numbers an event and writes it. It is durable after the next [`Self::flush`].
    ///
    /// # Errors
    /// [`Fault::Unavailable`]. The event was not written.
    pub(super) fn append(&mut self, event: &mut Event) -> Result<()> {
        event.sequence = self.next;
        let value = serde_json::to_vec(event).map_err(|e| Fault::Unavailable(e.to_string()))?;
        let key = self.next.to_be_bytes();
        if self.generations.is_empty() {
            self.begin_generation()?;
        }
        debug_assert!(
            self.generations.len() <= GENERATIONS,
            "the history keeps more generations than its space allows"
        );
        let newest = self.generations.len() - 1;
        match guarded(|| self.generations[newest].db.insert(key, &value[..])) {
            Ok(_) => {}
            Err(Fault::Damaged(why)) => {
                let dir = self.generations.remove(newest).close();
                self.set_aside(&dir, why)?;
                self.begin_generation()?;
                let fresh = self.generations.len() - 1;
                guarded(|| self.generations[fresh].db.insert(key, &value[..]))
                    .map_err(unavailable)?;
            }
            Err(fault) => return Err(fault),
        }
        self.next += 1;
        Ok(())
    }

    /// Makes all events durable. Then begins a new generation if the newest is full or began before
    /// `oldest_ms`.
    ///
    /// # Errors
    /// [`Fault::Unavailable`]
    pub(super) fn flush(&mut self, oldest_ms: i64) -> Result<()> {
        let Some(newest) = self.generations.last() else { return Ok(()) };
        newest.flush().map_err(unavailable)?;
        let is_old =
            newest.first().map_err(unavailable)?.is_some_and(|event| event.time_ms < oldest_ms);
        if is_old || bytes_below(&newest.dir)? >= self.generation_bytes {
            self.begin_generation()?;
        }
        Ok(())
    }

    /// Visits the events after number `after` in order, until `visit` returns false.
    ///
    /// # Errors
    /// [`Fault::Unavailable`]. Unreadable generations are set aside and skipped.
    pub(super) fn read(&mut self, after: u64, mut visit: impl FnMut(Event) -> bool) -> Result<()> {
        let mut from = after;
        let mut i = 0;
        while let Some(generation) = self.generations.get(i) {
            let range = (Bound::Excluded(from.to_be_bytes()), Bound::Unbounded);
            let read = guarded(|| {
                for pair in generation.db.range::<[u8; 8], _>(range) {
                    let (key, value) = pair?;
                    from = <[u8; 8]>::try_from(&*key).map_or(from, u64::from_be_bytes);
                    if let Some(event) = decode(&value)
                        && !visit(event)
                    {
                        return Ok(false);
                    }
                }
                Ok(true)
            });
            match read {
                Ok(true) => i += 1,
                Ok(false) => return Ok(()),
                Err(Fault::Damaged(why)) => {
                    let dir = self.generations.remove(i).close();
                    self.set_aside(&dir, why)?;
                }
                Err(fault) => return Err(fault),
            }
        }
        Ok(())
    }

    /// Closes the database.
    pub(super) fn close(self) {
        for generation in self.generations {
            generation.close();
        }
    }
}

/// Treats damage as temporary, because the next opening handles it.
fn unavailable(fault: Fault) -> Fault {
    match fault {
        Fault::Damaged(why) | Fault::Unavailable(why) => Fault::Unavailable(why),
    }
}
