//! Tests of the history on a real disk: size limits, a damaged database, a full queue and a full
//! disk.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
};

use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;

use super::*;
use crate::time::SystemClock;

/// A clock that tests can advance.
#[derive(Debug, Default)]
struct Bent {
    system: SystemClock,
    passed_ms: AtomicI64,
}

impl Bent {
    fn pass(&self, time: Duration) {
        self.passed_ms.fetch_add(time.as_millis() as i64, Relaxed);
    }
}

impl Clock for Bent {
    fn wall(&self) -> UnixMillis {
        UnixMillis(self.system.wall().0 + self.passed_ms.load(Relaxed))
    }

    fn monotonic(&self) -> Duration {
        self.system.monotonic() + Duration::from_millis(self.passed_ms.load(Relaxed) as u64)
    }
}

/// A node's volume and clock.
struct Bed {
    volume: TempDir,
    clock: Arc<Bent>,
}

impl Bed {
    fn new() -> Self {
        Self { volume: tempfile::tempdir().unwrap(), clock: Arc::default() }
    }

    fn dir(&self) -> PathBuf {
        self.volume.path().join("history")
    }

    fn options(&self) -> Options {
        Options {
            node: "1".into(),
            boot: 1,
            keep_free: 0,
            ..Options::new(self.dir(), self.clock.clone() as Arc<dyn Clock>)
        }
    }

    /// Waits for the lock of a closed database: its threads outlive it, unlike in a real restart.
    fn open(&self) -> History {
        for database in fs::read_dir(self.dir().join("v1")).into_iter().flatten().flatten() {
            if let Ok(file) = fs::File::open(database.path().join("db")) {
                flock(&file, FlockOperation::LockExclusive).unwrap();
                flock(&file, FlockOperation::Unlock).unwrap();
            }
        }
        History::open(self.options())
    }
}

const ALL: Position = Position { since: UnixMillis(0), after: 0 };

/// Reads all events from a position on.
async fn events(history: &History, mut from: Position) -> Vec<Event> {
    let mut events = Vec::new();
    loop {
        let page = history.read(from).await.unwrap();
        assert!(page.events.len() <= 256);
        events.extend(page.events);
        if !page.more {
            return events;
        }
        from.after = page.next;
    }
}

async fn kinds(history: &History) -> Vec<String> {
    events(history, ALL).await.into_iter().map(|event| event.kind).collect()
}

fn refused(count: u64) -> Kind {
    Kind::RequestsRefused { limit: "in_flight_requests".into(), count }
}

/// The total size of the files below a directory, in bytes. Ignores files that the history removes
/// meanwhile.
fn bytes_below(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    bytes.sum()
}

#[tokio::test]
async fn events_survive_a_restart_and_an_unclean_stop_is_recorded() {
    let bed = Bed::new();
    let history = bed.open();
    history.record(Kind::Started { release: "1".into() });
    history.record(Kind::Stopped);
    assert_eq!(kinds(&history).await, ["started", "stopped"]);
    history.close();
    assert!(matches!(history.read(ALL).await, Err(Error::Unavailable(_))), "it is closed");
    let history = bed.open();
    history.record(Kind::Started { release: "2".into() });
    history.close();
    let history = bed.open();
    let all = events(&history, ALL).await;
    let names: Vec<_> = all.iter().map(|event| event.kind.as_str()).collect();
    assert_eq!(names, ["started", "stopped", "started", "unclean_stop"]);
    assert!(all.windows(2).all(|pair| pair[0].sequence < pair[1].sequence));
    assert_eq!(all[3].details["last_event_ms"], all[2].time_ms);
    let after = Position { after: all[1].sequence, ..ALL };
    assert_eq!(events(&history, after).await, all[2..]);
    let since = Position { since: UnixMillis(all[3].time_ms + 1), ..ALL };
    assert_eq!(events(&history, since).await, []);
}

#[tokio::test]
async fn a_flood_of_events_respects_the_size_limit_and_keeps_the_newest() {
    let bed = Bed::new();
    let max_bytes = 3 << 20;
    let history = History::open(Options { max_bytes, ..bed.options() });
    let (mut most, mut written) = (0, 0);
    // Run until the oldest events were deleted twice.
    let mut oldest = Vec::new();
    while oldest.len() < 3 {
        for _ in 0..200 {
            written += 1;
            history.record(refused(written));
        }
        bed.clock.pass(Duration::from_secs(1));
        let page = history.read(ALL).await.unwrap();
        most = most.max(bytes_below(&bed.dir()));
        let first = page.events[0].details["count"].as_u64().unwrap();
        if oldest.last() != Some(&first) {
            oldest.push(first);
        }
    }
    println!("{written} events, {oldest:?} the oldest, {most} bytes at most");
    assert!(most <= max_bytes, "{most} bytes");
    // A full queue drops the newest events, so each attempt records another one.
    let mut last = 0;
    while last != written {
        bed.clock.pass(Duration::from_secs(1));
        written += 1;
        history.record(refused(written));
        last = events(&history, ALL).await.pop().unwrap().details["count"].as_u64().unwrap();
    }
}

#[tokio::test]
async fn old_events_are_hidden() {
    let bed = Bed::new();
    let history = bed.open();
    history.record(refused(1));
    assert_eq!(kinds(&history).await.len(), 1);
    bed.clock.pass(Duration::from_secs(31 * 24 * 60 * 60));
    history.record(refused(2));
    let left = events(&history, ALL).await;
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].details["count"], 2);
}

#[tokio::test]
async fn a_damaged_history_is_set_aside_and_a_new_one_begins() {
    let bed = Bed::new();
    for _ in 0..2 {
        let history = bed.open();
        for count in 0..100 {
            history.record(refused(count));
        }
        history.record(Kind::Stopped);
        history.close();
        let generation =
            fs::read_dir(bed.dir().join("v1")).unwrap().next().unwrap().unwrap().path();
        for entry in fs::read_dir(generation).unwrap() {
            let path = entry.unwrap().path();
            if path.is_file() {
                let bytes = fs::read(&path).unwrap();
                fs::write(&path, bytes.iter().map(|byte| byte ^ 0x55).collect::<Vec<_>>()).unwrap();
            }
        }
        let history = bed.open();
        history.record(Kind::DiskFull);
        assert_eq!(kinds(&history).await, ["history_damaged", "disk_full"]);
        history.record(Kind::Stopped);
        history.close();
        assert!(bed.dir().join("damaged").is_dir());
    }
}

#[tokio::test]
async fn while_the_disk_is_full_events_wait_and_dropped_ones_are_counted() {
    let bed = Bed::new();
    let free = Arc::new(AtomicU64::new(0));
    let probe = free.clone();
    let options = Options {
        keep_free: 1000,
        space_probe: Arc::new(move |_| Ok(probe.load(Relaxed))),
        ..bed.options()
    };
    let lost = options.lost.clone();
    let history = History::open(options);
    assert!(
        matches!(history.read(ALL).await, Err(Error::Unavailable(why)) if why.contains("free space"))
    );
    let most = queue::MAX_EVENTS as u64;
    for count in 0..most + 7 {
        history.record(refused(count));
    }
    assert_eq!(lost.get(), 7);
    free.store(1000, Relaxed);
    // Advance beyond any delay after the failures.
    let mut seen = Vec::new();
    while seen.len() < most as usize + 1 {
        bed.clock.pass(Duration::from_secs(20));
        history.record(Kind::DiskFreed);
        if history.read(ALL).await.is_ok() {
            seen = events(&history, ALL).await;
        }
    }
    let lost = seen.iter().filter(|event| event.kind == "events_lost");
    let lost: u64 = lost.map(|event| event.details["count"].as_u64().unwrap()).sum();
    assert!(lost >= 7, "{lost}");
    let counts = seen.iter().filter(|event| event.kind == "requests_refused");
    assert!(counts.map(|event| event.details["count"].as_u64().unwrap()).eq(0..most));
}

#[tokio::test]
async fn an_idle_history_writes_nothing() {
    let bed = Bed::new();
    let history = bed.open();
    history.record(Kind::Started { release: "1".into() });
    assert_eq!(kinds(&history).await.len(), 1);
    history.close();
    let history = bed.open();
    let names = kinds(&history).await;
    let written = || {
        let db =
            fs::read_dir(bed.dir().join("v1")).unwrap().next().unwrap().unwrap().path().join("db");
        fs::metadata(db).unwrap().modified().unwrap()
    };
    // The first read after a flush finds every event written.
    bed.clock.pass(Duration::from_secs(2));
    assert_eq!(kinds(&history).await, names);
    bed.clock.pass(Duration::from_secs(2));
    assert_eq!(kinds(&history).await, names);
    let before = written();
    for _ in 0..10 {
        bed.clock.pass(Duration::from_secs(60));
        assert_eq!(kinds(&history).await, names);
    }
    assert_eq!(written(), before);
}
