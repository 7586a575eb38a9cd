//! Tests of the running log. The module `damage` tests crashes and faulty disks.

mod damage;

use std::{
    fs::{self, File},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::{
    disk::SpaceProbe,
    disk_work::DiskWork,
    files::{FileSyncer, SyncTarget, Syncer},
    time::{Clock, UnixMillis},
};

const INCARNATION: Uuid = Uuid::from_u128(77);
/// Small, so that most tests use several segments.
const SEGMENT_BYTES: u64 = 16 * 1024;

/// Copies a directory tree in its current state, as a killed process would leave it.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn record(index: u64, term: u64, size: usize) -> Record {
    let payload: Vec<u8> = (0..size).map(|i| (i as u64 * 31 + index * 7 + term) as u8).collect();
    Record { index, term, kind: 1, payload: payload.into() }
}

fn records(range: std::ops::Range<u64>, term: u64, size: usize) -> Vec<Record> {
    range.map(|index| record(index, term, size)).collect()
}

fn at(term: u64, index: u64) -> Position {
    Position { term, index }
}

fn vote(term: u64) -> VoteRecord {
    VoteRecord { term, node: 5, committed: term.is_multiple_of(2) }
}

fn options(dir: &TempDir) -> LogOptions {
    LogOptions {
        tail_bytes: 4096,
        segment_bytes: Some(SEGMENT_BYTES),
        ..LogOptions::new(dir.path(), INCARNATION)
    }
}

fn open(dir: &TempDir) -> (Log, Recovered) {
    Log::open(options(dir)).unwrap()
}

/// A callback, and a channel that receives its result.
fn waiter() -> (Done, mpsc::Receiver<io::Result<()>>) {
    let (tx, rx) = mpsc::channel();
    (Box::new(move |result| drop(tx.send(result))), rx)
}

fn wait(call: impl FnOnce(Done)) -> io::Result<()> {
    let (done, rx) = waiter();
    call(done);
    rx.recv().expect("every callback is called")
}

/// The result of the sync. Checks that a refusal also reaches the callback.
fn try_append(log: &Log, records: Vec<Record>) -> io::Result<()> {
    let mut refusal = None;
    let synced = wait(|done| refusal = log.append(records, done).err());
    if let Some(refusal) = refusal {
        assert_eq!(synced.as_ref().unwrap_err().to_string(), refusal.to_string());
    }
    synced
}

fn append(log: &Log, records: Vec<Record>) {
    try_append(log, records).unwrap();
    log.inner.shared.memory.lock().check_invariants();
}

fn all(log: &Log) -> Vec<Record> {
    log.read(0, u64::MAX, usize::MAX).unwrap()
}

/// Counts the syncs of each kind. Can hold syncs of the log and fail chosen ones.
#[derive(Default)]
struct Faults {
    /// Syncs of the log are held from this number on.
    held: Mutex<Option<u64>>,
    released: Condvar,
    arrived: AtomicUsize,
    /// The synced files in order, without the mark.
    order: Mutex<Vec<SyncTarget>>,
    log_syncs: AtomicU64,
    vote_syncs: AtomicU64,
    mark_syncs: AtomicU64,
    /// The number of the sync to fail, or 0 for none.
    fail_log_at: AtomicU64,
    fail_mark: AtomicUsize,
}

impl Faults {
    fn hold(&self) {
        self.hold_from(0);
    }

    fn hold_from(&self, sync: u64) {
        *self.held.lock() = Some(sync);
    }

    fn release(&self) {
        *self.held.lock() = None;
        self.released.notify_all();
    }

    /// Releases the held sync, and waits until the next one is held.
    fn release_one(&self) {
        self.arrived.store(0, SeqCst);
        *self.held.lock() = Some(self.log_syncs.load(SeqCst) + 1);
        self.released.notify_all();
        self.wait_for_held();
    }

    /// Waits until a sync of the log is held.
    fn wait_for_held(&self) {
        while self.arrived.load(SeqCst) == 0 {
            thread::yield_now();
        }
    }
}

impl Syncer for Faults {
    fn sync(&self, file: &File, target: SyncTarget) -> io::Result<()> {
        if target != SyncTarget::Mark {
            self.order.lock().push(target);
        }
        let eio = || Err(io::Error::from_raw_os_error(5));
        match target {
            SyncTarget::Vote => drop(self.vote_syncs.fetch_add(1, SeqCst)),
            SyncTarget::Mark => {
                self.mark_syncs.fetch_add(1, SeqCst);
                if self.fail_mark.load(SeqCst) > 0 {
                    return eio();
                }
            }
            SyncTarget::Log => {
                let number = self.log_syncs.fetch_add(1, SeqCst) + 1;
                if number == self.fail_log_at.load(SeqCst) {
                    return eio();
                }
                let mut held = self.held.lock();
                if held.is_some_and(|from| number >= from) {
                    self.arrived.fetch_add(1, SeqCst);
                }
                while held.is_some_and(|from| number >= from) {
                    self.released.wait(&mut held);
                }
            }
        }
        file.sync_data()
    }
}

/// Releases all syncs when dropped, so that a failed test does not hang.
struct Control(Arc<Faults>);

impl std::ops::Deref for Control {
    type Target = Faults;

    fn deref(&self) -> &Faults {
        &self.0
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        self.0.release();
    }
}

fn open_with_faults(dir: &TempDir) -> (Log, Control) {
    let faults = Arc::new(Faults::default());
    let log = Log::open(LogOptions { syncer: faults.clone(), ..options(dir) }).unwrap().0;
    (log, Control(faults))
}

#[test]
fn every_operation_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (log, recovered) = open(&dir);
    assert_eq!(recovered, Recovered::default());
    drop(log);

    let (log, recovered) = open(&dir);
    assert_eq!(recovered, Recovered::default());
    wait(|done| log.save_vote(vote(1), done)).unwrap();
    drop(log);

    let (log, recovered) = open(&dir);
    assert_eq!(recovered, Recovered { vote: Some(vote(1)), ..Recovered::default() });
    append(&log, records(0..50, 1, 300));
    log.save_committed(Some(at(1, 30)));
    drop(log);

    let (log, recovered) = open(&dir);
    let (vote_1, committed) = (Some(vote(1)), Some(at(1, 30)));
    assert_eq!(
        recovered,
        Recovered { vote: vote_1, purged: None, last: Some(at(1, 49)), committed }
    );
    assert_eq!(all(&log), records(0..50, 1, 300));
    wait(|done| log.truncate_after(Some(39), done)).unwrap();
    drop(log);

    let (log, recovered) = open(&dir);
    assert_eq!((recovered.last, log.last()), (Some(at(1, 39)), Some(at(1, 39))));
    append(&log, records(40..45, 2, 9000));
    wait(|done| log.purge(at(1, 9), done)).unwrap();
    drop(log);

    let (log, recovered) = open(&dir);
    assert_eq!((recovered.purged, recovered.last), (Some(at(1, 9)), Some(at(2, 44))));
    assert_eq!(all(&log), [records(10..40, 1, 300), records(40..45, 2, 9000)].concat());
    // Purge beyond the end, as after installing a snapshot.
    wait(|done| log.purge(at(3, 99), done)).unwrap();
    assert_eq!((log.last(), all(&log)), (Some(at(3, 99)), vec![]));
    drop(log);

    let (log, recovered) = open(&dir);
    assert_eq!((recovered.purged, recovered.last), (Some(at(3, 99)), Some(at(3, 99))));
    append(&log, records(100..103, 4, 10));
    wait(|done| log.save_vote(vote(4), done)).unwrap();
    log.close().unwrap();

    let (log, recovered) = open(&dir);
    assert_eq!((recovered.vote, recovered.last), (Some(vote(4)), Some(at(4, 102))));
    wait(|done| log.truncate_after(None, done)).unwrap();
    assert_eq!(log.last(), Some(at(3, 99)));
}

#[test]
fn reads_respect_range_and_bytes_in_memory_and_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    append(&log, records(0..100, 1, 1000));
    // The tail has only 4 KiB, so nearly all entries come from disk.
    assert!(log.inner.shared.memory.lock().tail_from() > 90);
    for (from, to) in [(0, 100), (0, 1), (40, 60), (95, 98), (99, 200), (98, 100)] {
        assert_eq!(log.read(from, to, usize::MAX).unwrap(), records(from..to.min(100), 1, 1000));
    }
    assert_eq!(log.read(100, 200, usize::MAX).unwrap(), []);
    assert_eq!(log.read(7, 7, usize::MAX).unwrap(), []);
    for from in [3, 97] {
        assert_eq!(
            log.read(from, 100, 0).unwrap(),
            records(from..from + 1, 1, 1000),
            "at least one"
        );
        assert_eq!(
            log.read(from, 100, 1200).unwrap(),
            records(from..from + 2, 1, 1000),
            "one entry past the limit"
        );
    }
    // Read across the border between disk and memory.
    let border = log.inner.shared.memory.lock().tail_from();
    assert_eq!(
        log.read(border - 2, border + 2, usize::MAX).unwrap(),
        records(border - 2..border + 2, 1, 1000)
    );
    // Purged entries are skipped.
    wait(|done| log.purge(at(1, 49), done)).unwrap();
    assert_eq!(log.read(0, 60, usize::MAX).unwrap(), records(50..60, 1, 1000));
}

#[test]
fn entries_are_readable_before_they_are_synced_and_called_back_after() {
    let dir = tempfile::tempdir().unwrap();
    let (log, faults) = open_with_faults(&dir);
    faults.hold();
    let (done, called) = waiter();
    log.append(records(0..3, 1, 10), done).unwrap();
    faults.wait_for_held();
    assert_eq!(all(&log), records(0..3, 1, 10));
    assert!(called.try_recv().is_err(), "no callback before the sync");
    faults.release();
    called.recv().unwrap().unwrap();
}

#[test]
fn a_vote_waits_for_the_sync_of_every_earlier_append() {
    let dir = tempfile::tempdir().unwrap();
    let (log, faults) = open_with_faults(&dir);
    let before = faults.vote_syncs.load(SeqCst);
    faults.order.lock().clear();
    let vote_file = fs::read(dir.path().join("vote")).unwrap();
    faults.hold();
    let order = Arc::new(Mutex::new(vec![]));
    let note = |name: &'static str| -> Done {
        let order = order.clone();
        Box::new(move |result: io::Result<()>| order.lock().push((name, result.is_ok())))
    };
    log.append(records(0..3, 1, 10), note("append")).unwrap();
    faults.wait_for_held();
    log.save_vote(vote(2), note("vote"));
    log.append(records(3..4, 2, 10), note("append after")).unwrap();
    let (done, all_called) = waiter();
    log.save_vote(vote(3), done);
    assert!(order.lock().is_empty(), "no callback before the sync");
    assert_eq!(faults.vote_syncs.load(SeqCst), before);
    assert_eq!(fs::read(dir.path().join("vote")).unwrap(), vote_file, "the vote is not on disk");
    assert_eq!(log.vote(), None);
    faults.release();
    all_called.recv().unwrap().unwrap();
    assert_eq!(*order.lock(), [("append", true), ("vote", true), ("append after", true)]);
    assert_eq!(log.vote(), Some(vote(3)));
    // Each vote is synced in both slots after the append before it, even within one group commit.
    let synced = faults.order.lock().clone();
    let (log, vote) = (SyncTarget::Log, SyncTarget::Vote);
    assert_eq!(synced, [log, vote, vote, log, vote, vote]);
}

#[test]
fn many_appends_share_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let reports = Arc::new(Mutex::new(vec![]));
    let on_sync: OnSync = {
        let reports = reports.clone();
        Arc::new(move |report| reports.lock().push(report))
    };
    let faults = Arc::new(Faults::default());
    let log =
        Log::open(LogOptions { syncer: faults.clone(), on_sync: Some(on_sync), ..options(&dir) })
            .unwrap()
            .0;
    faults.hold();
    log.append(records(0..1, 1, 100), Box::new(|_| {})).unwrap();
    faults.wait_for_held();
    let (done, last) = waiter();
    for i in 1..50 {
        log.append(records(i..i + 1, 1, 100), Box::new(|_| {})).unwrap();
    }
    log.append(records(50..52, 1, 100), done).unwrap();
    faults.release();
    last.recv().unwrap().unwrap();
    let reports = reports.lock();
    let sizes: Vec<_> = reports.iter().map(|r| (r.appends, r.records, r.bytes)).collect();
    assert_eq!(sizes, [(1, 1, 100), (50, 51, 5100)]);
}

#[test]
fn a_failed_sync_fails_all_pending_and_later_operations() {
    let dir = tempfile::tempdir().unwrap();
    let (log, faults) = open_with_faults(&dir);
    append(&log, records(0..3, 1, 10));
    faults.hold();
    faults.fail_log_at.store(faults.log_syncs.load(SeqCst) + 2, SeqCst);
    let (done, first) = waiter();
    log.append(records(3..4, 1, 10), done).unwrap();
    faults.wait_for_held();
    let (done, second) = waiter();
    log.append(records(4..5, 1, 10), done).unwrap();
    let (done, third) = waiter();
    log.save_vote(vote(9), done);
    faults.release();
    first.recv().unwrap().unwrap();
    for called in [second, third] {
        assert!(called.recv().unwrap().unwrap_err().to_string().contains("os error 5"));
    }
    let later: [Box<dyn FnOnce(Done)>; 4] = [
        Box::new(|done| assert!(log.append(records(5..6, 1, 10), done).is_err())),
        Box::new(|done| log.save_vote(vote(9), done)),
        Box::new(|done| log.truncate_after(Some(1), done)),
        Box::new(|done| log.purge(at(1, 1), done)),
    ];
    for call in later {
        assert!(wait(call).unwrap_err().to_string().contains("os error 5"));
    }
    assert!(log.close().unwrap_err().to_string().contains("os error 5"));
    // The next start finds every acknowledged entry, but not the vote.
    let (log, recovered) = open(&dir);
    assert_eq!(recovered.vote, None);
    assert!(recovered.last.unwrap() >= at(1, 3));
    assert_eq!(all(&log)[..4], records(0..4, 1, 10));
}

#[test]
fn a_mark_that_cannot_be_written_fails_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (log, faults) = open_with_faults(&dir);
    append(&log, records(0..3, 1, 10));
    faults.fail_mark.store(1, SeqCst);
    let mut next = 3;
    // The mark thread notices within 100 ms.
    while try_append(&log, records(next..next + 1, 1, 10)).is_ok() {
        next += 1;
    }
    assert!(log.close().is_err());
}

#[tokio::test]
async fn an_idle_log_reports_its_failure_but_not_its_close() {
    let dir = tempfile::tempdir().unwrap();
    let (log, faults) = open_with_faults(&dir);
    faults.fail_mark.store(1, SeqCst);
    // The mark can fail before or after the callback.
    drop(try_append(&log, records(0..3, 1, 10)));
    let error = log.failed().await;
    assert_eq!(log.close().unwrap_err().to_string(), error.to_string());

    let (log, _) = open(&dir);
    log.close().unwrap();
    assert!(tokio::time::timeout(Duration::ZERO, log.failed()).await.is_err());
}

#[test]
fn a_closed_log_refuses_operations_and_can_be_reopened_immediately() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..5 {
        let (log, _) = open(&dir);
        append(&log, records(round..round + 1, 1, 10));
        log.close().unwrap();
        log.close().unwrap();
        assert!(try_append(&log, records(round + 1..round + 2, 1, 10)).is_err());
        assert!(wait(|done| log.save_vote(vote(1), done)).is_err());
    }
}

#[test]
fn a_log_in_use_cannot_be_opened() {
    let dir = tempfile::tempdir().unwrap();
    let (_log, _) = open(&dir);
    let error = Log::open(options(&dir)).err().unwrap();
    assert!(matches!(error, StoreError::InUse { .. }), "{error}");
    assert!(error.to_string().contains("another process uses the data directory"), "{error}");
}

#[test]
fn entries_out_of_order_are_refused_and_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    append(&log, records(0..3, 2, 10));
    assert!(try_append(&log, records(4..5, 2, 10)).is_err());
    assert!(try_append(&log, records(3..4, 1, 10)).is_err());
    append(&log, records(3..4, 2, 10));
    assert_eq!(all(&log), records(0..4, 2, 10));
}

#[test]
fn a_new_log_may_begin_at_any_index() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    append(&log, records(7..9, 2, 10));
    drop(log);
    let (log, recovered) = open(&dir);
    assert_eq!((recovered.purged, recovered.last), (None, Some(at(2, 8))));
    assert_eq!(all(&log), records(7..9, 2, 10));
}

#[test]
fn the_committed_position_is_never_durable_before_its_entry() {
    let dir = tempfile::tempdir().unwrap();
    let (log, faults) = open_with_faults(&dir);
    let write_mark = || log.inner.shared.marker.write_pending().unwrap();
    append(&log, records(0..10, 1, 10));
    log.save_committed(Some(at(1, 5)));
    append(&log, vec![]); // waits for the operation before it
    faults.hold();
    log.append(records(10..11, 1, 10), Box::new(|_| {})).unwrap();
    faults.wait_for_held();
    // The writer takes these together after the held sync. Then their own sync is held.
    log.append(records(11..20, 1, 10), Box::new(|_| {})).unwrap();
    log.save_committed(Some(at(1, 15)));
    let (done, synced) = waiter();
    log.append(records(20..21, 1, 10), done).unwrap();
    faults.release_one();
    write_mark();
    let mark = log.inner.shared.marker.record();
    assert_eq!((mark.synced, mark.committed), (Some(at(1, 10)), Some(at(1, 5))));
    faults.release();
    synced.recv().unwrap().unwrap();
    let mark = log.inner.shared.marker.record();
    assert_eq!((mark.synced, mark.committed), (Some(at(1, 20)), Some(at(1, 15))));
}

#[test]
fn a_committed_position_reaches_the_disk_without_further_writes() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    append(&log, records(0..10, 1, 10));
    log.save_committed(Some(at(1, 7)));
    assert_eq!(log.committed(), Some(at(1, 7)));
    while log.inner.shared.marker.record().committed != Some(at(1, 7)) {
        thread::yield_now();
    }
}

#[test]
fn entries_of_all_sizes_are_read_back_across_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    let mut expected = Vec::new();
    for size in [0, 1, 100, 16_000, 16_384, 40_000, 5 << 20, 10, SEGMENT_BYTES as usize, 3_000] {
        let next = expected.len() as u64;
        let new = records(next..next + 3, 1, size);
        expected.extend(new.clone());
        append(&log, new);
    }
    assert_eq!(all(&log), expected);
    for from in 0..expected.len() {
        assert_eq!(log.read(from as u64, u64::MAX, 1).unwrap(), expected[from..=from]);
    }
    drop(log);
    assert_eq!(all(&open(&dir).0), expected);
}

#[test]
fn purged_segments_are_reused_without_confusing_readers() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    let next = Arc::new(AtomicU64::new(0));
    let reader = {
        let (log, next) = (log.clone(), next.clone());
        thread::spawn(move || {
            while next.load(SeqCst) < 20_000 {
                let first = log.purged().map_or(0, |purged| purged.index + 1);
                for found in log.read(first, first + 20, usize::MAX).unwrap() {
                    assert_eq!(found, record(found.index, 1, 500));
                }
            }
        })
    };
    for index in (0..20_000).step_by(100) {
        append(&log, records(index..index + 100, 1, 500));
        if let Some(upto) = index.checked_sub(300) {
            wait(|done| log.purge(at(1, upto), done)).unwrap();
        }
        next.store(index + 100, SeqCst);
    }
    reader.join().unwrap();
    // The log received 10 MB in total.
    assert!(log.disk_bytes() < 100 * SEGMENT_BYTES, "{} bytes", log.disk_bytes());
    drop(log);
    let (log, _) = open(&dir);
    assert_eq!(all(&log), records(19_601..20_000, 1, 500));
}

#[test]
fn an_entry_beyond_the_limit_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (log, _) = open(&dir);
    let large =
        Record { index: 0, term: 1, kind: 1, payload: vec![0; MAX_PAYLOAD_BYTES + 1].into() };
    let error = try_append(&log, vec![large]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    append(&log, records(0..1, 1, 1));
}

#[test]
fn appends_wait_while_the_disk_falls_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (log, faults) = open_with_faults(&dir);
    faults.hold();
    log.append(records(0..1, 1, 1), Box::new(|_| {})).unwrap();
    faults.wait_for_held();
    let appended = Arc::new(AtomicU64::new(0));
    let filler = {
        let (log, appended) = (log.clone(), appended.clone());
        thread::spawn(move || {
            let payload = Bytes::from(vec![0; 8 << 20]);
            for index in 1..20 {
                let record = Record { index, term: 1, kind: 1, payload: payload.clone() };
                log.append(vec![record], Box::new(|_| {})).unwrap();
                appended.store(index, SeqCst);
            }
        })
    };
    while appended.load(SeqCst) < 7 {
        thread::yield_now();
    }
    // Only appends wait.
    let (done, voted) = waiter();
    log.save_vote(vote(1), done);
    assert!(appended.load(SeqCst) < 9, "at most 64 MiB wait");
    faults.release();
    voted.recv().unwrap().unwrap();
    filler.join().unwrap();
    assert_eq!(log.last(), Some(at(1, 19)));
}

/// A clock that stands still until a test says so.
#[derive(Debug, Default)]
struct StandingClock(AtomicU64);

impl Clock for StandingClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis(0)
    }

    fn monotonic(&self) -> Duration {
        Duration::from_secs(self.0.load(SeqCst))
    }
}

#[test]
fn a_disk_that_hangs_shows_while_it_does() {
    let dir = tempfile::tempdir().unwrap();
    let (faults, clock) = (Arc::new(Faults::default()), Arc::new(StandingClock::default()));
    let disk_work = DiskWork::new(clock.clone());
    let options = LogOptions { syncer: faults.clone(), disk_work, ..options(&dir) };
    let (log, control) = (Log::open(options).unwrap().0, Control(faults));
    append(&log, records(0..1, 1, 1));
    // Much later, what has begun before ends.
    clock.0.store(100, SeqCst);
    while log.hung_for().is_some() || log.synced() != Some(at(1, 0)) {
        thread::yield_now();
    }

    control.hold();
    log.append(records(1..2, 1, 1), Box::new(|_| {})).unwrap();
    control.wait_for_held();
    assert_eq!(log.hung_for(), None, "a sync takes a moment");
    clock.0.store(107, SeqCst);
    assert_eq!(log.hung_for(), Some(Duration::from_secs(7)));
    control.release();
    while log.hung_for().is_some() {
        thread::yield_now();
    }
}

#[test]
fn the_free_space_is_watched() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(0));
    let probe: SpaceProbe = {
        let free = free.clone();
        Arc::new(move |_| Ok(free.load(SeqCst)))
    };
    let space = Some(SpacePolicy { watermark: 1000, reserve: 0 });
    let (log, _) =
        Log::open(LogOptions { space, space_probe: Some(probe), ..options(&dir) }).unwrap();
    assert!(!log.free_space_ok());
    free.store(5000, SeqCst);
    while !log.free_space_ok() {
        thread::yield_now();
    }
    append(&log, records(0..1, 1, 10));
    assert!(log.disk_bytes() > 0);
}

/// A step of a random test run.
#[derive(Debug, Clone)]
enum Step {
    Append { count: u64, size: usize, term_up: bool },
    Truncate { back: u64 },
    Purge { forward: u64, beyond: bool },
    Vote,
    Commit,
    Reopen { kill: bool },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1..6_u64, prop_oneof![0..200_usize, 7000..7400_usize, 20_000..30_000_usize], any::<bool>())
            .prop_map(|(count, size, term_up)| Step::Append { count, size, term_up }),
        2 => (0..8_u64).prop_map(|back| Step::Truncate { back }),
        2 => (0..8_u64, any::<bool>()).prop_map(|(forward, beyond)| Step::Purge { forward, beyond }),
        1 => Just(Step::Vote),
        1 => Just(Step::Commit),
        2 => any::<bool>().prop_map(|kill| Step::Reopen { kill }),
    ]
}

/// The expected state of the log.
#[derive(Default)]
struct Model {
    entries: Vec<Record>,
    purged: Option<Position>,
    vote: Option<VoteRecord>,
    committed: Option<Position>,
    term: u64,
}

impl Model {
    fn last(&self) -> Option<Position> {
        self.entries.last().map(Record::position).or(self.purged)
    }

    fn next(&self) -> u64 {
        self.last().map_or(0, |last| last.index + 1)
    }

    fn take(&mut self, log: &Log, step: &Step) {
        match *step {
            Step::Append { count, size, term_up } => {
                self.term += u64::from(term_up);
                let new = records(self.next()..self.next() + count, self.term, size);
                self.entries.extend(new.clone());
                append(log, new);
            }
            Step::Truncate { back } => {
                let first = self.entries.first().map_or(self.next(), |r| r.index);
                let floor = self.committed.map_or(first, |c| (c.index + 1).max(first));
                let next = self.next().saturating_sub(back).max(floor);
                self.entries.retain(|r| r.index < next);
                wait(|done| log.truncate_after(next.checked_sub(1), done)).unwrap();
            }
            Step::Purge { forward, beyond } => {
                let upto = if beyond {
                    at(self.term, self.next() + forward)
                } else {
                    match self.entries.get(forward as usize) {
                        Some(record) => record.position(),
                        None => return,
                    }
                };
                self.entries.retain(|r| r.index > upto.index);
                self.purged = Some(upto);
                self.committed = self.committed.max(Some(upto));
                log.save_committed(self.committed);
                wait(|done| log.purge(upto, done)).unwrap();
            }
            Step::Vote => {
                self.term += 1;
                self.vote = Some(vote(self.term));
                wait(|done| log.save_vote(vote(self.term), done)).unwrap();
            }
            Step::Commit => {
                self.committed = self.last();
                log.save_committed(self.committed);
            }
            Step::Reopen { .. } => {}
        }
    }

    fn check(&self, log: &Log) {
        assert_eq!(log.last(), self.last());
        assert_eq!((log.purged(), log.vote()), (self.purged, self.vote));
        assert_eq!(all(log), self.entries);
        log.inner.shared.memory.lock().check_invariants();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn random_operations_match_the_model(steps in proptest::collection::vec(step(), 1..25)) {
        let mut dir = tempfile::tempdir().unwrap();
        let mut log = open(&dir).0;
        let mut model = Model::default();
        for step in &steps {
            if let Step::Reopen { kill } = step {
                if *kill {
                    // Every operation was acknowledged, so a kill loses none.
                    let copy = tempfile::tempdir().unwrap();
                    copy_dir(dir.path(), copy.path());
                    drop(log);
                    dir = copy;
                } else {
                    drop(log);
                }
                let recovered;
                (log, recovered) = open(&dir);
                prop_assert!(recovered.committed <= model.committed);
                prop_assert!(*kill || recovered.committed == model.committed);
                // A kill may lose the latest committed position.
                model.committed = recovered.committed;
            }
            model.take(&log, step);
            model.check(&log);
        }
    }
}
