//! The counters and latency histograms of each client, and the longest gap between two replies.
//!
//! Each client records into its own [`ClientStats`]. That lock is uncontended except once a second,
//! when the collector sums up and empties the counters of all clients.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ErrorKind, Operation, Other};

/// Three significant digits: an error of at most one thousandth.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Longer latencies count as this one. Limits a histogram to about 200 KiB.
const MAX_LATENCY: Duration = Duration::from_secs(3600);

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Set,
    Get,
    Batch,
    /// A read that missed, and the write after it.
    Fill,
    Increment,
    Push,
    Pop,
    /// Acquiring a lock, and releasing it.
    Lock,
    /// Any request that failed.
    Failed,
}

impl Class {
    pub(super) const ALL: [Self; 9] = {
        use Class::*;
        [Set, Get, Batch, Fill, Increment, Push, Pop, Lock, Failed]
    };

    pub(super) fn of(operation: &Operation) -> Self {
        match operation {
            Operation::Set { .. } | Operation::Other(Other::Delete | Other::SetWithTtl, ..) => {
                Self::Set
            }
            Operation::Get { .. } => Self::Get,
            Operation::Other(Other::Fill, ..) => Self::Fill,
            Operation::Other(Other::Increment | Other::Limit, ..) => Self::Increment,
            Operation::Other(Other::Push, ..) => Self::Push,
            Operation::Other(Other::Pop, ..) => Self::Pop,
            Operation::Other(Other::Lock, ..) => Self::Lock,
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Set => "set",
            Self::Get => "get",
            Self::Batch => "batch",
            Self::Fill => "miss and fill",
            Self::Increment => "increment",
            Self::Push => "push",
            Self::Pop => "pop",
            Self::Lock => "lock and unlock",
            Self::Failed => "failed",
        }
    }
}

/// Creates a histogram of latencies in microseconds, which grows as needed.
pub(super) fn histogram() -> Histogram<u64> {
    Histogram::new(SIGNIFICANT_DIGITS).expect("three digits are within what the histogram allows")
}

/// Counters for a period of time.
#[derive(Debug, Default)]
pub(super) struct Counts {
    latencies: [Option<Histogram<u64>>; Class::ALL.len()],
    /// Successful operations. Each operation of a batch counts.
    pub(super) operations: u64,
    /// The requests among them that found a key missing.
    pub(super) misses: u64,
    pub(super) errors: BTreeMap<ErrorKind, u64>,
}

impl Counts {
    /// Counts a successful request.
    pub(super) fn done(&mut self, class: Class, latency: Duration, operations: u64) {
        self.operations += operations;
        self.took(class, latency, operations);
    }

    fn took(&mut self, class: Class, latency: Duration, operations: u64) {
        let micros = latency.min(MAX_LATENCY).as_micros() as u64;
        self.latencies[class as usize]
            .get_or_insert_with(histogram)
            // Each operation of a batch waited for the whole batch.
            .record_n(micros, operations)
            .expect("the histogram grows to any latency up to the limit");
    }

    /// Counts failed operations.
    pub(super) fn failed(&mut self, kind: ErrorKind, latency: Duration, operations: u64) {
        if operations > 0 {
            *self.errors.entry(kind).or_default() += operations;
            self.took(Class::Failed, latency, operations);
        }
    }

    /// Moves everything out of `other`, which keeps its memory.
    pub(super) fn absorb(&mut self, other: &mut Self) {
        self.operations += std::mem::take(&mut other.operations);
        self.misses += std::mem::take(&mut other.misses);
        for (kind, count) in std::mem::take(&mut other.errors) {
            *self.errors.entry(kind).or_default() += count;
        }
        for (mine, theirs) in self.latencies.iter_mut().zip(&mut other.latencies) {
            if let Some(theirs) = theirs
                && !theirs.is_empty()
            {
                add(mine.get_or_insert_with(histogram), theirs);
                theirs.reset();
            }
        }
    }

    /// The latencies of one kind of request in microseconds, if there were any.
    pub(super) fn latencies(&self, class: Class) -> Option<&Histogram<u64>> {
        self.latencies[class as usize].as_ref().filter(|histogram| !histogram.is_empty())
    }

    /// The latencies of all requests in microseconds.
    pub(super) fn all_latencies(&self) -> Histogram<u64> {
        let mut all = histogram();
        for histogram in self.latencies.iter().flatten() {
            add(&mut all, histogram);
        }
        all
    }

    /// Number of errors.
    pub(super) fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }
}

fn add(sum: &mut Histogram<u64>, other: &Histogram<u64>) {
    sum.add(other).expect("both grow, and have the same digits");
}

/// A period in which no request of any client succeeded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Gap {
    /// When it began, since the start of measuring.
    pub(super) from: Duration,
    pub(super) length: Duration,
}

/// Finds the longest gap. All clients share it, but an answer rarely takes the lock.
#[derive(Debug)]
pub(super) struct Gaps {
    start: Instant,
    /// Time of the last answer, in microseconds since `start`.
    last: AtomicU64,
    /// Length of the longest gap in microseconds, to check before locking.
    longest: AtomicU64,
    gap: Mutex<Gap>,
}

impl Gaps {
    pub(super) fn new() -> Self {
        let (last, longest, gap) = Default::default();
        Self { start: Instant::now(), last, longest, gap }
    }

    /// Records an answer.
    fn answered(&self) {
        let now = self.start.elapsed().as_micros() as u64;
        let before = self.last.fetch_max(now, Ordering::Relaxed);
        let length = now.saturating_sub(before);
        if length > self.longest.load(Ordering::Relaxed) {
            let mut gap = self.gap.lock();
            let length = Duration::from_micros(length);
            if length > gap.length {
                *gap = Gap { from: Duration::from_micros(before), length };
                self.longest.store(length.as_micros() as u64, Ordering::Relaxed);
            }
        }
    }

    /// For how long no client has got an answer.
    fn silence(&self) -> Duration {
        let last = Duration::from_micros(self.last.load(Ordering::Relaxed));
        self.start.elapsed().saturating_sub(last)
    }

    /// The longest gap between `from` and now. Call `forget` at `from`.
    pub(super) fn longest(&self, from: Instant) -> Gap {
        // Include the time since the last answer.
        self.answered();
        let gap = *self.gap.lock();
        Gap { from: (self.start + gap.from).saturating_duration_since(from), length: gap.length }
    }

    /// Discards all gaps so far.
    pub(super) fn forget(&self) {
        self.answered();
        let mut gap = self.gap.lock();
        *gap = Gap::default();
        self.longest.store(0, Ordering::Relaxed);
    }
}

/// The counters of one client since the last collection.
#[derive(Debug)]
pub(super) struct ClientStats {
    counts: Mutex<Counts>,
    gaps: Arc<Gaps>,
}

impl ClientStats {
    pub(super) fn new(gaps: Arc<Gaps>) -> Self {
        Self { counts: Mutex::default(), gaps }
    }

    /// Records the outcome of one request.
    pub(super) fn record(
        &self,
        class: Class,
        latency: Duration,
        operations: u64,
        result: Result<(), ErrorKind>,
    ) {
        let mut counts = self.counts.lock();
        match result {
            Err(ErrorKind::MISS) if class == Class::Pop => {
                counts.failed(ErrorKind::EMPTY, latency, operations);
            }
            Ok(()) | Err(ErrorKind::MISS) => {
                self.gaps.answered();
                counts.misses += u64::from(result.is_err());
                counts.done(class, latency, operations);
            }
            // Quick refusals during an outage must not improve the percentiles.
            Err(kind) => counts.failed(kind, latency.max(self.gaps.silence()), operations),
        }
    }

    /// Moves everything into `sum`.
    pub(super) fn collect(&self, sum: &mut Counts) {
        sum.absorb(&mut self.counts.lock());
    }
}
