//! Waiting on conditions, and the marker by which `tests/run` recognizes a timeout.
//!
//! `tests/run` retries a failed test only if each of its panics begins with [`TIMEOUT`]. So the
//! choice of the helper decides whether a failure can be retried:
//!
//! | the test waits for | helper | retried |
//! |---|---|---|
//! | progress: a leader, a reply, more operations, the end of a process | [`eventually`] | yes |
//! | a guarantee: equal states, an expired key, a value, a refusal | [`converges`] | no |
//! | a measured duration below a limit | [`assert_in_time`] | yes |

use std::{fmt::Display, time::Duration};

use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

/// The interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(20);

/// The beginning of the panic message of a timeout. `tests/tools/results` looks for it.
const TIMEOUT: &str = "TEST TIMEOUT:";

/// The beginning of a line that forbids a retry. `tests/tools/results` looks for it.
const VIOLATION: &str = "TEST VIOLATION:";

/// Polls `condition` until it returns `Ok`. After `deadline`, fails as a timeout.
///
/// An `Err` must mean "not yet". The condition must panic at a wrong value.
pub async fn eventually<T>(
    what: &str,
    deadline: Duration,
    condition: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    poll(deadline, condition).await.unwrap_or_else(|last| {
        let last = last.as_deref().unwrap_or("the condition never returned");
        timed_out(format!("waited {deadline:?} for: {what}; last seen: {last}"))
    })
}

/// Like [`eventually`], for a condition that Larder guarantees. An `Err` at the deadline is a wrong
/// result, not a timeout.
pub async fn converges<T>(
    what: &str,
    deadline: Duration,
    condition: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    poll(deadline, condition).await.unwrap_or_else(|last| match last {
        Some(last) => panic!("still wrong after {deadline:?}: {what}; last seen: {last}"),
        None => timed_out(format!("waited {deadline:?} for: {what}; the condition never returned")),
    })
}

/// Returns the first `Ok` of `condition`, or its last `Err` at the deadline.
async fn poll<T>(
    deadline: Duration,
    mut condition: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, Option<String>> {
    let end = Instant::now() + deadline;
    let mut ticks = interval(POLL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = None;
    let found = timeout_at(end, async {
        loop {
            ticks.tick().await;
            match condition().await {
                Ok(value) => return value,
                Err(why) => last = Some(why),
            }
        }
    })
    .await;
    found.map_err(|_| last)
}

/// Fails as a timeout unless `took` is below `limit`. A busy machine can exceed any limit.
#[track_caller]
pub fn assert_in_time(what: &str, took: Duration, limit: Duration) {
    if took >= limit {
        timed_out(format!("{what} took {took:?}; the limit is {limit:?}"));
    }
}

/// Fails the test because one of its own time limits ran out.
#[track_caller]
pub fn timed_out(what: impl Display) -> ! {
    panic!("{TIMEOUT} {what}")
}

/// Reports a wrong result that a destructor finds while the test panics. The test is then not
/// retried, even if the panic was a timeout.
pub fn report_violation(what: impl Display) {
    eprintln!("{VIOLATION} {what}");
}
