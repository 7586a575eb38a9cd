//! Writes TTLs above the limit of one write.
//!
//! A key gets such a TTL by a date, such as the year 9999, or by being extended. The tools write it
//! with the longest TTL that a write may give, and then extend it.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    client::{Client, ClientError, Operation, TtlChange},
    state::MAX_TTL_MS,
};

/// The most that a write, or one extension, gives.
const STEP: Duration = Duration::from_millis(MAX_TTL_MS);
/// The steps of the longest TTL that is kept: 100,000 years.
const MOST_STEPS: u32 = 1000;

/// The part of a TTL that the write gives.
pub(crate) fn first(ttl: Duration) -> Duration {
    ttl.min(STEP)
}

/// Gives a key the rest of its TTL, if there is one.
pub(crate) async fn extend(client: &Client, key: &Bytes, ttl: Duration) -> Result<(), ClientError> {
    let mut rest = ttl.min(STEP * MOST_STEPS).saturating_sub(STEP);
    let mut operations = Vec::new();
    while !rest.is_zero() {
        let change = TtlChange::Extend(first(rest));
        operations.push(Operation::Touch { key: key.clone(), change, return_value: false });
        rest = rest.saturating_sub(STEP);
    }
    if operations.is_empty() {
        return Ok(());
    }
    let answer = client.batch(operations).await?;
    answer.results.into_iter().try_for_each(|result| result.map(drop))
}
