//! Refuses large requests that would wait for too much of their deadline.
//!
//! Under overload, a queue grows until every request runs too late. So the wait of a new request is
//! estimated before the request is read: the queued bytes of its IP address, divided by the rate at
//! which that address's requests have recently begun to run.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// With fewer requests in the backlog, none is refused.
const FEW_REQUESTS: usize = 256;
/// The throughput is measured over this time, and up to twice as much.
const WINDOW: Duration = Duration::from_millis(500);

/// The large requests with a deadline that arrive, or wait for their turn.
#[derive(Debug, Default)]
pub struct Backlog(Mutex<Requests>);

#[derive(Debug, Default)]
struct Requests {
    count: usize,
    by_address: HashMap<IpAddr, AddressBacklog>,
}

/// The backlog of one IP address.
#[derive(Debug)]
struct AddressBacklog {
    /// The bytes of its requests that have not begun to run.
    bytes: usize,
    /// The bytes that have begun to run since `since`.
    run_bytes: f64,
    since: Instant,
}

impl AddressBacklog {
    /// Whether the queued bytes need more than `time` at the measured rate.
    fn is_longer_than(&self, time: Duration) -> bool {
        let elapsed = self.since.elapsed();
        // Do not judge too early: the requests of a burst arrive side by side, so none runs at
        // first.
        elapsed >= WINDOW.min(time)
            && self.bytes as f64 > self.run_bytes * time.div_duration_f64(elapsed)
    }

    fn record_run(&mut self, bytes: usize) {
        self.run_bytes += bytes as f64;
        let elapsed = self.since.elapsed();
        // Shorten the measurement to one window, at the same rate.
        if elapsed > 2 * WINDOW {
            self.run_bytes *= WINDOW.div_duration_f64(elapsed);
            self.since += elapsed - WINDOW;
        }
    }
}

impl Backlog {
    /// Whether another request of this address would probably wait longer than `time` to run.
    pub fn is_longer_than(&self, time: Duration, address: IpAddr) -> bool {
        let all = self.0.lock();
        all.count >= FEW_REQUESTS
            && all.by_address.get(&address).is_some_and(|own| own.is_longer_than(time))
    }

    /// Adds a request until the result is dropped.
    pub fn join(&self, bytes: usize, address: IpAddr) -> Pending<'_> {
        let mut all = self.0.lock();
        let new = || AddressBacklog { bytes: 0, run_bytes: 0.0, since: Instant::now() };
        all.count += 1;
        all.by_address.entry(address).or_insert_with(new).bytes += bytes;
        Pending { backlog: self, address, bytes }
    }
}

/// A request in the backlog.
pub struct Pending<'a> {
    backlog: &'a Backlog,
    address: IpAddr,
    bytes: usize,
}

impl Pending<'_> {
    /// Notes that the request begins to run.
    pub fn runs(self) {
        if let Some(own) = self.backlog.0.lock().by_address.get_mut(&self.address) {
            own.record_run(self.bytes);
        }
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let mut all = self.backlog.0.lock();
        all.count -= 1;
        match all.by_address.get_mut(&self.address) {
            Some(own) if own.bytes > self.bytes => own.bytes -= self.bytes,
            _ => drop(all.by_address.remove(&self.address)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_backlog_is_too_long_only_for_short_deadlines_of_its_address() {
        let backlog = Backlog::default();
        let [client, other] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let mut pending = VecDeque::from_iter((0..600).map(|_| backlog.join(100_000, client)));
        let mut run = async |count| {
            for request in pending.drain(..count) {
                tokio::time::advance(Duration::from_millis(10)).await;
                request.runs();
            }
        };
        let is_longer = |seconds, from| backlog.is_longer_than(Duration::from_secs(seconds), from);
        run(1).await;
        assert!(!is_longer(1, client), "the throughput is not known yet");
        run(99).await;
        assert_eq!([4, 6].map(|seconds| is_longer(seconds, client)), [true, false]);
        assert!(!is_longer(1, other), "it has no backlog");
        run(300).await;
        assert!(!is_longer(1, client), "a short backlog takes any request");
        run(200).await;
        assert!(!backlog.0.lock().by_address.contains_key(&client), "the pace is forgotten");
    }
}
