//! Waiting on conditions.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

/// The interval between two checks of a condition.
const POLL: Duration = Duration::from_millis(20);

/// Polls `condition` until it returns `Ok`. Panics with the last `Err` after `deadline`.
pub async fn eventually<T>(
    what: &str,
    deadline: Duration,
    mut condition: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let end = Instant::now() + deadline;
    let mut ticks = interval(POLL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = "the condition never returned".to_owned();
    let found = timeout_at(end, async {
        loop {
            ticks.tick().await;
            match condition().await {
                Ok(value) => return value,
                Err(why) => last = why,
            }
        }
    })
    .await;
    found.unwrap_or_else(|_| panic!("waited {deadline:?} for: {what}; last seen: {last}"))
}
