//! Latencies of reads and writes, and the number of failed requests, for the status page.
//!
//! The histograms of [`Metrics`](super::Metrics) are for Prometheus, and their buckets cannot be
//! read back. So each request is counted here once more, at the cost of one atomic addition.

use std::{
    array,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::RequestKind;

/// The number of histogram buckets (*classes*): four for each doubling of the latency, up to 33
/// seconds.
const CLASSES: usize = 96;

/// How many requests took how long. Each class holds latencies that differ by at most a quarter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Latencies([u64; CLASSES]);

impl Latencies {
    /// The requests since an earlier reading.
    pub fn since(&self, earlier: &Self) -> Self {
        Self(array::from_fn(|class| self.0[class].saturating_sub(earlier.0[class])))
    }

    /// The number of requests.
    pub fn count(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The latency that `percent` of the requests did not exceed, in microseconds; 0 without
    /// requests.
    pub fn percentile_us(&self, percent: u64) -> u64 {
        let wanted = (self.count() * percent).div_ceil(100);
        let mut below = 0;
        for (class, count) in self.0.iter().enumerate().filter(|(_, count)| **count > 0) {
            if below + count >= wanted {
                // As if the requests of a class were spread evenly over it.
                let (from, to) = (least_us(class), least_us(class + 1));
                return from + (to - from) * (wanted - below) / count;
            }
            below += count;
        }
        0
    }
}

/// The class of a latency in microseconds. Below 4, each value has its own class. Above, the
/// highest set bit picks the doubling, and the next two bits pick its quarter.
fn class(us: u64) -> usize {
    if us < 4 {
        return us as usize;
    }
    let doublings = us.ilog2() as usize;
    let quarter = (us >> (doublings - 2)) as usize & 3;
    ((doublings - 1) * 4 + quarter).min(CLASSES - 1)
}

/// The least latency of a class, in microseconds.
fn least_us(class: usize) -> u64 {
    if class < 4 { class as u64 } else { (4 + class as u64 % 4) << (class / 4 - 1) }
}

/// The requests of one kind since startup.
#[derive(Debug)]
struct Counts([AtomicU64; CLASSES]);

impl Default for Counts {
    fn default() -> Self {
        Self(array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl Counts {
    fn add(&self, requests: u64, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.0[class(us)].fetch_add(requests, Relaxed);
    }

    fn read(&self) -> Latencies {
        Latencies(array::from_fn(|class| self.0[class].load(Relaxed)))
    }
}

/// The clients' reads and writes since startup, over any protocol.
#[derive(Debug, Default)]
pub struct Traffic {
    reads: Counts,
    writes: Counts,
    failures: AtomicU64,
}

impl Traffic {
    /// Counts a request of the gRPC port with its status code. Streams that live for long, and
    /// everything but reads and writes, only count if they fail.
    pub(super) fn request(&self, kind: RequestKind, code: u8, took: Duration) {
        match kind {
            RequestKind::Read => self.reads.add(1, took),
            RequestKind::Write => self.writes.add(1, took),
            RequestKind::Stream | RequestKind::Other => {}
        }
        // UNKNOWN, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, INTERNAL, UNAVAILABLE and DATA_LOSS: not
        // the client's mistakes.
        if matches!(code, 2 | 4 | 8 | 13 | 14 | 15) {
            self.failed(1);
        }
    }

    /// Counts reads that were served together.
    pub fn read(&self, requests: usize, took: Duration) {
        self.reads.add(requests as u64, took);
    }

    /// Counts writes that were served together.
    pub fn wrote(&self, requests: usize, took: Duration) {
        self.writes.add(requests as u64, took);
    }

    /// Counts requests that the node did not fulfil, although nothing was wrong with them.
    pub fn failed(&self, requests: usize) {
        self.failures.fetch_add(requests as u64, Relaxed);
    }

    /// The reads, the writes and the failures so far.
    pub fn so_far(&self) -> (Latencies, Latencies, u64) {
        (self.reads.read(), self.writes.read(), self.failures.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_follow_each_other_without_gaps() {
        for class_number in 0..CLASSES - 1 {
            let (from, to) = (least_us(class_number), least_us(class_number + 1));
            assert!(from < to && to <= (from * 5 / 4).max(from + 1), "{from} to {to}");
            assert_eq!((class(from), class(to - 1)), (class_number, class_number));
        }
        assert_eq!(class(u64::MAX), CLASSES - 1);
    }

    #[test]
    fn percentiles_are_of_the_requests_since_the_last_reading() {
        let traffic = Traffic::default();
        traffic.request(RequestKind::Read, 0, Duration::from_secs(9));
        let before = traffic.so_far().0;
        (0..99).for_each(|_| traffic.request(RequestKind::Read, 0, Duration::from_micros(100)));
        traffic.read(1, Duration::from_millis(50));
        let reads = traffic.so_far().0.since(&before);
        assert_eq!(reads.count(), 100);
        assert!((96..=112).contains(&reads.percentile_us(50)), "{}", reads.percentile_us(50));
        assert!((96..=112).contains(&reads.percentile_us(99)));
        assert!((49_000..=58_000).contains(&reads.percentile_us(100)));
        assert_eq!(reads.since(&reads).percentile_us(99), 0);
    }

    #[test]
    fn only_failures_of_the_node_count() {
        let traffic = Traffic::default();
        for code in 0..=16 {
            traffic.request(RequestKind::Write, code, Duration::ZERO);
        }
        let (reads, writes, failures) = traffic.so_far();
        assert_eq!((reads.count(), writes.count(), failures), (0, 17, 6));
    }
}
