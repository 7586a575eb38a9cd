//! The cost of a synced log entry, compared with a bare file.
//!
//! `cargo bench --bench log` writes entries of three sizes and syncs each before the next. It
//! alternates between the log and a preallocated file. It prints the median time and CPU time of an
//! entry, and the median ratio of log to file. The first argument is the directory, by default
//! `target/tmp`. Results are valid only for the disk that holds it.

#![allow(clippy::unwrap_used)] // a benchmark panics on failures

use std::{fs::File, os::unix::fs::FileExt, path::PathBuf, sync::mpsc, time::Duration};

use larder_base::time::{Clock, SystemClock};
use larder_store::{Log, LogOptions, Position, Record};
use rustix::time::{ClockId, clock_gettime};

/// The sizes of an entry, in bytes.
const SIZES: [usize; 3] = [300, 20_000, 280_000];
const TURNS: usize = 30;
/// The number of entries in a turn.
const ENTRIES: u64 = 100;
/// The size of the preallocated file in bytes. It is written from start to end, repeatedly.
const FILE_BYTES: u64 = 64 << 20;

/// The cost of an entry, in seconds.
#[derive(Clone, Copy)]
struct Cost {
    time: f64,
    cpu: f64,
}

fn cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

fn measure(clock: &SystemClock, mut write: impl FnMut()) -> Cost {
    let (time, cpu) = (clock.monotonic(), cpu_time());
    for _ in 0..ENTRIES {
        write();
    }
    let each = |spent: Duration| spent.as_secs_f64() / ENTRIES as f64;
    Cost { time: each(clock.monotonic() - time), cpu: each(cpu_time() - cpu) }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn main() {
    let place = std::env::args().skip(1).find(|argument| !argument.starts_with("--"));
    let place = place.map_or_else(|| PathBuf::from(env!("CARGO_TARGET_TMPDIR")), PathBuf::from);
    let dir = tempfile::tempdir_in(place).unwrap();
    let clock = SystemClock::new();
    let file = File::options().write(true).create_new(true).open(dir.path().join("bare")).unwrap();
    // Write page by page, as the log fills its files; see `crates/store/src/log/spares.rs`.
    (0..FILE_BYTES).step_by(4096).for_each(|at| file.write_all_at(&[0; 4096], at).unwrap());
    file.sync_all().unwrap();
    let (log, _) =
        Log::open(LogOptions::new(dir.path().join("node"), uuid::Uuid::new_v4())).unwrap();

    println!("{:>8}  {:>19}  {:>19}  {:>13}", "", "bare file", "log", "log / bare");
    println!(
        "{:>8}  {:>9} {:>9}  {:>9} {:>9}  {:>6} {:>6}",
        "bytes", "us", "CPU us", "us", "CPU us", "us", "CPU"
    );
    let (mut at, mut next) = (0, 0);
    for size in SIZES {
        let payload = bytes::Bytes::from(vec![7; size]);
        let mut turns = Vec::new();
        for _ in 0..TURNS {
            let bare = measure(&clock, || {
                at = if at + size as u64 > FILE_BYTES { 0 } else { at };
                file.write_all_at(&payload, at).unwrap();
                file.sync_data().unwrap();
                at += size as u64;
            });
            let (tx, rx) = mpsc::channel();
            let synced = measure(&clock, || {
                let tx = tx.clone();
                let record = Record { index: next, term: 1, kind: 1, payload: payload.clone() };
                log.append(vec![record], Box::new(move |result| tx.send(result).unwrap())).unwrap();
                rx.recv().unwrap().unwrap();
                next += 1;
            });
            // Purge as a node does after a snapshot, so that segments are reused.
            log.purge(Position { term: 1, index: next - 1 }, Box::new(|result| result.unwrap()));
            turns.push((bare, synced));
        }
        let us = |cost: fn(&(Cost, Cost)) -> f64| median(turns.iter().map(cost)) * 1e6;
        let ratio =
            |cost: fn(&Cost) -> f64| median(turns.iter().map(|(bare, log)| cost(log) / cost(bare)));
        println!(
            "{size:>8}  {:>9.0} {:>9.0}  {:>9.0} {:>9.0}  {:>6.2} {:>6.2}",
            us(|t| t.0.time),
            us(|t| t.0.cpu),
            us(|t| t.1.time),
            us(|t| t.1.cpu),
            ratio(|cost| cost.time),
            ratio(|cost| cost.cpu),
        );
    }
    log.close().unwrap();
}
