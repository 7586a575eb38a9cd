//! How fast clients send, and how long they wait. The simulation changes both for its process.

#![allow(dead_code, reason = "only tests/sim changes the pace")]

use std::{
    future::pending,
    sync::{Mutex, OnceLock},
    time::Duration,
};

use rand::random_range;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout, timeout_at};

/// The longest pause of a client during a long fault.
const LONGEST_BACKOFF: Duration = Duration::from_secs(30);

static SLOWDOWN: OnceLock<u64> = OnceLock::new();
/// The end of the last long fault.
static LONG_FAULT: Mutex<Option<Instant>> = Mutex::new(None);

/// Stretches each later [`pace`] of this process. A simulation spends most of its CPU on requests.
pub fn slow_down_clients(factor: u64) {
    SLOWDOWN.set(factor).unwrap();
}

/// Limits the rate of a client.
pub struct Pace(Interval);

impl Pace {
    pub async fn tick(&mut self) {
        self.0.tick().await;
        back_off().await;
    }
}

pub fn pace(milliseconds: u64) -> Pace {
    let mut ticks = interval(Duration::from_millis(milliseconds * SLOWDOWN.get().unwrap_or(&1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    Pace(ticks)
}

/// Lets a fault last. Its length is part of the test.
pub async fn endure(length: Duration) {
    let _ = timeout(length, pending::<()>()).await;
}

/// Lets a fault outlast the patience of clients. They back off until its end, and do not give up.
pub async fn endure_long(length: Duration) {
    *LONG_FAULT.lock().unwrap() = Some(Instant::now() + length);
    endure(length).await;
}

/// Pauses for a random time, if there is a long fault.
pub async fn back_off() {
    let end = *LONG_FAULT.lock().unwrap();
    if let Some(left) = end.and_then(|end| end.checked_duration_since(Instant::now())) {
        endure(random_range(Duration::ZERO..LONGEST_BACKOFF).min(left)).await;
    }
}

/// A time limit that begins again at the end of each long fault.
#[derive(Clone, Copy)]
pub struct Patience {
    begun: Instant,
    length: Duration,
}

impl Patience {
    pub fn new(length: Duration) -> Self {
        Self { begun: Instant::now(), length }
    }

    fn end(self) -> Instant {
        LONG_FAULT.lock().unwrap().map_or(self.begun, |end| end.max(self.begun)) + self.length
    }

    pub fn lasts(self) -> bool {
        Instant::now() < self.end()
    }

    /// The output of the future, if it comes in time.
    pub async fn wait<T>(self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = std::pin::pin!(future);
        while self.lasts() {
            if let Ok(output) = timeout_at(self.end(), &mut future).await {
                return Some(output);
            }
        }
        None
    }
}
